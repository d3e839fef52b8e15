//! A device's stream after its login.
//!
//! An acknowledgement of the server (XEP-0198) covers a message only after the cluster has accepted it. An entry leaves the
//! device's queue only after the client has acknowledged the stanza that held it. So neither side loses a message when the
//! connection or this node dies: the client sends again, and the queue delivers again.

mod groupchat;
mod iq_routing;
mod presence;
mod resumption;
mod sends;
mod stream_management;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{BoxStream, SelectAll};
use futures::{FutureExt as _, StreamExt as _};
pub(super) use resumption::Resumable;
use roost_base::types::UserId;
use roost_client::{
    Answer, AttachOptions, Client, Code, Credentials, Cursor, Error, Incoming, Options, Presence,
    ServerError,
};
use roost_cluster::listener::Connection;
use roost_messaging::accounts::Identity;
use roost_proto::v1::{ClientFrame, Envelope, server_frame};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use crate::context::{Failure, Xmpp, normal};
use crate::group_messages::Due;
use crate::inbox::{Change, Received};
use crate::login::Login;
use crate::pending_stanzas::{OPEN_MAX, Stanzas};
use crate::receipts::{Message, Ticks};
use crate::stream_error::End;
use crate::transport::Wire;
use crate::unacked::Unacked;
use crate::xml::{Element, Item};
use crate::{inbox, messages, ns};

/// Questions to the cluster that wait for their answers, which may hold pictures.
const QUESTIONS_MAX: usize = 8;

/// Entries that the client may have unacknowledged.
const WINDOW_ENTRIES: u32 = 256;

/// Answers to pings that wait for the entries before them, and how long they wait.
const PONGS_MAX: usize = 16;
const PONG_WITHIN: Duration = Duration::from_secs(10);

/// Time limit for open stanzas when the stream waits for all of them.
const REST_WITHIN: Duration = Duration::from_secs(5);

/// The client library's own pings are not needed within a process.
const PING_AFTER: Duration = Duration::from_secs(60 * 60);

/// Begins the device's session within this process. The token is cancelled once the session is
/// attached to its shard's leader, or has ended.
fn connect(
    xmpp: &Xmpp,
    login: &Login,
    connection: &Connection,
) -> Result<(Client, CancellationToken), End> {
    const FRAMES: usize = 16;
    let sessions = xmpp.gate.sessions();
    let sessions = sessions.map_err(|error| End::error("system-shutdown", error.message))?;
    let credentials = Credentials {
        user: login.identity.user.to_string(),
        device: login.identity.device,
        device_name: String::new(),
        key: login.key.clone(),
    };
    let attach = AttachOptions {
        window_entries: WINDOW_ENTRIES,
        ..AttachOptions::default()
    };
    let options = Options {
        software: "XMPP".to_owned(),
        pending_max: OPEN_MAX,
        conversation_pending_max: OPEN_MAX,
        ping_after: PING_AFTER,
        silence_max: 2 * PING_AFTER,
        ..Options::new(Vec::new(), credentials).attach(attach).watch()
    };
    let (outbound, frames) = mpsc::channel::<Box<ClientFrame>>(FRAMES);
    let inbound = sessions.spawn(
        ReceiverStream::new(frames).map(|frame| Ok(*frame)),
        connection.clone(),
    );
    let attaching = CancellationToken::new();
    let mut guard = Some(attaching.clone().drop_guard());
    let inbound = inbound.inspect(move |frame| {
        if matches!(frame.frame, Some(server_frame::Frame::Watching(_))) {
            drop(guard.take());
        }
    });
    let client = Client::connect_once(options, outbound, inbound);
    Ok((client.map_err(|error| of_client(&error))?, attaching))
}

/// Why the stream of an ended client ends.
fn of_client(error: &Error) -> End {
    let condition = match error {
        Error::Displaced => "conflict",
        Error::Unauthenticated(_) => "not-authorized",
        Error::Ended(ServerError { code, .. }) if *code != Code::Unavailable => "policy-violation",
        _ => "system-shutdown",
    };
    End::error(condition, error.to_string())
}

/// What became of a stanza from the client.
enum Outcome {
    /// Nothing more is to do.
    Done,
    /// The cluster's answer to a message.
    Sent(Envelope, Message, Result<Answer, Error>),
    /// The client gets these stanzas.
    Answer(Vec<Element>),
    /// The cluster's answer to a question.
    OfCluster(Element),
    /// The cluster's answer to a message to a group, which the client gets back. The element is the client's stanza, without content.
    Posted(Envelope, Element, Result<Answer, Error>),
    /// The client has entered the room of this group, whose newest message had this place, and gets these stanzas.
    Entered(UserId, u64, Vec<Element>),
    /// The client is here: it gets the open questions of other people, and the stream goes on with the notes of the last one.
    Began {
        questions: Vec<Element>,
        ticks: String,
        names: String,
    },
}

impl Outcome {
    /// The client at the address `to` gets an error for its stanza.
    fn failed(stanza: &Element, to: &str, (condition, why): Failure) -> Self {
        Self::Answer(vec![messages::failed(stanza, to, condition, Some(&why))])
    }
}

/// How the client can resume the stream.
struct Resumption {
    id: String,
    /// Cancelled when the client does so.
    wanted: CancellationToken,
}

pub(super) struct Stream {
    xmpp: Arc<Xmpp>,
    /// The node's streams that can be resumed.
    resumable: Arc<Resumable>,
    client: Arc<Client>,
    /// Cancelled once signals can reach the session.
    attaching: CancellationToken,
    identity: Identity,
    received: Received,
    /// What other people see.
    presence: Presence,
    /// Whether the client wants messages now.
    is_present: bool,
    /// Whether the client has shown itself before on this stream.
    has_begun: bool,
    /// The newest entry of the queue when the stream began, and the last one that has come.
    newest: Cursor,
    arrived: Cursor,
    /// Answers to pings that wait for the entries up to `newest`, until this time.
    pongs: Vec<Element>,
    pongs_until: Option<Instant>,
    /// Held presences while the client is inactive (XEP-0352), the newest of each device.
    held: Option<BTreeMap<String, Element>>,
    /// What the client says that it can do (XEP-0115), and the topics that it wants to hear of.
    capabilities: String,
    interests: Arc<[String]>,
    /// What others have published, on its way to the client.
    news: SelectAll<BoxStream<'static, Element>>,
    stanzas: Stanzas<Outcome>,
    /// Stanzas among them that ask the cluster.
    questions: usize,
    ticks: Ticks,
    unacked: Unacked,
    resumption: Option<Resumption>,
    heard_at: Instant,
    /// When the client was asked to answer. `None` once it has answered.
    asked_at: Option<Instant>,
    /// Bytes of stanzas since the last request for an acknowledgement, and ahead of that request.
    bytes_since_request: usize,
    bytes_before_request: usize,
}

impl Stream {
    /// Begins the stream of a client that has logged in.
    pub(super) fn open(
        xmpp: &Arc<Xmpp>,
        resumable: &Arc<Resumable>,
        login: Login,
        connection: &Connection,
    ) -> Result<Box<Self>, End> {
        let (client, attaching) = connect(xmpp, &login, connection)?;
        let client = Arc::new(client);
        Ok(Box::new(Self {
            received: Received::new(Arc::clone(xmpp), &login.identity, login.cursor),
            xmpp: Arc::clone(xmpp),
            resumable: Arc::clone(resumable),
            identity: login.identity,
            presence: Presence::default(),
            is_present: false,
            has_begun: false,
            newest: login.newest,
            arrived: login.cursor,
            pongs: Vec::new(),
            pongs_until: None,
            held: None,
            capabilities: String::new(),
            interests: Arc::default(),
            news: SelectAll::new(),
            stanzas: Stanzas::new(),
            questions: 0,
            ticks: Ticks::new(Arc::clone(&client)),
            client,
            attaching,
            unacked: Unacked::default(),
            resumption: None,
            heard_at: Instant::now(),
            asked_at: None,
            bytes_since_request: 0,
            bytes_before_request: 0,
        }))
    }

    /// Serves a connection until it ends.
    pub(super) async fn serve(&mut self, wire: &mut impl Wire) -> End {
        let client = Arc::clone(&self.client);
        let (mut entries, mut receipts) = (client.entries(), client.receipts());
        let mut signals = client.signals();
        let mut ended = pin!(client.ended());
        loop {
            if let Err(end) = self.deliver_due(wire).await {
                return end;
            }
            // Without room, the client's response is what lets this loop continue.
            if (self.unacked.is_due() || !self.has_room(wire)) && self.asked_at.is_none() {
                self.ask(wire);
            }
            let has_room = self.has_room(wire);
            let reads = self.stanzas.has_room() && self.questions < QUESTIONS_MAX;
            let wakes_at = self.wakes_at(has_room);
            let resumption = self.resumption.as_ref();
            let wanted = resumption.map(|resumption| resumption.wanted.clone());
            tokio::select! {
                item = wire.next(reads) => {
                    self.heard_at = Instant::now();
                    let taken = match item {
                        Ok(Item::Element(element)) => self.take(wire, element).await,
                        Ok(Item::TooLarge(stanza)) => {
                            self.reject_large(wire, &stanza);
                            Ok(())
                        }
                        Ok(Item::End) => Err(End::Closed),
                        Ok(Item::Header(_)) => Err(End::error("not-well-formed", "a header within a stream")),
                        Err(broken) => Err(broken.into()),
                    };
                    if let Err(end) = taken {
                        return end;
                    }
                }
                Some(handled) = self.stanzas.next() => if let Err(end) = self.progress(wire, handled) {
                    return end;
                },
                Some(tick) = self.ticks.next() => self.ticked(wire, tick),
                // An entry may be about a message of an earlier stream.
                Some(incoming) = entries.next(), if has_room && self.is_present && self.received.names.is_restored() => {
                    self.arrived = incoming.cursor();
                    self.unacked.entry(self.arrived);
                    if let Some(incoming) = self.received.groups.take(incoming, Instant::now())
                        && let Err(end) = self.deliver(wire, &incoming).await
                    {
                        return end;
                    }
                }
                Some(signal) = signals.next() => if self.is_present && self.has_room_for_signals(wire) {
                    self.signal(wire, signal);
                },
                Some(event) = self.news.next(), if has_room => {
                    let event = event.with("to", &*self.received.full);
                    self.say(wire, event);
                }
                Some(receipt) = receipts.next() => {
                    if let Ok(receipt) = receipt {
                        self.client.ack_receipts(receipt.revision);
                    }
                }
                error = &mut ended => return of_client(&error),
                // The client has given up this connection.
                () = cancelled(wanted.as_ref()) => return End::Lost,
                () = sleep_until(wakes_at) => if let Err(end) = self.wake(wire) {
                    return end;
                },
            }
        }
    }

    /// Keeps the stream for its client after the connection broke, or closes it if it cannot be resumed. Not in the connection's
    /// task, whose place is free from now on.
    pub(super) fn lose(mut self: Box<Self>) {
        tokio::spawn(self.write_notes());
        let resumable = Arc::clone(&self.resumable);
        let resumption = self.resumption.as_ref();
        let resumption = resumption.filter(|_| self.unacked.can_resume());
        let id = resumption.map(|resumption| resumption.id.clone());
        tokio::spawn(async move {
            match id {
                Some(id) => resumable.keep(&id, self).await,
                None => self.close().await,
            }
        });
    }

    /// Handles what the client has sent so far. A stanza that takes longer than [`REST_WITHIN`] stays open.
    pub(super) async fn handle_rest(&mut self, wire: &mut impl Wire) -> Result<(), End> {
        let handling = async {
            while let Some(handled) = self.stanzas.next().await {
                self.progress(wire, handled)?;
            }
            Ok(())
        };
        timeout(REST_WITHIN, handling).await.unwrap_or(Ok(()))
    }

    /// Ends the device's session. What the client has acknowledged is still committed.
    pub(super) async fn close(self: Box<Self>) {
        if let Some(resumption) = &self.resumption {
            self.resumable.forget(&resumption.id);
        }
        let client = Arc::clone(&self.client);
        // The rest of the stream uses the client, too.
        drop(self);
        if let Some(client) = Arc::into_inner(client) {
            client.close().await;
        }
    }

    /// Sends a stanza. Other elements are not counted, and are put on the wire directly.
    fn say(&mut self, wire: &mut impl Wire, stanza: Element) {
        self.bytes_since_request += wire.put(&stanza);
        self.unacked.sent(stanza);
    }

    async fn take(&mut self, wire: &mut impl Wire, mut element: Element) -> Result<(), End> {
        element.change("to", normal);
        match (element.namespace(), element.name()) {
            (ns::CLIENT, "message") => self.message(wire, &element).await,
            (ns::CLIENT, "iq") => match self.moderation(&element) {
                Some((group, deletion)) => self.post(&element, &group, deletion).await,
                None => {
                    self.query(wire, element);
                    Ok(())
                }
            },
            (ns::CLIENT, "presence") => self.presence(wire, element).await,
            (ns::ACKS, name) => self.stream_management(wire, name, &element),
            (ns::CLIENT, _) => {
                let why = "a stanza is a message, a presence or an iq";
                Err(End::error("unsupported-stanza-type", why))
            }
            (ns::CLIENT_STATE, state) => {
                self.set_active(wire, state == "active");
                Ok(())
            }
            // Hints that this server does not know.
            _ => Ok(()),
        }
    }

    /// Answers a stanza that is too large to be read. The client stays connected.
    fn reject_large(&mut self, wire: &mut impl Wire, stanza: &Element) {
        if stanza.namespace() != ns::CLIENT {
            return;
        }
        if !matches!(stanza.attribute("type"), Some("error" | "result")) {
            let bytes_max = self.xmpp.stanza_bytes_max();
            let why = format!("a stanza has at most {bytes_max} bytes");
            let full = &self.received.full;
            let failed = messages::failed(stanza, full, "not-acceptable", Some(&why));
            self.say(wire, failed);
        }
        self.handle(async { Outcome::Done });
    }

    /// Counts a stanza once it and everything before it has an outcome.
    fn handle(&mut self, outcome: impl Future<Output = Outcome> + Send + 'static) {
        self.stanzas.push(outcome);
    }

    /// Takes all stanzas that are handled by now. The client learns their number without asking, because it shows the first tick
    /// then.
    fn progress(&mut self, wire: &mut impl Wire, first: (u64, Outcome)) -> Result<(), End> {
        let (mut next, mut result) = (Some(first), Ok(()));
        while let Some(handled) = next {
            result = self.handled(wire, handled);
            next = match result {
                Ok(()) => self.stanzas.next().now_or_never().flatten(),
                Err(_) => None,
            };
        }
        if self.unacked.is_enabled() {
            self.tell_count(wire);
        }
        result
    }

    /// Fails, without counting the stanza, if the cluster has not answered a message. No later stanza may be counted then.
    fn handled(
        &mut self,
        wire: &mut impl Wire,
        (number, outcome): (u64, Outcome),
    ) -> Result<(), End> {
        let responses = match outcome {
            Outcome::Sent(_, _, Err(error)) | Outcome::Posted(_, _, Err(error)) => {
                return Err(of_client(&error));
            }
            Outcome::Sent(envelope, message, Ok(response)) => {
                self.sent(&envelope, message, &response)
            }
            Outcome::Posted(envelope, stanza, Ok(response)) => {
                self.posted(envelope, &stanza, &response)
            }
            Outcome::Entered(group, newest, stanzas) => {
                self.received.groups.enter(group.as_str(), newest);
                stanzas
            }
            Outcome::Answer(stanzas) => stanzas,
            Outcome::OfCluster(response) => {
                self.questions -= 1;
                vec![response]
            }
            Outcome::Began {
                questions,
                ticks,
                names,
            } => {
                self.ticks.restore(&ticks);
                self.received.names.restore(&names);
                questions
            }
            Outcome::Done => Vec::new(),
        };
        self.stanzas.settle(number);
        for response in responses {
            self.say(wire, response);
        }
        Ok(())
    }

    /// Whether the queue had entries at the begin of the stream that have not come yet.
    fn is_behind(&self) -> bool {
        self.is_present && self.arrived < self.newest
    }

    /// Answers a ping after the entries that waited when it came. Some apps take a call that comes after the first answer for a new one.
    fn pong(&mut self, wire: &mut impl Wire, response: Element) {
        if self.is_behind() && self.pongs.len() < PONGS_MAX {
            let until = Instant::now() + PONG_WITHIN;
            self.pongs_until.get_or_insert(until);
            return self.pongs.push(response);
        }
        self.say(wire, response);
    }

    /// Delivers what has waited for its turn.
    async fn deliver_due(&mut self, wire: &mut impl Wire) -> Result<(), End> {
        let now = Instant::now();
        while self.has_room(wire)
            && let Some(due) = self.received.groups.next(now, self.is_behind())
        {
            match due {
                Due::Entry(incoming) => self.deliver(wire, &incoming).await?,
                Due::Own(posted) => {
                    if let Some(stanza) = self.received.posted(&posted) {
                        self.say(wire, stanza);
                    }
                }
            }
        }
        let is_late = self.pongs_until.is_some_and(|until| until <= now);
        if is_late || !self.is_behind() {
            self.pongs_until = None;
            for response in std::mem::take(&mut self.pongs) {
                self.say(wire, response);
            }
        }
        Ok(())
    }

    async fn deliver(&mut self, wire: &mut impl Wire, incoming: &Incoming) -> Result<(), End> {
        let stanzas = self.received.stanzas(incoming);
        let has_stanza = !stanzas.is_empty();
        for stanza in stanzas {
            self.say(wire, stanza);
        }
        self.unacked.delivered(incoming.cursor(), has_stanza);
        // An entry without a stanza may need no acknowledgement of the client.
        if let Some(cursor) = self.unacked.ack(0) {
            self.client.ack(cursor);
        }
        let (person, shown) = match inbox::change(incoming) {
            Some(Change::Allowed(contact)) => {
                self.read_newest(vec![contact.clone()]);
                (contact, self.presence.clone())
            }
            Some(Change::Blocked(person, true)) => (person, Presence::default()),
            Some(Change::Blocked(person, false)) => (person, self.presence.clone()),
            None => return Ok(()),
        };
        let asked = self.client.ask_presence(person, shown).await;
        asked.map_err(|error| of_client(&error))
    }
}

/// Without a token it waits for ever.
async fn cancelled(token: Option<&CancellationToken>) {
    match token {
        Some(token) => token.cancelled().await,
        None => std::future::pending().await,
    }
}
