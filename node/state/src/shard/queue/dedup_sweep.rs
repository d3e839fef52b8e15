//! Deletes expired dedup state: the ids from days that are now outside the dedup window, and the
//! rows of senders that have been inactive for the entire window.

use bytes::Bytes;
use roost_base::ids::{DeviceId, UserHash};
use roost_proto::storage::{DedupUsage, Outcome, Sender, SweepPosition};

use super::{dedup, dedup_quota, producers};
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, partly_done};
use crate::storage::keys::{self, Key, StatePrefix};
use crate::storage::{Column, Error, value};

/// Maximum number of sender rows that one sweep command scans.
const STEP_ROWS_MAX: usize = 256;

/// Continues the sweep, which scans the `Sender` rows and then the `DedupUsage` rows. A sweep
/// starts only when a day has left the dedup window.
pub(crate) fn sweep(ctx: &mut ApplyContext<'_, '_>) -> Result<Outcome, Error> {
    let prefix = ctx.prefix();
    if ctx.applied.swept_day < ctx.applied.first_dedup_day {
        let expired_range = keys::dedup_entries_before(prefix, ctx.applied.first_dedup_day);
        // Skip an empty range, because each range deletion slows down the store's reads.
        if ctx.txn.scan(expired_range.clone()).next().is_some() {
            ctx.txn.delete_range(expired_range);
        }
        ctx.applied.swept_day = ctx.applied.first_dedup_day;
        ctx.applied.sweep.get_or_insert_default();
    }
    let Some(position) = ctx.applied.sweep.take() else {
        return Ok(done());
    };
    ctx.txn.flush();
    let next_position = delete_empty(ctx, &position)?;
    ctx.applied.sweep = next_position.or_else(|| {
        (!position.is_scanning_usage).then(|| SweepPosition {
            is_scanning_usage: true,
            ..SweepPosition::default()
        })
    });
    Ok(match ctx.applied.sweep {
        Some(_) => partly_done(),
        None => done(),
    })
}

/// Scans a bounded batch of rows of one type after `position` and deletes the empty ones. Returns
/// the position for the next batch, or `None` when done.
fn delete_empty(
    ctx: &mut ApplyContext<'_, '_>,
    position: &SweepPosition,
) -> Result<Option<SweepPosition>, Error> {
    let prefix = ctx.prefix();
    let mut range = if position.is_scanning_usage {
        keys::dedup_usages(prefix)
    } else {
        keys::senders(prefix)
    };
    if let Some(last) = key_at(prefix, position) {
        // No key is a prefix of another key of the same type, so this is the smallest key after
        // `last`.
        range.start = [&last.bytes()[..], &[0]].concat().into();
    }
    let rows = ctx.txn.scan(range).take(STEP_ROWS_MAX);
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let is_full_batch = rows.len() == STEP_ROWS_MAX;
    let mut last = None;
    for (bytes, value) in rows {
        let key = Key::decode(Column::State, &bytes)?;
        match key {
            Key::Sender(..) => {
                let mut row: Sender = value::decode(key.kind_name(), &bytes, value)?;
                dedup::prune_before(
                    &mut row,
                    dedup_quota::first_segment(ctx.applied.first_dedup_day),
                );
                producers::prune(ctx, &mut row.producers);
                if row.producers.is_empty() && row.segments.is_empty() && row.inline_ids.is_empty()
                {
                    ctx.txn.delete_hot::<Sender>(&key);
                }
            }
            Key::DedupUsage(..) => {
                let mut row: DedupUsage = value::decode(key.kind_name(), &bytes, value)?;
                dedup_quota::prune(ctx, &mut row);
                if row == DedupUsage::default() {
                    ctx.txn.delete_hot::<DedupUsage>(&key);
                }
            }
            _ => continue,
        }
        last = sweep_position(&key);
    }
    Ok(last.filter(|_| is_full_batch))
}

/// Returns the key of the last row that the sweep scanned, or `None` if it has not yet scanned any
/// row of the current type.
fn key_at(prefix: StatePrefix, position: &SweepPosition) -> Option<Key<'static>> {
    let hash = |bytes: &[u8]| bytes.try_into().ok().map(UserHash);
    let sender = hash(&position.sender)?;
    let device = DeviceId(position.device);
    Some(if position.is_scanning_usage {
        Key::DedupUsage(prefix, sender, device)
    } else {
        Key::Sender(prefix, hash(&position.recipient)?, sender, device)
    })
}

fn sweep_position(key: &Key<'_>) -> Option<SweepPosition> {
    let bytes = |hash: UserHash| Bytes::copy_from_slice(&hash.0);
    match *key {
        Key::Sender(_, recipient, sender, device) => Some(SweepPosition {
            is_scanning_usage: false,
            recipient: bytes(recipient),
            sender: bytes(sender),
            device: device.0,
        }),
        Key::DedupUsage(_, sender, device) => Some(SweepPosition {
            is_scanning_usage: true,
            recipient: Bytes::new(),
            sender: bytes(sender),
            device: device.0,
        }),
        _ => None,
    }
}
