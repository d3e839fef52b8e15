//! Does jobs that need the world outside the cluster, such as text messages and wake-ups.
//!
//! A [`Worker`] takes due jobs from the shards that this node leads, lets its [`Service`] do them, and proposes `FinishJob`. A job
//! stays in its shard's timetable until then. So if the node dies, the next leader's node does the job, possibly for the second time.

pub(crate) mod egress_proxy;
pub(crate) mod http_client;

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use parking_lot::Mutex;
use roost_base::types::ShardId;
use roost_cluster::replica::ExternalJob;
use roost_cluster::router::Router;
use roost_proto::storage::{FinishJob, JobId, command};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Jobs that one worker does at the same time. The others wait in their timetables.
pub const WORKING_MAX: usize = 32;
/// Attempts to record that a job is finished. After them, the job may be done again.
const FINISH_ATTEMPTS: u32 = 3;
const FINISH_PAUSE: Duration = Duration::from_secs(1);

/// A service outside the cluster that does one kind of job.
pub trait Service: Send + Sync + 'static {
    /// Does a job, and counts the result.
    fn attempt(&self, job: &ExternalJob) -> impl Future<Output = Attempt> + Send;

    /// Shows how many jobs are in progress.
    fn measure(&self, working: usize);
}

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    /// The job is done, or given up.
    Ended,
    /// The job is tried again at this time, in milliseconds of shard time.
    Again(u64),
    /// The service does not know the device's token any more.
    InvalidToken,
}

/// Does one kind of job for the shards that this node leads.
pub struct Worker<S> {
    router: Arc<Router>,
    service: S,
    /// Jobs in progress. A leader that is elected again offers its jobs again.
    open: Mutex<Vec<(ShardId, JobId)>>,
}

impl<S: Service> Worker<S> {
    /// A worker without jobs.
    #[must_use]
    pub fn new(router: Arc<Router>, service: S) -> Self {
        Self {
            router,
            service,
            open: Mutex::default(),
        }
    }

    /// Runs until `jobs` is closed.
    pub async fn run(self, jobs: mpsc::Receiver<ExternalJob>) {
        let jobs = ReceiverStream::new(jobs);
        let work = jobs.for_each_concurrent(WORKING_MAX, |job| self.perform(job));
        work.await;
    }

    async fn perform(&self, job: ExternalJob) {
        let place = (job.shard, job.id);
        if !self.begin(place) {
            return;
        }
        let attempt = self.service.attempt(&job).await;
        self.finish(&job, attempt).await;
        self.end(place);
    }

    /// False if the job is in progress already.
    fn begin(&self, place: (ShardId, JobId)) -> bool {
        let mut open = self.open.lock();
        let is_new = !open.contains(&place);
        if is_new {
            open.push(place);
            self.service.measure(open.len());
        }
        is_new
    }

    fn end(&self, place: (ShardId, JobId)) {
        let mut open = self.open.lock();
        open.retain(|other| *other != place);
        self.service.measure(open.len());
    }

    /// Deletes the job from its timetable, or moves it to a later time.
    async fn finish(&self, job: &ExternalJob, attempt: Attempt) {
        let finish = FinishJob {
            job: Some(job.id),
            retry_at_ms: match attempt {
                Attempt::Again(at_ms) => at_ms,
                Attempt::Ended | Attempt::InvalidToken => 0,
            },
            token_is_invalid: attempt == Attempt::InvalidToken,
        };
        for _ in 0..FINISH_ATTEMPTS {
            let command = command::Command::FinishJob(finish);
            let within = self.router.context.request_timeout;
            match self.router.propose(job.shard, command, within).await {
                Ok(_) => return,
                Err(error) => {
                    tracing::warn!(shard = %job.shard, %error, "cannot finish a job; it may be done again");
                }
            }
            tokio::time::sleep(FINISH_PAUSE).await;
        }
    }
}
