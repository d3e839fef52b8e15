//! The verdict: a pure function of the placement and the nodes' reports. A missing report counts as
//! the worst possible one.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_base::problems::Code;
use roost_proto::admin::{Problem, Verdict};
use roost_proto::peer::{Fitness, LinkState, ReplicaStatus, StatusResponse};
use roost_proto::storage::NodeState;

use super::NodeStatuses;
use crate::context::Placement;

/// Time without a commit after which a shard with pending entries counts as stalled. A leader that
/// can be replaced resigns earlier.
const COMMIT_WAIT_MAX: Duration = Duration::from_secs(8);
/// Maximum number of nodes or shards that a sentence names.
const NAMES_MAX: usize = 8;

/// A replica and its node.
type Member = (ReplicaId, NodeId);

/// The health of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Assessment {
    /// The problems, worst first, and causes before their effects.
    pub problems: Vec<Problem>,
    /// The nodes that must not be stopped, each with the reason.
    pub stop_blockers: BTreeMap<NodeId, String>,
    /// The leader and its term, for each shard that has one.
    pub leaders: BTreeMap<ShardId, (NodeId, u64)>,
    /// Number of copies of user files that responding nodes have yet to fetch.
    pub missing_file_copies: u64,
    /// Number of user files of which no copy is left.
    pub lost_files: u64,
}

impl Assessment {
    /// Assesses the statuses that `observer` has collected. If the cluster has ever been backed up,
    /// its latest backup must not be older than `backup_due_ms`, in Unix milliseconds.
    #[must_use]
    pub fn new(
        placement: &Placement,
        statuses: &NodeStatuses,
        observer: NodeId,
        backup_due_ms: Option<u64>,
    ) -> Self {
        let reports = Reports::new(placement, statuses);
        let mut assessment = Self::default();
        assessment.check_shards(&reports);
        assessment.check_links(&reports, Code::LinkBroken, Reports::is_link_broken);
        assessment.check_links(&reports, Code::LinkUnstable, Reports::is_link_unstable);
        for node in placement.nodes().keys() {
            assessment.check_node(&reports, *node, observer);
        }
        assessment.add_reported_problems(&reports);
        assessment.check_replicas(&reports);
        assessment.check_cluster(placement, backup_due_ms);
        assessment.problems.sort_by_cached_key(|it| {
            (
                Reverse(it.verdict),
                Code::parse(&it.code),
                it.message.clone(),
            )
        });
        assessment.find_stop_blockers(&reports);
        if failpoints::is_enabled(Failpoint::AlwaysHealthy) {
            assessment.problems.clear();
            assessment.stop_blockers.clear();
        }
        assessment
    }

    /// Returns the verdict of the worst problem.
    #[must_use]
    pub fn verdict(&self) -> Verdict {
        (self.problems.first()).map_or(Verdict::Healthy, Problem::verdict)
    }

    /// Returns the problems that keep other nodes from relying on this node's replicas.
    pub fn impairments(&self, node: NodeId) -> impl Iterator<Item = &Problem> {
        let node = node.to_string();
        self.problems.iter().filter(move |problem| {
            let fitness = Code::parse(&problem.code).map(Code::fitness);
            problem.nodes.contains(&node) && fitness != Some(Fitness::Sound)
        })
    }

    fn add(&mut self, code: Code, message: String, nodes: &[NodeId], shards: &[ShardId]) {
        self.problems.push(Problem {
            nodes: nodes.iter().map(ToString::to_string).collect(),
            shards: shards.iter().map(|shard| shard.0).collect(),
            ..code.problem(message)
        });
    }

    fn check_shards(&mut self, reports: &Reports<'_>) {
        let mut affected: BTreeMap<(Code, &str), Vec<ShardId>> = BTreeMap::new();
        for shard in reports.placement.all_shards() {
            let leader = reports.leader(shard);
            self.leaders.extend(leader.map(|leader| (shard, leader)));
            let problem = match reports.shard_problem(shard, leader.map(|(node, _)| node)) {
                Some((Code::ShardWithoutLeader | Code::ShardStalled, _))
                    if shard == ShardId::META =>
                {
                    (
                        Code::MetadataUnavailable,
                        "cannot commit, so nodes, shards and the admin token cannot be changed",
                    )
                }
                Some((Code::ShardFull, _)) if shard == ShardId::META => continue,
                Some(problem) => problem,
                None => continue,
            };
            affected.entry(problem).or_default().push(shard);
        }
        for ((code, description), shards) in affected {
            let message = format!("{} {description}", name_shards(&shards));
            self.add(code, message, &[], &shards);
        }
    }

    /// Attributes the faulty links to as few nodes as possible, because a single fault usually
    /// affects all links of one node.
    fn check_links<'a>(
        &mut self,
        reports: &Reports<'a>,
        code: Code,
        is_faulty: fn(&Reports<'a>, NodeId, NodeId) -> bool,
    ) {
        let mut broken: BTreeMap<NodeId, BTreeSet<NodeId>> = BTreeMap::new();
        for &(from, to) in reports.links.keys() {
            if is_faulty(reports, from, to) {
                broken.entry(from).or_default().insert(to);
                broken.entry(to).or_default().insert(from);
            }
        }
        while let Some(node) = (broken.iter().rev())
            .max_by_key(|(_, peers)| peers.len())
            .and_then(|(node, peers)| (!peers.is_empty()).then_some(*node))
        {
            let mut peers = Vec::from_iter(broken.remove(&node).unwrap_or_default());
            peers.sort_by_key(|peer| reports.name(*peer));
            for others in broken.values_mut() {
                others.remove(&node);
            }
            let passes_heartbeats = peers.iter().any(|peer| {
                let states = [reports.link(node, *peer), reports.link(*peer, node)];
                states.contains(&Some(LinkState::OnlyHeartbeats))
            });
            let (verb, hint) = match (code, passes_heartbeats) {
                (Code::LinkUnstable, _) => (
                    "recently could not",
                    "if this persists, check the path for packet loss",
                ),
                (_, true) => (
                    "cannot",
                    "heartbeats pass, so check the path for packet loss and a wrong MTU",
                ),
                (_, false) => ("cannot", "check the network between them"),
            };
            let message = format!(
                "{} {verb} exchange entries with {}; {hint}",
                reports.name(node),
                join_names(peers.iter().map(|peer| reports.name(*peer))),
            );
            // Either end of a single link may be at fault.
            let suspects = match peers[..] {
                [peer] => vec![node, peer],
                _ => vec![node],
            };
            self.add(code, message, &suspects, &[]);
        }
    }

    fn check_node(&mut self, reports: &Reports<'_>, node: NodeId, observer: NodeId) {
        let name = reports.name(node);
        let has_replicas = reports.hosts.contains(&node);
        if reports.placement.node_state(node) == Some(NodeState::Lost) {
            let description = match reports.is_replaced(node) {
                true => "has a new disk, which has yet to replace the old one",
                false => "is lost, and its replicas have not been replaced yet",
            };
            if has_replicas {
                self.add(
                    Code::NodeLost,
                    format!("{name} {description}"),
                    &[node],
                    &[],
                );
            }
        } else if let Some(status) = reports.status(node) {
            // A cluster may have more nodes than replicas.
            if let Some(reason) = status.not_ready_reason.as_ref().filter(|_| has_replicas) {
                let message = format!("{name} is not ready: {reason}");
                self.add(Code::NodeNotReady, message, &[node], &[]);
            }
        } else if !reports.is_link_broken(observer, node) {
            let message = match reports.has_majority {
                true => format!("{name} is not responding"),
                false => format!(
                    "{name} is not responding to {}, which may itself be cut off from most nodes",
                    reports.name(observer)
                ),
            };
            self.add(Code::NodeUnreachable, message, &[node], &[]);
        }
    }

    /// Adds the problems that the nodes have found themselves. Witnesses of the same problem share
    /// an entry, which does not blame them.
    fn add_reported_problems(&mut self, reports: &Reports<'_>) {
        let mut witnesses: BTreeMap<(Code, &str), BTreeSet<&str>> = BTreeMap::new();
        for node in reports.placement.nodes().keys() {
            let name = reports.name(*node);
            for problem in reports.status(*node).iter().flat_map(|it| &it.problems) {
                if let Some(code) = Code::parse(&problem.code).filter(|it| it.is_witnessed()) {
                    let names = witnesses.entry((code, &problem.message)).or_default();
                    names.insert(name);
                } else {
                    self.problems.push(Problem {
                        message: format!("{name}: {}", problem.message),
                        nodes: vec![node.to_string()],
                        ..problem.clone()
                    });
                }
            }
        }
        for ((code, description), names) in witnesses {
            let message = format!("{description} (seen by {})", join_names(names.iter()));
            self.add(code, message, &[], &[]);
        }
    }

    /// Checks that responding nodes have the replicas and files that they should.
    fn check_replicas(&mut self, reports: &Reports<'_>) {
        let placement = reports.placement;
        let mut behind: BTreeMap<NodeId, Vec<ShardId>> = BTreeMap::new();
        let mut missing_files: BTreeMap<NodeId, u64> = BTreeMap::new();
        for shard in placement.all_shards() {
            let members = placement.replicas(shard);
            let mut lost_files = 0;
            for member in members {
                let replica = reports.replica(*member);
                if let Some(files) = replica.and_then(|replica| replica.files.as_ref()) {
                    *missing_files.entry(member.1).or_default() += files.missing;
                    lost_files = lost_files.max(files.lost);
                }
                // Nobody can catch up with a shard that has no leader.
                if !replica.is_some_and(is_caught_up) && self.leaders.contains_key(&shard) {
                    behind.entry(member.1).or_default().push(shard);
                }
            }
            self.lost_files += lost_files;
            if members.len() < placement.replication_factor as usize {
                let spare_nodes = placement.nodes().keys().filter(|node| {
                    placement.node_state(**node) == Some(NodeState::Serving)
                        && !placement.hosts(shard).any(|host| host == **node)
                });
                spare_nodes.for_each(|node| behind.entry(*node).or_default().push(shard));
            }
        }
        behind.retain(|node, _| reports.status(*node).is_some());
        for (node, shards) in behind {
            let name = reports.name(node);
            let message = format!("{name} has not caught up with {}", name_shards(&shards));
            self.add(Code::ReplicaBehind, message, &[node], &shards);
        }
        for (node, count) in missing_files.into_iter().filter(|(_, count)| *count > 0) {
            self.missing_file_copies += count;
            let message = format!("{} has yet to copy user files: {count}", reports.name(node));
            self.add(Code::FilesMissing, message, &[node], &[]);
        }
    }

    fn check_cluster(&mut self, placement: &Placement, backup_due_ms: Option<u64>) {
        if let count @ 1.. = self.lost_files {
            let plural = if count == 1 { "" } else { "s" };
            let message = format!("{count} user file{plural} lost; see `roost lost-files`");
            self.add(Code::FilesLost, message, &[], &[]);
        }
        if !placement.agrees_on_bucket() {
            let nodes = placement.nodes().values();
            let settings = nodes.map(|node| format!("{} has {:?}", node.name, node.bucket));
            let message = format!(
                "media.bucket differs between nodes, so new files stay on the disks and some \
                 downloads may fail: {}",
                Vec::from_iter(settings).join(", ")
            );
            self.add(Code::BucketFailing, message, &[], &[]);
        }
        // A restored cluster gets the usual time for its first backup.
        let restored_ms = placement.restores.last().map_or(0, |it| it.restored_ms);
        if (1..backup_due_ms.unwrap_or(0)).contains(&placement.backup_ms.max(restored_ms)) {
            let message = "the latest backup is older than storage.backup_age_max_ms".to_owned();
            self.add(Code::BackupStale, message, &[], &[]);
        }
    }

    fn find_stop_blockers(&mut self, reports: &Reports<'_>) {
        for shard in reports.placement.all_shards() {
            for members in reports.voter_sets(shard) {
                for node in reports.needed_nodes(&members) {
                    if !self.stop_blockers.contains_key(&node) {
                        let mut others = members.clone();
                        others.retain(|(_, other)| *other != node);
                        let reason = self.describe_impairments(&others);
                        let reason = format!("shard {shard} needs it: {reason}");
                        self.stop_blockers.insert(node, reason);
                    }
                }
            }
        }
    }

    fn describe_impairments(&self, members: &[Member]) -> String {
        let problems = members.iter().flat_map(|(_, node)| self.impairments(*node));
        let messages: BTreeSet<&str> = problems.map(|problem| &*problem.message).collect();
        match messages.is_empty() {
            true => "its other replicas are moving, or are not in contact with a leader".to_owned(),
            false => Vec::from_iter(messages).join("; "),
        }
    }
}

/// The nodes' reports, indexed.
struct Reports<'a> {
    placement: &'a Placement,
    statuses: &'a NodeStatuses,
    replicas: BTreeMap<Member, &'a ReplicaStatus>,
    /// The result of each test, by sender and receiver.
    links: BTreeMap<(NodeId, NodeId), LinkState>,
    /// The nodes on which replicas are placed.
    hosts: BTreeSet<NodeId>,
    /// The nodes that have responded to anyone.
    running: BTreeSet<NodeId>,
    /// Whether most of the hosts have reported.
    has_majority: bool,
}

impl<'a> Reports<'a> {
    fn new(placement: &'a Placement, statuses: &'a NodeStatuses) -> Self {
        let hosts = placement.all_shards().flat_map(|it| placement.hosts(it));
        let mut reports = Self {
            placement,
            statuses,
            replicas: BTreeMap::new(),
            links: BTreeMap::new(),
            hosts: hosts.collect(),
            running: BTreeSet::new(),
            has_majority: false,
        };
        for node in placement.nodes().keys() {
            let Some(status) = reports.status(*node) else {
                continue;
            };
            reports.running.insert(*node);
            for replica in &status.replicas {
                (reports.replicas).insert((ReplicaId(replica.replica), *node), replica);
            }
            for link in &status.links {
                let peer = NodeId::parse(&link.node).ok();
                let Some(peer) = peer.filter(|peer| placement.nodes().contains_key(peer)) else {
                    continue;
                };
                reports.links.insert((*node, peer), link.state());
                if link.state() != LinkState::Down {
                    reports.running.insert(peer);
                }
            }
        }
        let reporting = (reports.hosts.iter()).filter(|it| reports.status(**it).is_some());
        reports.has_majority = 2 * reporting.count() > reports.hosts.len();
        reports
    }

    fn status(&self, node: NodeId) -> Option<&'a StatusResponse> {
        let status = self.statuses.get(&node)?.as_ref();
        status.filter(|_| self.placement.node_state(node) != Some(NodeState::Lost))
    }

    fn replica(&self, member: Member) -> Option<&'a ReplicaStatus> {
        self.replicas.get(&member).copied()
    }

    fn name(&self, node: NodeId) -> &'a str {
        let record = self.placement.nodes().get(&node);
        record.map_or("an unknown node", |record| &record.name)
    }

    /// Whether another node is running under this node's name.
    fn is_replaced(&self, node: NodeId) -> bool {
        let mut others = self.running.iter().filter(|other| **other != node);
        others.any(|other| self.name(*other) == self.name(node))
    }

    fn link(&self, from: NodeId, to: NodeId) -> Option<LinkState> {
        self.links.get(&(from, to)).copied()
    }

    /// Whether `from` has just sent entries to `to`, or `None` if it has not tried.
    fn passes(&self, from: NodeId, to: NodeId) -> Option<bool> {
        let state = self.link(from, to)?;
        Some(matches!(state, LinkState::Up | LinkState::Recovering))
    }

    /// Whether `to` is running, but `from` failed to send it entries.
    fn is_link_broken(&self, from: NodeId, to: NodeId) -> bool {
        self.running.contains(&to) && self.passes(from, to) == Some(false)
    }

    /// Whether both ends of a working link remember a failure. After a restart, only one does.
    fn is_link_unstable(&self, a: NodeId, b: NodeId) -> bool {
        [self.link(a, b), self.link(b, a)] == [Some(LinkState::Recovering); 2]
    }

    /// Whether entries were seen to pass in both directions.
    fn are_linked(&self, a: NodeId, b: NodeId) -> bool {
        a == b || [self.passes(a, b), self.passes(b, a)] == [Some(true); 2]
    }

    /// Returns a shard's leader and term. A leader that only the observer cannot reach still serves
    /// its users, so a replica that has just reached its leader can vouch for it.
    fn leader(&self, shard: ShardId) -> Option<(NodeId, u64)> {
        let members = self.placement.replicas(shard).iter().copied();
        let claims = members.chain(self.move_target(shard)).filter_map(|member| {
            let replica = self.replica(member)?;
            let leader = NodeId::parse(&replica.leader).ok()?;
            let is_confirmed = replica.is_leader
                || self.status(leader).is_none() && self.passes(member.1, leader)?;
            is_confirmed.then_some((leader, replica.term))
        });
        // After a partition, two replicas may claim leadership. The higher term wins.
        claims.max_by_key(|(_, term)| *term)
    }

    /// Returns the reason, if any, why a shard does not serve its users.
    fn shard_problem(
        &self,
        shard: ShardId,
        leader: Option<NodeId>,
    ) -> Option<(Code, &'static str)> {
        let members = self.placement.replicas(shard);
        let Some(leader) = leader else {
            let mut active = members.to_vec();
            active.retain(|member| self.replica(*member).is_some_and(|it| it.has_contact));
            let peers = |node| active.iter().filter(move |it| self.are_linked(node, it.1));
            let can_elect =
                (active.iter()).any(|(_, node)| 2 * peers(*node).count() > members.len());
            return Some(match can_elect {
                true => (Code::ShardElecting, "cannot commit until an election ends"),
                false => (
                    Code::ShardWithoutLeader,
                    "cannot serve users: no leader is in contact with a majority of the replicas",
                ),
            });
        };
        let is_stalled = |replica: &ReplicaStatus| {
            Duration::from_millis(replica.commit_wait_ms) >= COMMIT_WAIT_MAX
        };
        let is_full = |node| (self.status(node)).is_some_and(|it| it.fitness() == Fitness::Full);
        let full_count = members.iter().filter(|(_, node)| is_full(*node)).count();
        if (members.iter().filter_map(|member| self.replica(*member))).any(is_stalled) {
            Some((
                Code::ShardStalled,
                "cannot serve users: entries do not commit",
            ))
        } else if is_full(leader) || 2 * full_count >= members.len() {
            let description = "cannot accept messages: disk space is below the reserve";
            Some((Code::ShardFull, description))
        } else {
            None
        }
    }

    fn move_target(&self, shard: ShardId) -> Option<Member> {
        let pending_move = self.placement.move_of(shard)?;
        let node = NodeId::parse(&pending_move.node).ok()?;
        Some((ReplicaId(pending_move.to), node))
    }

    /// Returns the sets of replicas of which a shard may need a majority. There are two if the
    /// target of a move may have become a voter.
    fn voter_sets(&self, shard: ShardId) -> Vec<Vec<Member>> {
        let placed = self.placement.replicas(shard).to_vec();
        let may_vote = |target: &Member| match self.replica(*target) {
            Some(replica) => replica.role != "learner",
            None => self.status(target.1).is_none(),
        };
        let moved = self.move_target(shard).filter(may_vote).map(|target| {
            let from = self.placement.move_of(shard).map(|it| it.from);
            let staying = placed.iter().filter(|(id, _)| Some(id.0) != from);
            staying.copied().chain([target]).collect()
        });
        [placed].into_iter().chain(moved).collect()
    }

    fn fitness(&self, member: Member) -> Fitness {
        let has_files = |it: &ReplicaStatus| it.files.as_ref().is_some_and(|it| it.missing == 0);
        let is_complete =
            (self.replica(member)).is_some_and(|it| is_caught_up(it) && has_files(it));
        let status = self.status(member.1);
        let status = status.filter(|status| is_complete && status.not_ready_reason.is_none());
        status.map_or(Fitness::Unfit, StatusResponse::fitness)
    }

    /// Returns the nodes without which the voters would have no majority that is, member for
    /// member, as fit as their best one: either now, or once the failing nodes have exited. A fault
    /// that several nodes share therefore does not block the restarts that repair it.
    fn needed_nodes(&self, members: &[Member]) -> BTreeSet<NodeId> {
        let now = Vec::from_iter(members.iter().map(|it| (it.1, self.fitness(*it))));
        let mut later = now.clone();
        later.retain(|(_, fitness)| *fitness != Fitness::Failing);
        let mut nodes = self.needed_voters(&now, members.len());
        let needed_later = self.needed_voters(&later, members.len());
        // A node that responds to nobody may be restarted, which may bring it back in time.
        nodes.extend(needed_later.intersection(&self.running));
        nodes
    }

    /// Returns those of the remaining `voters` that a shard with `size` replicas cannot spare.
    fn needed_voters(&self, voters: &[(NodeId, Fitness)], size: usize) -> BTreeSet<NodeId> {
        let mut needed = self.quorum_fitness(voters, size / 2 + 1);
        needed[0] = needed[0].max(Fitness::Full);
        // A shard with fewer than three replicas cannot spare one. Its operator has accepted
        // downtime, and only needs the other replica to be intact.
        needed.truncate(size.saturating_sub(1));
        let nodes = voters.iter().map(|(node, _)| *node).filter(|node| {
            let mut others = voters.to_vec();
            others.retain(|(other, _)| other != node);
            self.quorum_fitness(&others, needed.len()) < needed
        });
        nodes.collect()
    }

    /// Returns the fitnesses, worst first, of the best `size` voters of which one is linked to all
    /// others. If there is no such group, all are unfit.
    fn quorum_fitness(&self, voters: &[(NodeId, Fitness)], size: usize) -> Vec<Fitness> {
        let by_leader = voters.iter().enumerate().filter_map(|(index, leader)| {
            let followers = voters[..index].iter().chain(&voters[index + 1..]);
            let followers = followers.filter(|(node, _)| {
                self.are_linked(leader.0, *node) && !self.is_link_unstable(leader.0, *node)
            });
            let mut group = Vec::from_iter(followers.map(|(_, fitness)| *fitness));
            group.sort_unstable_by_key(|fitness| Reverse(*fitness));
            group.insert(0, leader.1);
            let group = group.get_mut(..size)?;
            group.sort_unstable();
            Some(group.to_vec())
        });
        (by_leader.max()).unwrap_or_else(|| vec![Fitness::Unfit; size])
    }
}

fn is_caught_up(replica: &ReplicaStatus) -> bool {
    let is_voter = !matches!(replica.role.as_str(), "learner" | "failed");
    is_voter && replica.has_contact && replica.snapshot_bytes.is_none() && replica.files.is_some()
}

fn name_shards(shards: &[ShardId]) -> String {
    let plural = if shards.len() == 1 { "" } else { "s" };
    format!("shard{plural} {}", join_names(shards.iter()))
}

fn join_names(names: impl ExactSizeIterator<Item = impl ToString>) -> String {
    let omitted = names.len().saturating_sub(NAMES_MAX);
    let names: Vec<String> = names.take(NAMES_MAX).map(|it| it.to_string()).collect();
    match omitted {
        0 => names.join(", "),
        _ => format!("{} and {omitted} more", names.join(", ")),
    }
}
