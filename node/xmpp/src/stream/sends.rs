//! The client's messages to other people, and their ticks.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join;
use roost_base::types::UserId;
use roost_client::{Answer, Code, SendHandle, SendOptions, ServerError, Status};
use roost_proto::v1::Envelope;
use roost_state::shard::{DEVICE_NAMES, DEVICE_NOTES};

use super::{Outcome, Stream, of_client};
use crate::messages::{Outgoing, Said};
use crate::receipts::{Message, Tick};
use crate::stream_error::End;
use crate::transport::Wire;
use crate::xml::Element;
use crate::{context, http_upload, messages, ns, relations};

/// How long a call waits for a device. A caller hardly waits longer, and an app would ring for it however late it comes.
const CALL_TTL: Duration = Duration::from_secs(2 * 60);

impl Stream {
    pub(super) async fn message(
        &mut self,
        wire: &mut impl Wire,
        stanza: &Element,
    ) -> Result<(), End> {
        let to = match stanza.attribute("to") {
            Some(to) => self.xmpp.user(to),
            None => Ok(self.identity.user.clone()),
        };
        let rejected = match (to, stanza.attribute("type")) {
            (_, Some("error")) => None,
            (Err(condition), _) => Some(condition),
            (Ok(group), kind) if UserId::is_group(group.as_str()) => {
                return match kind {
                    Some("groupchat") => self.speak(wire, stanza, &group).await,
                    _ => self.whisper(wire, stanza, &group).await,
                };
            }
            (Ok(_), Some("groupchat")) => Some("service-unavailable"),
            (Ok(to), _) => match self.read(wire, stanza, &to).await? {
                Said::Message(message) => return self.send(&to, message).await,
                Said::Displayed(id) => {
                    let (source, up_to) = self.received.place(to.as_str(), &id);
                    self.ticks.mark_read(source, up_to);
                    None
                }
                Said::Typing(typing) => {
                    let told = self.client.set_typing(to.as_str(), typing).await;
                    told.map_err(|error| of_client(&error))?;
                    None
                }
                Said::Nothing => None,
            },
        };
        if let Some(condition) = rejected {
            let failed = messages::failed(stanza, &self.received.full, condition, None);
            self.say(wire, failed);
        }
        self.handle(async { Outcome::Done });
        Ok(())
    }

    /// Reads a message to a user or group, with the earlier message that it names and the file that it links to.
    pub(super) async fn read(
        &mut self,
        wire: &mut impl Wire,
        stanza: &Element,
        to: &UserId,
    ) -> Result<Said, End> {
        let named = relations::named(stanza);
        let about = |stream: &Self| {
            let (relation, id) = named?;
            let chat = (to.as_str(), stream.identity.user.as_str());
            stream.received.names.reference(chat, relation, id)
        };
        if named.is_some() && about(self).is_none() {
            // The earlier message may be on its way, and gets its place with the cluster's answer.
            self.handle_rest(wire).await?;
        }
        Ok(match messages::read(stanza, about(self)) {
            Said::Message(message) => Said::Message(
                http_upload::attach(&self.xmpp, &self.identity, to, stanza, message).await,
            ),
            said => said,
        })
    }

    pub(super) async fn send(&mut self, to: &UserId, outgoing: Outgoing) -> Result<(), End> {
        let message = Message {
            to: to.to_string(),
            stanza_id: outgoing.stanza_id.clone(),
            wants_receipt: outgoing.wants_receipt,
            wants_marker: outgoing.wants_marker,
        };
        let (envelope, response) = self.submit(to, outgoing).await?;
        self.handle(async move { Outcome::Sent(envelope, message, response.await) });
        Ok(())
    }

    /// Gives a message to the device's session. Returns it as the user's other devices get it, but without its place.
    pub(super) async fn submit(
        &mut self,
        to: &UserId,
        outgoing: Outgoing,
    ) -> Result<(Envelope, SendHandle), End> {
        let is_call = outgoing.is_call && !UserId::is_group(to.as_str());
        let options = SendOptions {
            urgent: is_call,
            ttl: is_call.then_some(CALL_TTL),
            about: outgoing.about.clone(),
            ..SendOptions::default().id(&*outgoing.id).kind(outgoing.kind)
        };
        let envelope = Envelope {
            id: outgoing.id,
            from: self.identity.user.to_string(),
            device: self.identity.device,
            kind: outgoing.kind.into(),
            body: outgoing.body.into(),
            sent_at_ms: (self.xmpp.gate.context.wall)(),
            to: to.to_string(),
            relates_to: outgoing.about.map(Box::new),
            ..Envelope::default()
        };
        // Does not wait for long: as many messages may be unanswered as stanzas.
        let sending = self
            .client
            .send(to.as_str(), envelope.body.clone(), options);
        let response = sending.await.map_err(|error| of_client(&error))?;
        Ok((envelope, response))
    }

    /// Takes the cluster's answer to a message to a user, and returns what the client gets.
    pub(super) fn sent(
        &mut self,
        envelope: &Envelope,
        message: Message,
        response: &Answer,
    ) -> Vec<Element> {
        if let Some(rejection) = &response.error {
            return vec![self.failed(&message, of_rejection(rejection), &rejection.message)];
        }
        let (names, place) = (&mut self.received.names, response.place.unwrap_or_default());
        names.remember(&message.to, envelope, place, &message.stanza_id);
        self.ticks.follow(message, response, false);
        Vec::new()
    }

    fn failed(&self, message: &Message, condition: &'static str, why: &str) -> Element {
        let stanza = Element::new(ns::CLIENT, "message")
            .with("id", &*message.stanza_id)
            .with("to", self.xmpp.address(&message.to));
        messages::failed(&stanza, &self.received.full, condition, Some(why))
    }

    pub(super) fn ticked(&mut self, wire: &mut impl Wire, tick: Tick) {
        let Tick {
            message,
            awaited,
            answer: response,
            open,
        } = tick;
        if response.status == Status::Expired {
            let why = "the message has expired before it was delivered";
            let failed = self.failed(&message, "remote-server-timeout", why);
            return self.say(wire, failed);
        }
        let before = self.unacked.last();
        let from = self.xmpp.address(&message.to);
        let mut tell = |element| {
            let addresses = (&*from, &*self.received.full);
            let tick = messages::tick(element, &message.stanza_id, addresses);
            self.say(wire, tick);
        };
        if awaited == Status::Delivered && message.wants_receipt {
            tell((ns::RECEIPTS, "received"));
        }
        match response.status {
            Status::Read if message.wants_marker => tell((ns::MARKERS, "displayed")),
            Status::Delivered => self.ticks.follow(message, &response, true),
            _ => {}
        }
        if self.unacked.is_enabled() && self.unacked.last() > before {
            self.ticks.keep(self.unacked.last(), open);
        }
    }

    /// Writes down for the device's next stream which messages wait for their ticks, and the names of the newest ones.
    pub(crate) fn write_notes(&mut self) -> impl Future<Output = ()> + Send + use<> {
        let (ticks, names) = (self.ticks.note(), self.received.names.note());
        let ticks = self.write_note(DEVICE_NOTES, ticks);
        join(ticks, self.write_note(DEVICE_NAMES, names)).map(drop)
    }

    /// Replaces the device's note of a topic. `None`: it has not changed.
    pub(super) fn write_note(
        &self,
        topic: &'static str,
        note: Option<String>,
    ) -> impl Future<Output = ()> + Send + use<> {
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        async move {
            if let Some(note) = note
                && let Ok(accounts) = context::accounts(&xmpp)
                && let Err(error) = accounts.set_note(&by, topic, note).await
            {
                tracing::debug!(topic, error = error.message, "a note is lost");
            }
        }
    }
}

/// The condition for the sender of a rejected message (RFC 6120, section 8.3.3).
pub(super) fn of_rejection(rejection: &ServerError) -> &'static str {
    match rejection.code {
        Code::NotFound => "item-not-found",
        Code::Forbidden => "forbidden",
        Code::QueueFull | Code::SenderQuota => "resource-constraint",
        Code::TooLarge | Code::Invalid => "not-acceptable",
        _ => "service-unavailable",
    }
}
