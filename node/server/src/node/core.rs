//! The part of a node that is independent of files, sockets and the system clock: replicas, router,
//! sessions, and the tasks that supervise them.
//!
//! [`run`](super::run) builds it on RocksDB, gRPC and the system clock. The simulation builds it in
//! memory, with several nodes on one thread and many restarts of each, and therefore tests the same
//! wiring.

use std::sync::Arc;

use roost_cluster::context::NodeContext;
use roost_cluster::controller;
use roost_cluster::controller::Controller;
use roost_cluster::peer::{Links, Timeouts};
use roost_cluster::replica::Replicas;
use roost_cluster::router::peer_service::PeerService;
use roost_cluster::router::{Router, files, outbox_relay};
use roost_messaging::session::Sessions;
use roost_messaging::webhooks::before_send::BeforeSendHook;
use roost_proto::storage::BootstrapPlan;

use super::replica_supervisor;
use super::replica_supervisor::Supervisor;
use super::shutdown_watchdog::DRAIN_MAX;

/// A node that belongs to a cluster but does not serve clients or peers yet.
pub struct Core {
    /// The replicas on this node.
    pub replicas: Arc<Replicas>,
    /// Routes requests to shard leaders.
    pub router: Arc<Router>,
    /// The sessions on this node.
    pub sessions: Arc<Sessions>,
    /// Handles requests from other nodes.
    pub service: Arc<PeerService>,
}

impl Core {
    /// Opens the replicas on disk and spawns all tasks, which run until shutdown. `plan` is the
    /// cluster's bootstrap plan.
    ///
    /// # Errors
    /// Fails if the store fails or was written by another version. A corrupt replica is not an
    /// error: it is not started and gets replaced.
    pub async fn build(
        context: Arc<NodeContext>,
        links: Links,
        plan: BootstrapPlan,
        hook: Option<BeforeSendHook>,
    ) -> anyhow::Result<Self> {
        let replicas = Replicas::new(Arc::clone(&context), Arc::new(links.clone()));
        let replicas = Arc::new(replicas);
        let timeouts = Timeouts::new(&context.config.raft);
        (context.sync_counts.instances).set_peers(&replicas.peers, timeouts);
        let router = Arc::new(Router::new(Arc::clone(&replicas)));
        let service = Arc::new(PeerService(Arc::clone(&router)));
        links.set_local_service(Arc::clone(&service) as Arc<_>);
        replica_supervisor::open_all(&replicas, &plan).await?;
        context.spawn(outbox_relay::run(Arc::clone(&router)));
        files::spawn(&router);
        tokio::spawn(Controller::new(Arc::clone(&router), plan).run());
        tokio::spawn(Supervisor::new(Arc::clone(&router)).run());
        let sessions = Sessions::new(Arc::clone(&router), hook);
        context.spawn(Arc::clone(&sessions).run_rebalancer());
        context.spawn(Arc::clone(&replicas).run_consistency_checks());
        let sessions_handle = Arc::clone(&sessions);
        context.watch_settings(move |config| {
            sessions_handle.set_rates(&config.session);
            let replicas = &sessions_handle.router.replicas;
            for throttle in [replicas.snapshot_throttle(), &replicas.checkpoints.throttle] {
                throttle.set_rate(config.raft.snapshot_bytes_per_second);
            }
        });
        Ok(Self {
            replicas,
            sessions,
            router,
            service,
        })
    }

    /// Rejects new sessions, transfers leadership of all shards that this node leads, and redirects
    /// existing sessions to other nodes.
    pub async fn drain(&self) {
        // Shards whose leader transfer does not finish in time elect a new leader shortly
        // afterward.
        let _ = tokio::time::timeout(DRAIN_MAX, async {
            tokio::join!(
                self.sessions.drain(DRAIN_MAX),
                controller::transfer_all_leaders(&self.router)
            )
        })
        .await;
        // Close the replicas concurrently, because each may wait for a sync.
        let replicas = self.replicas.all();
        let close_futures = replicas
            .iter()
            .map(|replica| self.replicas.close(replica.shard()));
        futures::future::join_all(close_futures).await;
        tracing::info!("drained");
    }
}
