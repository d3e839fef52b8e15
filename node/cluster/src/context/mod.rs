//! State shared by all components of a node: its id, settings, store, clock and health, and the
//! shard placement.
//!
//! A [`NodeContext`] is built once, when the node opens its store, and passed around as a single
//! `Arc`. It does not hold references to the components that use it. The peer connections are not
//! part of it, because they need the cluster id, which a new node does not have yet at that point.

mod local_health;
mod pending_joins;
mod placement;

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

pub use local_health::Health;
pub use pending_joins::JoinRequests;
pub use placement::Placement;
use roost_base::config::Config;
use roost_base::failure_detector::SYNC_STUCK_TIMEOUT;
use roost_base::ids::NodeId;
use roost_base::metrics::Exposition;
use roost_base::problems::Code;
use roost_base::{failpoints, problems, versions};
use roost_proto::storage::{ClusterState, NodeRecord};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, Store};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::blobs::Blobs;
use crate::peer::SyncCounts;
use crate::space::Budget;
use crate::syncer::Syncer;

/// A function that returns this node's wall-clock time in milliseconds since the Unix epoch. Tests
/// inject a clock that they control.
pub type WallClock = Arc<dyn Fn() -> u64 + Send + Sync>;

/// Returns the operating system's wall clock.
#[must_use]
pub fn system_wall_clock() -> WallClock {
    Arc::new(|| {
        let elapsed = SystemTime::now().duration_since(UNIX_EPOCH);
        let ms = elapsed.map_or(0, |elapsed| {
            u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)
        });
        failpoints::wall_clock_ms(ms)
    })
}

/// Maximum time that a node spends retrying a client request before it returns the retryable
/// `UNAVAILABLE`. Long enough for several elections.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// State shared by all components of a node.
pub struct NodeContext {
    /// This node's id.
    pub node_id: NodeId,
    /// This node's record for the meta shard: its name, addresses and supported versions.
    pub record: NodeRecord,
    /// The settings that the node started with.
    pub config: Config,
    /// The current settings. Only those in
    /// [`RELOADABLE_SETTINGS`](roost_base::config::RELOADABLE_SETTINGS) can differ from `config`.
    pub current_config: watch::Sender<Arc<Config>>,
    /// [`REQUEST_TIMEOUT`], or a shorter timeout in the simulation.
    pub request_timeout: Duration,
    /// The node's store.
    pub store: Arc<dyn Store>,
    /// The single syncer for `store`.
    pub syncer: Arc<Syncer>,
    /// Storage for user files.
    pub blobs: Arc<Blobs>,
    /// The disk space for the node's own work.
    pub space: Arc<Budget>,
    /// The sync counts of all nodes' stores.
    pub sync_counts: Arc<SyncCounts>,
    /// The wall clock.
    pub wall_clock: WallClock,
    /// The health that this node reports.
    pub health: Health,
    /// Pending join requests that this node has received.
    pub join_requests: JoinRequests,
    /// The metrics of this process. `None` in tests, which may run several nodes in one process.
    pub metrics: Option<Exposition>,
    /// Shard placement according to the newest cluster state known to this node. Empty until the
    /// node has joined.
    pub placements: watch::Sender<Arc<Placement>>,
    /// Canceled when the process must exit immediately, because its store failed or its data must
    /// not be served.
    pub store_failed: CancellationToken,
    /// Canceled when all of the node's tasks must stop.
    pub shutdown: CancellationToken,
}

impl NodeContext {
    /// Returns the current shard placement.
    #[must_use]
    pub fn placement(&self) -> Arc<Placement> {
        Arc::clone(&self.placements.borrow())
    }

    /// Returns the current settings.
    #[must_use]
    pub fn settings(&self) -> Arc<Config> {
        Arc::clone(&self.current_config.borrow())
    }

    /// Calls `apply` with the current settings, and again whenever they change.
    pub fn watch_settings(&self, apply: impl Fn(&Config) + Send + 'static) {
        let mut receiver = self.current_config.subscribe();
        self.spawn(async move {
            loop {
                let config = Arc::clone(&receiver.borrow_and_update());
                apply(&config);
                if receiver.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Checks that this binary can run in a cluster with the given active feature level.
    ///
    /// # Errors
    /// Returns a message for the operator if the level is not supported.
    pub fn check_feature_level(&self, active_level: u32) -> Result<(), String> {
        let min = self.record.feature_level_min;
        let max = self.record.feature_level_max;
        versions::check_active_level(active_level, min, max)
    }

    /// Adopts a cluster state if it is newer than the current one, and caches it for the next
    /// startup. Returns the placement in `cluster`, or `None` if the state is invalid or too new
    /// for this binary. A state that is too new also stops the node.
    pub fn update_placement(&self, cluster: &ClusterState) -> Option<Arc<Placement>> {
        // Do not cache this state, because decoding has dropped the fields that are unknown to this
        // binary.
        if cluster.active_level > self.record.feature_level_max
            && let Err(reason) = self.check_feature_level(cluster.active_level)
        {
            tracing::error!(reason, "stopping the node");
            self.store_failed.cancel();
            return None;
        }
        let placement = Placement::from_state(cluster);
        let placement =
            placement.inspect_err(|error| tracing::error!(%error, "invalid cluster placement"));
        let placement = Arc::new(placement.ok()?);
        let was_updated = self.placements.send_if_modified(|current| {
            let is_newer = placement.epoch > current.epoch;
            if is_newer {
                *current = Arc::clone(&placement);
            }
            is_newer
        });
        if was_updated {
            let mut batch = Batch::default();
            batch.put_row(&Key::ClusterCache, cluster);
            // A failed write is harmless: without the cache, the node queries the cluster state
            // again.
            if let Err(error) = self.store.write(batch) {
                tracing::warn!(%error, "failed to cache the cluster placement");
            }
        }
        Some(placement)
    }

    /// Checks that the process is making progress.
    ///
    /// # Errors
    /// Returns a message for the operator that describes what is stuck.
    pub fn liveness(&self) -> Result<(), String> {
        for (description, started_at) in [
            (
                "a sync has been outstanding",
                self.syncer.outstanding_since(),
            ),
            ("all threads have been blocked", self.health.last_progress()),
        ] {
            let elapsed = started_at
                .map(|started_at| started_at.elapsed())
                .unwrap_or_default();
            if elapsed > SYNC_STUCK_TIMEOUT {
                return Err(format!("{description} for {} s", elapsed.as_secs()));
            }
        }
        Ok(())
    }

    /// Returns the problems that this node has found itself, with their descriptions.
    #[must_use]
    pub fn problems(&self) -> Vec<(Code, String)> {
        let disk_problem = if self.space.is_full() {
            let description = "the disk is nearly full, so this node's replicas have stopped \
                 storing new messages; free up space or expand the volume";
            Some((Code::DiskFull, description))
        } else if self.health.disk_low() {
            let description = "free disk space or inodes are below the reserve";
            Some((Code::DiskFull, description))
        } else {
            let description = "free disk space or inodes are below twice \
                 storage.disk_reserve_percent; the node stores no more user files, which blocks \
                 repairs and replica moves";
            (self.health.file_space_low()).then_some((Code::DiskSpaceLow, description))
        };
        let disk_problem = disk_problem.map(|(code, description)| (code, description.to_owned()));
        let waiting = self.space.waiting();
        let shortage = waiting.first().map(|first| match waiting.len() {
            1 => first.to_string(),
            count => format!("{first} ({count} copies are waiting)"),
        });
        (disk_problem.into_iter())
            .chain(shortage.map(|description| (Code::DiskSpaceLow, description)))
            .chain(self.health.problems())
            .chain(problems::persistent_failures())
            .collect()
    }

    /// Returns warnings for the operator, each prefixed with the node's name.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        let plaintext_warning = self.config.plaintext_listener();
        let plaintext_warning = plaintext_warning.map(|address| {
            format!("listen.client ({address}) is not encrypted; set tls.certificate")
        });
        plaintext_warning
            .into_iter()
            .chain(self.health.warnings())
            .map(|warning| format!("{}: {warning}", self.config.name))
            .collect()
    }

    /// Spawns `work` as a task that is canceled when the node shuts down.
    pub fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.shutdown.clone();
        tokio::spawn(async move { shutdown.run_until_cancelled(work).await });
    }
}
