//! The way of a message from a group to all its members.
//!
//! The group accepts a message as a user's queue does: each id once, in the order of its sender. Then the message goes to the queues
//! of all members at that moment, through the outbox, in the order in which the group has accepted it. One row of the outbox carries
//! the message once for many members. Users who were only asked to become members get it, too: their shard knows whether they are.

use bytes::Bytes;
use prost::Message as _;
use roost_base::types::UserHash;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    GroupMessage, GroupResponse, GroupRow, MemberRow, Membership, Recipient, User,
};
use roost_proto::v1::{
    Code, Cursor, Envelope, Error as Rejection, GroupNotice, GroupRole, Kind, Notice,
    UndeliveredNotice, notice,
};

use super::group_receipts;
use super::memberships::{self, Member};
use crate::shard::engine::apply_context::Step;
use crate::shard::engine::rejection::rejection;
use crate::shard::engine::{numbered_rows, outbox};
use crate::shard::queue::eviction::Vacancy;
use crate::shard::queue::{entries, eviction, redaction};
use crate::storage::Error;
use crate::storage::keys::Key;

pub(crate) const NOT_A_MEMBER: &str = "there is no such group, or you are not a member";

/// The members of a group with their numbers, in the order in which they have joined.
pub(crate) fn members(step: &Step<'_, '_>, group: &str) -> Result<Vec<(u64, MemberRow)>, Error> {
    let home = step.home();
    let key = |number| Key::Member(home, group, number);
    numbered_rows::rows(&*step.txn, 0..u64::MAX, key).collect()
}

/// What a command knows of one sender in a group, for all of its messages.
pub(crate) struct Writer {
    /// The sender's number and row, or why nothing is taken.
    sender: Result<(u64, MemberRow), Rejection>,
    others: Vec<Recipient>,
}

impl Writer {
    pub(crate) fn load(step: &Step<'_, '_>, group: &str, user: &str) -> Result<Self, Error> {
        let row: Option<GroupRow> = step.txn.row(&Key::Group(step.home(), group))?;
        let row = row.unwrap_or_default();
        let mut members = members(step, group)?;
        let sender = members.iter().position(|(_, member)| member.user == user);
        let sender = match sender.map(|sender| members.remove(sender)) {
            None => Err(rejection(Code::NotFound, NOT_A_MEMBER)),
            Some((_, member)) if row.only_admins_post && member.role() < GroupRole::Admin => {
                let why = "only administrators write to this group";
                Err(rejection(Code::Forbidden, why))
            }
            Some(sender) => Ok(sender),
        };
        let others = members.into_iter().map(|(number, member)| Recipient {
            user: member.user,
            number,
            joined_at: member.joined_at,
        });
        Ok(Self {
            sender,
            others: others.collect(),
        })
    }
}

/// Passes a message on to all members but its sender, or gives the reason why not. The caller stores `user`, the group's row.
pub(crate) fn post(
    step: &mut Step<'_, '_>,
    group: &str,
    user: &mut User,
    writer: &Writer,
    envelope: Envelope,
    ttl_ms: u64,
) -> Result<Result<(), Rejection>, Error> {
    let (number, sender) = match &writer.sender {
        Ok((number, sender)) => (*number, sender),
        Err(rejection) => return Ok(Err(rejection.clone())),
    };
    let about = envelope.relates_to.as_deref();
    if let Err(rejected) = redaction::check_in_group(step, group, (number, sender.role()), about)? {
        return Ok(Err(rejected));
    }
    group_receipts::begin(step, group, user, number, &writer.others)?;
    let envelope = placed(group, user, envelope);
    let without_room = send(step, &writer.others, &envelope, ttl_ms)?;
    tell_undelivered(step, group, &envelope, without_room)?;
    Ok(Ok(()))
}

/// Gives a message or notice the next place in the group. The caller stores `user`, the group's row.
pub(crate) fn placed(group: &str, user: &mut User, envelope: Envelope) -> Envelope {
    let place = Cursor {
        incarnation: user.incarnation,
        seq: user.next_seq,
    };
    user.next_seq += 1;
    Envelope {
        group: group.to_owned(),
        message_ref: Some(place),
        ..envelope
    }
}

/// Passes a message or notice on to these members. Returns those whose shards have no room for it.
pub(crate) fn send(
    step: &mut Step<'_, '_>,
    to: &[Recipient],
    envelope: &Envelope,
    ttl_ms: u64,
) -> Result<Vec<String>, Error> {
    let without_room = outbox::without_room(step, to, envelope)?;
    if without_room.is_empty() {
        outbox::post(step, to, envelope, ttl_ms, Membership::Unchanged)?;
    } else {
        let reached = to.iter().filter(|it| !without_room.contains(&it.user));
        let reached: Vec<_> = reached.cloned().collect();
        outbox::post(step, &reached, envelope, ttl_ms, Membership::Unchanged)?;
    }
    Ok(without_room)
}

/// Adds a message or notice of a group to the queues of its members in this shard, and tells the group who has joined, and who is no
/// member. False if there is nothing to add.
pub(crate) fn deliver(step: &mut Step<'_, '_>, message: &GroupMessage) -> Result<bool, Error> {
    let Some(envelope) = &message.envelope else {
        return Ok(false);
    };
    let ttl_ms = message.expires_ms.saturating_sub(step.now());
    let (told, place) = (
        change_in(envelope),
        envelope.message_ref.unwrap_or_default(),
    );
    let mut response = GroupResponse {
        incarnation: place.incarnation,
        // A check is no message, so nobody waits for its ticks.
        message_ref: if message.membership() == Membership::Check {
            0
        } else {
            place.seq
        },
        ..GroupResponse::default()
    };
    // A notice counts for the user who has changed the group, so more groups give no larger share.
    let holder = step.hash(told.as_ref().map_or(&envelope.from, |told| &told.by));
    let mut full = Vec::new();
    for recipient in &message.to {
        let member = Member {
            user: &recipient.user,
            number: recipient.number,
            group: &envelope.group,
            place,
        };
        if !step.owns(member.user) {
            continue;
        }
        let membership = message.membership();
        let is_member = update_membership(
            step,
            &member,
            recipient,
            membership,
            told.as_ref(),
            &mut response,
        )?;
        if !is_member || membership == Membership::Check {
            continue;
        }
        let envelope = Envelope {
            member: recipient.number,
            body: match &told {
                Some(told) => shown_to(told, member.user, membership),
                None => envelope.body.clone(),
            },
            ..envelope.clone()
        };
        if !append(step, member.user, envelope, ttl_ms, holder)? {
            full.push(recipient.user.clone());
        }
    }
    tell_undelivered(step, &envelope.group, envelope, full)?;
    if !(response.joined.is_empty() && response.absent.is_empty()) {
        let response = Content::GroupResponse(response);
        outbox::owe(step, vec![(envelope.group.clone(), response)])?;
    }
    Ok(true)
}

/// Applies `membership` to one recipient, and adds to `answer` what the group must learn. Returns
/// whether the message is for this recipient.
fn update_membership(
    step: &mut Step<'_, '_>,
    member: &Member<'_>,
    recipient: &Recipient,
    membership: Membership,
    told: Option<&GroupNotice>,
    response: &mut GroupResponse,
) -> Result<bool, Error> {
    let joined = match membership {
        Membership::Leave => return memberships::end(step, member),
        Membership::Join => memberships::begin(step, member, told)?,
        Membership::Unchanged | Membership::Check => {
            if memberships::goes_on(step, member, told)? {
                return Ok(true);
            }
            memberships::rejoin(step, member, recipient.joined_at, told)?
        }
    };
    match &joined {
        Some(row) => response
            .joined
            .push(memberships::recipient(member.user, row)),
        None => response.absent.push(recipient.clone()),
    }
    Ok(joined.is_some())
}

/// Adds an entry to a member's queue. False if there is no room.
fn append(
    step: &mut Step<'_, '_>,
    name: &str,
    envelope: Envelope,
    ttl_ms: u64,
    holder: UserHash,
) -> Result<bool, Error> {
    let Some(mut user) = step.account(name)? else {
        return Ok(false);
    };
    // The message may be too late, or have no room. The text that it takes back must still disappear.
    redaction::withdraw(step, name, &mut user, &envelope)?;
    if ttl_ms == 0 {
        step.txn.put_user(name, user);
        return Ok(true);
    }
    let bytes = entries::entry_bytes(&envelope);
    let counted = match eviction::make(step, name, &mut user, holder, bytes)? {
        Vacancy::Free { counted } => Some(counted),
        // The sender has its answer and does not try again, so the queue exceeds its bound until the entries are deleted.
        Vacancy::Later => eviction::may_overfill(step, &user, bytes).then_some(true),
        Vacancy::None(_) => None,
    };
    if let Some(counted) = counted {
        entries::append(
            step,
            name,
            &mut user,
            envelope,
            ttl_ms,
            counted.then_some(holder),
        )?;
    }
    step.txn.put_user(name, user);
    Ok(counted.is_some())
}

/// Tells the sender of a message which members do not get it. Nobody is told about a notice.
fn tell_undelivered(
    step: &mut Step<'_, '_>,
    group: &str,
    envelope: &Envelope,
    members: Vec<String>,
) -> Result<(), Error> {
    if members.is_empty() {
        return Ok(());
    }
    step.effects.dropped_copies += members.len() as u64;
    if !envelope.from.is_empty() {
        let what = Content::Undelivered(UndeliveredNotice {
            group: group.to_owned(),
            id: envelope.id.clone(),
            members,
        });
        outbox::owe(step, vec![(envelope.from.clone(), what)])?;
    }
    Ok(())
}

/// The change of the group that a notice tells.
fn change_in(envelope: &Envelope) -> Option<GroupNotice> {
    if envelope.kind() != Kind::Notice {
        return None;
    }
    match Notice::decode(envelope.body.clone()).ok()?.notice? {
        notice::Notice::GroupChanged(change) => Some(change),
        _ => None,
    }
}

/// The body of a notice for one member. A new or former member is told only of itself.
fn shown_to(told: &GroupNotice, user: &str, membership: Membership) -> Bytes {
    let (mut told, user) = (told.clone(), vec![user.to_owned()]);
    match membership {
        Membership::Join => told.added = user,
        Membership::Unchanged | Membership::Check => {}
        Membership::Leave => told.removed = user,
    }
    body(told)
}

/// The body of a notice about a group.
pub(crate) fn body(told: GroupNotice) -> Bytes {
    let notice = Notice {
        notice: Some(notice::Notice::GroupChanged(told)),
    };
    notice.encode_to_vec().into()
}
