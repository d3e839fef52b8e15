//! Applies the `restore` rules of all row types before a shard resumes from an older state.
//!
//! Group messages, copies and receipts that other shards sent to the lost replicas are also lost
//! once the source has deleted them. State that spans two shards is reconciled afterward
//! ([`reconcile`]).

use roost_base::ids::ShardId;

use super::reconcile;
use crate::rows::{self, Leap, Txn, View as _};
use crate::storage::{Error, keys};

/// Maximum number of rows that one step renumbers.
const STEP_ROWS_MAX: usize = 4096;

/// Renumbers the next rows after the position `after`. Returns the position for the next call, or
/// `None` when done.
pub(crate) fn renumber_batch(
    txn: &Txn<'_>,
    shards: u32,
    leap: Leap,
    after: Option<&str>,
) -> Result<Option<String>, Error> {
    if after.is_none() {
        prepare(txn, shards)?;
    }
    let applied = txn.get_or_default(rows::Applied, ())?;
    let start = keys::key_after(&hex::decode(after.unwrap_or_default()).unwrap_or_default());
    let mut count = 0;
    for table in rows::TABLES {
        let Some(range) = table.restored_rows(txn.prefix()) else {
            continue;
        };
        for row in txn.scan_raw(range.start.max(start.clone())..range.end) {
            let key = row?.0;
            table.restore(txn, &key, leap, &applied)?;
            count += 1;
            if count == STEP_ROWS_MAX {
                return Ok(Some(hex::encode(key)));
            }
        }
    }
    reconcile::start_after_leap(txn, leap).map(|()| None)
}

/// Creates the rows that the lost history may have created, so that they are advanced too.
fn prepare(txn: &Txn<'_>, shards: u32) -> Result<(), Error> {
    let applied = txn.get_or_default(rows::Applied, ())?;
    let shards = if applied.shards > 0 {
        applied.shards
    } else {
        shards
    };
    txn.put(rows::Applied, (), applied);
    for outbox in (0..shards)
        .map(ShardId)
        .flat_map(|it| [it.receipt_outbox(), it.copy_outbox()])
    {
        let mut head = txn.modify_or_default(rows::OutboxHead, outbox)?;
        head.next_number = head.next_number.max(1);
    }
    Ok(())
}
