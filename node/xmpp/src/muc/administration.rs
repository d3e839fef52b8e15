//! Translates the requests of a room's admins and owners (XEP-0045, sections 8 to 10) into group
//! changes. A request is rejected as a whole if a group cannot represent any part of it. The
//! group's shard checks the permissions.

use std::collections::BTreeMap;

use roost_proto::accounts::{ChangeGroupRequest, Group};
use roost_proto::v1::{GroupMember, GroupRole};

use super::{local_part, occupant_role};
use crate::context::{Failure, Xmpp, fail, nickname, resolve_account};
use crate::xml::Element;
use crate::{data_forms, ns};

pub(super) const NAME_FIELD: &str = "muc#roomconfig_roomname";
const MODERATED_FIELD: &str = "muc#roomconfig_moderatedroom";

/// Settings that all rooms share. Any other setting is off.
const FIXED_SETTINGS: [(&str, &str); 3] = [
    ("muc#roomconfig_membersonly", "1"),
    ("muc#roomconfig_persistentroom", "1"),
    ("muc#roomconfig_whois", "anyone"),
];

/// Builds the change that a list of roles and affiliations asks for.
pub(super) fn member_change(
    xmpp: &Xmpp,
    group: &Group,
    query: &Element,
) -> Result<ChangeGroupRequest, Failure> {
    let members = group.members.iter();
    let mut roles: BTreeMap<_, _> = members.map(|it| (it.user.clone(), it.role())).collect();
    let mut requested = BTreeMap::new();
    for item in query.children() {
        let (user, role) = parse_item(xmpp, group, item)?;
        if requested.insert(user, role).is_some() {
            return fail("bad-request", "a user is listed twice");
        }
    }
    if requested.is_empty() {
        return fail("bad-request", "the request lists no user");
    }
    let mut change = ChangeGroupRequest::default();
    for (user, role) in requested {
        let Some(role) = role else {
            roles.remove(&user);
            change.remove.push(user);
            continue;
        };
        let previous = roles.insert(user.clone(), role);
        if previous.is_none() {
            change.add.push(user.clone());
        }
        if previous.unwrap_or(GroupRole::Member) != role {
            change.roles.push(GroupMember {
                user,
                role: role.into(),
                ..GroupMember::default()
            });
        }
    }
    // The shard would choose a new owner, possibly the user who was to be demoted.
    if !change.roles.is_empty() && !roles.values().any(|role| *role == GroupRole::Owner) {
        return fail("conflict", "a room must have an owner");
    }
    Ok(change)
}

/// Returns the user that an item names, and their role in the group, or `None` to remove them.
fn parse_item(
    xmpp: &Xmpp,
    group: &Group,
    item: &Element,
) -> Result<(String, Option<GroupRole>), Failure> {
    let find = |nick| group.members.iter().find(|it| nickname(&it.user) == nick);
    let nick = item.attribute("nick").filter(|nick| !nick.is_empty());
    let user = match (item.attribute("jid"), nick) {
        (Some(address), _) => {
            let bare_jid = address.split_once('/').map_or(address, |(bare, _)| bare);
            resolve_account(xmpp, bare_jid)?.to_string()
        }
        (None, Some(nick)) if let Some(member) = find(nick) => member.user.clone(),
        (None, Some(_)) => return fail("item-not-found", "no member has this nickname"),
        (None, None) => return fail("bad-request", "an item must have a JID or a nickname"),
    };
    if nick.is_some_and(|nick| nick != nickname(&user)) {
        return fail("not-acceptable", super::FIXED_NICKNAME);
    }
    let role = match (item.attribute("affiliation"), item.attribute("role")) {
        (Some("owner"), None) => Some(GroupRole::Owner),
        (Some("admin"), None) => Some(GroupRole::Admin),
        (Some("member"), None) => Some(GroupRole::Member),
        (Some("none"), None) => None,
        (Some("outcast"), None) => {
            let reason = "bans are not supported; remove the member instead";
            return fail("feature-not-implemented", reason);
        }
        (None, Some(role)) => match find(nickname(&user)) {
            None => return fail("item-not-found", "this user is not a member"),
            // Every member is an occupant, so a kick (section 8.2) ends the membership.
            Some(_) if role == "none" => None,
            Some(member) if role == occupant_role(group, member) => Some(member.role()),
            Some(_) => {
                let reason = "a member's role depends only on their affiliation";
                return fail("feature-not-implemented", reason);
            }
        },
        _ => {
            return fail(
                "bad-request",
                "an item must have either a role or an affiliation",
            );
        }
    };
    Ok((user, role))
}

/// Builds the room's configuration form (section 10.2).
pub(super) fn settings_form(group: &Group) -> Element {
    let moderated = if group.only_admins_post { "1" } else { "0" };
    let fields = [
        (NAME_FIELD, "text-single", "Name", &*group.name),
        (
            MODERATED_FIELD,
            "boolean",
            "Only admins can post",
            moderated,
        ),
    ];
    let fields = fields.map(|(name, kind, label, value)| {
        data_forms::field(name, value)
            .with("type", kind)
            .with("label", label)
    });
    let form_type = [("FORM_TYPE", "http://jabber.org/protocol/muc#roomconfig")];
    let form = data_forms::form("form", form_type).with_children(fields);
    Element::new(ns::MUC_OWNER, "query").with_child(form)
}

/// Builds the change that an owner's request asks for (section 10).
pub(super) fn settings_change(
    group: &Group,
    query: &Element,
) -> Result<ChangeGroupRequest, Failure> {
    if query.child(ns::MUC_OWNER, "destroy").is_some() {
        let reason = "a room cannot be destroyed; it ends when its last member leaves";
        return fail("feature-not-implemented", reason);
    }
    let Some(form) = query.child(ns::FORMS, "x") else {
        return fail("bad-request", "the request has no form");
    };
    let mut change = ChangeGroupRequest::default();
    for (name, value) in data_forms::fields(form) {
        match name {
            // A room that has never been named shows its address. Gajim submits an empty name for
            // it.
            NAME_FIELD if value.is_empty() && group.name != local_part(&group.group) => {
                return fail("not-acceptable", "a room's name must not be empty");
            }
            NAME_FIELD => change.name = value,
            MODERATED_FIELD if let Some(value) = data_forms::parse_bool(&value) => {
                change.only_admins_post = Some(value);
            }
            _ => data_forms::check_fixed(name, &value, &FIXED_SETTINGS)?,
        }
    }
    Ok(change)
}
