//! The read marks that a user sets for messages of other users.
//!
//! A mark is a row of the reader, and a *read* watermark for the sender.

use roost_base::types::{UserHash, UserId};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, MembershipRow, Outcome, Read, ReadMarkRow};
use roost_proto::v1::{Code, Range, Status};

use crate::shard::engine::apply_context::Step;
use crate::shard::engine::effects::UserFill;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::recovery::seq_gaps;
use crate::storage::Error;
use crate::storage::keys::Key;

/// In how many conversations a user can have a read mark. Further ones get `QUEUE_FULL`.
const READ_MARKS_MAX: u64 = 100_000;

/// Marks a conversation as read up to an entry that this device has acknowledged.
pub(crate) fn read(step: &mut Step<'_, '_>, read: &Read) -> Result<Outcome, Error> {
    let Some((mut user, at)) = step.device(&read.user, read.device)? else {
        return Ok(rejected(Code::Unauthenticated, "no such device"));
    };
    if !UserId::is_valid(&read.from) {
        return Ok(rejected(Code::Invalid, "the sender's user id is malformed"));
    }
    let up_to = read.up_to.unwrap_or_default();
    if up_to.incarnation != user.incarnation {
        return Ok(rejected(
            Code::BadCursor,
            "the cursor does not belong to this queue",
        ));
    }
    if seq_gaps::is_foreign(&user.lost, user.next_seq - 1, up_to.seq) {
        return Ok(done(false));
    }
    // The answer to an acknowledgement skips expired entries. So a read mark up to that answer is valid, too.
    if up_to.seq > user.devices[at].cursor_seq.max(user.done_seq) {
        return Ok(rejected(
            Code::NotDelivered,
            "only entries that this device has acknowledged can be marked as read",
        ));
    }
    if UserId::is_group(&read.from) {
        return read_group(step, read);
    }
    let sender = step.hash(&read.from);
    let mark = told_up_to(step, &read.user, sender)?;
    // *Read* implies *delivered*. Entries between the mark and the cursor have expired.
    let up_to_seq = up_to.seq.min(user.delivered_seq);
    if up_to_seq <= mark.unwrap_or(0) {
        return Ok(done(false));
    }
    if mark.is_none() && user.read_marks >= READ_MARKS_MAX {
        return Ok(rejected(Code::QueueFull, "too many read marks"));
    }
    let receipt = outbox::watermark(&read.user, &user, Status::Read, up_to_seq);
    if !outbox::owe(step, vec![(read.from.clone(), Content::Receipt(receipt))])? {
        return Ok(outbox::full());
    }
    let key = Key::ReadMark(step.home(), &read.user, sender);
    step.txn.put_row(&key, &ReadMarkRow { up_to_seq });
    if mark.is_none() {
        user.read_marks += 1;
        let fill = UserFill::ReadMarks(user.read_marks);
        step.effects.users.push(fill);
    }
    step.txn.put_user(&read.user, user);
    Ok(done(false))
}

/// Tells a group up to which of its messages this member has read.
fn read_group(step: &mut Step<'_, '_>, read: &Read) -> Result<Outcome, Error> {
    let key = Key::Membership(step.home(), &read.user, &read.from);
    let Some(mut membership): Option<MembershipRow> = step.txn.row(&key)? else {
        return Ok(rejected(Code::NotFound, "you are no member of this group"));
    };
    let place = read.message_ref.unwrap_or_default();
    if place.seq <= membership.read_seq {
        return Ok(done(false));
    }
    let receipt = Content::GroupReceipt(GroupReceipt {
        incarnation: place.incarnation,
        member: membership.number,
        read: Some(Range {
            first: membership.read_seq + 1,
            last: place.seq,
        }),
        ..GroupReceipt::default()
    });
    if !outbox::has_room_for_read_marks(step, &read.from)?
        || !outbox::owe(step, vec![(read.from.clone(), receipt)])?
    {
        return Ok(outbox::full());
    }
    membership.read_seq = place.seq;
    step.txn.put_row(&key, &membership);
    Ok(done(false))
}

/// Where the mark stands that this command moves. It never falls.
pub(crate) fn mark(step: &mut Step<'_, '_>, read: &Read) -> Result<u64, Error> {
    if step.device(&read.user, read.device)?.is_none() || !UserId::is_valid(&read.from) {
        return Ok(0);
    }
    if UserId::is_group(&read.from) {
        let key = Key::Membership(step.home(), &read.user, &read.from);
        let membership: Option<MembershipRow> = step.txn.row(&key)?;
        return Ok(membership.map_or(0, |membership| membership.read_seq));
    }
    let told_seq = told_up_to(step, &read.user, step.hash(&read.from))?;
    Ok(told_seq.unwrap_or(0))
}

/// Up to which seq a sender is told that its messages are read. `None` without a mark.
pub(crate) fn told_up_to(
    step: &Step<'_, '_>,
    name: &str,
    sender: UserHash,
) -> Result<Option<u64>, Error> {
    let mark: Option<ReadMarkRow> = step.txn.row(&Key::ReadMark(step.home(), name, sender))?;
    Ok(mark.map(|mark| mark.up_to_seq))
}
