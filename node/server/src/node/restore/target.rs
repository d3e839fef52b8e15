//! One data directory's side of a restore.
//!
//! The directory `restoring` exists from the time that a node waits for a restore until it belongs
//! to a cluster, and keeps the node from creating an empty one. It holds the plan, and a record of
//! each finished shard.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use prost::Message;
use roost_base::audit_log::AuditLog;
use roost_base::auth::{AdminToken, ClusterSecret};
use roost_base::config::Config;
use roost_base::ids::{ReplicaId, ShardId};
use roost_base::rate_limiters::ByteThrottle;
use roost_base::versions;
use roost_cluster::blobs::Blobs;
use roost_cluster::raft::Import;
use roost_cluster::space::{Budget, Request, Reservation, Work};
use roost_messaging::media::{Bucket, RestoreClaim};
use roost_proto::peer::restore_request::Step;
use roost_proto::peer::{RestoreResponse, RestoreShard, RestoredShard};
use roost_proto::storage::{BootstrapPlan, NodeRecord};
use roost_state::storage::keys::Key;
use roost_state::storage::{Store, value};
use rustix::fs::Mode;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio_util::sync::CancellationToken;

use super::super::{admin_secret_files, bootstrap, identity, rebuild};
use super::import;

const DIRECTORY: &str = "restoring";
const PLAN_FILE: &str = "plan";
/// Exists once this node may create the cluster.
const FINISH_FILE: &str = "finish";
/// Exists while this node holds the restore's [`RestoreClaim`].
const CLAIM_FILE: &str = "claim";

const BUCKET_ERROR: &str = "failed to use media.bucket";

/// Maximum number of files that the store keeps open outside a node.
const OPEN_FILES_MAX: usize = 512;

/// Time for which a shard waits for disk space before the restore fails with the reason.
const SPACE_TIMEOUT: Duration = Duration::from_secs(10);

/// A data directory that a backup may be restored into.
pub(crate) struct Target {
    pub(super) config: Config,
    pub(super) record: NodeRecord,
    pub(super) store: Arc<dyn Store>,
    pub(super) blobs: Arc<Blobs>,
    pub(super) throttle: ByteThrottle,
    /// No other work runs until the node has joined a cluster, so the restore has the whole budget.
    space: Arc<Budget>,
    /// Held during each step, and while the node joins a cluster.
    lock: Arc<Mutex<()>>,
}

/// Checks that a node with these settings can run a cluster with these properties.
pub(super) fn check_compatible(
    config: &Config,
    level: u32,
    shards: u32,
    factor: u32,
) -> Result<()> {
    let min = versions::FEATURE_LEVEL_MIN;
    let max = versions::feature_level();
    versions::check_active_level(level, min, max).map_err(anyhow::Error::msg)?;
    Ok(config.cluster.check_immutable(shards, factor)?)
}

impl Target {
    pub(crate) fn new(
        config: &Config,
        record: NodeRecord,
        store: Arc<dyn Store>,
        blobs: Arc<Blobs>,
    ) -> Self {
        Self {
            throttle: ByteThrottle::new(config.raft.snapshot_bytes_per_second),
            config: config.clone(),
            record,
            store,
            blobs,
            space: Arc::new(Budget::of_data_dir(config)),
            lock: Arc::default(),
        }
    }

    /// Opens the data directory of a stopped node, which must be empty or waiting.
    pub(super) fn offline(config: &Config) -> Result<Arc<Self>> {
        rustix::process::umask(Mode::from_raw_mode(0o077));
        super::super::create_data_dir(&config.data_dir)?;
        Self::wait_in(&config.data_dir)?;
        let (store, _) = rebuild::open(config, OPEN_FILES_MAX)?;
        let record = super::super::node_record(config, identity::load_or_create(&*store, None)?.id);
        let target = Self::new(config, record, store, Arc::new(super::super::blobs(config)));
        target.throttle.set_rate(u64::MAX);
        Ok(Arc::new(target))
    }

    /// Durably marks a data directory as waiting for a restore.
    pub(crate) fn wait_in(data_dir: &Path) -> Result<()> {
        fs::create_dir_all(data_dir.join(DIRECTORY))
            .and_then(|()| File::open(data_dir)?.sync_all())
            .context("failed to write to the data directory")
    }

    pub(crate) fn is_waiting_in(data_dir: &Path) -> bool {
        data_dir.join(DIRECTORY).exists()
    }

    /// Removes the mark, once the node's membership in a cluster is durable.
    pub(crate) fn stop_waiting_in(data_dir: &Path) -> Result<()> {
        if Self::is_waiting_in(data_dir) {
            fs::remove_dir_all(data_dir.join(DIRECTORY))?;
        }
        Ok(())
    }

    /// Runs a step on its own thread, because it blocks. Dropping the future interrupts the step.
    pub(crate) async fn run(self: &Arc<Self>, step: Option<Step>) -> Result<RestoreResponse> {
        let target = Arc::clone(self);
        let guard = self.lock().await;
        let cancel = CancellationToken::new();
        let _cancel_on_drop = cancel.clone().drop_guard();
        let task = tokio::task::spawn_blocking(move || {
            let _guard = guard;
            Handle::current().block_on(cancel.run_until_cancelled(target.run_locked(step)))
        });
        task.await?.context("the restore was interrupted")?
    }

    /// Like [`Target::run`], but also creates the cluster, which a running node does itself.
    pub(super) async fn run_offline(
        self: &Arc<Self>,
        step: Option<Step>,
    ) -> Result<RestoreResponse> {
        let is_finish = matches!(step, Some(Step::Finish(_)));
        let data_dir = &self.config.data_dir;
        let response = self.run(step).await?;
        if is_finish && let Some(plan) = self.finished_plan()?.filter(|_| !response.has_cluster) {
            let token = admin_secret_files::load_or_generate(data_dir)?;
            if !admin_secret_files::path(data_dir).exists() {
                token.write_new_file(&admin_secret_files::path(data_dir))?;
            }
            let plan = with_token(plan, &token);
            (self.store).write(bootstrap::plan_batch(&plan, &self.record.id, true))?;
            self.store.sync()?;
        }
        if is_finish && response.has_cluster {
            Self::stop_waiting_in(data_dir)?;
        }
        Ok(response)
    }

    /// Reserves disk space for a part of a shard, after freeing what earlier attempts have left.
    pub(super) async fn reserve(&self, shard: ShardId, bytes: u64) -> Result<Reservation> {
        self.store.reclaim()?;
        let request = Request::new(Work::Restore(shard), bytes);
        Ok(self.space.reserve(request, SPACE_TIMEOUT).await?)
    }

    /// Waits for the current step, and prevents further ones.
    pub(crate) async fn lock(&self) -> OwnedMutexGuard<()> {
        Arc::clone(&self.lock).lock_owned().await
    }

    /// Returns the plan of the restored cluster if this node is to create it. The plan lacks the
    /// admin token.
    pub(crate) fn finished_plan(&self) -> Result<Option<BootstrapPlan>> {
        match self.path(FINISH_FILE).exists() {
            true => self.read(PLAN_FILE),
            false => Ok(None),
        }
    }

    /// Prepares the node to join a cluster: checks that it has all of its restored replicas, and
    /// discards any other restore.
    pub(crate) fn prepare_to_join(&self, plan: &BootstrapPlan) -> Result<()> {
        self.discard_unless(&plan.cluster_id)?;
        let is_missing = |shard| !self.path(&shard_file(shard)).exists();
        ensure!(
            plan.restore_digest.is_empty()
                || !self
                    .local_replicas(plan)
                    .any(|(shard, _)| is_missing(shard)),
            "this node lacks its part of the restored cluster; empty its data directory"
        );
        Ok(())
    }

    async fn run_locked(&self, step: Option<Step>) -> Result<RestoreResponse> {
        let cluster: Option<BootstrapPlan> = value::get(&*self.store, &Key::Plan)?;
        let mut response = RestoreResponse {
            node: Some(self.record.clone()),
            has_cluster: cluster.is_some(),
            plan: cluster,
            shard: None,
        };
        if response.has_cluster {
            let is_write = matches!(
                step,
                Some(Step::Begin(_) | Step::ClaimBucket(_) | Step::Shard(_))
            );
            ensure!(!is_write, "the node has joined a cluster");
            return Ok(response);
        }
        ensure!(
            Self::is_waiting_in(&self.config.data_dir),
            "the node is not waiting for a restore; start it with an empty data directory and \
             cluster.restore = true"
        );
        match step {
            None => response.plan = self.read(PLAN_FILE)?,
            Some(Step::Begin(plan)) => {
                let level = plan.active_level;
                let factor = plan.replication_factor;
                check_compatible(&self.config, level, plan.shards, factor)?;
                self.discard_unless(&plan.cluster_id)?;
                self.write(PLAN_FILE, &plan)?;
            }
            Some(Step::ClaimBucket(cluster_id)) => {
                if let Some(claim) = self.checked_claim(&cluster_id).await? {
                    claim.acquire().await.context(BUCKET_ERROR)?;
                    self.write(CLAIM_FILE, &())?;
                }
            }
            Some(Step::Shard(request)) => response.shard = Some(self.restore_shard(request).await?),
            Some(Step::Finish(cluster_id)) => {
                self.prepare_to_join(&self.plan(&cluster_id)?)?;
                if let Some(claim) = self.checked_claim(&cluster_id).await? {
                    remove_if_exists(&self.path(CLAIM_FILE))?;
                    File::open(self.path(""))?.sync_all()?;
                    claim.release().await.context(BUCKET_ERROR)?;
                }
                self.write(FINISH_FILE, &())?;
            }
        }
        Ok(response)
    }

    /// Returns the restore's claim on `media.bucket`, unless there is no bucket or the cluster may
    /// already exist. Fails if the claim has been lost.
    async fn checked_claim(&self, cluster_id: &str) -> Result<Option<RestoreClaim>> {
        let secret = ClusterSecret::new(&self.plan(cluster_id)?.secret);
        let bucket = Bucket::open(&self.config.media).context(BUCKET_ERROR)?;
        let Some(bucket) = bucket.filter(|_| !self.path(FINISH_FILE).exists()) else {
            return Ok(None);
        };
        let claim = RestoreClaim::new(bucket, &secret, cluster_id);
        ensure!(
            !self.path(CLAIM_FILE).exists() || claim.check().await.context(BUCKET_ERROR)?,
            "a later restore into the same media.bucket has deleted this one's files; empty the \
             nodes' data directories"
        );
        Ok(Some(claim))
    }

    async fn restore_shard(&self, request: RestoreShard) -> Result<RestoredShard> {
        let plan = self.plan(&request.cluster_id)?;
        let shard = request.location.as_ref().map_or(0, |it| it.shard);
        if let Some(result) = self.read(&shard_file(shard))? {
            return Ok(result);
        }
        let result = import::restore_shard(self, &plan, request).await;
        let result = result.with_context(|| format!("failed to restore shard {shard}"))?;
        self.store.sync()?;
        self.write(&shard_file(shard), &result)?;
        Ok(result)
    }

    fn plan(&self, cluster_id: &str) -> Result<BootstrapPlan> {
        let plan = self.read::<BootstrapPlan>(PLAN_FILE)?;
        let plan = plan.filter(|plan| plan.cluster_id == cluster_id);
        plan.context("the node was emptied, or another restore has started")
    }

    /// Deletes everything on this disk that was restored for another cluster.
    fn discard_unless(&self, cluster_id: &str) -> Result<()> {
        let plan = self.read::<BootstrapPlan>(PLAN_FILE)?;
        let Some(plan) = plan.filter(|plan| plan.cluster_id != cluster_id) else {
            return Ok(());
        };
        // The records go first and the plan last, so that a crash leaves a consistent state.
        let records = self
            .local_replicas(&plan)
            .map(|(shard, _)| shard_file(shard));
        for name in records.chain([FINISH_FILE, CLAIM_FILE].map(str::to_owned)) {
            remove_if_exists(&self.path(&name))?;
        }
        File::open(self.path(""))?.sync_all()?;
        for (_, replica) in self.local_replicas(&plan) {
            Import::discard(&*self.store, replica)?;
        }
        self.store.sync()?;
        for id in self.blobs.list()? {
            self.blobs.delete(id)?;
        }
        remove_if_exists(AuditLog::new(&self.config.data_dir).path())?;
        Ok(fs::remove_file(self.path(PLAN_FILE))?)
    }

    /// Returns this node's user shards and their replicas.
    fn local_replicas(&self, plan: &BootstrapPlan) -> impl Iterator<Item = (u32, ReplicaId)> {
        let shards = plan.placement.iter().filter(|it| it.shard < plan.shards);
        shards.filter_map(|shard| {
            let replica = shard.replicas.iter().find(|it| it.node == self.record.id)?;
            Some((shard.shard, ReplicaId(replica.replica)))
        })
    }

    fn path(&self, name: &str) -> PathBuf {
        self.config.data_dir.join(DIRECTORY).join(name)
    }

    fn read<T: Message + Default>(&self, name: &str) -> Result<Option<T>> {
        match fs::read(self.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            bytes => Ok(Some(T::decode(&bytes?[..])?)),
        }
    }

    /// Writes a file atomically and durably.
    fn write(&self, name: &str, message: &impl Message) -> Result<()> {
        let mut file = File::create(self.path("new"))?;
        file.write_all(&message.encode_to_vec())?;
        file.sync_all()?;
        fs::rename(self.path("new"), self.path(name))?;
        Ok(File::open(self.path(""))?.sync_all()?)
    }
}

/// Returns the plan with the hash of its admin token.
pub(crate) fn with_token(plan: BootstrapPlan, token: &AdminToken) -> BootstrapPlan {
    BootstrapPlan {
        admin_token_hash: token.hash().as_bytes().to_vec().into(),
        ..plan
    }
}

fn shard_file(shard: u32) -> String {
    format!("shard-{shard}")
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match path.exists() {
        true => fs::remove_file(path),
        false => Ok(()),
    }
}
