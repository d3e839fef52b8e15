//! The errors of a group: those that its callers get, the first error of its store, and the failures that are sent to other
//! replicas instead of answers.

use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::types::NodeId;
use roost_proto::peer::Failure;
use roost_proto::peer::failure::Reason;
use roost_state::storage;

/// Why a proposal has no outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This replica does not lead, or lost the lead before the proposal was committed. If the proposal had already been sent to
    /// a follower, it may still be committed: propose it again with the ids unchanged.
    #[error("this replica does not lead the shard")]
    NotLeader {
        /// The node of the leader, if it is known.
        hint: Option<NodeId>,
    },
    /// It is unknown whether the proposal was or will be committed. Propose it again with the ids unchanged.
    #[error("it is unknown whether the proposal is committed")]
    Unknown,
    /// The group has stopped. The proposal was not made.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a read could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This replica does not lead.
    #[error("this replica does not lead the shard")]
    NotLeader {
        /// The node of the leader, if it is known.
        hint: Option<NodeId>,
    },
    /// A majority did not answer within a heartbeat interval.
    #[error("a majority of the shard's replicas does not answer")]
    NoQuorum,
    /// The group has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// Why a group could not be initialized with its first members.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InitError {
    /// The list of members does not contain this replica.
    #[error("the founding members do not include this replica")]
    NotAMember,
    /// The group has stopped.
    #[error("the replica has stopped")]
    Stopped,
}

/// The group has stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the replica has stopped")]
pub struct Stopped;

/// The first error in a group's log or state. openraft stops the group when it gets the error, but loses the kind of the error.
/// So the error is kept here.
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

/// A failure to send to another replica instead of an answer.
pub(super) fn failure(reason: Reason, message: &str) -> Failure {
    Failure {
        reason: reason.into(),
        message: message.to_owned(),
        ..Failure::default()
    }
}

/// The answer to a request that cannot be decoded.
pub(super) fn decode_failure(error: storage::Error) -> Failure {
    failure(Reason::Internal, &error.to_string())
}

/// The answer of a replica that has stopped, or stops because of this error.
pub(super) fn stopped_failure(error: impl Display) -> Failure {
    failure(Reason::NoReplica, &error.to_string())
}
