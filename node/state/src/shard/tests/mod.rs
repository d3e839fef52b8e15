//! Tests of individual behaviors, grouped by topic. `properties` checks random command sequences
//! against `model`.
#![allow(clippy::unwrap_used)]

mod accept;
mod app_users;
mod contacts;
mod counters;
mod devices;
mod erasure;
mod eviction;
mod groups;
mod instruction_counts;
mod media;
mod model;
mod properties;
mod pubsub;
mod push;
mod queue;
mod receipts;
mod redaction;
mod renumber;
mod row_cache;
mod sent_copies;
mod sign_up;
