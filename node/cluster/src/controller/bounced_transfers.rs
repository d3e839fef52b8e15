//! Backs off from a node that keeps losing the leadership that this node transfers to it. A node
//! with a lossy link or too little CPU can report good health, and still fail as a leader.

use std::collections::BTreeMap;
use std::time::Duration;

use roost_base::failure_detector::Probation;
use roost_base::ids::{NodeId, ShardId};
use tokio::time::Instant;

/// Time within which leadership must return to this node for its transfer to count as bounced.
const BOUNCE_WINDOW: Duration = Duration::from_secs(300);

/// This node's recent leader transfers, and the nodes from which they came back.
#[derive(Default)]
pub(super) struct BouncedTransfers {
    /// At most one per shard.
    transfers: BTreeMap<ShardId, Transfer>,
    /// At most one per node.
    probations: BTreeMap<NodeId, Probation>,
}

struct Transfer {
    target: NodeId,
    placement_epoch: u64,
    finished_at: Instant,
}

impl BouncedTransfers {
    pub(super) fn record_transfer(&mut self, shard: ShardId, target: NodeId, placement_epoch: u64) {
        let transfer = Transfer {
            target,
            placement_epoch,
            finished_at: Instant::now(),
        };
        self.transfers.insert(shard, transfer);
    }

    /// Records that this node leads a shard. A drain or a move changes the placement, and is not
    /// held against the previous leader.
    pub(super) fn record_leadership(&mut self, shard: ShardId, placement_epoch: u64) {
        if let Some(transfer) = self.transfers.remove(&shard)
            && transfer.placement_epoch == placement_epoch
            && transfer.finished_at.elapsed() < BOUNCE_WINDOW
        {
            let probation = self.probations.entry(transfer.target).or_default();
            probation.begin(Instant::now());
        }
    }

    /// Whether leadership may be transferred to a node for the sake of balance.
    pub(super) fn allows(&self, node: NodeId) -> bool {
        let probation = self.probations.get(&node);
        probation.is_none_or(|probation| probation.is_over(Instant::now()))
    }
}
