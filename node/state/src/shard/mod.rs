//! The replicated state machine of a user shard: queues, devices, producers, receipts and the
//! outbox.
//!
//! The state machine is pure: the same log produces the same bytes on every replica. It does not
//! use clocks, randomness, the network or tasks. The proposer records the time and the limits in
//! each batch.
//!
//! The directories are layers, and each imports only those before it: `engine`, `queue`,
//! `delivery`, `accounts`, `groups`, `recovery`, `split`, `commands`, `read`. All use the typed
//! [`rows`](crate::rows).
//!
//! A command that is rejected as a whole does not change the state, except to count an attempt or
//! to keep the part of its work that its handler documents. Each command does a bounded amount of
//! work. If work remains, the outcome sets `more`, a row records the remaining work (`Trim`, or a
//! due `Expiry`), and the next command of the same kind resumes it.

mod accounts;
mod commands;
mod delivery;
mod engine;
pub mod groups;
mod queue;
pub mod read;
mod recovery;
mod split;
#[cfg(test)]
mod tests;

pub use accounts::app_users::{TOKEN_LIFE_MAX_MS, check_expiry};
pub use accounts::lookup_budget::{lookup_hash, lookup_wait_ms, too_many_lookups};
pub use accounts::pubsub::{
    ITEMS_MAX, MESSAGE_IDS_TOPIC, PENDING_RECEIPTS_TOPIC, TOPIC_DEFAULT, TOPIC_PRIVATE,
};
pub use accounts::settings::LINK_TTL_MS;
pub use accounts::sms_budget::sms_count;
pub use commands::state_machine::{BatchOutcome, Machine, UserShard};
pub use delivery::media::ANY_READER;
pub use delivery::push_eligibility::{needs_call_push, needs_push};
pub use delivery::push_jobs::TOKEN_BYTES_MAX;
pub use delivery::webhooks::message_id;
pub(crate) use engine::context::level_after;
pub use engine::effects::{Effects, SenderUsage, UserUsage};
pub(crate) use engine::rejection::{done, rejected};
pub use engine::timers::{PIN_TTL_MS, expires_ms, is_external};
pub use groups::file_recipients::recipient_hash;
pub use groups::group_state::{MEMBERS_MAX, to_group_member};
pub use groups::management::NAMES_MAX;
pub use groups::moderation::MUTED_INDEFINITELY;
pub use queue::seq_gaps::is_foreign;
pub use split::copy::SplitCopy;

pub use crate::rows::{LEAP_DISTANCE_MIN, Leap, RowCache, SKIPPED_MAX, Txn};
pub use crate::time::{BATCH_INTERVAL_MAX_MS, CLOCK_AHEAD_MAX_MS, client_time_lag_ms, first_ref};
