//! Consistency checks between the replicas of a shard. Row checksums detect corruption, but not a
//! replica that has applied the log differently or has lost an entire row.
//!
//! The shards take turns being checked. The leader proposes `CheckConsistency`; every replica
//! snapshots its state after that entry, scans the snapshot at a low rate, and queries the other
//! replicas for their checksums. A replica is marked corrupt and replaced only if all other
//! replicas agree with each other but not with it, so at most one replica is replaced. Their
//! agreement counts only if all replicas matched in the previous check. Otherwise one of the
//! agreeing replicas may be a copy of another, or they may have run the same buggy version, and the
//! outvoted replica may be the only correct one.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::metrics;
use roost_base::problems::{self, Code};
use roost_base::rate_limiters::ByteThrottle;
use roost_proto::peer::{Checksum, ReadChecksum, Request, request, response};
use roost_proto::storage::{CheckConsistency, command};
use roost_state::storage::keys::StatePrefix;
use tokio::time::{Instant, sleep};

use super::{Error, Replica, Replicas};
use crate::peer::Lane;
use crate::raft::Export;
use crate::space::{Budget, Pressure};

/// Interval between polls for snapshots to check, and between queries to the other replicas.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Snapshots are scanned at `raft.snapshot_bytes_per_second` divided by this value.
const RATE_DIVISOR: u64 = 4;

/// The checksums of one replica.
#[derive(Default)]
pub(super) struct Checksums {
    latest: Mutex<Checksum>,
    /// The generation of this replica's state, if that state matched all other replicas in the last
    /// conclusive check.
    matched_generation: Mutex<Option<StatePrefix>>,
    /// Held while a snapshot is being scanned.
    scan_lock: tokio::sync::Mutex<()>,
}

/// The result of comparing a replica's checksum with those of the other replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    Match,
    /// All available checksums match, but at least one replica has not reported a checksum for this
    /// entry.
    Incomplete,
    /// The replicas differ, but this replica may be the correct one.
    Mismatch,
    /// All other replicas (at least two) agree with each other but not with this one.
    Outvoted,
}

fn compute_verdict(local_checksum: Checksum, peer_checksums: &[Option<Checksum>]) -> Verdict {
    let comparable = peer_checksums.iter().flatten();
    let comparable: Vec<_> = comparable
        .filter(|other| other.index == local_checksum.index)
        .collect();
    let is_complete = comparable.len() == peer_checksums.len();
    let is_same = |a: &Checksum, b: &Checksum| (a.rows, a.checksum) == (b.rows, b.checksum);
    let all_agree_with = |first| {
        comparable
            .iter()
            .all(|checksum| checksum.matched_last_check && is_same(checksum, first))
    };
    match comparable
        .iter()
        .find(|other| !is_same(other, &local_checksum))
    {
        None if is_complete => Verdict::Match,
        None => Verdict::Incomplete,
        Some(first) if is_complete && comparable.len() > 1 && all_agree_with(first) => {
            Verdict::Outvoted
        }
        Some(_) => Verdict::Mismatch,
    }
}

impl Replicas {
    /// Starts consistency checks for the shards that this node leads, and takes part in the checks
    /// of all shards that it hosts. Never returns.
    pub async fn run_consistency_checks(self: Arc<Self>) {
        let throttle = Arc::new(ByteThrottle::new(1));
        let mut last_ms = None;
        loop {
            sleep(POLL_INTERVAL).await;
            let settings = self.context.settings();
            throttle.set_rate(settings.raft.snapshot_bytes_per_second / RATE_DIVISOR);
            let due_shards =
                self.due_shards(settings.raft.consistency_check_interval_ms, &mut last_ms);
            let due_replicas = due_shards.into_iter().filter_map(|shard| self.get(shard));
            for replica in due_replicas.filter(|replica| replica.is_serving()) {
                self.context.spawn(async move {
                    if let Err(error) = replica
                        .propose(command::Command::CheckConsistency(CheckConsistency {}))
                        .await
                    {
                        tracing::debug!(
                            shard = %replica.shard,
                            %error,
                            "consistency check postponed until the shard's next turn"
                        );
                    }
                });
            }
            for replica in self.all() {
                if let Some(export) = replica.group.take_check_snapshot() {
                    let replicas = Arc::clone(&self);
                    let throttle = Arc::clone(&throttle);
                    self.context.spawn(async move {
                        let check = replicas.run_check(&replica, export, &throttle);
                        replica.stop.run_until_cancelled(check).await;
                    });
                }
            }
        }
    }

    /// Returns the shards whose turn has started since the last call. Turns are derived from the
    /// wall clock, so a leader change or restart does not cause a shard to be skipped.
    fn due_shards(&self, cycle_ms: u64, last_ms: &mut Option<u64>) -> Vec<ShardId> {
        let shards = u64::from(self.context.placements.borrow().shards);
        let turns = shards + 1;
        // A split changes the length of a turn, so both times are converted with the current one.
        let turn_at = |time_ms: u64| time_ms.checked_div(cycle_ms.div_ceil(turns));
        let now_ms = (self.context.wall_clock)();
        let last = last_ms.replace(now_ms).and_then(turn_at);
        let (Some(last), Some(turn)) = (last, turn_at(now_ms)) else {
            return Vec::new();
        };
        let started_turns = (last + 1..=turn).take(turns as usize);
        let shard = |turn: u64| match turn % turns {
            number if number == shards => ShardId::META,
            number => ShardId(number as u32),
        };
        started_turns.map(shard).collect()
    }

    /// Returns a replica's latest checksum.
    ///
    /// # Errors
    /// [`Error::NoReplica`] if the replica is not on this node.
    pub fn checksum(&self, request: ReadChecksum) -> Result<Checksum, Error> {
        let replica = self.by_id(ReplicaId(request.replica));
        Ok(*replica.ok_or(Error::NoReplica)?.checksums.latest.lock())
    }

    async fn run_check(&self, replica: &Replica, export: Export, throttle: &ByteThrottle) {
        let deadline = export.expires_at();
        let prefix = export.prefix();
        let verdict = match replica
            .compute_checksum(export, throttle, &self.context.space)
            .await
        {
            Some(local_checksum) => {
                self.compare_with_peers(replica, local_checksum, deadline)
                    .await
            }
            None => Verdict::Incomplete,
        };
        if verdict != Verdict::Incomplete {
            *replica.checksums.matched_generation.lock() =
                (verdict == Verdict::Match).then_some(prefix);
        }
        let shard = replica.shard;
        match verdict {
            Verdict::Match => {
                metrics::CONSISTENCY_CHECKS.of("match").increment(1);
                problems::record_success(Code::ReplicasDiverged, &shard.to_string());
            }
            Verdict::Incomplete => metrics::CONSISTENCY_CHECKS.of("incomplete").increment(1),
            Verdict::Mismatch | Verdict::Outvoted => {
                metrics::CONSISTENCY_CHECKS.of("mismatch").increment(1);
                let description = format!("the replicas of shard {shard} have different states");
                problems::record_failure(Code::ReplicasDiverged, &shard.to_string(), description);
                tracing::error!(
                    %shard,
                    replica = %replica.id,
                    ?verdict,
                    "consistency check failed: the shard's replicas have different states"
                );
            }
        }
        if verdict == Verdict::Outvoted && self.can_replace(replica) {
            let reason = "its state differs from that of all other replicas";
            replica
                .corruption
                .lock()
                .get_or_insert_with(|| reason.to_owned());
        }
    }

    /// Polls until all other replicas have a checksum for this entry or a later one, and returns
    /// the verdict.
    async fn compare_with_peers(
        &self,
        replica: &Replica,
        local_checksum: Checksum,
        deadline: Instant,
    ) -> Verdict {
        loop {
            let members = replica.group.state().current().members;
            let peer_checksums = members.into_iter().filter(|(id, _)| *id != replica.id);
            let peer_checksums =
                join_all(peer_checksums.map(|(id, node)| self.query_checksum(id, node))).await;
            let is_ready = |other: &Option<Checksum>| {
                other.is_some_and(|checksum| checksum.index >= local_checksum.index)
            };
            let should_stop =
                Instant::now() >= deadline || *replica.checksums.latest.lock() != local_checksum;
            if should_stop || peer_checksums.iter().all(is_ready) {
                return compute_verdict(local_checksum, &peer_checksums);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn query_checksum(&self, replica: ReplicaId, node: NodeId) -> Option<Checksum> {
        let read = ReadChecksum { replica: replica.0 };
        let request = Request {
            request: Some(request::Request::ReadChecksum(read)),
        };
        let response = self
            .peers
            .call(node, Lane::Control, POLL_INTERVAL, request)
            .await;
        match response.ok()?.response? {
            response::Response::Checksum(checksum) => Some(checksum),
            _ => None,
        }
    }

    /// Whether it is safe to replace an outvoted replica. During an upgrade, the other replicas may
    /// all run a version with the same bug, and a new replica is merely a copy of the leader.
    fn can_replace(&self, replica: &Replica) -> bool {
        let placement = self.context.placement();
        let local_record = &self.context.record;
        let members = replica.group.state().current().members;
        let has_same_version = members.values().all(|node| {
            let other = placement.nodes().get(node);
            other.is_some_and(|record| {
                record.version == local_record.version
                    && record.feature_level_max == local_record.feature_level_max
            })
        });
        has_same_version && placement.move_of(replica.shard).is_none()
    }
}

impl Replica {
    /// Computes the checksum of a snapshot. Returns `None` if the previous snapshot is still being
    /// scanned, the snapshot expires, or a row is corrupt.
    async fn compute_checksum(
        &self,
        mut export: Export,
        throttle: &ByteThrottle,
        space: &Budget,
    ) -> Option<Checksum> {
        let _guard = self.checksums.scan_lock.try_lock().ok()?;
        let started_at = Instant::now();
        let expires_at = export.expires_at();
        // If the state is too large to scan at the limited rate, scan it at full speed during the
        // second half of the snapshot's lifetime. Likewise if the node needs disk space, because
        // the snapshot pins all rows that are deleted in the meantime.
        let unthrottled_from = started_at + expires_at.saturating_duration_since(started_at) / 2;
        let on_error = |error| self.handle_read_error(error);
        while let Some(bytes) = export.skip_chunk().map_err(on_error).ok()? {
            match Instant::now() {
                now if now < unthrottled_from && space.pressure() == Pressure::None => {
                    throttle.wait(bytes as usize).await
                }
                now if now < expires_at => tokio::task::yield_now().await,
                _ => return None,
            }
        }
        let checksum = Checksum {
            matched_last_check: *self.checksums.matched_generation.lock() == Some(export.prefix()),
            ..export.checksum()
        };
        *self.checksums.latest.lock() = checksum;
        Some(checksum)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the verdicts of all replicas, given one character per replica. A letter is a
    /// checksum, a dot is a missing checksum, a digit is a checksum for another entry, and an
    /// uppercase letter marks a newly copied replica.
    fn verdicts(replicas: &str) -> Vec<Verdict> {
        let checksum = |symbol: char| {
            (symbol != '.').then(|| Checksum {
                index: symbol.to_digit(10).unwrap_or(10).into(),
                rows: 1,
                checksum: symbol.to_ascii_lowercase().into(),
                matched_last_check: !symbol.is_ascii_uppercase(),
            })
        };
        let all: Vec<_> = replicas.chars().map(checksum).collect();
        let verdict = |position: usize| {
            let mut peer_checksums = all.clone();
            Some(compute_verdict(
                peer_checksums.remove(position)?,
                &peer_checksums,
            ))
        };
        (0..all.len()).filter_map(verdict).collect()
    }

    /// Regression: each split started checks of all shards, whose snapshots kept the old copies on
    /// disk.
    #[tokio::test(start_paused = true)]
    async fn split_does_not_start_a_turn() {
        const DAY_MS: u64 = 86_400_000;
        let peers = Arc::new(crate::testing::MockPeers::new(|_, _| None));
        let replicas = crate::testing::replicas(&peers);
        let mut last_ms = None;
        for shards in [1, 2] {
            let placement = Arc::new(crate::testing::placement(3, shards));
            replicas.context.placements.send_replace(placement);
            assert_eq!(replicas.due_shards(DAY_MS, &mut last_ms), []);
        }
        let mut yesterday_ms = last_ms.map(|now_ms| now_ms - DAY_MS);
        assert_eq!(replicas.due_shards(DAY_MS, &mut yesterday_ms).len(), 3);
    }

    #[test]
    fn replica_is_outvoted_only_if_all_others_agree() {
        use Verdict::{Incomplete, Match, Mismatch, Outvoted};
        assert_eq!(verdicts("a"), [Match]);
        assert_eq!(verdicts("aaA"), [Match; 3]);
        assert_eq!(verdicts("aa."), [Incomplete; 2]);
        assert_eq!(verdicts("aa1"), [Incomplete; 3]);
        assert_eq!(verdicts("aab"), [Mismatch, Mismatch, Outvoted]);
        for replicas in ["ab", "ab.", "abc", "aaabb", "aab..", "aAb"] {
            let all = verdicts(replicas);
            assert!(
                all.iter().all(|verdict| *verdict == Mismatch),
                "{replicas}: {all:?}"
            );
        }
    }
}
