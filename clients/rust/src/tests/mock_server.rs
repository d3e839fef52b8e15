//! An in-process gRPC server. It hands each session to the test, which reads and writes the frames.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use futures::Stream;
use roost_api::v1::messaging_server::{Messaging, MessagingServer};
use roost_api::v1::{self, ClientFrame, ServerFrame, client_frame, server_frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::{Request, Response, Status, Streaming};

use crate::{Client, Credentials, Options};

/// Timeout for every wait in a test.
const TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct MockServer {
    pub(super) address: SocketAddr,
    sessions: mpsc::Receiver<MockSession>,
    task: tokio::task::JoinHandle<()>,
}

impl Drop for MockServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The server side of a session. Dropping it closes the session.
pub(super) struct MockSession {
    pub(super) hello: v1::Hello,
    inbound: Streaming<ClientFrame>,
    outbound: mpsc::Sender<Result<ServerFrame, Status>>,
}

struct Service(mpsc::Sender<MockSession>);

#[tonic::async_trait]
impl Messaging for Service {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<ServerFrame, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<ClientFrame>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let mut inbound = request.into_inner();
        let Some(client_frame::Frame::Hello(hello)) =
            inbound.message().await?.and_then(|frame| frame.frame)
        else {
            return Err(Status::invalid_argument("expected a hello"));
        };
        let (outbound, frames) = mpsc::channel(64);
        let session = MockSession {
            hello,
            inbound,
            outbound,
        };
        self.0
            .send(session)
            .await
            .map_err(|_| Status::unavailable("the test has finished"))?;
        Ok(Response::new(Box::pin(ReceiverStream::new(frames))))
    }
}

impl MockServer {
    pub(super) async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0")
            .await
            .expect("failed to bind a port");
        let address = listener
            .local_addr()
            .expect("failed to get the listen address");
        let (sender, sessions) = mpsc::channel(8);
        let serve = tonic::transport::Server::builder()
            .add_service(MessagingServer::new(Service(sender)))
            .serve_with_incoming(TcpListenerStream::new(listener));
        let task = tokio::spawn(async move {
            let _ = serve.await;
        });
        Self {
            address,
            sessions,
            task,
        }
    }

    /// Accepts the next session without sending a `Welcome`.
    pub(super) async fn accept(&mut self) -> MockSession {
        timeout(TIMEOUT, self.sessions.recv())
            .await
            .expect("timed out waiting for a session")
            .expect("the mock server has stopped")
    }

    /// Accepts the next session, and sends a `Welcome` with a large window and the cursor at the
    /// start.
    pub(super) async fn welcome(&mut self) -> MockSession {
        let session = self.accept().await;
        session.welcome(100, 0).await;
        session
    }

    pub(super) fn options(&self) -> Options {
        options(vec![self.address.to_string()])
    }

    pub(super) fn client(&self) -> Client {
        Client::connect(self.options()).expect("the options should be valid")
    }
}

pub(super) fn options(servers: Vec<String>) -> Options {
    let credentials = Credentials {
        user: "alice".to_owned(),
        device: 1,
        device_name: "phone".to_owned(),
        key: Bytes::from_static(b"key"),
    };
    Options {
        backoff_min: Duration::from_millis(2),
        backoff_max: Duration::from_millis(20),
        ..Options::new(servers, credentials)
    }
}

impl MockSession {
    /// Sends a `Welcome` without a per-conversation limit.
    pub(super) async fn welcome(&self, in_flight_max: u32, committed_seq: u64) {
        self.send_welcome(in_flight_max, 0, committed_seq, None)
            .await;
    }

    /// Sends a `Welcome` with this session epoch.
    pub(super) async fn welcome_with_epoch(
        &self,
        in_flight_max: u32,
        committed_seq: u64,
        epoch: Option<v1::Epoch>,
    ) {
        self.send_welcome(in_flight_max, 0, committed_seq, epoch)
            .await;
    }

    /// Sends a `Welcome` with the given per-conversation in-flight limit.
    pub(super) async fn welcome_with_conversation_limit(
        &self,
        in_flight_max: u32,
        conversation_max: u32,
    ) {
        self.send_welcome(in_flight_max, conversation_max, 0, None)
            .await;
    }

    async fn send_welcome(
        &self,
        in_flight_max: u32,
        conversation_max: u32,
        committed_seq: u64,
        epoch: Option<v1::Epoch>,
    ) {
        self.send_frame(server_frame::Frame::Welcome(v1::Welcome {
            epoch,
            node: "node-1".to_owned(),
            server_time_ms: 1_000_000,
            cursor: Some(wire_cursor(committed_seq)),
            in_flight_max,
            conversation_in_flight_max: conversation_max,
            body_bytes_max: 10,
            ..v1::Welcome::default()
        }))
        .await;
    }

    pub(super) async fn send_frame(&self, frame: server_frame::Frame) {
        self.outbound
            .send(Ok(ServerFrame { frame: Some(frame) }))
            .await
            .expect("the client has disconnected");
    }

    /// Sends an empty frame, which is what a frame from a newer protocol version looks like to the
    /// client.
    pub(super) async fn send_unknown_frame(&self) {
        let result = self.outbound.send(Ok(ServerFrame { frame: None })).await;
        result.expect("the client has disconnected");
    }

    pub(super) async fn goodbye(self, code: v1::Code, servers: &[String]) {
        self.send_frame(server_frame::Frame::Goodbye(v1::Goodbye {
            error: Some(error(code)),
            servers: servers.to_vec(),
            after_ms: 0,
        }))
        .await;
    }

    /// Returns the next frame other than a ping, responding to pings along the way.
    pub(super) async fn recv_frame(&mut self) -> client_frame::Frame {
        loop {
            let frame = timeout(TIMEOUT, self.inbound.message())
                .await
                .expect("timed out waiting for a frame")
                .expect("the stream failed")
                .expect("the client closed the session");
            match frame.frame.expect("received an unknown frame") {
                client_frame::Frame::Ping(ping) => {
                    let pong = v1::Pong { nonce: ping.nonce };
                    self.send_frame(server_frame::Frame::Pong(pong)).await;
                }
                frame => return frame,
            }
        }
    }

    pub(super) async fn recv_send(&mut self) -> v1::Send {
        match self.recv_frame().await {
            client_frame::Frame::Send(send) => send,
            other => panic!("expected a send, got {other:?}"),
        }
    }

    /// Receives `count` sends. Returns their ids and positions, formatted as `"a1 b2"`, and the
    /// frames.
    pub(super) async fn recv_sends(&mut self, count: usize) -> (String, Vec<v1::Send>) {
        let mut sends = Vec::new();
        for _ in 0..count {
            sends.push(self.recv_send().await);
        }
        let labels: Vec<String> = sends
            .iter()
            .map(|send| format!("{}{}", send.id, send.position))
            .collect();
        (labels.join(" "), sends)
    }

    /// Responds to pings until the client closes the session.
    pub(super) async fn respond_to_pings(&mut self) {
        while let Ok(Some(frame)) = self.inbound.message().await {
            if let Some(client_frame::Frame::Ping(ping)) = frame.frame {
                let pong = v1::Pong { nonce: ping.nonce };
                self.send_frame(server_frame::Frame::Pong(pong)).await;
            }
        }
    }

    /// Returns the next frame of any kind, without responding to pings.
    pub(super) async fn recv_any_frame(&mut self) -> client_frame::Frame {
        let frame = timeout(TIMEOUT, self.inbound.message()).await;
        let frame = frame
            .expect("timed out waiting for a frame")
            .expect("the stream failed");
        frame
            .and_then(|frame| frame.frame)
            .expect("expected a known frame")
    }

    /// Panics if the client sends anything but pings for this duration.
    pub(super) async fn assert_silent_for(&mut self, duration: Duration) {
        let received = timeout(duration, self.recv_frame()).await;
        assert!(received.is_err(), "expected no frame, got {received:?}");
    }

    pub(super) async fn accept(&self, send: &v1::Send, seq: u64) {
        self.respond(send, v1::Status::Accepted, seq).await;
    }

    pub(super) async fn respond(&self, send: &v1::Send, status: v1::Status, seq: u64) {
        self.send_frame(server_frame::Frame::Send(v1::SendResponse {
            id: send.id.clone(),
            to: send.to.clone(),
            status: status as i32,
            message_ref: Some(wire_cursor(seq)),
            ..v1::SendResponse::default()
        }))
        .await;
    }

    pub(super) async fn reject(&self, send: &v1::Send, error: v1::Error) {
        self.send_frame(server_frame::Frame::Send(v1::SendResponse {
            id: send.id.clone(),
            to: send.to.clone(),
            status: v1::Status::Rejected as i32,
            error: Some(error),
            ..v1::SendResponse::default()
        }))
        .await;
    }

    pub(super) async fn send_entries(&self, seqs: impl IntoIterator<Item = u64>) {
        let entry = |seq| v1::Entry {
            seq,
            envelope: Some(v1::Envelope {
                id: format!("m{seq}"),
                from: "bob".to_owned(),
                ..v1::Envelope::default()
            }),
        };
        self.send_frame(server_frame::Frame::Entries(v1::Entries {
            incarnation: 1,
            entries: seqs.into_iter().map(entry).collect(),
            ..v1::Entries::default()
        }))
        .await;
    }

    pub(super) async fn send_receipt(&self, status: v1::Status, up_to_seq: u64) {
        self.send_frame(server_frame::Frame::Receipts(v1::Receipts {
            receipts: vec![v1::Receipt {
                revision: up_to_seq,
                peer: "bob".to_owned(),
                status: status as i32,
                incarnation: 1,
                up_to_seq,
                ..v1::Receipt::default()
            }],
            missed_up_to: 0,
        }))
        .await;
    }

    pub(super) async fn send_watching(&self) {
        self.send_frame(server_frame::Frame::Watching(v1::Watching {}))
            .await;
    }
}

pub(super) fn wire_cursor(seq: u64) -> v1::Cursor {
    v1::Cursor {
        incarnation: 1,
        seq,
    }
}

pub(super) fn error(code: v1::Code) -> v1::Error {
    v1::Error {
        code: code as i32,
        retryable: (32..64).contains(&(code as i32)),
        ..v1::Error::default()
    }
}

pub(super) fn position_gap(expected_position: u64) -> v1::Error {
    v1::Error {
        expected_position,
        ..error(v1::Code::PositionGap)
    }
}

/// Awaits `future`, and panics on timeout instead of hanging.
pub(super) async fn with_timeout<F: Future>(future: F) -> F::Output {
    timeout(TIMEOUT, future).await.expect("timed out")
}
