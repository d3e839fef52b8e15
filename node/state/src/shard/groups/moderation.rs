//! The rules that a backend imposes on groups: bans, mutes, deleted messages, and the restriction
//! of app users.
//!
//! Bans and mutes are stored apart from the members, so they outlast a membership and even the
//! user's account.

use roost_base::ids::{APP_GROUP_PREFIX, UserId};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{
    AccessList, GroupEdit, GroupReceipts, Membership, Number, Outcome, Restriction,
};
use roost_proto::v1::{Code, Cursor, Envelope, Kind, Reference, Relation};

use super::fan_out;
use super::group_state::GroupState;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::queue::notices;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Whether an action would let restricted app users reach people through a group of their own.
pub(crate) fn evades_restriction(actor: &str, action: &Action) -> bool {
    match action {
        Action::Edit(edit) if edit.add.is_empty() => false,
        Action::Create(edit) | Action::Edit(edit) => {
            UserId::is_app_user(actor) || edit.add.iter().any(|user| UserId::is_app_user(user))
        }
        Action::Invite(_) | Action::Join(_) => UserId::is_app_user(actor),
        Action::EditAsService(_) | Action::Moderate(_) => false,
    }
}

/// Whether a service account may add this account to an app group. Users who signed up by phone
/// number do not belong to the app.
pub(crate) fn may_join_app_group(user: &str) -> bool {
    UserId::is_app_user(user) || UserId::is_service(user)
}

/// Returns a service account's edit without the users who are banned from the group.
pub(crate) fn without_banned(
    ctx: &ApplyContext<'_, '_>,
    group: &str,
    edit: &GroupEdit,
) -> Result<GroupEdit, Error> {
    debug_assert!(group.starts_with(APP_GROUP_PREFIX));
    let mut add = Vec::new();
    for user in &edit.add {
        if !fan_out::is_listed(ctx, group, AccessList::Bans, user)? {
            add.push(user.clone());
        }
    }
    Ok(GroupEdit {
        add,
        ..edit.clone()
    })
}

/// Stores a ban or mute, and returns the members that it removes from the group.
pub(crate) fn restrict(
    ctx: &mut ApplyContext<'_, '_>,
    group: &str,
    restriction: &Restriction,
) -> Result<Vec<String>, Outcome> {
    let (list, user) = (restriction.list(), &restriction.user);
    if !matches!(list, AccessList::Bans | AccessList::Mutes) || !UserId::is_app_user(user) {
        return Err(rejected(
            Code::Invalid,
            "only app users can be banned or muted",
        ));
    }
    let key = Key::Access(ctx.prefix(), group, list, user);
    if restriction.is_listed {
        ctx.txn.put_row(&key, &Number::default());
    } else {
        ctx.txn.delete_row(&key);
    }
    let is_banned = restriction.is_listed && list == AccessList::Bans;
    Ok(is_banned.then(|| user.clone()).into_iter().collect())
}

/// Sends the deletion of a message to all members, in the name of `service`. Deleting an edit
/// deletes the edited message, which is where devices show its text.
pub(crate) fn delete_message(
    ctx: &mut ApplyContext<'_, '_>,
    mut group: GroupState,
    service: &str,
    seq: u64,
) -> Result<Outcome, Error> {
    let row: GroupReceipts = ctx
        .txn
        .row(&Key::GroupReceipts(ctx.prefix(), &group.name, seq))?
        .unwrap_or_default();
    let seq = match row.relation() {
        Relation::Unspecified | Relation::Reply => seq,
        Relation::Edit => row.target_seq,
        Relation::Reaction | Relation::Deletion => {
            return Ok(rejected(
                Code::Invalid,
                "a reaction or deletion cannot be deleted",
            ));
        }
    };
    let key = Key::GroupReceipts(ctx.prefix(), &group.name, seq);
    let receipts: Option<GroupReceipts> = ctx.txn.row(&key)?;
    let author = match &receipts {
        Some(receipts) if receipts.is_deleted => return Ok(done(false)),
        Some(receipts) => group.members.get(&receipts.sender),
        None if seq != 0 && seq == group.row.last_untracked_deletion_seq => return Ok(done(false)),
        // The group no longer tracks the message, but devices may still show it.
        None if (1..=group.user.trimmed_seq).contains(&seq) => None,
        None => return Ok(rejected(Code::NotFound, "no such message")),
    };
    let target = Reference {
        relation: Relation::Deletion.into(),
        author: author.map(|member| member.user.clone()).unwrap_or_default(),
        message_ref: Some(Cursor {
            incarnation: group.user.incarnation,
            seq,
        }),
    };
    let envelope = Envelope {
        id: format!("deletion.{seq}"),
        from: service.to_owned(),
        kind: Kind::Text.into(),
        sent_at_ms: ctx.client_now(),
        relates_to: Some(Box::new(target)),
        ..Envelope::default()
    };
    let members = group.recipients(|_| true);
    if !outbox::backlogged_recipients(ctx, &members, &envelope)?.is_empty() {
        return Ok(outbox::overloaded());
    }
    let envelope = fan_out::assign_seq(&group.name, &mut group.user, envelope);
    outbox::enqueue_group_message(
        ctx,
        &members,
        &envelope,
        notices::TTL_MS,
        Membership::Unchanged,
    )?;
    if let Some(mut receipts) = receipts {
        receipts.is_deleted = true;
        ctx.txn.put_row(&key, &receipts);
    } else {
        group.row.last_untracked_deletion_seq = seq;
        ctx.txn
            .put_row(&Key::Group(ctx.prefix(), &group.name), &group.row);
    }
    group.put_user(ctx);
    Ok(done(false))
}
