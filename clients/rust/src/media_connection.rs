//! Single HTTP requests to the file API.
//!
//! Files move in chunks that are sized to take [`CHUNK_DURATION`] at the measured rate. On a slow
//! link, this keeps the progress of an upload observable, bounds the loss from an interruption, and
//! keeps the link's queue short enough for the session's pings.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use roost_api::v1::Code;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{HeaderMap, Method, Request, Response, StatusCode, header};
use tonic::transport::Channel;

use crate::error::{Error, ServerError};
use crate::rpc::{RpcClient, RpcError};
use crate::server_list::ServerList;

const CHUNK_DURATION: Duration = Duration::from_secs(2);
/// Size of the first chunk, also after a failure.
const CHUNK_BYTES_MIN: usize = 16 << 10;
/// Timeout for the first response on a connection. It is short because a frozen node still accepts
/// connections.
const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for later responses, and for the next bytes of a response.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);
/// Each timeout doubles the later ones up to this factor, in case the link is only slow.
const TIMEOUT_FACTOR_MAX: u32 = 4;
const ERROR_BYTES_MAX: usize = 64 << 10;

/// A connection for single requests to the file API, for callers that store the progress of their
/// transfers and do their own retries. After a failure, the next request goes to another server.
///
/// Requests fail with [`Error::Unreachable`] if a retry may succeed. For the other errors, see
/// [`AccountClient::upload`](crate::AccountClient::upload).
#[derive(Debug)]
pub struct MediaConnection {
    rpc: RpcClient,
    servers: ServerList,
    channel: Option<Channel>,
    chunk_bytes: usize,
    timeout_factor: u32,
}

impl MediaConnection {
    /// Creates a connection, which is opened by the first request. A caller that retries with a new
    /// connection increases `attempt`, which selects the next server.
    #[must_use]
    pub fn new(rpc: RpcClient, attempt: usize) -> Self {
        let mut servers = rpc.servers();
        (0..attempt % servers.len()).for_each(|_| drop(servers.next()));
        Self {
            servers,
            rpc,
            channel: None,
            chunk_bytes: CHUNK_BYTES_MIN,
            timeout_factor: 1,
        }
    }

    /// Sends a request without a body, and returns the response's headers.
    ///
    /// # Errors
    /// See [`MediaConnection`].
    pub async fn request(&mut self, request: Builder) -> Result<HeaderMap, Error> {
        let (channel, response) = self.send(request, Bytes::new()).await?;
        self.channel = Some(channel);
        Ok(response.into_parts().0.headers)
    }

    /// Returns the number of bytes that the server has of the file at `path`.
    ///
    /// # Errors
    /// See [`MediaConnection`].
    pub async fn query_offset(&mut self, path: &str) -> Result<u64, Error> {
        let (channel, response) = self.send(Request::head(path), Bytes::new()).await?;
        let offset = parse_offset(&response)?;
        self.channel = Some(channel);
        Ok(offset)
    }

    /// Uploads a prefix of `bytes` at `offset`, and returns the next offset, which is greater.
    ///
    /// # Errors
    /// See [`MediaConnection`].
    pub async fn upload_chunk(
        &mut self,
        path: &str,
        offset: u64,
        mut bytes: Bytes,
    ) -> Result<u64, Error> {
        bytes.truncate(self.take_chunk_bytes());
        let length = bytes.len();
        let started_at = Instant::now();
        let request = Request::patch(path)
            .header(header::CONTENT_TYPE, "application/offset+octet-stream")
            .header("upload-offset", offset);
        let (channel, response) = self.send(request, bytes).await?;
        let next = parse_offset(&response)?;
        if next <= offset {
            return Err(retryable("the server stored no bytes"));
        }
        self.finish_chunk(channel, length, started_at);
        Ok(next)
    }

    /// Downloads 1 to `bytes_max` bytes at `offset`, which must be less than the file's `size`. If
    /// the response is interrupted, returns the bytes that have arrived.
    ///
    /// # Errors
    /// See [`MediaConnection`].
    pub async fn download_chunk(
        &mut self,
        path: &str,
        offset: u64,
        size: u64,
        bytes_max: usize,
    ) -> Result<Vec<u8>, Error> {
        let end = size.min(offset + self.take_chunk_bytes().min(bytes_max) as u64);
        let range = format!("bytes={offset}-{}", end - 1);
        let request = Request::get(path).header(header::RANGE, range);
        let started_at = Instant::now();
        let (channel, response) = self.send(request, Bytes::new()).await?;
        let status = response.status();
        let mut bytes = Vec::new();
        let result = self.read_body(response, bytes_max, &mut bytes).await;
        // A proxy may ignore the range or return its own page.
        let is_whole = offset == 0 && bytes.len() as u64 == size;
        if bytes.is_empty() || status != StatusCode::PARTIAL_CONTENT && !is_whole {
            return result.and(Err(retryable("the response is not the requested range")));
        }
        if result.is_ok() {
            self.finish_chunk(channel, bytes.len(), started_at);
        }
        Ok(bytes)
    }

    /// Returns the size of the next chunk. Unless that finishes, the one after it is small.
    fn take_chunk_bytes(&mut self) -> usize {
        std::mem::replace(&mut self.chunk_bytes, CHUNK_BYTES_MIN)
    }

    fn finish_chunk(&mut self, channel: Channel, length: usize, started_at: Instant) {
        let elapsed = started_at.elapsed();
        let bytes = length as u128 * CHUNK_DURATION.as_millis() / elapsed.as_millis().max(1);
        self.chunk_bytes = usize::try_from(bytes)
            .unwrap_or(usize::MAX)
            .max(CHUNK_BYTES_MIN);
        if elapsed < CHUNK_DURATION {
            self.timeout_factor = 1;
        }
        self.channel = Some(channel);
    }

    /// Sends a request. Any status other than 2xx is an error. The caller puts the channel back if
    /// the response is valid.
    async fn send(
        &mut self,
        request: Builder,
        body: Bytes,
    ) -> Result<(Channel, Response<Body>), Error> {
        let mut request = request.header("tus-resumable", "1.0.0");
        if let Some(value) = self.rpc.authorization_header() {
            request = request.header(header::AUTHORIZATION, value);
        }
        let request = request.body(Body::new(Full::new(body)));
        let request = request.map_err(|error| Error::Invalid(error.to_string()))?;
        let is_head = request.method() == Method::HEAD;
        let (mut channel, duration) = match self.channel.take() {
            Some(channel) => (channel, STALL_TIMEOUT),
            None => (self.connect().await?, FIRST_RESPONSE_TIMEOUT),
        };
        let exchange = async {
            std::future::poll_fn(|context| channel.poll_ready(context)).await?;
            channel.call(request).await
        };
        let response = self.wait(duration, exchange).await?;
        let response = response.map_err(|error| retryable(&error.to_string()))?;
        let status = response.status();
        let mut body = Vec::new();
        if status.is_success() {
            return Ok((channel, response));
        }
        let is_bodiless = match status {
            StatusCode::NOT_FOUND => is_head,
            StatusCode::RANGE_NOT_SATISFIABLE => response.headers().contains_key("content-range"),
            _ => false,
        };
        // An incomplete body is handled like any other that is not JSON.
        drop(self.read_body(response, ERROR_BYTES_MAX, &mut body).await);
        Err(parse_error(status, &body, is_bodiless))
    }

    async fn connect(&mut self) -> Result<Channel, Error> {
        let channel = self.rpc.connect(&mut self.servers).await;
        channel.map_err(|error| match error {
            RpcError::Rejected(rejection) => Error::Unreachable(rejection.message),
            error @ RpcError::Invalid(_) => error.into(),
        })
    }

    async fn read_body(
        &mut self,
        response: Response<Body>,
        bytes_max: usize,
        bytes: &mut Vec<u8>,
    ) -> Result<(), Error> {
        let mut body = Limited::new(response.into_body(), bytes_max);
        while let Some(frame) = self.wait(STALL_TIMEOUT, body.frame()).await? {
            let frame = frame.map_err(|error| retryable(&error.to_string()))?;
            bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        }
        Ok(())
    }

    async fn wait<F: Future>(&mut self, duration: Duration, future: F) -> Result<F::Output, Error> {
        let result = timeout(duration * self.timeout_factor, future).await;
        result.map_err(|_| {
            self.timeout_factor = (self.timeout_factor * 2).min(TIMEOUT_FACTOR_MAX);
            retryable("the transfer stalled")
        })
    }
}

pub(crate) fn retryable(reason: &str) -> Error {
    Error::Unreachable(reason.to_owned())
}

fn parse_offset(response: &Response<Body>) -> Result<u64, Error> {
    let offset = response.headers().get("upload-offset");
    let offset = offset.and_then(|offset| offset.to_str().ok()?.parse().ok());
    offset.ok_or_else(|| retryable("missing or invalid Upload-Offset header in the response"))
}

/// `is_bodiless` is set for the errors that a node reports without a body.
fn parse_error(status: StatusCode, body: &[u8], is_bodiless: bool) -> Error {
    let json: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
    let named = json["code"].as_str().and_then(Code::from_str_name);
    let code = match status {
        StatusCode::NOT_FOUND => Some(Code::NotFound),
        StatusCode::PAYLOAD_TOO_LARGE => Some(Code::TooLarge),
        StatusCode::INSUFFICIENT_STORAGE => Some(Code::QueueFull),
        StatusCode::UNAUTHORIZED if named == Some(Code::DeviceWiped) => named,
        StatusCode::UNAUTHORIZED => Some(Code::Unauthenticated),
        StatusCode::FORBIDDEN => Some(Code::Forbidden),
        StatusCode::BAD_REQUEST | StatusCode::RANGE_NOT_SATISFIABLE => Some(Code::Invalid),
        _ => None,
    };
    let reason = json["message"].as_str().unwrap_or_default();
    // A proxy that cannot reach a node may return any status, but not a node's JSON body.
    match code.filter(|_| is_bodiless || named.is_some() && json["message"].is_string()) {
        Some(code) => RpcError::Rejected(ServerError::new(code, reason)).into(),
        None => Error::Unreachable(format!("the server returned {status}: {reason}")),
    }
}
