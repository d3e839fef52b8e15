//! Replaces this node's leaders when they do not get their work done, whatever the cause (contract
//! C8). Heartbeats prove little, because they are small and have a connection of their own. See
//! Huang et al., "Gray Failure" (HotOS 2017).
//!
//! A leader [resigns](crate::raft::RaftGroup::resign) in two cases:
//!
//! - **It is cut off.** A majority of the voters is running, but cannot exchange requests and
//!   entries with it. It does not regain leadership until those links work.
//! - **It has stalled.** Its oldest entry has not committed for
//!   [`commit_timeout`](crate::raft::Timing::commit_timeout), and the other voters show that they
//!   can replicate as many bytes among themselves in a quarter of the time. If all links or all
//!   disks are slow, they cannot, and nothing changes. The node then goes on [`Probation`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use roost_base::failure_detector::Probation;
use roost_base::ids::{NodeId, ShardId};
use roost_base::metrics;
use roost_base::problems::Code;
use roost_proto::peer::{CheckExchange, Request, request, response};
use tokio::time::{Instant, sleep};

use crate::peer::Lane;
use crate::raft::Role;
use crate::replica::{Replica, Replicas};

/// Interval between rounds.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
/// Factor by which the other voters must be faster than a stalled leader. A leader sends each entry
/// to several followers, so it is slower than a single link even if all links are equal.
const SPEEDUP_MIN: u32 = 4;
/// Maximum size of the test entries for one node.
const CHECK_BYTES_MAX: usize = 4 << 20;

/// Interval between tests of a node that is on probation.
const RECOVERY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

const SLOW_NODE_PROBLEM: &str = "this node has resigned as a leader, because it replicates entries \
     far more slowly than the other nodes; check its network, disk and CPU";

/// Runs forever.
pub(super) async fn run(replicas: Arc<Replicas>) {
    let mut monitor = Monitor {
        replicas,
        pending: BTreeMap::new(),
        next_check_at: Instant::now(),
        probation: Probation::default(),
        next_recovery_check_at: Instant::now(),
        stalled_bytes: 0,
    };
    loop {
        sleep(ROUND_INTERVAL).await;
        monitor.run_round().await;
    }
}

struct Monitor {
    replicas: Arc<Replicas>,
    /// The oldest uncommitted entry of each local leader that has one.
    pending: BTreeMap<ShardId, PendingEntry>,
    /// Earliest time for the next check of the other voters, which adds to their load.
    next_check_at: Instant,
    probation: Probation,
    next_recovery_check_at: Instant,
    /// Size of the entries that led to the probation.
    stalled_bytes: usize,
}

#[derive(Clone, Copy)]
struct PendingEntry {
    term: u64,
    index: u64,
    first_seen_at: Instant,
}

/// The stalled leaders of shards that have the same voters, and therefore use the same links.
#[derive(Default)]
struct Stall {
    leaders: Vec<(Arc<Replica>, PendingEntry)>,
    duration: Duration,
    bytes: usize,
}

impl Monitor {
    async fn run_round(&mut self) {
        let mut leaders = self.replicas.all();
        leaders.retain(|replica| replica.group().leader_info().borrow().role == Role::Leader);
        let peer_health = &self.replicas.peer_health;
        let is_cut_off = |leader: &mut Arc<Replica>| {
            peer_health.is_cut_off(&leader.group().leader_info().borrow().voters)
        };
        let cut_off: Vec<_> = leaders.extract_if(.., is_cut_off).collect();
        join_all(cut_off.iter().map(|leader| resign(leader, "cut_off"))).await;
        self.record_pending_entries(&leaders);
        if Instant::now() >= self.next_check_at {
            self.replace_stalled(leaders).await;
        }
        if self.replicas.context.health.is_on_probation() {
            self.check_recovery().await;
        }
    }

    /// A probation can outlast its cause by minutes, so the operator is told earlier.
    async fn check_recovery(&mut self) {
        if self.probation.is_over(Instant::now()) {
            let has_recovered = self.has_recovered().await;
            self.set_on_probation(!has_recovered);
        } else if Instant::now() >= self.next_recovery_check_at {
            let has_recovered = self.has_recovered().await;
            self.report_slowness(!has_recovered);
        }
    }

    fn record_pending_entries(&mut self, leaders: &[Arc<Replica>]) {
        let entries = leaders.iter().filter_map(|leader| {
            // If nobody took over, the leader needs a new chance, or it would stay silent forever.
            let entry = pending_entry(leader).filter(|_| !leader.group().has_resigned())?;
            let known = self.pending.get(&leader.shard());
            let known = known.filter(|known| known.is_same(&entry));
            Some((leader.shard(), known.copied().unwrap_or(entry)))
        });
        self.pending = entries.collect();
        let waits = (self.pending.iter()).map(|(shard, entry)| (*shard, entry.first_seen_at));
        (self.replicas.context.health).set_commit_waits(waits.collect());
    }

    async fn replace_stalled(&mut self, leaders: Vec<Arc<Replica>>) {
        let stalls = self.find_stalls(leaders);
        if stalls.is_empty() {
            return;
        }
        let checks = (stalls.iter()).map(|(voters, stall)| self.are_others_faster(voters, stall));
        let results = join_all(checks).await;
        let mut resignations = Vec::new();
        for (stall, _) in stalls.values().zip(results).filter(|(_, it)| *it) {
            // A leader that has committed in the meantime has only had a hiccup.
            for (leader, entry) in &stall.leaders {
                if pending_entry(leader).is_some_and(|current| current.is_same(entry)) {
                    self.stalled_bytes = stall.bytes;
                    resignations.push(resign(leader, "stalled"));
                }
            }
        }
        if !resignations.is_empty() {
            self.set_on_probation(true);
        }
        join_all(resignations).await;
        self.next_check_at = Instant::now() + self.replicas.timing.commit_timeout();
    }

    fn find_stalls(&self, leaders: Vec<Arc<Replica>>) -> BTreeMap<BTreeSet<NodeId>, Stall> {
        let mut stalls = BTreeMap::<_, Stall>::new();
        for leader in leaders {
            let Some(entry) = self.pending.get(&leader.shard()) else {
                continue;
            };
            let duration = entry.first_seen_at.elapsed();
            if duration >= self.replicas.timing.commit_timeout() {
                let voters = leader.group().leader_info().borrow().voting_nodes();
                let stall = stalls.entry(voters).or_default();
                let bytes = leader.group().pending_bytes(CHECK_BYTES_MAX);
                stall.bytes = CHECK_BYTES_MAX.min(stall.bytes + bytes);
                stall.duration = stall.duration.max(duration);
                stall.leaders.push((leader, *entry));
            }
        }
        stalls
    }

    /// Whether another voter could lead, and replicate the stalled entries to a majority without
    /// this node. Voters that are on probation do not count, so a cause that stalls every leader
    /// leads to ever fewer elections.
    async fn are_others_faster(&self, voters: &BTreeSet<NodeId>, stall: &Stall) -> bool {
        let replicas = &self.replicas;
        let timeout = (stall.duration / SPEEDUP_MIN).min(replicas.timing.commit_timeout());
        let others = || voters.iter().filter(|it| **it != replicas.context.node_id);
        let candidates = others().filter(|node| !replicas.peer_health.is_on_probation(**node));
        let checks = candidates.map(async |candidate| {
            let followers = others().filter(|node| *node != candidate);
            let request = Request {
                request: Some(request::Request::CheckExchange(CheckExchange {
                    nodes: followers.map(ToString::to_string).collect(),
                    bytes: stall.bytes as u64,
                    timeout_ms: timeout.as_millis() as u64,
                })),
            };
            let call = (replicas.peers).call(*candidate, Lane::Control, timeout * 2, request);
            match call.await.ok().and_then(|reply| reply.response) {
                Some(response::Response::CheckExchange(reached)) => {
                    2 * (1 + reached.nodes as usize) > voters.len()
                }
                _ => false,
            }
        });
        join_all(checks).await.contains(&true)
    }

    /// Whether this node can now replicate the entries that stalled, with time to spare. True if
    /// there is no healthy node to test that with.
    async fn has_recovered(&self) -> bool {
        let replicas = &self.replicas;
        let placement = replicas.context.placement();
        let mut nodes = placement.nodes().keys().copied();
        let Some(node) = nodes.find(|node| replicas.peer_health.can_lead(*node)) else {
            return true;
        };
        let timeout = replicas.timing.commit_timeout() / 2;
        (replicas.can_replicate(node, self.stalled_bytes, timeout)).await
    }

    fn set_on_probation(&mut self, is_on_probation: bool) {
        if is_on_probation {
            self.probation.begin(Instant::now());
        }
        (self.replicas.context.health).set_on_probation(is_on_probation);
        self.report_slowness(is_on_probation);
    }

    fn report_slowness(&mut self, is_slow: bool) {
        self.next_recovery_check_at = Instant::now() + RECOVERY_CHECK_INTERVAL;
        let health = &self.replicas.context.health;
        health.set_problem(Code::NodeSlow, is_slow.then_some(SLOW_NODE_PROBLEM));
    }
}

impl PendingEntry {
    fn is_same(&self, other: &Self) -> bool {
        (self.term, self.index) == (other.term, other.index)
    }
}

fn pending_entry(leader: &Replica) -> Option<PendingEntry> {
    let index = leader.group().first_pending_entry()?;
    let leader_info = leader.group().leader_info();
    let leader_info = leader_info.borrow();
    (leader_info.role == Role::Leader).then(|| PendingEntry {
        term: leader_info.term,
        index,
        first_seen_at: Instant::now(),
    })
}

async fn resign(leader: &Replica, reason: &'static str) {
    // A leader that has no majority, or has already resigned, is silent anyway.
    if leader.group().has_recent_contact() {
        tracing::warn!(shard = %leader.shard(), reason, "resigning as the leader");
        metrics::RESIGNATIONS.of(reason).increment(1);
    }
    leader.group().resign().await;
}
