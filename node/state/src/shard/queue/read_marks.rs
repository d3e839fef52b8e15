//! Read marks that a user sets on other users' messages.
//!
//! A mark is stored with the reader's rows and reported to the sender as a *read* watermark.

use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, MarkRead, MembershipRow, Outcome, ReadMarkRow};
use roost_proto::v1::{Code, Range, Status};

use crate::shard::accounts::push_eligibility;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::effects::UserUsage;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::recovery::seq_gaps;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum number of conversations in which a user can have a read mark. Further marks are rejected
/// with `QUEUE_FULL`.
const READ_MARKS_MAX: u64 = 100_000;

/// Marks a conversation as read up to an entry that this device has acknowledged.
pub(crate) fn mark_read(ctx: &mut ApplyContext<'_, '_>, read: &MarkRead) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&read.user);
    let from = UserRef::new(&read.from);
    let Some((mut user, index)) = ctx.device(user_id, read.device)? else {
        return Ok(rejected(Code::Unauthenticated, "no such device"));
    };
    if !from.is_valid() {
        return Ok(rejected(Code::Invalid, "malformed sender user id"));
    }
    let up_to = read.up_to.unwrap_or_default();
    if up_to.incarnation != user.incarnation {
        return Ok(rejected(
            Code::BadCursor,
            "the cursor does not belong to this queue",
        ));
    }
    if seq_gaps::is_foreign(&user.lost_seqs, user.next_seq - 1, up_to.seq) {
        return Ok(done());
    }
    // The cursor in an ack response skips expired entries, so a read mark up to that cursor is also
    // valid.
    let acked_seq = user.devices[index].cursor_seq.max(user.trimmable_seq);
    if up_to.seq > acked_seq {
        return Ok(rejected(
            Code::NotDelivered,
            "only entries that this device has acknowledged can be marked as read",
        ));
    }
    let is_group = from.is_group();
    let ref_seq = if is_group {
        read.message_ref.unwrap_or_default().seq
    } else {
        up_to.seq
    };
    if push_eligibility::withdraw_alert(ctx, &mut user, from, ref_seq) {
        ctx.txn.put_user(user_id, user.clone());
    }
    if is_group {
        return mark_group_read(ctx, read, acked_seq);
    }
    let sender = ctx.user_hash(from);
    let mark = read_up_to(ctx, user_id, sender)?;
    // *Read* implies *delivered*, so cap the read mark at `delivered_seq`. Any entries between that
    // seq and the cursor have expired.
    let up_to_seq = up_to.seq.min(user.delivered_seq);
    if up_to_seq <= mark.unwrap_or(0) {
        return Ok(done());
    }
    if mark.is_none() && user.read_marks >= READ_MARKS_MAX {
        return Ok(rejected(Code::QueueFull, "too many read marks"));
    }
    let receipt = outbox::watermark(user_id, &user, Status::Read, up_to_seq);
    if outbox::enqueue_receipts(ctx, vec![(read.from.clone(), Content::Receipt(receipt))])?
        .is_outbox_full()
    {
        return Ok(outbox::overloaded());
    }
    let key = Key::ReadMark(ctx.prefix(), user_id, sender);
    ctx.txn.put_row(&key, &ReadMarkRow { up_to_seq });
    if mark.is_none() {
        user.read_marks += 1;
        let usage = UserUsage::ReadMarks(user.read_marks);
        ctx.effects.users.push(usage);
    }
    ctx.txn.put_user(user_id, user);
    Ok(done())
}

/// Reports to a group how far this member has read its messages. A read mark also accepts the
/// group if it is a message request, even a mark that covers no messages.
fn mark_group_read(
    ctx: &mut ApplyContext<'_, '_>,
    read: &MarkRead,
    acked_seq: u64,
) -> Result<Outcome, Error> {
    let from = UserRef::new(&read.from);
    let key = Key::Membership(ctx.prefix(), UserRef::new(&read.user), from);
    let Some(mut membership): Option<MembershipRow> = ctx.txn.row(&key)? else {
        return Ok(rejected(
            Code::NotFound,
            "you are not a member of this group",
        ));
    };
    let message_ref = read.message_ref.unwrap_or_default();
    let was_message_request = std::mem::take(&mut membership.is_message_request);
    if message_ref.seq <= membership.read_seq {
        // A device that has not received the invitation is responding to an earlier one.
        if was_message_request && acked_seq >= membership.joined_at.unwrap_or_default().seq {
            ctx.txn.put_row(&key, &membership);
        }
        return Ok(done());
    }
    let receipt = Content::GroupReceipt(GroupReceipt {
        incarnation: message_ref.incarnation,
        members: vec![membership.member_number],
        read: Some(Range {
            first: membership.read_seq + 1,
            last: message_ref.seq,
        }),
        ..GroupReceipt::default()
    });
    if !outbox::has_capacity_for_read_marks(ctx, from)?
        || outbox::enqueue_receipts(ctx, vec![(read.from.clone(), receipt)])?.is_outbox_full()
    {
        return Ok(outbox::overloaded());
    }
    membership.read_seq = message_ref.seq;
    ctx.txn.put_row(&key, &membership);
    Ok(done())
}

/// Returns the current seq of the read mark that `read` would advance, or 0 if there is none. A
/// group has no mark while it is a message request. This seq never decreases.
pub(crate) fn current_mark(ctx: &mut ApplyContext<'_, '_>, read: &MarkRead) -> Result<u64, Error> {
    let user_id = UserRef::new(&read.user);
    let from = UserRef::new(&read.from);
    if ctx.device(user_id, read.device)?.is_none() || !from.is_valid() {
        return Ok(0);
    }
    if from.is_group() {
        let key = Key::Membership(ctx.prefix(), user_id, from);
        let membership: Option<MembershipRow> = ctx.txn.row(&key)?;
        let accepted = membership.filter(|membership| !membership.is_message_request);
        return Ok(accepted.map_or(0, |membership| membership.read_seq));
    }
    let read_seq = read_up_to(ctx, user_id, ctx.user_hash(from))?;
    Ok(read_seq.unwrap_or(0))
}

/// Returns the seq up to which a sender's messages are reported as read, or `None` if there is no
/// mark.
pub(crate) fn read_up_to(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    sender: UserHash,
) -> Result<Option<u64>, Error> {
    let mark: Option<ReadMarkRow> = ctx.txn.row(&Key::ReadMark(ctx.prefix(), user_id, sender))?;
    Ok(mark.map(|mark| mark.up_to_seq))
}
