//! What faults need from the cluster.

/// What must be prepared before the nodes start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    /// Minimum number of nodes.
    pub nodes: u16,
    /// Longer Raft times, for a wide network.
    pub wan: bool,
    /// Root, to limit memory and to mount file systems.
    pub root: bool,
    /// A separate file system for each node, which can lose power, fill up, freeze and fail. Needs root too.
    pub disks: bool,
    /// Logs and tables that are rewritten within seconds, so that snapshots are sent and all of a table is read soon.
    pub fast_compaction: bool,
    /// A separate wall clock for each node.
    pub clocks: bool,
    /// Nodes with a low limit of open files.
    pub low_file_limit: bool,
    /// Syncs that can be delayed.
    pub slow_syncs: bool,
    /// Hosts for nodes that join later, and a zone for each node. Only three nodes create the cluster. Such a fault changes the
    /// cluster for the faults after it.
    pub membership: bool,
}

impl Requirements {
    /// The needs of both.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            nodes: self.nodes.max(other.nodes),
            wan: self.wan || other.wan,
            root: self.root || other.root,
            disks: self.disks || other.disks,
            fast_compaction: self.fast_compaction || other.fast_compaction,
            clocks: self.clocks || other.clocks,
            low_file_limit: self.low_file_limit || other.low_file_limit,
            slow_syncs: self.slow_syncs || other.slow_syncs,
            membership: self.membership || other.membership,
        }
    }
}

/// Three nodes without special needs.
pub(super) const BASIC: Requirements = Requirements {
    nodes: 3,
    wan: false,
    root: false,
    disks: false,
    fast_compaction: false,
    clocks: false,
    low_file_limit: false,
    slow_syncs: false,
    membership: false,
};
pub(super) const ROOT: Requirements = Requirements {
    root: true,
    ..BASIC
};
pub(super) const FAST_COMPACTION: Requirements = Requirements {
    fast_compaction: true,
    ..BASIC
};
pub(super) const COMBINED: Requirements = Requirements {
    nodes: 5,
    root: true,
    disks: true,
    clocks: true,
    ..FAST_COMPACTION
};
pub(super) const FIVE_NODES: Requirements = Requirements { nodes: 5, ..BASIC };
/// Four nodes, with three replicas of each shard.
pub(super) const FOUR_NODES: Requirements = Requirements { nodes: 4, ..CLOCKS };
pub(super) const DISKS: Requirements = Requirements {
    root: true,
    disks: true,
    ..BASIC
};
pub(super) const CLOCKS: Requirements = Requirements {
    clocks: true,
    ..BASIC
};
pub(super) const LOW_FILE_LIMIT: Requirements = Requirements {
    low_file_limit: true,
    ..BASIC
};
pub(super) const SLOW_SYNCS: Requirements = Requirements {
    slow_syncs: true,
    ..BASIC
};
pub(super) const MEMBERSHIP: Requirements = Requirements {
    nodes: 7,
    membership: true,
    ..BASIC
};
pub(super) const WAN: Requirements = Requirements { wan: true, ..BASIC };
