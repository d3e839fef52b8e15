//! Jobs that call services outside the cluster. The leader dispatches them when they are due, and
//! workers in higher layers run them.

use roost_base::ids::ShardId;
use roost_proto::storage::{Job, JobId, job};
use tokio::sync::mpsc;

/// Maximum number of jobs queued for one service's worker, across all shards that this node leads.
/// Additional jobs stay in their shards' timers.
const QUEUED_JOBS_MAX: usize = 32;
/// Number of queues. In order: one for the SMS provider, one per push service (by enum value), one
/// for webhooks, and one for webhooks whose last call failed.
const QUEUE_COUNT: usize = 7;

/// A due job. It remains scheduled until a `FinishJob` command for it is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalJob {
    /// The shard that holds the job.
    pub shard: ShardId,
    /// The job's key in the shard's timers.
    pub id: JobId,
    /// The work to do and the number of failed attempts.
    pub job: Job,
}

/// One queue per service, so that an outage of one service does not delay the others.
#[derive(Clone, Debug)]
pub struct JobQueues([mpsc::Sender<ExternalJob>; QUEUE_COUNT]);

impl JobQueues {
    /// Creates the queues and their receivers, in the order documented on `QUEUE_COUNT`.
    #[must_use]
    pub fn new() -> (Self, Vec<mpsc::Receiver<ExternalJob>>) {
        let mut receivers = Vec::with_capacity(QUEUE_COUNT);
        let queues = std::array::from_fn(|_| {
            let (sender, receiver) = mpsc::channel(QUEUED_JOBS_MAX);
            receivers.push(receiver);
            sender
        });
        (Self(queues), receivers)
    }

    /// Returns the queue for a job, or `None` if no service handles it.
    pub(super) fn queue_for(&self, job: &Job) -> Option<&mpsc::Sender<ExternalJob>> {
        match &job.job {
            Some(job::Job::SendPin(_)) => self.0.first(),
            Some(job::Job::SendPush(wake)) => {
                let service = wake.target.as_ref().map_or(0, |target| target.service);
                self.0.get(usize::try_from(service).ok()?)
            }
            Some(job::Job::CallWebhook(_)) if job.failures == 0 => self.0.get(QUEUE_COUNT - 2),
            // Failing webhooks get a separate queue. Otherwise unresponsive webhooks would
            // repeatedly use up all of the worker's concurrency.
            Some(job::Job::CallWebhook(_)) => self.0.last(),
            _ => None,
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
