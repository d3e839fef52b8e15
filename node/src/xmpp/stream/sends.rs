//! The client's messages to other people, and their ticks.

use std::sync::Arc;
use std::time::Duration;

use roost_client::{Code, Refusal, SendOptions, Status};

use super::{Outcome, Stream, of_client};
use crate::types::UserId;
use crate::xmpp::end::End;
use crate::xmpp::messages::{self, Outgoing, Said};
use crate::xmpp::ticks::{Message, Tick};
use crate::xmpp::wire::Wire;
use crate::xmpp::xml::Element;
use crate::xmpp::{ns, shared, uploads};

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
        let refused = match (to, stanza.attribute("type")) {
            (_, Some("error")) => None,
            (Err(condition), _) => Some(condition),
            (Ok(group), kind) if UserId::is_group(group.as_str()) => {
                return match kind {
                    Some("groupchat") => self.speak(stanza, &group).await,
                    _ => self.whisper(wire, stanza, &group).await,
                };
            }
            (Ok(_), Some("groupchat")) => Some("service-unavailable"),
            (Ok(to), _) => match messages::read(stanza) {
                Said::Message(message) => {
                    let attached =
                        uploads::attach(&self.xmpp, &self.identity, &to, stanza, message);
                    let message = attached.await;
                    return self.send(&to, message).await;
                }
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
        if let Some(condition) = refused {
            let failed = messages::failed(stanza, &self.received.full, condition, None);
            self.say(wire, failed);
        }
        self.handle(async { Outcome::Done });
        Ok(())
    }

    pub(super) async fn send(&mut self, to: &UserId, outgoing: Outgoing) -> Result<(), End> {
        let message = Message {
            to: to.to_string(),
            stanza_id: outgoing.stanza_id,
            wants_receipt: outgoing.wants_receipt,
            wants_marker: outgoing.wants_marker,
        };
        let mut options = SendOptions::default().id(outgoing.id).kind(outgoing.kind);
        if outgoing.is_call {
            options = SendOptions {
                urgent: true,
                ..options.ttl(CALL_TTL)
            };
        }
        // Does not wait for long: as many messages may be unanswered as stanzas.
        let sending = self.client.send(to.as_str(), outgoing.body, options).await;
        let answer = sending.map_err(|error| of_client(&error))?;
        self.handle(async move { Outcome::Sent(message, answer.await) });
        Ok(())
    }

    pub(super) fn failed(&self, message: &Message, condition: &'static str, why: &str) -> Element {
        let stanza = Element::new(ns::CLIENT, "message")
            .with("id", &*message.stanza_id)
            .with("to", self.xmpp.address(&message.to));
        messages::failed(&stanza, &self.received.full, condition, Some(why))
    }

    pub(super) fn ticked(&mut self, wire: &mut impl Wire, tick: Tick) {
        let Tick {
            message,
            awaited,
            answer,
            open,
        } = tick;
        if answer.status == Status::Expired {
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
        match answer.status {
            Status::Read if message.wants_marker => tell((ns::MARKERS, "displayed")),
            Status::Delivered => self.ticks.follow(message, &answer, true),
            _ => {}
        }
        if self.unacked.is_enabled() && self.unacked.last() > before {
            self.ticks.keep(self.unacked.last(), open);
        }
    }

    /// Writes down which messages wait for their ticks, if that has changed.
    pub(in crate::xmpp) fn note_ticks(&mut self) -> impl Future<Output = ()> + Send + 'static {
        let note = self.ticks.note();
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        async move {
            if let Some(note) = note
                && let Ok(accounts) = shared::accounts(&xmpp)
                && let Err(error) = accounts.set_note(&by, note).await
            {
                tracing::debug!(error = error.message, "ticks may be lost");
            }
        }
    }
}

/// The condition for the sender of a refused message (RFC 6120, section 8.3.3).
pub(super) fn of_refusal(refusal: &Refusal) -> &'static str {
    match refusal.code {
        Code::NotFound => "item-not-found",
        Code::Forbidden => "forbidden",
        Code::QueueFull | Code::SenderQuota => "resource-constraint",
        Code::TooLarge | Code::Invalid => "not-acceptable",
        _ => "service-unavailable",
    }
}
