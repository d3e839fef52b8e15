//! The rules that a backend imposes on groups: bans, mutes, deleted messages, and the restriction
//! of app users.
//!
//! A backend moderates app groups, and the groups that app users have created. Users who signed up
//! by phone number can be members of the latter, and it cannot remove them or their messages.
//! Only the deletion of a reported message applies to every group and author.
//!
//! Bans and mutes are stored apart from the members, so they outlast a membership and even the
//! user's account.

use roost_base::ids::{UserId, UserRef};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{AccessList, AccessRow, GroupEdit, Membership, Recipient, Restriction};
use roost_proto::v1::{Code, Cursor, Envelope, Kind, Reference, Relation};

use super::former_members;
use super::group_state::{self, Group};
use crate::rows::{self, View as _};
use crate::shard::delivery::notices;
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::results::Update;
use crate::storage::Error;

/// The end of a mute without a duration: the largest integer that JavaScript represents exactly.
pub const MUTED_INDEFINITELY: u64 = (1 << 53) - 1;

/// Time for which a repeated deletion counts as a retry. A later one is sent again, because a
/// member's queue may have had no room for the first.
const RETRY_WINDOW_MS: u64 = 10_000;

/// Whether a service account's edit is meant to create a missing group. A late attempt to change a
/// deleted group must not bring it back.
pub(crate) fn creates_group(edit: &GroupEdit) -> bool {
    !edit.name.is_empty() || !edit.add.is_empty() || *edit == GroupEdit::default()
}

/// Whether a service account may make an edit to the group of an app user. It can only take abuse
/// away: as a member, it would read the messages of users who signed up by phone number.
pub(crate) fn may_edit_users_group(edit: &GroupEdit) -> bool {
    edit.add.is_empty()
        && edit.roles.is_empty()
        && edit.only_admins_post.is_none()
        && !edit.remove.iter().any(|user| UserId::is_phone_user(user))
}

/// Whether an action would let restricted app users reach people through a group of their own.
pub(crate) fn evades_restriction(actor: UserRef<'_>, action: &Action) -> bool {
    match action {
        Action::Edit(edit) if edit.add.is_empty() => false,
        Action::Create(edit) | Action::Edit(edit) => {
            actor.is_app_user() || edit.add.iter().any(|user| UserId::is_app_user(user))
        }
        Action::Invite(_) | Action::Join(_) => actor.is_app_user(),
        Action::EditAsService(_) | Action::Moderate(_) => false,
    }
}

/// Whether a service account may add this account to an app group. Users who signed up by phone
/// number do not belong to the app.
pub(crate) fn may_join_app_group(user: UserRef<'_>) -> bool {
    user.is_app_user() || user.is_service()
}

pub(crate) fn is_banned(
    ctx: &Context<'_>,
    group: UserRef<'_>,
    user: UserRef<'_>,
) -> Result<bool, Error> {
    Ok(group_state::restriction(ctx, group, AccessList::Bans, user)?.is_some())
}

/// Returns an edit without the users who are banned from the group.
pub(crate) fn without_banned(
    ctx: &Context<'_>,
    group: UserRef<'_>,
    edit: &GroupEdit,
) -> Result<GroupEdit, Error> {
    let mut add = Vec::new();
    for user in &edit.add {
        if !is_banned(ctx, group, UserRef::new(user))? {
            add.push(user.clone());
        }
    }
    Ok(GroupEdit {
        add,
        ..edit.clone()
    })
}

/// Stores or lifts a ban or mute. Returns `Skipped` if that would change nothing.
pub(crate) fn restrict(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    restriction: &Restriction,
) -> Result<Update, Error> {
    let list = restriction.list();
    let user = UserRef::new(&restriction.user);
    let number = restriction.is_listed.then_some(restriction.mute_ends_ms);
    if group_state::restriction(ctx, group, list, user)? == number {
        return Ok(Update::Skipped);
    }
    let key = (group, list, user);
    match number {
        Some(number) => ctx.txn.put(
            rows::Access,
            key,
            AccessRow {
                number,
                seqs: Vec::new(),
            },
        ),
        None => ctx.txn.delete(rows::Access, key),
    }
    Ok(Update::Applied)
}

/// Sends the deletion of a message to all members and those who have left since, in the name of
/// `service`. Deleting an edit deletes the edited message, which is where devices show its text.
/// Without a `reported_author`, the messages of users who signed up by phone number are protected.
pub(crate) fn delete_message(
    ctx: &mut Context<'_>,
    mut group: Group<'_>,
    service: UserRef<'_>,
    seq: u64,
    reported_author: Option<&str>,
) -> Handled {
    let row = ctx
        .txn
        .get_or_default(rows::GroupReceipts, (group.id, seq))?;
    let seq = match row.relation() {
        Relation::Unspecified | Relation::Reply => seq,
        Relation::Edit => row.target_seq,
        Relation::Reaction | Relation::Deletion => {
            return reject(Code::Invalid, "a reaction or deletion cannot be deleted");
        }
    };
    let receipts = ctx.txn.modify(rows::GroupReceipts, (group.id, seq))?;
    let may_be_by_phone_user = receipts
        .as_ref()
        .map_or(group.row.has_had_phone_users, |it| it.is_by_phone_user);
    if reported_author.is_none() && may_be_by_phone_user && seq < group.row.next_seq {
        let reason = "the author may be a user who signed up by phone number";
        return reject(Code::Forbidden, reason);
    }
    let message_ref = Cursor {
        incarnation: group.row.incarnation,
        seq,
    };
    let author = (receipts.as_ref()).and_then(|it| group.members.get(&it.sender));
    if author
        .zip(reported_author)
        .is_some_and(|(member, user)| member.user != user)
    {
        return reject(Code::NotFound, "another user has sent this message");
    }
    match &receipts {
        Some(it) if it.is_deleted && ctx.now() < it.deleted_ms + RETRY_WINDOW_MS => {
            return Ok(done());
        }
        Some(_) => {}
        None if seq != 0 && seq == group.row.last_untracked_deletion_seq => return Ok(done()),
        // The group no longer tracks the message, but devices may still show it.
        None if (1..=group.row.pruned_seq).contains(&seq) => {}
        None if seq < group.row.next_seq && group.has_lost(message_ref) => {}
        None => return reject(Code::NotFound, "no such message"),
    }
    let target = Reference {
        relation: Relation::Deletion.into(),
        author: author.map(|member| member.user.clone()).unwrap_or_default(),
        message_ref: Some(message_ref),
    };
    let envelope = Envelope {
        id: format!("deletion.{seq}"),
        from: service.to_owned(),
        kind: Kind::Text.into(),
        sent_at_ms: ctx.client_now(),
        accepted_ms: ctx.client_now(),
        relates_to: Some(Box::new(target)),
        is_moderation: true,
        ..Envelope::default()
    };
    let members = group_state::recipients(&group.members, |_, _| true);
    let mut former_members = former_members::who_were_sent(ctx, &group, seq)?;
    former_members.retain(|it| group.member(UserRef::new(&it.user)).is_none());
    let everyone = [&members[..], &former_members].concat();
    if !outbox::backlogged_recipients(ctx, &everyone, &envelope)?.is_empty() {
        return outbox::overloaded();
    }
    let envelope = group.assign_seq(envelope);
    for (to, membership) in [
        (members, Membership::Unchanged),
        (former_members, Membership::Former),
    ] {
        // The author's shard needs the name to find the file, but later members must not learn it.
        let is_author = |it: &Recipient| Some(&it.user[..]) == reported_author;
        let (author, others): (Vec<_>, Vec<_>) = to.into_iter().partition(is_author);
        let mut named = envelope.clone();
        named.relates_to.get_or_insert_default().author = reported_author.unwrap_or("").to_owned();
        for (to, envelope) in [(author, &named), (others, &envelope)] {
            outbox::enqueue_group_message(ctx, &to, envelope, notices::TTL_MS, membership)?;
        }
    }
    if let Some(mut receipts) = receipts {
        (receipts.is_deleted, receipts.deleted_ms) = (true, ctx.now());
    } else {
        group.row.last_untracked_deletion_seq = seq;
    }

    Ok(done())
}
