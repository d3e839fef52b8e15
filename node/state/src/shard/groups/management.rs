//! Group management: names, members and permissions.
//!
//! A group has its own address and a user row, but no devices or entries.
//!
//! Added users start out as invited, because each user's own shard decides whether they join
//! ([`memberships`](super::user_group_list)). New members are announced to the rest of the group
//! once all shards have responded, or after [`ANNOUNCE_DELAY_MS`]. Users who do not join are never
//! announced. The cost of a change therefore depends on the number of members, not on who they are.

use roost_base::ids::{UserId, UserRef};
use roost_proto::accounts::Profile;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::moderation::Action as ModerationAction;
use roost_proto::storage::{
    AccessList, ChangeGroup, GroupEdit, GroupResponse, JoinState, MemberRow, Membership,
    Moderation, Outcome, Recipient, Restriction,
};
use roost_proto::v1::{Code, Cursor, GroupNotice};

use super::changes::{self, Cause, NOTICE_TTL_MS};
use super::fan_out::{self, NOT_A_MEMBER};
use super::group_receipts::MEMBERS_MAX;
use super::group_state::{GroupState, is_individual, is_removal_only};
use super::{former_members, group_receipts, moderation};
use crate::shard::accounts::erasure_tombstone;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::results::{Admission, Disposition, Update};
use crate::shard::engine::{outbox, timers};
use crate::storage::Error;
use crate::storage::keys::Key;

/// Maximum number of users in one group change.
pub const NAMES_MAX: usize = MEMBERS_MAX;

const NO_SUCH_GROUP: &str = "no such group";
const GROUP_FULL: &str = "a group can have at most 1,024 members";

/// Maximum time to wait for all shards to respond before announcing new members.
const ANNOUNCE_DELAY_MS: u64 = 1_000;

/// Number of old receipt rows that one job deletes.
const PRUNE_STEP_ROWS: usize = 256;

/// Minimum interval between jobs that delete old receipt rows.
const PRUNE_INTERVAL_MS: u64 = 60 * 60 * 1000;

/// Creates or changes a group, and notifies its members.
pub(crate) fn change(
    ctx: &mut ApplyContext<'_, '_>,
    change: &ChangeGroup,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&change.group);
    let actor = UserRef::new(&change.requester);
    let action = change.action.as_ref();
    let Some(action) = action.filter(|_| user_id.is_group() && is_individual(actor)) else {
        return Ok(rejected(Code::Invalid, "invalid group change"));
    };
    if let Some(reason) = validation_error(user_id, action) {
        return Ok(rejected(Code::Invalid, reason));
    }
    if ctx.limits.restricts_app_users && moderation::evades_restriction(actor, action) {
        return Ok(rejected(
            Code::Forbidden,
            "only the app can put its users in groups",
        ));
    }
    let before = match (ctx.txn.user(user_id)?, action) {
        // The command was already applied.
        (Some(_), Action::Create(_)) => return Ok(done()),
        (Some(user), _) => GroupState::load(ctx, user_id, user)?,
        (None, Action::Create(_)) => GroupState::new(ctx, user_id)?,
        (None, Action::EditAsService(edit))
            if user_id.is_app_group() && moderation::creates_group(edit) =>
        {
            GroupState::new(ctx, user_id)?
        }
        (None, _) => return missing_group(ctx, user_id, action),
    };
    let is_by_service = matches!(action, Action::EditAsService(_) | Action::Moderate(_));
    if is_by_service && !moderation::is_in_reach(user_id, &before.row) {
        return Ok(rejected(Code::NotFound, NO_SUCH_GROUP));
    }
    let is_administration = match action {
        Action::Edit(edit) => !edit.only_removes(actor.as_str()),
        Action::Invite(_) => true,
        Action::Create(_) | Action::EditAsService(_) | Action::Join(_) | Action::Moderate(_) => {
            false
        }
    };
    if is_administration && fan_out::is_muted(ctx, user_id, actor)? {
        return Ok(rejected(Code::Forbidden, fan_out::MUTED));
    }
    let mut after = before.clone();
    let empty_edit = GroupEdit::default();
    match action {
        Action::Create(edit) => {
            after.row.is_by_app_user = actor.is_app_user();
            after.add(&[actor], actor);
            after.init_owner();
            apply(ctx, &before, after, actor, edit)
        }
        Action::EditAsService(edit) => {
            if !before.exists() {
                after.row.service.clone_from(&change.requester);
            }
            let edit = moderation::without_banned(ctx, user_id, edit)?;
            apply(ctx, &before, after, actor, &edit)
        }
        Action::Moderate(request) => moderate(ctx, &before, actor, request.action.as_ref()),
        Action::Edit(edit) => match before.check_permission(actor, edit) {
            Ok(()) => {
                let edit = moderation::without_banned(ctx, user_id, edit)?;
                apply(ctx, &before, after, actor, &edit)
            }
            Err(rejection) => Ok(rejection),
        },
        // Members are not notified of a new invite code.
        Action::Invite(hash) => Ok(before
            .check_permission(actor, &empty_edit)
            .err()
            .unwrap_or_else(|| {
                after.row.invite_hash.clone_from(hash);
                ctx.txn
                    .put_row(&Key::Group(ctx.prefix(), user_id), &after.row);
                done()
            })),
        Action::Join(hash) if hash.is_empty() || *hash != before.row.invite_hash => {
            Ok(rejected(Code::NotFound, "this invitation is not valid"))
        }
        Action::Join(_) if moderation::is_banned(ctx, user_id, actor)? => {
            Ok(rejected(Code::Forbidden, "you are banned from this group"))
        }
        Action::Join(_) if !after.add(&[actor], actor) => Ok(rejected(Code::QueueFull, GROUP_FULL)),
        Action::Join(_) => apply(ctx, &before, after, actor, &empty_edit),
    }
}

/// Validates an action without reading any rows. Returns the reason if it is invalid.
fn validation_error(group: UserRef<'_>, action: &Action) -> Option<&'static str> {
    let is_app_group = group.is_app_group();
    let edit = match action {
        // Otherwise a user could claim the address before the app does, and receive the messages
        // that the app sends to that address.
        Action::Create(_) if is_app_group => {
            return Some("only service accounts can create groups with this address");
        }
        Action::EditAsService(edit) if !is_app_group && !moderation::may_edit_users_group(edit) => {
            return Some(
                "in a user's group, only the name, the avatar and app users can be removed",
            );
        }
        Action::EditAsService(edit)
            if !edit
                .add
                .iter()
                .all(|user| moderation::may_join_app_group(UserRef::new(user))) =>
        {
            return Some("only app users and service accounts can be added to an app group");
        }
        Action::Create(edit) | Action::Edit(edit) | Action::EditAsService(edit) => edit,
        Action::Invite(_) | Action::Join(_) | Action::Moderate(_) => return None,
    };
    if edit.add.len() + edit.remove.len() + edit.roles.len() > NAMES_MAX {
        return Some("a group change can list at most 1,024 users");
    }
    // Removing members could delete the new group immediately, and a retried command would then
    // recreate it.
    let may_be_empty = matches!(action, Action::Create(_)) && !edit.remove.is_empty();
    may_be_empty.then_some("cannot remove members from a new group")
}

/// Applies a service account's moderation action.
fn moderate(
    ctx: &mut ApplyContext<'_, '_>,
    before: &GroupState,
    service: UserRef<'_>,
    action: Option<&ModerationAction>,
) -> Result<Outcome, Error> {
    let mut after = before.clone();
    let remove = match action {
        None => return Ok(rejected(Code::Invalid, "invalid group change")),
        Some(ModerationAction::DeleteMessage(seq)) => {
            return moderation::delete_message(ctx, after, service, *seq);
        }
        Some(ModerationAction::Restrict(restriction)) => {
            let list = restriction.list();
            let user = &restriction.user;
            if !matches!(list, AccessList::Bans | AccessList::Mutes) || !UserId::is_app_user(user) {
                let reason = "only app users can be banned or muted";
                return Ok(rejected(Code::Invalid, reason));
            }
            if moderation::restrict(ctx, before.id(), restriction)? == Update::Applied
                && list == AccessList::Mutes
            {
                announce_mute(ctx, &mut after, service, restriction)?;
                return Ok(done());
            }
            let is_banned = restriction.is_listed && list == AccessList::Bans;
            is_banned.then(|| user.clone()).into_iter().collect()
        }
        Some(ModerationAction::DeleteGroup(_)) => {
            after.row.service.clear();
            after.row.invite_hash.clear();
            let users = before.members.values().map(|member| member.user.clone());
            let edit = GroupEdit {
                remove: users.filter(|user| !UserId::is_phone_user(user)).collect(),
                ..GroupEdit::default()
            };
            after.apply(service, &edit);
            if after.members.is_empty() {
                after.row.former_member_count = 0;
            }
            if after != *before {
                let notice = GroupNotice {
                    by: service.to_owned(),
                    ..GroupNotice::default()
                };
                changes::store(ctx, before, &mut after, notice, Cause::Deletion)?;
            }
            return Ok(done());
        }
    };
    apply(
        ctx,
        before,
        after,
        service,
        &GroupEdit {
            remove,
            ..GroupEdit::default()
        },
    )
}

/// Tells a member that their mute has changed.
fn announce_mute(
    ctx: &mut ApplyContext<'_, '_>,
    group: &mut GroupState,
    service: UserRef<'_>,
    mute: &Restriction,
) -> Result<(), Error> {
    let recipients = group.recipients(|number| group.members[&number].user == mute.user);
    if recipients.is_empty() {
        return Ok(());
    }
    let notice = GroupNotice {
        group: group.name.clone(),
        name: group.row.name.clone(),
        only_admins_post: group.row.only_admins_post,
        by: service.to_owned(),
        mute_ends_ms: Some(if mute.is_listed { mute.mute_ends_ms } else { 0 }),
        ..GroupNotice::default()
    };
    let envelope = changes::next_notice(ctx, group, notice);
    let missed_members = fan_out::send(ctx, &recipients, &envelope, NOTICE_TTL_MS)?;
    ctx.effects.dropped_copies += missed_members.len() as u64;
    group.put_user(ctx);
    Ok(())
}

/// Returns the outcome of an action on a group that does not exist.
fn missing_group(
    ctx: &ApplyContext<'_, '_>,
    group: UserRef<'_>,
    action: &Action,
) -> Result<Outcome, Error> {
    Ok(match action {
        Action::Moderate(Moderation {
            action: Some(ModerationAction::DeleteGroup(_)),
        }) if erasure_tombstone::was_erased(ctx, group)? => done(),
        Action::Moderate(_) | Action::EditAsService(_) => rejected(Code::NotFound, NO_SUCH_GROUP),
        Action::Create(_) | Action::Edit(_) | Action::Invite(_) | Action::Join(_) => {
            rejected(Code::NotFound, NOT_A_MEMBER)
        }
    })
}

/// Applies an edit to `after`, then stores and announces the differences from `before`.
fn apply(
    ctx: &mut ApplyContext<'_, '_>,
    before: &GroupState,
    mut after: GroupState,
    actor: UserRef<'_>,
    edit: &GroupEdit,
) -> Result<Outcome, Error> {
    if !after.apply(actor, edit) {
        return Ok(rejected(Code::QueueFull, GROUP_FULL));
    }
    let profile_key = Key::Profile(ctx.prefix(), before.id());
    let profile = edit.avatar.as_ref().map(|avatar| Profile {
        avatar: avatar.avatar.clone(),
        avatar_type: avatar.avatar_type.clone(),
        ..Profile::default()
    });
    // A retried command must not send a second notice.
    let has_new_avatar = profile.is_some() && ctx.txn.row(&profile_key)? != profile;
    if after != *before || has_new_avatar {
        let is_removal = !edit.remove.is_empty() && is_removal_only(edit);
        let cause = if is_removal {
            Cause::Removal
        } else {
            Cause::Request
        };
        let notice = GroupNotice {
            by: actor.to_owned(),
            has_new_avatar,
            ..GroupNotice::default()
        };
        if changes::store(ctx, before, &mut after, notice, cause)?.is_outbox_full() {
            return Ok(outbox::overloaded());
        }
    }
    if let Some(profile) = profile
        && !after.is_closed()
    {
        ctx.txn.put_row(&profile_key, &profile);
    }
    Ok(done())
}

/// Handles a shard's report of which users have joined the group and which are not members. Returns
/// `Dropped` if the group does not exist.
pub(crate) fn handle_response(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    response: &GroupResponse,
) -> Result<Disposition, Error> {
    if !ctx.owns(user_id) {
        return Ok(Disposition::Dropped);
    }
    let user = ctx.txn.user(user_id)?.filter(|user| user.is_group);
    let Some(user) = user.filter(|user| user.incarnation == response.incarnation) else {
        remove_unlisted(ctx, user_id, response.incarnation, &response.joined)?;
        return Ok(Disposition::Dropped);
    };
    let absent: Vec<u64> = response
        .non_members
        .iter()
        .map(|member| member.member_number)
        .collect();
    group_receipts::drop_recipients(ctx, user_id, &user, response.message_ref, &absent)?;
    let before = GroupState::load(ctx, user_id, user)?;
    let mut after = before.clone();
    let mut unlisted = Vec::new();
    for member in &response.joined {
        let Some(row) = after.member_mut(member) else {
            unlisted.push(member.clone());
            continue;
        };
        row.joined_at = member.joined_at;
        if row.join_state() == JoinState::Pending {
            row.set_join_state(JoinState::Unannounced);
        }
        after.row.has_had_phone_users |=
            after.row.is_by_app_user && UserId::is_phone_user(&member.user);
    }
    remove_unlisted(ctx, user_id, response.incarnation, &unlisted)?;
    let mut notice = GroupNotice::default();
    for member in &response.non_members {
        if after.member_mut(member).is_some() {
            notice.by.clone_from(&member.user);
            after.remove(UserRef::new(&member.user));
        }
    }
    after.ensure_owner();
    if after != before
        && changes::store(ctx, &before, &mut after, notice, Cause::Response)? == Admission::Admitted
    {
        let is_pending = |row: &MemberRow| row.join_state() == JoinState::Pending;
        if after.members.values().any(is_pending) {
            let due_ms = ctx.now().saturating_add(ANNOUNCE_DELAY_MS);
            timers::schedule_group_maintenance(ctx, user_id, &mut after.user, due_ms);
        } else {
            changes::announce_joins(ctx, &mut after)?
        }
        after.put_user(ctx);
    }
    Ok(Disposition::Applied)
}

/// Requests confirmation of the given members' memberships from their shards.
pub(crate) fn check_members(
    ctx: &mut ApplyContext<'_, '_>,
    group: &GroupState,
    members: &[Recipient],
) -> Result<(), Error> {
    let notice = GroupNotice {
        group: group.name.clone(),
        name: group.row.name.clone(),
        ..GroupNotice::default()
    };
    let message_ref = Cursor {
        incarnation: group.user.incarnation,
        seq: group.user.next_seq - 1,
    };
    let envelope = changes::notice_envelope(ctx, message_ref, notice);
    outbox::enqueue_group_message(ctx, members, &envelope, NOTICE_TTL_MS, Membership::Check)
}

/// Removes memberships that exist on the users' shards but are missing from the group's member
/// list. Usually the user has just been removed from the group, and this is a no-op. After a
/// recovery, the mismatch means that the group or the removal was lost.
fn remove_unlisted(
    ctx: &mut ApplyContext<'_, '_>,
    group: UserRef<'_>,
    incarnation: u64,
    members: &[Recipient],
) -> Result<(), Error> {
    for member in members {
        let notice = GroupNotice {
            group: group.to_owned(),
            by: member.user.clone(),
            ..GroupNotice::default()
        };
        let envelope = changes::notice_envelope(
            ctx,
            Cursor {
                incarnation,
                seq: 0,
            },
            notice,
        );
        let recipients = std::slice::from_ref(member);
        outbox::enqueue_group_message(
            ctx,
            recipients,
            &envelope,
            NOTICE_TTL_MS,
            Membership::Leave,
        )?;
    }
    Ok(())
}

/// Announces new members and deletes old receipt rows. Runs as the group's maintenance job; the
/// job's row has already been deleted.
pub(crate) fn run_maintenance(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let Some(mut user) = ctx.txn.user(user_id)?.filter(|user| user.is_group) else {
        return Ok(());
    };
    user.group_job = None;
    let receipts_due_ms = group_receipts::prune(ctx, user_id, &mut user, PRUNE_STEP_ROWS)?;
    let mut group = GroupState::load(ctx, user_id, user)?;
    let former_count = group.row.former_member_count;
    let formers_due_ms = former_members::prune(ctx, &mut group)?;
    if group.row.former_member_count != former_count {
        if !group.exists() {
            return changes::erase(ctx, &mut group);
        }
        ctx.txn
            .put_row(&Key::Group(ctx.prefix(), user_id), &group.row);
    }
    if let Some(due_ms) = receipts_due_ms.into_iter().chain(formers_due_ms).min() {
        let due_ms = if due_ms <= ctx.now() {
            due_ms
        } else {
            due_ms.max(ctx.now().saturating_add(PRUNE_INTERVAL_MS))
        };
        timers::schedule_group_maintenance(ctx, user_id, &mut group.user, due_ms);
    }
    changes::announce_joins(ctx, &mut group)?;
    group.put_user(ctx);
    Ok(())
}
