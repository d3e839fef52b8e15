//! Groups with their members and rules. A fetch supplies a snapshot, and notices keep it current.
//! Applying notices that the snapshot already includes leads to the same state.

use roost_api::accounts as wire;
use roost_api::v1::{self, GroupNotice};
use serde::{Deserialize, Serialize};

use super::Transaction;
use super::fetches::Kind;
use crate::text::is_group;
use crate::{Group, GroupMember, GroupRole, Result, clamp};

/// The names of a larger group's members are fetched only once the app reads them.
const NAMED_MEMBERS_MAX: usize = 256;
/// Maximum number of times that a group is fetched again because it has invited members. No notice
/// reports that an invitation has failed.
const INVITATION_POLLS_MAX: u32 = 6;

/// A group without its name, which is part of its profile.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct GroupRow {
    /// Unset until the first fetch.
    members: Option<Vec<GroupMember>>,
    only_admins_post: bool,
    mute_ends_ms: i64,
    /// Changes whenever a fetch in progress becomes invalid.
    version: u64,
}

impl Transaction<'_> {
    /// Returns a group, unless its members have never been fetched.
    pub(crate) fn group(&self, id: &str) -> Result<Option<Group>> {
        let row = self.group_row(id)?;
        let Some(mut members) = row.members else {
            return Ok(None);
        };
        if self.chat_row(id)?.has_left == Some(true) {
            members.retain(|member| member.user != self.me.user);
        }
        Ok(Some(Group {
            id: id.to_owned(),
            name: self.named_profile(self.profile(id)?)?.name,
            members,
            only_admins_post: row.only_admins_post,
            mute_ends_ms: row.mute_ends_ms,
        }))
    }

    /// Returns the value to pass to `store_group` after a fetch that starts now.
    pub(crate) fn group_version(&self, id: &str) -> Result<u64> {
        Ok(self.group_row(id)?.version)
    }

    /// Stores a fetched group. Returns false if a notice may have overtaken it. The group is then
    /// fetched again, and the snapshot only supplies what is missing.
    pub(crate) fn store_group(&self, fetched: wire::Group, version: u64) -> Result<bool> {
        let avatar_id = fetched.avatar_id.clone();
        let group = Group::from(fetched);
        let id = &group.id;
        let mut row = self.group_row(id)?;
        let is_current = row.version == version;
        if is_current {
            self.set_group_name(id, &group.name)?;
            self.mark_fetched(id, Some(&avatar_id))?;
            (row.only_admins_post, row.mute_ends_ms) = (group.only_admins_post, group.mute_ends_ms);
        }
        if !is_current {
            self.repeat_fetch(Kind::Group, id)?;
        } else if !group.members.iter().any(|member| member.is_invited)
            || self.postpone_fetch(Kind::Group, id)? > INVITATION_POLLS_MAX
        {
            self.finish_fetch(Kind::Group, id)?;
        }
        if is_current || row.members.is_none() {
            row.members = Some(group.members);
        }
        self.put_group(id, &row)?;
        self.apply_members(id).map(|()| is_current)
    }

    /// Replaces the memberships with the server's, and fetches the groups again.
    pub(crate) fn replace_groups(&self, groups: &[wire::Group]) -> Result<()> {
        for chat in self.chat_rows()? {
            if is_group(&chat.id) && !groups.iter().any(|group| group.group == chat.id) {
                self.set_has_left(&chat.id, true)?;
            }
        }
        for group in groups {
            self.store_membership(group)?;
            self.set_group_name(&group.group, &group.name)?;
            let mut row = self.group_row(&group.group)?;
            row.version += 1;
            self.put_group(&group.group, &row)?;
            self.enqueue_fetch(Kind::Group, &group.group)?;
        }
        Ok(())
    }

    /// Stores that the user belongs to a group, which this device may not have seen them join.
    pub(crate) fn store_membership(&self, group: &wire::Group) -> Result<()> {
        self.update_chat(&group.group, |chat| {
            // An acceptance does not extend to a later invitation.
            if chat.has_left == Some(true) {
                chat.is_message_request = None;
            }
            *chat.is_message_request.get_or_insert(true) &= group.is_message_request;
        })?;
        self.set_has_left(&group.group, false)
    }

    pub(super) fn apply_group_notice(&self, notice: &GroupNotice) -> Result<()> {
        let id = &notice.group;
        let mut row = self.group_row(id)?;
        row.version += 1;
        // A notice without a name does not describe the group's settings.
        if !notice.name.is_empty() || notice.has_new_posting_rule {
            row.only_admins_post = notice.only_admins_post;
        }
        row.mute_ends_ms = notice.mute_ends_ms.map_or(row.mute_ends_ms, clamp);
        if let Some(members) = &mut row.members {
            update_members(members, notice);
        }
        self.put_group(id, &row)?;
        self.set_group_name(id, &notice.name)?;
        let is_join = notice.added.contains(&self.me.user);
        if is_join || notice.removed.contains(&self.me.user) {
            self.changes.borrow_mut().groups.insert(id.clone());
        }
        if is_join || notice.has_new_avatar {
            self.enqueue_fetch(Kind::Group, id)?;
        }
        Ok(())
    }

    pub(super) fn only_admins_post(&self, id: &str) -> Result<bool> {
        const SQL: &str = "SELECT 1 FROM groups WHERE id = ? AND only_admins_post";
        self.exists(SQL, [id])
    }

    fn set_has_left(&self, id: &str, has_left: bool) -> Result<()> {
        self.update_chat(id, |chat| {
            if chat.has_left.replace(has_left) != Some(has_left) {
                self.changes.borrow_mut().groups.insert(id.to_owned());
            }
        })
    }

    /// A group keeps its name if the server does not supply one.
    fn set_group_name(&self, id: &str, name: &str) -> Result<()> {
        if name.is_empty() {
            return Ok(());
        }
        self.update_profile(id, |profile| name.clone_into(&mut profile.name))
    }

    fn group_row(&self, id: &str) -> Result<GroupRow> {
        let mut rows = self.documents("SELECT data FROM groups WHERE id = ?", [id])?;
        Ok(rows.pop().unwrap_or_default())
    }

    fn put_group(&self, id: &str, row: &GroupRow) -> Result<()> {
        let old = GroupRow {
            version: row.version,
            ..self.group_row(id)?
        };
        if old != *row {
            self.changes.borrow_mut().groups.insert(id.to_owned());
        }
        if old.only_admins_post != row.only_admins_post {
            self.mark_changed(id);
        }
        let members = row.members.as_deref().unwrap_or_default();
        if old.members != row.members && members.len() <= NAMED_MEMBERS_MAX {
            for member in members {
                self.fetch_if_unknown(&member.user)?;
            }
        }
        self.execute(
            "REPLACE INTO groups VALUES (?, ?, ?)",
            (id, row.only_admins_post, serde_json::to_string(row)?),
        )
    }
}

fn update_members(members: &mut Vec<GroupMember>, notice: &GroupNotice) {
    members.retain(|member| !notice.removed.contains(&member.user));
    for user in &notice.added {
        match members.iter_mut().find(|member| member.user == *user) {
            Some(member) => member.is_invited = false,
            None => members.push(GroupMember {
                user: user.clone(),
                role: GroupRole::Member,
                is_invited: false,
            }),
        }
    }
    for changed in notice.roles.iter().cloned().map(GroupMember::from) {
        if let Some(member) = members.iter_mut().find(|it| it.user == changed.user) {
            member.role = changed.role;
        }
    }
}

impl From<wire::Group> for Group {
    fn from(group: wire::Group) -> Self {
        Self {
            id: group.group,
            name: group.name,
            members: group.members.into_iter().map(Into::into).collect(),
            only_admins_post: group.only_admins_post,
            mute_ends_ms: clamp(group.mute_ends_ms),
        }
    }
}

impl From<v1::GroupMember> for GroupMember {
    fn from(member: v1::GroupMember) -> Self {
        Self {
            role: match member.role() {
                v1::GroupRole::Unspecified | v1::GroupRole::Member => GroupRole::Member,
                v1::GroupRole::Admin => GroupRole::Admin,
                v1::GroupRole::Owner => GroupRole::Owner,
            },
            user: member.user,
            is_invited: member.is_invited,
        }
    }
}
