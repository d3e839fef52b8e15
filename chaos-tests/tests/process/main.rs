//! Tests with real node processes on this host, through the client library and the command line.
//!
//! The binary under test comes from `ROOST_BIN`; without it every test fails. Tests that take minutes are in `tests/full`,
//! tests that need root in `tests/root`.

mod abuse;
mod addresses;
mod admin;
mod attacks;
mod away;
mod backups;
mod bounds;
mod chat;
mod clock;
mod command_line;
mod damage;
mod dashboards;
mod deletion;
mod demo;
mod dev;
mod devices;
mod disasters;
mod encryption;
mod erasure;
mod examples;
mod expiry;
mod files;
mod groups;
mod growth;
mod health;
mod kills;
mod logging;
mod mcabber;
mod media;
mod newer;
mod people;
mod programs;
mod proxies;
mod references;
mod repeats;
mod resumption;
mod rolling;
mod services;
mod settings;
mod sign_up;
mod silence;
mod sleeping;
mod strangers;
mod terminal;
mod text;
mod upgrades;
mod workload;
mod xmpp;

use std::time::Duration;

/// Limit for each step of a test, on a busy machine.
const LIMIT: Duration = Duration::from_secs(60);

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const CAROL: &str = "+15550003";
