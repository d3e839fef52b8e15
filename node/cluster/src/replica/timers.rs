//! The leader's timer task. It runs internal jobs with `RunJob` commands and dispatches external
//! jobs to their workers. It is separate from maintenance because a user may be waiting for a PIN.

use std::collections::BTreeMap;
use std::time::Duration;

use roost_base::ids::UserRef;
use roost_proto::storage::{Job, JobId, RunJob, command};
use roost_state::shard::is_external;
use roost_state::shard::read::Reader;
use roost_state::storage;
use tokio::time::Instant;

use super::due_time::DueTime;
use super::maintenance::{has_more, staggered_ticker};
use super::{Error, ExternalJob, Replica, reader};

/// Interval between checks for due jobs. A new external job triggers a check immediately.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time after which an unfinished job is dispatched again. An SMS may then be sent twice.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of jobs read at a time.
const JOBS_PER_PAGE: usize = 256;
/// Maximum number of pages per round.
const PAGES_MAX: usize = 64;

/// The dispatch time of each job, keyed by due time and number. Covers only the last
/// [`JOB_TIMEOUT`].
type DispatchTimes = BTreeMap<(u64, u64), Instant>;

/// Runs until the replica stops.
pub(super) async fn run(replica: &Replica) {
    let mut ticker = staggered_ticker(replica, POLL_INTERVAL);
    let mut dispatched = DispatchTimes::new();
    let mut after = None;
    let mut due_time = DueTime::default();
    loop {
        replica.wait_until_leader().await;
        tokio::select! {
            _ = ticker.tick() => {}
            () = replica.job_added.notified() => due_time.reset(),
        }
        dispatched.retain(|_, at| at.elapsed() < JOB_TIMEOUT);
        if !replica.is_serving() {
            continue;
        }
        let round = async {
            replica.push_scanner.schedule_pushes(replica).await?;
            if due_time.may_be_due(replica, first_due_ms)? {
                run_due_jobs(replica, &mut dispatched, &mut after).await?;
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = round.await {
            // The jobs remain for the next round or the next leader.
            tracing::debug!(shard = %replica.shard(), %error, "timer processing interrupted");
        }
    }
}

fn first_due_ms(reader: &Reader<'_>) -> Result<Option<u64>, storage::Error> {
    let jobs = reader.due_jobs(u64::MAX, None, 1)?;
    Ok(jobs.first().map(|(id, _)| id.due_ms))
}

/// Processes the due jobs that follow the cursor `after`. Jobs pile up while their service is down,
/// so the next round resumes where this one stopped, to avoid starving the jobs of other services.
async fn run_due_jobs(
    replica: &Replica,
    dispatched: &mut DispatchTimes,
    after: &mut Option<JobId>,
) -> Result<(), Error> {
    let now_ms = replica.clock.now_ms();
    for _ in 0..PAGES_MAX {
        let view = replica.view();
        let reader = reader(&view);
        let on_error = |error| replica.handle_read_error(error);
        let due_jobs = reader.due_jobs(now_ms, *after, JOBS_PER_PAGE);
        let due_jobs = due_jobs.map_err(on_error)?;
        *after = due_jobs.last().map(|(last, _)| *last);
        if due_jobs.is_empty() {
            return Ok(());
        }
        let mut internal_jobs = Vec::new();
        for (id, job) in due_jobs {
            let queue = replica.external_jobs.queue_for(&job);
            if dispatched.contains_key(&(id.due_ms, id.number))
                || queue.is_some_and(|queue| queue.capacity() == 0)
            {
                continue;
            }
            let load_user = |name: UserRef<'_>| reader.user(name);
            if is_external(id, &job, now_ms, load_user).map_err(on_error)? {
                dispatch(replica, dispatched, id, job)
            } else {
                internal_jobs.push(id)
            }
        }
        if !internal_jobs.is_empty() {
            let command = command::Command::RunJob(RunJob {
                jobs: internal_jobs,
            });
            while has_more(&replica.propose(command.clone()).await?) {}
        }
    }
    Ok(())
}

/// Dispatches a job to its worker. If the worker's queue is full, the job is retried in the next
/// round.
fn dispatch(replica: &Replica, dispatched: &mut DispatchTimes, id: JobId, job: Job) {
    let Some(queue) = replica.external_jobs.queue_for(&job) else {
        return;
    };
    let key = (id.due_ms, id.number);
    let external_job = ExternalJob {
        shard: replica.shard(),
        id,
        job,
        dispatched_at: (replica.clock.now_ms(), Instant::now()),
    };
    if queue.try_send(external_job).is_ok() {
        dispatched.insert(key, Instant::now());
    }
}
