//! Generates meta shard commands.

use roost_base::auth::AdminToken;
use roost_base::ids::NodeId;
use roost_proto::storage::*;

use super::Generator;

impl Generator<'_> {
    pub(super) fn node(&mut self) -> NodeRecord {
        let number = self.byte() % 4;
        NodeRecord {
            name: if self.rarely() {
                self.name()
            } else {
                number.to_string()
            },
            feature_level_max: u32::from(self.byte() % 4),
            ..node(number)
        }
    }

    pub(super) fn shard(&mut self) -> u32 {
        u32::from(self.byte() % 2)
    }

    pub(super) fn replica(&mut self) -> u64 {
        u64::from(self.byte() % 6)
    }

    pub(super) fn set_node_state(&mut self) -> SetNodeState {
        SetNodeState {
            node: self.node().id,
            state: i32::from(self.byte() % 6),
            allows_quorum_loss: self.flag(),
        }
    }

    pub(super) fn start_move(&mut self) -> StartMove {
        StartMove {
            shard: self.shard(),
            from: self.replica(),
            node: self.node().id,
            reason: String::new(),
            store_id: self.number_below(2),
        }
    }

    pub(super) fn cancel_move(&mut self) -> CancelMove {
        CancelMove {
            shard: self.shard(),
            new_replica: self.replica(),
        }
    }

    pub(super) fn finish_move(&mut self) -> FinishMove {
        FinishMove {
            shard: self.shard(),
            from: self.replica(),
            to: self.replica(),
            cancelled: self.flag(),
            saw_cancel_request: self.flag(),
        }
    }

    pub(super) fn prefer_leader(&mut self) -> PreferLeader {
        PreferLeader {
            shard: self.shard(),
            replica: self.replica(),
        }
    }

    pub(super) fn raise_level(&mut self) -> RaiseFeatureLevel {
        RaiseFeatureLevel {
            level: u32::from(self.byte() % 3),
            is_delayed: self.flag(),
        }
    }

    pub(super) fn rotate_admin_token(&mut self) -> RotateAdminToken {
        RotateAdminToken {
            old_hash: self.optional_hash(),
            token: AdminToken::from_random([self.byte(); 32]).reveal(),
        }
    }

    pub(super) fn recover_shard(&mut self) -> RecoverShard {
        let replica = ReplicaPlacement {
            replica: self.replica(),
            node: self.node().id,
        };
        RecoverShard {
            shard: self.shard(),
            replicas: vec![replica],
        }
    }
}

fn node(number: u8) -> NodeRecord {
    let id = NodeId::from_random([number; 16]).to_string();
    NodeRecord {
        peer_address: id.clone(),
        id,
        ..NodeRecord::default()
    }
}

/// Returns the plan for a single-node cluster with two shards.
pub(super) fn plan() -> BootstrapPlan {
    let placement = (0..2).map(|shard| ShardPlacement {
        is_new: false,
        shard,
        replicas: vec![ReplicaPlacement {
            node: node(0).id,
            replica: u64::from(shard) + 1,
        }],
        is_outdated: false,
    });
    BootstrapPlan {
        cluster_id: "cluster".to_owned(),
        shards: 2,
        replication_factor: 3,
        nodes: vec![node(0)],
        next_replica: 3,
        placement: placement.collect(),
        ..BootstrapPlan::default()
    }
}
