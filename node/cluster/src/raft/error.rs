//! Raft group errors: the errors returned to callers, the first storage error, and the failures
//! sent to other replicas in place of responses.

use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::ids::NodeId;
use roost_proto::peer::Failure;
use roost_proto::peer::failure::Reason;
use roost_state::storage;

/// Error returned when a proposal does not produce an outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica is not the leader, or lost leadership before the proposal was committed. A
    /// proposal that had already been sent to a follower may still be committed, so retry it with
    /// the same ids.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The leader's node, if known.
        hint: Option<NodeId>,
    },
    /// It is unknown whether the proposal was or will be committed. Retry it with the same ids.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
    /// The group has stopped. Nothing was proposed.
    #[error("the replica has stopped")]
    Stopped,
}

/// Error returned when a read cannot be confirmed as linearizable.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica is not the leader.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The leader's node, if known.
        hint: Option<NodeId>,
    },
    /// A majority did not respond within a heartbeat interval.
    #[error("no response from a majority of the shard's replicas")]
    NoQuorum,
    /// The group has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// The group has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the replica has stopped")]
pub struct Stopped;

/// The first storage error in a group's log or state. openraft stops the group on an error but
/// discards the error's kind, so the original is stored here.
#[derive(Clone, Debug, Default)]
pub(super) struct FirstError(Arc<Mutex<Option<storage::Error>>>);

impl FirstError {
    pub(super) fn record(&self, error: &storage::Error) {
        self.0.lock().get_or_insert_with(|| error.clone());
    }

    pub(super) fn get(&self) -> Option<storage::Error> {
        self.0.lock().clone()
    }
}

/// Builds a failure to send to another replica instead of a response.
pub(super) fn failure(reason: Reason, message: &str) -> Failure {
    Failure {
        reason: reason.into(),
        message: message.to_owned(),
        ..Failure::default()
    }
}

/// Builds the failure for a request that cannot be decoded.
pub(super) fn decode_failure(error: storage::Error) -> Failure {
    failure(Reason::Internal, &error.to_string())
}

/// Builds the failure for a replica that has stopped, or is stopping because of this error.
pub(super) fn stopped_failure(error: impl Display) -> Failure {
    failure(Reason::NoReplica, &error.to_string())
}
