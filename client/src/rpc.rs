//! Calls with one request, outside of sessions: the loop over the servers that all services share.

use std::time::Duration;

use roost_api::status::error_in;
use roost_api::v1::Code;
use tokio::time::Instant;
use tonic::metadata::{Ascii, MetadataValue};
use tonic::transport::Channel;
use tonic::{Request, Response, Status};

use crate::connection::root;
use crate::error::{Error, ServerError, foreign};
use crate::servers::{Servers, Unusable};
use crate::tls::{Trust, endpoint};

/// Time-out of one call to one server.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Rounds over all servers before the call fails, unless `ALL_TIMEOUT` is over earlier.
const ROUNDS: usize = 3;
/// After this time no new attempt begins. An attempt that has begun keeps its own time-out.
const ALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause between rounds, so that a shard can elect a leader.
const ROUND_PAUSE: Duration = Duration::from_millis(700);

/// Maximum advised delay that a call waits for by itself. A longer one is returned to the caller.
const DELAY_MAX: Duration = Duration::from_secs(15);
/// Maximum sum of the advised delays of one call.
const DELAYS_MAX: Duration = Duration::from_secs(60);

/// Why a call failed.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    #[error("{0}")]
    Rejected(ServerError),
    /// A server's address or the trusted certificates cannot be used.
    #[error("{0}")]
    Invalid(String),
}

impl CallError {
    fn unavailable(message: impl Into<String>) -> Self {
        Self::Rejected(ServerError::of(Code::Unavailable, message))
    }

    /// Returns the advised delay if a rate limit has rejected the call.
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

    /// Whether another server may carry out the call. TOO_MANY_REQUESTS is about the caller, so every server answers it.
    fn is_for_another_server(&self) -> bool {
        match self {
            Self::Rejected(rejection) => {
                rejection.retryable && rejection.code != Code::TooManyRequests
            }
            Self::Invalid(_) => false,
        }
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match error {
            CallError::Rejected(rejection) if rejection.code == Code::Unauthenticated => {
                Self::Unauthenticated(rejection)
            }
            CallError::Rejected(rejection) => Self::Rejected(rejection),
            CallError::Invalid(what) => Self::Invalid(what),
        }
    }
}

/// The servers to call, and the header that authorizes the calls.
#[derive(Clone, Debug)]
pub struct Calls {
    servers: Servers,
    trust: Trust,
    authorization: Option<MetadataValue<Ascii>>,
}

impl Calls {
    /// Opens no connection yet; each call opens its own.
    pub fn new(servers: &[String]) -> Result<Self, Unusable> {
        Ok(Self {
            servers: Servers::new(servers)?,
            trust: Trust::System,
            authorization: None,
        })
    }

    pub fn trust(self, trust: Trust) -> Self {
        Self { trust, ..self }
    }

    /// Sends this value of the header `authorization` with each call. `None` if it is not plain text.
    pub fn authorization(self, value: &str) -> Option<Self> {
        let mut value: MetadataValue<Ascii> = value.parse().ok()?;
        value.set_sensitive(true);
        Some(Self {
            authorization: Some(value),
            ..self
        })
    }

    /// The value of the header `authorization`.
    pub(crate) fn header(&self) -> Option<&[u8]> {
        Some(self.authorization.as_ref()?.as_encoded_bytes())
    }

    /// The servers, for [`Calls::connect`].
    pub(crate) fn servers(&self) -> Servers {
        self.servers.clone()
    }

    /// Connects to the next of these servers, for requests of another kind.
    pub(crate) async fn connect(&self, servers: &mut Servers) -> Result<Channel, CallError> {
        let authorities = servers.authorities(&self.trust);
        let authorities = authorities.map_err(|error| CallError::Invalid(error.to_string()))?;
        let server = servers.next();
        let endpoint = endpoint(&server, authorities.as_ref())
            .map_err(|_| CallError::Invalid(format!("{server} is not a URL")))?;
        let connected = endpoint.connect_timeout(CALL_TIMEOUT).connect().await;
        connected.map_err(|error| {
            CallError::unavailable(format!("{server} cannot be reached: {}", root(&error)))
        })
    }

    /// Makes a call, and repeats it after the short delays that rate limits advise. `client` makes
    /// the service's client.
    pub async fn call<C, Q: Clone, A>(
        &self,
        client: impl Fn(Channel) -> C,
        message: Q,
        call: impl AsyncFn(C, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, CallError> {
        let mut waited = Duration::ZERO;
        loop {
            let error = match self.try_servers(&client, message.clone(), &call).await {
                Ok(response) => return Ok(response),
                Err(error) => error,
            };
            let delay = error.rate_limit_delay().map(|delay| delay.max(ROUND_PAUSE));
            let is_short = |delay: &Duration| *delay <= DELAY_MAX && waited + *delay <= DELAYS_MAX;
            let delay = delay.filter(is_short).ok_or(error)?;
            waited += delay;
            // Jitter keeps a crowd from returning all at once.
            tokio::time::sleep(delay.mul_f64(rand::random_range(1.0..1.25))).await;
        }
    }

    /// Tries the servers in turn until one answers with success or a final rejection.
    async fn try_servers<C, Q: Clone, A>(
        &self,
        client: &impl Fn(Channel) -> C,
        message: Q,
        call: &impl AsyncFn(C, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, CallError> {
        let deadline = Instant::now() + ALL_TIMEOUT;
        let mut servers = self.servers.clone();
        let authorities = servers.authorities(&self.trust);
        let authorities = authorities.map_err(|error| CallError::Invalid(error.to_string()))?;
        let mut last = CallError::unavailable("no server was asked");
        for attempt in 0..ROUNDS * servers.len() {
            if Instant::now() >= deadline {
                break;
            }
            if attempt > 0 && attempt % servers.len() == 0 {
                tokio::time::sleep(ROUND_PAUSE).await;
            }
            let server = servers.next();
            let channel = endpoint(&server, authorities.as_ref())
                .map_err(|_| CallError::Invalid(format!("{server} is not a URL")))?
                .connect_timeout(CALL_TIMEOUT)
                .timeout(CALL_TIMEOUT);
            let channel = match channel.connect().await {
                Ok(channel) => channel,
                Err(error) => {
                    let why = format!("{server} cannot be reached: {}", root(&error));
                    last = CallError::unavailable(why);
                    continue;
                }
            };
            match call(client(channel), self.request(message.clone())).await {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) => match CallError::Rejected(rejection(&server, &status)) {
                    error if error.is_for_another_server() => last = error,
                    error => return Err(error),
                },
            }
        }
        Err(last)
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

/// Converts a gRPC status. A status without a Roost error is not from a Roost server, so another server may succeed.
pub fn rejection(server: &str, status: &Status) -> ServerError {
    use tonic::Code as Grpc;
    match (error_in(status), status.code()) {
        (Some(error), _) => ServerError::from(error),
        (None, Grpc::Unauthenticated | Grpc::PermissionDenied) => {
            ServerError::of(Code::Unauthenticated, status.message())
        }
        (None, _) => ServerError::of(Code::Unavailable, foreign(server, status)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A port for other nodes, or of another program, counts as an unreachable server: the next server is asked, and
    /// the message names the address to check.
    #[test]
    fn an_answer_that_is_not_from_roost_counts_as_no_server() {
        for status in [
            Status::unknown("connection reset"),
            Status::unimplemented(""),
            Status::internal("h2 protocol error"),
        ] {
            let error = CallError::Rejected(rejection("http://a:1", &status));
            assert!(error.is_for_another_server(), "{error:?}");
            assert!(error.to_string().contains("http://a:1"));
        }
    }

    /// Another server would only count the request again.
    #[test]
    fn a_caller_with_too_many_requests_asks_no_other_server() {
        for (code, is_for_another) in [(Code::Overloaded, true), (Code::TooManyRequests, false)] {
            let error = CallError::Rejected(ServerError::of(code, ""));
            assert_eq!(error.is_for_another_server(), is_for_another, "{code:?}");
        }
    }
}
