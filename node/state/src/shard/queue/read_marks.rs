//! Read marks that a user sets on other users' messages.
//!
//! A mark is stored with the reader's rows and reported to the sender as a *read* watermark.

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, MarkRead};
use roost_proto::v1::{Code, Range};

use super::{delivery_tracking, refs, seq_gaps};
use crate::rows;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::effects::UserUsage;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, reject};

/// Maximum number of conversations in which a user can have a read mark. Further marks are rejected
/// with `QUEUE_FULL`.
const READ_MARKS_MAX: u64 = 100_000;

/// The audience of a read mark.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Audience {
    /// The mark is outdated.
    Nobody,
    /// Only the user's other devices are told.
    OwnDevices,
    /// The chat's other participants are told too.
    Chat,
}

/// Marks a conversation as read up to an entry that the device at `index` has acknowledged.
pub(crate) fn mark_read(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    index: usize,
    read: &MarkRead,
) -> Handled<Audience> {
    let from = UserRef::new(&read.from);
    if !(from.is_valid() || read.is_private && read.from.is_empty()) {
        return reject(Code::Invalid, "malformed sender user id");
    }
    let up_to = read.up_to.unwrap_or_default();
    if up_to.incarnation != user.incarnation {
        return reject(Code::BadCursor, "the cursor does not belong to this queue");
    }
    if seq_gaps::is_foreign(&user.queue.lost_seqs, user.queue.last_seq(), up_to.seq) {
        return Ok(Audience::Nobody);
    }
    // The cursor in an ack response skips expired entries, so a read mark up to that cursor is also
    // valid.
    let acked_seq = user.acked_seq(&user.devices[index]);
    if up_to.seq > acked_seq {
        let reason = "only entries that this device has acknowledged can be marked as read";
        return reject(Code::NotDelivered, reason);
    }
    if read.is_private {
        return Ok(Audience::OwnDevices);
    }
    if from.is_group() {
        return mark_group_read(ctx, read, acked_seq);
    }
    let Some(message_ref) = read.message_ref else {
        return reject(
            Code::Invalid,
            "a read mark needs the ref of the last message read",
        );
    };
    let sender = ctx.user_hash(from);
    let up_to_seq = message_ref.seq.min(refs::last_possible(ctx, user, sender));
    let mut mark = ctx
        .txn
        .modify_or_default(rows::ReadMark, (user.id, sender))?;
    if up_to_seq <= mark.up_to_seq {
        return Ok(Audience::Nobody);
    }
    if !mark.existed() && user.read_marks >= READ_MARKS_MAX {
        return reject(Code::QueueFull, "too many read marks");
    }
    if delivery_tracking::report_read(ctx, user, &read.from, up_to_seq)?.is_outbox_full() {
        return outbox::overloaded();
    }
    mark.up_to_seq = up_to_seq;
    if !mark.existed() {
        user.read_marks += 1;
        ctx.effects
            .users
            .push(UserUsage::ReadMarks(user.read_marks));
    }
    Ok(Audience::Chat)
}

/// Reports to a group how far this member has read its messages. A read mark also accepts the
/// group if it is a message request, even a mark that covers no messages. A mark that is of no
/// use to the group may be for the messages of an earlier membership, so it counts as private.
fn mark_group_read(ctx: &mut Context<'_>, read: &MarkRead, acked_seq: u64) -> Handled<Audience> {
    let group = UserRef::new(&read.from);
    let Some(mut membership) = ctx
        .txn
        .modify(rows::Membership, (UserRef::new(&read.user), group))?
    else {
        return Ok(Audience::OwnDevices);
    };
    let message_ref = read.message_ref.unwrap_or_default();
    if message_ref.seq > membership.read_seq {
        let receipt = Content::GroupReceipt(GroupReceipt {
            incarnation: message_ref.incarnation,
            members: vec![membership.member_number],
            read: Some(Range {
                first: membership.read_seq + 1,
                last: message_ref.seq,
            }),
            ..GroupReceipt::default()
        });
        if !outbox::has_capacity_for_read_marks(ctx, group)?
            || outbox::enqueue_receipts(ctx, vec![outbox::item(&read.from, receipt)])?
                .is_outbox_full()
        {
            return outbox::overloaded();
        }
        membership.read_seq = message_ref.seq;
    } else if !membership.is_message_request
        || acked_seq < membership.joined_at.unwrap_or_default().seq
    {
        // A device that has not received the invitation is responding to an earlier one.
        return Ok(Audience::OwnDevices);
    }
    membership.is_message_request = false;
    Ok(Audience::Chat)
}
