//! A group's row and members. A change is made to a [`Draft`], which `changes` compares with the
//! group, and then stores and announces.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::ids::UserRef;
use roost_proto::encryption;
use roost_proto::storage::{
    AccessList, GroupEdit, GroupReceipts, GroupRow, JoinState, MemberRow, Recipient, job,
};
use roost_proto::v1::{Code, Cursor, Envelope, GroupMember, GroupNotice, GroupRole};

use crate::rows::{self, RowMut, View};
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, reject};
use crate::shard::engine::timers;
use crate::shard::queue::seq_gaps;
use crate::storage::Error;

pub(crate) const NOT_A_MEMBER: &str = "there is no such group, or you are not a member";
pub(crate) const MUTED: &str = "you are muted in this group";

/// The members of a group by their numbers, which is the order in which they were added.
pub(crate) type Members = BTreeMap<u64, MemberRow>;

/// A borrowed group row, with the group's members.
pub(crate) struct Group<'a> {
    pub(crate) id: UserRef<'a>,
    pub(crate) row: RowMut<'a, rows::Group>,
    pub(crate) members: Members,
}

/// A copy of a group that a change is applied to before it is known to be allowed.
pub(crate) struct Draft<'a> {
    id: UserRef<'a>,
    pub(crate) row: GroupRow,
    pub(crate) members: Members,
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

/// Returns the members of a group.
pub(crate) fn load_members(view: &impl View, group: UserRef<'_>) -> Result<Members, Error> {
    view.numbered(rows::Member, 0..u64::MAX, |number| (group, number))
        .collect()
}

/// Returns the recipients among these members.
pub(crate) fn recipients(
    members: &Members,
    is_included: impl Fn(u64, &MemberRow) -> bool,
) -> Vec<Recipient> {
    let members = members
        .iter()
        .filter(|(number, member)| is_included(**number, member));
    let recipients = members.map(|(number, member)| Recipient {
        user: member.user.clone(),
        member_number: *number,
        joined_at: member.joined_at,
        ..Recipient::default()
    });
    recipients.collect()
}

/// Whether a member's current owner has sent the message of these receipts.
pub(crate) fn is_author((number, member): (u64, &MemberRow), receipts: &GroupReceipts) -> bool {
    number == receipts.sender && receipts.accepted_ms >= member.owner_since_ms
}

/// Whether the app's backend has authority over a group. It can delete reported messages in any.
pub(crate) fn is_in_reach(group: UserRef<'_>, row: &GroupRow) -> bool {
    group.is_app_group() || row.is_by_app_user
}

/// Returns the number stored with a user's ban or mute, or `None` if there is none.
pub(crate) fn restriction(
    ctx: &Context<'_>,
    group: UserRef<'_>,
    list: AccessList,
    user: UserRef<'_>,
) -> Result<Option<u64>, Error> {
    if !user.is_app_user() {
        return Ok(None);
    }
    Ok(ctx
        .txn
        .get(rows::Access, (group, list, user))?
        .map(|row| row.number))
}

pub(crate) fn is_muted(
    ctx: &Context<'_>,
    group: UserRef<'_>,
    user: UserRef<'_>,
) -> Result<bool, Error> {
    let ends_ms = restriction(ctx, group, AccessList::Mutes, user)?;
    Ok(ends_ms.is_some_and(|ends_ms| ctx.client_now() < ends_ms))
}

impl<'a> Group<'a> {
    /// Borrows a group. One that does not exist has the default row.
    pub(crate) fn borrow(ctx: &Context<'a>, id: UserRef<'a>) -> Result<Self, Error> {
        let row = ctx.txn.modify_or_default(rows::Group, id)?;
        Ok(Self {
            id,
            row,
            members: load_members(ctx.txn, id)?,
        })
    }

    pub(crate) fn draft(&self) -> Draft<'a> {
        let numbers = self
            .members
            .iter()
            .map(|(number, it)| (it.user.clone(), *number));
        Draft {
            id: self.id,
            row: self.row.clone(),
            members: self.members.clone(),
            numbers: numbers.collect(),
        }
    }

    /// Whether the group needs its rows. Without members, an app group keeps its settings and bans,
    /// and so does any group whose former members may still need a moderator's deletion.
    pub(crate) fn is_needed(&self) -> bool {
        !self.is_closed() || self.row.former_member_count > 0
    }

    /// Whether nobody can ever post to the group again.
    pub(crate) fn is_closed(&self) -> bool {
        self.members.is_empty() && self.row.service.is_empty()
    }

    /// Returns a user's member number and row.
    pub(crate) fn member(&self, user: UserRef<'_>) -> Option<(u64, &MemberRow)> {
        let mut members = self
            .members
            .iter()
            .map(|(number, member)| (*number, member));
        members.find(|(_, member)| user == member.user)
    }

    fn role(&self, user: UserRef<'_>) -> Option<GroupRole> {
        self.member(user).map(|(_, member)| member.role())
    }

    /// Returns the ref of the next message.
    pub(crate) fn next_ref(&self) -> Cursor {
        Cursor {
            incarnation: self.row.incarnation,
            seq: self.row.next_seq,
        }
    }

    /// Whether a recovery or restore has lost the message with this ref.
    pub(crate) fn has_lost(&self, message_ref: Cursor) -> bool {
        seq_gaps::is_lost(&self.row.lost_seqs, self.next_ref(), message_ref)
    }

    /// Assigns the next seq to a message or notice.
    pub(crate) fn assign_seq(&mut self, envelope: Envelope) -> Envelope {
        let message_ref = Some(self.next_ref());
        self.row.next_seq += 1;
        Envelope {
            group: self.id.to_owned(),
            message_ref,
            ..envelope
        }
    }

    /// Schedules maintenance at `due_ms`, unless it is already scheduled earlier.
    pub(crate) fn schedule_maintenance(&mut self, ctx: &mut Context<'_>, due_ms: u64) {
        let work = || job::Job::MaintainGroup(self.id.to_owned());
        timers::add_earliest(ctx, &mut self.row.job, due_ms, work);
    }

    /// Checks that `actor` is allowed to make the edit. Owners may change anything. Administrators
    /// may change anything, except that they cannot change roles or remove owners. Other members
    /// may only leave, as may all members of an app group.
    pub(crate) fn check_permission(&self, actor: UserRef<'_>, edit: &GroupEdit) -> Handled<()> {
        let Some(role) = self.role(actor) else {
            return reject(Code::NotFound, NOT_A_MEMBER);
        };
        let is_owner = |user: &String| self.role(UserRef::new(user)) == Some(GroupRole::Owner);
        let is_allowed = match role {
            _ if self.id.is_app_group() && !edit.only_removes(actor.as_str()) => {
                return reject(Code::Forbidden, "only the app can change this group");
            }
            GroupRole::Owner => true,
            GroupRole::Admin => edit.roles.is_empty() && !edit.remove.iter().any(is_owner),
            GroupRole::Member | GroupRole::Unspecified => false,
        };
        if is_allowed || edit.only_removes(actor.as_str()) {
            Ok(())
        } else {
            reject(
                Code::Forbidden,
                "requires an administrator of the group, or an owner to change roles",
            )
        }
    }
}

impl Draft<'_> {
    pub(crate) fn differs_from(&self, group: &Group<'_>) -> bool {
        self.row != *group.row || self.members != group.members
    }

    /// Returns the member's row, if the member number still belongs to the same user.
    pub(crate) fn member_mut(&mut self, member: &Recipient) -> Option<&mut MemberRow> {
        let row = self.members.get_mut(&member.member_number)?;
        (row.user == member.user).then_some(row)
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
        let mut slots = free_slots(member_numbers.into_iter());
        for &user in users {
            if !is_individual(user) || self.numbers.contains_key(user.as_str()) {
                continue;
            }
            let is_full =
                self.id.is_encrypted_group() && self.members.len() >= encryption::MEMBERS_MAX;
            let Some(slot) = slots.next().filter(|_| !is_full) else {
                return false;
            };
            let number = member_number(self.row.next_member, slot);
            self.row.next_member += 1;
            let member = MemberRow {
                user: user.to_owned(),
                role: GroupRole::Member.into(),
                join_state: JoinState::Pending.into(),
                inviter: actor.to_owned(),
                added_at_seq: self.row.next_seq,
                joined_at: None,
                owner_since_ms: 0,
                keys_digest: 0,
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
        if self.id.is_app_group() || members.any(|member| member.role() == GroupRole::Owner) {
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
    pub(crate) fn notice_since(
        &self,
        before: &Group<'_>,
        notice: GroupNotice,
    ) -> Option<GroupNotice> {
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
            has_new_name: self.row.name != before.row.name,
            has_new_posting_rule: self.row.only_admins_post != before.row.only_admins_post,
            ..notice
        };
        let has_changes = notice.has_new_avatar
            || notice.has_new_name
            || notice.has_new_posting_rule
            || !(notice.removed.is_empty() && notice.roles.is_empty());
        has_changes.then_some(notice)
    }
}

const SLOT_BITS: u32 = 10;

/// Maximum number of members per group; each has its own slot. Further additions are rejected with
/// `QUEUE_FULL`.
pub const MEMBERS_MAX: usize = 1 << SLOT_BITS;

/// Returns the slots not used by the given members.
fn free_slots(members: impl Iterator<Item = u64>) -> impl Iterator<Item = u64> {
    let mut is_taken = [false; MEMBERS_MAX];
    for number in members {
        is_taken[slot_of(number)] = true;
    }
    (0..)
        .zip(is_taken)
        .filter_map(|(slot, is_taken)| (!is_taken).then_some(slot))
}

/// Returns the member number of the `count`th member added to the group, who occupies `slot`.
fn member_number(count: u64, slot: u64) -> u64 {
    count << SLOT_BITS | slot
}

/// Returns a member's position in the sets of `GroupReceipts`.
pub(crate) fn slot_of(number: u64) -> usize {
    (number % MEMBERS_MAX as u64) as usize
}
