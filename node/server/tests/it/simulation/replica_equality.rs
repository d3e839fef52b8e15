//! Replica comparison: replicas of a shard that have applied the same entries must hold the same
//! rows.

use std::collections::BTreeMap;

use bytes::Bytes;
use roost_cluster::raft::View;
use roost_state::storage::keys::generation_range;
use roost_state::storage::{Column, Error, value};

/// The rows of a replica's state. Keys omit the replica and generation prefix, and payloads omit
/// the version and checksum.
pub(super) type Rows = BTreeMap<Bytes, Bytes>;

/// Returns all rows of a replica's state.
///
/// # Errors
/// Fails on the first corrupt row.
pub(super) fn rows(view: &View) -> Result<Rows, Error> {
    let range = generation_range(view.prefix());
    let prefix_len = range.start.len();
    let rows = view.store().scan(Column::State, range);
    rows.map(|row| {
        let (key, value) = row?;
        let payload = if value.is_empty() {
            Bytes::new()
        } else {
            value::decode_raw("row", &key, value)?
        };
        Ok((key.slice(prefix_len..), payload))
    })
    .collect()
}
