//! Questions of the client: to the server, and to the clients of other people.

use std::sync::Arc;

use roost_base::types::UserId;
use roost_messaging::accounts::ephemeral;
use roost_proto::v1::{XmppIq, ephemeral_event};

use super::{Outcome, Stream};
use crate::iq::{Asks, ClusterQuestion, Question};
use crate::roster::PeopleQuestion;
use crate::transport::Wire;
use crate::xml::Element;
use crate::{allowlist, iq, messages, ns, pubsub};

/// Bytes of a question to another client, or of its answer. The offer of a call takes a few thousand.
const QUERY_BYTES_MAX: usize = 16 * 1024;

/// The id of the question what the client can do.
const CAPABILITIES_ID: &str = "roost-capabilities";

impl Stream {
    pub(super) fn query(&mut self, wire: &mut impl Wire, iq: Element) {
        let kind = iq.attribute("type").unwrap_or_default();
        let is_question = ["get", "set"].contains(&kind);
        let to = iq.attribute("to").unwrap_or_default();
        if let Some(group) = self.room(to).filter(|_| to.contains('/')) {
            let is_ping = iq.child(ns::PING, "ping").is_some();
            let response = if is_ping && self.is_in(&group) {
                messages::answer(&iq, &self.received.full, None)
            } else {
                messages::failed(&iq, &self.received.full, "not-acceptable", None)
            };
            if is_question {
                self.say(wire, response);
            }
            return self.handle(async { Outcome::Done });
        }
        if let Some((user, device)) = iq.attribute("to").and_then(|to| self.device(to)) {
            return self.pass_on(iq, is_question, user, device);
        }
        if !is_question {
            let id = iq.attribute("id").unwrap_or_default();
            if !self.take_pong(id) && id == CAPABILITIES_ID {
                self.take_capabilities(&iq);
            }
            return self.handle(async { Outcome::Done });
        }
        let (own, full) = (&*self.received.own, &*self.received.full);
        let services = [self.xmpp.rooms(), self.xmpp.uploads()];
        let [rooms, uploads] = &services;
        let whom = match iq.attribute("to") {
            Some(to) if to == self.xmpp.domain() => Asks::Server(&services),
            Some(to) if to == uploads => {
                Asks::Uploads(self.xmpp.gate.context.settings().media.file_bytes_max)
            }
            Some(to) if to == rooms => Asks::Rooms,
            Some(to) if self.room(to).is_some() => Asks::Room(to),
            Some(to) if to != own && to != full => Asks::Other(to),
            _ => Asks::Account,
        };
        let asked = iq.children().next();
        let is_ping = asked.is_some_and(|asked| asked.is(ns::PING, "ping"));
        let asked = asked.and_then(|asked| iq::read(asked, kind, whom, own));
        let response = match asked {
            Some(Question::Answer(content)) => messages::answer(&iq, full, content),
            Some(Question::Carbons(on)) => {
                self.received.has_carbons = on;
                messages::answer(&iq, &self.received.full, None)
            }
            None => messages::failed(&iq, full, "service-unavailable", None),
            Some(Question::Cluster(asked)) => return self.ask_cluster(iq, asked),
        };
        if is_ping {
            self.pong(wire, response)
        } else {
            self.say(wire, response)
        }
        self.handle(async { Outcome::Done });
    }

    /// Carries out a question that the cluster answers.
    fn ask_cluster(&mut self, iq: Element, asked: ClusterQuestion) {
        self.received.sees_blocks |= asked == ClusterQuestion::People(PeopleQuestion::Blocked);
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let full = self.received.full.clone();
        self.questions += 1;
        self.handle(async move {
            let response = match iq::answer(&xmpp, &by, asked).await {
                Ok(content) => messages::answer(&iq, &full, content),
                Err((condition, why)) => messages::failed(&iq, &full, condition, Some(&why)),
            };
            Outcome::OfCluster(response)
        });
    }

    /// The group with this address.
    pub(super) fn room(&self, address: &str) -> Option<UserId> {
        let group = self.xmpp.user(address).ok();
        group.filter(|group| UserId::is_group(group.as_str()))
    }

    /// The device with this address, if it is another one.
    fn device(&self, address: &str) -> Option<(UserId, u32)> {
        let (_, resource) = address.split_once('/')?;
        if address == self.received.full {
            return None;
        }
        let user = self.xmpp.user(address).ok()?;
        Some((user, resource.parse().ok()?))
    }

    /// Passes a question or an answer on to a device (RFC 6121, section 8.5.3).
    fn pass_on(&mut self, iq: Element, is_question: bool, user: UserId, device: u32) {
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let full = self.received.full.clone();
        self.handle(async move {
            let stanza = iq.to_xml();
            let fits = stanza.len() <= QUERY_BYTES_MAX && iq.children().all(allowlist::in_query);
            let bytes = stanza.len();
            let query = ephemeral_event::Event::Iq(XmppIq {
                to_device: device,
                stanza,
                is_response: !is_question,
            });
            let passed = match xmpp.gate.sessions() {
                Ok(sessions) if fits && sessions.may_signal(&by, bytes) => {
                    let said = ephemeral::request(&by, user.to_string(), Some(query), false);
                    ephemeral::send(&sessions.router, said).await
                }
                _ => 0,
            };
            if passed == 0 && is_question {
                let failed = messages::failed(&iq, &full, "service-unavailable", None);
                Outcome::Answer(vec![failed])
            } else {
                Outcome::Done
            }
        });
    }

    /// Asks the client what it can do, if its presence says that this has changed (XEP-0115).
    pub(super) fn ask_capabilities(&mut self, wire: &mut impl Wire, presence: &Element) {
        let Some(known) = presence.child(ns::CAPABILITIES, "c") else {
            return;
        };
        let part = |name| known.attribute(name).unwrap_or_default();
        let node = format!("{}#{}", part("node"), part("ver"));
        if node == self.capabilities {
            return;
        }
        let about = Element::new(ns::DISCO_INFO, "query").with("node", &*node);
        let question = Element::new(ns::CLIENT, "iq")
            .with("type", "get")
            .with("id", CAPABILITIES_ID)
            .with("from", &*self.received.own)
            .with("to", &*self.received.full);
        self.capabilities = node;
        self.say(wire, question.holding(about));
    }

    fn take_capabilities(&mut self, response: &Element) {
        let about = response.child(ns::DISCO_INFO, "query");
        let interests = about.map(pubsub::interests).unwrap_or_default();
        let is_first = self.interests.is_empty() && !interests.is_empty();
        self.interests = interests.into();
        if is_first {
            self.read_all_newest();
        }
    }
}
