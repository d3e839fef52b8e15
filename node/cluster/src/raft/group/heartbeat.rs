//! Coalesced heartbeats: the heartbeats of all groups on a node are sent in a single call to each
//! other node.
//!
//! A heartbeat through openraft wakes the group's core, one task per follower, and each follower's
//! core. A follower only needs to know that its leader is alive, so most heartbeats carry just that
//! information and bypass openraft's core on both sides.
//!
//! In an active group, the cores must still exchange a heartbeat at least every
//! `Timing::core_heartbeat_interval`. That heartbeat carries the commit index to followers, and
//! ensures that a leader is replaced if its core hangs or its entries do not arrive.
//!
//! An idle group *quiesces*: its leader grants a lease to each follower that has caught up, and the
//! call itself then serves as that follower's heartbeat (see the `lease` module). Any request to
//! the leader, including a pre-vote request, wakes the group and ends its leases.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::ids::{NodeId, ReplicaId};
use roost_proto::peer::heartbeat::Kind;
use roost_proto::peer::{Heartbeat, Heartbeats, HeartbeatsResponse, Request, request, response};
use tokio::time::Instant;

use super::super::replication::{LEASE_DURATION, Lease, NodeContact};
use super::super::timing::Timing;
use super::{RaftGroup, Role};
use crate::peer::{self, Lane, Peers};

/// The heartbeats for one node, each paired with the group that sends it.
type HeartbeatBatch = Vec<(Arc<RaftGroup>, Heartbeat)>;

/// Sends and receives the heartbeats of all groups on a node.
pub struct Heartbeater {
    peers: Arc<dyn Peers>,
    timing: Timing,
    nodes: Mutex<BTreeMap<NodeId, PeerNode>>,
    /// Expiry of the last revoked lease. Until then, extending any lease would also extend that
    /// one.
    revoked_until: Mutex<Option<Instant>>,
}

/// The heartbeat state for one other node.
struct PeerNode {
    /// Calls from the node that extend its leases.
    calls: Arc<NodeContact>,
    /// Responses to this node's calls.
    responses: Arc<NodeContact>,
    /// Expiry of the last lease that was offered to a follower on the node.
    leased_until: Option<Instant>,
}

impl Heartbeater {
    /// Creates the heartbeater of a node.
    #[must_use]
    pub fn new(peers: Arc<dyn Peers>, timing: Timing) -> Self {
        Self {
            peers,
            timing,
            nodes: Mutex::default(),
            revoked_until: Mutex::default(),
        }
    }

    /// Sends the heartbeats of the node's groups without waiting for responses. Call this once per
    /// [`Timing::heartbeat`].
    pub fn send<'a>(&self, groups: impl IntoIterator<Item = &'a Arc<RaftGroup>>) {
        let mut batches: BTreeMap<NodeId, HeartbeatBatch> = BTreeMap::new();
        // Hold the lock, so that leases are not revoked while this round offers new ones.
        let revoked_until = self.revoked_until.lock();
        let may_lease = *revoked_until <= Some(Instant::now());
        for group in groups {
            let Some(heartbeats) = group.due_heartbeats(may_lease) else {
                let group = Arc::clone(group);
                tokio::spawn(async move { group.trigger_core_heartbeat().await });
                continue;
            };
            for (node, heartbeat) in heartbeats {
                let batch = batches.entry(node).or_default();
                batch.push((Arc::clone(group), heartbeat));
            }
        }
        let mut nodes = self.nodes.lock();
        let now = Instant::now();
        for id in batches.keys() {
            nodes.entry(*id).or_default();
        }
        for (id, node) in nodes.iter_mut() {
            node.calls.check_silence(self.timing.heartbeat * 2);
            let is_silent = node.responses.check_silence(self.timing.quorum_timeout());
            let batch = batches.remove(id).unwrap_or_default();
            if batch.iter().any(|(_, sent)| sent.kind() == Kind::Lease) {
                node.leased_until = Some(now + LEASE_DURATION);
            }
            let has_leases = node.leased_until.is_some_and(|until| now < until);
            if has_leases || !batch.is_empty() {
                let call = Call {
                    node: *id,
                    batch,
                    // Leaders that can send but not receive must be replaced.
                    extends_leases: has_leases && !is_silent,
                    responses: Arc::clone(&node.responses),
                };
                tokio::spawn(call.run(Arc::clone(&self.peers), self.timing));
            }
        }
    }

    /// Handles a call from another node. `find_group` returns a local replica's group.
    pub fn handle(
        &self,
        from: NodeId,
        call: &Heartbeats,
        find_group: impl Fn(ReplicaId) -> Option<Arc<RaftGroup>>,
    ) -> HeartbeatsResponse {
        let contact = Arc::clone(&self.nodes.lock().entry(from).or_default().calls);
        if call.extends_leases {
            contact.record();
        }
        let needs_append = call.heartbeats.iter().filter(|heartbeat| {
            let group = find_group(ReplicaId(heartbeat.replica));
            !group.is_some_and(|group| group.follower.handle_heartbeat(heartbeat, &contact))
        });
        HeartbeatsResponse {
            needs_append: needs_append.map(|heartbeat| heartbeat.replica).collect(),
        }
    }

    /// Stops extending all leases, so that the followers of a leader that has stopped elect a new
    /// one. `groups` must yield the node's other groups, which resume their own heartbeats.
    pub fn revoke_leases<'a>(&self, groups: impl IntoIterator<Item = &'a Arc<RaftGroup>>) {
        let mut revoked_until = self.revoked_until.lock();
        let mut nodes = self.nodes.lock();
        let expiries = nodes
            .values_mut()
            .filter_map(|node| node.leased_until.take());
        if let Some(last_expiry) = expiries.max() {
            // A follower's lease starts when the offer arrives.
            *revoked_until = Some(last_expiry + self.timing.election_min);
            groups.into_iter().for_each(|group| group.contact.wake());
        }
    }
}

impl Default for PeerNode {
    fn default() -> Self {
        Self {
            calls: Arc::new(NodeContact::new()),
            responses: Arc::new(NodeContact::new()),
            leased_until: None,
        }
    }
}

impl RaftGroup {
    /// Whether the group is idle and in contact with its leader or, on the leader, with all
    /// members. Its role, members and log end do not change while this is true.
    #[must_use]
    pub fn is_quiesced(&self) -> bool {
        let role = self.leader_info.borrow().role;
        match role {
            Role::Leader => self
                .contact
                .are_all_followers_leased(self.timing.idle_time()),
            Role::Follower | Role::Learner => self.contact.has_leader_lease(),
            Role::Candidate | Role::Stopped => false,
        }
    }

    /// Wakes the group and, if it had granted leases, waits until [`RaftGroup::is_responsive`]
    /// reflects only responses from the replicas themselves. A lease just shows that a replica's
    /// node responds.
    pub async fn refresh_responsiveness(&self) {
        if self.contact.has_follower_leases() {
            self.contact.wake();
            tokio::time::sleep(self.timing.election_max).await;
        }
    }

    /// Returns the heartbeats that are due and their target nodes, or `None` if openraft's core
    /// must send them.
    fn due_heartbeats(&self, may_lease: bool) -> Option<Vec<(NodeId, Heartbeat)>> {
        let term = match &*self.leader_info.borrow() {
            leader_info if leader_info.role == Role::Leader => leader_info.term,
            _ => return Some(Vec::new()),
        };
        let contact_window = self.timing.quorum_timeout();
        let timing = self.timing;
        // Replicas that responded recently are skipped: the entries that they acknowledged already
        // served as a heartbeat.
        let due_members = self.contact.members_due_for_heartbeat(timing.heartbeat / 2);
        let is_idle = self.contact.is_idle(timing.idle_time());
        if is_idle && due_members.is_empty() {
            return Some(Vec::new());
        }
        if let Some(index) = self.state.min_retained_index() {
            self.contact.set_needed_from(index);
        }
        if due_members.is_empty() {
            return Some(Vec::new());
        }
        let has_quorum = self.contact.time_since_quorum() < contact_window;
        // The cores do not respond while they sync.
        let core_interval = (timing.core_heartbeat_interval()).max(self.log.election_sync_time());
        let is_healthy = self
            .contact
            .have_cores_responded(contact_window, core_interval)
            && self.log.can_sync_in_time(timing.heartbeat);
        // If the state machine has effects on every replica, let the core send the heartbeats,
        // because core heartbeats propagate each commit immediately.
        if self.has_effects_on_all_replicas || has_quorum && !is_healthy {
            return None;
        }
        let min_retained_index = self.contact.min_retained_index();
        let heartbeats = due_members.into_iter().map(|(target, node)| {
            let kind = if !has_quorum {
                Kind::Probe
            } else if may_lease && is_idle && self.state.is_fully_replicated_to(target) {
                Kind::Lease
            } else {
                Kind::Regular
            };
            let heartbeat = Heartbeat {
                replica: target.0,
                term,
                leader: self.replica.0,
                min_retained_index,
                kind: kind.into(),
            };
            (node, heartbeat)
        });
        Some(heartbeats.collect())
    }

    /// Makes openraft's core send a heartbeat to all members. Returns immediately.
    async fn trigger_core_heartbeat(&self) {
        // An error means that the group has stopped and does not need a heartbeat.
        let _ = self.raft.trigger().heartbeat().await;
    }
}

/// A heartbeat call to one node.
struct Call {
    node: NodeId,
    batch: HeartbeatBatch,
    extends_leases: bool,
    responses: Arc<NodeContact>,
}

impl Call {
    /// Sends the call and records the response. Timeouts are ignored, because a dead node is
    /// detected by the time since its last response.
    async fn run(self, peers: Arc<dyn Peers>, timing: Timing) {
        let heartbeats = self.batch.iter().map(|(_, heartbeat)| *heartbeat);
        let request = Request {
            request: Some(request::Request::Heartbeats(Heartbeats {
                heartbeats: heartbeats.collect(),
                extends_leases: self.extends_leases,
            })),
        };
        let sent_at = Instant::now();
        // After this timeout, the followers may have elected a new leader, so the response would be
        // useless.
        let response = peers.call(self.node, Lane::Control, timing.election_min, request);
        let response = response.await;
        // The node may restart before it has been silent for long, and its replicas then need
        // heartbeats.
        if matches!(response, Err(peer::Error::Unreachable(_))) {
            self.responses.mark_silent();
        }
        let Some(response::Response::Heartbeats(response)) =
            response.ok().and_then(|reply| reply.response)
        else {
            return;
        };
        self.responses.record();
        let needs_append: BTreeSet<u64> = response.needs_append.into_iter().collect();
        for (group, heartbeat) in self.batch {
            let replica = ReplicaId(heartbeat.replica);
            if needs_append.contains(&replica.0) {
                group.contact.wake();
                group.trigger_core_heartbeat().await;
                continue;
            }
            group.contact.record_response(replica);
            match heartbeat.kind() {
                Kind::Regular => {}
                // The followers have not had a heartbeat for a while, so do not wait for the next
                // round.
                Kind::Probe if !group.contact.is_idle(timing.idle_time()) => {
                    group.trigger_core_heartbeat().await;
                }
                Kind::Probe => {}
                Kind::Lease => {
                    let lease = Lease::new(&self.responses, sent_at);
                    let idle_time = timing.idle_time();
                    group.contact.add_follower_lease(replica, lease, idle_time);
                }
            }
        }
    }
}
