//! The errors of a replica.

use roost_base::types::NodeId;
use roost_proto::peer::Failure;
use roost_proto::peer::failure::Reason;

/// Why a replica did not perform a request. The caller may send the request again with unchanged ids. Only after
/// [`Error::Internal`] the retry may fail for the same reason.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Another replica leads the shard, or no replica does.
    #[error("this replica does not lead the shard")]
    NotLeader {
        /// The node that leads the shard, if known.
        leader: Option<NodeId>,
    },
    /// The shard has no replica on this node, or one that has failed.
    #[error("no replica of the shard serves on this node")]
    NoReplica,
    /// The queue of proposals or of reads is full.
    #[error("too many requests wait at the shard's leader")]
    Overloaded {
        /// Back-off before a retry, milliseconds.
        retry_after_ms: u64,
    },
    /// The leader's disk is below its reserve, or so many replicas' disks are that no majority has room.
    #[error("the disk of the shard's leader, or of too many of its replicas, is nearly full")]
    DiskLow,
    /// The proposal may or may not be committed.
    #[error("it is unknown whether the proposal is committed")]
    Unknown,
    /// The node is stopping.
    #[error("the node is stopping")]
    Stopping,
    /// A broken node or a bug.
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
            Error::DiskLow => Reason::DiskLow,
            Error::Unknown => Reason::Unknown,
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
            Reason::DiskLow => Self::DiskLow,
            Reason::Unknown => Self::Unknown,
            Reason::ShuttingDown => Self::Stopping,
            Reason::Unspecified | Reason::Internal => Self::Internal(failure.message),
        }
    }
}
