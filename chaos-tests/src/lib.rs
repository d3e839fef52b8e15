//! Tests of Roost from outside: a workload of ordinary clients, the history of what they saw, and a checker that compares
//! it with the contract.
//!
//! Start with [`checker`], which states in code what Roost promises. [`history`] is its input. A [`recording_client`] is a client
//! that writes it, and a [`workload`] runs many of them. The [`test_cluster`] is the cluster under test. [`cli`] calls the command
//! line, and [`accounts`] calls the service for sign-up. [`sms_inbox`] receive the PINs. [`hosts`] run nodes whose links can be
//! broken, a [`nemesis`] injects faults and proves them, and a [`runner`] combines all of it (`cargo xtask chaos`).
//! [`peer_capture`] decrypts what nodes send each other, and [`backups`] writes and restores them. The tests never link the node's code; they reach a node as users do.

pub mod accounts;
pub mod backups;
pub mod checker;
pub mod cli;
pub mod history;
pub mod hosts;
pub mod nemesis;
pub mod peer_capture;
pub mod recording_client;
pub mod runner;
pub mod sms_inbox;
pub mod test_cluster;
pub mod workload;
pub mod xmpp;
