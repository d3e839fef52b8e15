//! Direct messages whose senders must not learn what happens to them (C16): those that are dropped
//! because of a block or a change of owner, and a stranger's invisible messages, whose receipts
//! would show when the user is online.
//!
//! To its sender, such a message looks like one to a user who is offline: it stays accepted, and
//! then expires. A row without the content stands for it until then, or until a watermark covers
//! it.

use roost_proto::storage::{User, WithheldMessage};
use roost_proto::v1::Envelope;

use super::cleanup_schedule;
use super::entries::{self, EntryHeader};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::storage::Error;

/// Maximum number of withheld messages per user. Further messages that would be dropped are
/// rejected with `SENDER_QUOTA`. Invisible messages may use half of this, and beyond that never
/// expire.
const WITHHELD_MAX: u32 = 4096;

/// Whether another dropped message can be recorded.
pub(crate) fn has_capacity(user: &User) -> bool {
    user.queue.withheld < WITHHELD_MAX
}

/// Records a message. `entry_seq` is its place in the queue, or 0 if it is dropped.
pub(crate) fn record(
    ctx: &Context<'_>,
    user: &mut Account<'_>,
    message: &Envelope,
    ttl_ms: u64,
    entry_seq: u64,
) {
    if entry_seq != 0 && user.queue.withheld >= WITHHELD_MAX / 2 {
        return;
    }
    let header = Envelope {
        id: message.id.clone(),
        from: message.from.clone(),
        device: message.device,
        sent_at_ms: message.sent_at_ms,
        message_ref: message.message_ref,
        ..Envelope::default()
    };
    let entry = entries::new(ctx, header, ttl_ms, None);
    user.queue.withheld += 1;
    cleanup_schedule::schedule_expiry(ctx, user, entry.expires_ms);
    let sender = ctx.secret.user_hash(&message.from);
    let key = (user.id, sender, message.message_ref.unwrap_or_default().seq);
    let entry = Some(entry);
    ctx.txn
        .put(rows::Withheld, key, WithheldMessage { entry, entry_seq });
}

/// Returns a user's withheld messages, or only those of one sender. A header's seq is that of its
/// entry, or 0.
pub(crate) fn load(
    ctx: &Context<'_>,
    user: &Account<'_>,
    sender: Option<&str>,
) -> Result<Vec<EntryHeader>, Error> {
    let rows = match sender {
        _ if user.queue.withheld == 0 => return Ok(Vec::new()),
        Some(sender) => ctx
            .txn
            .scan(rows::Withheld, (user.id, ctx.secret.user_hash(sender))),
        None => ctx.txn.scan(rows::Withheld, user.id),
    };
    let header =
        |row: WithheldMessage| EntryHeader::new(ctx, row.entry_seq, row.entry.unwrap_or_default());
    rows.map(|row| Ok(header(row?.1))).collect()
}

/// Deletes the rows of these messages.
pub(crate) fn remove(ctx: &Context<'_>, user: &mut Account<'_>, messages: &[EntryHeader]) {
    for message in messages {
        let sender = ctx.secret.user_hash(&message.from);
        ctx.txn
            .delete(rows::Withheld, (user.id, sender, message.message_ref.seq));
        user.queue.withheld -= 1;
    }
}
