//! Bootstraps a cluster exactly once, and discovers the cluster that a node belongs to.
//!
//! A node's identity is a random id, generated with its data directory. A cluster is created once
//! the node at *every* address in `cluster.initial_nodes` has reported that it has no cluster on
//! disk and that its settings match. The node at the first address then writes the plan, which
//! holds everything decided at creation, and the other nodes copy it. While any node is
//! unresponsive, all nodes wait, stay unready and report which node they are waiting for.
//!
//! A node that already belongs to a cluster is never ignored, so a second cluster cannot be created
//! while the disk of any bootstrap node survives. If none of those disks survive, or all bootstrap
//! nodes have been replaced, the nodes of the existing cluster still introduce themselves at the
//! bootstrap addresses ([`peer_address_tracking`]). Empty bootstrap nodes therefore listen for a
//! while first, and join the cluster of any member that contacts them.
//!
//! A node that is unknown to the cluster joins as a new member. This happens if its address is not
//! in `cluster.initial_nodes` or its disk was wiped. The node that receives its introduction
//! requests admission from the meta shard (`controller/join_requests.rs`). A node that lost only
//! its store (see `rebuild`) rejoins its old cluster and never creates a new one. Neither does a
//! node that waits for a [restore](mod@super::restore), except from that restore's plan.

mod decision;
mod foreign_nodes;
mod peer_address_tracking;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use decision::{Decision, JoinInfo};
use foreign_nodes::ForeignNodes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use roost_base::auth::{AdminToken, SECRET_BYTES};
use roost_base::ids::{NodeId, ReplicaId};
use roost_base::versions::PEER_WIRE_VERSION;
use roost_cluster::context::{NodeContext, Placement};
use roost_cluster::peer::grpc::ConnectError;
use roost_cluster::peer::server::AdmissionPolicy;
use roost_cluster::peer::{Instances, Timeouts, grpc};
use roost_cluster::rocks::disk_step_hooks;
use roost_cluster::tls::peer_mtls::ClusterTls;
use roost_proto::peer::{Introduction, RestoreRequest, RestoreResponse};
use roost_proto::storage::{BootstrapPlan, ClusterState, IdentityFile, NodeRecord, SyncCount};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, value};
use roost_state::{placement, storage};
use tokio::sync::watch;
use tokio::time::Instant;

use super::restore::{Target, with_token};
use super::{admin_secret_files, identity, replica_records};

/// Interval between rounds of introductions.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// Time that empty bootstrap nodes listen for an existing cluster before creating one. The nodes of
/// an existing cluster make contact within a few seconds; see [`peer_address_tracking`]. Skipped on
/// loopback, where `roost dev` runs all nodes.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(5);
/// Number of rounds between log lines while waiting.
const ROUNDS_PER_LOG_LINE: u32 = 25;

const RESTORE_REASON: &str = "waiting for `roost restore` to finish. To create an empty cluster \
     instead, empty the data directories and unset cluster.restore";

/// This node's on-disk cluster metadata and its side of the introduction protocol.
pub(crate) struct Bootstrap {
    pub(crate) context: Arc<NodeContext>,
    /// TLS configuration for peer connections.
    pub(crate) trust: ClusterTls,
    /// Contents of the identity file, if the node has ever belonged to a cluster.
    identity_file: Option<IdentityFile>,
    plan: watch::Sender<Option<BootstrapPlan>>,
    admin_token: Mutex<Option<AdminToken>>,
    /// Addresses announced by other cluster members since this process started, at most one per
    /// node.
    announced_addresses: Mutex<BTreeMap<NodeId, String>>,
    /// Address of the last node that introduced itself with a newer cluster state than this node's.
    /// It is set even if this node does not belong to a cluster yet.
    newer_peer: Mutex<Option<String>>,
    foreign_nodes: Mutex<ForeignNodes>,
    restore_target: Arc<Target>,
}

impl Bootstrap {
    /// Loads the cluster metadata from disk. `identity_file` is the contents of the identity file.
    ///
    /// # Errors
    /// Fails if the disk cannot be read or written, or if its format is unknown.
    pub(crate) fn load(
        context: Arc<NodeContext>,
        identity_file: Option<IdentityFile>,
    ) -> anyhow::Result<Arc<Self>> {
        let data_dir = &context.config.data_dir;
        let plan: Option<BootstrapPlan> = value::get(&*context.store, &Key::Plan)?;
        if let Some(identity_file) = &identity_file {
            let is_other_cluster = plan
                .as_ref()
                .is_some_and(|plan| plan.cluster_id != identity_file.cluster_id);
            if identity_file.node != context.node_id.to_string() || is_other_cluster {
                bail!(
                    "the identity file in {} belongs to node {} of cluster {}, but the store \
                     next to it does not; use an identity file and a store from the same node",
                    data_dir.display(),
                    identity_file.node,
                    identity_file.cluster_id
                );
            }
        }
        let path = admin_secret_files::path(data_dir);
        let admin_token = match plan {
            Some(_) => {
                Some(AdminToken::read(&path).context("failed to read the cluster's admin token")?)
            }
            None => None,
        };
        let identity_file = match &plan {
            Some(plan) => {
                load_placement(&context, plan)?;
                let cluster = context.placement();
                Some(identity::update_file(
                    data_dir,
                    context.node_id,
                    &cluster,
                    identity_file,
                )?)
            }
            None => identity_file,
        };
        if identity_file.is_some() {
            Target::stop_waiting_in(data_dir)?;
        } else if context.config.cluster.restore {
            Target::wait_in(data_dir)?;
        }
        // Record the sync count that each node had at its last start, as most recently reported by
        // the meta shard.
        for (id, node) in context.placement().nodes() {
            if let Some(sync_count) = node.sync_count {
                context.sync_counts.record(*id, sync_count);
            }
        }
        Ok(Arc::new(Self {
            trust: ClusterTls::issue(&context.config.cluster.tokens, context.node_id)?,
            restore_target: Arc::new(Target::new(
                &context.config,
                context.record.clone(),
                Arc::clone(&context.store),
                Arc::clone(&context.blobs),
            )),
            context,
            identity_file,
            plan: watch::Sender::new(plan),
            admin_token: Mutex::new(admin_token),
            announced_addresses: Mutex::default(),
            newer_peer: Mutex::default(),
            foreign_nodes: Mutex::default(),
        }))
    }

    /// Returns the id of this node's cluster, or an empty string if there is none. The id is known
    /// even while the node has no plan.
    fn cluster_id(&self) -> String {
        let plan = self.plan.borrow();
        let from_plan = plan.as_ref().map(|plan| &plan.cluster_id);
        let id = from_plan.or(self
            .identity_file
            .as_ref()
            .map(|identity_file| &identity_file.cluster_id));
        id.cloned().unwrap_or_default()
    }

    /// Whether `node` is a cluster member according to the latest known state, which is the
    /// bootstrap plan until the meta shard provides a newer one.
    fn is_member(&self, node: NodeId) -> bool {
        let placement = self.context.placement();
        placement.nodes().contains_key(&node) && !placement.has_left(node)
    }

    fn check_sync_count(&self, id: NodeId, requester: &NodeRecord) -> Option<SyncCount> {
        if let Err(reason) = self.context.sync_counts.check(id, requester.sync_count?) {
            tracing::error!(node = %id, reason, "rejected a peer");
        }
        Some(self.context.sync_counts.last_known(id))
    }

    fn latest_cluster_state(&self) -> Option<ClusterState> {
        let plan = self.plan.borrow().clone()?;
        let state = load_cluster_state(&self.context, &plan);
        let state =
            state.inspect_err(|error| tracing::error!(%error, "failed to read the cluster state"));
        state.ok()
    }

    fn record_address(&self, id: NodeId, address: String) {
        if id != self.context.node_id {
            self.announced_addresses.lock().insert(id, address);
        }
    }

    /// Warns if the node at `address` belongs to another cluster. `cluster_id` is empty for a node
    /// without a cluster, and `None` for one that rejects this cluster's tokens.
    fn warn_if_foreign(&self, address: &str, cluster_id: Option<&str>) {
        let own_cluster_id = self.cluster_id();
        if own_cluster_id.is_empty()
            || cluster_id.is_some_and(|id| id.is_empty() || id == own_cluster_id)
        {
            return;
        }
        let is_new = self.foreign_nodes.lock().record(address, cluster_id);
        if is_new && let Some(warning) = self.update_foreign_warning() {
            tracing::warn!("{warning}");
        }
    }

    /// Updates and returns the warning about other clusters that `roost status` shows.
    fn update_foreign_warning(&self) -> Option<String> {
        let warning = self.foreign_nodes.lock().warning();
        self.context
            .health
            .set_problem(roost_base::problems::Code::OtherCluster, warning.clone());
        warning
    }

    /// Waits until this node belongs to a cluster, and returns the cluster's bootstrap plan.
    ///
    /// # Errors
    /// Fails on irreconcilable settings, a copied data directory, or data from another cluster.
    pub(crate) async fn wait_for_cluster(&self) -> anyhow::Result<BootstrapPlan> {
        let mut rounds = 0u32;
        let started_at = Instant::now();
        loop {
            if let Some(plan) = &*self.plan.borrow() {
                return Ok(plan.clone());
            }
            let newer_peer = self.newer_peer.lock().clone();
            let peer_addresses: BTreeSet<String> =
                self.initial_nodes().into_iter().chain(newer_peer).collect();
            let responses = self.send_introductions(peer_addresses).await;
            let local = self.introduction();
            let decision = match decision::decide(&local, responses)? {
                Decision::Join(info)
                    if local.is_waiting_for_restore && info.plan.restores.is_empty() =>
                {
                    Decision::Wait(RESTORE_REASON.to_owned())
                }
                decision @ (Decision::Join(_) | Decision::WaitToJoin(_)) => decision,
                _ if local.is_waiting_for_restore => match self.restore_target.finished_plan()? {
                    Some(plan) => Decision::CreateRestored(Box::new(plan)),
                    None => Decision::Wait(RESTORE_REASON.to_owned()),
                },
                Decision::Create(nodes) => {
                    match self.reason_to_defer_creation(started_at.elapsed()) {
                        Some(reason) => Decision::Wait(reason),
                        None => Decision::Create(nodes),
                    }
                }
                decision => decision,
            };
            match decision {
                Decision::Join(join_info) => {
                    let JoinInfo {
                        plan,
                        cluster,
                        token,
                    } = *join_info;
                    tracing::info!(cluster = plan.cluster_id, "joining the cluster");
                    let _guard = self.restore_target.lock().await;
                    self.adopt(plan, Some(cluster), token)?;
                }
                Decision::CreateRestored(plan) => {
                    let token =
                        admin_secret_files::load_or_generate(&self.context.config.data_dir)?;
                    tracing::info!(cluster = plan.cluster_id, "creating the restored cluster");
                    let _guard = self.restore_target.lock().await;
                    self.adopt(with_token(*plan, &token), None, token)?;
                }
                Decision::Create(nodes) => {
                    let token =
                        admin_secret_files::load_or_generate(&self.context.config.data_dir)?;
                    let plan = self.new_plan(nodes, &token)?;
                    tracing::info!(
                        cluster = plan.cluster_id,
                        nodes = plan.nodes.len(),
                        "creating the cluster"
                    );
                    self.adopt(plan, None, token)?;
                }
                Decision::Wait(reason) | Decision::WaitToJoin(reason) => {
                    if rounds.is_multiple_of(ROUNDS_PER_LOG_LINE) {
                        tracing::info!(reason, "the node is waiting for its cluster");
                    }
                    self.context.health.set_waiting(reason);
                    rounds = rounds.wrapping_add(1);
                    tokio::time::sleep(ROUND_INTERVAL).await;
                }
            }
        }
    }

    /// Returns the reason, if any, not to create a cluster yet even though all bootstrap nodes are
    /// empty.
    fn reason_to_defer_creation(&self, elapsed: Duration) -> Option<String> {
        if let Some(newer_peer) = &*self.newer_peer.lock() {
            return Some(format!(
                "not creating a cluster, because the node at {newer_peer} already belongs to one \
                 and has contacted this node; will join that cluster as soon as it responds"
            ));
        }
        let is_local = self.context.config.listen.peer.ip().is_loopback();
        // Introductions take longer on a slow network.
        let window = DISCOVERY_WINDOW.max(self.context.config.raft.scale(DISCOVERY_WINDOW / 2));
        (!is_local && elapsed < window)
            .then(|| "listening for an existing cluster before creating a new one".to_owned())
    }

    fn introduction(&self) -> Introduction {
        let config = &self.context.config;
        Introduction {
            node: Some(self.context.record.clone()),
            instance: self.context.sync_counts.at_open().instance,
            shards: config.cluster.shards,
            replication_factor: config.cluster.replication_factor,
            initial_nodes: self.initial_nodes(),
            plan: None,
            admin_token: String::new(),
            wire_version: PEER_WIRE_VERSION,
            cluster_id: self.cluster_id(),
            cluster_epoch: self.context.placement().epoch,
            is_waiting_for_restore: Target::is_waiting_in(&config.data_dir),
            ..Introduction::default()
        }
    }

    /// Returns the addresses in `cluster.initial_nodes`, sorted.
    fn initial_nodes(&self) -> Vec<String> {
        let mut addresses = self.context.config.bootstrap_nodes();
        addresses.sort();
        addresses
    }

    /// Introduces this node at each address. One that does not respond delays the result until
    /// its timeout.
    async fn send_introductions(
        &self,
        addresses: impl IntoIterator<Item = String>,
    ) -> Vec<(String, Result<Introduction, ConnectError>)> {
        let timeouts = Timeouts::new(&self.context.config.raft);
        let requests = addresses.into_iter().map(|address| async move {
            let tls = &self.trust.client;
            let response = grpc::introduce(tls, &address, timeouts, self.introduction()).await;
            (address, response)
        });
        futures::future::join_all(requests).await
    }

    fn new_plan(
        &self,
        nodes: Vec<NodeRecord>,
        token: &AdminToken,
    ) -> anyhow::Result<BootstrapPlan> {
        let (shards, replication_factor) = self.context.config.cluster.bootstrap_params();
        let plan = placement::plan(
            uuid::Uuid::from_bytes(rand::random()).to_string(),
            nodes,
            shards,
            replication_factor,
            token.hash().as_bytes().to_vec().into(),
        )?;
        let secret = rand::random::<[u8; SECRET_BYTES]>().to_vec().into();
        Ok(BootstrapPlan { secret, ..plan })
    }

    /// Makes the plan and this node's initial replicas durable before any other node learns of
    /// them. A node that previously belonged to a cluster has lost its initial replicas, so it does
    /// not open them. `cluster` is the current state if the cluster already exists.
    pub(super) fn adopt(
        &self,
        plan: BootstrapPlan,
        cluster: Option<ClusterState>,
        token: AdminToken,
    ) -> anyhow::Result<()> {
        let store = &self.context.store;
        let data_dir = &self.context.config.data_dir;
        let path = admin_secret_files::path(data_dir);
        if !path.exists() {
            token.write_new_file(&path)?;
        } else if self.identity_file.is_none() && AdminToken::read(&path)?.hash() != token.hash() {
            // The check is skipped for a node that lost only its store: it may have missed a token
            // rotation, and catches up later.
            bail!(
                "{} holds the token of another cluster; remove it if that cluster no longer exists",
                path.display()
            );
        }
        let is_new_node = self.identity_file.is_none();
        if is_new_node {
            self.restore_target.prepare_to_join(&plan)?;
        }
        let mut batch = plan_batch(&plan, &self.context.record.id, is_new_node);
        if let Some(cluster) = cluster.filter(|cluster| cluster.epoch > 0) {
            batch.put_row(&Key::ClusterCache, &cluster);
        }
        store.write(batch)?;
        disk_step_hooks::reached("the plan is written");
        store.sync()?;
        disk_step_hooks::reached("the plan is durable");
        load_placement(&self.context, &plan)?;
        if self.identity_file.is_none() {
            identity::update_file(
                data_dir,
                self.context.node_id,
                &self.context.placement(),
                None,
            )?;
        }
        Target::stop_waiting_in(data_dir)?;
        *self.admin_token.lock() = Some(token);
        self.plan.send_replace(Some(plan));
        Ok(())
    }
}

/// Returns the rows that record a node's cluster and, for a new node, its initial replicas.
pub(super) fn plan_batch(plan: &BootstrapPlan, node: &str, is_new_node: bool) -> Batch {
    let mut batch = Batch::default();
    for shard in plan.placement.iter().filter(|_| is_new_node) {
        for replica in shard.replicas.iter().filter(|it| it.node == node) {
            let row = replica_records::active(shard.shard, replica.replica);
            batch.put_row(&Key::Replica(ReplicaId(replica.replica)), &row);
        }
    }
    batch.put_row(&Key::Plan, plan);
    batch
}

/// Publishes the latest cluster state on disk, provided that this binary and its settings are
/// compatible with it.
fn load_placement(context: &NodeContext, plan: &BootstrapPlan) -> anyhow::Result<()> {
    let placement = Placement::from_state(&load_cluster_state(context, plan)?)?;
    let result = context.check_feature_level(placement.active_level);
    result.map_err(anyhow::Error::msg)?;
    context
        .config
        .cluster
        .check_immutable(placement.shards, placement.replication_factor)?;
    context.placements.send_replace(Arc::new(placement));
    Ok(())
}

/// Returns the latest cluster state on disk, which is initially derived from the bootstrap plan.
fn load_cluster_state(
    context: &NodeContext,
    plan: &BootstrapPlan,
) -> Result<ClusterState, storage::Error> {
    let cached: Option<ClusterState> = value::get(&*context.store, &Key::ClusterCache)?;
    Ok(cached.unwrap_or_else(|| placement::initial_state(plan)))
}

impl AdmissionPolicy for Bootstrap {
    fn admit(&self, cluster_id: &str, node: NodeId) -> Result<(), String> {
        let plan = self.plan.borrow();
        let Some(plan) = &*plan else {
            return Err("this node does not belong to a cluster yet".to_owned());
        };
        if plan.cluster_id != cluster_id {
            return Err(format!(
                "this node belongs to another cluster ({})",
                plan.cluster_id
            ));
        }
        if self.context.placement().has_left(node) {
            return Err("that node has left the cluster and cannot rejoin".to_owned());
        }
        if self.is_member(node) {
            Ok(())
        } else {
            Err("that node is not a member of the cluster".to_owned())
        }
    }

    fn check_stores(
        &self,
        node: NodeId,
        peer_count_at_open: SyncCount,
        last_known_own_count: SyncCount,
    ) -> Result<(), String> {
        let sync_counts = &self.context.sync_counts;
        sync_counts.check(node, peer_count_at_open)?;
        sync_counts
            .check_own(last_known_own_count)
            .map_err(|error| error.to_string())?;
        sync_counts.record(node, peer_count_at_open);
        Ok(())
    }

    fn instances(&self) -> &Instances {
        &self.context.sync_counts.instances
    }

    fn restore(&self, request: RestoreRequest) -> BoxFuture<'_, Result<RestoreResponse, String>> {
        Box::pin(async {
            let result = self.restore_target.run(request.step).await;
            result.map_err(|error| format!("{error:#}"))
        })
    }

    fn introduce(&self, node: NodeId, requester: Introduction) -> BoxFuture<'_, Introduction> {
        Box::pin(self.handle_introduction(node, requester))
    }
}

impl Bootstrap {
    /// Responds to an introduction. Only cluster members receive the admin token.
    async fn handle_introduction(&self, node: NodeId, requester: Introduction) -> Introduction {
        let requester_settings = decision::immutable_settings(&requester);
        let mut introduction = self.introduction();
        introduction.plan = self.plan.borrow().clone();
        if let Some(plan) = &introduction.plan {
            // A joining node checks its settings against the current shard count.
            introduction.shards = plan.shards.max(self.context.placement().shards);
        }
        let record = requester.node.unwrap_or_default();
        self.warn_if_foreign(&record.peer_address, Some(&requester.cluster_id));
        let own_cluster_id = &introduction.cluster_id;
        let is_compatible = own_cluster_id.is_empty() || *own_cluster_id == requester.cluster_id;
        if is_compatible && requester.cluster_epoch > introduction.cluster_epoch {
            *self.newer_peer.lock() = Some(record.peer_address.clone());
        }
        if self.is_member(node) {
            let is_duplicate = self.instances().is_duplicate(node, requester.instance);
            introduction.is_duplicate = is_duplicate.await;
            if !introduction.is_duplicate {
                introduction.known_sync_count = self.check_sync_count(node, &record);
                self.record_address(node, record.peer_address);
                introduction.new_addresses = self.new_addresses();
            }
            if let Some(token) = &*self.admin_token.lock() {
                let rotated_token = self.context.placement().admin_token.clone();
                let token = rotated_token.as_ref().unwrap_or(token);
                introduction.admin_token = token.reveal();
                let is_older = requester.cluster_epoch == 0
                    || requester.cluster_epoch < introduction.cluster_epoch;
                introduction.cluster = is_older.then(|| self.latest_cluster_state()).flatten();
            }
        } else if self.context.placement().has_left(node) {
            introduction.has_left = true;
        } else if introduction.plan.is_some() && requester.cluster_id.is_empty() {
            // A node with different settings exits when it reads the plan, so it must not become a
            // member.
            let placement = self.context.placement();
            if requester_settings
                .check_immutable(introduction.shards, placement.replication_factor)
                .is_ok()
            {
                introduction.join_blocked_reason = self.context.join_requests.submit(node, record);
            }
        }
        introduction
    }
}
