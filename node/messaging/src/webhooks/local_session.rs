//! An in-process session of a service account.

use std::sync::Arc;

use futures::StreamExt as _;
use roost_base::ids::UserId;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{
    Ack, Attach, ClientFrame, Code, Cursor, Error, Hello, Kind, ReceiptAck, Send, SendResponse,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::session::{FrameReadError, Frames, Sessions};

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
        let (tx, incoming) = mpsc::channel(1);
        let mut session = Self {
            tx,
            rx: sessions.spawn(ReceiverStream::new(incoming), Connection::default()),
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

    /// Sends a text message, and returns the response once the message is accepted. Reusing an id
    /// for the same recipient does not create a second message.
    pub async fn send(
        &mut self,
        to: &UserId,
        id: &str,
        text: &str,
        ttl_ms: u64,
    ) -> Result<SendResponse, Error> {
        // Each message gets its own producer id. Order is still preserved, because the next message
        // is not sent until this one has a response.
        let send = Send {
            producer_id: rand::random_range(1..=u64::MAX),
            position: 1,
            kind: Kind::Text.into(),
            body: text.to_owned().into(),
            sent_at_ms: self.opened_ms,
            ttl_ms,
            ..Send::default()
        };
        self.request(to, id, send).await
    }

    /// Returns the status of a message that the service account has sent.
    pub async fn status(&mut self, to: &UserId, id: &str) -> Result<SendResponse, Error> {
        let query = Send {
            status_of: Some(Cursor::default()),
            ..Send::default()
        };
        let status = self.request(to, id, query).await;
        status.map_err(|error| match error.code() {
            Code::IdTooOld => client_errors::permanent(
                Code::NotFound,
                "there is no record of a message with this id",
            ),
            _ => error,
        })
    }

    /// Acknowledges entries. The response arrives as a later frame.
    pub(super) async fn acknowledge(&self, cursor: Cursor) {
        let cursor = Some(cursor);
        self.send_frame(In::Ack(Ack { cursor })).await;
    }

    async fn request(&mut self, to: &UserId, id: &str, send: Send) -> Result<SendResponse, Error> {
        let (id, to) = (id.to_owned(), to.to_string());
        self.send_frame(In::Send(Send { id, to, ..send })).await;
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
    /// status of their messages instead.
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
