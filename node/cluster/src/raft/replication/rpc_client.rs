//! Raft requests to other replicas, over the links between nodes.
//!
//! Heartbeats, votes and pre-votes use the control lane, entries the traffic lane, and snapshots
//! the bulk lane.

use std::sync::Arc;
use std::time::Duration;

use roost_base::ids::{NodeId, ReplicaId};
use roost_proto::peer::{RaftRequest, Request, raft_request, request, response};
use roost_state::storage;

use super::super::timing::Timing;
use super::super::types::codec::{Codec, decode_message, encode_message};
use super::super::types::{AppendRequest, AppendResponse, VoteRequest, VoteResponse};
use super::last_contact::LastContact;
use crate::peer::{self, Lane, Peers};

/// Creates handles to the other replicas of a group. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Remotes {
    pub local_replica: ReplicaId,
    pub peers: Arc<dyn Peers>,
    pub timing: Timing,
    pub contact: LastContact,
}

/// Another replica of the group.
#[derive(Clone)]
pub(crate) struct Remote {
    pub replica: ReplicaId,
    pub node: NodeId,
    pub timing: Timing,
    peers: Arc<dyn Peers>,
    contact: LastContact,
}

/// Error returned when a request to another replica does not produce a usable response.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Peer(#[from] peer::Error),
    #[error("the other replica responded with a failure: {0}")]
    Failure(String),
    #[error(transparent)]
    Format(#[from] storage::Error),
    #[error("the response does not match the request")]
    Mismatch,
    #[error("another leader has since written to the log")]
    Superseded,
    #[error("not sending appends because a majority of the voters is not responding")]
    NoQuorum,
    #[error("the task that sent the request was aborted")]
    Aborted,
}

impl Remotes {
    pub(crate) fn get(&self, replica: ReplicaId, node: NodeId) -> Remote {
        Remote {
            replica,
            node,
            timing: self.timing,
            peers: self.peers.clone(),
            contact: self.contact.clone(),
        }
    }
}

impl Remote {
    /// Sends a request. Its kind determines the response type.
    pub(crate) async fn call<T: Codec>(
        &self,
        lane: Lane,
        deadline: Duration,
        body: raft_request::Body,
    ) -> Result<T, CallError> {
        let request = Request {
            request: Some(request::Request::Raft(RaftRequest {
                replica: self.replica.0,
                body: Some(body),
                min_retained_index: self.contact.min_retained_index(),
            })),
        };
        let response = self.peers.call(self.node, lane, deadline, request).await?;
        match response.response {
            Some(response::Response::Raft(response)) => {
                self.contact.record_response(self.replica);
                Ok(decode_message(
                    "response from another replica",
                    response.body,
                )?)
            }
            Some(response::Response::Failure(failure)) => {
                Err(CallError::Failure(format!("{:?}", failure.reason())))
            }
            _ => Err(CallError::Mismatch),
        }
    }

    pub(crate) async fn append(
        &self,
        lane: Lane,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<AppendResponse, CallError> {
        let body = raft_request::Body::Append(encode_message(request));
        self.call(lane, deadline, body).await
    }

    /// Sends an empty append, which only asserts leadership and carries the commit index.
    pub(crate) async fn append_empty(
        &self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<AppendResponse, CallError> {
        self.check_quorum(request, deadline).await?;
        self.append(Lane::Control, request, deadline).await
    }

    /// Fails unless a majority of the voters has responded recently. Followers treat every append
    /// as evidence of a working leader, so without this check a leader that can send but not
    /// receive would never be replaced. Before failing, this sends a pre-vote request to probe
    /// whether the other replica responds.
    pub(crate) async fn check_quorum(
        &self,
        request: &AppendRequest,
        deadline: Duration,
    ) -> Result<(), CallError> {
        if self.has_lost_quorum() {
            let probe = VoteRequest::new(request.vote, request.prev_log_id);
            self.pre_vote(&probe, deadline).await?;
            if self.has_lost_quorum() {
                return Err(CallError::NoQuorum);
            }
        }
        Ok(())
    }

    /// Whether a majority of the voters has not responded recently.
    pub(crate) fn has_lost_quorum(&self) -> bool {
        self.contact.time_since_quorum() > self.timing.quorum_timeout()
    }

    /// Records a response from openraft's core on the other replica to the local core.
    pub(crate) fn record_core_response(&self) {
        self.contact.record_core_response(self.replica);
    }

    /// Sends a pre-vote request to check whether the other replica would vote for this one. It does
    /// not change any Raft state, so it also serves as a liveness probe.
    pub(crate) async fn pre_vote(
        &self,
        request: &VoteRequest,
        deadline: Duration,
    ) -> Result<VoteResponse, CallError> {
        let body = raft_request::Body::PreVote(encode_message(request));
        self.call(Lane::Control, deadline, body).await
    }

    pub(crate) async fn vote(
        &self,
        request: &VoteRequest,
        deadline: Duration,
    ) -> Result<VoteResponse, CallError> {
        let body = raft_request::Body::Vote(encode_message(request));
        self.call(Lane::Control, deadline, body).await
    }
}
