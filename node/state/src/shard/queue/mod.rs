//! A user's queue: entries, deduplication, acks, expiry, eviction and receipts. It returns what has
//! happened, and knows nothing of push, webhooks, files or the management of accounts and groups.

pub(crate) mod acks;
pub(crate) mod cleanup_schedule;
pub(crate) mod consent;
pub(crate) mod dedup;
pub(crate) mod dedup_quota;
pub(crate) mod dedup_sweep;
pub(crate) mod delivery_tracking;
pub(crate) mod entries;
pub(crate) mod eviction;
pub(crate) mod expiry;
pub(crate) mod history;
pub(crate) mod message_index;
pub(crate) mod order;
pub(crate) mod producers;
pub(crate) mod read_marks;
pub(crate) mod receipt_inbox;
pub(crate) mod redaction;
pub(crate) mod refs;
pub(crate) mod seq_gaps;
pub(crate) mod withheld;
