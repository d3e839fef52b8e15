//! The read marks that a user sets for messages of other users.
//!
//! A mark is a row of the reader, and a *read* watermark for the sender. *Read* implies *delivered*, so a mark beyond
//! `User.delivered_seq` waits in the reader's row, and the sender is told as `delivered_seq` moves.

use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupReceipt, MembershipRow, Outcome, Read, ReadAhead, ReadMarkRow, User,
};
use roost_proto::v1::{Code, Range, Receipt, Status};

use super::effects::UserFill;
use super::refusal::{done, refused};
use super::step::Step;
use super::{lost, outbox};
use crate::storage::Error;
use crate::storage::keys::Key;
use crate::types::{UserHash, UserId};

/// In how many conversations a user can have a read mark that waits for earlier entries to be delivered. Further ones get the
/// retryable `OVERLOADED`.
pub(super) const READS_AHEAD_MAX: usize = 64;

/// In how many conversations a user can have a read mark. Further ones get `QUEUE_FULL`.
const READ_MARKS_MAX: u64 = 100_000;

/// Marks a conversation as read up to an entry that this device has acknowledged.
pub(super) fn read(step: &mut Step<'_, '_>, read: &Read) -> Result<Outcome, Error> {
    let Some((mut user, at)) = step.device(&read.user, read.device)? else {
        return Ok(refused(Code::Unauthenticated, "no such device"));
    };
    if !UserId::is_valid(&read.from) {
        return Ok(refused(Code::Invalid, "the sender's user id is malformed"));
    }
    let up_to = read.up_to.unwrap_or_default();
    if up_to.incarnation != user.incarnation {
        return Ok(refused(
            Code::BadCursor,
            "the cursor does not belong to this queue",
        ));
    }
    if lost::is_foreign(&user.lost, user.next_seq - 1, up_to.seq) {
        return Ok(done(false));
    }
    // The answer to an acknowledgement skips expired entries. So a read mark up to that answer is valid, too.
    if up_to.seq > user.devices[at].cursor_seq.max(user.done_seq) {
        return Ok(refused(
            Code::NotDelivered,
            "only entries that this device has acknowledged can be marked as read",
        ));
    }
    if UserId::is_group(&read.from) {
        return read_group(step, read);
    }
    let sender = step.hash(&read.from);
    let mark = told_up_to(step, &read.user, sender)?;
    let before_seq = mark.unwrap_or(0);
    // A new device may have read entries while earlier entries still wait for older devices.
    let told_seq = up_to.seq.min(user.delivered_seq);
    let waits = up_to.seq > user.delivered_seq && waiting(&user, &read.from) < up_to.seq;
    if told_seq <= before_seq && !waits {
        return Ok(done(false));
    }
    if mark.is_none() && user.read_marks >= READ_MARKS_MAX {
        return Ok(refused(Code::QueueFull, "too many read marks"));
    }
    if waits && !wait(&mut user, &read.from, up_to.seq) {
        return Ok(refused(
            Code::Overloaded,
            "too many read marks wait for earlier entries to be delivered",
        ));
    }
    if told_seq > before_seq {
        let receipt = receipt(&read.user, &user, told_seq);
        let receipt = Content::Receipt(receipt);
        if !outbox::owe(step, vec![(read.from.clone(), receipt)])? {
            return Ok(outbox::full());
        }
    }
    put(step, &read.user, sender, told_seq.max(before_seq));
    if mark.is_none() {
        user.read_marks += 1;
        let fill = UserFill::ReadMarks(user.read_marks);
        step.effects.users.push(fill);
    }
    if waits {
        let fill = UserFill::ReadsAhead(user.reads_ahead.len());
        step.effects.users.push(fill);
    }
    step.txn.put_user(&read.user, user);
    Ok(done(false))
}

/// Tells a group up to which of its messages this member has read.
fn read_group(step: &mut Step<'_, '_>, read: &Read) -> Result<Outcome, Error> {
    let key = Key::Membership(step.home(), &read.user, &read.from);
    let Some(mut membership): Option<MembershipRow> = step.txn.row(&key)? else {
        return Ok(refused(Code::NotFound, "you are no member of this group"));
    };
    let place = read.place.unwrap_or_default();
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
pub(super) fn mark(step: &mut Step<'_, '_>, read: &Read) -> Result<u64, Error> {
    let Some((user, _)) = step.device(&read.user, read.device)? else {
        return Ok(0);
    };
    if !UserId::is_valid(&read.from) {
        return Ok(0);
    }
    if UserId::is_group(&read.from) {
        let key = Key::Membership(step.home(), &read.user, &read.from);
        let membership: Option<MembershipRow> = step.txn.row(&key)?;
        return Ok(membership.map_or(0, |membership| membership.read_seq));
    }
    let told_seq = told_up_to(step, &read.user, step.hash(&read.from))?;
    Ok(told_seq.unwrap_or(0).max(waiting(&user, &read.from)))
}

/// Up to which seq a sender is told that its messages are read. `None` without a mark.
pub(super) fn told_up_to(
    step: &Step<'_, '_>,
    name: &str,
    sender: UserHash,
) -> Result<Option<u64>, Error> {
    let mark: Option<ReadMarkRow> = step.txn.row(&Key::ReadMark(step.home(), name, sender))?;
    Ok(mark.map(|mark| mark.up_to_seq))
}

/// The waiting marks that can move because the delivered mark has moved: each with its sender, and the seq up to which
/// the sender can be told.
pub(super) fn due(
    step: &Step<'_, '_>,
    name: &str,
    user: &User,
) -> Result<Vec<(String, u64)>, Error> {
    let mut due = Vec::new();
    for ahead in &user.reads_ahead {
        let up_to_seq = ahead.up_to_seq.min(user.delivered_seq);
        let sender = step.hash(&ahead.from);
        if up_to_seq > told_up_to(step, name, sender)?.unwrap_or(0) {
            due.push((ahead.from.clone(), up_to_seq));
        }
    }
    Ok(due)
}

/// Moves the marks of which senders have been told, and drops waiting marks that the delivered mark has reached. The
/// caller stores `user`.
pub(super) fn advance(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    told: &[(String, u64)],
) {
    for (from, up_to_seq) in told {
        put(step, name, step.hash(from), *up_to_seq);
    }
    let delivered_seq = user.delivered_seq;
    user.reads_ahead
        .retain(|ahead| ahead.up_to_seq > delivered_seq);
}

/// A *read* watermark for a sender.
pub(super) fn receipt(reader: &str, user: &User, up_to_seq: u64) -> Receipt {
    outbox::watermark(reader, user, Status::Read, up_to_seq)
}

fn put(step: &mut Step<'_, '_>, name: &str, sender: UserHash, up_to_seq: u64) {
    let key = Key::ReadMark(step.home(), name, sender);
    step.txn.put_row(&key, &ReadMarkRow { up_to_seq });
}

/// Up to which seq a conversation has a waiting read mark; 0 without one.
fn waiting(user: &User, from: &str) -> u64 {
    let waiting = user.reads_ahead.iter().find(|ahead| ahead.from == from);
    waiting.map_or(0, |ahead| ahead.up_to_seq)
}

/// Adds or moves a waiting read mark. False if too many wait already.
fn wait(user: &mut User, from: &str, up_to_seq: u64) -> bool {
    if let Some(ahead) = user.reads_ahead.iter_mut().find(|ahead| ahead.from == from) {
        ahead.up_to_seq = up_to_seq;
        return true;
    }
    let room = user.reads_ahead.len() < READS_AHEAD_MAX;
    if room {
        let from = from.to_owned();
        user.reads_ahead.push(ReadAhead { from, up_to_seq });
    }
    room
}
