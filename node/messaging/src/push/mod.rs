//! Wakes devices through push services. `docs/OPERATIONS.md#push-notifications` says how to set them up.
//!
//! A wake-up has no content: the device connects and gets its messages from the cluster. Nothing here logs a user or a token.

mod apns;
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
use roost_cluster::replica::ExternalJob;
use roost_cluster::router::Router;
use roost_proto::accounts::PushService;
use roost_proto::storage::{PushTarget, Wake, job};

use crate::jobs::http_client::SetupError;
use crate::jobs::{AttemptOutcome, JobHandler};

/// When a job comes back from the timetable after the first failed call. It waits there, and not in one of the few places of jobs in
/// progress: devices with a dead address would take these from all others.
const FIRST_RETRY_MS: u64 = 1_000;
/// The time doubles with each further failure, up to this one.
const RETRY_MS_MAX: u64 = 30_000;

/// Why a device was not woken.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// Other nodes may have the settings, for instance while they are changed.
    #[error("this node has no settings for the push service")]
    NotConfigured,
    #[error("the push service does not answer")]
    NoResponse(#[source] reqwest::Error),
    #[error("the push service answers {status}")]
    Rejected { status: StatusCode },
    #[error("the push service does not know the token any more")]
    InvalidToken,
    /// Google's server that exchanges the account's key for an access token.
    #[error("the login at the push service failed: {0}")]
    Login(&'static str),
}

impl Error {
    /// When a job comes back from the timetable, in milliseconds, after this number of failed attempts.
    fn retry_delay_ms(&self, failures: u32) -> u64 {
        match self {
            // The reason is a wrong setting, which the operator will correct some time.
            Self::Rejected { status } if status.is_client_error() => {
                RETRY_MS_MAX << failures.min(7)
            }
            _ => RETRY_MS_MAX.min(FIRST_RETRY_MS << failures.min(7)),
        }
    }
}

/// The public key that a browser needs for its subscription, in base64. Empty if the nodes wake no browsers.
///
/// # Errors
/// When the key's file cannot be read.
pub fn browser_key(settings: &Push) -> Result<String, SetupError> {
    let web = web_push::WebPush::load(settings)?;
    Ok(web.map(|web| web.public_key()).unwrap_or_default())
}

/// Checks what a client gives as its token.
///
/// # Errors
/// The reason for the client.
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
        return Err("this service does not wake devices here");
    }
    let is_valid = match service {
        PushService::Apns => !token.is_empty() && token.bytes().all(|b| b.is_ascii_hexdigit()),
        PushService::Web => web_push::endpoint(&settings.web_hosts, token).is_some(),
        _ => !token.is_empty(),
    };
    is_valid.then_some(()).ok_or("the push token is invalid")
}

/// What a push service is told.
struct Notification<'a> {
    user: &'a str,
    target: &'a PushTarget,
    urgent: bool,
    /// The wall clock's time, milliseconds since the Unix epoch.
    now_ms: u64,
    /// How long the service may keep the wake-up for a device that it does not reach.
    ttl: Duration,
}

/// The push services in a node's settings.
pub struct PushClients {
    fcm: Option<fcm::Fcm>,
    apns: Option<apns::Apns>,
    web: Option<web_push::WebPush>,
    webhook: Option<webhook::Webhook>,
}

impl PushClients {
    /// Reads the keys of the services that have settings.
    ///
    /// # Errors
    /// See [`Unusable`].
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
            PushService::Fcm => configured(self.fcm.as_ref())?.deliver(notification).await,
            PushService::Apns => configured(self.apns.as_ref())?.deliver(notification).await,
            PushService::Web => configured(self.web.as_ref())?.deliver(notification).await,
            PushService::Webhook => {
                configured(self.webhook.as_ref())?
                    .deliver(notification)
                    .await
            }
            PushService::Unspecified => Err(Error::InvalidToken),
        }
    }
}

/// The service, if this node has settings for it.
fn configured<S>(service: Option<&S>) -> Result<&S, Error> {
    service.ok_or(Error::NotConfigured)
}

/// All push services, in the order of their numbers.
pub const ALL_SERVICES: [PushService; 4] = [
    PushService::Fcm,
    PushService::Apns,
    PushService::Web,
    PushService::Webhook,
];

/// Does the wake-ups of one push service, so that a service that is down does not delay the others.
pub struct PushHandler {
    router: Arc<Router>,
    clients: Arc<PushClients>,
    service: PushService,
}

impl PushHandler {
    /// The wake-ups of this service.
    #[must_use]
    pub fn new(router: Arc<Router>, clients: Arc<PushClients>, service: PushService) -> Self {
        // Prometheus sees no increase in a counter that first appears as 1.
        for result in ["sent", "retried", "invalid_token"] {
            metrics::PUSH_NOTIFICATIONS.of(result).increment(0);
        }
        Self {
            router,
            clients,
            service,
        }
    }

    /// Shard time, as far as this node can tell: it may be ahead of the wall clock, but never before the job was due.
    fn now_ms(&self, job: &ExternalJob) -> u64 {
        (self.router.context.wall_clock)().max(job.id.due_ms)
    }

    /// Calls the service once.
    async fn send(&self, job: &ExternalJob, wake: &Wake) -> Result<(), Error> {
        let target = wake.target.as_ref().ok_or(Error::InvalidToken)?;
        let remaining_ms = wake.expires_ms.saturating_sub(self.now_ms(job));
        let notification = Notification {
            user: &wake.user,
            target,
            urgent: wake.urgent,
            now_ms: (self.router.context.wall_clock)(),
            ttl: Duration::from_millis(remaining_ms),
        };
        self.clients.deliver(&notification).await
    }
}

impl JobHandler for PushHandler {
    async fn attempt(&self, job: &ExternalJob) -> AttemptOutcome {
        let Some(job::Job::Wake(wake)) = &job.job.job else {
            return AttemptOutcome::Finished;
        };
        let sent = self.send(job, wake).await;
        let now_ms = self.now_ms(job);
        let (result, outcome) = match &sent {
            Ok(()) => {
                let delay_ms = now_ms.saturating_sub(wake.planned_ms);
                metrics::PUSH_DELAY
                    .handle()
                    .record(delay_ms as f64 / 1000.0);
                ("sent", AttemptOutcome::Finished)
            }
            Err(Error::InvalidToken) => ("invalid_token", AttemptOutcome::InvalidToken),
            Err(error) => {
                let at_ms = now_ms + error.retry_delay_ms(job.job.failures);
                ("retried", AttemptOutcome::RetryAt(at_ms))
            }
        };
        metrics::PUSH_NOTIFICATIONS.of(result).increment(1);
        if let Err(error) = sent {
            let service = self.service.as_str_name();
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(shard = %job.shard, service, error, result, "a device was not woken");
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

/// Calls a service, and turns its answer into a result.
async fn send_request(request: RequestBuilder) -> Result<Response, Error> {
    let response = request.send().await;
    let response = response.map_err(|error| Error::NoResponse(error.without_url()))?;
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::GONE => Err(Error::InvalidToken),
        status => Err(Error::Rejected { status }),
    }
}
