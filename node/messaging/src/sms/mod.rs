//! Sends PINs to phones by SMS. This module never logs a PIN or a phone number.

mod provider;
#[cfg(test)]
mod tests;

use std::sync::Arc;

pub use provider::Provider;
use provider::{Error, SmsMessage};
use roost_base::auth::Hash;
use roost_base::metrics;
use roost_base::problems::{self, Code};
use roost_cluster::replica::ExternalJob;
use roost_cluster::router::Router;
use roost_proto::storage::{SendPin, job};
use roost_state::shard::expires_ms;

use crate::jobs::{AttemptOutcome, JobHandler};

/// Delay after the first failed attempt. It doubles with each failure, so a PIN gets at most 7
/// attempts.
const RETRY_DELAY_MS: u64 = 5_000;

/// Sends SMS messages for the shards that this node leads.
pub struct SmsHandler {
    router: Arc<Router>,
    provider: Option<Provider>,
}

impl SmsHandler {
    /// Creates the handler. Without a provider, every SMS is retried later, possibly by another
    /// node.
    #[must_use]
    pub fn new(router: Arc<Router>, provider: Option<Provider>) -> Self {
        // Initialize the counters, because Prometheus does not detect an increase in a counter
        // whose first sample is 1.
        for result in ["sent", "retried", "given_up"] {
            metrics::SMS_ATTEMPTS.of(result).increment(0);
        }
        Self { router, provider }
    }

    async fn send(&self, job: &ExternalJob, pin: &SendPin) -> Result<(), Error> {
        if expires_ms(&job.job).is_none_or(|expires_ms| job.now_ms() >= expires_ms) {
            return Err(Error::Expired);
        }
        let provider = self.provider.as_ref().ok_or(Error::NoProvider)?;
        let context = &self.router.context;
        let SendPin {
            user,
            request_secret_hash: request,
            requested_ms,
        } = pin;
        let pin = context.placement().secret.pin(user, request, *requested_ms);
        let id = Hash::of(&[user.as_bytes(), request, &requested_ms.to_be_bytes()].concat());
        let name = &context.config.sms.app_name;
        let sms = SmsMessage {
            to: user.clone(),
            body: format!("{pin} is your PIN for {name}. Do not share it."),
            id: hex::encode(id.as_bytes()),
        };
        provider.send(&sms, (context.wall_clock)()).await
    }
}

impl JobHandler for SmsHandler {
    async fn attempt(&self, job: &ExternalJob) -> AttemptOutcome {
        let Some(job::Job::SendPin(pin)) = &job.job.job else {
            return AttemptOutcome::Finished;
        };
        let send_result = self.send(job, pin).await;
        let now_ms = job.now_ms();
        let Err(error) = send_result else {
            let delay_ms = now_ms.saturating_sub(pin.requested_ms);
            metrics::SMS_DELAY.handle().record(delay_ms as f64 / 1000.0);
            metrics::SMS_ATTEMPTS.of("sent").increment(1);
            problems::record_success(Code::SmsFailing, "");
            return AttemptOutcome::Finished;
        };
        let retry_at_ms = retry_at_ms(job, now_ms).filter(|_| error.is_retryable());
        let result = retry_at_ms.map_or("given_up", |_| "retried");
        metrics::SMS_ATTEMPTS.of(result).increment(1);
        if !error.concerns_only_this_sms() {
            let description = format_args!("PINs cannot be sent: {error}");
            problems::record_failure(Code::SmsFailing, "", description);
        }
        let error = format!("{:#}", anyhow::Error::from(error));
        tracing::warn!(shard = %job.shard, error, result, "failed to send an SMS");
        retry_at_ms.map_or(AttemptOutcome::Finished, AttemptOutcome::RetryAt)
    }

    fn record_in_progress(&self, count: usize) {
        metrics::IN_FLIGHT_SMS.handle().set(count as f64);
    }
}

/// Returns when to retry after a failed attempt, or `None` if the PIN will have expired by then.
fn retry_at_ms(job: &ExternalJob, now_ms: u64) -> Option<u64> {
    let delay_ms = RETRY_DELAY_MS << job.job.failures.min(16);
    Some(now_ms + delay_ms).filter(|at_ms| Some(*at_ms) < expires_ms(&job.job))
}
