//! Ensures that all of this node's links with another node belong to one process (contract C14).
//!
//! A copy of a machine has the original's node id. The process that has a link open keeps its
//! place, and any other is rejected until the last of those links has closed. A process that has
//! died or is partitioned loses its links within the keep-alive timeout.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use roost_base::ids::NodeId;

/// The error for a process whose node id is in use.
#[derive(Debug, thiserror::Error)]
#[error(
    "another process is already running as this node, on a copy of its data directory or on the \
     original; stop one of the two for good, and delete its data directory"
)]
pub struct DuplicateNode;

/// The process of each other node that this node has links with. A process is identified by its
/// instance id, which is random.
pub struct Instances {
    own: u64,
    /// At most one entry for each node that has ever had a link.
    linked: Mutex<BTreeMap<NodeId, Weak<u64>>>,
}

/// Keeps other processes of a node out for as long as a link holds it.
pub(super) struct Claim(#[expect(dead_code, reason = "released on drop")] Arc<u64>);

impl Instances {
    /// Creates the registry of the process with the instance id `own`.
    #[must_use]
    pub fn new(own: u64) -> Self {
        let linked = Mutex::default();
        Self { own, linked }
    }

    /// Whether this node has a link with another process of `node` than `instance`.
    #[must_use]
    pub fn is_duplicate(&self, node: NodeId, instance: u64) -> bool {
        let linked = self.linked.lock().get(&node).and_then(Weak::upgrade);
        linked.is_some_and(|linked| *linked != instance)
    }

    pub(super) fn own(&self) -> u64 {
        self.own
    }

    /// Registers a new link, in either direction, with a process of `node`.
    pub(super) fn claim(&self, node: NodeId, instance: u64) -> Result<Claim, DuplicateNode> {
        let mut linked = self.linked.lock();
        let holder = linked.get(&node).and_then(Weak::upgrade);
        let holder = holder.unwrap_or_else(|| Arc::new(instance));
        linked.insert(node, Arc::downgrade(&holder));
        (*holder == instance)
            .then_some(Claim(holder))
            .ok_or(DuplicateNode)
    }
}
