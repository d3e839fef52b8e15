//! Shard splits: learning the shard count, and dividing the rows.

pub(crate) mod copy;
pub(crate) mod shard_count;
