//! Messages to groups, and the client's presence in their rooms (XEP-0045).

use std::sync::Arc;

use roost_client::SendOptions;
use roost_proto::accounts::ChangeGroupRequest;
use roost_proto::v1::Envelope;

use super::{Outcome, Stream, of_client};
use crate::types::UserId;
use crate::xmpp::end::End;
use crate::xmpp::groups::Room;
use crate::xmpp::messages::{self, Outgoing, Said};
use crate::xmpp::ticks::Message;
use crate::xmpp::wire::Wire;
use crate::xmpp::xml::Element;
use crate::xmpp::{ns, rooms, shared, uploads};

impl Stream {
    /// Takes a message to the room itself.
    pub(super) async fn speak(&mut self, stanza: &Element, group: &UserId) -> Result<(), End> {
        let has_body = stanza.child(ns::CLIENT, "body").is_some();
        if let Some(subject) = stanza.child(ns::CLIENT, "subject").filter(|_| !has_body) {
            let change = ChangeGroupRequest {
                name: subject.text(),
                ..ChangeGroupRequest::default()
            };
            self.change_room(stanza, group, change);
            return Ok(());
        }
        match messages::read(stanza) {
            Said::Message(outgoing) => {
                let attached = uploads::attach(&self.xmpp, &self.identity, group, stanza, outgoing);
                let outgoing = attached.await;
                return self.post(group, outgoing).await;
            }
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
                Err(condition) => self.refuse(wire, stanza, condition),
            }
            return Ok(());
        }
        let member = stanza.attribute("to").and_then(|to| to.split_once('/'));
        let member = member.and_then(|(_, nickname)| shared::member(nickname));
        if let (Some(member), Said::Message(outgoing)) = (member, messages::read(stanza)) {
            return self.send(&member, outgoing).await;
        }
        self.refuse(wire, stanza, "bad-request");
        Ok(())
    }

    fn refuse(&mut self, wire: &mut impl Wire, stanza: &Element, condition: &'static str) {
        let failed = messages::failed(stanza, &self.received.full, condition, None);
        self.say(wire, failed);
        self.handle(async { Outcome::Done });
    }

    async fn post(&mut self, group: &UserId, outgoing: Outgoing) -> Result<(), End> {
        let options = SendOptions::default()
            .id(outgoing.id.clone())
            .kind(outgoing.kind);
        let sending = self
            .client
            .send(group.as_str(), outgoing.body.clone(), options)
            .await;
        let answer = sending.map_err(|error| of_client(&error))?;
        self.received.groups.send(group.as_str());
        let message = Message {
            to: group.to_string(),
            stanza_id: outgoing.stanza_id,
            wants_receipt: false,
            wants_marker: false,
        };
        let posted = Envelope {
            id: outgoing.id,
            from: self.identity.user.to_string(),
            device: self.identity.device,
            kind: outgoing.kind.into(),
            body: outgoing.body.into(),
            sent_at_ms: (self.xmpp.gate.context.wall)(),
            to: group.to_string(),
            ..Envelope::default()
        };
        self.handle(async move { Outcome::Posted(posted, message, answer.await) });
        Ok(())
    }

    fn change_room(&mut self, stanza: &Element, group: &UserId, change: ChangeGroupRequest) {
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let (stanza, group) = (stanza.clone(), group.clone());
        let full = self.received.full.clone();
        self.handle(async move {
            match rooms::apply(&xmpp, &by, &group, change).await {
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
            match rooms::enter(&xmpp, &by, &stanza, &full).await {
                Ok((group, newest, stanzas)) => Outcome::Entered(group, newest, stanzas),
                Err(failure) => Outcome::failed(&stanza, &full, failure),
            }
        });
    }

    /// Lets the client leave a room. The user stays a member.
    pub(super) fn leave(&mut self, wire: &mut impl Wire, group: &UserId) {
        self.received.groups.leave(group.as_str());
        let (user, full) = (self.identity.user.as_str(), &self.received.full);
        let left = rooms::left(&self.xmpp, group.as_str(), user, full, &[rooms::OWN]);
        self.say(wire, left);
        self.handle(async { Outcome::Done });
    }

    /// Whether the client is in a room, as it asks by a ping to itself there (XEP-0410).
    pub(super) fn is_in(&self, group: &UserId) -> bool {
        self.received.groups.room(group.as_str()) == Some(Room::Entered)
    }
}
