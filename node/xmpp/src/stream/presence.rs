//! Who is online and writes, and what people publish.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use roost_base::types::UserId;
use roost_client::{EphemeralEvent, Presence, Subscription, ephemeral_event};
use roost_state::shard::{DEVICE_NAMES, DEVICE_NOTES};
use tokio::time::timeout;

use super::{Outcome, Stream, of_client};
use crate::stream_error::End;
use crate::transport::Wire;
use crate::xml::Element;
use crate::{context, inbox, ns, pubsub, roster};

/// Presences that are held for a client. Further ones are lost.
const HELD_MAX: usize = 4096;

/// News that are being read. Further ones are lost.
const NEWS_MAX: usize = 64;

/// People whose newest publications are read at the same time.
const READ_AT_ONCE: usize = 4;

/// Time limit for a client's presence to wait until its session is attached.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);

impl Stream {
    /// Takes a presence of the client: its own, or a word about who sees whose presence.
    pub(super) async fn presence(
        &mut self,
        wire: &mut impl Wire,
        stanza: Element,
    ) -> Result<(), End> {
        let (to, kind) = (stanza.attribute("to"), stanza.attribute("type"));
        if let Some(group) = to.and_then(|to| self.room(to)) {
            match kind {
                Some("unavailable") => self.leave(wire, &group),
                _ => self.enter(stanza),
            }
            return Ok(());
        }
        let step = match kind {
            Some("subscribe") => Subscription::Subscribe,
            Some("subscribed") => Subscription::Subscribed,
            Some("unsubscribe") => Subscription::Unsubscribe,
            Some("unsubscribed") => Subscription::Unsubscribed,
            None | Some("unavailable") if to.is_none() => {
                return self.show(wire, &stanza, kind.is_none()).await;
            }
            _ => {
                self.handle(async { Outcome::Done });
                return Ok(());
            }
        };
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let full = self.received.full.clone();
        self.handle(async move {
            let to = stanza.attribute("to").unwrap_or_default();
            match roster::subscribe(&xmpp, &by, to, step).await {
                Ok(()) => Outcome::Done,
                Err(failure) => Outcome::failed(&stanza, &full, failure),
            }
        });
        Ok(())
    }

    /// Shows other people that the user is there, or has left.
    async fn show(
        &mut self,
        wire: &mut impl Wire,
        stanza: &Element,
        online: bool,
    ) -> Result<(), End> {
        let was_online = self.presence.online;
        self.is_present = false;
        self.presence = Presence::default();
        if online {
            // Queries to the device fail until its session is attached. While its shard has no
            // leader, the stream continues without that.
            let _ = timeout(ATTACH_TIMEOUT, self.attaching.cancelled()).await;
            let priority = stanza.child(ns::CLIENT, "priority").map(Element::text);
            let priority = priority.and_then(|priority| priority.trim().parse::<i8>().ok());
            self.is_present = priority.unwrap_or_default() >= 0;
            self.presence = inbox::presence(stanza);
            // A client learns by its own presence that the server knows it (RFC 6121, section 4.2.2).
            let full = &self.received.full;
            let own = inbox::shown(&self.presence, full, full);
            self.say(wire, own);
            self.ask_capabilities(wire, stanza);
        }
        let shown = self.client.set_presence(self.presence.clone()).await;
        shown.map_err(|error| of_client(&error))?;
        if !online || was_online {
            self.handle(async { Outcome::Done });
            return Ok(());
        }
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        self.handle(async move {
            let accounts = context::accounts(&xmpp).ok().filter(|_| is_first);
            let (ticks, names) = match accounts {
                Some(accounts) => tokio::join!(
                    accounts.note(&by, DEVICE_NOTES),
                    accounts.note(&by, DEVICE_NAMES)
                ),
                None => (Ok(String::new()), Ok(String::new())),
            };
            Outcome::Began {
                questions: roster::open_questions(&xmpp, &by).await,
                ticks: ticks.unwrap_or_default(),
                names: names.unwrap_or_default(),
            }
        });
        Ok(())
    }

    /// Takes a signal of another person, or of another device of the user.
    pub(super) fn signal(&mut self, wire: &mut impl Wire, said: EphemeralEvent) {
        let from = self.xmpp.address(&said.from);
        let device = self.xmpp.device_address(&said.from, said.device);
        let full = &*self.received.full;
        let stanza = match said.event {
            Some(ephemeral_event::Event::Presence(presence)) => {
                let stanza = inbox::shown(&presence, &device, full);
                return self.show_other(wire, stanza);
            }
            // While the client is inactive, presences wait, and typing is left out.
            Some(ephemeral_event::Event::Typing(typing)) => self.held.is_none().then(|| {
                let state = if typing { "composing" } else { "paused" };
                Element::new(ns::CLIENT, "message")
                    .with("type", "chat")
                    .with("from", from)
                    .with("to", full)
                    .holding(Element::new(ns::CHAT_STATES, state))
            }),
            Some(ephemeral_event::Event::Iq(query)) => {
                inbox::query(&query.stanza, &device, full, self.xmpp.stanza_bytes_max())
            }
            Some(ephemeral_event::Event::Pubsub(news)) => {
                if let Ok(of) = UserId::parse(&said.from) {
                    self.read_news(of, news);
                }
                None
            }
            None => None,
        };
        if let Some(stanza) = stanza {
            self.say(wire, stanza);
        }
    }

    /// Passes on the presence of another device. It waits while the client is inactive, so that a phone need not wake up for it.
    fn show_other(&mut self, wire: &mut impl Wire, presence: Element) {
        match &mut self.held {
            None => self.say(wire, presence),
            Some(held) if held.len() < HELD_MAX => {
                let from = presence.attribute("from").unwrap_or_default().to_owned();
                held.insert(from, presence);
            }
            Some(_) => {}
        }
    }

    /// Notes whether the client is active (XEP-0352).
    pub(super) fn set_active(&mut self, wire: &mut impl Wire, is_active: bool) {
        if !is_active {
            self.held.get_or_insert_default();
            return;
        }
        for presence in self.held.take().into_iter().flat_map(BTreeMap::into_values) {
            self.say(wire, presence);
        }
    }

    /// Reads what somebody has just published, if the client wants to hear of it.
    fn read_news(&mut self, of: UserId, news: roost_proto::v1::PubsubEvent) {
        let is_profile = news.topic == roost_messaging::accounts::pubsub::PROFILE;
        let is_wanted = is_profile || self.interests.contains(&news.topic);
        if !is_wanted || self.interests.is_empty() || self.news.len() >= NEWS_MAX {
            return;
        }
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let interests = Arc::clone(&self.interests);
        let read = async move { pubsub::news(&xmpp, &by, &of, news, &interests).await };
        let events = stream::once(read).flat_map(stream::iter);
        self.news.push(events.boxed());
    }

    /// Reads the newest items that the user and all contacts have published, because the client may have missed them.
    pub(super) fn read_all_newest(&mut self) {
        if self.news.len() >= NEWS_MAX {
            return;
        }
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let interests = Arc::clone(&self.interests);
        let people = async move {
            let contacts = match context::accounts(&xmpp) {
                Ok(accounts) => accounts.list_contacts(&by).await.unwrap_or_default(),
                Err(_) => return Vec::new(),
            };
            let seen = contacts
                .contacts
                .into_iter()
                .filter(|contact| contact.is_subscribed);
            let people = seen.map(|contact| contact.user);
            std::iter::once(by.user.to_string()).chain(people).collect()
        };
        let people = stream::once(people).flat_map(stream::iter);
        self.news.push(self.newest_of(people, interests));
    }

    /// The same for these people.
    pub(super) fn read_newest(&mut self, people: Vec<String>) {
        if !self.interests.is_empty() && self.news.len() < NEWS_MAX {
            let interests = Arc::clone(&self.interests);
            let newest = self.newest_of(stream::iter(people), interests);
            self.news.push(newest);
        }
    }

    fn newest_of(
        &self,
        people: impl futures::Stream<Item = String> + Send + 'static,
        interests: Arc<[String]>,
    ) -> stream::BoxStream<'static, Element> {
        let (xmpp, by) = (Arc::clone(&self.xmpp), self.identity.clone());
        let newest = people.map(move |person| {
            let (xmpp, by) = (Arc::clone(&xmpp), by.clone());
            let interests = Arc::clone(&interests);
            async move {
                match UserId::parse(&person) {
                    Ok(person) => pubsub::newest(&xmpp, &by, &person, &interests).await,
                    Err(_) => Vec::new(),
                }
            }
        });
        let events = newest.buffer_unordered(READ_AT_ONCE);
        events.flat_map(stream::iter).boxed()
    }
}
