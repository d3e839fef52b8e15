//! The keys of a node's own rows and of Raft.

use bytes::Bytes;
use roost_base::ids::ReplicaId;

use super::parts::{KeyBytes, KeyParts, StatePrefix};
use crate::storage::{Column, Error};

pub(super) const REPLICA: u8 = 3;
pub(super) const DELETED_RANGE: u8 = 6;
const RAFT_STATE: u8 = 2;

/// The column families, by their frozen numbers in keys.
const COLUMNS: [Column; 3] = [Column::Node, Column::Log, Column::State];

/// A key in the store. Each variant documents its column family, layout, value and lifetime. `R` is
/// the replica id (8 bytes), and `G` is the generation (4 bytes).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// Node, `1`: `storage.NodeIdentity`. Written once, when the store is created.
    Identity,
    /// Node, `2`: `storage.BootstrapPlan`. Written once, when the cluster is created or joined.
    Plan,
    /// Node, `3 R`: `storage.LocalReplica`. Never deleted, so that a former replica is never
    /// mistaken for a new one.
    Replica(ReplicaId),
    /// Node, `4`: the newest `storage.ClusterState` received. Overwritten.
    ClusterCache,
    /// Node, `5`: `storage.Number`, the number of syncs that this store has started. Overwritten by
    /// every sync. The store uses it to distinguish corruption from a torn tail.
    SyncMark,
    /// Node, `6 column(1) length(2) start end`: `end` again, for a
    /// [section](crate::rows::section_of) with deleted rows. Written by the store itself,
    /// and kept until they are purged from all files.
    DeletedRange(Column, &'a [u8]),

    /// Log, `R 1`: the vote (raft codec). Overwritten, and synced before responding.
    Vote(ReplicaId),
    /// Log, `R 2`: the last purged log id (raft codec). Overwritten.
    Purged(ReplicaId),
    /// Log, `R 3 index(8)`: a log entry (raft codec). Kept until purged or truncated.
    LogEntry(ReplicaId, u64),

    /// State, `R G 2`: last applied log id and membership (raft codec). Overwritten by every batch.
    RaftState(StatePrefix),
}

impl<'a> Key<'a> {
    /// Returns the column family that holds this kind of row.
    #[must_use]
    pub fn column(&self) -> Column {
        self.kind().0
    }

    /// Returns the name of this kind of row, for error messages. Never includes the row's content.
    #[must_use]
    pub fn kind_name(&self) -> &'static str {
        self.kind().1
    }

    fn kind(&self) -> (Column, &'static str) {
        match self {
            Self::Identity => (Column::Node, "node identity"),
            Self::Plan => (Column::Node, "cluster plan"),
            Self::Replica(_) => (Column::Node, "replica record"),
            Self::ClusterCache => (Column::Node, "cached cluster state"),
            Self::SyncMark => (Column::Node, "sync mark"),
            Self::DeletedRange(..) => (Column::Node, "deleted range"),
            Self::Vote(_) => (Column::Log, "vote"),
            Self::Purged(_) => (Column::Log, "purge marker"),
            Self::LogEntry(..) => (Column::Log, "log entry"),
            Self::RaftState(_) => (Column::State, "raft state"),
        }
    }

    /// Encodes the key into an owned buffer.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        Bytes::copy_from_slice(&self.bytes())
    }

    /// Encodes the key for a lookup.
    #[must_use]
    pub fn bytes(&self) -> KeyBytes {
        match *self {
            Self::Identity => 1_u8.bytes(),
            Self::Plan => 2_u8.bytes(),
            Self::Replica(replica) => (REPLICA, replica.0).bytes(),
            Self::ClusterCache => 4_u8.bytes(),
            Self::SyncMark => 5_u8.bytes(),
            Self::DeletedRange(column, bounds) => {
                let length = u16::try_from(bounds.len()).expect("key length fits in a u16");
                let mut key = (DELETED_RANGE, column as u8, length).bytes();
                key.extend(bounds);
                key
            }
            Self::Vote(replica) => (replica.0, 1_u8).bytes(),
            Self::Purged(replica) => (replica.0, 2_u8).bytes(),
            Self::LogEntry(replica, index) => (replica.0, 3_u8, index).bytes(),
            Self::RaftState(prefix) => (prefix, RAFT_STATE).bytes(),
        }
    }

    /// Decodes a key.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if `bytes` is not a key that [`Key::encode`] can produce.
    pub fn decode(column: Column, mut bytes: &'a [u8]) -> Result<Self, Error> {
        let key = Self::read(column, &mut bytes).filter(|_| bytes.is_empty());
        key.ok_or_else(Error::unknown_key)
    }

    fn read(column: Column, rest: &mut &'a [u8]) -> Option<Self> {
        Some(match column {
            Column::Node => match u8::take(rest)? {
                1 => Self::Identity,
                2 => Self::Plan,
                REPLICA => Self::Replica(ReplicaId(u64::take(rest)?)),
                4 => Self::ClusterCache,
                5 => Self::SyncMark,
                DELETED_RANGE => {
                    let column = *COLUMNS.get(usize::from(u8::take(rest)?))?;
                    let length = usize::from(u16::take(rest)?);
                    Self::DeletedRange(column, rest.split_off(..length)?)
                }
                _ => return None,
            },
            Column::Log => match (ReplicaId(u64::take(rest)?), u8::take(rest)?) {
                (replica, 1) => Self::Vote(replica),
                (replica, 2) => Self::Purged(replica),
                (replica, 3) => Self::LogEntry(replica, u64::take(rest)?),
                _ => return None,
            },
            Column::State => match (StatePrefix::take(rest)?, u8::take(rest)?) {
                (prefix, RAFT_STATE) => Self::RaftState(prefix),
                _ => return None,
            },
        })
    }
}
