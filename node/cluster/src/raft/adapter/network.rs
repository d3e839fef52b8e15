//! Implements openraft's network interface for requests to other replicas.
//!
//! Every failure except a timeout is returned as `Unreachable`, which makes openraft back off.
//! Calls on a link that is down fail fast, so retrying without backoff would spin.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use openraft::error::{
    Fatal, RPCError, RaftError, ReplicationClosed, StreamingError, Timeout, Unreachable,
};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::SnapshotResponse;
use openraft::{ErrorSubject, ErrorVerb, RPCTypes, RaftNetwork, RaftNetworkFactory};
use roost_base::ids::{NodeId, ReplicaId};

use super::super::log::LogStore;
use super::super::replication::{AppendSender, CallError, Remote, Remotes};
use super::super::snapshot::{SendError, SnapshotLimits, SnapshotSender, SplitHold};
use super::super::types::{
    AppendRequest, AppendResponse, Snapshot, SnapshotData, TypeConfig, Vote, VoteRequest,
    VoteResponse, override_next_timeout,
};
use super::to_storage_error;
use crate::peer;

/// Creates a replica's links to the other replicas.
pub(crate) struct LinkFactory {
    pub remotes: Remotes,
    pub log: LogStore,
    pub snapshot_limits: Arc<SnapshotLimits>,
    pub split_hold: SplitHold,
}

/// The link from this replica to another one.
pub(crate) struct ReplicaLink {
    local_replica: ReplicaId,
    remote: Remote,
    log: LogStore,
    appends: AppendSender,
    snapshots: SnapshotSender,
}

type NetError = RPCError<u64, NodeId, RaftError<u64>>;
type SnapshotError = StreamingError<TypeConfig, Fatal<u64>>;

impl RaftNetworkFactory<TypeConfig> for LinkFactory {
    type Network = ReplicaLink;

    async fn new_client(&mut self, target: u64, node: &NodeId) -> ReplicaLink {
        let remote = self.remotes.get(ReplicaId(target), *node);
        ReplicaLink {
            local_replica: self.remotes.local_replica,
            log: self.log.clone(),
            appends: AppendSender::new(remote.clone(), self.log.clone()),
            snapshots: SnapshotSender::new(
                remote.clone(),
                self.snapshot_limits.clone(),
                self.split_hold.clone(),
            ),
            remote,
        }
    }
}

impl ReplicaLink {
    fn to_rpc_error(&self, action: RPCTypes, timeout: Duration, error: &CallError) -> NetError {
        match error {
            CallError::Peer(peer::Error::TimedOut(_)) => RPCError::Timeout(Timeout {
                action,
                id: self.local_replica.0,
                target: self.remote.replica.0,
                timeout,
            }),
            error => RPCError::Unreachable(Unreachable::new(error)),
        }
    }

    #[expect(
        clippy::result_large_err,
        reason = "openraft's traits return this error by value"
    )]
    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        deadline: Duration,
    ) -> Result<SnapshotResponse<u64>, SnapshotError> {
        let SnapshotData::Local(state_snapshot) = *snapshot.snapshot else {
            return Err(
                ReplicationClosed::new("only a snapshot of the local state can be sent").into(),
            );
        };
        match self.snapshots.send(vote, state_snapshot, deadline).await {
            Ok(vote) => Ok(SnapshotResponse::new(vote)),
            Err(SendError::Read(error)) => {
                let subject = ErrorSubject::Snapshot(None);
                Err(to_storage_error(&self.log, subject, ErrorVerb::Read, &error).into())
            }
            Err(error) => Err(Unreachable::new(&error).into()),
        }
    }
}

impl RaftNetwork<TypeConfig> for ReplicaLink {
    async fn append_entries(
        &mut self,
        rpc: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResponse, NetError> {
        let deadline = option.hard_ttl();
        let response = self.appends.send(&rpc, deadline).await;
        response.map_err(|error| self.to_rpc_error(RPCTypes::AppendEntries, deadline, &error))
    }

    /// Sends a vote request. The other replica syncs its vote before it responds, and openraft's
    /// own timeout is too short for that, so the timeout is overridden here.
    fn vote(
        &mut self,
        rpc: VoteRequest,
        _: RPCOption,
    ) -> impl Future<Output = Result<VoteResponse, NetError>> + Send {
        let timeout = (self.remote.timing.vote_timeout()).max(self.log.election_sync_time());
        override_next_timeout(timeout);
        async move {
            let response = self.remote.vote(&rpc, timeout).await;
            response.map_err(|error| self.to_rpc_error(RPCTypes::Vote, timeout, &error))
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<u64>, SnapshotError> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, option.hard_ttl()) => sent,
        }
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(self.remote.timing.backoff()))
    }
}
