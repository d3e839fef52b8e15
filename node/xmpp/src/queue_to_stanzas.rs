//! Translates the user's queue and other users' ephemeral events into stanzas for a client.

use std::collections::VecDeque;
use std::sync::Arc;

use prost::Message as _;
use roost_base::ids::UserId;
use roost_client::{
    Cursor, Delivery, Incoming, LOST_RANGE_MIN, Presence, ReadPosition, Subscription, notice_text,
};
use roost_messaging::accounts::Identity;
use roost_proto::v1::{Envelope, GroupNotice, Notice, notice};
use tokio::time::Instant;
use uuid::Uuid;

use crate::context::Xmpp;
use crate::group_sequencer::{GroupSequencer, RoomState};
use crate::message_ids::{MessageIdMap, format_stanza_id};
use crate::xml::Element;
use crate::{
    element_allowlist, http_upload, message_translation, muc, ns, pubsub, replies_and_edits,
    roster_blocklist_vcard, xml,
};

/// Maximum number of recently received messages that are tracked so that the client can mark them
/// as read.
const READABLE_MAX: usize = 256;

/// Translates incoming entries for one stream.
pub(crate) struct Inbox {
    xmpp: Arc<Xmpp>,
    /// The account's JID.
    pub(crate) bare_jid: String,
    /// The stream's JID.
    pub(crate) full_jid: String,
    /// Whether the client has enabled carbon copies of the messages that the user's other devices
    /// send.
    pub(crate) wants_carbons: bool,
    /// Whether the client has requested the blocklist, and is therefore notified of changes.
    pub(crate) wants_block_pushes: bool,
    /// Whether the client learns of new rooms from bookmark events. Others are sent an invitation.
    pub(crate) follows_bookmarks: bool,
    pub(crate) groups: GroupSequencer,
    pub(crate) message_ids: MessageIdMap,
    user: UserId,
    device: u32,
    /// The cursor that the device had acknowledged before this stream.
    start_cursor: Cursor,
    readable: VecDeque<ReadableMessage>,
}

/// A received message that the client can mark as read.
struct ReadableMessage {
    position: ReadPosition,
    /// The ids by which clients refer to the message.
    ids: [String; 2],
}

impl Inbox {
    pub(crate) fn new(xmpp: Arc<Xmpp>, identity: &Identity, start_cursor: Cursor) -> Self {
        let user = identity.user.as_str();
        Self {
            bare_jid: xmpp.bare_jid(user),
            full_jid: xmpp.full_jid(user, identity.device),
            xmpp,
            wants_carbons: false,
            wants_block_pushes: false,
            follows_bookmarks: false,
            groups: GroupSequencer::default(),
            message_ids: MessageIdMap::default(),
            user: identity.user.clone(),
            device: identity.device,
            start_cursor,
            readable: VecDeque::new(),
        }
    }

    /// Returns the stanzas for a queue entry. The list is empty if the entry has nothing to
    /// display.
    pub(crate) fn entry_stanzas(&mut self, incoming: &Incoming) -> Vec<Element> {
        match incoming {
            Incoming::Delivery(delivery) => self.message_stanza(delivery).into_iter().collect(),
            Incoming::Copy(copy) if UserId::is_group(&copy.envelope.to) => {
                self.own_group_message(&copy.envelope).into_iter().collect()
            }
            Incoming::Copy(copy) if self.wants_carbons => {
                self.carbon_stanza(&copy.envelope).into_iter().collect()
            }
            Incoming::Notice(notice) => self.notice_stanzas(&notice.envelope),
            Incoming::Copy(_) | Incoming::Skipped { own: true, .. } | Incoming::Missing { .. } => {
                Vec::new()
            }
            Incoming::Skipped { first, last, .. } => {
                let count = last - first + 1;
                let reason = "they expired, or they were dropped from the full queue after another \
                     device received them";
                vec![self.server_message(&if count < LOST_RANGE_MIN {
                    format!("{count} messages or calls are missing: {reason}")
                } else {
                    "messages may be missing: the server has lost some data".to_owned()
                })]
            }
        }
    }

    fn message_stanza(&mut self, delivery: &Delivery) -> Option<Element> {
        let envelope = &delivery.envelope;
        let (stanza, stanza_id) = if UserId::is_group(&envelope.group) {
            (self.room_message(envelope)?, envelope.message_ref?.into())
        } else {
            // A stanza id must be unique in the account, but two senders can get the same ref.
            let stanza_id = delivery.cursor();
            let from = self.xmpp.bare_jid(&envelope.from);
            let stanza = self.delivered_stanza(envelope, (&envelope.from, stanza_id), &from)?;
            (stanza, stanza_id)
        };
        if self.readable.len() == READABLE_MAX {
            self.readable.pop_front();
        }
        let id = stanza.attribute("id").unwrap_or_default().to_owned();
        self.readable.push_back(ReadableMessage {
            position: delivery.into(),
            ids: [id, format_stanza_id(stanza_id)],
        });
        Some(stanza)
    }

    fn carbon_stanza(&mut self, envelope: &Envelope) -> Option<Element> {
        let own_jid = self.bare_jid.clone();
        let peer = self.xmpp.bare_jid(&envelope.to);
        let sent_stanza = self.translate(envelope, &envelope.to, (&own_jid, &peer))?;
        Some(message_translation::carbon(
            sent_stanza,
            envelope.sent_at_ms,
            &own_jid,
            &self.full_jid,
        ))
    }

    /// Returns the stanza for a message that the user sent to a group, or `None` if the client has
    /// not joined the group's room.
    pub(crate) fn own_group_message(&mut self, envelope: &Envelope) -> Option<Element> {
        let group = envelope.to.clone();
        if self.groups.room_state(&group) != Some(RoomState::Joined) {
            return None;
        }
        self.room_message(&Envelope {
            to: String::new(),
            group,
            ..envelope.clone()
        })
    }

    fn room_message(&mut self, envelope: &Envelope) -> Option<Element> {
        let group = &*envelope.group;
        let from = self.xmpp.occupant_jid(group, &envelope.from);
        let location = (group, envelope.message_ref.unwrap_or_default().into());
        match self.groups.room_state(group) {
            Some(RoomState::Joined) => self.delivered_stanza(envelope, location, &from),
            _ => {
                let direct_envelope = Envelope {
                    group: String::new(),
                    ..envelope.clone()
                };
                // Mark it as a private message from an occupant (XEP-0045, section 7.5). A client
                // would otherwise take the room for a user, and never join it.
                let message = self.delivered_stanza(&direct_envelope, location, &from)?;
                Some(message.with_child(Element::new(ns::MUC_USER, "x")))
            }
        }
    }

    fn delivered_stanza(
        &mut self,
        envelope: &Envelope,
        (chat, stanza_id): (&str, Cursor),
        from: &str,
    ) -> Option<Element> {
        let to = self.full_jid.clone();
        let message = self.translate(envelope, chat, (from, &to))?;
        let now_ms = (self.xmpp.services.context.wall_clock)();
        Some(message_translation::with_delivery_metadata(
            message, envelope, stanza_id, now_ms,
        ))
    }

    /// Translates a message in a direct or group chat, including its file and its reference to an
    /// earlier message. Returns `None` if it has nothing to display.
    fn translate(
        &mut self,
        envelope: &Envelope,
        chat: &str,
        (from, to): (&str, &str),
    ) -> Option<Element> {
        let link_envelope =
            http_upload::to_link_message(&self.xmpp, (&self.user, self.device), envelope);
        let bytes_max = self.xmpp.stanza_bytes_max();
        let message = message_translation::from_envelope(
            link_envelope.as_ref().unwrap_or(envelope),
            from,
            to,
            bytes_max,
        )?;
        let related_message = self.message_ids.related_message(chat, envelope);
        let id = message.attribute("id").unwrap_or_default();
        let message_ref = envelope.message_ref.unwrap_or_default().into();
        self.message_ids.record(chat, envelope, message_ref, id);
        replies_and_edits::apply_relation(message, envelope, related_message, |user| {
            if UserId::is_group(chat) {
                self.xmpp.occupant_jid(chat, user)
            } else {
                self.xmpp.bare_jid(user)
            }
        })
    }

    fn notice_stanzas(&mut self, envelope: &Envelope) -> Vec<Element> {
        match decode_notice(envelope) {
            Some(notice::Notice::ContactChanged(change)) => roster_blocklist_vcard::change_stanzas(
                &self.xmpp,
                change,
                &self.bare_jid,
                &self.full_jid,
            ),
            Some(notice::Notice::BlockChanged(change)) if self.wants_block_pushes => {
                let name = if change.blocked { "block" } else { "unblock" };
                let user = self.xmpp.bare_jid(&change.user);
                let item = Element::new(ns::BLOCKING, "item").with("jid", user);
                let push = Element::new(ns::CLIENT, "iq")
                    .with("type", "set")
                    .with("id", Uuid::new_v4().to_string())
                    .with("to", &*self.full_jid)
                    .with_child(Element::new(ns::BLOCKING, name).with_child(item));
                vec![push]
            }
            Some(
                notice::Notice::BlockChanged(_)
                | notice::Notice::Read(_)
                | notice::Notice::ChatsChanged(_),
            ) => Vec::new(),
            Some(notice::Notice::DeviceAdded(added)) if added.device == self.device => Vec::new(),
            Some(notice::Notice::GroupChanged(change)) => self.room_change_stanzas(&change),
            _ => vec![self.server_message(&notice_text(envelope))],
        }
    }

    /// Returns the stanzas for a group change: the change itself if the client is in the room, and
    /// a bookmark update or an invitation if the user was added to or removed from the group.
    fn room_change_stanzas(&mut self, change: &GroupNotice) -> Vec<Element> {
        let group = &change.group;
        let own_user = self.user.as_str();
        let includes_user = |users: &[String]| users.iter().any(|user| user == own_user);
        let mut stanzas = match self.groups.room_state(group) {
            Some(RoomState::Joined) => {
                muc::change_stanzas(&self.xmpp, change, own_user, &self.full_jid)
            }
            _ => Vec::new(),
        };
        let room = self.xmpp.bare_jid(group);
        if includes_user(&change.added) {
            let bookmark = muc::bookmark(room, &change.name, own_user);
            let event = pubsub::items_event(&self.xmpp, &self.user, ns::BOOKMARKS, vec![bookmark]);
            stanzas.push(event.with("to", &*self.full_jid));
            if !self.follows_bookmarks && self.groups.room_state(group) != Some(RoomState::Joined) {
                stanzas.push(muc::invitation(&self.xmpp, change, &self.full_jid));
            }
            self.groups.announce(group, Instant::now());
        } else if includes_user(&change.removed) {
            let retraction = Element::new(ns::PUBSUB_EVENT, "retract").with("id", room);
            let items = Element::new(ns::PUBSUB_EVENT, "items").with("node", ns::BOOKMARKS);
            let event = pubsub::event_message(&self.xmpp, &self.user, items.with_child(retraction));
            stanzas.push(event.with("to", &*self.full_jid));
            self.groups.leave(group);
        }
        stanzas
    }

    /// Returns a message from the server itself.
    fn server_message(&self, text: &str) -> Element {
        Element::new(ns::CLIENT, "message")
            .with("type", "chat")
            .with("from", self.xmpp.domain())
            .with("to", &*self.full_jid)
            .with_child(Element::new(ns::CLIENT, "body").with_text(text))
    }

    /// Finds the message from the user or group `chat` that the client refers to by `id`.
    pub(crate) fn find_message_to_mark_read(&self, chat: &str, id: &str) -> Option<ReadPosition> {
        let mut readable = self.readable.iter().rev();
        let readable = readable
            .find(|item| item.position.chat == chat && item.ids.iter().any(|item| item == id));
        readable.map(|item| item.position.clone()).or_else(|| {
            // The message arrived before this stream began.
            Some(ReadPosition {
                chat: chat.to_owned(),
                message_ref: self.message_ids.incoming_ref(chat, id),
                up_to: self.start_cursor,
            })
            .filter(|position| position.message_ref.is_some() || UserId::is_group(chat))
        })
    }
}

fn decode_notice(envelope: &Envelope) -> Option<notice::Notice> {
    Notice::decode(envelope.body.clone()).ok()?.notice
}

/// A change that an entry makes to the relationship between the user and a peer.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ContactChange {
    /// This peer now shares their presence with the user.
    Subscribed(String),
    /// The user has blocked or unblocked this peer.
    Blocked(String, bool),
}

pub(crate) fn contact_change(incoming: &Incoming) -> Option<ContactChange> {
    let Incoming::Notice(notice) = incoming else {
        return None;
    };
    match decode_notice(&notice.envelope)? {
        notice::Notice::ContactChanged(change) => {
            let is_allowed = change.action() == Subscription::Subscribed;
            let contact = change.contact.filter(|_| is_allowed);
            contact.map(|contact| ContactChange::Subscribed(contact.user))
        }
        notice::Notice::BlockChanged(change) => {
            Some(ContactChange::Blocked(change.user, change.blocked))
        }
        _ => None,
    }
}

/// Parses a presence stanza from a client (RFC 6121, section 4.7).
pub(crate) fn parse_presence(stanza: &Element) -> Presence {
    let text = |name| stanza.child(ns::CLIENT, name).map(Element::text);
    let update = stanza.child(ns::VCARD_UPDATE, "x");
    let avatar = update.and_then(|update| update.child(ns::VCARD_UPDATE, "photo"));
    Presence {
        online: true,
        show: text("show").unwrap_or_default(),
        text: text("status").unwrap_or_default(),
        avatar: avatar.map(Element::text).unwrap_or_default(),
        payload: element_allowlist::pack(
            stanza.children(),
            element_allowlist::is_allowed_in_presence,
        ),
    }
}

/// Builds the presence stanza that another client receives.
pub(crate) fn presence_stanza(presence: &Presence, from: &str, to: &str) -> Element {
    let mut stanza = Element::new(ns::CLIENT, "presence")
        .with("from", from)
        .with("to", to);
    if !presence.online {
        stanza = stanza.with("type", "unavailable");
    }
    let texts = [("show", &presence.show), ("status", &presence.text)].into_iter();
    let texts = texts.filter(|(_, text)| !text.is_empty());
    let avatar = (!presence.avatar.is_empty()).then(|| {
        let photo = Element::new(ns::VCARD_UPDATE, "photo").with_text(&*presence.avatar);
        Element::new(ns::VCARD_UPDATE, "x").with_child(photo)
    });
    stanza
        .with_children(texts.map(|(name, text)| Element::new(ns::CLIENT, name).with_text(&**text)))
        .with_children(avatar)
        .with_children(element_allowlist::unpack(
            &presence.payload,
            element_allowlist::is_allowed_in_presence,
            PRESENCE_BYTES_MAX,
        ))
}

/// Maximum size of the extension elements in another user's presence, in bytes.
const PRESENCE_BYTES_MAX: usize = 4096;

/// Builds the stanza that relays another client's IQ request or response to the client at `to` (RFC
/// 6120, section 10.5.4). Returns `None` if it is not an IQ, or contains elements that clients may
/// not exchange. `bytes_max` limits the size of the other client's input.
pub(crate) fn relayed_iq(text: &str, from: &str, to: &str, bytes_max: usize) -> Option<Element> {
    let stanza = xml::parse(text, bytes_max).ok()?;
    let kind = stanza.attribute("type")?;
    let id = stanza.attribute("id")?;
    let is_valid = stanza.is(ns::CLIENT, "iq") && IQ_TYPES.contains(&kind);
    let is_valid = is_valid && stanza.children().all(element_allowlist::is_allowed_in_iq);
    is_valid.then(|| {
        Element::new(ns::CLIENT, "iq")
            .with("type", kind)
            .with("id", id)
            .with("from", from)
            .with("to", to)
            .with_children(stanza.children().cloned())
    })
}

const IQ_TYPES: [&str; 4] = ["get", "set", "result", "error"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn presence_round_trips_visible_fields() {
        let text = "<presence xmlns='jabber:client'><show>away</show><status>At \
             lunch</status><priority>5</priority><x \
             xmlns='vcard-temp:x:update'><photo>da39a3</photo></x><c \
             xmlns='http://jabber.org/protocol/caps' ver='1'/><delay \
             xmlns='urn:xmpp:delay'/></presence>";
        let sent = parse_presence(&xml::parse(text, 1000).unwrap());
        assert_eq!((&*sent.show, &*sent.avatar), ("away", "da39a3"));
        let stanza = presence_stanza(&sent, "a@b/1", "c@b/d");
        assert_eq!(parse_presence(&stanza), sent);
        assert!(stanza.child(ns::CAPABILITIES, "c").is_some());
        assert!(stanza.child(ns::DELAY, "delay").is_none());
        assert_eq!(stanza.attribute("type"), None);
        let offline = presence_stanza(&Presence::default(), "a@b/1", "c@b/d");
        assert_eq!(
            (offline.attribute("type"), offline.children().count()),
            (Some("unavailable"), 0)
        );
    }

    /// A client cannot impersonate another client, or relay anything other than an IQ.
    #[test]
    fn relayed_iq_carries_real_sender() {
        let text = "<iq xmlns='jabber:client' type='get' id='1' from='forged' to='x'><ping \
             xmlns='urn:xmpp:ping'/></iq>";
        let stanza = relayed_iq(text, "a@b/1", "c@b/d", 1000).unwrap();
        assert_eq!(stanza.attribute("from"), Some("a@b/1"));
        assert!(stanza.child(ns::PING, "ping").is_some());
        for invalid in [
            text.replace("iq", "message"),
            text.replace("get", "other"),
            text.replace("urn:xmpp:ping", ns::ROSTER),
            text.replace("</iq>", "</iq><iq/>"),
        ] {
            assert_eq!(
                relayed_iq(&invalid, "a@b/1", "c@b/d", 1000),
                None,
                "{invalid}"
            );
        }
    }
}
