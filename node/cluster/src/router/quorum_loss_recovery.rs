//! Node-side handling of the recovery of a shard that has permanently lost its quorum.

use std::time::Duration;

use roost_base::ids::{NodeId, ReplicaId, ShardId};
use roost_proto::peer::{RecoverRequest, RecoverResponse};
use roost_proto::storage::{RecoverShard, ReplicaPlacement, command};

use super::{Error, Router};
use crate::replica;

/// Timeout for the meta shard to record a recovery. If the meta shard does not respond, the node
/// reports the recovery again later.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);

impl Router {
    pub(super) async fn recover(
        &self,
        request: &RecoverRequest,
    ) -> Result<RecoverResponse, replica::Error> {
        let shard = ShardId(request.shard);
        let lost_nodes = request
            .lost_nodes
            .iter()
            .filter_map(|id| NodeId::parse(id).ok());
        let lost_nodes: Vec<NodeId> = lost_nodes.collect();
        if request.dry_run {
            return self.replicas.preview_recovery(shard, &lost_nodes).await;
        }
        let new_replica = self.replicas.recover(shard, lost_nodes).await?;
        if let Some(replica) = new_replica
            && let Err(error) = self
                .report_replicas(shard, &[(replica, self.context.node_id)])
                .await
        {
            tracing::warn!(
                %shard,
                %error,
                "failed to record the recovery in the meta shard; will retry"
            );
        }
        Ok(RecoverResponse {
            in_progress: new_replica.is_none(),
            ..RecoverResponse::default()
        })
    }

    /// Reports a shard's replicas, leader first, to the meta shard. This is needed only after a
    /// recovery.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn report_replicas(
        &self,
        shard: ShardId,
        replicas: &[(ReplicaId, NodeId)],
    ) -> Result<(), Error> {
        let replicas = replicas.iter().map(|(id, node)| ReplicaPlacement {
            replica: id.0,
            node: node.to_string(),
        });
        let command = command::Command::RecoverShard(RecoverShard {
            shard: shard.0,
            replicas: replicas.collect(),
        });
        let proposal = self.propose(ShardId::META, command, RECORD_TIMEOUT);
        proposal.await.map(drop)
    }
}
