//! Jobs that call services outside the cluster. The leader dispatches them when they are due, and
//! workers in higher layers run them.

use roost_base::ids::ShardId;
use roost_proto::accounts::PushService;
use roost_proto::storage::{Job, JobId, job};
use tokio::sync::mpsc;
use tokio::time::Instant;

/// Maximum number of jobs queued for one service's worker, across all shards that this node leads.
/// Additional jobs stay in their shards' timers.
const QUEUED_JOBS_MAX: usize = 32;

/// A due job. It remains scheduled until a `FinishJob` command for it is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalJob {
    /// The shard that holds the job.
    pub shard: ShardId,
    /// The job's key in the shard's timers.
    pub id: JobId,
    /// The work to do and the number of failed attempts.
    pub job: Job,
    /// Shard time at which the job was dispatched, in milliseconds, and the same moment on the
    /// monotonic clock.
    pub dispatched_at: (u64, Instant),
}

impl ExternalJob {
    /// Returns the current shard time in milliseconds. Deadlines and retries must use it, because
    /// this node's wall clock may be wrong.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        let (time_ms, instant) = self.dispatched_at;
        time_ms.saturating_add(instant.elapsed().as_millis() as u64)
    }
}

/// One end of each worker's queue. Every service has its own queue, so that an outage of one
/// service does not delay the others.
#[derive(Clone, Debug)]
pub struct PerWorker<T> {
    /// PINs for the SMS provider.
    pub sms: T,
    /// Notifications for Firebase Cloud Messaging.
    pub push_fcm: T,
    /// Notifications for the Apple Push Notification service.
    pub push_apns: T,
    /// Notifications for Web Push.
    pub push_web: T,
    /// Notifications for the operator's push webhook.
    pub push_webhook: T,
    /// Calls to the webhooks of service accounts.
    pub webhooks: T,
    /// Calls to webhooks whose last call failed. In a shared queue, unresponsive webhooks would
    /// repeatedly use up all of the worker's concurrency.
    pub failing_webhooks: T,
}

/// The sending ends of the queues.
pub type JobQueues = PerWorker<mpsc::Sender<ExternalJob>>;

/// The receiving ends of the queues.
pub type JobReceivers = PerWorker<mpsc::Receiver<ExternalJob>>;

impl JobQueues {
    /// Creates the queues and their receivers.
    #[must_use]
    pub fn new() -> (Self, JobReceivers) {
        let (sms, sms_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (push_fcm, push_fcm_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (push_apns, push_apns_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (push_web, push_web_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (push_webhook, push_webhook_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (webhooks, webhooks_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let (failing_webhooks, failing_webhooks_receiver) = mpsc::channel(QUEUED_JOBS_MAX);
        let queues = Self {
            sms,
            push_fcm,
            push_apns,
            push_web,
            push_webhook,
            webhooks,
            failing_webhooks,
        };
        let receivers = JobReceivers {
            sms: sms_receiver,
            push_fcm: push_fcm_receiver,
            push_apns: push_apns_receiver,
            push_web: push_web_receiver,
            push_webhook: push_webhook_receiver,
            webhooks: webhooks_receiver,
            failing_webhooks: failing_webhooks_receiver,
        };
        (queues, receivers)
    }

    /// Returns the queue for a job, or `None` if no service handles it.
    pub(super) fn queue_for(&self, job: &Job) -> Option<&mpsc::Sender<ExternalJob>> {
        match job.job.as_ref()? {
            job::Job::SendPin(_) => Some(&self.sms),
            job::Job::SendPush(push) => match push.target.as_ref()?.service() {
                PushService::Fcm => Some(&self.push_fcm),
                PushService::Apns => Some(&self.push_apns),
                PushService::Web => Some(&self.push_web),
                PushService::Webhook => Some(&self.push_webhook),
                // The state machine never stores a target without a service.
                PushService::Unspecified => None,
            },
            job::Job::CallWebhook(_) if job.failures == 0 => Some(&self.webhooks),
            job::Job::CallWebhook(_) => Some(&self.failing_webhooks),
            job::Job::ExpireSignUp(_)
            | job::Job::RemoveIdleDevices(_)
            | job::Job::MaintainGroup(_)
            | job::Job::ExpireFiles(_)
            | job::Job::ExpireFileRecipients(_)
            | job::Job::ForgetUpload(_)
            | job::Job::Withdraw(_)
            | job::Job::Reconcile(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failing_webhooks_do_not_block_healthy_ones() {
        let (queues, _receivers) = JobQueues::new();
        let queue = |failures| {
            let job = Some(job::Job::CallWebhook("bot".to_owned()));
            queues
                .queue_for(&Job { failures, job })
                .expect("the job should have a queue")
        };
        let _permits = queue(1)
            .try_reserve_many(QUEUED_JOBS_MAX)
            .expect("the queue should have capacity");
        assert_eq!(
            (queue(9).capacity(), queue(0).capacity()),
            (0, QUEUED_JOBS_MAX)
        );
    }
}
