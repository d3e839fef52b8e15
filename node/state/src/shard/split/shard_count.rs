//! Shard splits, as the state machine sees them. `docs/internals/decisions/splits.md` describes the
//! protocol.
//!
//! The shard count is part of the state and only increases. A shard learns about the splits of
//! other shards from its batches and from inbound rows. It passes one of its own children only
//! through a `Split` command, after which the caller divides the state with a
//! [`SplitCopy`](super::copy::SplitCopy).
//!
//! Outbox rows arrive exactly once and in order across splits:
//!
//! - When a *destination* splits, both halves inherit its inbound marks, and reject sources that do
//!   not know about the split. Each source then copies its pending rows, with their numbers, to an
//!   outbox for the child. Each half skips the other's users.
//! - When a *source* splits, both halves inherit its pending rows. The child sends them in the
//!   parent's name before any rows of its own, and the destination applies whichever copy arrives
//!   first.

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{OutboxId, ShardId};
use roost_proto::storage::{AppliedState, Moved, Outcome, Split, job, outcome};
use roost_proto::v1::Code;

use crate::rows::{self, Txn, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::storage::Error;

/// Requests a split at the end of the batch, unless the child already exists.
pub(crate) fn request(ctx: &mut Context<'_>, split: &Split) -> Handled {
    let child = ShardId(split.child);
    if child.parent() != Some(ctx.shard) || child.0 > ctx.shards() {
        return reject(Code::Invalid, "the child is not this shard's next one");
    }
    if child.0 == ctx.shards() {
        ctx.effects.split = Some(child);
    }
    Ok(done())
}

/// Returns the outcome of a command whose sender and this shard disagree on the shard count.
pub(crate) fn moved(shards: u32) -> Outcome {
    Outcome::from(outcome::Outcome::Moved(Moved { shards }))
}

/// Raises the shard count toward `shards`, but not past this shard's next child.
pub(crate) fn learn_count(ctx: &mut Context<'_>, shards: u32) -> Result<(), Error> {
    if shards <= ctx.applied.shards {
        return Ok(());
    }
    if ctx.applied.shards == 0 {
        ctx.applied.shards = shards.min(ShardId::COUNT_MAX);
        return Ok(());
    }
    let next_child = ctx.shard.next_child(ctx.applied.shards);
    let shards = shards.min(next_child.map_or(ShardId::COUNT_MAX, |child| child.0));
    while ctx.applied.shards < shards {
        for outbox in add_shard(ctx.txn, &mut ctx.applied)? {
            ctx.wake_relay(outbox);
        }
    }
    Ok(())
}

/// Increments the shard count, and extends all work that is pending for the new shard's parent to
/// the new shard. Returns the new outboxes that have rows.
pub(super) fn add_shard(txn: &Txn<'_>, applied: &mut AppliedState) -> Result<Vec<OutboxId>, Error> {
    let child = ShardId(applied.shards);
    let parent = child.or_ancestor(applied.shards);
    applied.shards += 1;
    extend_reconciliation(txn, applied, parent, child)?;

    let mut pending = Vec::new();
    for outbox_of in [ShardId::receipt_outbox, ShardId::copy_outbox] {
        let from = outbox_of(parent);
        let to = outbox_of(child);
        let Some(mut head) = txn.get(rows::OutboxHead, from)? else {
            continue;
        };
        if failpoints::is_enabled(Failpoint::OutboxNotCopied) {
            (head.rows, head.copy_bytes, head.trimmed_number) = (0, 0, head.next_number - 1);
        }
        if head.rows > 0 {
            let numbers = head.trimmed_number + 1..head.next_number;
            for row in txn.numbered(rows::Outbox, numbers, |it| (from, it)) {
                let (number, row) = row?;
                txn.put(rows::Outbox, (to, number), row);
            }
            applied.outbox_rows += head.rows;
            applied.outbox_copy_bytes += head.copy_bytes;
            pending.push(to);
        }
        txn.put(rows::OutboxHead, to, head);
    }
    Ok(pending)
}

/// Includes `child` in a running reconciliation with `parent`.
fn extend_reconciliation(
    txn: &Txn<'_>,
    applied: &AppliedState,
    parent: ShardId,
    child: ShardId,
) -> Result<(), Error> {
    let Some(id) = applied.reconciliation else {
        return Ok(());
    };
    let mut row = txn.modify_or_default(rows::Job, (id.due_ms, id.number))?;
    if let Some(job::Job::Reconcile(scan)) = &mut row.job
        && scan.shards.contains(&parent.0)
    {
        scan.shards.push(child.0);
    }
    Ok(())
}
