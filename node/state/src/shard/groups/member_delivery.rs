//! The members' side of a group's fan-out, on their own shard.

use bytes::Bytes;
use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupMessage, GroupResponse, Membership, Recipient};
use roost_proto::v1::{Envelope, GroupNotice, Kind, Notice, notice};

use super::fan_out;
use crate::shard::accounts::departures;
use crate::shard::accounts::memberships::{self, Member};
use crate::shard::delivery::inbox;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox;
use crate::shard::engine::results::Disposition;
use crate::shard::queue::eviction;
use crate::storage::Error;

/// Appends a group message or notice to the queues of the members in this shard, and reports to the
/// group who has joined and who is not a member. Returns `Dropped` if there is nothing to append.
pub(crate) fn deliver(ctx: &mut Context<'_>, message: &GroupMessage) -> Result<Disposition, Error> {
    let Some(envelope) = &message.envelope else {
        return Ok(Disposition::Dropped);
    };
    let group = UserRef::new(&envelope.group);
    let ttl_ms = message.expires_ms.saturating_sub(ctx.now());
    let change = decode_group_notice(envelope);
    let message_ref = envelope.message_ref.unwrap_or_default();
    let mut response = GroupResponse {
        incarnation: message_ref.incarnation,
        // A membership check is not a message, so it does not produce receipts.
        message_ref: if message.membership() == Membership::Check {
            0
        } else {
            message_ref.seq
        },
        ..GroupResponse::default()
    };
    // A notice is charged to the user who changed the group, so that a user cannot obtain a larger
    // queue share by using more groups.
    let sender = UserRef::new(change.as_ref().map_or(&envelope.from, |change| &change.by));
    let share = eviction::share_of(ctx, envelope, ctx.user_hash(sender));
    let mut undelivered_users = Vec::new();
    for recipient in &message.to {
        let user_id = UserRef::new(&recipient.user);
        if !ctx.owns(user_id) {
            continue;
        }
        let membership = message.membership();
        let Some(mut user) = ctx.account(user_id)? else {
            if !matches!(membership, Membership::Leave | Membership::Former) {
                response.non_members.push(without_keys(recipient));
            }
            continue;
        };
        let member = Member {
            number: recipient.member_number,
            group,
            message_ref,
        };
        let is_member = update_membership(
            ctx,
            &user,
            (&member, recipient),
            membership,
            change.as_ref(),
            &mut response,
        )?;
        if !is_member
            || membership == Membership::Check
            || user.owner.since_ms > 0
                && memberships::is_edit_for_former_owner(ctx, user_id, envelope)?
        {
            continue;
        }
        let envelope = Envelope {
            member: recipient.member_number,
            wrapped_keys: recipient.wrapped_keys.clone(),
            body: match &change {
                Some(change) => notice_body_for(change, user_id, membership),
                None => envelope.body.clone(),
            },
            ..envelope.clone()
        };
        // Remove the text that the message redacts, even if the message itself has expired or does
        // not fit in the queue.
        inbox::redact(ctx, &mut user, &envelope)?;
        // The id may have a new owner by now, who has at most inherited the queued text.
        let is_former = membership == Membership::Former;
        if is_former && user.owner.since_ms >= recipient.left_ms {
            continue;
        }
        if ttl_ms > 0
            && inbox::offer(ctx, &mut user, envelope, ttl_ms, share)? == Disposition::Dropped
            && !is_former
        {
            undelivered_users.push(recipient.user.clone());
        }
    }
    fan_out::notify_undelivered(ctx, envelope, undelivered_users)?;
    if !(response.joined.is_empty() && response.non_members.is_empty()) {
        let response = Content::GroupResponse(response);
        outbox::enqueue_receipts(ctx, vec![outbox::item(&envelope.group, response)])?;
    }
    Ok(Disposition::Applied)
}

/// Applies `membership` to one recipient, and records the result in `response` for the group.
/// Returns whether the recipient should get the message.
fn update_membership(
    ctx: &Context<'_>,
    user: &Account<'_>,
    (member, recipient): (&Member<'_>, &Recipient),
    membership: Membership,
    change: Option<&GroupNotice>,
    response: &mut GroupResponse,
) -> Result<bool, Error> {
    let row = match membership {
        Membership::Former => return Ok(true),
        Membership::Leave => {
            let Some(row) = memberships::find(ctx, user.id, member)? else {
                return Ok(false);
            };
            memberships::remove(ctx, user.id, member.group, row)?;
            departures::add(ctx, user.id, member)?;
            return Ok(true);
        }
        // This declines an invitation, and ends the membership of an account that has lost its keys.
        _ if member.group.is_encrypted_group() && !user.is_encrypted() => {
            if let Some(row) = memberships::find(ctx, user.id, member)? {
                memberships::remove(ctx, user.id, member.group, row)?;
            }
            None
        }
        Membership::Join => memberships::join(ctx, user, member, change)?,
        Membership::Unchanged | Membership::Check => {
            if let Some(mut row) = memberships::find(ctx, user.id, member)? {
                change.inspect(|change| row.name.clone_from(&change.name));
                return Ok(true);
            }
            memberships::rejoin(ctx, user, member, recipient.joined_at, change)?
        }
    };
    match &row {
        Some(row) => response.joined.push(memberships::recipient(user, row)),
        None => response.non_members.push(without_keys(recipient)),
    }
    Ok(row.is_some())
}

fn without_keys(recipient: &Recipient) -> Recipient {
    Recipient {
        wrapped_keys: Bytes::new(),
        ..recipient.clone()
    }
}

/// Returns the group change in a notice, if any.
fn decode_group_notice(envelope: &Envelope) -> Option<GroupNotice> {
    if envelope.kind() != Kind::Notice {
        return None;
    }
    match Notice::decode(envelope.body.clone()).ok()?.notice? {
        notice::Notice::GroupChanged(change) => Some(change),
        _ => None,
    }
}

/// Builds the notice body for one member. A joining or leaving member sees only their own change.
fn notice_body_for(change: &GroupNotice, user: UserRef<'_>, membership: Membership) -> Bytes {
    let mut change = change.clone();
    let user = vec![user.to_owned()];
    match membership {
        Membership::Join => change.added = user,
        Membership::Unchanged | Membership::Check | Membership::Former => {}
        Membership::Leave => change.removed = user,
    }
    fan_out::notice_body(change)
}
