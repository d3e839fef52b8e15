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

use crate::jobs::http_client::Unusable;
use crate::jobs::{Attempt, Service};

/// When a job comes back from the timetable after the first failed call. It waits there, and not in one of the few places of jobs in
/// progress: devices with a dead address would take these from all others.
const FIRST_RETRY_MS: u64 = 1_000;
/// The time doubles with each further failure, up to this one.
const RETRY_MS: u64 = 30_000;

/// Why a device was not woken.
#[derive(Debug, thiserror::Error)]
enum Error {
    /// Other nodes may have the settings, for instance while they are changed.
    #[error("this node has no settings for the push service")]
    NotConfigured,
    #[error("the push service does not answer")]
    NoAnswer(#[source] reqwest::Error),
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
    fn pause_ms(&self, failures: u32) -> u64 {
        match self {
            // The reason is a wrong setting, which the operator will correct some time.
            Self::Rejected { status } if status.is_client_error() => RETRY_MS << failures.min(7),
            _ => RETRY_MS.min(FIRST_RETRY_MS << failures.min(7)),
        }
    }
}

/// The public key that a browser needs for its subscription, in base64. Empty if the nodes wake no browsers.
///
/// # Errors
/// When the key's file cannot be read.
pub fn browser_key(settings: &Push) -> Result<String, Unusable> {
    let web = web_push::Web::load(settings)?;
    Ok(web.map(|web| web.public_key()).unwrap_or_default())
}

/// Checks what a client gives as its token.
///
/// # Errors
/// The reason for the client.
pub fn check(settings: &Push, service: PushService, token: &str) -> Result<(), &'static str> {
    let is_set = match service {
        PushService::Unspecified => return Ok(()),
        PushService::Fcm => !settings.fcm_account_file.as_os_str().is_empty(),
        PushService::Apns => !settings.apns_key_file.as_os_str().is_empty(),
        PushService::Web => !settings.web_key_file.as_os_str().is_empty(),
        PushService::Webhook => !settings.webhook_url.is_empty(),
    };
    if !is_set {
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
struct Call<'a> {
    user: &'a str,
    target: &'a PushTarget,
    urgent: bool,
    /// The wall clock's time, milliseconds since the Unix epoch.
    now_ms: u64,
    /// How long the service may keep the wake-up for a device that it does not reach.
    valid_for: Duration,
}

/// The push services in a node's settings.
pub struct Services {
    fcm: Option<fcm::Fcm>,
    apns: Option<apns::Apns>,
    web: Option<web_push::Web>,
    webhook: Option<webhook::Webhook>,
}

impl Services {
    /// Reads the keys of the services that have settings.
    ///
    /// # Errors
    /// See [`Unusable`].
    pub fn load(settings: &Push) -> Result<Self, Unusable> {
        Ok(Self {
            fcm: fcm::Fcm::load(settings)?,
            apns: apns::Apns::load(settings)?,
            web: web_push::Web::load(settings)?,
            webhook: webhook::Webhook::load(settings)?,
        })
    }

    async fn call(&self, call: &Call<'_>) -> Result<(), Error> {
        match call.target.service() {
            PushService::Fcm => set(self.fcm.as_ref())?.call(call).await,
            PushService::Apns => set(self.apns.as_ref())?.call(call).await,
            PushService::Web => set(self.web.as_ref())?.call(call).await,
            PushService::Webhook => set(self.webhook.as_ref())?.call(call).await,
            PushService::Unspecified => Err(Error::InvalidToken),
        }
    }
}

/// The service, if this node has settings for it.
fn set<S>(service: Option<&S>) -> Result<&S, Error> {
    service.ok_or(Error::NotConfigured)
}

/// All push services, in the order of their numbers.
pub const ALL: [PushService; 4] = [
    PushService::Fcm,
    PushService::Apns,
    PushService::Web,
    PushService::Webhook,
];

/// Does the wake-ups of one push service, so that a service that is down does not delay the others.
pub struct Wakes {
    router: Arc<Router>,
    services: Arc<Services>,
    service: PushService,
}

impl Wakes {
    /// The wake-ups of this service.
    #[must_use]
    pub fn new(router: Arc<Router>, services: Arc<Services>, service: PushService) -> Self {
        // Prometheus sees no increase in a counter that first appears as 1.
        for result in ["sent", "retried", "invalid_token"] {
            metrics::WAKES.of(result).increment(0);
        }
        Self {
            router,
            services,
            service,
        }
    }

    /// Shard time, as far as this node can tell: it may be ahead of the wall clock, but never before the job was due.
    fn now_ms(&self, job: &ExternalJob) -> u64 {
        (self.router.context.wall)().max(job.id.due_ms)
    }

    /// Calls the service once.
    async fn send(&self, job: &ExternalJob, wake: &Wake) -> Result<(), Error> {
        let target = wake.target.as_ref().ok_or(Error::InvalidToken)?;
        let left_ms = wake.expires_ms.saturating_sub(self.now_ms(job));
        let call = Call {
            user: &wake.user,
            target,
            urgent: wake.urgent,
            now_ms: (self.router.context.wall)(),
            valid_for: Duration::from_millis(left_ms),
        };
        self.services.call(&call).await
    }
}

impl Service for Wakes {
    async fn attempt(&self, job: &ExternalJob) -> Attempt {
        let Some(job::Job::Wake(wake)) = &job.job.job else {
            return Attempt::Ended;
        };
        let sent = self.send(job, wake).await;
        let now_ms = self.now_ms(job);
        let (result, attempt) = match &sent {
            Ok(()) => {
                let delay_ms = now_ms.saturating_sub(wake.planned_ms);
                metrics::WAKE_DELAY
                    .handle()
                    .record(delay_ms as f64 / 1000.0);
                ("sent", Attempt::Ended)
            }
            Err(Error::InvalidToken) => ("invalid_token", Attempt::InvalidToken),
            Err(error) => {
                let at_ms = now_ms + error.pause_ms(job.job.failures);
                ("retried", Attempt::Again(at_ms))
            }
        };
        metrics::WAKES.of(result).increment(1);
        if let Err(error) = sent {
            let service = self.service.as_str_name();
            let error = format!("{:#}", anyhow::Error::from(error));
            tracing::warn!(shard = %job.shard, service, error, result, "a device was not woken");
        }
        attempt
    }

    fn measure(&self, working: usize) {
        let service = self.service.as_str_name();
        metrics::SENDING_WAKES.of(service).set(working as f64);
    }
}

/// Calls a service, and turns its answer into a result.
async fn answer(call: RequestBuilder) -> Result<Response, Error> {
    let response = call.send().await;
    let response = response.map_err(|error| Error::NoAnswer(error.without_url()))?;
    match response.status() {
        status if status.is_success() => Ok(response),
        StatusCode::GONE => Err(Error::InvalidToken),
        status => Err(Error::Rejected { status }),
    }
}
