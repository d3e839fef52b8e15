//! The voter's side of an election.

use bytes::Bytes;
use roost_proto::peer::Failure;

use super::super::error::{rejected, stopped};
use super::super::replication::Local;
use super::super::types::codec::{decode_message, encode_message};
use super::super::types::{ServerState, VoteRequest, VoteResponse};

/// Answers the candidates of the group.
pub(crate) struct Voter(pub Local);

impl Voter {
    pub(crate) async fn vote(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        let request: VoteRequest = decode_message("vote", bytes).map_err(rejected)?;
        let response = self.0.raft.vote(request).await.map_err(stopped)?;
        if response.vote_granted {
            self.0.contact.note_leader();
        }
        Ok(encode_message(&response))
    }

    /// Answers a pre-vote request: should another replica start an election? The pre-vote is granted if there has been no sign
    /// of a leader for a while (or, if this replica is the leader, no answer from a majority), if the candidate's log is at
    /// least as new as the log here, and if the disk could sync a vote in time. This changes nothing here. It does not ask
    /// openraft's core, which may be waiting for a disk.
    pub(crate) fn pre_vote(&self, bytes: Bytes) -> Result<Bytes, Failure> {
        let request: VoteRequest = decode_message("pre-vote request", bytes).map_err(rejected)?;
        let metrics = self.0.raft.metrics();
        let metrics = metrics.borrow();
        if metrics.running_state.is_err() {
            return Err(stopped("the replica has stopped"));
        }
        let silence = match metrics.state {
            ServerState::Leader => self.0.contact.quorum_silence(),
            _ => self.0.contact.leader_at().elapsed(),
        };
        let last = self.0.log.last();
        // On a slow disk a new leader sends its first heartbeat late.
        let quiet = self.0.timing.quiet().max(self.0.log.election_syncs());
        let is_granted = silence >= quiet
            && request.last_log_id >= last
            && self.0.log.syncs_within(self.0.timing.election_max);
        let response = VoteResponse::new(metrics.vote, last, is_granted);
        Ok(encode_message(&response))
    }
}
