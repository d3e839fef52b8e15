//! Prevents a parent's replicas from skipping a split while the child still needs them.
//!
//! A replica creates the child's replica when it applies `Split`. If it instead installed a later
//! snapshot, it would lose its copy of the child's users, and a minority could be left with the
//! only copies. The parent therefore neither sends snapshots nor purges entries that a replica
//! lacks until the child has had a leader, which proves that a majority of its replicas has its
//! state.

use std::sync::Arc;

/// Decides whether the hold applies. The default never holds.
#[derive(Clone, Default)]
pub struct SplitHold(Option<Arc<dyn Fn(u32) -> bool + Send + Sync>>);

impl SplitHold {
    /// `has_new_child` receives the shard count of the parent's state, and returns whether the last
    /// child has yet to elect a leader.
    pub fn new(has_new_child: impl Fn(u32) -> bool + Send + Sync + 'static) -> Self {
        Self(Some(Arc::new(has_new_child)))
    }

    /// Whether the hold applies to a state with this shard count.
    pub(crate) fn applies(&self, shards: u32) -> bool {
        self.0.as_ref().is_some_and(|applies| applies(shards))
    }
}
