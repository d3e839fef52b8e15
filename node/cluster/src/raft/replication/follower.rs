//! The receiving side of replication: appends and heartbeats of a leader.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use roost_proto::peer::failure::Reason;
use roost_proto::peer::{Failure, Heartbeat};
use tokio::sync::Semaphore;

use super::super::error::{failure, rejected, stopped};
use super::super::log::LogStore;
use super::super::timing::Timing;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{AppendRequest, Raft, Vote};
use super::last_contact::Contact;

/// Maximum number of appends that wait in a group. A leader sends entries to a follower one append at a time, but its
/// heartbeats continue. They must not pile up while the disk hangs.
const APPENDS_WAITING_MAX: usize = 8;

/// The parts of this replica that its exchange with other replicas needs. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Local {
    pub raft: Raft,
    pub log: LogStore,
    pub contact: Contact,
    pub timing: Timing,
}

/// Answers the leader of this replica.
pub(crate) struct Follower {
    local: Local,
    appends: Semaphore,
    /// The highest committed index that a leader has reported since this replica was opened; 0 if none has.
    known_committed: AtomicU64,
}

impl Follower {
    pub(crate) fn new(local: Local) -> Self {
        Self {
            local,
            appends: Semaphore::new(APPENDS_WAITING_MAX),
            known_committed: AtomicU64::new(0),
        }
    }

    pub(crate) fn waiting_appends(&self) -> usize {
        APPENDS_WAITING_MAX - self.appends.available_permits()
    }

    pub(crate) fn known_committed(&self) -> u64 {
        self.known_committed.load(Ordering::Relaxed)
    }

    pub(crate) async fn append(&self, bytes: Bytes, needed_from: u64) -> Result<Bytes, Failure> {
        let Ok(_permit) = self.appends.try_acquire() else {
            return Err(failure(Reason::Overloaded, "too many appends are waiting"));
        };
        let request: AppendRequest = decode_message("append", bytes).map_err(rejected)?;
        let committed = request.leader_commit.map_or(0, |id| id.index);
        self.known_committed.fetch_max(committed, Ordering::Relaxed);
        if self.leads(request.vote) {
            self.local.contact.note_leader();
            self.local.contact.set_needed_from(needed_from);
        }
        let response = self.local.raft.append_entries(request).await;
        Ok(encode_message(&response.map_err(stopped)?))
    }

    /// Whether the sender of an append leads: it does, unless this replica has seen a newer vote.
    fn leads(&self, vote: Vote) -> bool {
        let own = self.local.raft.metrics().borrow().vote;
        vote.partial_cmp(&own).is_some_and(|order| order.is_ge())
    }

    /// Whether this replica follows the sender of the heartbeat, could store its entries, and knows what is committed. This
    /// does not ask openraft's core.
    pub(crate) fn hear(&self, heartbeat: &Heartbeat) -> bool {
        let vote = Vote::new_committed(heartbeat.term, heartbeat.leader);
        let server = self.local.raft.server_metrics();
        // When the core has died, the channel still contains its last value.
        let follows = server.has_changed().is_ok() && server.borrow().vote == vote;
        if follows {
            self.local.contact.note_leader();
            self.local.contact.set_needed_from(heartbeat.needed_from);
        }
        follows
            && self.known_committed() > 0
            && self.local.log.syncs_within(self.local.timing.election_max)
    }
}
