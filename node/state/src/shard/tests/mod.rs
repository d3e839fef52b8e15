//! Tests of individual behaviors, grouped by topic. `properties` checks random command sequences
//! against `model`.
#![allow(clippy::unwrap_used)]

mod accept;
mod acks_and_expiry;
mod app_users;
mod contacts;
mod counters;
mod devices;
mod erasure;
mod eviction;
mod groups;
mod instruction_counts;
mod media;
mod properties;
mod pubsub;
mod push;
mod receipts;
mod redaction;
mod reference_model;
mod renumber;
mod row_cache;
mod sent_copies;
mod sign_up;
