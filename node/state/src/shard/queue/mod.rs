//! A user's message queue: exactly-once, in-order acceptance, acks, expiry, eviction and receipts.

pub(crate) mod accept;
pub(crate) mod acks;
pub(crate) mod cleanup_schedule;
pub(crate) mod dedup;
pub(crate) mod dedup_quota;
pub(crate) mod dedup_sweep;
pub(crate) mod delivery_tracking;
pub(crate) mod entries;
pub(crate) mod eviction;
pub(crate) mod expiry;
pub(crate) mod history;
pub(crate) mod message_index;
pub(crate) mod moderation;
pub(crate) mod notices;
pub(crate) mod producers;
pub(crate) mod read_marks;
pub(crate) mod receipt_inbox;
pub(crate) mod redaction;
pub(crate) mod sent_copies;
