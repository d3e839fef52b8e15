//! Tests for individual behaviors, grouped by topic. `properties` checks random command sequences
//! against `reference_model`.
#![allow(clippy::unwrap_used)]

mod accept;
mod acks_and_expiry;
mod advance_counters;
mod app_users;
mod backend_api;
mod contacts;
mod counter_invariants;
mod devices;
mod erasure;
mod eviction;
mod groups;
mod history;
mod layers;
mod media;
mod moderation;
mod non_interference;
mod notifications;
mod properties;
mod pubsub;
mod push;
mod receipts;
mod redaction;
mod reference_model;
mod row_cache;
mod sent_copies;
mod sign_up;
mod splits;
mod uptime;
mod withheld;
