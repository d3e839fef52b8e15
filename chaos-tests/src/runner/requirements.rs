//! What faults need from the cluster.

/// What must be prepared before the nodes start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Needs {
    /// Minimum number of nodes.
    pub nodes: u16,
    /// Longer Raft times, for a wide network.
    pub wide: bool,
    /// Root, to limit memory and to mount file systems.
    pub root: bool,
    /// A separate file system for each node, which can lose power, fill up, freeze and fail. Needs root too.
    pub disks: bool,
    /// Logs and tables that are rewritten within seconds, so that snapshots are sent and all of a table is read soon.
    pub short: bool,
    /// A separate wall clock for each node.
    pub clocks: bool,
    /// Nodes with a low limit of open files.
    pub few_files: bool,
    /// Syncs that can be delayed.
    pub syncs: bool,
    /// Hosts for nodes that join later, and a zone for each node. Only three nodes create the cluster. Such a fault changes the
    /// cluster for the faults after it.
    pub grows: bool,
}

impl Needs {
    /// The needs of both.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self {
            nodes: self.nodes.max(other.nodes),
            wide: self.wide || other.wide,
            root: self.root || other.root,
            disks: self.disks || other.disks,
            short: self.short || other.short,
            clocks: self.clocks || other.clocks,
            few_files: self.few_files || other.few_files,
            syncs: self.syncs || other.syncs,
            grows: self.grows || other.grows,
        }
    }
}

/// Three nodes without special needs.
pub(super) const NOTHING: Needs = Needs {
    nodes: 3,
    wide: false,
    root: false,
    disks: false,
    short: false,
    clocks: false,
    few_files: false,
    syncs: false,
    grows: false,
};
pub(super) const ROOT: Needs = Needs {
    root: true,
    ..NOTHING
};
pub(super) const SHORT: Needs = Needs {
    short: true,
    ..NOTHING
};
pub(super) const TOGETHER: Needs = Needs {
    nodes: 5,
    root: true,
    disks: true,
    clocks: true,
    ..SHORT
};
pub(super) const FIVE: Needs = Needs {
    nodes: 5,
    ..NOTHING
};
/// Four nodes, with three replicas of each shard.
pub(super) const FOUR: Needs = Needs { nodes: 4, ..CLOCKS };
pub(super) const DISKS: Needs = Needs {
    root: true,
    disks: true,
    ..NOTHING
};
pub(super) const CLOCKS: Needs = Needs {
    clocks: true,
    ..NOTHING
};
pub(super) const FEW_FILES: Needs = Needs {
    few_files: true,
    ..NOTHING
};
pub(super) const SYNCS: Needs = Needs {
    syncs: true,
    ..NOTHING
};
pub(super) const GROWS: Needs = Needs {
    nodes: 7,
    grows: true,
    ..NOTHING
};
pub(super) const WIDE: Needs = Needs {
    wide: true,
    ..NOTHING
};
