//! Exposes groups as multi-user chat rooms (XEP-0045).
//!
//! The group `group.NAME` is the room `NAME@groups.DOMAIN`. Every member counts as an occupant,
//! whether or not they are connected, because messages reach all members. A member's [`nickname`]
//! is their phone number. Only members may join. A client discovers its rooms through its bookmarks
//! (XEP-0402), or else through invitations.

use roost_base::ids::UserId;
use roost_messaging::accounts::Identity;
use roost_proto::accounts::{Avatar, ChangeGroupRequest, CreateGroupRequest, Group};
use roost_proto::peer::PublishedItem;
use roost_proto::v1::{Code, GroupMember, GroupNotice, GroupRole};
use roost_state::shard::NAMES_MAX;

use crate::context::{Failure, Xmpp, accounts, nickname, resolve_user, to_failure};
use crate::vcard::{parse_vcard, to_vcard};
use crate::xml::Element;
use crate::{context, data_forms, ns};

const NAME_FIELD: &str = "muc#roomconfig_roomname";
const MODERATED_FIELD: &str = "muc#roomconfig_moderatedroom";

/// An IQ request to a room.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RoomRequest {
    /// Gets the room's information (XEP-0045, section 6.4).
    Info,
    /// Lists the members with this affiliation (section 9.5).
    Members(String),
    /// Sets the affiliations of these users (sections 9 and 10).
    SetMembers(Vec<(String, String)>),
    /// Gets the room's configuration form (section 10.2).
    Settings,
    SetSettings(Vec<(String, String)>),
    /// Gets the room's avatar (XEP-0054).
    VCard,
    SetVCard(Element),
}

/// Parses an IQ request to a room.
pub(crate) fn parse(payload: &Element, kind: &str) -> Option<RoomRequest> {
    let items = || {
        payload
            .children()
            .filter(|item| item.is(ns::MUC_ADMIN, "item"))
    };
    let text = |item: &Element, name| item.attribute(name).unwrap_or_default().to_owned();
    Some(match (kind, payload.namespace(), payload.name()) {
        ("get", ns::DISCO_INFO, "query") if payload.attribute("node").is_none() => {
            RoomRequest::Info
        }
        ("get", ns::MUC_ADMIN, "query") => {
            RoomRequest::Members(text(items().next()?, "affiliation"))
        }
        ("set", ns::MUC_ADMIN, "query") => {
            let affiliations = items().map(|item| (text(item, "jid"), text(item, "affiliation")));
            RoomRequest::SetMembers(affiliations.collect())
        }
        ("get", ns::MUC_OWNER, "query") => RoomRequest::Settings,
        ("set", ns::MUC_OWNER, "query") => {
            let form = payload.child(ns::FORMS, "x")?;
            let fields = data_forms::fields(form);
            RoomRequest::SetSettings(
                fields
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
            )
        }
        ("get", ns::VCARD, "vCard") => RoomRequest::VCard,
        ("set", ns::VCARD, "vCard") => RoomRequest::SetVCard(payload.clone()),
        _ => return None,
    })
}

/// Handles a request to the room `group` and returns the response payload.
pub(crate) async fn handle(
    xmpp: &Xmpp,
    caller: &Identity,
    group: &UserId,
    request: RoomRequest,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    let existing = accounts
        .get_group(caller, group.as_str())
        .await
        .map_err(to_failure)?;
    let change = match request {
        RoomRequest::Info => return Ok(Some(room_info(&existing))),
        RoomRequest::Settings => return Ok(Some(settings_form(&existing))),
        RoomRequest::Members(affiliation) => {
            let members = existing.members.iter().filter(|member| {
                !member.is_invited && role_to_affiliation(member.role()) == affiliation
            });
            let items = members.map(|member| member_item(xmpp, ns::MUC_ADMIN, &existing, member));
            let list = Element::new(ns::MUC_ADMIN, "query").with_children(items);
            return Ok(Some(list));
        }
        RoomRequest::VCard => {
            let profile = accounts.get_profile(caller, group.as_str()).await;
            return Ok(Some(to_vcard(&profile.map_err(to_failure)?)));
        }
        RoomRequest::SetVCard(vcard) => {
            let profile = parse_vcard(&vcard)?;
            ChangeGroupRequest {
                avatar: Some(Avatar {
                    avatar: profile.avatar,
                    avatar_type: profile.avatar_type,
                }),
                ..ChangeGroupRequest::default()
            }
        }
        RoomRequest::SetMembers(affiliations) => {
            affiliation_change(xmpp, &existing, &affiliations)?
        }
        RoomRequest::SetSettings(fields) => {
            let value = |name| {
                let mut fields = fields.iter();
                fields
                    .find(|(existing, _)| existing == name)
                    .map(|(_, field_value)| field_value)
            };
            ChangeGroupRequest {
                name: value(NAME_FIELD).cloned().unwrap_or_default(),
                only_admins_post: value(MODERATED_FIELD)
                    .map(|value| value == "1" || value == "true"),
                ..ChangeGroupRequest::default()
            }
        }
    };
    change_group(xmpp, caller, group, change).await?;
    Ok(None)
}

/// Applies a change to a group.
pub(crate) async fn change_group(
    xmpp: &Xmpp,
    caller: &Identity,
    group: &UserId,
    change: ChangeGroupRequest,
) -> Result<(), Failure> {
    let accounts = accounts(xmpp)?;
    let change = ChangeGroupRequest {
        group: group.to_string(),
        ..change
    };
    accounts
        .change_group(caller, change)
        .await
        .map_err(to_failure)
}

/// Builds the change that adds or removes members or updates their roles.
fn affiliation_change(
    xmpp: &Xmpp,
    group: &Group,
    affiliations: &[(String, String)],
) -> Result<ChangeGroupRequest, Failure> {
    if affiliations.len() > NAMES_MAX {
        return Err(("not-acceptable", "too many users in one request".to_owned()));
    }
    let mut change = ChangeGroupRequest::default();
    for (address, affiliation) in affiliations {
        let user = resolve_user(xmpp, address)?.to_string();
        let member = group.members.iter().find(|member| member.user == user);
        let role = match &affiliation[..] {
            "owner" => GroupRole::Owner,
            "admin" => GroupRole::Admin,
            "member" => GroupRole::Member,
            _ => {
                change.remove.push(user);
                continue;
            }
        };
        match member {
            None => change.add.push(user.clone()),
            Some(member) if member.role() == role => continue,
            Some(_) => {}
        }
        if member.is_some() || role != GroupRole::Member {
            change.roles.push(GroupMember {
                user,
                role: role.into(),
                ..GroupMember::default()
            });
        }
    }
    Ok(change)
}

/// Joins a room, creating it if it does not exist (XEP-0045, sections 7.2 and 10.1). Returns the
/// group, the seq of its newest message, and the stanzas for the client: the other occupants'
/// presence, then the client's own presence, then the subject.
pub(crate) async fn join(
    xmpp: &Xmpp,
    caller: &Identity,
    presence: &Element,
    full_jid: &str,
) -> Result<(UserId, u64, Vec<Element>), Failure> {
    let accounts = accounts(xmpp)?;
    let address = presence.attribute("to").unwrap_or_default();
    let group = resolve_user(xmpp, address)?;
    let (group_state, is_new) = match accounts.get_group(caller, group.as_str()).await {
        Err(error) if error.code() == Code::NotFound => {
            let request = CreateGroupRequest {
                group: group.to_string(),
                name: local_part(&group).to_owned(),
                members: Vec::new(),
            };
            let new_group = accounts.create_group(caller, request).await;
            let new_group = new_group.map_err(|error| match error.code() {
                Code::AlreadyExists => (
                    "registration-required",
                    "only members may join this room".to_owned(),
                ),
                _ => to_failure(error),
            });
            (new_group?, true)
        }
        group_state => (group_state.map_err(to_failure)?, false),
    };
    let own_user = caller.user.as_str();
    let nickname = address.split_once('/').map_or("", |(_, nickname)| nickname);
    let mut codes = vec![SELF_PRESENCE];
    codes.extend(is_new.then_some("201"));
    codes.extend((nickname != context::nickname(own_user)).then_some("210"));
    let other_members = group_state.members.iter();
    let other_members =
        other_members.filter(|member| member.user != own_user && !member.is_invited);
    let own_member = group_state
        .members
        .iter()
        .filter(|member| member.user == own_user);
    let mut stanzas: Vec<Element> = other_members
        .map(|member| occupant_presence(xmpp, &group_state, member, full_jid, &[]))
        .collect();
    stanzas.extend(
        own_member.map(|member| occupant_presence(xmpp, &group_state, member, full_jid, &codes)),
    );
    let subject = Element::new(ns::CLIENT, "message")
        .with("type", "groupchat")
        .with("from", xmpp.bare_jid(group.as_str()))
        .with("to", full_jid)
        .with_child(Element::new(ns::CLIENT, "subject"));
    stanzas.push(subject);
    Ok((group, group_state.newest_seq, stanzas))
}

/// Status code that marks the client's own presence.
pub(crate) const SELF_PRESENCE: &str = "110";

/// Builds the presence stanza for a user who has left a room. `codes` are the status codes that
/// give the reason (XEP-0045, sections 7.14 and 9.4).
pub(crate) fn leave_presence(
    xmpp: &Xmpp,
    group: &str,
    user: &str,
    full_jid: &str,
    codes: &[&str],
) -> Element {
    let item = Element::new(ns::MUC_USER, "item")
        .with("affiliation", "none")
        .with("role", "none")
        .with("jid", xmpp.bare_jid(user));
    room_presence(xmpp, group, user, full_jid, item, codes).with("type", "unavailable")
}

/// Builds the stanzas that notify an occupant of a change to the group (XEP-0045, sections 9 and
/// 10).
pub(crate) fn change_stanzas(
    xmpp: &Xmpp,
    notice: &GroupNotice,
    own_user: &str,
    full_jid: &str,
) -> Vec<Element> {
    let group = Group {
        group: notice.group.clone(),
        only_admins_post: notice.only_admins_post,
        ..Group::default()
    };
    let codes = |user: &str| {
        if user == own_user {
            &[SELF_PRESENCE][..]
        } else {
            &[]
        }
    };
    let added_members = notice.added.iter().map(|user| GroupMember {
        user: user.clone(),
        role: GroupRole::Member.into(),
        ..GroupMember::default()
    });
    let presences = added_members.chain(notice.roles.iter().cloned());
    let presences = presences
        .map(|member| occupant_presence(xmpp, &group, &member, full_jid, codes(&member.user)));
    let leave_presences = notice.removed.iter().map(|user| {
        let removed_code = (notice.by != *user).then_some("321");
        let codes: Vec<_> = removed_code
            .into_iter()
            .chain(codes(user).iter().copied())
            .collect();
        leave_presence(xmpp, &notice.group, user, full_jid, &codes)
    });
    let settings = Element::new(ns::MUC_USER, "x")
        .with_child(Element::new(ns::MUC_USER, "status").with("code", "104"));
    let settings = Element::new(ns::CLIENT, "message")
        .with("type", "groupchat")
        .with("from", xmpp.bare_jid(&notice.group))
        .with("to", full_jid)
        .with_child(settings);
    presences.chain(leave_presences).chain([settings]).collect()
}

/// Returns the JIDs and names of the user's rooms.
pub(crate) async fn user_rooms(
    xmpp: &Xmpp,
    caller: &Identity,
) -> Result<Vec<(String, String)>, Failure> {
    let groups = accounts(xmpp)?
        .list_groups(caller)
        .await
        .map_err(to_failure)?;
    let groups = groups.groups.into_iter();
    let rooms = groups.map(|group| (xmpp.bare_jid(&group.group), group.name));
    Ok(rooms.collect())
}

/// Returns the user's rooms as a service discovery result (XEP-0045, section 6.3).
pub(crate) async fn list_rooms(xmpp: &Xmpp, caller: &Identity) -> Result<Element, Failure> {
    let rooms = user_rooms(xmpp, caller).await?.into_iter();
    let items = rooms.map(|(address, name)| {
        Element::new(ns::DISCO_ITEMS, "item")
            .with("jid", address)
            .with("name", name)
    });
    Ok(Element::new(ns::DISCO_ITEMS, "query").with_children(items))
}

/// Builds `own_user`'s bookmark for a room (XEP-0402).
pub(crate) fn bookmark(room: String, name: &str, own_user: &str) -> PublishedItem {
    let conference = Element::new(ns::BOOKMARKS, "conference")
        .with("name", name)
        .with("autojoin", "true")
        .with_child(Element::new(ns::BOOKMARKS, "nick").with_text(nickname(own_user)));
    let payload = conference.to_xml();
    PublishedItem { id: room, payload }
}

/// Builds the invitation for a user who has been added to a group (XEP-0045, section 7.8.2).
pub(crate) fn invitation(xmpp: &Xmpp, notice: &GroupNotice, full_jid: &str) -> Element {
    let invite = Element::new(ns::MUC_USER, "invite").with("from", xmpp.bare_jid(&notice.by));
    Element::new(ns::CLIENT, "message")
        .with("from", xmpp.bare_jid(&notice.group))
        .with("to", full_jid)
        .with_child(Element::new(ns::MUC_USER, "x").with_child(invite))
}

/// Describes the service that hosts all rooms (XEP-0045, section 6.2).
pub(crate) fn service_info() -> Element {
    let identity = Element::new(ns::DISCO_INFO, "identity")
        .with("category", "conference")
        .with("type", "text")
        .with("name", "Groups");
    Element::new(ns::DISCO_INFO, "query")
        .with_child(identity)
        .with_children([ns::MUC, ns::DISCO_INFO, ns::DISCO_ITEMS].map(feature))
}

fn room_info(group: &Group) -> Element {
    let identity = Element::new(ns::DISCO_INFO, "identity")
        .with("category", "conference")
        .with("type", "text")
        .with("name", &*group.name);
    let moderated = if group.only_admins_post {
        "muc_moderated"
    } else {
        "muc_unmoderated"
    };
    let features = [
        ns::MUC,
        ns::MUC_STABLE_ID,
        ns::VCARD,
        ns::DISCO_INFO,
        ns::STANZA_IDS,
        ns::MODERATION,
        "muc_hidden",
        "muc_membersonly",
        "muc_nonanonymous",
        "muc_persistent",
        "muc_unsecured",
        moderated,
    ];
    let members = group.members.len().to_string();
    let info = [
        ("FORM_TYPE", "http://jabber.org/protocol/muc#roominfo"),
        ("muc#roominfo_occupants", &*members),
        // XEP-0486, section 3.
        ("muc#roominfo_avatarhash", &*group.avatar_id),
        (NAME_FIELD, &*group.name),
    ];
    Element::new(ns::DISCO_INFO, "query")
        .with_child(identity)
        .with_children(features.map(feature))
        .with_child(data_forms::form("result", info))
}

fn feature(name: &str) -> Element {
    Element::new(ns::DISCO_INFO, "feature").with("var", name)
}

fn settings_form(group: &Group) -> Element {
    let moderated = if group.only_admins_post { "1" } else { "0" };
    let fields = [
        ("FORM_TYPE", "http://jabber.org/protocol/muc#roomconfig"),
        (NAME_FIELD, &*group.name),
        (MODERATED_FIELD, moderated),
    ];
    Element::new(ns::MUC_OWNER, "query").with_child(data_forms::form("form", fields))
}

/// Builds a member's presence stanza.
fn occupant_presence(
    xmpp: &Xmpp,
    group: &Group,
    member: &GroupMember,
    full_jid: &str,
    codes: &[&str],
) -> Element {
    let item = member_item(xmpp, ns::MUC_USER, group, member);
    room_presence(xmpp, &group.group, &member.user, full_jid, item, codes)
}

fn room_presence(
    xmpp: &Xmpp,
    group: &str,
    user: &str,
    full_jid: &str,
    item: Element,
    codes: &[&str],
) -> Element {
    let codes = codes.iter();
    let codes = codes.map(|code| Element::new(ns::MUC_USER, "status").with("code", *code));
    let muc_user = Element::new(ns::MUC_USER, "x").with_child(item);
    Element::new(ns::CLIENT, "presence")
        .with("from", xmpp.occupant_jid(group, user))
        .with("to", full_jid)
        .with_child(muc_user.with_children(codes))
}

fn member_item(
    xmpp: &Xmpp,
    namespace: &'static str,
    group: &Group,
    member: &GroupMember,
) -> Element {
    let role = match member.role() {
        GroupRole::Owner | GroupRole::Admin => "moderator",
        _ if group.only_admins_post => "visitor",
        _ => "participant",
    };
    Element::new(namespace, "item")
        .with("affiliation", role_to_affiliation(member.role()))
        .with("role", role)
        .with("jid", xmpp.bare_jid(&member.user))
        .with("nick", nickname(&member.user))
}

fn role_to_affiliation(role: GroupRole) -> &'static str {
    match role {
        GroupRole::Owner => "owner",
        GroupRole::Admin => "admin",
        GroupRole::Member | GroupRole::Unspecified => "member",
    }
}

/// Returns the group's id without its prefix, as used in the room's JID.
fn local_part(group: &UserId) -> &str {
    let name = group.as_str();
    name.strip_prefix(roost_base::ids::GROUP_PREFIX)
        .unwrap_or(name)
}
