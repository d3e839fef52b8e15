//! Applies outbox rows received from other shards, or from this one.

use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::{OutboxId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Inbound, InboundOutcome, Number, Outcome, outcome};

use super::apply_context::ApplyContext;
use super::results::Disposition;
use crate::shard::accounts::{contacts, peers, service_events};
use crate::shard::groups::{fan_out, group_receipts, management};
use crate::shard::queue::{notices, receipt_inbox, sent_copies};
use crate::shard::recovery::reconcile;
use crate::shard::split;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Applies each of a source shard's rows exactly once. Rows at or below the source's high-water
/// mark have already been applied.
pub(crate) fn apply(ctx: &mut ApplyContext<'_, '_>, inbound: &Inbound) -> Result<Outcome, Error> {
    // A source that does not know about a child would delete rows that the child has not received.
    let last_child = ctx.shard.last_child(ctx.shards());
    if last_child.is_some_and(|child| inbound.shards <= child.0) {
        return Ok(split::moved(ctx.shards()));
    }
    split::learn_count(ctx, inbound.shards)?;
    // This shard was recovered from before a split that the source has seen. Until it splits again,
    // the mark must not pass the rows that the source holds for the child.
    if inbound.shards > ctx.shards() {
        return Ok(split::moved(inbound.shards));
    }
    let source = OutboxId(inbound.source);
    let key = Key::InboundMark(ctx.prefix(), source);
    let mark: Number = ctx.txn.row(&key)?.unwrap_or_default();
    let mut number = mark.number;
    let mut dropped = 0;
    for row in &inbound.items {
        if row.number <= number && !failpoints::is_enabled(Failpoint::RowsRepeated) {
            continue;
        }
        number = number.max(row.number);
        let Some(item) = &row.item else { continue };
        let to = UserRef::new(&item.to);
        // Rows that were pending during a split are sent to both halves.
        if ctx.shard_of(to) != ctx.shard && to.is_valid() {
            continue;
        }
        let disposition = match &item.content {
            Some(Content::Receipt(receipt)) => receipt_inbox::merge(ctx, to, receipt)?,
            Some(Content::Copy(copy)) => sent_copies::accept(ctx, to, copy)?,
            Some(Content::Subscription(change)) => contacts::handle_subscription(ctx, to, change)?,
            Some(Content::GroupMessage(message)) => fan_out::deliver(ctx, message)?,
            Some(Content::GroupReceipt(receipt)) => {
                group_receipts::handle_receipt(ctx, to, receipt)?
            }
            Some(Content::GroupResponse(response)) => {
                management::handle_response(ctx, to, response)?
            }
            Some(Content::Undelivered(notice)) => notices::notify_undelivered(ctx, to, notice)?,
            Some(Content::ContactCheck(peer_entry)) => contacts::reconcile(ctx, to, peer_entry)?,
            Some(Content::RecoveredShard(shard)) => reconcile::start_for_shard(ctx, *shard)?,
            Some(Content::MemberLeft(event)) => service_events::handle_member_left(ctx, to, event)?,
            Some(Content::ErasedPeer(peer)) => peers::handle_erased(ctx, to, peer)?,
            None => Disposition::Dropped,
        };
        dropped += u64::from(disposition == Disposition::Dropped);
    }
    if number > mark.number {
        ctx.txn.put_row(&key, &Number { number });
    }
    Ok(Outcome::from(outcome::Outcome::Inbound(InboundOutcome {
        number,
        dropped,
    })))
}
