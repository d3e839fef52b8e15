//! Black-box tests for Roost. A workload of ordinary clients records a history of what they
//! observe, and a checker verifies that history against the contract.
//!
//! Start with [`checker`], which expresses Roost's guarantees in code. [`history`] is its input. A
//! [`recording_client`] writes the history, and a [`workload`] runs many such clients.
//! [`test_cluster`] is the cluster under test. [`cli_runner`] runs the CLI, [`accounts_client`]
//! calls the sign-up service, and [`fake_sms_inbox`] receives the PINs. [`hosts`] runs nodes whose
//! links can be partitioned, a [`nemesis`] injects faults and verifies that they took effect, and a
//! [`runner`] ties everything together (`cargo xtask chaos`). [`peer_tls_decryption`] decrypts
//! traffic between nodes, and [`backups`] writes and restores backups. The tests never link against
//! the node's code; they access nodes the way users do.

pub mod accounts_client;
pub mod backups;
pub mod checker;
pub mod cli_runner;
pub mod fake_sms_inbox;
pub mod history;
pub mod hosts;
pub mod nemesis;
pub mod peer_tls_decryption;
pub mod recording_client;
pub mod runner;
pub mod seaweedfs;
pub mod test_cluster;
pub mod workload;
pub mod xmpp_client;
