//! The shard count. The operator sets a target, and the shards split one at a time until the count
//! reaches it. Each parent decides when it splits; the meta shard only records the result.

use roost_base::ids::ShardId;
use roost_proto::storage::{AddShard, ClusterState, Outcome, SetShardTarget, ShardPlacement};
use roost_proto::v1::Code;

use super::queries::member_mut;
use crate::shard::{done, rejected};

/// Sets the target. A target at or below the current count cancels the remaining splits.
pub(super) fn set_target(cluster: &mut ClusterState, set: &SetShardTarget) -> Outcome {
    if set.shards > ShardId::COUNT_MAX {
        let reason = format!("a cluster has at most {} shards", ShardId::COUNT_MAX);
        return rejected(Code::Invalid, &reason);
    }
    if cluster.target_shards != set.shards {
        cluster.target_shards = set.shards;
        cluster.epoch += 1;
    }
    done()
}

/// Records a shard that has split from its parent. The shard is *new* until its first leader
/// reports its replicas.
pub(super) fn add_shard(cluster: &mut ClusterState, add: &AddShard) -> Outcome {
    if add.shard < cluster.shards {
        return done();
    }
    let mut replicas = add.replicas.clone();
    replicas.retain(|replica| member_mut(cluster, &replica.node).is_some());
    let mut nodes = std::collections::BTreeSet::new();
    replicas.retain(|replica| nodes.insert(replica.node.clone()));
    replicas.truncate(cluster.replication_factor as usize);
    if add.shard > cluster.shards || replicas.is_empty() {
        let reason = "an earlier shard or the shard's nodes are not known yet";
        return rejected(Code::Unavailable, reason);
    }
    let placement = ShardPlacement {
        shard: add.shard,
        replicas,
        is_outdated: true,
        is_new: true,
    };
    let index = cluster.placement.partition_point(|it| it.shard < add.shard);
    cluster.placement.insert(index, placement);
    cluster.shards += 1;
    cluster.epoch += 1;
    done()
}
