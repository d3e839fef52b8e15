//! Which members of a group have a message, and who has read it.
//!
//! The shard of each member names the messages that the member has acknowledged ([`delivered`](crate::shard::queue::delivery_receipts)) or read
//! ([`read_marks`](crate::shard::queue::read_marks)). When all who were to get a message have it, its sender gets a *delivered* receipt; when all
//! have read it, a *read* receipt. So one message causes at most two receipts, however large the group is. Who has it so far is told
//! on request. Nobody waits for a user who turns out to be no member, or whose account has ended.
//!
//! A set of members has a bit for each place in the group. The place is in the low bits of the member's number. The next member gets
//! the place of one who has left, with another number, so the sets stay small. Sets of earlier messages still mean the former member,
//! because a member is only told of for messages behind its [`MemberRow::since`](roost_proto::storage::MemberRow).

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupReceipt, GroupReceipts, MemberRow, Recipient, User};
use roost_proto::v1::{self, Receipt, Status};

use crate::shard::engine::apply_context::{DAY_MS, Step};
use crate::shard::engine::{numbered_rows, outbox, timers};
use crate::shard::queue::delivery_receipts::extend;
use crate::shard::recovery::seq_gaps;
use crate::storage::Error;
use crate::storage::keys::Key;

/// How long it is known who has a message.
const KEPT_MS: u64 = 30 * DAY_MS;

/// For how many messages of one group it is known. Older ones keep one tick.
pub const TICKS_MAX: u64 = 100_000;

/// How many old rows are deleted for each new one beyond [`TICKS_MAX`].
const FORGOTTEN_AT_ONCE: usize = 4;

/// How many messages a read mark reaches back over, at most.
const READ_BACK_MAX: u64 = 1024;

const PLACE_BITS: u32 = 10;

/// Members of a group. Each has a place of its own. A further one gets `QUEUE_FULL`.
pub const MEMBERS_MAX: usize = 1 << PLACE_BITS;

/// Statuses that messages have reached: the seqs, by sender and status.
type Reached = BTreeMap<(u64, Status), Vec<v1::Range>>;

/// What a receipt says of a member and a message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Mark {
    Delivered,
    Read,
    /// The member does not get the message any more.
    Dropped,
}

/// Numbers for new members: the places that these members leave free.
pub(crate) fn free_places(members: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
    let mut is_taken = [false; MEMBERS_MAX];
    for number in members {
        is_taken[place(number)] = true;
    }
    (0..)
        .zip(is_taken)
        .filter_map(|(place, is_taken)| (!is_taken).then_some(place))
}

/// The number of the member that is the `count`th one of the group and gets this place.
pub(crate) fn number(count: u64, place: u64) -> u64 {
    count << PLACE_BITS | place
}

/// Begins to count who has a new message. The caller stores `user`, the group's row.
pub(crate) fn begin(
    step: &mut Step<'_, '_>,
    group: &str,
    user: &mut User,
    sender: u64,
    recipients: &[Recipient],
) -> Result<(), Error> {
    let seq = user.next_seq;
    let mut set = Vec::new();
    for recipient in recipients {
        add(&mut set, recipient.number);
    }
    let ticks = GroupReceipts {
        sender,
        recipients: set.into(),
        accepted_ms: step.now(),
        ..GroupReceipts::default()
    };
    let key = Key::GroupTicks(step.home(), group, seq);
    step.txn.put_new_row(&key, &ticks);
    let due_ms = step.now().saturating_add(KEPT_MS);
    timers::tend_by(step, group, user, due_ms);
    if seq_gaps::rank(user, seq) - seq_gaps::rank(user, user.trimmed_seq) > TICKS_MAX {
        forget(step, group, user, FORGOTTEN_AT_ONCE)?;
    }
    Ok(())
}

/// Deletes the oldest rows that are too old or too many, at most `max`. Returns when the next one will be too old. The caller stores
/// `user`.
pub(crate) fn forget(
    step: &mut Step<'_, '_>,
    group: &str,
    user: &mut User,
    max: usize,
) -> Result<Option<u64>, Error> {
    let (home, now) = (step.home(), step.now());
    let seqs = user.trimmed_seq + 1..user.next_seq;
    let oldest = rows(step, group, seqs, max + 1)?;
    for (at, (seq, ticks)) in oldest.iter().enumerate() {
        let due_ms = ticks.accepted_ms.saturating_add(KEPT_MS);
        let newer = seq_gaps::rank(user, user.next_seq) - seq_gaps::rank(user, *seq);
        if at == max || due_ms > now && newer <= TICKS_MAX {
            return Ok(Some(due_ms));
        }
        let key = Key::GroupTicks(home, group, *seq);
        step.txn.delete_row(&key);
        user.trimmed_seq = *seq;
    }
    user.trimmed_seq = user.next_seq - 1;
    Ok(None)
}

/// Takes what the shard of a member says, and tells senders whose messages have reached everybody. False if there is no such group.
pub(crate) fn take(
    step: &mut Step<'_, '_>,
    group: &str,
    receipt: &GroupReceipt,
) -> Result<bool, Error> {
    if !step.owns(group) {
        return Ok(false);
    }
    let user = step.txn.user(group)?.filter(|user| user.is_group);
    let Some(user) = user.filter(|user| user.incarnation == receipt.incarnation) else {
        return Ok(false);
    };
    let mut reached = Reached::new();
    let delivered = receipt
        .delivered
        .iter()
        .map(|range| (Mark::Delivered, range));
    let dropped = receipt.dropped.iter().map(|range| (Mark::Dropped, range));
    let read = receipt.read.iter().map(|range| (Mark::Read, range));
    for (mark, range) in delivered.chain(dropped).chain(read) {
        let end = user.next_seq.min(range.last.saturating_add(1));
        let first = match mark {
            Mark::Read => {
                let back = seq_gaps::rank(&user, end).saturating_sub(READ_BACK_MAX);
                range.first.max(seq_gaps::at(&user, back))
            }
            Mark::Delivered | Mark::Dropped => range.first,
        };
        let seqs = first.max(user.trimmed_seq + 1)..end;
        set(step, group, seqs, &[receipt.member], mark, &mut reached)?;
    }
    tell(step, group, &user, reached)?;
    Ok(true)
}

/// Notes that these members do not get a message.
pub(crate) fn drop_recipients(
    step: &mut Step<'_, '_>,
    group: &str,
    user: &User,
    seq: u64,
    members: &[u64],
) -> Result<(), Error> {
    let mut reached = Reached::new();
    set(
        step,
        group,
        seq..seq.saturating_add(1),
        members,
        Mark::Dropped,
        &mut reached,
    )?;
    tell(step, group, user, reached)
}

/// The status of a message to a group.
pub(crate) fn status(step: &Step<'_, '_>, group: &str, seq: u64) -> Result<Status, Error> {
    let ticks: Option<GroupReceipts> = step.txn.row(&Key::GroupTicks(step.home(), group, seq))?;
    Ok(ticks.as_ref().map_or(Status::Accepted, status_of))
}

/// Whether the member with this number is in a set of [`GroupReceipts`], if it was a member when the message came.
#[must_use]
pub fn is_in(members: &[u8], number: u64) -> bool {
    let (byte, bit) = bit_of(number);
    members.get(byte).is_some_and(|byte| byte & bit != 0)
}

/// The number of members in a set of [`GroupReceipts`].
#[must_use]
pub fn count(members: &[u8]) -> u32 {
    members.iter().map(|byte| byte.count_ones()).sum()
}

/// Sets a mark of these members for some messages.
fn set(
    step: &mut Step<'_, '_>,
    group: &str,
    seqs: Range<u64>,
    members: &[u64],
    mark: Mark,
    reached: &mut Reached,
) -> Result<(), Error> {
    for (seq, mut ticks) in rows(step, group, seqs, usize::MAX)? {
        let before = status_of(&ticks);
        let mut has_changed = false;
        for member in members {
            has_changed |= mark_one(&mut ticks, *member, mark);
        }
        if !has_changed {
            continue;
        }
        let status = status_of(&ticks);
        if status > before {
            extend(reached.entry((ticks.sender, status)).or_default(), seq);
        }
        let key = Key::GroupTicks(step.home(), group, seq);
        step.txn.put_row(&key, &ticks);
    }
    Ok(())
}

/// False if the mark changes nothing.
fn mark_one(ticks: &mut GroupReceipts, member: u64, mark: Mark) -> bool {
    let change = |members: &mut Bytes, change: fn(&mut Vec<u8>, u64)| {
        let mut set = members.to_vec();
        change(&mut set, member);
        *members = set.into();
    };
    let is_delivered = is_in(&ticks.delivered, member);
    match mark {
        Mark::Delivered if is_in(&ticks.recipients, member) && !is_delivered => {
            change(&mut ticks.delivered, add);
        }
        Mark::Read if is_delivered && !is_in(&ticks.read, member) => change(&mut ticks.read, add),
        Mark::Dropped if is_in(&ticks.recipients, member) && !is_delivered => {
            change(&mut ticks.recipients, |set, member| remove(set, member));
        }
        _ => return false,
    }
    true
}

/// Tells the senders. Without room in the outbox a receipt is left out; the sender's device learns the status when it asks.
fn tell(step: &mut Step<'_, '_>, group: &str, user: &User, reached: Reached) -> Result<(), Error> {
    for ((sender, status), exactly) in reached {
        let key = Key::Member(step.home(), group, sender);
        let Some(sender): Option<MemberRow> = step.txn.row(&key)? else {
            continue;
        };
        let receipt = Receipt {
            ranges: exactly,
            ..outbox::receipt(group, user, status)
        };
        if !outbox::owe(step, vec![(sender.user, Content::Receipt(receipt))])? {
            step.effects.forgotten_receipts += 1;
        }
    }
    Ok(())
}

fn rows(
    step: &Step<'_, '_>,
    group: &str,
    seqs: Range<u64>,
    max: usize,
) -> Result<Vec<(u64, GroupReceipts)>, Error> {
    let home = step.home();
    let key = |seq| Key::GroupTicks(home, group, seq);
    let rows = numbered_rows::rows(&*step.txn, seqs, key);
    rows.take(max).collect()
}

/// A message that was for nobody stays accepted. If all who were to get it are gone, it counts as delivered, but never as read.
fn status_of(ticks: &GroupReceipts) -> Status {
    let all_are_in = |members: &[u8]| {
        let mut wanted = ticks.recipients.iter().enumerate();
        wanted.all(|(at, byte)| byte & !members.get(at).copied().unwrap_or(0) == 0)
    };
    if ticks.recipients.is_empty() || !all_are_in(&ticks.delivered) {
        Status::Accepted
    } else if count(&ticks.recipients) > 0 && all_are_in(&ticks.read) {
        Status::Read
    } else {
        Status::Delivered
    }
}

fn add(members: &mut Vec<u8>, number: u64) {
    let (byte, bit) = bit_of(number);
    if members.len() <= byte {
        members.resize(byte + 1, 0);
    }
    members[byte] |= bit;
}

fn remove(members: &mut [u8], number: u64) {
    let (byte, bit) = bit_of(number);
    if let Some(byte) = members.get_mut(byte) {
        *byte &= !bit;
    }
}

fn bit_of(number: u64) -> (usize, u8) {
    let place = place(number);
    (place / 8, 1 << (place % 8))
}

fn place(number: u64) -> usize {
    (number % MEMBERS_MAX as u64) as usize
}
