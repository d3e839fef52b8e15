//! Tests of single behaviours, by subject. `properties` tests random sequences against `model`.
#![allow(clippy::unwrap_used)]

mod app;
mod contacts;
mod copies;
mod counted;
mod devices;
mod erased;
mod groups;
mod harness;
mod kept;
mod media;
mod model;
mod properties;
mod published;
mod queue;
mod receipts;
mod renumber;
mod room;
mod senders;
mod sign_up;
mod sums;
mod wakes;
mod withdrawals;
