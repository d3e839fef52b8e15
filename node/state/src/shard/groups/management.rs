//! Group management: names, members and permissions.
//!

//! Added users start out as invited, because each user's own shard decides whether they join
//! (`accounts::memberships`). New members are announced to the rest of the group
//! once all shards have responded, or after [`ANNOUNCE_DELAY_MS`]. Users who do not join are never
//! announced. The cost of a change therefore depends on the number of members, not on who they are.

use roost_base::ids::{UserId, UserRef};
use roost_proto::accounts::Profile;
use roost_proto::storage::change_group::Action;
use roost_proto::storage::moderation::Action as ModerationAction;
use roost_proto::storage::{
    AccessList, ChangeGroup, GroupEdit, GroupResponse, JoinState, MemberRow, Membership,
    Moderation, Recipient, ReportedMessage,
};
use roost_proto::v1::{Code, Cursor, GroupNotice};

use super::changes::{self, Cause, NOTICE_TTL_MS};
use super::group_state::{
    self, Draft, Group, MEMBERS_MAX, MUTED, NOT_A_MEMBER, is_individual, is_removal_only,
};
use super::{former_members, group_receipts, moderation};
use crate::rows::{self, View as _};
use crate::shard::accounts::{erasure_tombstone, profiles};
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{Handled, catch, done, reject};
use crate::shard::engine::results::{Disposition, Update};
use crate::storage::Error;

/// Maximum number of users in one group change.
pub const NAMES_MAX: usize = MEMBERS_MAX;

const NO_SUCH_GROUP: &str = "no such group";
const GROUP_FULL: &str = "a group can have at most 1,024 members, or 256 if it is encrypted";

/// Maximum time to wait for all shards to respond before announcing new members.
const ANNOUNCE_DELAY_MS: u64 = 1_000;

/// Number of old receipt rows that one job deletes.
const PRUNE_STEP_ROWS: usize = 256;

/// Minimum interval between jobs that delete old receipt rows.
const PRUNE_INTERVAL_MS: u64 = 60 * 60 * 1000;

/// Creates or changes a group, and notifies its members.
pub(crate) fn change(ctx: &mut Context<'_>, change: &ChangeGroup) -> Handled {
    let user_id = UserRef::new(&change.group);
    let actor = UserRef::new(&change.requester);
    let action = change.action.as_ref();
    let Some(action) = action.filter(|_| user_id.is_group() && is_individual(actor)) else {
        return reject(Code::Invalid, "invalid group change");
    };
    if let Some(reason) = validation_error(user_id, action) {
        return reject(Code::Invalid, reason);
    }
    if ctx.limits.restricts_app_users && moderation::evades_restriction(actor, action) {
        return reject(Code::Forbidden, "only the app can put its users in groups");
    }
    let mut group = Group::borrow(ctx, user_id)?;
    let mut draft = group.draft();
    let creates = match action {
        // The command was already applied.
        Action::Create(_) if group.row.existed() => return Ok(done()),
        Action::Create(_) => true,
        Action::EditAsService(edit) => user_id.is_app_group() && moderation::creates_group(edit),
        Action::Edit(_) | Action::Invite(_) | Action::Join(_) | Action::Moderate(_) => false,
    };
    if !group.row.existed() {
        if !creates {
            return missing_group(ctx, user_id, action);
        }
        draft.row.incarnation = erasure_tombstone::successor(ctx, user_id)?.incarnation;
        (draft.row.next_seq, draft.row.next_member) = (1, ctx.applied.skipped_seq_count + 1);
    }
    let needs_reach = match action {
        Action::Moderate(it) => !matches!(it.action, Some(ModerationAction::DeleteReported(_))),
        Action::EditAsService(_) => true,
        Action::Create(_) | Action::Edit(_) | Action::Invite(_) | Action::Join(_) => false,
    };
    if needs_reach && !group_state::is_in_reach(user_id, &group.row) {
        return reject(Code::NotFound, NO_SUCH_GROUP);
    }
    let is_administration = match action {
        Action::Edit(edit) => !edit.only_removes(actor.as_str()),
        Action::Invite(_) => true,
        Action::Create(_) | Action::EditAsService(_) | Action::Join(_) | Action::Moderate(_) => {
            false
        }
    };
    if is_administration && group_state::is_muted(ctx, user_id, actor)? {
        return reject(Code::Forbidden, MUTED);
    }
    let edit = match action {
        Action::Create(edit) => {
            draft.row.is_by_app_user = actor.is_app_user();
            draft.add(&[actor], actor);
            draft.init_owner();
            edit.clone()
        }
        Action::EditAsService(edit) => {
            if !group.row.existed() {
                draft.row.service.clone_from(&change.requester);
            }
            moderation::without_banned(ctx, user_id, edit)?
        }
        Action::Moderate(request) => {
            return moderate(ctx, group, draft, actor, request.action.as_ref());
        }
        Action::Edit(edit) => {
            group.check_permission(actor, edit)?;
            moderation::without_banned(ctx, user_id, edit)?
        }
        // Members are not notified of a new invite code.
        Action::Invite(hash) => {
            group.check_permission(actor, &GroupEdit::default())?;
            group.row.invite_hash.clone_from(hash);
            return Ok(done());
        }
        Action::Join(hash) if hash.is_empty() || *hash != group.row.invite_hash => {
            return reject(Code::NotFound, "this invitation is not valid");
        }
        Action::Join(_) if moderation::is_banned(ctx, user_id, actor)? => {
            return reject(Code::Forbidden, "you are banned from this group");
        }
        Action::Join(_) if !draft.add(&[actor], actor) => {
            return reject(Code::QueueFull, GROUP_FULL);
        }
        Action::Join(_) => GroupEdit::default(),
    };
    apply(ctx, group, draft, actor, &edit)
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
    ctx: &mut Context<'_>,
    mut group: Group<'_>,
    mut draft: Draft<'_>,
    service: UserRef<'_>,
    action: Option<&ModerationAction>,
) -> Handled {
    let notice = GroupNotice {
        by: service.to_owned(),
        ..GroupNotice::default()
    };
    let remove = match action {
        None => return reject(Code::Invalid, "invalid group change"),
        Some(ModerationAction::DeleteMessage(seq)) => {
            return moderation::delete_message(ctx, group, service, *seq, None);
        }
        Some(ModerationAction::DeleteReported(ReportedMessage { author, seq })) => {
            return moderation::delete_message(ctx, group, service, *seq, Some(author));
        }
        Some(ModerationAction::Restrict(restriction)) => {
            let list = restriction.list();
            let user = &restriction.user;
            if !matches!(list, AccessList::Bans | AccessList::Mutes) || !UserId::is_app_user(user) {
                let reason = "only app users can be banned or muted";
                return reject(Code::Invalid, reason);
            }
            if moderation::restrict(ctx, group.id, restriction)? == Update::Applied
                && list == AccessList::Mutes
            {
                let member = group_state::recipients(&group.members, |_, it| it.user == *user);
                if !member.is_empty() {
                    let ends_ms = if restriction.is_listed {
                        restriction.mute_ends_ms
                    } else {
                        0
                    };
                    let notice = GroupNotice {
                        mute_ends_ms: Some(ends_ms),
                        ..notice
                    };
                    changes::announce(ctx, &mut group, &member, notice)?;
                }
                return Ok(done());
            }
            let is_banned = restriction.is_listed && list == AccessList::Bans;
            is_banned.then(|| user.clone()).into_iter().collect()
        }
        Some(ModerationAction::DeleteGroup(_)) => {
            draft.row.service.clear();
            draft.row.invite_hash.clear();
            let users = group.members.values().map(|member| member.user.clone());
            let edit = GroupEdit {
                remove: users.filter(|user| !UserId::is_phone_user(user)).collect(),
                ..GroupEdit::default()
            };
            draft.apply(service, &edit);
            if draft.members.is_empty() {
                draft.row.former_member_count = 0;
            }
            if draft.differs_from(&group) {
                changes::store(ctx, group, draft, notice, Cause::Deletion)?;
            }
            return Ok(done());
        }
    };
    apply(
        ctx,
        group,
        draft,
        service,
        &GroupEdit {
            remove,
            ..GroupEdit::default()
        },
    )
}

/// Returns the outcome of an action on a group that does not exist.
fn missing_group(ctx: &Context<'_>, group: UserRef<'_>, action: &Action) -> Handled {
    match action {
        Action::Moderate(Moderation {
            action: Some(ModerationAction::DeleteGroup(_)),
        }) if ctx
            .txn
            .get(rows::FormerAccount, ctx.user_hash(group))?
            .is_some() =>
        {
            Ok(done())
        }
        Action::Moderate(_) | Action::EditAsService(_) => reject(Code::NotFound, NO_SUCH_GROUP),
        Action::Create(_) | Action::Edit(_) | Action::Invite(_) | Action::Join(_) => {
            reject(Code::NotFound, NOT_A_MEMBER)
        }
    }
}

/// Applies an edit to a draft, then stores and announces its differences from the group.
fn apply(
    ctx: &mut Context<'_>,
    group: Group<'_>,
    mut draft: Draft<'_>,
    actor: UserRef<'_>,
    edit: &GroupEdit,
) -> Handled {
    if !draft.apply(actor, edit) {
        return reject(Code::QueueFull, GROUP_FULL);
    }
    let profile = edit.avatar.clone().map(|avatar| {
        let mut profile = Profile::default();
        profiles::set_avatar(&mut profile, avatar);
        profile
    });
    // A retried command must not send a second notice.
    let has_new_avatar = profile.is_some() && ctx.txn.get(rows::Profile, group.id)? != profile;
    if !draft.differs_from(&group) && !has_new_avatar {
        return Ok(done());
    }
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
    let group = changes::store(ctx, group, draft, notice, cause)?;
    if let Some((group, profile)) = group.filter(|it| !it.is_closed()).zip(profile) {
        ctx.txn.put(rows::Profile, group.id, profile);
    }
    Ok(done())
}

/// Handles a shard's report of which users have joined the group and which are not members. Returns
/// `Dropped` if the group does not exist.
pub(crate) fn handle_response(
    ctx: &mut Context<'_>,
    id: UserRef<'_>,
    response: &GroupResponse,
) -> Result<Disposition, Error> {
    let mut group = Group::borrow(ctx, id)?;
    if !group.row.existed() || group.row.incarnation != response.incarnation {
        remove_unlisted(ctx, id, response.incarnation, &response.joined)?;
        return Ok(Disposition::Dropped);
    }
    let absent: Vec<u64> = response
        .non_members
        .iter()
        .map(|member| member.member_number)
        .collect();
    group_receipts::drop_recipients(ctx, id, response.incarnation, response.message_ref, &absent)?;
    for member in &response.non_members {
        let user = UserRef::new(&member.user);
        former_members::forget(ctx, &mut group, user, response.message_ref)?;
    }
    let mut draft = group.draft();
    let mut unlisted = Vec::new();
    for member in &response.joined {
        let Some(row) = draft.member_mut(member) else {
            unlisted.push(member.clone());
            continue;
        };
        row.joined_at = member.joined_at;
        // After a clock fault, the member's time may be in the future.
        row.owner_since_ms = member.owner_since_ms.min(ctx.now());
        if id.is_encrypted_group() {
            row.keys_digest = member.keys_digest;
        }
        if row.join_state() == JoinState::Pending {
            row.set_join_state(JoinState::Unannounced);
        }
        draft.row.has_had_phone_users |=
            draft.row.is_by_app_user && UserId::is_phone_user(&member.user);
    }
    remove_unlisted(ctx, id, response.incarnation, &unlisted)?;
    let mut notice = GroupNotice::default();
    for member in &response.non_members {
        if draft.member_mut(member).is_some() {
            notice.by.clone_from(&member.user);
            draft.remove(UserRef::new(&member.user));
        }
    }
    draft.ensure_owner();
    if draft.differs_from(&group)
        && let Ok(Some(mut group)) =
            catch(changes::store(ctx, group, draft, notice, Cause::Response))?
    {
        let is_pending = |row: &MemberRow| row.join_state() == JoinState::Pending;
        if group.members.values().any(is_pending) {
            group.schedule_maintenance(ctx, ctx.now().saturating_add(ANNOUNCE_DELAY_MS));
        } else {
            changes::announce_joins(ctx, &mut group)?;
        }
    }
    Ok(Disposition::Applied)
}

/// Requests confirmation of the given members' memberships from their shards.
pub(crate) fn check_members(
    ctx: &mut Context<'_>,
    group: &Group<'_>,
    members: &[Recipient],
) -> Result<(), Error> {
    let notice = changes::describe(group.id, &group.row, GroupNotice::default());
    let message_ref = Cursor {
        seq: group.row.next_seq - 1,
        ..group.next_ref()
    };
    let envelope = changes::notice_envelope(ctx, message_ref, notice);
    outbox::enqueue_group_message(ctx, members, &envelope, NOTICE_TTL_MS, Membership::Check)
}

/// Removes memberships that exist on the users' shards but are missing from the group's member
/// list. Usually the user has just been removed from the group, and this is a no-op. After a
/// recovery, the mismatch means that the group or the removal was lost.
fn remove_unlisted(
    ctx: &mut Context<'_>,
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
pub(crate) fn run_maintenance(ctx: &mut Context<'_>, id: UserRef<'_>) -> Result<(), Error> {
    let mut group = Group::borrow(ctx, id)?;
    if !group.row.existed() {
        return Ok(());
    }
    group.row.job = None;
    let receipts_due_ms = group_receipts::prune(ctx, &mut group, PRUNE_STEP_ROWS)?;
    let formers_due_ms = former_members::prune(ctx, &mut group)?;
    if !group.is_needed() {
        return changes::erase(ctx, group);
    }
    if let Some(due_ms) = receipts_due_ms.into_iter().chain(formers_due_ms).min() {
        let due_ms = if due_ms <= ctx.now() {
            due_ms
        } else {
            due_ms.max(ctx.now().saturating_add(PRUNE_INTERVAL_MS))
        };
        group.schedule_maintenance(ctx, due_ms);
    }
    changes::announce_joins(ctx, &mut group)
}
