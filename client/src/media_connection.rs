//! Single HTTP requests to the file API.

use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full, Limited};
use roost_api::v1::Code;
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{Method, Request, Response, StatusCode, header};
use tonic::transport::Channel;

use crate::error::{Error, ServerError};
use crate::rpc::{RpcClient, RpcError};
use crate::server_list::ServerList;

/// Timeout for a request, including the upload of its chunk.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Error from one transfer attempt.
pub(crate) enum AttemptError {
    /// The attempt may succeed on another server.
    Retryable(String),
    Fatal(Error),
}

/// A connection for single requests to the file API, for callers that store the progress of their
/// transfers and do their own retries.
#[derive(Debug)]
pub struct MediaConnection {
    rpc: RpcClient,
    servers: ServerList,
    channel: Option<Channel>,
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
        }
    }

    /// Sends a request, and reads a response of at most `bytes_max` bytes. After a failure, the
    /// next request goes to another server.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if a retry may succeed; otherwise see
    /// [`AccountClient::upload`](crate::AccountClient::upload).
    pub async fn request(
        &mut self,
        request: Builder,
        body: Bytes,
        bytes_max: usize,
    ) -> Result<Response<Bytes>, Error> {
        let attempt = async {
            let mut channel = match self.channel.take() {
                Some(channel) => channel,
                None => self.rpc.open_channel(&mut self.servers).await?,
            };
            let response = self
                .rpc
                .send_request(&mut channel, |_| request, body)
                .await?;
            let (head, body) = response.into_parts();
            let Ok(body) = Limited::new(body, bytes_max).collect().await else {
                return Err(retryable("the response is incomplete or too large"));
            };
            self.channel = Some(channel);
            Ok(Response::from_parts(head, body.to_bytes()))
        };
        let result = timeout(RESPONSE_TIMEOUT, attempt).await;
        let result = result.unwrap_or_else(|_| Err(retryable("the request timed out")));
        result.map_err(|error| match error {
            AttemptError::Retryable(reason) => Error::Unreachable(reason),
            AttemptError::Fatal(error) => error,
        })
    }
}

impl RpcClient {
    pub(crate) async fn open_channel(
        &self,
        servers: &mut ServerList,
    ) -> Result<Channel, AttemptError> {
        let channel = self.connect(servers).await;
        channel.map_err(|error| match error {
            RpcError::Rejected(rejection) => AttemptError::Retryable(rejection.message),
            error @ RpcError::Invalid(_) => AttemptError::Fatal(error.into()),
        })
    }

    /// Sends an HTTP request. Any status other than 2xx is an error.
    pub(crate) async fn send_request(
        &self,
        channel: &mut Channel,
        request: impl FnOnce(Builder) -> Builder,
        body: Bytes,
    ) -> Result<Response<Body>, AttemptError> {
        let request = request(Request::builder()).header("tus-resumable", "1.0.0");
        let request = match self.authorization_header() {
            Some(value) => request.header(header::AUTHORIZATION, value),
            None => request,
        };
        let request = request.body(Body::new(Full::new(body)));
        let request =
            request.map_err(|error| AttemptError::Fatal(Error::Invalid(error.to_string())))?;
        let is_head = request.method() == Method::HEAD;
        let to_retryable =
            |error: &dyn std::error::Error| AttemptError::Retryable(error.to_string());
        let exchange = async {
            let ready = std::future::poll_fn(|context| channel.poll_ready(context));
            ready.await.map_err(|error| to_retryable(&error))?;
            channel
                .call(request)
                .await
                .map_err(|error| to_retryable(&error))
        };
        let response = timeout(RESPONSE_TIMEOUT, exchange).await;
        let response = response.map_err(|_| retryable("the request timed out"))??;
        let status = response.status();
        let code = match status {
            status if status.is_success() => return Ok(response),
            StatusCode::NOT_FOUND => Some(Code::NotFound),
            StatusCode::PAYLOAD_TOO_LARGE => Some(Code::TooLarge),
            StatusCode::INSUFFICIENT_STORAGE => Some(Code::QueueFull),
            StatusCode::UNAUTHORIZED => Some(Code::Unauthenticated),
            StatusCode::FORBIDDEN => Some(Code::Forbidden),
            StatusCode::BAD_REQUEST | StatusCode::RANGE_NOT_SATISFIABLE => Some(Code::Invalid),
            _ => None,
        };
        let text = response
            .into_body()
            .collect()
            .await
            .map(|body| body.to_bytes());
        let text = text
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let text: serde_json::Value = text.unwrap_or_default();
        let reason = text["message"].as_str().unwrap_or_default();
        // A proxy that cannot reach a node may return any status, but not a node's JSON body.
        let has_no_body = is_head || status == StatusCode::RANGE_NOT_SATISFIABLE;
        Err(
            match code.filter(|_| has_no_body || text["code"].is_string()) {
                Some(code) => {
                    AttemptError::Fatal(RpcError::Rejected(ServerError::new(code, reason)).into())
                }
                None => AttemptError::Retryable(format!("the server returned {status}: {reason}")),
            },
        )
    }
}

pub(crate) fn retryable(reason: &str) -> AttemptError {
    AttemptError::Retryable(reason.to_owned())
}
