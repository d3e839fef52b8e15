//! The receiving side of replication: handles a leader's appends and heartbeats.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use roost_proto::peer::failure::Reason;
use roost_proto::peer::heartbeat::Kind;
use roost_proto::peer::raft_request::Body;
use roost_proto::peer::{Failure, Heartbeat, RaftRequest};
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::super::error::{decode_failure, failure, stopped_failure};
use super::super::log::LogStore;
use super::super::timing::Timing;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{AppendRequest, Raft, Vote};
use super::last_contact::LastContact;
use super::lease::{Lease, NodeContact};

/// Maximum number of pending appends per group. A leader sends entries to a follower one append at
/// a time, but its heartbeats continue and must not pile up while the disk hangs.
const PENDING_APPENDS_MAX: usize = 8;

/// The parts of this replica that are needed to communicate with other replicas. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Local {
    pub raft: Raft,
    pub log: LogStore,
    pub contact: LastContact,
    pub timing: Timing,
}

/// Handles requests from this replica's leader.
pub(crate) struct Follower {
    local: Local,
    append_permits: Semaphore,
    /// Highest commit index reported by a leader since this replica was opened, or 0 if none has
    /// been reported.
    known_committed: AtomicU64,
}

impl Follower {
    pub(crate) fn new(local: Local) -> Self {
        Self {
            local,
            append_permits: Semaphore::new(PENDING_APPENDS_MAX),
            known_committed: AtomicU64::new(0),
        }
    }

    pub(crate) fn pending_appends(&self) -> usize {
        PENDING_APPENDS_MAX - self.append_permits.available_permits()
    }

    pub(crate) fn known_committed(&self) -> u64 {
        self.known_committed.load(Ordering::Relaxed)
    }

    pub(crate) async fn handle_append(
        &self,
        bytes: Bytes,
        min_retained_index: u64,
    ) -> Result<Bytes, Failure> {
        let Ok(_permit) = self.append_permits.try_acquire() else {
            return Err(failure(Reason::Overloaded, "too many pending appends"));
        };
        let request: AppendRequest = decode_message("append", bytes).map_err(decode_failure)?;
        let committed = request.leader_commit.map_or(0, |id| id.index);
        self.known_committed.fetch_max(committed, Ordering::Relaxed);
        if self.is_from_leader(request.vote) {
            self.local.contact.record_leader_contact();
            self.local.contact.set_needed_from(min_retained_index);
        }
        let response = self.local.raft.append_entries(request).await;
        Ok(encode_message(&response.map_err(stopped_failure)?))
    }

    /// Whether an append's sender is the leader, which is the case unless this replica has seen a
    /// newer vote.
    fn is_from_leader(&self, vote: Vote) -> bool {
        let local_vote = self.local.raft.metrics().borrow().vote;
        vote.partial_cmp(&local_vote)
            .is_some_and(|order| order.is_ge())
    }

    /// Handles a heartbeat without involving openraft's core. Returns whether this replica follows
    /// the sender, is able to store new entries, and has received a commit index. To accept a
    /// lease, it must also have passed its entire log to the state machine.
    pub(crate) fn handle_heartbeat(&self, heartbeat: &Heartbeat, node: &Arc<NodeContact>) -> bool {
        let Local {
            raft,
            log,
            contact,
            timing,
        } = &self.local;
        let vote = Vote::new_committed(heartbeat.term, heartbeat.leader);
        let server_metrics = raft.server_metrics();
        // Check that the channel is still open, because it retains its last value after the core
        // has died.
        if server_metrics.has_changed().is_err() || server_metrics.borrow().vote != vote {
            return false;
        }
        let has_applied_log = || raft.metrics().borrow().last_applied == log.last();
        let is_accepted = self.known_committed() > 0
            && log.can_sync_in_time(timing.election_max)
            && (heartbeat.kind() != Kind::Lease || has_applied_log());
        match heartbeat.kind() {
            Kind::Lease if is_accepted => {
                contact.accept_leader_lease(Lease::new(node, Instant::now()))
            }
            Kind::Lease | Kind::Regular => contact.record_leader_contact(),
            Kind::Probe => {}
        }
        contact.set_needed_from(heartbeat.min_retained_index);
        is_accepted
    }
}

/// If `request` appends entries, returns the number of committed entries that follow them.
pub(crate) fn append_lag(request: &RaftRequest) -> Option<u64> {
    let Some(Body::Append(bytes)) = &request.body else {
        return None;
    };
    // The follower reports a request that cannot be decoded.
    let append: AppendRequest = decode_message("append", bytes.clone()).ok()?;
    let committed = append.leader_commit.map_or(0, |id| id.index);
    Some(committed.saturating_sub(append.entries.last()?.log_id.index))
}
