//! The leader's work on the shard's timetable. It does internal jobs by `RunJob` commands, and hands external jobs to
//! their worker. This is apart from the other chores, because a user waits for a PIN.

use std::collections::BTreeMap;
use std::time::Duration;

use roost_proto::storage::{Job, JobId, RunJob, command};
use roost_state::shard::is_external;
use tokio::time::{Instant, MissedTickBehavior};

use super::maintenance::has_more;
use super::{Error, ExternalJob, Replica, reader};

/// Time between two looks at the timetable. A new external job does not wait for it.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A worker that has not finished a job within this time gets it again. A text message may then be sent twice.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);
/// Jobs that are read at a time.
const PAGE_JOBS: usize = 256;
/// Pages in one round.
const ROUNDS_MAX: usize = 64;

/// When each job was handed to the worker, by due time and number. Only jobs of the last [`WORK_MAX`].
type Dispatched = BTreeMap<(u64, u64), Instant>;

/// Runs until the replica stops.
pub(super) async fn run(replica: &Replica) {
    let mut tick = tokio::time::interval(POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut dispatched, mut after) = (Dispatched::new(), None);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = replica.job_added.notified() => {}
        }
        dispatched.retain(|_, at| at.elapsed() < JOB_TIMEOUT);
        if !replica.is_serving() {
            continue;
        }
        let round = async {
            replica.push_scanner.schedule_pushes(replica).await?;
            run_due_jobs(replica, &mut dispatched, &mut after).await
        };
        if let Err(error) = round.await {
            // The jobs are still there for the next round, or for the next leader.
            tracing::debug!(shard = %replica.shard(), %error, "work on the timetable interrupted");
        }
    }
}

/// Looks at due jobs after `after`. While a service is down, its jobs are many. Then the next round continues behind them, so that the
/// others have their turn.
async fn run_due_jobs(
    replica: &Replica,
    dispatched: &mut Dispatched,
    after: &mut Option<JobId>,
) -> Result<(), Error> {
    let now_ms = replica.clock.now_ms();
    for _ in 0..ROUNDS_MAX {
        let view = replica.view();
        let reader = reader(&view);
        let on_error = |error| replica.handle_read_error(error);
        let due = reader.due_jobs(now_ms, *after, PAGE_JOBS);
        let due = due.map_err(on_error)?;
        *after = due.last().map(|(last, _)| *last);
        if due.is_empty() {
            return Ok(());
        }
        let mut jobs = Vec::new();
        for (id, job) in due {
            let queue = replica.external_jobs.queue_for(&job);
            if dispatched.contains_key(&(id.due_ms, id.number))
                || queue.is_some_and(|queue| queue.capacity() == 0)
            {
                continue;
            }
            let user = |name: &str| reader.user(name);
            if is_external(id, &job, now_ms, user).map_err(on_error)? {
                dispatch(replica, dispatched, id, job)
            } else {
                jobs.push(id)
            }
        }
        if !jobs.is_empty() {
            let command = command::Command::RunJob(RunJob { jobs });
            while has_more(&replica.propose(command.clone()).await?) {}
        }
    }
    Ok(())
}

/// Hands a job to its worker. If too many jobs wait for the worker, this one is tried again in the next round.
fn dispatch(replica: &Replica, dispatched: &mut Dispatched, id: JobId, job: Job) {
    let Some(queue) = replica.external_jobs.queue_for(&job) else {
        return;
    };
    let key = (id.due_ms, id.number);
    let external = ExternalJob {
        shard: replica.shard(),
        id,
        job,
    };
    if queue.try_send(external).is_ok() {
        dispatched.insert(key, Instant::now());
    }
}
