//! Takes the outbox rows of other shards, and of this one.

use roost_base::failpoints;
use roost_base::failpoints::Break;
use roost_base::types::ShardId;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Inbound, InboundOutcome, Number, Outcome, outcome};

use super::apply_context::Step;
use crate::shard::accounts::contacts;
use crate::shard::groups::{fan_out, group_receipts, management};
use crate::shard::queue::{notices, receipts, sent_copies};
use crate::shard::recovery::reconcile;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Applies rows of another shard, each only once: a row at or below the source's mark was applied before.
pub(crate) fn take(step: &mut Step<'_, '_>, inbound: &Inbound) -> Result<Outcome, Error> {
    let source = ShardId(inbound.source);
    let key = Key::InboundMark(step.home(), source);
    let before: Number = step.txn.row(&key)?.unwrap_or_default();
    let (mut number, mut dropped) = (before.number, 0);
    for row in &inbound.items {
        if row.number <= number && !failpoints::on(Break::RowsRepeated) {
            continue;
        }
        number = number.max(row.number);
        let Some(item) = &row.item else { continue };
        let is_taken = match &item.content {
            Some(Content::Receipt(receipt)) => receipts::merge(step, &item.to, receipt)?,
            Some(Content::Copy(copy)) => sent_copies::take(step, &item.to, copy)?,
            Some(Content::Subscription(said)) => contacts::hear(step, &item.to, said)?,
            Some(Content::GroupMessage(message)) => fan_out::deliver(step, message)?,
            Some(Content::GroupReceipt(receipt)) => group_receipts::take(step, &item.to, receipt)?,
            Some(Content::GroupResponse(response)) => management::hear(step, &item.to, response)?,
            Some(Content::Undelivered(what)) => notices::tell_undelivered(step, &item.to, what)?,
            Some(Content::ContactCheck(theirs)) => contacts::check(step, &item.to, theirs)?,
            Some(Content::Recovered(shard)) => reconcile::start_with(step, *shard)?,
            None => false,
        };
        dropped += u64::from(!is_taken);
    }
    if number > before.number {
        step.txn.put_row(&key, &Number { number });
    }
    Ok(Outcome::from(outcome::Outcome::Inbound(InboundOutcome {
        number,
        dropped,
    })))
}
