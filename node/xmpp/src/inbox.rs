//! What a client sees of the user's queue, and of the signals of other people.

use std::collections::VecDeque;
use std::sync::Arc;

use prost::Message as _;
use roost_base::types::UserId;
use roost_client::{
    Cursor, Delivery, Incoming, LOST_RANGE_MIN, Presence, Source, Subscription, notice_text,
};
use roost_messaging::accounts::Identity;
use roost_proto::v1::{Envelope, GroupNotice, Notice, notice};
use uuid::Uuid;

use crate::context::Xmpp;
use crate::group_messages::{Groups, Room};
use crate::message_ids::{Names, place_id};
use crate::xml::Element;
use crate::{allowlist, http_upload, messages, muc, ns, pubsub, relations, roster, xml};

/// Received messages that the client can mark as read one by one.
const READABLE_MAX: usize = 256;

/// Translates for one stream.
pub(crate) struct Received {
    xmpp: Arc<Xmpp>,
    /// The address of the account.
    pub(crate) own: String,
    /// The address of the stream.
    pub(crate) full: String,
    /// Whether the client wants copies of what the user's other devices send.
    pub(crate) has_carbons: bool,
    /// Whether the client has asked whom the user has blocked, and is told of changes.
    pub(crate) sees_blocks: bool,
    pub(crate) groups: Groups,
    pub(crate) names: Names,
    user: UserId,
    device: u32,
    /// What the device had acknowledged before this stream.
    begin: Cursor,
    readable: VecDeque<Readable>,
}

/// A received message that the client can mark as read.
struct Readable {
    source: Source,
    /// The ids that clients name it by.
    ids: [String; 2],
    cursor: Cursor,
}

impl Received {
    pub(crate) fn new(xmpp: Arc<Xmpp>, by: &Identity, begin: Cursor) -> Self {
        let user = by.user.as_str();
        Self {
            own: xmpp.address(user),
            full: xmpp.device_address(user, by.device),
            xmpp,
            has_carbons: false,
            sees_blocks: false,
            groups: Groups::default(),
            names: Names::default(),
            user: by.user.clone(),
            device: by.device,
            begin,
            readable: VecDeque::new(),
        }
    }

    /// The stanzas for an entry of the queue. Some entries need none.
    pub(crate) fn stanzas(&mut self, incoming: &Incoming) -> Vec<Element> {
        match incoming {
            Incoming::Delivery(delivery) => self.message(delivery).into_iter().collect(),
            Incoming::Copy(copy) if UserId::is_group(&copy.envelope.to) => {
                self.posted(&copy.envelope).into_iter().collect()
            }
            Incoming::Copy(copy) if self.has_carbons => {
                self.carbon(&copy.envelope).into_iter().collect()
            }
            Incoming::Notice(notice) => self.notice(&notice.envelope),
            Incoming::Copy(_) | Incoming::Skipped { own: true, .. } | Incoming::Missing { .. } => {
                Vec::new()
            }
            Incoming::Skipped { first, last, .. } => {
                let count = last - first + 1;
                let why = "they have expired, or the queue was full and another device has them";
                vec![self.note(&if count < LOST_RANGE_MIN {
                    format!("{count} messages or calls are missing: {why}")
                } else {
                    "messages may be missing: the server has lost some data".to_owned()
                })]
            }
        }
    }

    fn message(&mut self, delivery: &Delivery) -> Option<Element> {
        let (envelope, cursor) = (&delivery.envelope, delivery.cursor());
        let source = Source::from(envelope);
        let (stanza, place) = match envelope.message_ref {
            Some(place) if UserId::is_group(&envelope.group) => {
                (self.in_room(envelope)?, place.into())
            }
            _ => {
                let from = self.xmpp.address(&envelope.from);
                (
                    self.shown(envelope, (&envelope.from, cursor), &from)?,
                    cursor,
                )
            }
        };
        if self.readable.len() == READABLE_MAX {
            self.readable.pop_front();
        }
        let id = stanza.attribute("id").unwrap_or_default().to_owned();
        self.readable.push_back(Readable {
            source,
            ids: [id, place_id(place)],
            cursor,
        });
        Some(stanza)
    }

    fn carbon(&mut self, envelope: &Envelope) -> Option<Element> {
        let (own, peer) = (self.own.clone(), self.xmpp.address(&envelope.to));
        let place = envelope.message_ref.unwrap_or_default().into();
        let sent = self.translate(envelope, (&envelope.to, place), (&own, &peer))?;
        Some(messages::carbon(
            sent,
            envelope.sent_at_ms,
            &own,
            &self.full,
        ))
    }

    /// The stanza for a message that the user has sent to a group. `None` if the client has not entered the group's room.
    pub(crate) fn posted(&mut self, envelope: &Envelope) -> Option<Element> {
        let group = envelope.to.clone();
        if self.groups.room(&group) != Some(Room::Entered) {
            return None;
        }
        self.in_room(&Envelope {
            to: String::new(),
            group,
            ..envelope.clone()
        })
    }

    fn in_room(&mut self, envelope: &Envelope) -> Option<Element> {
        let group = &*envelope.group;
        let from = self.xmpp.occupant(group, &envelope.from);
        let at = (group, envelope.message_ref.unwrap_or_default().into());
        match self.groups.room(group) {
            Some(Room::Entered) => self.shown(envelope, at, &from),
            _ => {
                let alone = Envelope {
                    group: String::new(),
                    ..envelope.clone()
                };
                self.shown(&alone, at, &from)
            }
        }
    }

    fn shown(
        &mut self,
        envelope: &Envelope,
        (chat, place): (&str, Cursor),
        from: &str,
    ) -> Option<Element> {
        let to = self.full.clone();
        let message = self.translate(envelope, (chat, place), (from, &to))?;
        let now_ms = (self.xmpp.gate.context.wall)();
        Some(messages::delivered(message, envelope, place, now_ms))
    }

    /// The message at this place of the chat with a user or group, with its file and its reference. `None` if it has nothing to show.
    fn translate(
        &mut self,
        envelope: &Envelope,
        (chat, place): (&str, Cursor),
        (from, to): (&str, &str),
    ) -> Option<Element> {
        let linked = http_upload::linked(&self.xmpp, envelope);
        let bytes_max = self.xmpp.stanza_bytes_max();
        let message = messages::message(linked.as_ref().unwrap_or(envelope), from, to, bytes_max)?;
        let earlier = self.names.earlier(chat, envelope);
        let id = message.attribute("id").unwrap_or_default();
        self.names.remember(chat, envelope, place, id);
        relations::shown(message, envelope, earlier, |user| {
            if UserId::is_group(chat) {
                self.xmpp.occupant(chat, user)
            } else {
                self.xmpp.address(user)
            }
        })
    }

    fn notice(&mut self, envelope: &Envelope) -> Vec<Element> {
        match notice_of(envelope) {
            Some(notice::Notice::ContactChanged(changed)) => {
                roster::changed(&self.xmpp, changed, &self.own, &self.full)
            }
            Some(notice::Notice::BlockChanged(changed)) if self.sees_blocks => {
                let name = if changed.blocked { "block" } else { "unblock" };
                let user = self.xmpp.address(&changed.user);
                let item = Element::new(ns::BLOCKING, "item").with("jid", user);
                let push = Element::new(ns::CLIENT, "iq")
                    .with("type", "set")
                    .with("id", Uuid::new_v4().to_string())
                    .with("to", &*self.full)
                    .holding(Element::new(ns::BLOCKING, name).holding(item));
                vec![push]
            }
            Some(notice::Notice::BlockChanged(_) | notice::Notice::Read(_)) => Vec::new(),
            Some(notice::Notice::DeviceAdded(added)) if added.device == self.device => Vec::new(),
            Some(notice::Notice::GroupChanged(changed)) => self.room_changed(&changed),
            _ => vec![self.note(&notice_text(envelope))],
        }
    }

    /// The stanzas for a change of a group: for a client in its room the change itself, and for new and former members a change of
    /// their bookmarks.
    fn room_changed(&mut self, changed: &GroupNotice) -> Vec<Element> {
        let (group, own) = (&changed.group, self.user.as_str());
        let has = |users: &[String]| users.iter().any(|user| user == own);
        let mut stanzas = match self.groups.room(group) {
            Some(Room::Entered) => muc::changed(&self.xmpp, changed, own, &self.full),
            _ => Vec::new(),
        };
        let room = self.xmpp.address(group);
        if has(&changed.added) {
            let bookmark = muc::bookmark(room, &changed.name, own);
            let event = pubsub::event(&self.xmpp, &self.user, ns::BOOKMARKS, vec![bookmark]);
            stanzas.push(event.with("to", &*self.full));
        } else if has(&changed.removed) {
            let gone = Element::new(ns::PUBSUB_EVENT, "retract").with("id", room);
            let items = Element::new(ns::PUBSUB_EVENT, "items").with("node", ns::BOOKMARKS);
            let event = pubsub::event_of(&self.xmpp, &self.user, items.holding(gone));
            stanzas.push(event.with("to", &*self.full));
            self.groups.leave(group);
        }
        stanzas
    }

    /// A message of the server itself.
    fn note(&self, text: &str) -> Element {
        Element::new(ns::CLIENT, "message")
            .with("type", "chat")
            .with("from", self.xmpp.domain())
            .with("to", &*self.full)
            .holding(Element::new(ns::CLIENT, "body").saying(text))
    }

    /// The message of a user or group that clients name by this id: where it came from, and its place in the queue.
    pub(crate) fn place(&self, from: &str, id: &str) -> (Source, Cursor) {
        let mut known = self.readable.iter().rev();
        let known = known.find(|it| it.source.name() == from && it.ids.iter().any(|it| it == id));
        // An unknown message came before this stream, or long ago.
        known.map_or((from.into(), self.begin), |it| {
            (it.source.clone(), it.cursor)
        })
    }
}

fn notice_of(envelope: &Envelope) -> Option<notice::Notice> {
    Notice::decode(envelope.body.clone()).ok()?.notice
}

/// What an entry changes between the user and another person.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// This person now shows the user when he is online.
    Allowed(String),
    /// The user has blocked this person, or no longer.
    Blocked(String, bool),
}

pub(crate) fn change(incoming: &Incoming) -> Option<Change> {
    let Incoming::Notice(notice) = incoming else {
        return None;
    };
    match notice_of(&notice.envelope)? {
        notice::Notice::ContactChanged(changed) => {
            let allowed = changed.action() == Subscription::Subscribed;
            let contact = changed.contact.filter(|_| allowed);
            contact.map(|contact| Change::Allowed(contact.user))
        }
        notice::Notice::BlockChanged(changed) => {
            Some(Change::Blocked(changed.user, changed.blocked))
        }
        _ => None,
    }
}

/// A presence as a client sends it (RFC 6121, section 4.7).
pub(crate) fn presence(stanza: &Element) -> Presence {
    let text = |name| stanza.child(ns::CLIENT, name).map(Element::text);
    let update = stanza.child(ns::CARD_UPDATE, "x");
    let picture = update.and_then(|update| update.child(ns::CARD_UPDATE, "photo"));
    Presence {
        online: true,
        show: text("show").unwrap_or_default(),
        text: text("status").unwrap_or_default(),
        avatar: picture.map(Element::text).unwrap_or_default(),
        payload: allowlist::pack(stanza.children(), allowlist::in_presence),
    }
}

/// A presence as another client sees it.
pub(crate) fn shown(presence: &Presence, from: &str, to: &str) -> Element {
    let mut stanza = Element::new(ns::CLIENT, "presence")
        .with("from", from)
        .with("to", to);
    if !presence.online {
        stanza = stanza.with("type", "unavailable");
    }
    let texts = [("show", &presence.show), ("status", &presence.text)].into_iter();
    let texts = texts.filter(|(_, text)| !text.is_empty());
    let picture = (!presence.avatar.is_empty()).then(|| {
        let photo = Element::new(ns::CARD_UPDATE, "photo").saying(&*presence.avatar);
        Element::new(ns::CARD_UPDATE, "x").holding(photo)
    });
    stanza
        .holding_all(texts.map(|(name, text)| Element::new(ns::CLIENT, name).saying(&**text)))
        .holding_all(picture)
        .holding_all(allowlist::unpack(
            &presence.payload,
            allowlist::in_presence,
            PRESENCE_BYTES_MAX,
        ))
}

/// Bytes of the elements in another person's presence.
const PRESENCE_BYTES_MAX: usize = 4096;

/// A query of another client, or its answer, for the client with the address `to` (RFC 6120, section 10.5.4). `None` if it is
/// neither, or asks what clients may not ask each other. `bytes_max` bounds what the other client may have sent.
pub(crate) fn query(text: &str, from: &str, to: &str, bytes_max: usize) -> Option<Element> {
    let stanza = xml::parse(text, bytes_max).ok()?;
    let (kind, id) = (stanza.attribute("type")?, stanza.attribute("id")?);
    let is_query = stanza.is(ns::CLIENT, "iq") && IQ_TYPES.contains(&kind);
    let is_query = is_query && stanza.children().all(allowlist::in_query);
    is_query.then(|| {
        Element::new(ns::CLIENT, "iq")
            .with("type", kind)
            .with("id", id)
            .with("from", from)
            .with("to", to)
            .holding_all(stanza.children().cloned())
    })
}

const IQ_TYPES: [&str; 4] = ["get", "set", "result", "error"];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::xml;

    #[test]
    fn a_presence_passes_with_what_people_see() {
        let text = "<presence xmlns='jabber:client'><show>away</show><status>At lunch</status><priority>5</priority>\
                    <x xmlns='vcard-temp:x:update'><photo>da39a3</photo></x><c xmlns='http://jabber.org/protocol/caps' \
                    ver='1'/><delay xmlns='urn:xmpp:delay'/></presence>";
        let sent = presence(&xml::parse(text, 1000).unwrap());
        assert_eq!((&*sent.show, &*sent.avatar), ("away", "da39a3"));
        let stanza = shown(&sent, "a@b/1", "c@b/d");
        assert_eq!(presence(&stanza), sent);
        assert!(stanza.child(ns::CAPABILITIES, "c").is_some());
        assert!(stanza.child(ns::DELAY, "delay").is_none());
        assert_eq!(stanza.attribute("type"), None);
        let gone = shown(&Presence::default(), "a@b/1", "c@b/d");
        assert_eq!(
            (gone.attribute("type"), gone.children().count()),
            (Some("unavailable"), 0)
        );
    }

    /// Goal: no client can speak for another one, or send anything but a query.
    #[test]
    fn a_query_names_its_sender() {
        let text = "<iq xmlns='jabber:client' type='get' id='1' from='forged' to='x'><ping xmlns='urn:xmpp:ping'/></iq>";
        let passed = query(text, "a@b/1", "c@b/d", 1000).unwrap();
        assert_eq!(passed.attribute("from"), Some("a@b/1"));
        assert!(passed.child(ns::PING, "ping").is_some());
        for wrong in [
            text.replace("iq", "message"),
            text.replace("get", "other"),
            text.replace("urn:xmpp:ping", ns::ROSTER),
            text.replace("</iq>", "</iq><iq/>"),
        ] {
            assert_eq!(query(&wrong, "a@b/1", "c@b/d", 1000), None, "{wrong}");
        }
    }
}
