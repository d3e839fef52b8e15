//! The context of a batch, its results, timers, and the outbox to other shards. Knows no feature.

pub(crate) mod context;
pub(crate) mod effects;
pub(crate) mod outbox;
pub(crate) mod rejection;
pub(crate) mod results;
pub(crate) mod timers;
