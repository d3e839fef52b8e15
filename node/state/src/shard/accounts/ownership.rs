//! A phone number's change of owner (C17). The new owner inherits the undelivered incoming messages
//! and the groups. Each row type declares what happens to it; this module does what involves
//! others.

use std::collections::BTreeMap;

use roost_base::ids::{UserId, UserRef};
use roost_proto::storage::{Number, Ownership, User};
use roost_proto::v1::{Receipt, Status};

use super::{contacts, memberships};
use crate::shard::engine::context::{Account, Context, subtract};
use crate::shard::engine::outbox;
use crate::shard::queue::{entries, refs};
use crate::storage::Error;
use crate::{rows, time};

/// Maximum number of waiting entries that a registration examines. The new owner gets no edits of
/// the messages of chats that appear only later.
const INHERITED_SCAN_MAX: usize = 4096;

/// Passes an account to someone who may be another person. The caller replaces its devices.
pub(crate) fn transfer(ctx: &mut Context<'_>, user: Account<'_>) -> Result<(), Error> {
    let (user_id, first_ref) = (user.id, refs::after_all(ctx, &user));
    ctx.applied.receipt_bytes = subtract(ctx.applied.receipt_bytes, user.receipts.bytes);
    contacts::end_subscriptions(ctx, user_id)?;
    drop(user);
    for table in rows::TABLES {
        table.change_owner(ctx.txn, user_id)?;
    }
    let mut user = ctx.user(user_id)?.expect("the row is reduced, not deleted");
    user.owner = Ownership {
        since_ms: ctx.client_now(),
        since_device: user.next_device,
        first_ref,
        ..Ownership::default()
    };
    record_inherited(ctx, &user)?;
    memberships::confirm(ctx, &user, memberships::load_all(ctx, user_id)?)
}

/// Whether a *read* watermark covers only messages that an earlier owner has sent. Other receipts
/// name the sending device, but this one has only the time in its ref.
pub(crate) fn is_read_of_former_owner(ctx: &Context<'_>, user: &User, receipt: &Receipt) -> bool {
    // After a clock fault, the change may seem to be in the future.
    let is_past = user.owner.since_ms <= ctx.now().saturating_sub(ctx.applied.time_ahead_ms);
    let is_read_mark = receipt.status() == Status::Read && outbox::is_watermark(receipt);
    is_read_mark && is_past && receipt.up_to_seq < time::first_ref(user.owner.since_ms)
}

/// Records where the inherited messages of each chat begin, because edits of earlier ones would
/// reveal what the former owner has received.
fn record_inherited(ctx: &Context<'_>, user: &Account<'_>) -> Result<(), Error> {
    let (first, last) = (user.queue.undelivered_after() + 1, user.queue.last_seq());
    let mut first_refs = BTreeMap::new();
    for entry in entries::load_headers(ctx, user.id, first, last, INHERITED_SCAN_MAX)? {
        if entry.has_sender {
            let chat = if entry.is_direct() {
                entry.from
            } else {
                entry.group
            };
            first_refs
                .entry((chat, entry.message_ref.incarnation))
                .or_insert(entry.message_ref.seq);
        }
    }
    for (group, row) in memberships::load_all(ctx, user.id)? {
        let mut membership = ctx
            .txn
            .modify_or_default(rows::Membership, (user.id, UserRef::new(&group)))?;
        let first_ref = first_refs.get(&(group, row.incarnation));
        membership.former_owner_seq = first_ref.map_or(u64::MAX, |seq| seq.saturating_sub(1));
    }
    for ((chat, _), number) in first_refs
        .into_iter()
        .filter(|it| !UserId::is_group(&it.0.0))
    {
        let sender = ctx.secret.user_hash(&chat);
        ctx.txn
            .put(rows::Inherited, (user.id, sender), Number { number });
    }
    Ok(())
}
