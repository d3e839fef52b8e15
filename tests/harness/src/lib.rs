//! Support for black-box tests, shared by the integration tests and the chaos suite.
//!
//! [`test_cluster`] is the cluster under test. A [`recording_client`] writes the history that
//! [`roost_checker`] verifies when the test finishes. [`cli_runner`] runs the CLI,
//! [`accounts_client`] calls the sign-up service, and [`fake_sms_inbox`] receives the PINs.
//! [`peer_tls_decryption`] decrypts traffic between nodes, and [`backups`] writes and restores
//! backups. This crate never links against the node's code; it accesses nodes the way users do.

pub mod accounts_client;
pub mod backups;
pub mod cli_runner;
pub mod fake_sms_inbox;
pub mod peer_tls_decryption;
pub mod recording_client;
pub mod seaweedfs;
pub mod test_cluster;
pub mod xmpp_client;

// Listed only to enable features; see the manifest.
use prost_reflect as _;
use regex_syntax as _;
