//! Restores a backup as a new cluster. `roost restore` coordinates, and each [`Target`] downloads
//! its own replicas and their files. A target is either a node that waits for a restore, or a data
//! directory on this host, which becomes the cluster's only node.
//!
//! The cluster is created only once every target has everything. Until then no replica runs, so
//! nobody is served and nothing is deleted. A repeated command keeps the finished shards.
//!
//! The cluster gets a new id and a new admin token, so it rejects the nodes of the old cluster. It
//! keeps the old secret, which is needed to look up rows. Its meta shard starts empty, as in any
//! new cluster.

mod import;
mod target;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message as _;
use roost_base::config::Config;
use roost_base::ids::NodeId;
use roost_cluster::context::system_wall_clock;
use roost_cluster::peer::grpc::{self, ConnectError};
use roost_cluster::replica;
use roost_cluster::tls::peer_mtls::ClusterTls;
use roost_proto::peer::restore_request::Step;
use roost_proto::peer::{RestoreRequest, RestoreResponse, RestoreShard, RestoredShard};
use roost_proto::storage::{BackupManifest, BootstrapPlan};
use roost_proto::v1::RestoreInfo;
use roost_state::placement;
use rustls::ClientConfig;
use tokio::time::{Instant, sleep};

pub(super) use self::target::{Target, with_token};
use crate::backup::Backup;
use crate::backup::audit_log_replay::Replay;

/// Maximum number of restores that a cluster reports to its clients.
const RESTORES_MAX: usize = 16;

/// Maximum time to wait for a node that does not respond, or does not join the new cluster.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

/// Interval between attempts to reach a node.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The options of a restore.
#[derive(Debug, Default)]
pub struct RestoreOptions {
    /// Whether to skip files that are corrupt or missing.
    pub allows_missing_files: bool,
    /// Peer addresses of nodes to restore to, in addition to `cluster.initial_nodes`.
    pub nodes: Vec<String>,
}

/// The result of a restore.
#[derive(Debug, Default)]
pub struct RestoreSummary {
    /// The id of the new cluster.
    pub cluster_id: String,
    /// Whether an earlier run of the same command created the cluster. The totals are then 0.
    pub is_repeated: bool,
    /// Number of accounts across all shards.
    pub accounts: u64,
    /// Number of entries across all queues.
    pub entries: u64,
}

/// A connection to a target.
enum Node {
    Local(Arc<Target>),
    Remote(String, Arc<ClientConfig>),
}

/// Restores a backup and replays later changes: to the waiting nodes if `cluster.restore` is set,
/// and otherwise into the configured data directory. Updates the backup's file totals. `notify` is
/// called with what the operator must know if the restore is never completed.
///
/// # Errors
/// Fails if a target is not empty or not reachable, if the backup is corrupt or incompatible, or on
/// a disk, bucket or repository error. No cluster is created unless every target has everything.
pub async fn restore(
    config: &Config,
    backup: &mut Backup<'_>,
    replay: &mut Replay,
    options: &RestoreOptions,
    notify: &dyn Fn(&str),
) -> Result<RestoreSummary> {
    let nodes = if config.cluster.restore {
        let tls = ClusterTls::issue(&config.cluster.tokens, NodeId::from_random(rand::random()))?;
        // The first node creates the cluster, so all others must be able to find it.
        let mut addresses = config.bootstrap_nodes();
        let others = BTreeSet::from_iter(options.nodes.iter().cloned());
        addresses.extend(&others - &BTreeSet::from_iter(addresses.clone()));
        let connect = |address| Node::Remote(address, Arc::clone(&tls.client));
        addresses.into_iter().map(connect).collect()
    } else {
        ensure!(options.nodes.is_empty(), "--node requires cluster.restore");
        check_before_writing(config, backup, options).await?;
        vec![Node::Local(Target::offline(config)?)]
    };
    let result = run(config, &nodes, backup, replay, options, notify).await;
    result.context("the restore is incomplete; fix the cause and run the command again")
}

/// Marks the local data directory, so that a node waits for the restore instead of creating an
/// empty cluster. Call this before anything that can fail. Does nothing if `cluster.restore` is
/// set.
///
/// # Errors
/// Fails if the directory is not empty or not writable.
pub fn reserve_for_restore(config: &Config) -> Result<()> {
    if config.cluster.restore {
        return Ok(());
    }
    let directory = config.data_dir.display();
    ensure!(
        Target::is_waiting_in(&config.data_dir)
            || is_empty(&config.data_dir).with_context(|| format!("failed to read {directory}"))?,
        "{directory} is not empty; a backup can only be restored into a new data directory"
    );
    super::create_data_dir(&config.data_dir)?;
    Target::wait_in(&config.data_dir)
}

/// Checks that the backup can be restored into the local data directory.
async fn check_before_writing(
    config: &Config,
    backup: &mut Backup<'_>,
    options: &RestoreOptions,
) -> Result<()> {
    super::check_cpu_features()?;
    reserve_for_restore(config)?;
    let manifest = &backup.manifest;
    let shards = manifest.shards.len() as u32;
    target::check_compatible(
        config,
        manifest.active_level,
        shards,
        manifest.replication_factor,
    )?;
    let damage = backup.verify().await.context("nothing was restored")?;
    let file_count = damage.files.len();
    if let Some(first_error) = damage.snapshots.into_iter().next() {
        let advice = backup.repository.suggest_alternative(&backup.name).await;
        return Err(first_error.context(format!("nothing was restored; {advice}")));
    }
    if let (Some(error), false) = (
        damage.files.into_iter().next(),
        options.allows_missing_files,
    ) {
        let advice = backup.repository.suggest_alternative(&backup.name).await;
        return Err(error.context(format!(
            "nothing was restored, because {file_count} media files are missing or corrupt; use \
             --without-lost-files to restore without them; {advice}"
        )));
    }
    Ok(())
}

async fn run(
    config: &Config,
    nodes: &[Node],
    backup: &mut Backup<'_>,
    replay: &mut Replay,
    options: &RestoreOptions,
    notify: &dyn Fn(&str),
) -> Result<RestoreSummary> {
    let progress = &backup.repository.progress;
    progress.start("waiting for the nodes", None);
    let (requests, lines) = shard_requests(config, backup, replay, options)?;
    let digest = digest(&requests);
    let states = try_join_all(nodes.iter().map(|node| node.call(None))).await?;
    if let Some(cluster_id) = existing_cluster(&states, &digest)? {
        finish(nodes, &cluster_id).await?;
        return Ok(RestoreSummary {
            cluster_id,
            is_repeated: true,
            ..RestoreSummary::default()
        });
    }
    let plan = choose_plan(config, &backup.manifest, &states, digest)?;
    begin(nodes, &plan, notify).await?;
    let copies = nodes.len().min(plan.replication_factor as usize) as u64;
    progress.start("restoring", Some(copies * backup.bytes()));
    let ids = states.iter().filter_map(|state| state.node.as_ref());
    let restores = nodes.iter().zip(ids).map(async |(node, record)| {
        let mut results = Vec::new();
        for (shard, request) in (0..).zip(&requests) {
            if import::replicas(&plan, shard)?
                .iter()
                .any(|(_, id)| id.to_string() == record.id)
            {
                let mut request = request.clone();
                request.cluster_id.clone_from(&plan.cluster_id);
                let size = request.manifest.unwrap_or_default();
                let response = node.call(Some(Step::Shard(request))).await?;
                progress.add(size.state_bytes + size.files.unwrap_or_default().stored_bytes);
                results.push((shard as usize, response.shard.unwrap_or_default()));
            }
        }
        anyhow::Ok(results)
    });
    let mut shards: BTreeMap<usize, RestoredShard> = BTreeMap::new();
    for (shard, result) in try_join_all(restores).await?.into_iter().flatten() {
        ensure!(
            *shards.entry(shard).or_insert_with(|| result.clone()) == result,
            "the replicas of shard {shard} differ, because the repository changed during the \
             restore; empty the nodes' data directories"
        );
    }
    for (shard, result) in &shards {
        backup.manifest.shards[*shard].files = result.files;
        for (index, verdict) in lines[*shard].iter().zip(&result.verdicts) {
            replay.record(*index, serde_json::from_str(verdict)?);
        }
    }
    for (node, before) in nodes.iter().zip(&states) {
        let state = node.call(None).await?;
        let record = state.node.unwrap_or_default();
        let has_plan = state.plan.map(|it| it.cluster_id).as_ref() == Some(&plan.cluster_id);
        ensure!(
            has_plan && before.node.iter().all(|it| it.bucket == record.bucket),
            "node {} was emptied or reconfigured during the restore",
            record.name
        );
    }
    progress.start("starting the cluster", None);
    finish(nodes, &plan.cluster_id).await?;
    Ok(RestoreSummary {
        cluster_id: plan.cluster_id.clone(),
        is_repeated: false,
        accounts: shards.values().map(|shard| shard.accounts).sum(),
        entries: shards.values().map(|shard| shard.queued_entries).sum(),
    })
}

/// Returns each shard's request, and the indexes of the lines that it replays.
fn shard_requests(
    config: &Config,
    backup: &Backup<'_>,
    replay: &mut Replay,
    options: &RestoreOptions,
) -> Result<(Vec<RestoreShard>, Vec<Vec<usize>>)> {
    let manifest = &backup.manifest;
    let mut selected = replay.select(manifest);
    let requests = manifest.shards.iter().enumerate().map(|(number, shard)| {
        let indexes = std::mem::take(&mut selected[number]);
        let lines = indexes.iter().map(|index| &replay.entries()[*index].line);
        let request = RestoreShard {
            cluster_id: String::new(),
            location: Some(backup.location(number)),
            manifest: Some(*shard),
            replay: lines.map(serde_json::to_string).collect::<Result<_, _>>()?,
            limits: Some(replica::limits(config)),
            allows_missing_files: options.allows_missing_files,
        };
        Ok((request, indexes))
    });
    requests.collect()
}

/// Returns a digest of everything that determines the restored state.
fn digest(requests: &[RestoreShard]) -> Bytes {
    let mut digest = ring::digest::Context::new(&ring::digest::SHA256);
    for request in requests {
        // Credentials may be renewed between two runs.
        let mut request = request.clone();
        request.location.get_or_insert_default().variables.clear();
        digest.update(&request.encode_length_delimited_to_vec());
    }
    Bytes::copy_from_slice(digest.finish().as_ref())
}

/// Returns the id of the cluster that the same restore has already created, if any.
fn existing_cluster(states: &[RestoreResponse], digest: &Bytes) -> Result<Option<String>> {
    let mut cluster_id = None;
    for state in states.iter().filter(|state| state.has_cluster) {
        let node = state.node.clone();
        let plan = state.plan.clone().unwrap_or_default();
        ensure!(
            plan.restore_digest == *digest,
            "node {} already belongs to cluster {}; a backup can only be restored to nodes with \
             empty data directories",
            node.unwrap_or_default().name,
            plan.cluster_id
        );
        ensure!(
            cluster_id.as_ref().is_none_or(|id| *id == plan.cluster_id),
            "the nodes were restored separately, and have formed different clusters; stop them, \
             empty their data directories, and start them with cluster.restore"
        );
        cluster_id = Some(plan.cluster_id);
    }
    Ok(cluster_id)
}

/// Returns the plan of an interrupted run with the same backup, options and nodes, or a new one.
fn choose_plan(
    config: &Config,
    manifest: &BackupManifest,
    states: &[RestoreResponse],
    restore_digest: Bytes,
) -> Result<BootstrapPlan> {
    let records = states.iter().filter_map(|it| it.node.as_ref());
    let buckets: BTreeMap<_, _> = records.map(|it| (&it.bucket, &it.name)).collect();
    ensure!(
        buckets.len() <= 1,
        "media.bucket differs between the nodes: {buckets:?}"
    );
    let plan = placement::plan(
        uuid::Uuid::from_bytes(rand::random()).to_string(),
        states.iter().filter_map(|it| it.node.clone()).collect(),
        manifest.shards.len() as u32,
        manifest.replication_factor,
        Bytes::new(),
    )?;
    let mut earlier_plans = states.iter().filter_map(|state| state.plan.as_ref());
    let is_same = |earlier: &&BootstrapPlan| {
        let ids = |plan: &BootstrapPlan| {
            Vec::from_iter(
                plan.nodes
                    .iter()
                    .map(|it| (it.id.clone(), it.bucket.clone())),
            )
        };
        earlier.restore_digest == restore_digest && ids(earlier) == ids(&plan)
    };
    Ok(match earlier_plans.find(is_same) {
        Some(earlier) => earlier.clone(),
        None => BootstrapPlan {
            secret: manifest.secret.clone(),
            active_level: manifest.active_level,
            restores: restore_history(config, manifest, rand::random()),
            restore_digest,
            ..plan
        },
    })
}

/// Has all nodes discard any other restore, and then has the first one do so in `media.bucket`,
/// which none of them is writing to by then.
async fn begin(nodes: &[Node], plan: &BootstrapPlan, notify: &dyn Fn(&str)) -> Result<()> {
    let id = &plan.cluster_id;
    try_join_all(
        nodes
            .iter()
            .map(|node| node.call(Some(Step::Begin(plan.clone())))),
    )
    .await?;
    if let Some((node, record)) = nodes.first().zip(plan.nodes.first())
        && !record.bucket.is_empty()
    {
        node.call(Some(Step::ClaimBucket(id.clone()))).await?;
        notify(&format!(
            "restoring as cluster {id}. If this does not finish, the next restore reuses or \
             deletes its user files; without one, run `roost bucket delete {} --cluster {id}`",
            record.bucket
        ));
    }
    Ok(())
}

/// Has the first node create the cluster, and waits until all nodes have joined it.
async fn finish(nodes: &[Node], cluster_id: &str) -> Result<()> {
    for (number, node) in nodes.iter().enumerate() {
        let step = (number == 0).then(|| cluster_id.to_owned());
        let started_at = Instant::now();
        while !node.call(step.clone().map(Step::Finish)).await?.has_cluster {
            ensure!(
                started_at.elapsed() < OUTAGE_MAX,
                "a node has not joined the restored cluster; see its log"
            );
            sleep(RETRY_INTERVAL).await;
        }
    }
    Ok(())
}

impl Node {
    /// Runs a step, and waits for up to [`OUTAGE_MAX`] if the node is down.
    async fn call(&self, step: Option<Step>) -> Result<RestoreResponse> {
        let (address, tls) = match self {
            Self::Local(target) => return target.run_offline(step).await,
            Self::Remote(address, tls) => (address, tls),
        };
        let request = RestoreRequest { step };
        let mut outage_start = None;
        loop {
            match grpc::restore(tls, address, request.clone()).await {
                Err(ConnectError::NoConnection { .. })
                    if outage_start.get_or_insert_with(Instant::now).elapsed() < OUTAGE_MAX =>
                {
                    sleep(RETRY_INTERVAL).await;
                }
                Err(ConnectError::Rejected { reason, .. }) => bail!("{address}: {reason}"),
                result => return result.with_context(|| format!("node {address}")),
            }
        }
    }
}

/// Whether a directory is missing or contains at most `lost+found`.
fn is_empty(directory: &Path) -> io::Result<bool> {
    match fs::read_dir(directory) {
        Ok(mut entries) => {
            Ok(entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")))
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(true),
        Err(error) => Err(error),
    }
}

/// Returns the new cluster's restore history, oldest first.
fn restore_history(config: &Config, manifest: &BackupManifest, id: u64) -> Vec<RestoreInfo> {
    let now_ms = system_wall_clock()();
    // A backup time in the future indicates a wrong clock. In that case, have clients resend every
    // message that is still within the dedup window.
    let backup_ms = match manifest.time_ms {
        time_ms if time_ms <= now_ms => time_ms,
        _ => now_ms.saturating_sub(config.queue.dedup_window_ms),
    };
    let mut history = manifest.restores.clone();
    history.push(RestoreInfo {
        id,
        backup_ms,
        restored_ms: now_ms,
    });
    history.split_off(history.len().saturating_sub(RESTORES_MAX))
}
