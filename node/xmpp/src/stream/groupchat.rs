//! Messages to groups, and the client's presence in their rooms (XEP-0045).

use std::sync::Arc;

use roost_base::types::UserId;
use roost_client::{Answer, Kind};
use roost_proto::accounts::ChangeGroupRequest;
use roost_proto::v1::{Envelope, Reference, Relation};
use tokio::time::Instant;
use uuid::Uuid;

use super::sends::of_rejection;
use super::{Outcome, Stream};
use crate::group_messages::Room;
use crate::messages::{Outgoing, Said};
use crate::stream_error::End;
use crate::transport::Wire;
use crate::xml::Element;
use crate::{context, messages, muc, ns, relations};

impl Stream {
    /// Takes a message to the room itself.
    pub(super) async fn speak(
        &mut self,
        wire: &mut impl Wire,
        stanza: &Element,
        group: &UserId,
    ) -> Result<(), End> {
        let has_body = stanza.child(ns::CLIENT, "body").is_some();
        if let Some(subject) = stanza.child(ns::CLIENT, "subject").filter(|_| !has_body) {
            let change = ChangeGroupRequest {
                name: subject.text(),
                ..ChangeGroupRequest::default()
            };
            self.change_room(stanza, group, change);
            return Ok(());
        }
        match self.read(wire, stanza, group).await? {
            Said::Message(outgoing) => return self.post(stanza, group, outgoing).await,
            Said::Displayed(id) => {
                let (source, up_to) = self.received.place(group.as_str(), &id);
                self.ticks.mark_read(source, up_to);
            }
            Said::Typing(_) | Said::Nothing => {}
        }
        self.handle(async { Outcome::Done });
        Ok(())
    }

    /// Takes an invitation (XEP-0045, section 7.8.2), or a message to one of the members, who gets it like any other.
    pub(super) async fn whisper(
        &mut self,
        wire: &mut impl Wire,
        stanza: &Element,
        group: &UserId,
    ) -> Result<(), End> {
        let about = stanza.child(ns::ROOM_USER, "x");
        if let Some(invited) = about.and_then(|about| about.child(ns::ROOM_USER, "invite")) {
            match self.xmpp.user(invited.attribute("to").unwrap_or_default()) {
                Ok(invited) => {
                    let change = ChangeGroupRequest {
                        add: vec![invited.to_string()],
                        ..ChangeGroupRequest::default()
                    };
                    self.change_room(stanza, group, change);
                }
                Err(condition) => self.reject(wire, stanza, condition),
            }
            return Ok(());
        }
        let member = stanza.attribute("to").and_then(|to| to.split_once('/'));
        let member = member.and_then(|(_, nickname)| context::member(nickname));
        if let Some(member) = member
            && let Said::Message(outgoing) = self.read(wire, stanza, &member).await?
        {
            return self.send(&member, outgoing).await;
        }
        self.reject(wire, stanza, "bad-request");
        Ok(())
    }

    fn reject(&mut self, wire: &mut impl Wire, stanza: &Element, condition: &'static str) {
        let failed = messages::failed(stanza, &self.received.full, condition, None);
        self.say(wire, failed);
        self.handle(async { Outcome::Done });
    }

    /// The group and the deletion that a question of a moderator asks for (XEP-0425). `None` for other questions.
    pub(super) fn moderation(&self, iq: &Element) -> Option<(UserId, Outgoing)> {
        let id = relations::moderated(iq)?;
        let group = self.room(iq.attribute("to")?)?;
        let chat = (group.as_str(), self.identity.user.as_str());
        let about = self
            .received
            .names
            .reference(chat, Relation::Deletion, id)?;
        let deletion = Outgoing {
            id: Uuid::new_v4().to_string(),
            kind: Kind::Text,
            // Without an author, apps get the deletion from the room, also if their streams have forgotten the message.
            about: Some(Reference {
                author: String::new(),
                ..about
            }),
            ..Outgoing::default()
        };
        Some((group, deletion))
    }

    /// Sends the message for a client's stanza to a group.
    pub(super) async fn post(
        &mut self,
        stanza: &Element,
        group: &UserId,
        outgoing: Outgoing,
    ) -> Result<(), End> {
        let (envelope, response) = self.submit(group, outgoing).await?;
        self.received.groups.send(group.as_str());
        let mut stanza = stanza.clone();
        stanza.keep(|_| false);
        self.handle(async move { Outcome::Posted(envelope, stanza, response.await) });
        Ok(())
    }

    /// Takes the group's answer to a message, and returns what the client gets at once.
    pub(super) fn posted(
        &mut self,
        mut envelope: Envelope,
        stanza: &Element,
        response: &Answer,
    ) -> Vec<Element> {
        let (received, group) = (&mut self.received, envelope.to.clone());
        if let Some(rejection) = &response.error {
            received.groups.answer(&group, None, Instant::now());
            let (condition, why) = (of_rejection(rejection), Some(&*rejection.message));
            return vec![messages::failed(stanza, &received.full, condition, why)];
        }
        let place = response.place.unwrap_or_default();
        let id = stanza.attribute("id").unwrap_or_default();
        received.names.remember(&group, &envelope, place, id);
        envelope.message_ref = Some(place.into());
        received
            .groups
            .answer(&group, Some(envelope), Instant::now());
        match stanza.name() {
            "iq" => vec![messages::answer(stanza, &received.full, None)],
            _ => Vec::new(),
        }
    }

    fn change_room(&mut self, stanza: &Element, group: &UserId, change: ChangeGroupRequest) {
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let (stanza, group) = (stanza.clone(), group.clone());
        let full = self.received.full.clone();
        self.handle(async move {
            match muc::apply(&xmpp, &by, &group, change).await {
                Ok(()) => Outcome::Done,
                Err(failure) => Outcome::failed(&stanza, &full, failure),
            }
        });
    }

    /// Lets the client enter a room. Presences in a room that it has entered change nothing.
    pub(super) fn enter(&mut self, stanza: Element) {
        if stanza.child(ns::ROOM, "x").is_none() {
            return self.handle(async { Outcome::Done });
        }
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let full = self.received.full.clone();
        self.handle(async move {
            match muc::enter(&xmpp, &by, &stanza, &full).await {
                Ok((group, newest, stanzas)) => Outcome::Entered(group, newest, stanzas),
                Err(failure) => Outcome::failed(&stanza, &full, failure),
            }
        });
    }

    /// Lets the client leave a room. The user stays a member.
    pub(super) fn leave(&mut self, wire: &mut impl Wire, group: &UserId) {
        self.received.groups.leave(group.as_str());
        let (user, full) = (self.identity.user.as_str(), &self.received.full);
        let left = muc::left(&self.xmpp, group.as_str(), user, full, &[muc::OWN]);
        self.say(wire, left);
        self.handle(async { Outcome::Done });
    }

    /// Whether the client is in a room, as it asks by a ping to itself there (XEP-0410).
    pub(super) fn is_in(&self, group: &UserId) -> bool {
        self.received.groups.room(group.as_str()) == Some(Room::Entered)
    }
}
