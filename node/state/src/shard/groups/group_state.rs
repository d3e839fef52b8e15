//! In-memory view of a group's members and roles. [`management`](super::management) modifies a
//! copy, compares it with the original, and then stores and announces the difference.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::ids::UserRef;
use roost_proto::storage::{GroupEdit, GroupRow, JoinState, MemberRow, Outcome, Recipient, User};
use roost_proto::v1::{Code, GroupMember, GroupNotice, GroupRole};

use super::fan_out::{self, NOT_A_MEMBER};
use super::group_receipts;
use crate::shard::accounts::erasure_tombstone;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::rejected;
use crate::storage::Error;
use crate::storage::keys::Key;

/// A group's rows, loaded for the duration of a command.
#[derive(Clone, PartialEq)]
pub(crate) struct GroupState {
    pub(crate) name: String,
    pub(crate) user: User,
    pub(crate) row: GroupRow,
    pub(crate) members: BTreeMap<u64, MemberRow>,
    numbers: BTreeMap<String, u64>,
}

pub(crate) fn is_individual(user: UserRef<'_>) -> bool {
    user.is_valid() && !user.is_group()
}

pub(crate) fn is_removal_only(edit: &GroupEdit) -> bool {
    let removal = GroupEdit {
        remove: edit.remove.clone(),
        ..GroupEdit::default()
    };
    *edit == removal
}

/// Converts a member row to its public representation.
pub fn to_group_member(member: &MemberRow) -> GroupMember {
    GroupMember {
        user: member.user.clone(),
        role: member.role,
        is_invited: member.join_state() == JoinState::Pending,
    }
}

impl GroupState {
    /// Returns the group's address.
    pub(crate) fn id(&self) -> UserRef<'_> {
        UserRef::new(&self.name)
    }

    pub(crate) fn load(
        ctx: &ApplyContext<'_, '_>,
        name: UserRef<'_>,
        user: User,
    ) -> Result<Self, Error> {
        let row: Option<GroupRow> = ctx.txn.row(&Key::Group(ctx.prefix(), name))?;
        let members = fan_out::load_members(ctx, name)?;
        let numbers = members.iter();
        let numbers = numbers.map(|(number, member)| (member.user.clone(), *number));
        Ok(Self {
            name: name.to_owned(),
            user,
            row: row.unwrap_or_default(),
            numbers: numbers.collect(),
            members: members.into_iter().collect(),
        })
    }

    /// Creates a group without members, continuing the numbering of any erased group with the same
    /// address.
    pub(crate) fn new(ctx: &ApplyContext<'_, '_>, name: UserRef<'_>) -> Result<Self, Error> {
        let user = User {
            is_group: true,
            ..erasure_tombstone::new_user(ctx, name)?
        };
        let row = GroupRow {
            next_member: ctx.applied.skipped_seq_count + 1,
            ..GroupRow::default()
        };
        Ok(Self {
            name: name.to_owned(),
            user,
            row,
            members: BTreeMap::new(),
            numbers: BTreeMap::new(),
        })
    }

    /// Whether the group has rows. Without members, an app group keeps its settings and bans, and
    /// so does a group that a moderator may still need.
    pub(crate) fn exists(&self) -> bool {
        !self.is_closed() || self.row.former_member_count > 0
    }

    /// Whether nobody can ever post to the group again.
    pub(crate) fn is_closed(&self) -> bool {
        self.members.is_empty() && self.row.service.is_empty()
    }

    pub(crate) fn put_user(&self, ctx: &mut ApplyContext<'_, '_>) {
        if self.exists() {
            ctx.txn.put_user(self.id(), self.user.clone());
        }
    }

    pub(crate) fn recipients(&self, is_included: impl Fn(u64) -> bool) -> Vec<Recipient> {
        let members = self.members.iter();
        let members = members.filter(|(number, _)| is_included(**number));
        let recipients = members.map(|(number, member)| Recipient {
            user: member.user.clone(),
            member_number: *number,
            joined_at: member.joined_at,
            left_ms: 0,
        });
        recipients.collect()
    }

    pub(crate) fn role(&self, user: UserRef<'_>) -> Option<GroupRole> {
        let number = self.numbers.get(user.as_str())?;
        self.members.get(number).map(MemberRow::role)
    }

    /// Returns the member's row, if the member number still belongs to the same user.
    pub(crate) fn member_mut(&mut self, member: &Recipient) -> Option<&mut MemberRow> {
        let row = self.members.get_mut(&member.member_number)?;
        (row.user == member.user).then_some(row)
    }

    /// Checks that `actor` is allowed to make the edit. Owners may change anything. Administrators
    /// may change anything, except that they cannot change roles or remove owners. Other members
    /// may only leave, as may all members of an app group.
    pub(crate) fn check_permission(
        &self,
        actor: UserRef<'_>,
        edit: &GroupEdit,
    ) -> Result<(), Outcome> {
        let Some(role) = self.role(actor) else {
            return Err(rejected(Code::NotFound, NOT_A_MEMBER));
        };
        let is_owner = |user: &String| self.role(UserRef::new(user)) == Some(GroupRole::Owner);
        let is_allowed = match role {
            _ if self.id().is_app_group() && !edit.only_removes(actor.as_str()) => {
                return Err(rejected(
                    Code::Forbidden,
                    "only the app can change this group",
                ));
            }
            GroupRole::Owner => true,
            GroupRole::Admin => edit.roles.is_empty() && !edit.remove.iter().any(is_owner),
            GroupRole::Member | GroupRole::Unspecified => false,
        };
        if is_allowed || edit.only_removes(actor.as_str()) {
            Ok(())
        } else {
            Err(rejected(
                Code::Forbidden,
                "requires an administrator of the group, or an owner to change roles",
            ))
        }
    }

    /// Applies an edit. Returns false if the group would have too many members.
    pub(crate) fn apply(&mut self, actor: UserRef<'_>, edit: &GroupEdit) -> bool {
        if !edit.name.is_empty() {
            self.row.name.clone_from(&edit.name);
        }
        if let Some(only_admins_post) = edit.only_admins_post {
            self.row.only_admins_post = only_admins_post;
        }
        for user in &edit.remove {
            let user = UserRef::new(user);
            if self.remove(user) && user != actor {
                // The removed member may know the invite code, so invalidate it to keep them from
                // rejoining.
                self.row.invite_hash.clear();
            }
        }
        let removed: BTreeSet<&String> = edit.remove.iter().collect();
        let added_users = edit.add.iter().filter(|user| !removed.contains(user));
        let added_users: Vec<_> = added_users.map(|user| UserRef::new(user)).collect();
        if !self.add(&added_users, actor) {
            return false;
        }
        for assignment in &edit.roles {
            self.set_role(UserRef::new(&assignment.user), assignment.role());
        }
        self.ensure_owner();
        true
    }

    /// Adds users in the invited state. Returns false if the group would have too many members.
    pub(crate) fn add(&mut self, users: &[UserRef<'_>], actor: UserRef<'_>) -> bool {
        let member_numbers: Vec<u64> = self.members.keys().copied().collect();
        let mut slots = group_receipts::free_slots(member_numbers.into_iter());
        for &user in users {
            if !is_individual(user) || self.numbers.contains_key(user.as_str()) {
                continue;
            }
            let Some(slot) = slots.next() else {
                return false;
            };
            let number = group_receipts::member_number(self.row.next_member, slot);
            self.row.next_member += 1;
            let member = MemberRow {
                user: user.to_owned(),
                role: GroupRole::Member.into(),
                join_state: JoinState::Pending.into(),
                inviter: actor.to_owned(),
                added_at_seq: self.user.next_seq,
                joined_at: None,
            };
            self.members.insert(number, member);
            self.numbers.insert(user.to_owned(), number);
        }
        true
    }

    /// Makes the creator, who is the only member so far, the owner. The creator's own join is never
    /// announced.
    pub(crate) fn init_owner(&mut self) {
        for member in self.members.values_mut() {
            member.set_role(GroupRole::Owner);
            member.set_join_state(JoinState::Done);
            member.inviter.clear();
        }
    }

    fn set_role(&mut self, user: UserRef<'_>, role: GroupRole) {
        let number = self.numbers.get(user.as_str());
        if let Some(member) = number.and_then(|number| self.members.get_mut(number))
            && role != GroupRole::Unspecified
        {
            member.set_role(role);
        }
    }

    /// Removes a member. Returns false if the user is not a member.
    pub(crate) fn remove(&mut self, user: UserRef<'_>) -> bool {
        let number = self.numbers.remove(user.as_str());
        number.is_some_and(|number| self.members.remove(&number).is_some())
    }

    /// If there is no owner, promotes the longest-serving administrator, or else the
    /// longest-serving member. Users whose invitation is still pending are considered last. App
    /// groups have no owner, because they are managed by service accounts.
    pub(crate) fn ensure_owner(&mut self) {
        let mut members = self.members.values();
        if self.id().is_app_group() || members.any(|member| member.role() == GroupRole::Owner) {
            return;
        }
        let rank =
            |member: &&mut MemberRow| (member.join_state() != JoinState::Pending, member.role());
        if let Some(member) = self.members.values_mut().rev().max_by_key(rank) {
            member.set_role(GroupRole::Owner);
        }
    }

    /// Returns the notice that members receive for a change, or `None` if there is nothing to
    /// announce. Changes that affect users whose join has not been announced are omitted.
    pub(crate) fn notice_since(&self, before: &Self, notice: GroupNotice) -> Option<GroupNotice> {
        let is_announced = |member: &&MemberRow| member.join_state() == JoinState::Done;
        let departed = before.members.iter();
        let departed = departed.filter(|(number, _)| !self.members.contains_key(number));
        let removed = departed.map(|(_, member)| member).filter(is_announced);
        let role_changes = self.members.iter().filter(|(number, member)| {
            let before = before.members.get(number);
            before.is_some_and(|before| before.role != member.role)
        });
        let roles = role_changes
            .map(|(_, member)| member)
            .filter(is_announced)
            .map(to_group_member);
        let notice = GroupNotice {
            removed: removed.map(|member| member.user.clone()).collect(),
            roles: roles.collect(),
            ..notice
        };
        let has_changes = notice.has_new_avatar
            || !(notice.removed.is_empty() && notice.roles.is_empty())
            || self.row.name != before.row.name
            || self.row.only_admins_post != before.row.only_admins_post;
        has_changes.then_some(notice)
    }
}
