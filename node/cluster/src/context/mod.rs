//! What all parts of one node share: its id, settings, store, clock and health, and the placement of shards.
//!
//! A [`NodeContext`] is built once, when the node opens its store, and passed as one `Arc`. It refers to no part that uses
//! it. The links to the other nodes are not in it, because they need the cluster's id, which a new node learns later.

mod health;
mod join_requests;
mod placement;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use health::Health;
pub use join_requests::JoinRequests;
pub use placement::Placement;
use roost_base::config::Config;
use roost_base::failure_detector::SYNC_STUCK_TIMEOUT;
use roost_base::metrics::Exposition;
use roost_base::types::NodeId;
use roost_base::{failpoints, versions};
use roost_proto::storage::{ClusterState, NodeRecord};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::blobs::Blobs;
use crate::peer::SyncCounts;
use crate::syncer::Syncer;

/// Returns the time of this node's wall clock, milliseconds since the Unix epoch. Tests pass a clock that they control.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// The operating system's wall clock.
#[must_use]
pub fn system_wall_clock() -> WallClock {
    Arc::new(|| {
        let since = SystemTime::now().duration_since(UNIX_EPOCH);
        let ms = since.map_or(0, |since| {
            u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
        });
        failpoints::wall_clock_ms(ms)
    })
}

/// How long a node retries a client's request before the client gets the retryable `UNAVAILABLE`. Several elections fit into it.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// What all parts of one node share.
pub struct NodeContext {
    /// This node.
    pub node_id: NodeId,
    /// This node's record for the meta shard: its name, its addresses, the versions that it understands.
    pub record: NodeRecord,
    /// The settings with which the node has started.
    pub config: Config,
    /// The settings now. Only those in [`RELOADED`](roost_base::config::RELOADED) differ from `config`.
    pub reloaded: watch::Sender<Arc<Config>>,
    /// [`REQUEST_TIMEOUT`], except in the simulation, which has a shorter one.
    pub request_timeout: Duration,
    /// The node's store.
    pub store: Arc<dyn Store>,
    /// The node's only syncer, for the same store.
    pub syncer: Arc<Syncer>,
    /// The files that users send.
    pub blobs: Arc<Blobs>,
    /// The sync counts of all nodes' stores.
    pub sync_counts: Arc<SyncCounts>,
    /// The wall clock.
    pub wall_clock: WallClock,
    /// The health that this node reports.
    pub health: Health,
    /// The nodes that ask this one to join the cluster.
    pub join_requests: JoinRequests,
    /// The metrics of this process. `None` in tests, which may run several nodes in one process.
    pub metrics: Option<Exposition>,
    /// Where shards live, by the newest state of the cluster that this node knows. Empty until the node has joined.
    pub placements: watch::Sender<Arc<Placement>>,
    /// Cancelled when the process has to end at once: its store has failed, or its data must not be served.
    pub store_failed: CancellationToken,
    /// Cancelled when all tasks of the node have to end.
    pub shutdown: CancellationToken,
}

impl NodeContext {
    /// Where shards live now.
    #[must_use]
    pub fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.placements.borrow())
    }

    /// The settings now.
    #[must_use]
    pub fn settings(&self) -> Arc<Config> {
        Arc::clone(&self.reloaded.borrow())
    }

    /// Calls `apply` with the settings now, and whenever they have changed.
    pub fn watch_settings(&self, apply: impl Fn(&Config) + Send + 'static) {
        let mut reloaded = self.reloaded.subscribe();
        self.spawn(async move {
            loop {
                let config = Arc::clone(&reloaded.borrow_and_update());
                apply(&config);
                if reloaded.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Checks that this program can run in a cluster with this active feature level.
    ///
    /// # Errors
    /// The reason, for the operator.
    pub fn check_level(&self, active: u32) -> Result<(), String> {
        let (min, max) = (self.record.feature_level_min, self.record.feature_level);
        versions::check_active_level(active, min, max)
    }

    /// Takes over a state of the cluster if it is newer than the known one, and stores it for the next start. Returns the
    /// placement in this state; `None` if it is invalid, or too new for this program. In that case the node ends.
    pub fn update_placement(&self, cluster: &ClusterState) -> Option<Arc<Placement>> {
        // Such a state is not stored, because this program has dropped the fields that it does not know.
        if cluster.active_level > self.record.feature_level
            && let Err(reason) = self.check_level(cluster.active_level)
        {
            tracing::error!(reason, "the node ends");
            self.store_failed.cancel();
            return None;
        }
        let received = Placement::from_state(cluster);
        let received = received
            .inspect_err(|error| tracing::error!(%error, "the cluster's placement is invalid"));
        let received = Arc::new(received.ok()?);
        let replaced = self.placements.send_if_modified(|current| {
            let is_newer = received.epoch > current.epoch;
            if is_newer {
                *current = Arc::clone(&received);
            }
            is_newer
        });
        if replaced {
            let mut batch = Batch::default();
            batch.put_row(&Key::ClusterCache, cluster);
            // Only a cache: without it the node asks again.
            if let Err(error) = self.store.write(batch) {
                tracing::warn!(%error, "cannot store the cluster's placement");
            }
        }
        Some(received)
    }

    /// Checks that the process makes progress.
    ///
    /// # Errors
    /// What is stuck, as a text for the operator.
    pub fn liveness(&self) -> Result<(), String> {
        for (description, since) in [
            (
                "a sync has been outstanding",
                self.syncer.outstanding_since(),
            ),
            ("all threads have waited", self.health.last_progress()),
        ] {
            let elapsed = since.map(|since| since.elapsed()).unwrap_or_default();
            if elapsed > SYNC_STUCK_TIMEOUT {
                return Err(format!("{description} for {} s", elapsed.as_secs()));
            }
        }
        Ok(())
    }

    /// Warnings for the operator. Each begins with the node's name.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let unencrypted = self.config.plaintext_listener();
        let unencrypted = unencrypted.map(|address| {
            format!("listen.client is {address}, without encryption (tls.certificate)")
        });
        let warnings = unencrypted.into_iter().chain(self.health.warnings());
        warnings
            .map(|warning| format!("{}: {warning}", self.config.name))
            .collect()
    }

    /// Runs `work` in a task of its own until the node shuts down.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run_until_cancelled(work).await });
    }
}
