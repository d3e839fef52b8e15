//! Applies outbox rows received from other shards, or from this one.

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{OutboxId, UserId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Inbound, InboundOutcome, OutboxItem, Outcome, outcome};
use roost_proto::v1::service_event::Event;
use roost_proto::v1::{Receipt, notice};

use crate::rows;
use crate::shard::accounts::{contacts, ownership, peers};
use crate::shard::delivery::{notices, sent_copies, service_events, withdrawal};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::Handled;
use crate::shard::engine::results::Disposition;
use crate::shard::groups::{group_receipts, management, member_delivery};
use crate::shard::queue::receipt_inbox;
use crate::shard::recovery::reconcile;
use crate::shard::split::shard_count;
use crate::storage::Error;

/// Applies each of a source shard's rows exactly once. Rows at or below the source's high-water
/// mark have already been applied.
pub(crate) fn apply(ctx: &mut Context<'_>, inbound: &Inbound) -> Handled {
    // A source that does not know about a child would delete rows that the child has not received.
    let last_child = ctx.shard.last_child(ctx.shards());
    if last_child.is_some_and(|child| inbound.shards <= child.0) {
        return Ok(shard_count::moved(ctx.shards()));
    }
    shard_count::learn_count(ctx, inbound.shards)?;
    // This shard was recovered from before a split that the source has seen. Until it splits again,
    // the mark must not pass the rows that the source holds for the child.
    if inbound.shards > ctx.shards() {
        return Ok(shard_count::moved(inbound.shards));
    }
    let mut mark = ctx
        .txn
        .modify_or_default(rows::InboundMark, OutboxId(inbound.source))?;
    let mut dropped = 0;
    for row in &inbound.items {
        if row.number <= mark.number && !failpoints::is_enabled(Failpoint::RowsRepeated) {
            continue;
        }
        mark.number = mark.number.max(row.number);
        let Some(item) = &row.item else { continue };
        let to = UserRef::new(&item.to);
        // Rows that were pending during a split are sent to both halves.
        if ctx.shard_of(to) != ctx.shard && to.is_valid() {
            continue;
        }
        dropped += u64::from(handle(ctx, item)? == Disposition::Dropped);
    }
    Ok(Outcome::from(outcome::Outcome::Inbound(InboundOutcome {
        number: mark.number,
        dropped,
    })))
}

fn handle(ctx: &mut Context<'_>, item: &OutboxItem) -> Result<Disposition, Error> {
    let to = UserRef::new(&item.to);
    match &item.content {
        Some(Content::GroupMessage(message)) => member_delivery::deliver(ctx, message),
        Some(Content::RecoveredShard(shard)) => reconcile::start_for_shard(ctx, *shard),
        Some(Content::WithdrawnSender(sender)) => withdrawal::start(ctx, sender),
        Some(_) if !to.is_valid() => Ok(Disposition::Dropped),
        Some(Content::GroupReceipt(receipt)) => group_receipts::handle_receipt(ctx, to, receipt),
        Some(Content::GroupResponse(response)) => management::handle_response(ctx, to, response),
        Some(Content::ErasedPeer(peer)) => peers::handle_erased(ctx, to, peer),
        Some(Content::Receipt(it)) => {
            for_account(ctx, item, |ctx, user| handle_receipt(ctx, user, it))
        }
        Some(Content::Copy(it)) => {
            for_account(ctx, item, |ctx, user| sent_copies::accept(ctx, user, it))
        }
        Some(Content::Subscription(it)) => for_account(ctx, item, |ctx, user| {
            contacts::handle_subscription(ctx, user, it)
        }),
        Some(Content::ContactCheck(it)) => {
            for_account(ctx, item, |ctx, user| contacts::reconcile(ctx, user, it))
        }
        Some(Content::Undelivered(it)) => for_account(ctx, item, |ctx, user| {
            notices::append(ctx, user, notice::Notice::Undelivered(it.clone()))?;
            Ok(Disposition::Applied)
        }),
        Some(Content::MemberLeft(it)) => for_account(ctx, item, |ctx, user| {
            service_events::emit(ctx, user, || Event::MemberLeft(it.clone()))?;
            Ok(Disposition::Applied)
        }),
        None => Ok(Disposition::Dropped),
    }
}

/// Runs the handler of an item, unless its account does not exist, or it reports on the messages of
/// an earlier owner (C17).
fn for_account(
    ctx: &mut Context<'_>,
    item: &OutboxItem,
    handler: impl FnOnce(&mut Context<'_>, &mut Account<'_>) -> Result<Disposition, Error>,
) -> Result<Disposition, Error> {
    let user = ctx.account(UserRef::new(&item.to))?;
    let user = user.filter(|user| !(1..user.owner.since_device).contains(&item.sender_device));
    user.map_or(Ok(Disposition::Dropped), |mut user| handler(ctx, &mut user))
}

fn handle_receipt(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    receipt: &Receipt,
) -> Result<Disposition, Error> {
    if !UserId::is_valid(&receipt.peer) || ownership::is_read_of_former_owner(ctx, user, receipt) {
        return Ok(Disposition::Dropped);
    }
    if let Some(receipt) = receipt_inbox::merge(ctx, user, receipt.clone())? {
        service_events::emit(ctx, user, || Event::Receipt(receipt))?;
    }
    Ok(Disposition::Applied)
}
