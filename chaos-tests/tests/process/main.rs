//! Tests that drive real node processes on this host through the client library and the CLI.
//!
//! `ROOST_BIN` names the binary under test; without it, every test fails. Tests that take minutes
//! are in `tests/full`, and tests that require root are in `tests/root`.

mod abuse;
mod addresses;
mod admin;
mod app_backend;
mod attacks;
mod backups;
mod clock;
mod command_line;
mod contacts;
mod corruption;
mod dashboards;
mod deduplication;
mod deletion;
mod demo;
mod dev;
mod devices;
mod disasters;
mod encryption;
mod erasure;
mod examples;
mod expiry;
mod file_search;
mod forward_compatibility;
mod groups;
mod health;
mod invalid_connections;
mod kills;
mod logging;
mod mcabber;
mod media;
mod membership;
mod proxies;
mod push;
mod queue_limits;
mod relations;
mod rolling_restart;
mod service_accounts;
mod settings;
mod sign_up;
mod snapshot_catch_up;
mod terminal;
mod text_corpus;
mod unavailable_shard;
mod upgrades;
mod web_app;
mod workload;
mod xmpp;
mod xmpp_resumption;

use std::time::Duration;

/// Timeout for each step of a test, long enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const CAROL: &str = "+15550003";
