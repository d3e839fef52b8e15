//! The key ranges that the store must purge after a deletion, by the rows' [`Purge`] rules.

use std::ops::Range;

use bytes::Bytes;

use super::declarations::{DedupEntry, TABLES, User, table_of};
use super::rules::{Caching, Purge, Row as _};
use crate::storage::Column;
use crate::storage::keys::{STATE_PREFIX_BYTES, key_after, prefix_range};

/// Whether this key's row is [written once](Caching::WriteOnce) and deleted once.
#[must_use]
pub fn is_write_once(key: &[u8]) -> bool {
    table_of(key).is_some_and(|table| table.storage().0 == Caching::WriteOnce)
}

/// Returns the range of all rows that differ from a [write-once](is_write_once) row only by their
/// number: a queue, a user's receipts, or a destination's outbox rows.
#[must_use]
pub fn series_of(key: &[u8]) -> Option<Range<Bytes>> {
    let start = key.len().checked_sub(size_of::<u64>())?;
    is_write_once(key).then(|| prefix_range(&key[..start]))
}

/// Returns a range containing only this key if its deletion is purged [promptly](Purge::Promptly).
#[must_use]
pub fn purged_row(key: &Bytes) -> Option<Range<Bytes>> {
    matches!(table_of(key)?.storage().1, Purge::Promptly | Purge::Both)
        .then(|| key.clone()..key_after(key))
}

/// Whether `key` belongs to a user row. Every erasure deletes a range that starts with such a key.
#[must_use]
pub fn is_user_key(key: &[u8]) -> bool {
    key.get(STATE_PREFIX_BYTES) == Some(&User::ORDINAL)
}

/// Returns the rows that may name any user, in the state that `key` belongs to.
pub fn purged_with_erasure(key: &[u8]) -> impl Iterator<Item = Range<Bytes>> {
    let tables = TABLES
        .iter()
        .filter(|it| matches!(it.storage().1, Purge::AfterErasure | Purge::Both));
    tables.map(|table| prefix_range(&[&key[..STATE_PREFIX_BYTES], &[table.ordinal()]].concat()))
}

/// Returns the *section* that contains `range`: one replica's log, its rows of one type, or its
/// dedup entries of one day. Returns `range` itself if it spans several sections. The result does
/// not contain a user id.
#[must_use]
pub fn section_of(column: Column, range: &Range<Bytes>) -> Range<Bytes> {
    let length = match (column, range.start.get(STATE_PREFIX_BYTES)) {
        (Column::Node | Column::Log, _) => size_of::<u64>(),
        (Column::State, Some(&DedupEntry::ORDINAL)) => STATE_PREFIX_BYTES + 1 + size_of::<u32>(),
        (Column::State, _) => STATE_PREFIX_BYTES + 1,
    };
    match range.start.get(..length) {
        Some(prefix) if range.end.starts_with(prefix) => prefix_range(prefix),
        _ => range.clone(),
    }
}
