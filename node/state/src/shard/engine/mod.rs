//! The engine that applies a batch: the transaction, the row cache, timers, and the outbox to other
//! shards. [`state_machine`] dispatches each command.

pub(crate) mod apply_context;
pub(crate) mod effects;
pub(crate) mod numbered_rows;
pub(crate) mod outbox;
pub(crate) mod outbox_inbound;
pub(crate) mod prefetch;
pub(crate) mod rejection;
pub(crate) mod results;
pub(crate) mod row_cache;
pub(crate) mod state_machine;
pub(crate) mod timer_jobs;
pub(crate) mod timers;
pub(crate) mod txn;
pub(crate) mod uptime;
