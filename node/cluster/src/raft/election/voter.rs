//! The voter's side of an election.

use bytes::Bytes;
use roost_proto::peer::Failure;

use super::super::error::{decode_failure, stopped_failure};
use super::super::replication::Local;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{ServerState, VoteRequest, VoteResponse};

/// Handles vote and pre-vote requests from the group's candidates.
pub(crate) struct Voter(pub Local);

impl Voter {
    pub(crate) async fn handle_vote(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        let request: VoteRequest = decode_message("vote", bytes).map_err(decode_failure)?;
        let response = self.0.raft.vote(request).await.map_err(stopped_failure)?;
        if response.vote_granted {
            self.0.contact.record_leader_contact();
        }
        Ok(encode_message(&response))
    }

    /// Handles a pre-vote request. The pre-vote is granted if there has been no leader contact for
    /// a while (on a leader, no response from a majority), the candidate's log is at least as up to
    /// date as the local log, and the disk is fast enough to sync a vote in time. This does not
    /// change the Raft state, and it bypasses openraft's core, which may be blocked on the disk.
    pub(crate) fn handle_pre_vote(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        let request: VoteRequest =
            decode_message("pre-vote request", bytes).map_err(decode_failure)?;
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.running_state.is_err() {
            return Err(stopped_failure("the replica has stopped"));
        }
        // The candidate is not getting heartbeats, so a leader must resume them. A follower keeps
        // its lease, because its leader would not know that it needs heartbeats again, unless that
        // leader is the candidate: it has restarted, and its node may still extend the lease.
        let candidate = request.vote.leader_id;
        let leader = metrics.vote.leader_id;
        let is_former_leader = candidate.node_id == leader.node_id && candidate.term > leader.term;
        if metrics.state == ServerState::Leader || is_former_leader {
            self.0.contact.wake();
        }
        let time_since_contact = match metrics.state {
            ServerState::Leader => self.0.contact.time_since_quorum(),
            _ => self.0.contact.last_leader_contact().elapsed(),
        };
        let last_log_id = self.0.log.last();
        // On a slow disk, a new leader sends its first heartbeat late, so wait longer.
        let quiet_period_min = self
            .0
            .timing
            .pre_vote_quiet_period()
            .max(self.0.log.election_sync_time());
        let is_granted = time_since_contact >= quiet_period_min
            && request.last_log_id >= last_log_id
            && self.0.log.can_sync_in_time(self.0.timing.election_max);
        let response = VoteResponse::new(metrics.vote, last_log_id, is_granted);
        Ok(encode_message(&response))
    }
}
