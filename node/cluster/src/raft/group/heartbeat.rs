//! Coalesced heartbeats: the heartbeats of all groups on a node are sent in a single call to each
//! other node.
//!
//! A heartbeat through openraft wakes the group's core, one task per follower, and each follower's
//! core. On a node with many idle shards, that accounts for most of the CPU work. A follower only
//! needs to know that its leader is alive, so most heartbeats carry just that information and
//! bypass openraft's core on both sides.
//!
//! The cores must still exchange a heartbeat at least every `Timing::core_heartbeat_interval`. That
//! heartbeat carries the commit index to followers, and ensures that a leader is replaced if its
//! core hangs or its entries do not arrive.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use roost_base::ids::{NodeId, ReplicaId};
use roost_proto::peer::{Heartbeat, Heartbeats, HeartbeatsResponse, Request, request, response};

use super::{RaftGroup, Role};
use crate::peer::{Lane, Peers};

/// The heartbeats for one node, each paired with the group that sends it.
type HeartbeatBatch = Vec<(Arc<RaftGroup>, Heartbeat)>;

/// Sends the heartbeats of these groups without waiting for responses.
pub async fn send(groups: impl IntoIterator<Item = Arc<RaftGroup>>, peers: &Arc<dyn Peers>) {
    let mut calls: BTreeMap<NodeId, HeartbeatBatch> = BTreeMap::new();
    for group in groups {
        match group.due_heartbeats() {
            Some(heartbeats) => {
                for (node, heartbeat) in heartbeats {
                    let batch = calls.entry(node).or_default();
                    batch.push((Arc::clone(&group), heartbeat));
                }
            }
            None => group.trigger_core_heartbeat().await,
        }
    }
    for (node, batch) in calls {
        tokio::spawn(send_batch(Arc::clone(peers), node, batch));
    }
}

impl RaftGroup {
    /// Returns the heartbeats that are due and their target nodes, or `None` if openraft's core
    /// must send them. Replicas that responded recently are skipped: the entries that they
    /// acknowledged already served as a heartbeat.
    fn due_heartbeats(&self) -> Option<Vec<(NodeId, Heartbeat)>> {
        let term = match &*self.leader_info.borrow() {
            leader_info if leader_info.role == Role::Leader => leader_info.term,
            _ => return Some(Vec::new()),
        };
        if let Some(index) = self.state.min_retained_index() {
            self.contact.set_needed_from(index);
        }
        let due_members = self
            .contact
            .members_without_recent_response(self.timing.heartbeat / 2);
        if due_members.is_empty() {
            return Some(Vec::new());
        }
        let (contact_window, timing) = (self.timing.quorum_timeout(), self.timing);
        let is_healthy = self.contact.time_since_quorum() < contact_window
            && self
                .contact
                .have_cores_responded(contact_window, timing.core_heartbeat_interval())
            && self.log.can_sync_in_time(timing.heartbeat);
        // If the state machine has effects on every replica, let the core send the heartbeats,
        // because core heartbeats propagate each commit immediately.
        if !is_healthy || self.has_effects_on_all_replicas {
            return None;
        }
        let min_retained_index = self.contact.min_retained_index();
        let heartbeats = due_members.into_iter().map(|(target, node)| {
            let heartbeat = Heartbeat {
                replica: target.0,
                term,
                leader: self.replica.0,
                min_retained_index,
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

/// Sends a batch of heartbeats to one node. Errors are ignored, because a dead node is detected by
/// the time since its last response.
async fn send_batch(peers: Arc<dyn Peers>, node: NodeId, batch: HeartbeatBatch) {
    let (groups, heartbeats): (Vec<Arc<RaftGroup>>, Vec<_>) = batch.into_iter().unzip();
    // After this timeout, the followers may have elected a new leader, so the response would be
    // useless.
    let timeout = groups.iter().map(|group| group.timing.election_min).max();
    let request = Request {
        request: Some(request::Request::Heartbeats(Heartbeats {
            heartbeats: heartbeats.clone(),
        })),
    };
    let response = peers
        .call(node, Lane::Control, timeout.unwrap_or_default(), request)
        .await;
    let Some(response::Response::Heartbeats(response)) =
        response.ok().and_then(|reply| reply.response)
    else {
        return;
    };
    let needs_append: BTreeSet<u64> = response.needs_append.into_iter().collect();
    for (group, heartbeat) in groups.into_iter().zip(heartbeats) {
        if needs_append.contains(&heartbeat.replica) {
            group.trigger_core_heartbeat().await
        } else {
            group.contact.record_response(ReplicaId(heartbeat.replica))
        }
    }
}

/// Handles the heartbeats that another node sent to these groups.
pub fn handle(
    groups: impl IntoIterator<Item = Arc<RaftGroup>>,
    heartbeats: &Heartbeats,
) -> HeartbeatsResponse {
    let groups = groups.into_iter().map(|group| (group.replica().0, group));
    let groups: BTreeMap<u64, Arc<RaftGroup>> = groups.collect();
    let heartbeats = heartbeats.heartbeats.iter();
    let needs_append = heartbeats.filter(|heartbeat| {
        let group = groups.get(&heartbeat.replica);
        !group.is_some_and(|group| group.follower.handle_heartbeat(heartbeat))
    });
    HeartbeatsResponse {
        needs_append: needs_append.map(|heartbeat| heartbeat.replica).collect(),
    }
}
