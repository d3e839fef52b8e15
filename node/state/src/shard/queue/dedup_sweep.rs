//! Deletes expired dedup state: the ids from days that are now outside the dedup window, and the
//! rows of senders that have been inactive for the entire window.

use bytes::Bytes;
use roost_base::ids::UserHash;
use roost_proto::storage::SweepPosition;

use super::{dedup, dedup_quota};
use crate::rows::{self, Row as _, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, partly_done};
use crate::storage::Error;

/// Maximum number of sender rows that one sweep command scans.
const STEP_ROWS_MAX: usize = 256;

/// Continues the sweep, which scans the `Sender` rows and then the `DedupUsage` rows. A sweep
/// starts only when a day has left the dedup window.
pub(crate) fn sweep(ctx: &mut Context<'_>) -> Handled {
    if ctx.applied.swept_day < ctx.applied.first_dedup_day {
        let day_start = |day: u32| rows::DedupEntry.range(ctx.txn.prefix(), day).start;
        let expired_range = day_start(0)..day_start(ctx.applied.first_dedup_day);
        // Skip an empty range, because each range deletion slows down the store's reads.
        if ctx.txn.scan_raw(expired_range.clone()).next().is_some() {
            ctx.txn.delete_range(expired_range);
        }
        ctx.applied.swept_day = ctx.applied.first_dedup_day;
        ctx.applied.sweep.get_or_insert_default();
    }
    let Some(position) = ctx.applied.sweep.take() else {
        return Ok(done());
    };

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
    ctx: &Context<'_>,
    position: &SweepPosition,
) -> Result<Option<SweepPosition>, Error> {
    let hash = |bytes: &[u8]| bytes.try_into().ok().map(UserHash);
    let bytes = |hash: UserHash| Bytes::copy_from_slice(&hash.0);
    let (recipient, sender) = (hash(&position.recipient), hash(&position.sender));
    let (mut next, mut count) = (position.clone(), 0);
    if position.is_scanning_usage {
        let after = sender.map(|sender| (sender, position.device));
        for row in ctx
            .txn
            .scan_after(rows::DedupUsage, (), after)
            .take(STEP_ROWS_MAX)
        {
            let key = row?.0;
            dedup_quota::prune(ctx, &mut ctx.txn.modify_or_default(rows::DedupUsage, key)?);
            (next.sender, next.device, count) = (bytes(key.0), key.1, count + 1);
        }
    } else {
        let after = recipient
            .zip(sender)
            .map(|(to, from)| (to, from, position.device));
        for row in ctx
            .txn
            .scan_after(rows::Sender, (), after)
            .take(STEP_ROWS_MAX)
        {
            let key = row?.0;
            let mut row = ctx.txn.modify_or_default(rows::Sender, key)?;
            dedup::prune(
                ctx,
                &mut row,
                dedup_quota::first_segment(ctx.applied.first_dedup_day),
            );
            if row.producers.is_empty() && row.segments.is_empty() && row.inline_ids.is_empty() {
                row.delete();
            }
            (next.recipient, next.sender) = (bytes(key.0), bytes(key.1));
            (next.device, count) = (key.2, count + 1);
        }
    }
    Ok((count == STEP_ROWS_MAX).then_some(next))
}
