//! The cluster setup that each fault requires.

/// Setup that is required before the nodes start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Requirements {
    /// Minimum number of nodes.
    pub nodes: u16,
    /// Longer Raft timeouts, for a WAN.
    pub wan: bool,
    /// Root privileges, to limit memory and mount file systems.
    pub root: bool,
    /// A separate file system for each node, which can lose power, fill up, freeze and fail. Also
    /// requires root.
    pub disks: bool,
    /// Logs and tables are rewritten within seconds, so that snapshots are sent and every table is
    /// soon read in full.
    pub fast_compaction: bool,
    /// A separate wall clock for each node.
    pub clocks: bool,
    /// A name server, through which the nodes find each other.
    pub names: bool,
    /// A low open file limit for the nodes.
    pub low_file_limit: bool,
    /// Syncs that can be delayed.
    pub slow_syncs: bool,
    /// Spare hosts for nodes that join later, and a zone for each node. Only three nodes bootstrap
    /// the cluster. A membership fault changes the cluster for all later faults.
    pub membership: bool,
}

impl Requirements {
    /// Returns the requirements that satisfy both `self` and `other`.
    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self {
            nodes: self.nodes.max(other.nodes),
            wan: self.wan || other.wan,
            root: self.root || other.root,
            disks: self.disks || other.disks,
            fast_compaction: self.fast_compaction || other.fast_compaction,
            clocks: self.clocks || other.clocks,
            names: self.names || other.names,
            low_file_limit: self.low_file_limit || other.low_file_limit,
            slow_syncs: self.slow_syncs || other.slow_syncs,
            membership: self.membership || other.membership,
        }
    }
}

/// Three nodes with no special setup.
pub(super) const BASIC: Requirements = Requirements {
    nodes: 3,
    wan: false,
    root: false,
    disks: false,
    fast_compaction: false,
    clocks: false,
    names: false,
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
/// Four nodes, with three replicas per shard.
pub(super) const FOUR_NODES_WITH_CLOCKS: Requirements = Requirements { nodes: 4, ..CLOCKS };
pub(super) const DISKS: Requirements = Requirements {
    root: true,
    disks: true,
    ..BASIC
};
pub(super) const CLOCKS: Requirements = Requirements {
    clocks: true,
    ..BASIC
};
pub(super) const NAMES: Requirements = Requirements {
    names: true,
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
