//! One session on the wire: connect, exchange greetings, then two streams of frames.

use std::pin::pin;
use std::time::Duration;

use futures::future::{Either, select};
use futures::stream::BoxStream;
use futures::{StreamExt as _, TryStreamExt as _};
use roost_api::v1::messaging_client::MessagingClient;
use roost_api::v1::{self, ClientFrame, Code, ServerFrame, client_frame, server_frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::error::{Error, ServerError, describe_grpc_status};
use crate::tls::{TlsVerifier, endpoint, is_plaintext_server};

/// Frames buffered between the client's task and the transport.
const OUTBOUND_FRAMES: usize = 64;
/// The largest frame accepted. A server sends at most one window of bodies at once.
const FRAME_BYTES_MAX: usize = 64 << 20;
/// How long a server may take to greet before a second server is asked, too.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
/// Bytes that the server may send before the client has read them.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;

pub(crate) struct Connection {
    pub(crate) outbound: mpsc::Sender<Box<ClientFrame>>,
    pub(crate) inbound: BoxStream<'static, Result<ServerFrame, Status>>,
}

/// Why there is no session, or why the session ended.
#[derive(Debug)]
pub(crate) enum Failure {
    /// Try again.
    Lost(String),
    /// Try again at the servers and after the pause that the server named.
    Redirect {
        reason: String,
        servers: Vec<String>,
        after: Duration,
    },
    /// Attach again without a cursor.
    BadCursor(ServerError),
    /// Never try again.
    Fatal(Error),
}

impl Connection {
    /// Connects to the server that greets first of the two, and also returns its name. The second server is asked only
    /// when the first is silent: a frozen or disconnected host rejects nothing, and waiting for it would take the whole
    /// time limit. The unused session never sends another frame, so the server attaches nothing to it.
    pub(crate) async fn open_hedged(
        server: String,
        other: String,
        authorities: Option<TlsVerifier>,
        hello: v1::Hello,
        time_limit: Duration,
    ) -> (String, Result<(Self, v1::Welcome), Failure>) {
        let open = |server: &String| {
            Self::open(
                server.clone(),
                authorities.clone(),
                hello.clone(),
                time_limit,
            )
        };
        let mut first = pin!(open(&server));
        if server == other {
            return (server, first.await);
        }
        if let Ok(result) = timeout(HEDGE_DELAY, &mut first).await {
            return (server, result);
        }
        let second = pin!(open(&other));
        match select(first, second).await {
            Either::Left((Err(Failure::Lost(_)), second)) => (other, second.await),
            Either::Right((Err(Failure::Lost(_)), first)) => (server, first.await),
            Either::Left((result, _)) => (server, result),
            Either::Right((result, _)) => (other, result),
        }
    }

    /// Connects and sends the hello. The first frame that comes back must be a welcome.
    async fn open(
        server: String,
        authorities: Option<TlsVerifier>,
        hello: v1::Hello,
        time_limit: Duration,
    ) -> Result<(Self, v1::Welcome), Failure> {
        match timeout(
            time_limit,
            Self::handshake(&server, authorities.as_ref(), hello),
        )
        .await
        {
            Ok(result) => result,
            Err(_) => Err(Failure::Lost(format!(
                "{server} did not answer within {time_limit:?}"
            ))),
        }
    }

    async fn handshake(
        server: &str,
        authorities: Option<&TlsVerifier>,
        hello: v1::Hello,
    ) -> Result<(Self, v1::Welcome), Failure> {
        let lost = |error: &dyn std::error::Error| {
            Failure::Lost(format!("{server}: {}", root_cause(error)))
        };
        let channel = endpoint(server, authorities)
            .map_err(|_| Failure::Fatal(Error::Invalid(format!("{server} is not a URL"))))?
            .tcp_nodelay(true)
            // A session is one call, so the server need not keep its headers for the next call.
            .http2_header_table_size(0)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .connect()
            .await
            .map_err(|error| lost(&error))?;
        let (outbound, frames) = mpsc::channel(OUTBOUND_FRAMES);
        // The server answers only after the hello.
        send_hello(&outbound, hello).await?;
        let inbound = MessagingClient::new(channel)
            .max_decoding_message_size(FRAME_BYTES_MAX)
            .session(ReceiverStream::new(frames).map(|frame| *frame))
            .await
            .map_err(|status| failure_from_status(server, &status))?
            .into_inner()
            .boxed();
        Self { outbound, inbound }.await_welcome(server).await
    }

    /// Sends the hello over streams that exist already. The first frame that comes back must be a welcome.
    pub(crate) async fn handshake_existing(
        self,
        server: &str,
        hello: v1::Hello,
        time_limit: Duration,
    ) -> Result<(Self, v1::Welcome), Failure> {
        send_hello(&self.outbound, hello).await?;
        match timeout(time_limit, self.await_welcome(server)).await {
            Ok(result) => result,
            Err(_) => Err(Failure::Lost(format!(
                "{server} did not answer within {time_limit:?}"
            ))),
        }
    }

    async fn await_welcome(mut self, server: &str) -> Result<(Self, v1::Welcome), Failure> {
        let first = self.inbound.try_next().await;
        let first = first.map_err(|status| failure_from_status(server, &status))?;
        match first.and_then(|frame| frame.frame) {
            Some(server_frame::Frame::Welcome(welcome)) => Ok((self, welcome)),
            Some(server_frame::Frame::Goodbye(goodbye)) => Err(failure_from_goodbye(goodbye)),
            Some(_) => Err(Failure::Lost(format!("{server} did not send a welcome"))),
            None => Err(Failure::Lost(format!("{server} ended the session"))),
        }
    }
}

async fn send_hello(
    outbound: &mpsc::Sender<Box<ClientFrame>>,
    hello: v1::Hello,
) -> Result<(), Failure> {
    let hello = ClientFrame {
        frame: Some(client_frame::Frame::Hello(hello)),
    };
    let closed = |_| Failure::Lost("the transport is closed".to_owned());
    outbound.send(Box::new(hello)).await.map_err(closed)
}

pub(crate) fn failure_from_goodbye(goodbye: v1::Goodbye) -> Failure {
    let rejection = goodbye.error.map(ServerError::from);
    let redirect = |reason: String, retry_after: Option<Duration>| Failure::Redirect {
        reason,
        servers: goodbye.servers,
        after: Duration::from_millis(goodbye.after_ms).max(retry_after.unwrap_or_default()),
    };
    match rejection {
        None => redirect("the server said goodbye".to_owned(), None),
        Some(rejection) => match rejection.code {
            Code::Unauthenticated => Failure::Fatal(Error::Unauthenticated(rejection)),
            Code::Displaced => Failure::Fatal(Error::Displaced),
            Code::BadCursor => Failure::BadCursor(rejection),
            // The node is broken; another node may work.
            Code::Internal | Code::Unspecified => redirect(rejection.to_string(), None),
            _ if rejection.retryable => redirect(rejection.to_string(), rejection.retry_after),
            _ => Failure::Fatal(Error::SessionTerminated(rejection)),
        },
    }
}

pub(crate) fn failure_from_status(server: &str, status: &tonic::Status) -> Failure {
    let rejection = |code| ServerError::new(code, status.message());
    match status.code() {
        tonic::Code::Unauthenticated => {
            Failure::Fatal(Error::Unauthenticated(rejection(Code::Unauthenticated)))
        }
        tonic::Code::InvalidArgument => {
            Failure::Fatal(Error::SessionTerminated(rejection(Code::Invalid)))
        }
        _ => Failure::Lost(describe_grpc_status(server, status)),
    }
}

/// The innermost cause. The outer text "transport error" does not help.
pub(crate) fn root_cause(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(error.source(), |cause| cause.source());
    match causes.last() {
        Some(cause) if is_plaintext_server(cause) => {
            "this port does not use TLS: write http:// before its address".to_owned()
        }
        Some(cause) => cause.to_string(),
        None => error.to_string(),
    }
}
