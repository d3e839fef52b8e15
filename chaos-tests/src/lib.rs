//! Tests of Roost from outside: a workload of ordinary clients, the history of what they saw, and a checker that compares
//! it with the contract.
//!
//! Start with [`checker`], which states in code what Roost promises. [`history`] is its input. A [`witness`] is a client
//! that writes it, and a [`workload`] runs many of them. The [`lab`] is the cluster under test. [`cli`] calls the command
//! line, and [`accounts`] calls the service for sign-up. [`phones`] receive the PINs. [`hosts`] run nodes whose links can be
//! broken, a [`nemesis`] injects faults and proves them, and a [`runner`] combines all of it (`cargo xtask chaos`).
//! [`traffic`] decrypts what nodes send each other, and [`backups`] writes and restores them. The tests never link the node's code; they reach a node as users do.

pub mod accounts;
pub mod backups;
pub mod checker;
pub mod cli;
pub mod history;
pub mod hosts;
pub mod lab;
pub mod nemesis;
pub mod phones;
pub mod runner;
pub mod traffic;
pub mod witness;
pub mod workload;
pub mod xmpp;
