//! A replica's periodic maintenance. Every replica applies deferred entries and purges its log. The
//! leader also expires messages, deletes entries that are no longer needed by any device, removes
//! old dedup entries, and records which devices are connected.
//!
//! Each round does a limited amount of work. The remaining work is stored in rows, where the next
//! round finds it.

use std::time::Duration;

use roost_proto::storage::{Expire, Outcome, SweepDedupEntries, Trim, command, outcome};
use roost_state::shard::read::Reader;
use roost_state::storage;
use tokio::time::{Interval, MissedTickBehavior};

use super::due_time::DueTime;
use super::{Error, Replica};

/// Interval between checks for due work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which a follower applies deferred entries and purges the log entries that all
/// replicas have. Applying entries in bulk is much cheaper than applying them one by one. The
/// interval is short because a new leader must apply its deferred entries before it can serve
/// requests.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(4);
/// Interval between checks for a day that has left the dedup window. Such a day starts a sweep,
/// which then advances by one command per round. Like the window, it is measured in shard time.
/// The check is a command, which also records that an idle shard is serving.
const SWEEP_INTERVAL_MS: u64 = roost_state::shard::BATCH_INTERVAL_MAX_MS;
/// Maximum number of users per expiry command.
const USERS_MAX: usize = 256;
/// Maximum number of pages of users that one maintenance task processes per round.
const PAGES_MAX: usize = 64;

/// Runs until the replica stops.
pub(super) async fn run(replica: &Replica) {
    tokio::join!(catch_up(replica), run_leader_tasks(replica));
}

async fn catch_up(replica: &Replica) {
    let mut ticker = staggered_ticker(replica, CATCH_UP_INTERVAL);
    loop {
        ticker.tick().await;
        if let Err(error) = replica.group().catch_up().await {
            tracing::error!(shard = %replica.shard(), %error, "failed to purge the log");
        }
    }
}

/// Returns a ticker whose phase depends on the replica's id. Applying the deferred entries of
/// several replicas simultaneously, on one node or in one shard, would cause a latency spike.
///
/// All tickers on a node fire on a common grid, so that the number of wakeups does not grow with
/// the number of replicas.
pub(super) fn staggered_ticker(replica: &Replica, period: Duration) -> Interval {
    /// Multiples of the golden ratio are evenly spread (Knuth, TAOCP vol. 3, section 6.4).
    const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
    /// Spacing of the grid. It divides every period.
    const SLOT: Duration = Duration::from_millis(50);
    let slots = period.as_millis() / SLOT.as_millis();
    let slot = (u128::from(replica.id().0.wrapping_mul(GOLDEN_RATIO)) * slots) >> u64::BITS;
    let start = replica.ticker_origin + SLOT * slot as u32;
    let mut ticker = tokio::time::interval_at(start, period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticker
}

async fn run_leader_tasks(replica: &Replica) {
    let mut ticker = staggered_ticker(replica, POLL_INTERVAL);
    let mut next_sweep_ms = 0;
    let mut due_time = DueTime::default();
    loop {
        replica.wait_until_leader().await;
        tokio::select! {
            _ = ticker.tick() => {}
            () = replica.trim_needed.notified() => due_time.reset(),
        }
        if !replica.is_serving() {
            continue;
        }
        let round = async {
            if due_time.may_be_due(replica, first_due_ms)? {
                expire(replica).await?;
                trim(replica).await?;
            }
            for _ in (0..PAGES_MAX).take_while(|_| replica.proposer.marks.is_overdue()) {
                replica.propose_no_op().await?;
            }
            replica.last_seen.flush(replica).await?;
            if replica.clock.now_ms() >= next_sweep_ms {
                let command = command::Command::SweepDedupEntries(SweepDedupEntries {});
                if !has_more(&replica.propose(command).await?) {
                    next_sweep_ms = replica.clock.now_ms().saturating_add(SWEEP_INTERVAL_MS);
                }
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = round.await {
            // The rows remain for the next round or the next leader.
            tracing::debug!(shard = %replica.shard(), %error, "maintenance interrupted");
        }
    }
}

fn first_due_ms(reader: &Reader<'_>) -> Result<Option<u64>, storage::Error> {
    if !reader.pending_trims(None, 1)?.is_empty() {
        return Ok(Some(0));
    }
    Ok(reader.queues(None, 1)?.first().map(|(due_ms, _)| *due_ms))
}

async fn expire(replica: &Replica) -> Result<(), Error> {
    let mut previous_users = Vec::new();
    for _ in 0..PAGES_MAX {
        let due_users = super::reader(&replica.view())
            .due_expiries(replica.clock.now_ms(), USERS_MAX)
            .map_err(|error| replica.handle_read_error(error))?;
        // Stop if the same users are still due after the last command, because repeating the
        // command would not make progress.
        if due_users.is_empty() || due_users == previous_users {
            break;
        }
        let users = due_users.iter().map(ToString::to_string).collect();
        let expire = command::Command::Expire(Expire { users });
        let outcome = replica.propose(expire).await?;
        previous_users = if has_more(&outcome) {
            Vec::new()
        } else {
            due_users
        };
    }
    Ok(())
}

/// Resumes deletion for each user with entries to delete. A user who is blocked by a full outbox is
/// retried in the next round, without holding up other users.
async fn trim(replica: &Replica) -> Result<(), Error> {
    let mut after = None;
    for _ in 0..PAGES_MAX {
        let users = super::reader(&replica.view())
            .pending_trims(after.as_ref(), USERS_MAX)
            .map_err(|error| replica.handle_read_error(error))?;
        let Some(last) = users.last().cloned() else {
            break;
        };
        for user in users {
            let command = command::Command::Trim(Trim {
                user: user.to_string(),
            });
            while has_more(&replica.propose(command.clone()).await?) {}
        }
        after = Some(last);
    }
    Ok(())
}

/// Whether the command must be proposed again.
pub(super) fn has_more(outcome: &Outcome) -> bool {
    matches!(&outcome.outcome, Some(outcome::Outcome::Done(done)) if done.more)
}
