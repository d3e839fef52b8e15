//! Roost, a distributed message router. It keeps messages until their receivers come online.
//!
//! Start with `docs/MESSAGE_PATH.md`, which follows one message through these modules. The lowest layer comes first: a
//! module uses only modules above it in this list, and a test checks this.

pub mod admission;
pub mod app_ids;
pub mod config;
pub mod faults;
pub mod limits;
pub mod metrics;
pub mod sabotage;
pub mod stderr;
pub mod telemetry;
pub mod types;
pub mod versions;

pub mod admin_log;
pub mod auth;
pub mod blobs;
pub mod cluster;
pub mod listener;
pub mod peer;
pub mod storage;
pub mod tls;

pub mod meta;
pub mod shard;

pub mod raft;

pub mod context;

pub mod replica;

pub mod router;

pub mod jobs;
pub mod limiter;
pub mod push;
pub mod sms;

pub mod accounts;
pub mod controller;
pub mod session;

pub mod media;
pub mod services;

pub mod backup;
pub mod gate;

mod xmpp;

pub mod edge;

mod canary;

pub mod cli;
pub mod node;

#[doc(hidden)]
pub mod fuzzing;

#[cfg(test)]
mod recorded;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod testing;
