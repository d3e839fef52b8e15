//! Wakes devices with push notifications. For setup, see
//! `docs/operate/configuration.md#push-notifications`.
//!
//! A notification carries no message content: the device connects and fetches its messages from the
//! cluster. This module never logs user ids or tokens.

mod apns;
mod circuit_breaker;
mod fcm;
mod jwt;
#[cfg(test)]
mod tests;
mod web_push;
mod webhook;

use std::sync::Arc;
use std::time::Duration;

use reqwest::{RequestBuilder, Response, StatusCode};
use roost_base::config::Push;
use roost_base::metrics;
use roost_base::problems::{self, Code};
use roost_cluster::replica::ExternalJob;
use roost_cluster::router::Router;
use roost_proto::accounts::PushService;
use roost_proto::storage::{PushKind, PushTarget, SendPush, job};

use crate::jobs::http_client::{Client, SetupError};
use crate::jobs::{AttemptOutcome, JobHandler};

/// Delay before a job is retried after its first failure. The job waits in the shard's timers
/// rather than in the worker, because devices with dead endpoints would otherwise use up the
/// worker's limited concurrency.
const FIRST_RETRY_MS: u64 = 1_000;
/// Maximum retry delay. The delay doubles with each failure until it reaches this value.
const RETRY_MS_MAX: u64 = 30_000;

/// The reason why a push notification was not delivered.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// The service may still be configured on other nodes, for example during a configuration
    /// change.
    #[error("the push service is not configured on this node")]
    NotConfigured,
    #[error("the push service did not respond")]
    NoResponse(#[source] reqwest::Error),
    #[error("the push service has not responded to other requests")]
    Silent,
    #[error("the push service returned {status}")]
    Rejected { status: StatusCode },
    #[error("the push service no longer recognizes the token")]
    InvalidToken,
    /// A failure at Google's token endpoint, which exchanges the account's key for an access token.
    #[error("failed to authenticate with the push service: {0}")]
    Authentication(&'static str),
}

impl Error {
    /// Returns the retry delay in milliseconds after the given number of failed attempts.
    fn retry_delay_ms(&self, failures: u32) -> u64 {
        match self {
            // A client error indicates a misconfiguration, so back off longer until the operator
            // fixes it.
            Self::Rejected { status } if status.is_client_error() => {
                RETRY_MS_MAX << failures.min(7)
            }
            _ => RETRY_MS_MAX.min(FIRST_RETRY_MS << failures.min(7)),
        }
    }
}

/// Returns the public key that a browser needs to subscribe, in base64. Empty if Web Push is not
/// configured.
///
/// # Errors
/// Fails if the key file cannot be read.
pub fn web_push_public_key(settings: &Push) -> Result<String, SetupError> {
    let web = web_push::WebPush::load(settings)?;
    Ok(web.map(|web| web.public_key()).unwrap_or_default())
}

/// Validates a push token supplied by a client.
///
/// # Errors
/// Returns the reason to report to the client.
pub fn validate_token(
    settings: &Push,
    service: PushService,
    token: &str,
) -> Result<(), &'static str> {
    let is_configured = match service {
        PushService::Unspecified => return Ok(()),
        PushService::Fcm => !settings.fcm_account_file.as_os_str().is_empty(),
        PushService::Apns => !settings.apns_key_file.as_os_str().is_empty(),
        PushService::Web => !settings.web_key_file.as_os_str().is_empty(),
        PushService::Webhook => !settings.webhook_url.is_empty(),
    };
    if !is_configured {
        return Err("this push service is not configured on this server");
    }
    let is_valid = match service {
        PushService::Apns => !token.is_empty() && token.bytes().all(|b| b.is_ascii_hexdigit()),
        PushService::Web => web_push::allowed_endpoint(&settings.web_hosts, token).is_some(),
        _ => !token.is_empty(),
    };
    is_valid.then_some(()).ok_or("the push token is invalid")
}

/// A notification to send to a push service.
struct Notification<'a> {
    user: &'a str,
    target: &'a PushTarget,
    kind: PushKind,
    /// Wall-clock time, in milliseconds since the Unix epoch.
    now_ms: u64,
    /// Maximum time that the service may store the notification while the device is unreachable.
    ttl: Duration,
}

/// Clients for the push services that are configured on this node.
pub struct PushClients {
    fcm: Option<fcm::Fcm>,
    apns: Option<apns::Apns>,
    web: Option<web_push::WebPush>,
    webhook: Option<webhook::Webhook>,
}

impl PushClients {
    /// Loads the keys of the configured services.
    ///
    /// # Errors
    /// See [`SetupError`].
    pub fn load(settings: &Push) -> Result<Self, SetupError> {
        Ok(Self {
            fcm: fcm::Fcm::load(settings)?,
            apns: apns::Apns::load(settings)?,
            web: web_push::WebPush::load(settings)?,
            webhook: webhook::Webhook::load(settings)?,
        })
    }

    async fn deliver(&self, notification: &Notification<'_>) -> Result<(), Error> {
        match notification.target.service() {
            PushService::Fcm => {
                require_configured(self.fcm.as_ref())?
                    .deliver(notification)
                    .await
            }
            PushService::Apns => {
                require_configured(self.apns.as_ref())?
                    .deliver(notification)
                    .await
            }
            PushService::Web => {
                require_configured(self.web.as_ref())?
                    .deliver(notification)
                    .await
            }
            PushService::Webhook => {
                require_configured(self.webhook.as_ref())?
                    .deliver(notification)
                    .await
            }
            PushService::Unspecified => Err(Error::InvalidToken),
        }
    }
}

/// Returns the service if it is configured on this node.
fn require_configured<S>(service: Option<&S>) -> Result<&S, Error> {
    service.ok_or(Error::NotConfigured)
}

/// Sends the notifications of a single push service, so that an outage of one service does not
/// delay the others.
pub struct PushHandler {
    router: Arc<Router>,
    clients: Arc<PushClients>,
    service: PushService,
}

impl PushHandler {
    /// Creates the handler for `service`.
    #[must_use]
    pub fn new(router: Arc<Router>, clients: Arc<PushClients>, service: PushService) -> Self {
        // Initialize the counters, because Prometheus does not detect an increase in a counter
        // whose first sample is 1.
        for result in ["sent", "retried", "invalid_token"] {
            metrics::PUSH_NOTIFICATIONS.of(result).increment(0);
        }
        Self {
            router,
            clients,
            service,
        }
    }

    /// Makes one attempt to send the notification.
    async fn send(&self, job: &ExternalJob, wake: &SendPush) -> Result<(), Error> {
        let target = wake.target.as_ref().ok_or(Error::InvalidToken)?;
        let remaining_ms = wake.expires_ms.saturating_sub(job.now_ms());
        let notification = Notification {
            user: &wake.user,
            target,
            kind: wake.kind(),
            now_ms: (self.router.context.wall_clock)(),
            ttl: Duration::from_millis(remaining_ms),
        };
        self.clients.deliver(&notification).await
    }
}

impl JobHandler for PushHandler {
    async fn attempt(&self, job: &ExternalJob) -> AttemptOutcome {
        let Some(job::Job::SendPush(wake)) = &job.job.job else {
            return AttemptOutcome::Finished;
        };
        let send_result = self.send(job, wake).await;
        let now_ms = job.now_ms();
        let service = self.service.as_str_name();
        let (result, outcome) = match &send_result {
            Ok(()) => {
                problems::record_success(Code::PushFailing, service);
                let delay_ms = now_ms.saturating_sub(wake.scheduled_ms);
                metrics::PUSH_DELAY
                    .handle()
                    .record(delay_ms as f64 / 1000.0);
                ("sent", AttemptOutcome::Finished)
            }
            Err(Error::InvalidToken) => ("invalid_token", AttemptOutcome::InvalidToken),
            Err(error) => {
                let description = format_args!("notifications through {service} fail: {error}");
                problems::record_failure(Code::PushFailing, service, description);
                let at_ms = now_ms + error.retry_delay_ms(job.job.failures);
                ("retried", AttemptOutcome::RetryAt(at_ms))
            }
        };
        metrics::PUSH_NOTIFICATIONS.of(result).increment(1);
        if let Err(error) = send_result {
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(
                shard = %job.shard,
                service,
                error,
                result,
                "failed to send a push notification"
            );
        }
        outcome
    }

    fn record_in_progress(&self, count: usize) {
        let service = self.service.as_str_name();
        metrics::IN_FLIGHT_PUSH_NOTIFICATIONS
            .of(service)
            .set(count as f64);
    }
}

/// Sends a request to a push service and maps the response status to a result.
async fn send_request(http: &Client, request: RequestBuilder) -> Result<Response, Error> {
    let response = http.send(request).await;
    let response = response.map_err(Error::NoResponse)?;
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::GONE => Err(Error::InvalidToken),
        status => Err(Error::Rejected { status }),
    }
}
