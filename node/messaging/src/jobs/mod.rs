//! Runs jobs that call external services, such as SMS and push notifications.
//!
//! A [`Worker`] takes due jobs from the shards that this node leads, passes them to its
//! [`JobHandler`], and proposes `FinishJob`. Until that command is applied, the job stays in its
//! shard's timers. If the node crashes, the next leader therefore runs the job, possibly for the
//! second time.

pub(crate) mod egress_proxy_config;
pub(crate) mod http_client;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use roost_base::ids::ShardId;
use roost_cluster::replica::ExternalJob;
use roost_cluster::router::Router;
use roost_proto::storage::{FinishJob, JobId, command};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Maximum number of jobs that one worker runs concurrently. The rest wait in their shards' timers.
pub const CONCURRENT_JOBS_MAX: usize = 32;
/// Number of attempts to record a job as finished. If all fail, the job may run again.
const FINISH_ATTEMPTS: u32 = 3;
const FINISH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs one kind of job by calling an external service.
pub trait JobHandler: Send + Sync + 'static {
    /// Runs a job and records the result in the metrics.
    fn attempt(&self, job: &ExternalJob) -> impl Future<Output = AttemptOutcome> + Send;

    /// Reports the number of jobs in progress to the metrics.
    fn record_in_progress(&self, count: usize);
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The job succeeded or was abandoned.
    Finished,
    /// The job is retried at this time, in milliseconds of shard time.
    RetryAt(u64),
    /// The service no longer recognizes the device's token.
    InvalidToken,
}

/// Runs one kind of job for the shards that this node leads.
pub struct Worker<S> {
    router: Arc<Router>,
    handler: S,
    /// Jobs in progress. Used to skip duplicates, because a re-elected leader dispatches its jobs
    /// again.
    in_progress: Mutex<Vec<(ShardId, JobId)>>,
}

impl<S: JobHandler> Worker<S> {
    /// Creates an idle worker.
    #[must_use]
    pub fn new(router: Arc<Router>, handler: S) -> Self {
        Self {
            router,
            handler,
            in_progress: Mutex::default(),
        }
    }

    /// Runs until `jobs` is closed.
    pub async fn run(self, jobs: mpsc::Receiver<ExternalJob>) {
        let jobs = ReceiverStream::new(jobs);
        let work = jobs.for_each_concurrent(CONCURRENT_JOBS_MAX, |job| self.process(job));
        work.await;
    }

    async fn process(&self, job: ExternalJob) {
        let key = (job.shard, job.id);
        if !self.try_begin(key) {
            return;
        }
        let outcome = self.handler.attempt(&job).await;
        self.finish(&job, outcome).await;
        self.end(key);
    }

    /// Marks the job as in progress. Returns false if it already was.
    fn try_begin(&self, key: (ShardId, JobId)) -> bool {
        let mut in_progress = self.in_progress.lock();
        let is_new = !in_progress.contains(&key);
        if is_new {
            in_progress.push(key);
            self.handler.record_in_progress(in_progress.len());
        }
        is_new
    }

    fn end(&self, key: (ShardId, JobId)) {
        let mut in_progress = self.in_progress.lock();
        in_progress.retain(|other| *other != key);
        self.handler.record_in_progress(in_progress.len());
    }

    /// Deletes the job's timer, or reschedules it.
    async fn finish(&self, job: &ExternalJob, outcome: AttemptOutcome) {
        let finish = FinishJob {
            job: Some(job.id),
            retry_at_ms: match outcome {
                AttemptOutcome::RetryAt(at_ms) => at_ms,
                AttemptOutcome::Finished | AttemptOutcome::InvalidToken => 0,
            },
            token_is_invalid: outcome == AttemptOutcome::InvalidToken,
        };
        for _ in 0..FINISH_ATTEMPTS {
            let command = command::Command::FinishJob(finish);
            let timeout = self.router.context.request_timeout;
            match self.router.propose(job.shard, command, timeout).await {
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(
                        shard = %job.shard,
                        %error,
                        "failed to record a job as finished; it may run again"
                    );
                }
            }
            tokio::time::sleep(FINISH_RETRY_DELAY).await;
        }
    }
}
