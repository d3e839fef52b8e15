//! Groups as rooms (XEP-0045).
//!
//! The group `group.NAME` is the room `NAME@groups.DOMAIN`. Each member is an occupant, connected or not, because messages reach
//! all of them, and has the phone number as [`nickname`]. Only members may enter. A client learns from its bookmarks (XEP-0402) to which
//! rooms it belongs.

use roost_base::types::UserId;
use roost_messaging::accounts::Identity;
use roost_proto::accounts::{ChangeGroupRequest, CreateGroupRequest, Group, GroupAvatar};
use roost_proto::peer::PublishedItem;
use roost_proto::v1::{Code, GroupMember, GroupNotice, GroupRole};
use roost_state::shard::NAMES_MAX;

use crate::context::{Failure, Xmpp, accounts, failure, nickname, user};
use crate::vcard::{card, profile};
use crate::xml::Element;
use crate::{context, data_forms, ns};

const NAME: &str = "muc#roomconfig_roomname";
const MODERATED: &str = "muc#roomconfig_moderatedroom";

/// A question to a room.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum RoomQuestion {
    /// What the room is (XEP-0045, section 6.4).
    About,
    /// The members with this affiliation (section 9.5).
    Members(String),
    /// Give these people affiliations (sections 9 and 10).
    SetMembers(Vec<(String, String)>),
    /// The form with the room's settings (section 10.2).
    Settings,
    SetSettings(Vec<(String, String)>),
    /// The room's picture (XEP-0054).
    Card,
    SetCard(Element),
}

/// Reads a question to a room.
pub(crate) fn read(question: &Element, kind: &str) -> Option<RoomQuestion> {
    let items = || {
        question
            .children()
            .filter(|item| item.is(ns::ROOM_ADMIN, "item"))
    };
    let text = |item: &Element, name| item.attribute(name).unwrap_or_default().to_owned();
    Some(match (kind, question.namespace(), question.name()) {
        ("get", ns::DISCO_INFO, "query") if question.attribute("node").is_none() => {
            RoomQuestion::About
        }
        ("get", ns::ROOM_ADMIN, "query") => {
            RoomQuestion::Members(text(items().next()?, "affiliation"))
        }
        ("set", ns::ROOM_ADMIN, "query") => {
            let wanted = items().map(|item| (text(item, "jid"), text(item, "affiliation")));
            RoomQuestion::SetMembers(wanted.collect())
        }
        ("get", ns::ROOM_OWNER, "query") => RoomQuestion::Settings,
        ("set", ns::ROOM_OWNER, "query") => {
            let form = question.child(ns::FORMS, "x")?;
            let fields = data_forms::fields(form);
            RoomQuestion::SetSettings(
                fields
                    .map(|(name, value)| (name.to_owned(), value))
                    .collect(),
            )
        }
        ("get", ns::CARD, "vCard") => RoomQuestion::Card,
        ("set", ns::CARD, "vCard") => RoomQuestion::SetCard(question.clone()),
        _ => return None,
    })
}

/// Carries a question to the room `group` out, and returns the content of the answer.
pub(crate) async fn answer(
    xmpp: &Xmpp,
    by: &Identity,
    group: &UserId,
    asked: RoomQuestion,
) -> Result<Option<Element>, Failure> {
    let accounts = accounts(xmpp)?;
    let known = accounts.group(by, group.as_str()).await.map_err(failure)?;
    let change = match asked {
        RoomQuestion::About => return Ok(Some(about(&known))),
        RoomQuestion::Settings => return Ok(Some(settings(&known))),
        RoomQuestion::Members(affiliation) => {
            let members = known.members.iter().filter(|member| {
                !member.is_invited && affiliation_of(member.role()) == affiliation
            });
            let items = members.map(|member| item(xmpp, ns::ROOM_ADMIN, &known, member));
            let list = Element::new(ns::ROOM_ADMIN, "query").holding_all(items);
            return Ok(Some(list));
        }
        RoomQuestion::Card => {
            let profile = accounts.get_profile(by, group.as_str()).await;
            return Ok(Some(card(&profile.map_err(failure)?)));
        }
        RoomQuestion::SetCard(card) => {
            let profile = profile(&card)?;
            ChangeGroupRequest {
                avatar: Some(GroupAvatar {
                    avatar: profile.avatar,
                    avatar_type: profile.avatar_type,
                }),
                ..ChangeGroupRequest::default()
            }
        }
        RoomQuestion::SetMembers(wanted) => affiliations(xmpp, &known, &wanted)?,
        RoomQuestion::SetSettings(fields) => {
            let value = |name| {
                let mut fields = fields.iter();
                fields.find(|(known, _)| known == name).map(|(_, it)| it)
            };
            ChangeGroupRequest {
                name: value(NAME).cloned().unwrap_or_default(),
                only_admins_post: value(MODERATED).map(|value| value == "1" || value == "true"),
                ..ChangeGroupRequest::default()
            }
        }
    };
    apply(xmpp, by, group, change).await?;
    Ok(None)
}

/// Changes a group.
pub(crate) async fn apply(
    xmpp: &Xmpp,
    by: &Identity,
    group: &UserId,
    change: ChangeGroupRequest,
) -> Result<(), Failure> {
    let accounts = accounts(xmpp)?;
    let change = ChangeGroupRequest {
        group: group.to_string(),
        ..change
    };
    accounts.change_group(by, change).await.map_err(failure)
}

/// Adds or removes people, or gives them other roles.
fn affiliations(
    xmpp: &Xmpp,
    known: &Group,
    wanted: &[(String, String)],
) -> Result<ChangeGroupRequest, Failure> {
    if wanted.len() > NAMES_MAX {
        return Err(("not-acceptable", "too many people at once".to_owned()));
    }
    let mut change = ChangeGroupRequest::default();
    for (address, affiliation) in wanted {
        let user = user(xmpp, address)?.to_string();
        let member = known.members.iter().find(|member| member.user == user);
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

/// Lets a client enter a room, or creates the room if there is none (XEP-0045, sections 7.2 and 10.1). Returns what the client gets:
/// everybody's presence, its own as the last one, and the subject. Also returns the place of the group's newest message.
pub(crate) async fn enter(
    xmpp: &Xmpp,
    by: &Identity,
    presence: &Element,
    full: &str,
) -> Result<(UserId, u64, Vec<Element>), Failure> {
    let accounts = accounts(xmpp)?;
    let address = presence.attribute("to").unwrap_or_default();
    let group = user(xmpp, address)?;
    let (known, is_new) = match accounts.group(by, group.as_str()).await {
        Err(error) if error.code() == Code::NotFound => {
            let request = CreateGroupRequest {
                group: group.to_string(),
                name: name_of(&group).to_owned(),
                members: Vec::new(),
            };
            let created = accounts.create_group(by, request).await;
            let created = created.map_err(|error| match error.code() {
                Code::AlreadyExists => ("registration-required", "only members enter".to_owned()),
                _ => failure(error),
            });
            (created?, true)
        }
        known => (known.map_err(failure)?, false),
    };
    let own = by.user.as_str();
    let nickname = address.split_once('/').map_or("", |(_, nickname)| nickname);
    let mut codes = vec![OWN];
    codes.extend(is_new.then_some("201"));
    codes.extend((nickname != context::nickname(own)).then_some("210"));
    let others = known.members.iter();
    let others = others.filter(|member| member.user != own && !member.is_invited);
    let myself = known.members.iter().filter(|member| member.user == own);
    let mut stanzas: Vec<Element> = others
        .map(|member| occupant(xmpp, &known, member, full, &[]))
        .collect();
    stanzas.extend(myself.map(|member| occupant(xmpp, &known, member, full, &codes)));
    let subject = Element::new(ns::CLIENT, "message")
        .with("type", "groupchat")
        .with("from", xmpp.address(group.as_str()))
        .with("to", full)
        .holding(Element::new(ns::CLIENT, "subject"));
    stanzas.push(subject);
    Ok((group, known.newest_seq, stanzas))
}

/// Marks the presence of the client itself.
pub(crate) const OWN: &str = "110";

/// Tells a client that it has left a room, or why (XEP-0045, sections 7.14 and 9.4).
pub(crate) fn left(xmpp: &Xmpp, group: &str, user: &str, full: &str, codes: &[&str]) -> Element {
    let item = Element::new(ns::ROOM_USER, "item")
        .with("affiliation", "none")
        .with("role", "none")
        .with("jid", xmpp.address(user));
    presence_of(xmpp, group, user, full, item, codes).with("type", "unavailable")
}

/// What a client in the room is told of a change (XEP-0045, sections 9 and 10).
pub(crate) fn changed(xmpp: &Xmpp, notice: &GroupNotice, own: &str, full: &str) -> Vec<Element> {
    let group = Group {
        group: notice.group.clone(),
        only_admins_post: notice.only_admins_post,
        ..Group::default()
    };
    let codes = |user: &str| if user == own { &[OWN][..] } else { &[] };
    let added = notice.added.iter().map(|user| GroupMember {
        user: user.clone(),
        role: GroupRole::Member.into(),
        ..GroupMember::default()
    });
    let shown = added.chain(notice.roles.iter().cloned());
    let shown = shown.map(|member| occupant(xmpp, &group, &member, full, codes(&member.user)));
    let removed = notice.removed.iter().map(|user| {
        let by_others = (notice.by != *user).then_some("321");
        let codes: Vec<_> = by_others
            .into_iter()
            .chain(codes(user).iter().copied())
            .collect();
        left(xmpp, &notice.group, user, full, &codes)
    });
    let settings = Element::new(ns::ROOM_USER, "x")
        .holding(Element::new(ns::ROOM_USER, "status").with("code", "104"));
    let settings = Element::new(ns::CLIENT, "message")
        .with("type", "groupchat")
        .with("from", xmpp.address(&notice.group))
        .with("to", full)
        .holding(settings);
    shown.chain(removed).chain([settings]).collect()
}

/// The addresses and names of the rooms that a user belongs to.
pub(crate) async fn of_user(xmpp: &Xmpp, by: &Identity) -> Result<Vec<(String, String)>, Failure> {
    let groups = accounts(xmpp)?.list_groups(by).await.map_err(failure)?;
    let groups = groups.groups.into_iter();
    let rooms = groups.map(|group| (xmpp.address(&group.group), group.name));
    Ok(rooms.collect())
}

/// The same as an answer (XEP-0045, section 6.3).
pub(crate) async fn list(xmpp: &Xmpp, by: &Identity) -> Result<Element, Failure> {
    let rooms = of_user(xmpp, by).await?.into_iter();
    let items = rooms.map(|(address, name)| {
        Element::new(ns::DISCO_ITEMS, "item")
            .with("jid", address)
            .with("name", name)
    });
    Ok(Element::new(ns::DISCO_ITEMS, "query").holding_all(items))
}

/// A room as a bookmark of the user `own` (XEP-0402).
pub(crate) fn bookmark(room: String, name: &str, own: &str) -> PublishedItem {
    let conference = Element::new(ns::BOOKMARKS, "conference")
        .with("name", name)
        .with("autojoin", "true")
        .holding(Element::new(ns::BOOKMARKS, "nick").saying(nickname(own)));
    let payload = conference.to_xml();
    PublishedItem { id: room, payload }
}

/// The service that holds all rooms (XEP-0045, section 6.2).
pub(crate) fn service() -> Element {
    let identity = Element::new(ns::DISCO_INFO, "identity")
        .with("category", "conference")
        .with("type", "text")
        .with("name", "Groups");
    Element::new(ns::DISCO_INFO, "query")
        .holding(identity)
        .holding_all([ns::ROOM, ns::DISCO_INFO, ns::DISCO_ITEMS].map(feature))
}

fn about(group: &Group) -> Element {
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
        ns::ROOM,
        ns::ROOM_STABLE_IDS,
        ns::CARD,
        ns::DISCO_INFO,
        ns::IDS,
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
        (NAME, &*group.name),
    ];
    Element::new(ns::DISCO_INFO, "query")
        .holding(identity)
        .holding_all(features.map(feature))
        .holding(data_forms::form("result", info))
}

fn feature(name: &str) -> Element {
    Element::new(ns::DISCO_INFO, "feature").with("var", name)
}

fn settings(group: &Group) -> Element {
    let moderated = if group.only_admins_post { "1" } else { "0" };
    let fields = [
        ("FORM_TYPE", "http://jabber.org/protocol/muc#roomconfig"),
        (NAME, &*group.name),
        (MODERATED, moderated),
    ];
    Element::new(ns::ROOM_OWNER, "query").holding(data_forms::form("form", fields))
}

/// The presence of a member.
fn occupant(
    xmpp: &Xmpp,
    group: &Group,
    member: &GroupMember,
    full: &str,
    codes: &[&str],
) -> Element {
    let item = item(xmpp, ns::ROOM_USER, group, member);
    presence_of(xmpp, &group.group, &member.user, full, item, codes)
}

fn presence_of(
    xmpp: &Xmpp,
    group: &str,
    user: &str,
    full: &str,
    item: Element,
    codes: &[&str],
) -> Element {
    let codes = codes.iter();
    let codes = codes.map(|code| Element::new(ns::ROOM_USER, "status").with("code", *code));
    let about = Element::new(ns::ROOM_USER, "x").holding(item);
    Element::new(ns::CLIENT, "presence")
        .with("from", xmpp.occupant(group, user))
        .with("to", full)
        .holding(about.holding_all(codes))
}

fn item(xmpp: &Xmpp, namespace: &'static str, group: &Group, member: &GroupMember) -> Element {
    let role = match member.role() {
        GroupRole::Owner | GroupRole::Admin => "moderator",
        _ if group.only_admins_post => "visitor",
        _ => "participant",
    };
    Element::new(namespace, "item")
        .with("affiliation", affiliation_of(member.role()))
        .with("role", role)
        .with("jid", xmpp.address(&member.user))
        .with("nick", nickname(&member.user))
}

fn affiliation_of(role: GroupRole) -> &'static str {
    match role {
        GroupRole::Owner => "owner",
        GroupRole::Admin => "admin",
        GroupRole::Member | GroupRole::Unspecified => "member",
    }
}

/// The part of a group's address that rooms show.
fn name_of(group: &UserId) -> &str {
    let name = group.as_str();
    name.strip_prefix(roost_base::types::GROUP).unwrap_or(name)
}
