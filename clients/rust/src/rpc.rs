//! RPCs outside of sessions, with the retry and failover loop that all services share.

use std::time::Duration;

use roost_api::status::decode_error;
use roost_api::v1::Code;
use tokio::time::{Instant, timeout};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::connection::root_cause;
use crate::error::{Error, ServerError, describe_grpc_status};
use crate::server_list::{ServerList, ServerListError};
use crate::tls::Trust;
use crate::transport::Proxy;

/// Timeout for connecting to one server and, in the first round, for the start of its response.
/// Later rounds wait longer, because all servers may just be slow.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for a whole response, which may be large and the link slow.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(15);
/// Replaces `RESPONSE_TIMEOUT` for the download of an avatar. It suffices at about 1 KB/s.
const AVATAR_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of passes over all servers before the call fails, unless `TOTAL_TIMEOUT` elapses first.
const ROUNDS: usize = 3;
/// Overall deadline for starting new attempts. An attempt that is already in progress keeps its own
/// timeout.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay between rounds, which gives a shard time to elect a leader.
const ROUND_DELAY: Duration = Duration::from_millis(700);

/// Maximum retry-after delay that a call waits out before retrying automatically. With a longer
/// delay, the rejection is returned to the caller.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(15);
/// Maximum sum of the retry-after delays of one call.
const TOTAL_RETRY_AFTER_MAX: Duration = Duration::from_secs(60);

/// Error from an RPC.
#[derive(Debug, thiserror::Error)]
pub enum RpcError {
    #[error("{0}")]
    Rejected(ServerError),
    /// A server address is invalid, or the trusted certificates cannot be loaded.
    #[error("{0}")]
    Invalid(String),
}

impl RpcError {
    fn unavailable(message: impl Into<String>) -> Self {
        Self::Rejected(ServerError::new(Code::Unavailable, message))
    }

    /// Returns the retry-after delay if a rate limit rejected the call.
    fn rate_limit_delay(&self) -> Option<Duration> {
        match self {
            Self::Rejected(ServerError {
                code: Code::TooManyRequests | Code::Overloaded,
                retry_after,
                ..
            }) => *retry_after,
            Self::Rejected(_) | Self::Invalid(_) => None,
        }
    }

    /// Returns whether the call may succeed on another server. TOO_MANY_REQUESTS applies to the
    /// caller, so every server would return it.
    fn should_fail_over(&self) -> bool {
        match self {
            Self::Rejected(rejection) => {
                rejection.retryable && rejection.code != Code::TooManyRequests
            }
            Self::Invalid(_) => false,
        }
    }
}

impl From<RpcError> for Error {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Rejected(rejection)
                if matches!(rejection.code, Code::Unauthenticated | Code::DeviceWiped) =>
            {
                Self::Unauthenticated(rejection)
            }
            RpcError::Rejected(rejection) => Self::Rejected(rejection),
            RpcError::Invalid(reason) => Self::Invalid(reason),
        }
    }
}

/// Client that calls a list of servers with failover and an optional `authorization` header.
#[derive(Clone, Debug)]
pub struct RpcClient {
    servers: ServerList,
    trust: Trust,
    authorization: Option<MetadataValue<Ascii>>,
    response_timeout: Duration,
}

impl RpcClient {
    /// Creates a client without connecting. Each call opens its own connection.
    pub fn new(servers: &[String]) -> Result<Self, ServerListError> {
        Ok(Self {
            servers: ServerList::new(servers)?,
            response_timeout: RESPONSE_TIMEOUT,
            trust: Trust::System,
            authorization: None,
        })
    }

    pub fn trust(self, trust: Trust) -> Self {
        Self { trust, ..self }
    }

    /// Connects through an HTTP proxy, if one is given.
    pub fn proxy(mut self, proxy: Option<Proxy>) -> Self {
        self.servers.proxy = proxy;
        self
    }

    /// Sets the `authorization` header for all calls. Returns `None` if `value` is not a valid
    /// header value.
    pub fn authorization(self, value: &str) -> Option<Self> {
        let mut value: MetadataValue<Ascii> = value.parse().ok()?;
        value.set_sensitive(true);
        Some(Self {
            authorization: Some(value),
            ..self
        })
    }

    /// Returns the value of the `authorization` header.
    pub(crate) fn authorization_header(&self) -> Option<&[u8]> {
        Some(self.authorization.as_ref()?.as_encoded_bytes())
    }

    /// Returns the server list, for [`RpcClient::connect`].
    pub(crate) fn servers(&self) -> ServerList {
        self.servers.clone()
    }

    /// Connects to the next of these servers, for requests other than gRPC.
    pub(crate) async fn connect(&self, servers: &mut ServerList) -> Result<Channel, RpcError> {
        let transport = servers.load_transport(&self.trust);
        let transport = transport.map_err(|error| RpcError::Invalid(error.to_string()))?;
        let server = servers.next();
        let endpoint = transport
            .endpoint(&server)
            .map_err(|_| RpcError::Invalid(format!("{server} is not a valid URL")))?;
        let connect_result = transport.connect(endpoint, CALL_TIMEOUT).await;
        connect_result.map_err(|error| {
            RpcError::unavailable(format!(
                "failed to connect to {server}: {}",
                root_cause(&error)
            ))
        })
    }

    /// Returns a client that waits long enough to download an avatar on a slow link.
    #[must_use]
    pub fn for_avatar(&self) -> Self {
        Self {
            response_timeout: AVATAR_TIMEOUT,
            ..self.clone()
        }
    }

    /// Makes a call, and retries if it is rate limited with a short retry-after delay. `new_client`
    /// constructs the service's gRPC client.
    pub async fn call<C, Q: Clone, A>(
        &self,
        new_client: impl Fn(Channel) -> C,
        message: Q,
        call: impl AsyncFn(C, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, RpcError> {
        let mut total_delay = Duration::ZERO;
        loop {
            let error = match self.try_servers(&new_client, message.clone(), &call).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let delay = error.rate_limit_delay().map(|delay| delay.max(ROUND_DELAY));
            let is_short = |delay: &Duration| {
                *delay <= RETRY_AFTER_MAX && total_delay + *delay <= TOTAL_RETRY_AFTER_MAX
            };
            let delay = delay.filter(is_short).ok_or(error)?;
            total_delay += delay;
            // Jitter prevents a thundering herd.
            tokio::time::sleep(delay.mul_f64(rand::random_range(1.0..1.25))).await;
        }
    }

    /// Tries the servers in turn until one returns success or a final rejection.
    async fn try_servers<C, Q: Clone, A>(
        &self,
        new_client: &impl Fn(Channel) -> C,
        message: Q,
        call: &impl AsyncFn(C, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, RpcError> {
        let deadline = Instant::now() + TOTAL_TIMEOUT;
        let mut servers = self.servers.clone();
        let transport = servers.load_transport(&self.trust);
        let transport = transport.map_err(|error| RpcError::Invalid(error.to_string()))?;
        let mut last_error = RpcError::unavailable("no server was tried");
        for attempt in 0..ROUNDS * servers.len() {
            if Instant::now() >= deadline {
                break;
            }
            if attempt > 0 && attempt % servers.len() == 0 {
                tokio::time::sleep(ROUND_DELAY).await;
            }
            let server = servers.next();
            let mut endpoint = transport
                .endpoint(&server)
                .map_err(|_| RpcError::Invalid(format!("{server} is not a valid URL")))?;
            if attempt < servers.len() {
                endpoint = endpoint.timeout(CALL_TIMEOUT);
            }
            let channel = match transport.connect(endpoint, CALL_TIMEOUT).await {
                Ok(channel) => channel,
                Err(error) => {
                    let reason = format!("failed to connect to {server}: {}", root_cause(&error));
                    last_error = RpcError::unavailable(reason);
                    continue;
                }
            };
            let response = call(new_client(channel), self.request(message.clone()));
            let Ok(response) = timeout(self.response_timeout, response).await else {
                last_error = RpcError::unavailable(format!("{server} did not respond in time"));
                continue;
            };
            match response {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => match RpcError::Rejected(status_to_error(&server, &status)) {
                    error if error.should_fail_over() => last_error = error,
                    error => return Err(error),
                },
            }
        }
        Err(last_error)
    }

    fn request<Q>(&self, message: Q) -> Request<Q> {
        let mut request = Request::new(message);
        if let Some(value) = &self.authorization {
            let metadata = request.metadata_mut();
            metadata.insert("authorization", value.clone());
        }
        request
    }
}

/// Converts a gRPC status to a [`ServerError`]. A status without a Roost error did not come from a
/// Roost server, so another server may succeed.
pub fn status_to_error(server: &str, status: &Status) -> ServerError {
    match decode_error(status) {
        Some(error) => ServerError::from(error),
        None => ServerError::new(Code::Unavailable, describe_grpc_status(server, status)),
    }
}

#[cfg(test)]
mod tests {
    use roost_api::accounts::ListDevicesRequest;
    use roost_api::accounts::accounts_client::AccountsClient;

    use super::*;

    /// A peer port or another application's port counts as an unreachable server: the next server
    /// is tried, and the error includes the address to check.
    #[test]
    fn non_roost_response_triggers_failover() {
        for status in [
            Status::unknown("connection reset"),
            Status::unimplemented(""),
            Status::unauthenticated("gateway"),
            Status::permission_denied("gateway"),
            Status::internal("h2 protocol error"),
        ] {
            let error = RpcError::Rejected(status_to_error("http://a:1", &status));
            assert!(error.should_fail_over(), "{error:?}");
            assert!(error.to_string().contains("http://a:1"));
        }
    }

    #[tokio::test]
    async fn stalled_response_is_retried() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a port should be free");
        let address = listener.local_addr().expect("the listener should be bound");
        let client = RpcClient::new(&[address.to_string()]).expect("the address should be valid");
        let is_first = std::cell::Cell::new(true);
        let call = client.call(drop, (), async |(), _| {
            if is_first.replace(false) {
                tokio::spawn(async {
                    tokio::time::pause();
                    tokio::time::advance(RESPONSE_TIMEOUT).await;
                    tokio::time::resume();
                });
                std::future::pending::<()>().await;
            }
            Ok(Response::new(()))
        });
        let result = timeout(3 * RESPONSE_TIMEOUT, call).await;
        assert!(matches!(result, Ok(Ok(()))), "{result:?}");
    }

    /// A call that needs longer than usual, such as on a distant cluster, would otherwise fail on
    /// every attempt.
    #[tokio::test]
    async fn second_round_waits_longer_for_a_response() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let listener = listener.expect("a port should be free");
        let address = listener.local_addr().expect("the listener should be bound");
        let client = RpcClient::new(&[address.to_string()]).expect("the address should be valid");
        let rounds = std::cell::Cell::new(0);
        let call = client.call(AccountsClient::new, (), async |mut accounts, _| {
            rounds.update(|rounds| rounds + 1);
            tokio::time::pause();
            let silent_call = accounts.list_devices(ListDevicesRequest::default());
            let result = timeout(2 * CALL_TIMEOUT, silent_call).await;
            tokio::time::resume();
            result.map_or(Ok(Response::new(())), |it| it.map(|it| it.map(drop)))
        });
        assert!(matches!(call.await, Ok(())));
        assert_eq!(rounds.get(), 2);
    }

    /// Failing over would not help: the request would only count against the rate limit again.
    #[test]
    fn too_many_requests_does_not_trigger_failover() {
        for (code, should_fail_over) in [(Code::Overloaded, true), (Code::TooManyRequests, false)] {
            let error = RpcError::Rejected(ServerError::new(code, ""));
            assert_eq!(error.should_fail_over(), should_fail_over, "{code:?}");
        }
    }
}
