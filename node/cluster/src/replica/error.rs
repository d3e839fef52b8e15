//! Replica errors.

use roost_base::ids::NodeId;
use roost_proto::peer::Failure;
use roost_proto::peer::failure::Reason;

/// Error returned when a replica does not complete a request. The caller may retry with the same
/// ids. All errors except [`Error::Internal`] are transient.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Another replica is the shard's leader, or the shard does not have a leader.
    #[error("this replica is not the shard's leader")]
    NotLeader {
        /// The node that leads the shard, if known.
        leader: Option<NodeId>,
    },
    /// This node does not have a replica of the shard, or the replica has failed.
    #[error("this node is not running a replica of the shard")]
    NoReplica,
    /// The proposal queue or the read queue is full.
    #[error("too many pending requests on the shard's leader")]
    Overloaded {
        /// Backoff before a retry, in milliseconds.
        retry_after_ms: u64,
    },
    /// Free disk space is below the reserve on the leader, or on so many replicas that the rest are
    /// not a majority.
    #[error("the disk is nearly full on the shard's leader or on too many of its replicas")]
    DiskLow,
    /// The proposal may or may not be committed.
    #[error("the outcome of the proposal is unknown")]
    Unknown,
    /// The request was routed with an outdated shard count, and had no effect.
    #[error("the shard has split")]
    Moved {
        /// A newer shard count.
        shards: u32,
    },
    /// The node is shutting down.
    #[error("the node is stopping")]
    Stopping,
    /// A node failure or a bug.
    #[error("{0}")]
    Internal(String),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let mut failure = Failure {
            message: error.to_string(),
            ..Failure::default()
        };
        let reason = match error {
            Error::NotLeader { leader } => {
                failure.leader = leader.map(|node| node.to_string()).unwrap_or_default();
                Reason::NotLeader
            }
            Error::NoReplica => Reason::NoReplica,
            Error::Overloaded { retry_after_ms } => {
                failure.retry_after_ms = retry_after_ms;
                Reason::Overloaded
            }
            Error::Moved { shards } => {
                failure.shards = shards;
                Reason::Moved
            }
            Error::DiskLow => Reason::DiskLow,
            Error::Unknown => Reason::OutcomeUnknown,
            Error::Stopping => Reason::ShuttingDown,
            Error::Internal(_) => Reason::Internal,
        };
        failure.set_reason(reason);
        failure
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        match failure.reason() {
            Reason::NotLeader => Self::NotLeader {
                leader: NodeId::parse(&failure.leader).ok(),
            },
            Reason::NoReplica => Self::NoReplica,
            Reason::Overloaded => Self::Overloaded {
                retry_after_ms: failure.retry_after_ms,
            },
            Reason::Moved => Self::Moved {
                shards: failure.shards,
            },
            Reason::DiskLow => Self::DiskLow,
            Reason::OutcomeUnknown => Self::Unknown,
            Reason::ShuttingDown => Self::Stopping,
            Reason::Unspecified | Reason::Internal => Self::Internal(failure.message),
        }
    }
}
