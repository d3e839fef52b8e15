//! Exposes groups as multi-user chat rooms (XEP-0045).
//!
//! The group `group.NAME` is the room `NAME@groups.DOMAIN`. Every member counts as an occupant,
//! whether or not they are connected, because messages reach all members. A member's [`nickname`]
//! is their phone number. Only members may join. A client discovers its rooms through its bookmarks
//! (XEP-0402), or else through invitations.

mod administration;

use std::time::Duration;

use roost_base::ids::UserId;
use roost_messaging::accounts::Identity;
use roost_proto::accounts::{Avatar, ChangeGroupRequest, CreateGroupRequest, Group};
use roost_proto::peer::PublishedItem;
use roost_proto::v1::{Code, GroupMember, GroupNotice, GroupRole};

use self::administration::{NAME_FIELD, member_change, settings_change, settings_form};
use crate::context::{Failure, Xmpp, accounts, fail, nickname, resolve_user, to_failure};
use crate::vcard::{parse_vcard, to_vcard};
use crate::xml::Element;
use crate::{context, data_forms, ns};

/// Reason for rejecting any other nickname.
pub(crate) const FIXED_NICKNAME: &str = "a member's nickname is always their phone number";

/// Delays between polls while waiting for added users to join. They add up to 5 s.
const JOIN_POLL_DELAYS_MS: [u64; 5] = [40, 160, 600, 1_400, 2_800];

/// An IQ request to a room.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RoomRequest {
    /// Gets the room's information (XEP-0045, section 6.4).
    Info,
    /// Lists the members that have this item's affiliation or role (sections 8.5 and 9.5).
    Members(Element),
    /// Changes roles and affiliations (sections 8 to 10).
    SetMembers(Element),
    /// Gets the room's configuration form (section 10.2).
    Settings,
    SetSettings(Element),
    /// Gets the room's avatar (XEP-0054).
    VCard,
    SetVCard(Element),
}

/// Parses an IQ request to a room.
pub(crate) fn parse(payload: &Element, kind: &str) -> Option<RoomRequest> {
    Some(match (kind, payload.namespace(), payload.name()) {
        ("get", ns::DISCO_INFO, "query") => RoomRequest::Info,
        ("get", ns::MUC_ADMIN, "query") => RoomRequest::Members(payload.only_child()?.clone()),
        ("set", ns::MUC_ADMIN, "query") => RoomRequest::SetMembers(payload.clone()),
        ("get", ns::MUC_OWNER, "query") => RoomRequest::Settings,
        ("set", ns::MUC_OWNER, "query") => RoomRequest::SetSettings(payload.clone()),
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
        RoomRequest::Members(item) => return member_list(xmpp, &existing, &item).map(Some),
        RoomRequest::VCard => {
            let profile = accounts.get_profile(caller, group.as_str()).await;
            return Ok(Some(to_vcard(&profile.map_err(to_failure)?)));
        }
        RoomRequest::SetVCard(vcard) => {
            let profile = parse_vcard(&vcard)?;
            ChangeGroupRequest {
                name: profile.name,
                avatar: Some(Avatar {
                    avatar: profile.avatar,
                    avatar_type: profile.avatar_type,
                }),
                ..ChangeGroupRequest::default()
            }
        }
        RoomRequest::SetMembers(query) => member_change(xmpp, &existing, &query)?,
        RoomRequest::SetSettings(query) => settings_change(&existing, &query)?,
    };
    change_group(xmpp, caller, group, change).await?;
    Ok(None)
}

/// Applies a change to a group, and waits until the users that it adds have joined. Their own
/// shards decide that, after the group has accepted the change.
pub(crate) async fn change_group(
    xmpp: &Xmpp,
    caller: &Identity,
    group: &UserId,
    change: ChangeGroupRequest,
) -> Result<(), Failure> {
    let accounts = accounts(xmpp)?;
    let added = change.add.clone();
    // A caller who leaves can no longer read the group.
    let is_leaving = change.remove.contains(&caller.user.to_string());
    let change = ChangeGroupRequest {
        group: group.to_string(),
        ..change
    };
    let result = accounts.change_group(caller, change).await;
    if result.is_err() || added.is_empty() || is_leaving {
        return result.map_err(to_failure);
    }
    for delay_ms in JOIN_POLL_DELAYS_MS {
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        let group = accounts.get_group(caller, group.as_str()).await;
        let members = group.map_err(to_failure)?.members;
        let find = |user: &String| members.iter().find(|member| member.user == *user);
        match added.iter().map(find).collect::<Option<Vec<_>>>() {
            None => return fail("item-not-found", "a user does not exist or cannot be added"),
            Some(added) if added.iter().all(|member| !member.is_invited) => return Ok(()),
            Some(_) => {}
        }
    }
    fail("remote-server-timeout", "a user has not joined yet")
}

/// Lists the members that have the affiliation or the role of `item`.
fn member_list(xmpp: &Xmpp, group: &Group, item: &Element) -> Result<Element, Failure> {
    let (name, value) = match (item.attribute("affiliation"), item.attribute("role")) {
        (Some(value @ ("owner" | "admin" | "member" | "outcast")), None) => ("affiliation", value),
        (None, Some(value @ ("moderator" | "participant" | "visitor"))) => ("role", value),
        _ => {
            return fail(
                "bad-request",
                "the item must have either a role or an affiliation",
            );
        }
    };
    let members = group.members.iter().filter(|member| !member.is_invited);
    let items = members.map(|member| member_item(xmpp, ns::MUC_ADMIN, group, member));
    let items = items.filter(|item| item.attribute(name) == Some(value));
    Ok(Element::new(ns::MUC_ADMIN, "query").with_children(items))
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
    let Some((_, nickname)) = address.split_once('/') else {
        return fail("jid-malformed", "the address has no nickname");
    };
    let (group_state, is_new) = match accounts.get_group(caller, group.as_str()).await {
        Err(error) if error.code() == Code::NotFound => {
            let request = CreateGroupRequest {
                group: group.to_string(),
                name: local_part(group.as_str()).to_owned(),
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
    let members = group_state.members.iter();
    let other_members = members.filter(|member| member.user != own_user && !member.is_invited);
    let mut stanzas: Vec<Element> = other_members
        .map(|member| occupant_presence(xmpp, &group_state, member, full_jid, &[]))
        .collect();
    if let Some(member) = group_state.members.iter().find(|it| it.user == own_user) {
        let own = |codes: &[&str]| occupant_presence(xmpp, &group_state, member, full_jid, codes);
        let is_renamed = nickname != context::nickname(own_user);
        match (is_new, is_renamed) {
            (false, false) => stanzas.push(own(&[SELF_PRESENCE])),
            (false, true) => stanzas.push(own(&[SELF_PRESENCE, "210"])),
            (true, false) => stanzas.push(own(&[SELF_PRESENCE, "201"])),
            // Gajim ignores an assigned nickname while it creates a room, and would not recognize
            // itself as the owner. Change the nickname afterward instead (section 7.6).
            (true, true) => {
                let requested = |codes: &[&str]| {
                    let item = member_item(xmpp, ns::MUC_USER, &group_state, member);
                    room_presence(address, full_jid, item, codes)
                };
                stanzas.extend([
                    requested(&[SELF_PRESENCE, "201"]),
                    requested(&[SELF_PRESENCE, "210", "303"]).with("type", "unavailable"),
                    own(&[SELF_PRESENCE]),
                ]);
            }
        }
    }
    let subject = Element::new(ns::CLIENT, "message")
        .with("type", "groupchat")
        .with("from", xmpp.bare_jid(group.as_str()))
        .with("to", full_jid)
        .with_child(Element::new(ns::CLIENT, "subject"));
    stanzas.push(subject);
    Ok((group, group_state.newest_seq, stanzas))
}

/// Returns the client's own presence in a room. It never has a status, because occupants are
/// members rather than connected clients.
pub(crate) async fn own_presence(
    xmpp: &Xmpp,
    caller: &Identity,
    group: &UserId,
    full_jid: &str,
) -> Result<Vec<Element>, Failure> {
    let group = accounts(xmpp)?.get_group(caller, group.as_str()).await;
    let group = group.map_err(to_failure)?;
    let members = group.members.iter();
    let own = members.filter(|member| member.user == caller.user.as_str());
    Ok(own
        .map(|it| occupant_presence(xmpp, &group, it, full_jid, &[SELF_PRESENCE]))
        .collect())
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
    room_presence(&xmpp.occupant_jid(group, user), full_jid, item, codes)
        .with("type", "unavailable")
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
    // The client learned its own role when it joined. A group's creator is not a plain member.
    let added_members = notice.added.iter().filter(|user| *user != own_user);
    let added_members = added_members.map(|user| GroupMember {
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
    let has_new_settings =
        notice.has_new_name || notice.has_new_posting_rule || notice.has_new_avatar;
    let settings = has_new_settings.then_some(settings);
    presences.chain(leave_presences).chain(settings).collect()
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
    let mut conference = Element::new(ns::BOOKMARKS, "conference")
        .with("autojoin", "true")
        .with_child(Element::new(ns::BOOKMARKS, "nick").with_text(nickname(own_user)));
    // Clients prefer a bookmark's name, and would keep the placeholder of a room that is still
    // being configured.
    if room.split('@').next() != Some(name) {
        conference = conference.with("name", name);
    }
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

/// Builds a member's presence stanza.
fn occupant_presence(
    xmpp: &Xmpp,
    group: &Group,
    member: &GroupMember,
    full_jid: &str,
    codes: &[&str],
) -> Element {
    let item = member_item(xmpp, ns::MUC_USER, group, member);
    room_presence(
        &xmpp.occupant_jid(&group.group, &member.user),
        full_jid,
        item,
        codes,
    )
}

fn room_presence(from: &str, full_jid: &str, item: Element, codes: &[&str]) -> Element {
    let codes = codes.iter();
    let codes = codes.map(|code| Element::new(ns::MUC_USER, "status").with("code", *code));
    let muc_user = Element::new(ns::MUC_USER, "x").with_child(item);
    Element::new(ns::CLIENT, "presence")
        .with("from", from)
        .with("to", full_jid)
        .with_child(muc_user.with_children(codes))
}

fn member_item(
    xmpp: &Xmpp,
    namespace: &'static str,
    group: &Group,
    member: &GroupMember,
) -> Element {
    Element::new(namespace, "item")
        .with("affiliation", role_to_affiliation(member.role()))
        .with("role", occupant_role(group, member))
        .with("jid", xmpp.bare_jid(&member.user))
        .with("nick", nickname(&member.user))
}

fn occupant_role(group: &Group, member: &GroupMember) -> &'static str {
    match member.role() {
        GroupRole::Owner | GroupRole::Admin => "moderator",
        _ if group.only_admins_post => "visitor",
        _ => "participant",
    }
}

fn role_to_affiliation(role: GroupRole) -> &'static str {
    match role {
        GroupRole::Owner => "owner",
        GroupRole::Admin => "admin",
        GroupRole::Member | GroupRole::Unspecified => "member",
    }
}

/// Returns the group's id without its prefix, as used in the room's JID.
fn local_part(group: &str) -> &str {
    group
        .strip_prefix(roost_base::ids::GROUP_PREFIX)
        .unwrap_or(group)
}
