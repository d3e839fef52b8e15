//! Lets a shard whose majority is lost for good continue with the data of one replica.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{BoxFuture, Shared, join_all};
use roost_proto::peer::{ClockRequest, RecoverResponse, Request, request};
use roost_proto::storage::LocalReplica;

use super::{Error, Replicas};
use crate::meta::Recovering;
use crate::peer::Lane;
use crate::raft::{self, State, Survivor};
use crate::types::{NodeId, ReplicaId, ShardId};

/// How long another node may take to answer. If it answers, its vote still counts.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// How long a caller waits for the end of a recovery, which copies the shard. Then it has to ask again.
const ASK_AGAIN: Duration = Duration::from_secs(1);

/// A recovery that is under way.
pub(super) type Recovery = Shared<BoxFuture<'static, Result<ReplicaId, String>>>;

impl Replicas {
    /// Lets this node's replica of a shard continue alone, under a new id. What only other replicas had is lost. `None` if it takes
    /// longer: call again. Each silent member must have left the cluster, or be among `lost`: the nodes that, as the operator says,
    /// never return.
    ///
    /// # Errors
    /// [`Error::Internal`] with the reason, for the operator, why the shard cannot be recovered now.
    pub async fn recover(
        self: &Arc<Self>,
        shard: ShardId,
        lost: Vec<NodeId>,
    ) -> Result<Option<ReplicaId>, Error> {
        let begin = || {
            let replicas = Arc::clone(self);
            // A task of its own, because the replica must be opened again even if the caller has gone.
            let task = tokio::spawn(async move {
                let recovered = replicas.continue_alone(shard, &lost).await;
                // An error stays until a caller has heard it. A success can be seen from the replica.
                if recovered.is_ok() {
                    replicas.recoveries.lock().remove(&shard);
                }
                recovered
            });
            let done = task.map(|done| done.unwrap_or_else(|error| Err(error.to_string())));
            done.boxed().shared()
        };
        let recovery = self
            .recoveries
            .lock()
            .entry(shard)
            .or_insert_with(begin)
            .clone();
        let Ok(done) = tokio::time::timeout(ASK_AGAIN, recovery).await else {
            return Ok(None);
        };
        self.recoveries.lock().remove(&shard);
        done.map(Some).map_err(Error::Internal)
    }

    /// What a recovery from this node's replica of a shard would keep, and why it is not possible now.
    ///
    /// # Errors
    /// [`Error::NoReplica`], and damage to the replica.
    pub async fn survey(&self, shard: ShardId, lost: &[NodeId]) -> Result<RecoverResponse, Error> {
        let is_under_way = |recovery: &Recovery| recovery.peek().is_none();
        if self.recoveries.lock().get(&shard).is_some_and(is_under_way) {
            return Ok(RecoverResponse {
                is_under_way: true,
                ..RecoverResponse::default()
            });
        }
        let replica = self.get(shard).ok_or(Error::NoReplica)?;
        let state = replica.group().state().now();
        let obstacle = self.check_majority_is_lost(&state, replica.id(), lost);
        let end = replica.group().log_end();
        let end = end.map_err(|error| replica.read_failed(error))?;
        Ok(RecoverResponse {
            obstacle: obstacle.await.err().unwrap_or_default(),
            leads: replica.serves(),
            last_term: end.term,
            last_index: end.index,
            newest_ms: end.newest_ms,
            is_under_way: false,
        })
    }

    async fn continue_alone(
        self: &Arc<Self>,
        shard: ShardId,
        lost: &[NodeId],
    ) -> Result<ReplicaId, String> {
        let (id, state) = match self.get(shard) {
            Some(replica) => (replica.id(), replica.group().state().now()),
            None => return Err("this node has no replica of the shard".to_owned()),
        };
        if state.voters == [id] {
            return Ok(id);
        }
        self.check_majority_is_lost(&state, id, lost).await?;
        if self.context.health.disk_low() {
            return Err("the disk is nearly full, and a recovery copies the shard".to_owned());
        }
        tracing::warn!(%shard, replica = %id, "the shard has lost its majority and continues with this replica alone; messages may be lost");
        self.close(shard).await;
        let heard = self.context.placement();
        let machine = match shard {
            ShardId::META => Arc::new(Recovering {
                admin_token: heard.admin_token.clone(),
                active_level: heard.active_level,
            }),
            _ => self.machine(shard),
        };
        let recovered = raft::recover(Survivor {
            shard,
            replica: id,
            node: self.context.me,
            store: Arc::clone(&self.context.store),
            syncer: Arc::clone(&self.context.syncer),
            machine,
        });
        let recovered = recovered.await.map_err(|error| error.to_string());
        let continues = match recovered {
            Ok(()) => id.successor(),
            Err(_) => id,
        };
        let row = LocalReplica {
            shard: shard.0,
            replica: continues.0,
            ..LocalReplica::default()
        };
        let opened = self.open(&row, None).await;
        recovered?;
        opened.map_err(|error| error.to_string())?;
        Ok(continues)
    }

    /// # Errors
    /// The reason why the other members might still form a majority.
    async fn check_majority_is_lost(
        &self,
        state: &State,
        id: ReplicaId,
        lost: &[NodeId],
    ) -> Result<(), String> {
        if state.voters == [id] {
            return Ok(());
        }
        if state.last_log.is_none() {
            return Err("this node's replica is empty".to_owned());
        }
        let placement = self.context.placement();
        let voters = state.voters.iter().filter_map(|id| state.members.get(id));
        let asked =
            voters.map(async |node| (*node, *node == self.context.me || self.answers(*node).await));
        let answers = join_all(asked).await;
        for (node, _) in answers.iter().filter(|(_, is_up)| !is_up) {
            if !lost.contains(node) && !placement.has_left(*node) {
                let name = placement.nodes().get(node).map(|node| node.name.clone());
                let name = name.unwrap_or_else(|| node.to_string());
                return Err(format!(
                    "node {name} does not answer and may return. If its disk is lost for good, add --lost {name}"
                ));
            }
        }
        let up = answers.iter().filter(|(_, is_up)| *is_up).count();
        if 2 * up > state.voters.len() {
            Err("most of the shard's replicas are up, so it needs no recovery".to_owned())
        } else {
            Ok(())
        }
    }

    /// Whether the node answers a request now.
    pub async fn answers(&self, node: NodeId) -> bool {
        let ask = Request {
            request: Some(request::Request::Clock(ClockRequest {})),
        };
        let answer = self.peers.call(node, Lane::Control, ANSWER_WITHIN, ask);
        answer.await.is_ok()
    }
}
