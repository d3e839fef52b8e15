//! Jobs that need the world outside the cluster. The leader's chores find them when they are due, and workers above this module do
//! them.

use roost_base::types::ShardId;
use roost_proto::storage::{Job, JobId, job};
use tokio::sync::mpsc;

/// Jobs of one service that wait for its worker, of all shards that this node leads. Beyond it, jobs wait in their shards'
/// timetables.
const QUEUED_JOBS_MAX: usize = 32;
/// The provider of text messages, the push services by their numbers, webhooks, and webhooks whose last call has failed.
const SERVICE_COUNT: usize = 7;

/// A due job. It stays in the timetable until a `FinishJob` command for it is applied.
#[derive(Clone, Debug, PartialEq)]
pub struct ExternalJob {
    /// The shard that holds the job.
    pub shard: ShardId,
    /// The job's place in the shard's timetable.
    pub id: JobId,
    /// What to do, and how many attempts have failed.
    pub job: Job,
}

/// A queue for each service, so that one that is down delays no other.
#[derive(Clone, Debug)]
pub struct JobQueues([mpsc::Sender<ExternalJob>; SERVICE_COUNT]);

impl JobQueues {
    /// The queues, and their other ends, in the order that `SERVICES` names.
    #[must_use]
    pub fn new() -> (Self, Vec<mpsc::Receiver<ExternalJob>>) {
        let mut receivers = Vec::with_capacity(SERVICE_COUNT);
        let queues = std::array::from_fn(|_| {
            let (sender, receiver) = mpsc::channel(QUEUED_JOBS_MAX);
            receivers.push(receiver);
            sender
        });
        (Self(queues), receivers)
    }

    /// The queue for a job. `None` if no service does it.
    pub(super) fn queue_for(&self, job: &Job) -> Option<&mpsc::Sender<ExternalJob>> {
        match &job.job {
            Some(job::Job::SendPin(_)) => self.0.first(),
            Some(job::Job::Wake(wake)) => {
                let service = wake.target.as_ref().map_or(0, |target| target.service);
                self.0.get(usize::try_from(service).ok()?)
            }
            Some(job::Job::CallWebhook(_)) if job.failures == 0 => self.0.get(SERVICE_COUNT - 2),
            // Programs that hang would otherwise take all places of the worker, again and again.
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
            queues.queue_for(&Job { failures, job }).expect("a queue")
        };
        let _permits = queue(1).try_reserve_many(QUEUED_JOBS_MAX).expect("room");
        assert_eq!(
            (queue(9).capacity(), queue(0).capacity()),
            (0, QUEUED_JOBS_MAX)
        );
    }
}
