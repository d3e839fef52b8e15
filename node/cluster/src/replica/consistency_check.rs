//! The replicas of a shard compare their states. The checksum of a row finds damage, but not a replica that has applied the log
//! differently, or has lost a whole row.
//!
//! The shards take turns. The leader proposes `Compare`, every replica freezes its state after that entry, reads it slowly, and asks the
//! others for their checksums. A replica stops as damaged, and is replaced, only if all others agree against it. So at most one does.
//! The others count only if all were equal last time. Otherwise one may be a copy of the other, or both may have run the same faulty
//! program, and the outvoted replica may be the only one that is right.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roost_base::limits::Pace;
use roost_base::metrics;
use roost_base::types::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{Checksum, ReadChecksum, Request, request, response};
use roost_proto::storage::{CheckConsistency, command};
use roost_state::storage::keys::Home;
use tokio::time::{Instant, sleep};

use super::{Error, Replica, Replicas};
use crate::peer::Lane;
use crate::raft::Export;

/// Time between two looks for frozen states, and between two questions to the other replicas.
const TICK: Duration = Duration::from_secs(1);

/// States are read at `raft.snapshot_bytes_per_second` divided by this.
const SLOWER: u64 = 4;

/// The checksums of one replica.
#[derive(Default)]
pub(super) struct Checksums {
    newest: Mutex<Checksum>,
    /// The generation of the state, if it was equal to all others at the last comparison that had a result.
    equal: Mutex<Option<Home>>,
    /// Held while a state is read.
    reading: tokio::sync::Mutex<()>,
}

/// What a replica concludes from the checksums of the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Equal,
    /// Some replica has no checksum for this entry, and the others agree.
    Incomplete,
    /// The replicas differ, and this one may be right.
    Different,
    /// All others, at least two, agree against this one.
    Outvoted,
}

fn judge(own: Checksum, others: &[Option<Checksum>]) -> Verdict {
    let known = others.iter().flatten();
    let known: Vec<_> = known.filter(|other| other.index == own.index).collect();
    let is_complete = known.len() == others.len();
    let is_same = |a: &Checksum, b: &Checksum| (a.rows, a.checksum) == (b.rows, b.checksum);
    let agree = |first| known.iter().all(|it| it.was_equal && is_same(it, first));
    match known.iter().find(|other| !is_same(other, &own)) {
        None if is_complete => Verdict::Equal,
        None => Verdict::Incomplete,
        Some(first) if is_complete && known.len() > 1 && agree(first) => Verdict::Outvoted,
        Some(_) => Verdict::Different,
    }
}

impl Replicas {
    /// Begins the comparisons of the shards that this node leads, and takes part in all. Never returns.
    pub async fn compare(self: Arc<Self>) {
        let (pace, mut last_turn) = (Arc::new(Pace::new(1)), None);
        loop {
            sleep(TICK).await;
            let settings = self.context.settings();
            pace.set(settings.raft.snapshot_bytes_per_second / SLOWER);
            let due = self.due(settings.raft.consistency_check_interval_ms, &mut last_turn);
            let led = due.into_iter().filter_map(|shard| self.get(shard));
            for replica in led.filter(|replica| replica.serves()) {
                self.context.spawn(async move {
                    if let Err(error) = replica.propose(command::Command::CheckConsistency(CheckConsistency {})).await {
                        tracing::debug!(shard = %replica.shard, %error, "a shard is compared in its next turn");
                    }
                });
            }
            for replica in self.all() {
                if let Some(export) = replica.group.take_compared() {
                    let (replicas, pace) = (Arc::clone(&self), Arc::clone(&pace));
                    self.context.spawn(async move {
                        let compared = replicas.take_part(&replica, export, &pace);
                        replica.stop.run_until_cancelled(compared).await;
                    });
                }
            }
        }
    }

    /// The shards whose turn has begun since the last call. Turns follow the wall clock, so that new leaders and restarts lose none.
    fn due(&self, round_ms: u64, last_turn: &mut Option<u64>) -> Vec<ShardId> {
        let shards = u64::from(self.context.placements.borrow().shards);
        let turns = shards + 1;
        let turn = (self.context.wall)().checked_div(round_ms.div_ceil(turns));
        let (Some(last), Some(turn)) = (std::mem::replace(last_turn, turn), turn) else {
            return Vec::new();
        };
        let begun = (last + 1..=turn).take(turns as usize);
        let shard = |turn: u64| match turn % turns {
            number if number == shards => ShardId::META,
            number => ShardId(number as u32),
        };
        begun.map(shard).collect()
    }

    /// The newest checksum of a replica.
    ///
    /// # Errors
    /// [`Error::NoReplica`].
    pub fn checksum(&self, request: ReadChecksum) -> Result<Checksum, Error> {
        let replica = self.by_id(ReplicaId(request.replica));
        Ok(*replica.ok_or(Error::NoReplica)?.checksums.newest.lock())
    }

    async fn take_part(&self, replica: &Replica, export: Export, pace: &Pace) {
        let (until, home) = (export.expires(), export.home());
        let verdict = match replica.sum(export, pace).await {
            Some(own) => self.ask_others(replica, own, until).await,
            None => Verdict::Incomplete,
        };
        if verdict != Verdict::Incomplete {
            *replica.checksums.equal.lock() = (verdict == Verdict::Equal).then_some(home);
        }
        let shard = replica.shard;
        match verdict {
            Verdict::Equal => metrics::CONSISTENCY_CHECKS.of("match").increment(1),
            Verdict::Incomplete => metrics::CONSISTENCY_CHECKS.of("incomplete").increment(1),
            Verdict::Different | Verdict::Outvoted => {
                metrics::CONSISTENCY_CHECKS.of("mismatch").increment(1);
                tracing::error!(%shard, replica = %replica.id, ?verdict, "the replicas of a shard have different states");
            }
        }
        if verdict == Verdict::Outvoted && self.may_replace(replica) {
            let why = "its state differs from that of all other replicas";
            replica.damage.lock().get_or_insert_with(|| why.to_owned());
        }
    }

    /// Asks until all other replicas have a checksum for this entry or a later one.
    async fn ask_others(&self, replica: &Replica, own: Checksum, until: Instant) -> Verdict {
        loop {
            let members = replica.group.state().now().members;
            let others = members.into_iter().filter(|(id, _)| *id != replica.id);
            let others = join_all(others.map(|(id, node)| self.ask(id, node))).await;
            let is_there = |other: &Option<Checksum>| other.is_some_and(|it| it.index >= own.index);
            let is_over = Instant::now() >= until || *replica.checksums.newest.lock() != own;
            if is_over || others.iter().all(is_there) {
                return judge(own, &others);
            }
            sleep(TICK).await;
        }
    }

    async fn ask(&self, replica: ReplicaId, node: NodeId) -> Option<Checksum> {
        let read = ReadChecksum { replica: replica.0 };
        let request = Request {
            request: Some(request::Request::ReadChecksum(read)),
        };
        let response = self.peers.call(node, Lane::Control, TICK, request).await;
        match response.ok()?.response? {
            response::Response::Checksum(checksum) => Some(checksum),
            _ => None,
        }
    }

    /// Whether the others outvote a replica with good reason. In an upgrade they may share a fault of their program, and a new replica is
    /// only a copy of the leader.
    fn may_replace(&self, replica: &Replica) -> bool {
        let (placement, own) = (self.context.placement(), &self.context.record);
        let members = replica.group.state().now().members;
        let has_same_program = members.values().all(|node| {
            let other = placement.nodes().get(node);
            other.is_some_and(|it| {
                it.version == own.version && it.feature_level == own.feature_level
            })
        });
        has_same_program && placement.move_of(replica.shard).is_none()
    }
}

impl Replica {
    /// Computes the checksum of a frozen state. `None` if the last one is still being read, the time is over, or a row is damaged.
    async fn sum(&self, mut export: Export, pace: &Pace) -> Option<Checksum> {
        let _alone = self.checksums.reading.try_lock().ok()?;
        let (began, expires) = (Instant::now(), export.expires());
        // A state that is too large for the rate is read at full speed in the second half of its time.
        let hurries = began + expires.saturating_duration_since(began) / 2;
        let failed = |error| self.read_failed(error);
        while let Some(bytes) = export.skip_chunk().map_err(failed).ok()? {
            match Instant::now() {
                now if now < hurries => pace.wait(bytes as usize).await,
                now if now < expires => tokio::task::yield_now().await,
                _ => return None,
            }
        }
        let checksum = Checksum {
            was_equal: *self.checksums.equal.lock() == Some(export.home()),
            ..export.checksum()
        };
        *self.checksums.newest.lock() = checksum;
        Some(checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The verdicts of all replicas, from their checksums. A dot has none, a digit has one of another entry, and a capital is a new copy.
    fn verdicts(replicas: &str) -> Vec<Verdict> {
        let checksum = |sum: char| {
            (sum != '.').then(|| Checksum {
                index: sum.to_digit(10).unwrap_or(10).into(),
                rows: 1,
                checksum: sum.to_ascii_lowercase().into(),
                was_equal: !sum.is_ascii_uppercase(),
            })
        };
        let all: Vec<_> = replicas.chars().map(checksum).collect();
        let verdict = |at: usize| {
            let mut others = all.clone();
            Some(judge(others.remove(at)?, &others))
        };
        (0..all.len()).filter_map(verdict).collect()
    }

    #[test]
    fn only_a_replica_that_all_others_agree_against_is_outvoted() {
        use Verdict::{Different, Equal, Incomplete, Outvoted};
        assert_eq!(verdicts("a"), [Equal]);
        assert_eq!(verdicts("aaA"), [Equal; 3]);
        assert_eq!(verdicts("aa."), [Incomplete; 2]);
        assert_eq!(verdicts("aa1"), [Incomplete; 3]);
        assert_eq!(verdicts("aab"), [Different, Different, Outvoted]);
        for replicas in ["ab", "ab.", "abc", "aaabb", "aab..", "aAb"] {
            let all = verdicts(replicas);
            assert!(all.iter().all(|it| *it == Different), "{replicas}: {all:?}");
        }
    }
}
