//! Periodic work of a replica. Every replica applies gathered entries and purges its log. The leader also expires
//! messages, deletes entries that no device needs, forgets old message ids, and notes which devices are connected.
//!
//! Each round is bounded. The remaining work is stored in rows, so the next round finds it.

use std::time::Duration;

use roost_proto::storage::{Expire, Outcome, SweepIds, Trim, command, outcome};
use tokio::time::{Instant, MissedTickBehavior};

use super::{Error, Replica};

/// Time between two checks for due work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time between two rounds in which a follower applies the gathered entries and purges log entries that all replicas
/// have. Applying many entries at once costs a fraction of applying them one by one. The interval is short, because a new
/// leader must apply the gathered entries before it serves.
const CATCH_UP_INTERVAL: Duration = Duration::from_secs(4);
/// The shards' checks are spread over this many moments of an interval.
const STAGGER_SLOTS: u32 = 32;
/// Time between two sweeps of remembered ids. Ids are forgotten by whole days.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// Users in one expiry command.
const USERS_MAX: usize = 256;
/// Proposals in one round of one chore.
const ROUNDS_MAX: usize = 64;

/// Runs until the replica stops.
pub(super) async fn run(replica: &Replica) {
    // The shards take turns: applying the gathered entries of all shards at once would be a load peak.
    let offset = POLL_INTERVAL * (replica.shard().0 % STAGGER_SLOTS) / STAGGER_SLOTS;
    let mut tick = tokio::time::interval_at(Instant::now() + offset, POLL_INTERVAL);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last_sweep: Option<Instant> = None;
    let mut catch_up_at =
        Instant::now() + CATCH_UP_INTERVAL * (replica.shard().0 % STAGGER_SLOTS) / STAGGER_SLOTS;
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = replica.trim_needed.notified() => {}
        }
        let now = Instant::now();
        if now >= catch_up_at {
            // Half a tick early, because the fourth tick may come slightly before its time.
            catch_up_at = now + CATCH_UP_INTERVAL - POLL_INTERVAL / 2;
            if let Err(error) = replica.group().catch_up().await {
                tracing::error!(shard = %replica.shard(), %error, "cannot purge a log");
            }
        }
        if !replica.is_serving() {
            continue;
        }
        let round = async {
            expire(replica).await?;
            trim(replica).await?;
            replica.last_seen.flush(replica).await?;
            if last_sweep.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
                let command = command::Command::SweepIds(SweepIds {});
                while has_more(&replica.propose(command.clone()).await?) {}
                last_sweep = Some(Instant::now());
            }
            Ok::<(), Error>(())
        };
        if let Err(error) = round.await {
            // The rows are still there for the next round, or for the next leader.
            tracing::debug!(shard = %replica.shard(), %error, "chores interrupted");
        }
    }
}

async fn expire(replica: &Replica) -> Result<(), Error> {
    let mut previous = Vec::new();
    for _ in 0..ROUNDS_MAX {
        let due = super::reader(&replica.view())
            .due_expiries(replica.clock.now_ms(), USERS_MAX)
            .map_err(|error| replica.handle_read_error(error))?;
        // Stop if the last command left the same users due: the next command would do the same.
        if due.is_empty() || due == previous {
            break;
        }
        let users = due.iter().map(ToString::to_string).collect();
        let expire = command::Command::Expire(Expire { users });
        let outcome = replica.propose(expire).await?;
        previous = if has_more(&outcome) { Vec::new() } else { due };
    }
    Ok(())
}

/// Continues the deletion for each user that has entries to delete. A user that is blocked by a full outbox is tried
/// again in the next round; the other users continue.
async fn trim(replica: &Replica) -> Result<(), Error> {
    let mut after = None;
    for _ in 0..ROUNDS_MAX {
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
