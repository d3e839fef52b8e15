//! Handles presence, typing notifications and pubsub events.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt as _, stream};
use roost_base::ids::UserId;
use roost_client::{EphemeralEvent, Presence, Subscription, ephemeral_event};
use roost_messaging::session;
use roost_state::shard::{MESSAGE_IDS_TOPIC, PENDING_RECEIPTS_TOPIC};
use tokio::time::timeout;

use super::{Outcome, Stream, close_reason};
use crate::addressing::{self, PresenceRequest};
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::xml::Element;
use crate::{
    context, forwarded_iqs, message_translation, ns, pubsub, queue_to_stanzas,
    roster_blocklist_vcard,
};

/// Maximum number of presence stanzas buffered for an inactive client. Any more are dropped.
const HELD_PRESENCES_MAX: usize = 4096;

/// Maximum number of pubsub fetches in progress per stream. Further events are dropped.
const PUBSUB_FETCHES_MAX: usize = 64;

/// Number of users whose latest items are fetched concurrently.
const FETCH_CONCURRENCY: usize = 4;

/// Maximum time to wait for the session to attach before broadcasting the client's presence.
const ATTACH_TIMEOUT: Duration = Duration::from_secs(2);

impl Stream {
    /// Handles a presence stanza from the client.
    pub(super) async fn handle_presence(
        &mut self,
        transport: &mut impl Transport,
        stanza: Element,
    ) -> Result<(), CloseReason> {
        match addressing::parse_presence(&self.xmpp, &stanza) {
            Ok(PresenceRequest::Broadcast { is_online }) => {
                self.broadcast_presence(transport, &stanza, is_online)
                    .await?;
            }
            Ok(PresenceRequest::Subscribe(action)) => self.subscribe(stanza, action),
            Ok(PresenceRequest::Join) => self.join_room(stanza),
            Ok(PresenceRequest::Update(group)) => {
                self.update_room_presence(transport, stanza, group).await?;
            }
            Ok(PresenceRequest::Leave(group)) => self.leave_room(transport, &group),
            Err(failure) => self.reject(transport, &stanza, failure),
        }
        Ok(())
    }

    fn subscribe(&mut self, stanza: Element, action: Subscription) {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let full_jid = self.inbox.full_jid.clone();
        self.track_stanza(async move {
            let to = stanza.attribute("to").unwrap_or_default();
            match roster_blocklist_vcard::subscribe(&xmpp, &caller, to, action).await {
                Ok(()) => Outcome::Done,
                Err(failure) => Outcome::error(&stanza, &full_jid, failure),
            }
        });
    }

    /// Notifies other users that the user is online or offline.
    async fn broadcast_presence(
        &mut self,
        transport: &mut impl Transport,
        stanza: &Element,
        online: bool,
    ) -> Result<(), CloseReason> {
        let was_online = self.presence.online;
        self.is_available = false;
        self.presence = Presence::default();
        if online {
            // Requests addressed to the device fail until its session is attached. If its shard has
            // no leader, the wait times out and the stream continues without an attachment.
            let _ = timeout(ATTACH_TIMEOUT, self.attach_done.cancelled()).await;
            let priority = stanza.child(ns::CLIENT, "priority").map(Element::text);
            let priority = priority.and_then(|priority| priority.trim().parse::<i8>().ok());
            self.is_available = priority.unwrap_or_default() >= 0;
            self.presence = queue_to_stanzas::parse_presence(stanza);
            if session::is_presence_too_long(&self.presence) {
                // The client still comes online, because it would otherwise receive no messages.
                self.presence = Presence {
                    online: true,
                    ..Presence::default()
                };
                let (to, reason) = (&self.inbox.full_jid, Some("the status is too long"));
                let error = message_translation::stanza_error(stanza, to, "not-acceptable", reason);
                self.send_stanza(transport, error);
            }
            // Echo the presence to confirm that the server has received it (RFC 6121, section
            // 4.2.2).
            let full_jid = &self.inbox.full_jid;
            let echo = queue_to_stanzas::presence_stanza(&self.presence, full_jid, full_jid);
            self.send_stanza(transport, echo);
            self.request_capabilities(transport, stanza);
        }
        let result = self.client.set_presence(self.presence.clone()).await;
        result.map_err(|error| close_reason(&error))?;
        if !online || was_online {
            self.track_stanza(async { Outcome::Done });
            return Ok(());
        }
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let is_initial_presence = !std::mem::replace(&mut self.has_sent_presence, true);
        self.track_stanza(async move {
            let accounts = context::accounts(&xmpp)
                .ok()
                .filter(|_| is_initial_presence);
            let (receipts_note, ids_note) = match accounts {
                Some(accounts) => tokio::join!(
                    accounts.get_device_note(&caller, PENDING_RECEIPTS_TOPIC),
                    accounts.get_device_note(&caller, MESSAGE_IDS_TOPIC)
                ),
                None => (Ok(String::new()), Ok(String::new())),
            };
            Outcome::InitialPresence {
                subscription_requests: roster_blocklist_vcard::pending_subscription_requests(
                    &xmpp, &caller,
                )
                .await,
                receipts_note: receipts_note.unwrap_or_default(),
                ids_note: ids_note.unwrap_or_default(),
            }
        });
        Ok(())
    }

    /// Whether the client receives this event. An iq is addressed to the device, so it does not
    /// depend on the presence priority (RFC 6121, section 8.5.3.1).
    pub(super) fn accepts(&self, event: &EphemeralEvent) -> bool {
        match &event.event {
            Some(ephemeral_event::Event::Iq(iq)) => iq.is_response || self.presence.online,
            _ => self.is_available,
        }
    }

    /// Handles an ephemeral event from another user or from another of the user's devices.
    pub(super) fn handle_ephemeral_event(
        &mut self,
        transport: &mut impl Transport,
        event: EphemeralEvent,
    ) {
        let from = self.xmpp.bare_jid(&event.from);
        let device = self.xmpp.full_jid(&event.from, event.device);
        let full_jid = &*self.inbox.full_jid;
        let stanza = match event.event {
            Some(ephemeral_event::Event::Presence(presence)) => {
                let stanza = queue_to_stanzas::presence_stanza(&presence, &device, full_jid);
                return self.forward_presence(transport, stanza);
            }
            // While the client is inactive, presence stanzas are buffered and typing notifications
            // are dropped.
            Some(ephemeral_event::Event::Typing(typing)) => {
                self.held_presences.is_none().then(|| {
                    let state = if typing { "composing" } else { "paused" };
                    Element::new(ns::CLIENT, "message")
                        .with("type", "chat")
                        .with("from", from)
                        .with("to", full_jid)
                        .with_child(Element::new(ns::CHAT_STATES, state))
                })
            }
            Some(ephemeral_event::Event::Iq(iq)) => {
                let bytes_max = self.xmpp.stanza_bytes_max();
                let stanza = queue_to_stanzas::relayed_iq(&iq.stanza, &device, full_jid, bytes_max);
                if let Some(response) = stanza.as_ref().filter(|_| iq.is_response) {
                    let id = response.attribute("id").unwrap_or_default().to_owned();
                    self.forwarded_iqs
                        .take(&forwarded_iqs::Request { device, id });
                }
                stanza
            }
            Some(ephemeral_event::Event::Pubsub(pubsub_event)) => {
                if let Ok(publisher) = UserId::parse(&event.from) {
                    self.fetch_pubsub_event(publisher, pubsub_event);
                }
                None
            }
            Some(ephemeral_event::Event::GroupTyping(_)) | None => None,
        };
        if let Some(stanza) = stanza {
            self.send_stanza(transport, stanza);
        }
    }

    /// Forwards another device's presence, or buffers it while the client is inactive to avoid
    /// waking a phone.
    fn forward_presence(&mut self, transport: &mut impl Transport, presence: Element) {
        match &mut self.held_presences {
            None => self.send_stanza(transport, presence),
            Some(buffered) if buffered.len() < HELD_PRESENCES_MAX => {
                let from = presence.attribute("from").unwrap_or_default().to_owned();
                buffered.insert(from, presence);
            }
            Some(_) => {}
        }
    }

    /// Records whether the client is active (XEP-0352).
    pub(super) fn set_active(&mut self, transport: &mut impl Transport, is_active: bool) {
        if !is_active {
            self.held_presences.get_or_insert_default();
            return;
        }
        for presence in self
            .held_presences
            .take()
            .into_iter()
            .flat_map(BTreeMap::into_values)
        {
            self.send_stanza(transport, presence);
        }
    }

    /// Fetches a newly published item if the client is interested in its topic.
    fn fetch_pubsub_event(&mut self, publisher: UserId, event: roost_proto::v1::PubsubEvent) {
        let is_profile = event.topic == roost_messaging::accounts::pubsub::PROFILE_TOPIC;
        let is_relevant = is_profile || self.interests.contains(&event.topic);
        if !is_relevant
            || self.interests.is_empty()
            || self.pubsub_events.len() >= PUBSUB_FETCHES_MAX
        {
            return;
        }
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let interests = Arc::clone(&self.interests);
        let fetch = async move {
            pubsub::translate_event(&xmpp, &caller, &publisher, event, &interests).await
        };
        let events = stream::once(fetch).flat_map(stream::iter);
        self.pubsub_events.push(events.boxed());
    }

    /// Fetches the latest items published by the user and all their contacts, which the client may
    /// have missed.
    pub(super) fn fetch_all_latest_items(&mut self) {
        if self.pubsub_events.len() >= PUBSUB_FETCHES_MAX {
            return;
        }
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let interests = Arc::clone(&self.interests);
        let users = async move {
            let contacts = match context::accounts(&xmpp) {
                Ok(accounts) => accounts.list_contacts(&caller).await.unwrap_or_default(),
                Err(_) => return Vec::new(),
            };
            let subscribed = contacts
                .contacts
                .into_iter()
                .filter(|contact| contact.is_subscribed);
            let users = subscribed.map(|contact| contact.user);
            std::iter::once(caller.user.to_string())
                .chain(users)
                .collect()
        };
        let users = stream::once(users).flat_map(stream::iter);
        self.pubsub_events
            .push(self.latest_items_stream(users, interests));
    }

    /// Fetches the latest items published by these users.
    pub(super) fn fetch_latest_items(&mut self, users: Vec<String>) {
        if !self.interests.is_empty() && self.pubsub_events.len() < PUBSUB_FETCHES_MAX {
            let interests = Arc::clone(&self.interests);
            let latest = self.latest_items_stream(stream::iter(users), interests);
            self.pubsub_events.push(latest);
        }
    }

    fn latest_items_stream(
        &self,
        users: impl futures::Stream<Item = String> + Send + 'static,
        interests: Arc<[String]>,
    ) -> stream::BoxStream<'static, Element> {
        let xmpp = Arc::clone(&self.xmpp);
        let caller = self.identity.clone();
        let latest = users.map(move |user| {
            let xmpp = Arc::clone(&xmpp);
            let caller = caller.clone();
            let interests = Arc::clone(&interests);
            async move {
                match UserId::parse(&user) {
                    Ok(user) => pubsub::latest_item_events(&xmpp, &caller, &user, &interests).await,
                    Err(_) => Vec::new(),
                }
            }
        });
        let events = latest.buffer_unordered(FETCH_CONCURRENCY);
        events.flat_map(stream::iter).boxed()
    }
}
