//! Loads a log when its replica is opened, reading only the entries that have not been applied yet.

use roost_base::ids::ReplicaId;
use roost_state::storage::keys::{Key, log_entries};
use roost_state::storage::{Column, Error, Store};

use super::super::types::codec::read_row;
use super::super::types::{LogId, Vote};
use super::cache::Cache;
use super::{Log, corruption_error, decode_entry, gap_error};

/// Loads the log. Fails if it is corrupt, has gaps, or does not contain `applied`, the last applied
/// entry.
pub(super) fn recover(
    replica: ReplicaId,
    store: &dyn Store,
    cache: Cache,
    applied: Option<LogId>,
) -> Result<Log, Error> {
    let purged: Option<LogId> = read_row(store, &Key::Purged(replica))?;
    let vote: Option<Vote> = read_row(store, &Key::Vote(replica))?;
    let mut vote = vote.unwrap_or_default();
    // openraft would let a former leader resume its term. It must win a new election instead,
    // because followers may hold entries that it sent but had not synced.
    vote.committed &= vote.leader_id.node_id != replica.0;
    let mut log = Log {
        purged,
        first_index: None,
        last: purged,
        cache,
        vote,
        appended_bytes: 0,
        next_entry_callbacks: Vec::new(),
    };
    let first_unpurged = purged.map_or(0, |id| id.index + 1);
    // Also read the last applied entry, to verify that the log matches the state.
    let applied_in_log = applied.filter(|applied| applied.index >= first_unpurged);
    let start = applied_in_log.map_or(first_unpurged, |applied| applied.index);
    let rows = store.scan(Column::Log, log_entries(replica, start..u64::MAX));
    for (index, row) in (start..).zip(rows) {
        let (key, value) = row?;
        let entry = decode_entry(&key, value, index)?;
        if Some(entry.log_id) <= log.last {
            return Err(corruption_error("the entries are not in order"));
        }
        if applied_in_log.is_some_and(|applied| applied.index == index && applied != entry.log_id) {
            return Err(corruption_error("the last applied entry is not in the log"));
        }
        log.append(entry);
    }
    match applied_in_log {
        Some(_) if log.first_index.is_none() => return Err(gap_error(start)),
        Some(_) => log.first_index = Some(first_unpurged),
        None => {}
    }
    Ok(log)
}
