//! A device's XMPP stream after login.
//!
//! The server acknowledges a message (XEP-0198) only after the cluster has accepted it, and an
//! entry leaves the device's queue only after the client has acknowledged the stanza that carried
//! it. Neither side therefore loses a message if the connection or this node fails: the client
//! resends, and the queue redelivers.

mod ephemeral;
mod groupchat;
mod iq_routing;
mod resumption;
mod sends;
mod stream_management;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
pub(super) use resumption::ResumableStreams;
use roost_base::ids::UserId;
use roost_client::{
    AttachOptions, Client, Code, Credentials, Cursor, Error, Incoming, Options, Presence,
    SendResult, ServerError,
};
use roost_cluster::listener::Connection;
use roost_messaging::accounts::Identity;
use roost_proto::v1::{ClientFrame, Envelope, server_frame};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::context::{Failure, Xmpp, normalize_jid};
use crate::forwarded_iqs::{self, ForwardedIqs};
use crate::group_sequencer::GroupMessage;
use crate::inbound_stanza_tracker::{PENDING_STANZAS_MAX, PendingStanzas};
use crate::login::Login;
use crate::queue_to_stanzas::{ContactChange, Inbox};
use crate::receipt_tracker::{ReceiptTracker, SentMessage};
use crate::stream_error::CloseReason;
use crate::transport::Transport;
use crate::unacked::Unacked;
use crate::xml::{Element, Item};
use crate::{message_translation, ns, queue_to_stanzas};

/// Maximum number of pending cluster requests per stream. Their responses may contain avatars.
const CLUSTER_REQUESTS_MAX: usize = 8;

/// Maximum number of queue entries that may be sent to a client without being acknowledged.
const WINDOW_ENTRIES: u32 = 256;

/// Maximum number of ping responses deferred until the backlog is delivered. `PONG_DELAY` limits
/// how long they wait.
const PONGS_MAX: usize = 16;
const PONG_DELAY: Duration = Duration::from_secs(10);

/// Maximum time to wait for all pending stanzas to complete.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between the client library's pings. It is long because an in-process connection does
/// not need keepalives.
const PING_INTERVAL: Duration = Duration::from_secs(60 * 60);

/// Opens an in-process session for the device. The token is canceled once the session has attached
/// to its shard's leader or has closed.
fn connect(
    xmpp: &Xmpp,
    login: &Login,
    connection: &Connection,
) -> Result<(Client, CancellationToken), CloseReason> {
    const FRAMES: usize = 16;
    let sessions = xmpp.services.sessions();
    let sessions =
        sessions.map_err(|error| CloseReason::error("system-shutdown", error.message))?;
    let credentials = Credentials {
        user: login.identity.user.to_string(),
        device: login.identity.device,
        device_name: String::new(),
        key: login.key.clone(),
    };
    let attach_options = AttachOptions {
        window_entries: WINDOW_ENTRIES,
        ..AttachOptions::default()
    };
    let options = Options {
        user_agent: "XMPP".to_owned(),
        pending_max: PENDING_STANZAS_MAX,
        conversation_pending_max: PENDING_STANZAS_MAX,
        ping_interval: PING_INTERVAL,
        idle_timeout: 2 * PING_INTERVAL,
        ..Options::new(Vec::new(), credentials)
            .attach(attach_options)
            .watch()
    };
    let (outbound, frames) = mpsc::channel::<Box<ClientFrame>>(FRAMES);
    let inbound = sessions.spawn(
        ReceiverStream::new(frames).map(|frame| Ok(*frame)),
        connection.clone(),
    );
    let attach_done = CancellationToken::new();
    let mut guard = Some(attach_done.clone().drop_guard());
    let inbound = inbound.inspect(move |frame| {
        if matches!(frame.frame, Some(server_frame::Frame::Watching(_))) {
            drop(guard.take());
        }
    });
    let client = Client::connect_once(options, outbound, inbound);
    Ok((client.map_err(|error| close_reason(&error))?, attach_done))
}

/// Maps the error that terminated the client to the reason for closing the stream.
fn close_reason(error: &Error) -> CloseReason {
    let condition = match error {
        Error::Displaced => "conflict",
        Error::Unauthenticated(_) => "not-authorized",
        Error::SessionTerminated(ServerError { code, .. }) if *code != Code::Unavailable => {
            "policy-violation"
        }
        _ => "system-shutdown",
    };
    CloseReason::error(condition, error.to_string())
}

/// The result of handling a client's stanza.
enum Outcome {
    /// No further action is needed.
    Done,
    /// The cluster's response to a direct message.
    Sent(Envelope, SentMessage, Result<SendResult, Error>),
    /// Stanzas to send to the client.
    Respond(Vec<Element>),
    /// The response to a request that counts toward [`CLUSTER_REQUESTS_MAX`].
    ClusterResponse(Vec<Element>),
    /// An iq request could not be forwarded to its device.
    NotForwarded(forwarded_iqs::Request),
    /// The cluster's response to a group message, which is echoed to the client. The element is the
    /// client's stanza without its children.
    SentToGroup(Envelope, Element, Result<SendResult, Error>),
    /// The client has joined this group's room. Also holds the seq of the group's newest message
    /// and the stanzas to send.
    Joined(UserId, u64, Vec<Element>),
    /// The client has come online. It is sent the pending subscription requests, and the stream
    /// restores its state from the device notes that the previous stream saved.
    InitialPresence {
        subscription_requests: Vec<Element>,
        receipts_note: String,
        ids_note: String,
    },
}

impl Outcome {
    /// Responds to `stanza` with an error addressed to `to`.
    fn error(stanza: &Element, to: &str, (condition, reason): Failure) -> Self {
        Self::Respond(vec![message_translation::stanza_error(
            stanza,
            to,
            condition,
            Some(&reason),
        )])
    }
}

/// The state that allows the client to resume the stream.
struct Resumption {
    id: String,
    /// Canceled when the client requests resumption.
    resume_requested: CancellationToken,
}

pub(super) struct Stream {
    xmpp: Arc<Xmpp>,
    /// The node's resumable streams.
    resumable: Arc<ResumableStreams>,
    client: Arc<Client>,
    /// Canceled once ephemeral events can reach the session.
    attach_done: CancellationToken,
    identity: Identity,
    inbox: Inbox,
    /// The presence that other users see.
    presence: Presence,
    /// Whether the client currently accepts messages.
    is_available: bool,
    /// Whether the client has sent its initial presence on this stream.
    has_sent_presence: bool,
    /// Cursor of the newest entry that was in the queue when the stream opened.
    backlog_end: Cursor,
    last_received: Cursor,
    /// Ping responses deferred until the entries up to `backlog_end` have arrived or
    /// `pong_deadline` has passed.
    deferred_pongs: Vec<Element>,
    pong_deadline: Option<Instant>,
    /// Presence stanzas buffered while the client is inactive (XEP-0352). Only the latest from each
    /// device is kept.
    held_presences: Option<BTreeMap<String, Element>>,
    /// The client's advertised capabilities (XEP-0115), which determine the topics in `interests`.
    capabilities: String,
    interests: Arc<[String]>,
    /// Pubsub events that are being fetched for the client.
    pubsub_events: SelectAll<BoxStream<'static, Element>>,
    pending: PendingStanzas<Outcome>,
    /// Number of pending stanzas that are cluster requests.
    cluster_requests: usize,
    forwarded_iqs: ForwardedIqs,
    receipts: ReceiptTracker,
    unacked: Unacked,
    resumption: Option<Resumption>,
    last_read_at: Instant,
    /// Time at which the outstanding ack request was sent, or `None` once the client has responded.
    ack_requested_at: Option<Instant>,
    /// Stanza bytes sent since the last ack request. `bytes_before_request` counts the bytes sent
    /// before that request.
    bytes_since_request: usize,
    bytes_before_request: usize,
}

impl Stream {
    /// Opens the stream for a client that has logged in.
    pub(super) fn open(
        xmpp: &Arc<Xmpp>,
        resumable: &Arc<ResumableStreams>,
        login: Login,
        connection: &Connection,
    ) -> Result<Box<Self>, CloseReason> {
        let (client, attach_done) = connect(xmpp, &login, connection)?;
        let client = Arc::new(client);
        Ok(Box::new(Self {
            inbox: Inbox::new(Arc::clone(xmpp), &login.identity, login.cursor),
            xmpp: Arc::clone(xmpp),
            resumable: Arc::clone(resumable),
            identity: login.identity,
            presence: Presence::default(),
            is_available: false,
            has_sent_presence: false,
            backlog_end: login.newest_cursor,
            last_received: login.cursor,
            deferred_pongs: Vec::new(),
            pong_deadline: None,
            held_presences: None,
            capabilities: String::new(),
            interests: Arc::default(),
            pubsub_events: SelectAll::new(),
            pending: PendingStanzas::new(),
            cluster_requests: 0,
            forwarded_iqs: ForwardedIqs::default(),
            receipts: ReceiptTracker::new(Arc::clone(&client)),
            client,
            attach_done,
            unacked: Unacked::default(),
            resumption: None,
            last_read_at: Instant::now(),
            ack_requested_at: None,
            bytes_since_request: 0,
            bytes_before_request: 0,
        }))
    }

    /// Serves a connection until it closes.
    pub(super) async fn serve(&mut self, transport: &mut impl Transport) -> CloseReason {
        let client = Arc::clone(&self.client);
        let mut entries = client.entries();
        let mut receipts = client.receipts();
        let mut ephemeral_events = client.ephemeral_events();
        let mut ended = pin!(client.ended());
        loop {
            if let Err(reason) = self.deliver_due(transport).await {
                return reason;
            }
            // When the stream is out of capacity, only an ack from the client lets this loop
            // continue.
            if (self.unacked.should_request_ack() || !self.has_capacity(transport))
                && self.ack_requested_at.is_none()
            {
                self.request_ack(transport);
            }
            let has_capacity = self.has_capacity(transport);
            let should_read =
                self.pending.has_capacity() && self.cluster_requests < CLUSTER_REQUESTS_MAX;
            let deadline = self.next_deadline(has_capacity);
            let resumption = self.resumption.as_ref();
            let resume_requested = resumption.map(|resumption| resumption.resume_requested.clone());
            tokio::select! {
                item = transport.next(should_read) => {
                    self.last_read_at = Instant::now();
                    let result = match item {
                        Ok(Item::Element(element)) => self.handle_element(transport, element).await,
                        Ok(Item::TooLarge(stanza)) => {
                            self.reject_oversized(transport, &stanza);
                            Ok(())
                        }
                        Ok(Item::End) => Err(CloseReason::Closed),
                        Ok(Item::Header(_)) => {
                            Err(CloseReason::error("not-well-formed", "unexpected stream header"))
                        }
                        Err(read_error) => Err(read_error.into()),
                    };
                    if let Err(reason) = result {
                        return reason;
                    }
                }
                Some(completed) = self.pending.next() => {
                    if let Err(reason) = self.process_completed(transport, completed) {
                        return reason;
                    }
                }
                Some(update) = self.receipts.next() => self.handle_status_update(transport, update),
                // Wait until the id mappings are restored, because an entry may refer to a message
                // from a previous stream.
                Some(incoming) = entries.next(), if has_capacity
                    && self.is_available
                    && self.inbox.message_ids.is_note_loaded() =>
                {
                    self.last_received = incoming.cursor();
                    self.unacked.record_entry(self.last_received);
                    if let Some(incoming) = self.inbox.groups.push(incoming, Instant::now())
                        && let Err(reason) = self.deliver(transport, &incoming).await
                    {
                        return reason;
                    }
                }
                Some(ephemeral) = ephemeral_events.next() => {
                    if self.accepts(&ephemeral) && self.has_ephemeral_capacity(transport) {
                        self.handle_ephemeral_event(transport, ephemeral);
                    }
                }
                Some(event) = self.pubsub_events.next(), if has_capacity => {
                    let event = event.with("to", &*self.inbox.full_jid);
                    self.send_stanza(transport, event);
                }
                Some(receipt) = receipts.next() => {
                    if let Ok(receipt) = receipt {
                        self.client.ack_receipts(receipt.revision);
                    }
                }
                error = &mut ended => return close_reason(&error),
                // The client has abandoned this connection.
                () = cancelled(resume_requested.as_ref()) => return CloseReason::ConnectionLost,
                () = sleep_until(deadline) => if let Err(reason) = self.handle_deadline(transport) {
                    return reason;
                },
            }
        }
    }

    /// Retains the stream for resumption after its connection is lost, or closes it if it is not
    /// resumable. Runs in a separate task, so that the connection's permit is released immediately.
    pub(super) fn detach(mut self: Box<Self>) {
        tokio::spawn(self.save_device_state());
        let resumable = Arc::clone(&self.resumable);
        let resumption = self.resumption.as_ref();
        let resumption = resumption.filter(|_| self.unacked.can_resume());
        let id = resumption.map(|resumption| resumption.id.clone());
        tokio::spawn(async move {
            match id {
                Some(id) => resumable.park(&id, self).await,
                None => self.close().await,
            }
        });
    }

    /// Waits for the client's pending stanzas to complete. Any that take longer than
    /// [`DRAIN_TIMEOUT`] remain pending.
    pub(super) async fn drain_pending(
        &mut self,
        transport: &mut impl Transport,
    ) -> Result<(), CloseReason> {
        let drain = async {
            while let Some(completed) = self.pending.next().await {
                self.process_completed(transport, completed)?;
            }
            Ok(())
        };
        timeout(DRAIN_TIMEOUT, drain).await.unwrap_or(Ok(()))
    }

    /// Closes the device's session. The client's acknowledgments are still committed.
    pub(super) async fn close(self: Box<Self>) {
        if let Some(resumption) = &self.resumption {
            self.resumable.unregister(&resumption.id);
        }
        let client = Arc::clone(&self.client);
        // Drop the stream first, because its fields hold other references to the client.
        drop(self);
        if let Some(client) = Arc::into_inner(client) {
            client.close().await;
        }
    }

    /// Sends a stanza and counts it for stream management. Elements that are not stanzas are not
    /// counted, and are written to the transport directly.
    fn send_stanza(&mut self, transport: &mut impl Transport, stanza: Element) {
        self.bytes_since_request += transport.write_element(&stanza);
        self.unacked.sent(stanza);
    }

    async fn handle_element(
        &mut self,
        transport: &mut impl Transport,
        mut element: Element,
    ) -> Result<(), CloseReason> {
        element.map_attribute("to", normalize_jid);
        match (element.namespace(), element.name()) {
            // An error is never answered (RFC 6120, section 8.3.1).
            (ns::CLIENT, "message" | "presence") if element.attribute("type") == Some("error") => {
                self.track_stanza(async { Outcome::Done });
                Ok(())
            }
            (ns::CLIENT, "message") => self.handle_message(transport, &element).await,
            (ns::CLIENT, "iq") => match self.parse_moderation(&element) {
                Some((group, deletion)) => self.send_to_group(&element, &group, deletion).await,
                None => {
                    self.handle_iq(transport, element);
                    Ok(())
                }
            },
            (ns::CLIENT, "presence") => self.handle_presence(transport, element).await,
            (ns::STREAM_MANAGEMENT, name) => {
                self.handle_stream_management(transport, name, &element)
            }
            (ns::CLIENT_STATE, state) => {
                self.set_active(transport, state == "active");
                Ok(())
            }
            _ => {
                let reason = "a stanza must be a message, presence or iq";
                Err(CloseReason::error("unsupported-stanza-type", reason))
            }
        }
    }

    /// Responds to a stanza with an error, and counts it as handled.
    fn reject(&mut self, transport: &mut impl Transport, stanza: &Element, failure: Failure) {
        let (condition, reason) = failure;
        let full_jid = &self.inbox.full_jid;
        let error = message_translation::stanza_error(stanza, full_jid, condition, Some(&reason));
        self.send_stanza(transport, error);
        self.track_stanza(async { Outcome::Done });
    }

    /// Rejects a stanza that is too large to parse. The client stays connected.
    fn reject_oversized(&mut self, transport: &mut impl Transport, stanza: &Element) {
        if stanza.namespace() != ns::CLIENT {
            return;
        }
        if matches!(stanza.attribute("type"), Some("error" | "result")) {
            return self.track_stanza(async { Outcome::Done });
        }
        let bytes_max = self.xmpp.stanza_bytes_max();
        let reason = format!("stanza exceeds the limit of {bytes_max} bytes");
        self.reject(transport, stanza, ("not-acceptable", reason));
    }

    /// Tracks a stanza, which is counted as handled once it and all earlier stanzas have completed.
    fn track_stanza(&mut self, outcome: impl Future<Output = Outcome> + Send + 'static) {
        self.pending.push(outcome);
    }

    /// Processes all completed stanzas and sends an unsolicited ack, because the client shows a
    /// message's first tick when it receives the ack.
    fn process_completed(
        &mut self,
        transport: &mut impl Transport,
        first: (u64, Outcome),
    ) -> Result<(), CloseReason> {
        let mut next = Some(first);
        let mut result = Ok(());
        while let Some(completed) = next {
            result = self.apply_outcome(transport, completed);
            next = match result {
                Ok(()) => self.pending.next().now_or_never().flatten(),
                Err(_) => None,
            };
        }
        if self.unacked.is_enabled() {
            self.send_ack(transport);
        }
        result
    }

    /// Applies a stanza's outcome. If the cluster did not respond to a message, fails without
    /// counting the stanza as handled. No later stanza may be counted after that either.
    fn apply_outcome(
        &mut self,
        transport: &mut impl Transport,
        (number, outcome): (u64, Outcome),
    ) -> Result<(), CloseReason> {
        let responses = match outcome {
            Outcome::Sent(_, _, Err(error)) | Outcome::SentToGroup(_, _, Err(error)) => {
                return Err(close_reason(&error));
            }
            Outcome::Sent(envelope, message, Ok(response)) => {
                self.handle_send_response(&envelope, message, &response)
            }
            Outcome::SentToGroup(envelope, stanza, Ok(response)) => {
                self.handle_group_response(envelope, &stanza, &response)
            }
            Outcome::Joined(group, newest_seq, stanzas) => {
                self.inbox.groups.join(group.as_str(), newest_seq);
                stanzas
            }
            Outcome::Respond(stanzas) => stanzas,
            Outcome::ClusterResponse(stanzas) => {
                self.cluster_requests -= 1;
                stanzas
            }
            Outcome::NotForwarded(request) => {
                let request = self.forwarded_iqs.take(&request);
                Vec::from_iter(request.map(|it| self.device_error(it, "service-unavailable")))
            }
            Outcome::InitialPresence {
                subscription_requests,
                receipts_note,
                ids_note,
            } => {
                self.receipts.load_note(&receipts_note);
                self.inbox.message_ids.load_note(&ids_note);
                subscription_requests
            }
            Outcome::Done => Vec::new(),
        };
        self.pending.mark_handled(number);
        for response in responses {
            self.send_stanza(transport, response);
        }
        Ok(())
    }

    /// Whether some of the entries that were already queued when the stream opened have yet to
    /// arrive.
    fn has_backlog(&self) -> bool {
        self.is_available && self.last_received < self.backlog_end
    }

    /// Responds to a ping once the backlog has been delivered. Some apps treat any call that
    /// arrives after the first ping response as a new call.
    fn send_pong(&mut self, transport: &mut impl Transport, response: Element) {
        if self.has_backlog() && self.deferred_pongs.len() < PONGS_MAX {
            let deadline = Instant::now() + PONG_DELAY;
            self.pong_deadline.get_or_insert(deadline);
            return self.deferred_pongs.push(response);
        }
        self.send_stanza(transport, response);
    }

    /// Delivers the deferred stanzas that are now due.
    async fn deliver_due(&mut self, transport: &mut impl Transport) -> Result<(), CloseReason> {
        let now = Instant::now();
        while self.has_capacity(transport)
            && let Some(message) = self.inbox.groups.pop_ready(now, self.has_backlog())
        {
            match message {
                GroupMessage::Entry(incoming) => self.deliver(transport, &incoming).await?,
                GroupMessage::Own(envelope) => {
                    if let Some(stanza) = self.inbox.own_group_message(&envelope) {
                        self.send_stanza(transport, stanza);
                    }
                }
            }
        }
        while let Some(request) = self.forwarded_iqs.pop_expired(now) {
            let error = self.device_error(request, "remote-server-timeout");
            self.send_stanza(transport, error);
        }
        let is_expired = self.pong_deadline.is_some_and(|deadline| deadline <= now);
        if is_expired || !self.has_backlog() {
            self.pong_deadline = None;
            for response in std::mem::take(&mut self.deferred_pongs) {
                self.send_stanza(transport, response);
            }
        }
        Ok(())
    }

    async fn deliver(
        &mut self,
        transport: &mut impl Transport,
        incoming: &Incoming,
    ) -> Result<(), CloseReason> {
        let stanzas = self.inbox.entry_stanzas(incoming);
        let has_stanza = !stanzas.is_empty();
        for stanza in stanzas {
            self.send_stanza(transport, stanza);
        }
        self.unacked.record_delivered(incoming.cursor(), has_stanza);
        // An entry that did not produce a stanza can sometimes be acknowledged without waiting for
        // the client.
        if let Some(cursor) = self.unacked.ack(0) {
            self.client.ack(cursor);
        }
        let (user, presence) = match queue_to_stanzas::contact_change(incoming) {
            Some(ContactChange::Subscribed(contact)) => {
                self.fetch_latest_items(vec![contact.clone()]);
                (contact, self.presence.clone())
            }
            Some(ContactChange::Blocked(user, true)) => (user, Presence::default()),
            Some(ContactChange::Blocked(user, false)) => (user, self.presence.clone()),
            None => return Ok(()),
        };
        let result = self.client.probe_presence(user, presence).await;
        result.map_err(|error| close_reason(&error))
    }
}

/// Waits until the token is canceled, or forever if there is none.
async fn cancelled(token: Option<&CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}
