//! Tests that drive real node processes on this host through the client library and the CLI.
//!
//! `ROOST_BIN` names the binary under test, so a plain `cargo test` ignores these tests.
//! `.config/nextest.toml` assigns each to a check. Tests that take minutes are in `../full` or end
//! in `_slow`, and tests that require root are in `../root`.

mod abuse;
mod address_changes;
mod admin;
mod backend_api;
mod backup_restore_proptest;
mod backups;
mod call_relay;
mod chat_model;
mod clock_skew;
mod command_line;
mod corruption;
mod dashboards;
mod data_dir_scanner;
mod deduplication;
mod demo;
mod dev_cluster;
mod discovery_and_edits;
mod doc_examples;
mod encryption;
mod erasure;
mod expiry;
mod fault_free_workload;
mod forward_compatibility;
mod groups;
mod health_and_reflection;
mod interactive_cli;
mod interrupted_admin_commands;
mod invalid_connections;
mod kills;
mod mcabber;
mod media;
mod membership;
mod message_content;
mod mock_app_backend;
mod moderation;
mod moderation_replay;
mod multi_device;
mod native_sdk;
mod proxies;
mod purge_on_delivery;
mod push;
mod queue_limits;
mod random_kills;
mod receive_window;
mod rolling_restart;
mod rust_sdk_examples;
mod sdk_devices;
mod service_accounts;
mod settings_reload;
mod sign_up;
mod slow_disks;
mod snapshot_catch_up;
mod splits;
mod stalled_logging;
mod transport_encryption;
mod unauthenticated_attacks;
mod unavailable_shard;
mod upgrades;
mod verdict;
mod web_app;
mod xmpp;
mod xmpp_replies_and_edits;
mod xmpp_requests;
mod xmpp_resumption;

use std::time::Duration;

/// Timeout for each step of a test, long enough for a busy machine.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const CAROL: &str = "+15550003";
