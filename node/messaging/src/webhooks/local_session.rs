//! An in-process session of a service account.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt as _;
use roost_base::ids::{UserId, user_hash};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{
    Ack, Attach, ClientFrame, Code, Cursor, Error, Hello, Kind, ReceiptAck, Reference, Relation,
    Send, SendResponse,
};
use tokio::sync::mpsc;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_stream::wrappers::ReceiverStream;

use crate::session::{FrameReadError, Frames, Origin, Sessions};

/// Maximum number of a broadcast's messages in flight. Other users' messages never wait behind more
/// than this many.
const BROADCAST_IN_FLIGHT_MAX: usize = 8;
/// Time between a broadcast's messages. Without it, a broadcast takes all the CPU that it can get.
const BROADCAST_INTERVAL: Duration = Duration::from_millis(5);
/// Maximum duration of a broadcast. The remaining recipients get a retryable error.
const BROADCAST_TIMEOUT: Duration = Duration::from_secs(20);

/// A message without its id and recipient.
#[derive(Clone, Debug, Default)]
pub struct Content {
    /// The format of `body`.
    pub kind: Kind,
    /// The encoded text, file or custom message.
    pub body: Bytes,
    /// Time to live; 0 selects the maximum.
    pub ttl_ms: u64,
    /// See [`Send::content_hash`]; 0 disables the check.
    pub hash: u64,
    /// See [`Send::after_order`].
    pub after_order: u64,
    /// The earlier message that this one replies to, edits or reacts to.
    pub relates_to: Option<Reference>,
}

impl Content {
    /// Creates a text message.
    #[must_use]
    pub fn text(text: &str) -> Self {
        Self {
            kind: Kind::Text,
            body: text.to_owned().into(),
            ..Self::default()
        }
    }
}

/// A session that handles one request at a time and ends when it is dropped. After the session has
/// ended, every method fails with the error that ended it.
pub struct LocalSession {
    tx: mpsc::Sender<Result<ClientFrame, FrameReadError>>,
    rx: Frames,
    /// Server time at which the session began. These sessions are short-lived, so this is used as
    /// the send time of all messages.
    opened_ms: u64,
}

impl LocalSession {
    /// Opens a session and logs in. If `attach` is set, the session receives the service account's
    /// queue.
    pub async fn open(
        sessions: &Arc<Sessions>,
        service: &UserId,
        attach: Option<Attach>,
    ) -> Result<Self, Error> {
        Self::open_for(sessions, service, attach, Origin::Backend).await
    }

    /// Opens a session for a webhook's replies to one chat.
    pub(super) async fn for_replies(
        sessions: &Arc<Sessions>,
        service: &UserId,
        chat: &UserId,
    ) -> Result<Self, Error> {
        let payer = format!("replies-{:x}", user_hash(&format!("{service} {chat}")));
        let payer = UserId::parse(&payer).expect("the name should be valid");
        Self::open_for(sessions, service, None, Origin::Replies { payer }).await
    }

    async fn open_for(
        sessions: &Arc<Sessions>,
        service: &UserId,
        attach: Option<Attach>,
        origin: Origin,
    ) -> Result<Self, Error> {
        let (tx, incoming) = mpsc::channel(1);
        let mut session = Self {
            tx,
            rx: sessions.spawn_for(ReceiverStream::new(incoming), Connection::default(), origin),
            opened_ms: 0,
        };
        let credential = sessions.accounts.service_credential(service);
        let hello = Hello {
            user: credential.user,
            key: credential.key,
            attach,
            ..Hello::default()
        };
        session.send_frame(In::Hello(hello)).await;
        loop {
            if let Out::Welcome(welcome) = session.next_frame().await? {
                session.opened_ms = welcome.server_time_ms;
                return Ok(session);
            }
        }
    }

    /// Sends a message, and returns the response once the message is accepted. Reusing an id for
    /// the same recipient does not create a second message.
    pub async fn send(
        &mut self,
        to: &UserId,
        id: &str,
        content: &Content,
    ) -> Result<SendResponse, Error> {
        self.request(self.new_send(to.as_str(), id, content)).await
    }

    /// Sends a message to each recipient, waiting while the service account is rate limited.
    /// Returns one result per recipient, in order.
    pub async fn broadcast(
        self,
        recipients: &[UserId],
        id: &str,
        content: &Content,
    ) -> Vec<Result<SendResponse, Error>> {
        let new_send = |session: &Self, to: &str| session.new_send(to, id, content);
        self.request_each(recipients, new_send).await
    }

    /// Deletes the service account's message with this id for everyone, in the chat with each
    /// recipient. Returns one result per recipient, in order.
    ///
    /// # Errors
    /// Fails if a session cannot be opened.
    pub async fn delete(
        sessions: &Arc<Sessions>,
        service: &UserId,
        recipients: &[UserId],
        id: &str,
    ) -> Result<Vec<Result<(), Error>>, Error> {
        let session = Self::open(sessions, service, None).await?;
        let query = |_: &Self, to: &str| status_query(to, id);
        let statuses = session.request_each(recipients, query).await;
        let found = recipients.iter().zip(&statuses);
        let refs: HashMap<_, _> = found
            .filter_map(|(to, status)| Some((to.clone(), status.as_ref().ok()?.message_ref?)))
            .collect();
        // A new id, because the response to a rejected one would be repeated.
        let deletion_id = uuid::Uuid::new_v4().to_string();
        let new_deletion = |session: &Self, to: &str| Send {
            relates_to: Some(Box::new(Reference {
                relation: Relation::Deletion.into(),
                author: service.to_string(),
                message_ref: UserId::parse(to).ok().and_then(|to| refs.get(&to).copied()),
            })),
            ..session.new_send(to, &deletion_id, &Content::text(""))
        };
        let mut found = recipients.to_vec();
        found.retain(|to| refs.contains_key(to));
        let session = Self::open(sessions, service, None).await?;
        let mut deletions = session.request_each(&found, new_deletion).await.into_iter();
        let results = statuses.into_iter().map(|status| {
            let status = status.map_err(explain_unknown_id)?;
            let deletion = status.message_ref.and_then(|_| deletions.next());
            deletion.map_or(Ok(()), |result| result.map(drop))
        });
        Ok(results.collect())
    }

    /// Makes a request for each recipient, at the pace of a broadcast.
    async fn request_each(
        mut self,
        recipients: &[UserId],
        new_send: impl Fn(&Self, &str) -> Send,
    ) -> Vec<Result<SendResponse, Error>> {
        let mut waiting: VecDeque<String> = recipients.iter().map(UserId::to_string).collect();
        let mut results = HashMap::new();
        let mut in_flight = 0;
        let mut pace = interval(BROADCAST_INTERVAL);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let send_all = async {
            while in_flight > 0 || !waiting.is_empty() {
                if in_flight < BROADCAST_IN_FLIGHT_MAX
                    && let Some(to) = waiting.pop_front()
                {
                    pace.tick().await;
                    self.send_frame(In::Send(new_send(&self, &to))).await;
                    in_flight += 1;
                } else if let Out::Send(mut response) = self.next_frame().await? {
                    in_flight -= 1;
                    match response.error.take() {
                        Some(error)
                            if error.code() == Code::Overloaded && error.retry_after_ms > 0 =>
                        {
                            pace.reset_after(Duration::from_millis(error.retry_after_ms));
                            waiting.push_back(response.to);
                        }
                        error => drop(
                            results.insert(response.to.clone(), error.map_or(Ok(response), Err)),
                        ),
                    }
                }
            }
            Ok(())
        };
        let error = match timeout(BROADCAST_TIMEOUT, send_all).await {
            Ok(Err(error)) => error,
            Ok(Ok(())) | Err(_) => client_errors::throttled(
                Code::Unavailable,
                "timed out waiting for the rate limit or a shard; retry only the failed recipients",
                0,
            ),
        };
        let result = |to: &UserId| {
            results
                .get(to.as_str())
                .cloned()
                .unwrap_or_else(|| Err(error.clone()))
        };
        recipients.iter().map(result).collect()
    }

    /// Returns the status of a message that the service account has sent.
    pub async fn status(&mut self, to: &UserId, id: &str) -> Result<SendResponse, Error> {
        let status = self.request(status_query(to.as_str(), id)).await;
        status.map_err(explain_unknown_id)
    }

    /// Acknowledges entries. The response arrives as a later frame.
    pub(super) async fn acknowledge(&self, cursor: Cursor) {
        let cursor = Some(cursor);
        self.send_frame(In::Ack(Ack {
            cursor,
            unreadable: Vec::new(),
        }))
        .await;
    }

    /// Each message gets its own producer id. Order is still preserved, because the next message to
    /// a recipient is not sent until this one has a response.
    fn new_send(&self, to: &str, id: &str, content: &Content) -> Send {
        Send {
            id: id.to_owned(),
            to: to.to_owned(),
            producer_id: rand::random_range(1..=u64::MAX),
            position: 1,
            kind: content.kind.into(),
            body: content.body.clone(),
            sent_at_ms: self.opened_ms,
            ttl_ms: content.ttl_ms,
            content_hash: content.hash,
            after_order: content.after_order,
            relates_to: content.relates_to.clone().map(Box::new),
            ..Send::default()
        }
    }

    async fn request(&mut self, send: Send) -> Result<SendResponse, Error> {
        self.send_frame(In::Send(send)).await;
        loop {
            if let Out::Send(mut response) = self.next_frame().await? {
                return response.error.take().map_or(Ok(response), Err);
            }
        }
    }

    async fn send_frame(&self, frame: In) {
        // Ignore errors. If the session has ended, its last frame reports the reason.
        drop(self.tx.send(Ok(ClientFrame { frame: Some(frame) })).await);
    }

    /// Returns the next frame. Receipts are acknowledged right away, because applications query the
    /// status of their messages or receive events instead.
    pub(super) async fn next_frame(&mut self) -> Result<Out, Error> {
        let session_ended =
            || client_errors::retryable(Code::Unavailable, "the session has ended", 0);
        let frame = self.rx.next().await.and_then(|frame| frame.frame);
        match frame.ok_or_else(session_ended)? {
            Out::Goodbye(goodbye) => Err(goodbye.error.unwrap_or_else(session_ended)),
            Out::Receipts(receipts) => {
                let last = receipts.receipts.last();
                let revision = last.map_or(receipts.missed_up_to, |last| last.revision);
                self.send_frame(In::ReceiptAck(ReceiptAck { revision }))
                    .await;
                Ok(Out::Receipts(receipts))
            }
            frame => Ok(frame),
        }
    }
}

fn status_query(to: &str, id: &str) -> Send {
    Send {
        id: id.to_owned(),
        to: to.to_owned(),
        status_of: Some(Cursor::default()),
        ..Send::default()
    }
}

fn explain_unknown_id(error: Error) -> Error {
    let reason = "there is no record of a message with this id";
    match error.code() {
        Code::IdTooOld => client_errors::permanent(Code::NotFound, reason),
        _ => error,
    }
}
