//! Creates a cluster, once, and finds the cluster that a node belongs to.
//!
//! A node's identity is a random id, made with its data directory. A cluster is created when *every* address of
//! `cluster.initial_nodes` has answered that its disk has no cluster and that its settings are the same. Then the node
//! at the first address writes the plan, which holds everything that is decided at creation, and the other nodes copy
//! it. While one node is silent, all wait, are not ready, and name the silent node.
//!
//! A node that already knows a cluster is never ignored, so no second cluster can be created while any founding disk
//! survives. If none does, or other nodes have replaced all founders, the nodes of that cluster still introduce themselves at
//! the founding addresses ([`addresses`]). So empty founders listen for a while first, and a founder that such a node has
//! called joins its cluster.
//!
//! A node that its cluster does not know joins it: its address is not in `cluster.initial_nodes`, or its disk was wiped. The
//! node that it introduces itself to asks the meta shard to admit it (`controller/join_requests.rs`). A node that lost only its
//! store (see `rebuild`) asks for its old cluster again, and never creates one.

mod addresses;
mod foreign_nodes;
mod round;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use foreign_nodes::ForeignNodes;
use parking_lot::Mutex;
use roost_base::auth::{AdminToken, SECRET_BYTES};
use roost_base::types::{NodeId, ReplicaId};
use roost_base::versions::PEER_WIRE_VERSION;
use roost_cluster::context::{NodeContext, Placement};
use roost_cluster::peer::grpc;
use roost_cluster::peer::grpc::ConnectError;
use roost_cluster::peer::server::AdmissionPolicy;
use roost_cluster::rocks::crash_points;
use roost_cluster::tls::cluster::ClusterTls;
use roost_proto::peer::Introduction;
use roost_proto::storage::{ClusterState, IdentityFile, NodeRecord, Plan, SyncCount};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, value};
use roost_state::{placement, storage};
use round::{Decision, JoinInfo};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{admin_token, identity, local_replicas};

/// Interval between two rounds of introductions.
const ROUND_INTERVAL: Duration = Duration::from_millis(200);
/// How long one address may take to answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long empty founders listen for the nodes of an existing cluster before they create one. Those nodes call within a few
/// seconds, see [`addresses`]. Not needed on loopback, where `roost dev` runs all nodes.
const DISCOVERY_WINDOW: Duration = Duration::from_secs(5);
/// Number of rounds between two log lines about the wait.
const ROUNDS_PER_LOG_LINE: u32 = 25;

/// The cluster data on this node's disk, and the introductions that this node gives.
pub(crate) struct Bootstrap {
    pub(crate) context: Arc<NodeContext>,
    /// This node's settings for TLS with other nodes.
    pub(crate) trust: ClusterTls,
    /// The identity from the file beside the store, if the node has belonged to a cluster.
    identity_file: Option<IdentityFile>,
    plan: watch::Sender<Option<Plan>>,
    admin_token: Mutex<Option<AdminToken>>,
    /// The addresses that other nodes of this cluster have announced since this process started; at most one per node.
    announced_addresses: Mutex<BTreeMap<NodeId, String>>,
    /// The address of the last node that introduced itself and knows a newer state of the cluster than this one, which may belong
    /// to no cluster yet.
    newer_peer: Mutex<Option<String>>,
    foreign: Mutex<ForeignNodes>,
}

impl Bootstrap {
    /// Reads the cluster's data from the disk. `kept` is the node's identity from the file beside the store.
    ///
    /// # Errors
    /// A disk that cannot be read or written, or whose format is unknown.
    pub(crate) fn load(
        context: Arc<NodeContext>,
        identity_file: Option<IdentityFile>,
    ) -> anyhow::Result<Arc<Self>> {
        let data_dir = &context.config.data_dir;
        let plan: Option<Plan> = value::get(&*context.store, &Key::Plan)?;
        if let Some(identity_file) = &identity_file {
            let other_cluster = plan
                .as_ref()
                .is_some_and(|plan| plan.cluster_id != identity_file.cluster_id);
            if identity_file.node != context.node_id.to_string() || other_cluster {
                bail!(
                    "the file identity in {} is of node {} of cluster {}, but the store beside it is not; put \
                     the matching file and store together",
                    data_dir.display(),
                    identity_file.node,
                    identity_file.cluster_id
                );
            }
        }
        let path = admin_token::path(data_dir);
        let admin_token = match plan {
            Some(_) => {
                Some(AdminToken::read(&path).context("the admin token of this node's cluster")?)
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
        // The sync counts that the other nodes had at their last start, as last received from the meta shard.
        for (id, node) in context.placement().nodes() {
            if let Some(sync_count) = node.sync_count {
                context.sync_counts.record(*id, sync_count);
            }
        }
        Ok(Arc::new(Self {
            trust: ClusterTls::issue(&context.config.cluster.tokens, context.node_id)?,
            context,
            identity_file,
            plan: watch::Sender::new(plan),
            admin_token: Mutex::new(admin_token),
            announced_addresses: Mutex::default(),
            newer_peer: Mutex::default(),
            foreign: Mutex::default(),
        }))
    }

    /// The id of the cluster that this node belongs to; empty if there is none. It is known even while the node has no plan.
    fn cluster_id(&self) -> String {
        let plan = self.plan.borrow();
        let from_plan = plan.as_ref().map(|plan| &plan.cluster_id);
        let id = from_plan.or(self
            .identity_file
            .as_ref()
            .map(|identity_file| &identity_file.cluster_id));
        id.cloned().unwrap_or_default()
    }

    /// Whether a node belongs to the cluster, by the newest state that this node knows. That is the founding plan until the
    /// meta shard has another one.
    fn is_member(&self, node: NodeId) -> bool {
        let placement = self.context.placement();
        placement.nodes().contains_key(&node) && !placement.has_left(node)
    }

    fn check_sync_count(&self, id: NodeId, requester: &NodeRecord) -> Option<SyncCount> {
        if let Err(reason) = self.context.sync_counts.check(id, requester.sync_count?) {
            tracing::error!(node = %id, reason, "a node is rejected");
        }
        Some(self.context.sync_counts.last_known(id))
    }

    fn latest_cluster_state(&self) -> Option<ClusterState> {
        let plan = self.plan.borrow().clone()?;
        let state = load_cluster_state(&self.context, &plan);
        let state =
            state.inspect_err(|error| tracing::error!(%error, "cannot read the cluster's state"));
        state.ok()
    }

    fn record_address(&self, id: NodeId, address: String) {
        if id != self.context.node_id {
            self.announced_addresses.lock().insert(id, address);
        }
    }

    /// Warns if the node at `address` belongs to another cluster. `cluster_id` is empty for a node
    /// without a cluster, and `None` for one that rejects this cluster's tokens.
    fn check_foreign(&self, address: &str, cluster_id: Option<&str>) {
        let own_cluster_id = self.cluster_id();
        if own_cluster_id.is_empty()
            || cluster_id.is_some_and(|id| id.is_empty() || id == own_cluster_id)
        {
            return;
        }
        let is_new = self.foreign.lock().record(address, cluster_id);
        if is_new && let Some(warning) = self.report_foreign() {
            tracing::warn!("{warning}");
        }
    }

    /// Updates the warning about other clusters in `roost status`, and returns it.
    fn report_foreign(&self) -> Option<String> {
        let warning = self.foreign.lock().warning();
        self.context
            .health
            .set_warning("other cluster", warning.clone());
        warning
    }

    /// Waits until this node belongs to a cluster. Returns the plan that the cluster was created with.
    ///
    /// # Errors
    /// Settings that can never match, a copied data directory, data of another cluster.
    pub(crate) async fn wait_for_cluster(&self) -> anyhow::Result<Plan> {
        let (mut rounds, started) = (0u32, Instant::now());
        loop {
            if let Some(plan) = &*self.plan.borrow() {
                return Ok(plan.clone());
            }
            let newer_peer = self.newer_peer.lock().clone();
            let contacts: BTreeSet<String> =
                self.initial_nodes().into_iter().chain(newer_peer).collect();
            let responses = self.send_introductions(contacts, RESPONSE_TIMEOUT).await;
            let round = match round::decide(&self.introduction(), responses)? {
                Decision::Create(nodes) => match self.reason_to_defer_creation(started.elapsed()) {
                    Some(reason) => Decision::Wait(reason),
                    None => Decision::Create(nodes),
                },
                round => round,
            };
            match round {
                Decision::Join(joined) => {
                    let JoinInfo {
                        plan,
                        cluster,
                        token,
                    } = *joined;
                    tracing::info!(cluster = plan.cluster_id, "the node joins its cluster");
                    self.adopt(plan, Some(cluster), token)?;
                }
                Decision::Create(nodes) => {
                    let token = self.load_or_generate_admin_token()?;
                    let plan = self.new_plan(nodes, &token)?;
                    tracing::info!(
                        cluster = plan.cluster_id,
                        nodes = plan.nodes.len(),
                        "the node creates the cluster"
                    );
                    self.adopt(plan, None, token)?;
                }
                Decision::Wait(reason) => {
                    if rounds.is_multiple_of(ROUNDS_PER_LOG_LINE) {
                        tracing::info!(reason, "the node waits for its cluster");
                    }
                    self.context.health.set_waiting(reason);
                    rounds = rounds.wrapping_add(1);
                    tokio::time::sleep(ROUND_INTERVAL).await;
                }
            }
        }
    }

    /// Why no cluster may be created yet, although all founders are empty.
    fn reason_to_defer_creation(&self, elapsed: Duration) -> Option<String> {
        if let Some(newer_peer) = &*self.newer_peer.lock() {
            return Some(format!(
                "the node at {newer_peer} belongs to a cluster and looks for this one, so no other cluster is created; this node joins \
                 that cluster when the other one answers"
            ));
        }
        let is_local = self.context.config.listen.peer.ip().is_loopback();
        (!is_local && elapsed < DISCOVERY_WINDOW)
            .then(|| "the node listens whether a cluster knows it already".to_owned())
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
            epoch: self.context.placement().epoch,
            ..Introduction::default()
        }
    }

    /// The addresses of `cluster.initial_nodes`, sorted.
    fn initial_nodes(&self) -> Vec<String> {
        let mut addresses = self.context.config.bootstrap_nodes();
        addresses.sort();
        addresses
    }

    /// Introduces this node at each address. An answer may take as long as `limit`.
    async fn send_introductions(
        &self,
        addresses: impl IntoIterator<Item = String>,
        timeout: Duration,
    ) -> Vec<(String, Result<Introduction, ConnectError>)> {
        let requests = addresses.into_iter().map(|address| async move {
            let tls = &self.trust.client;
            let response = grpc::introduce(tls, &address, timeout, self.introduction()).await;
            (address, response)
        });
        futures::future::join_all(requests).await
    }

    /// Draws the admin token of a new cluster. If a crash came after the token was written and before the plan was, the
    /// file holds a token that no cluster uses yet, and that token is taken.
    fn load_or_generate_admin_token(&self) -> anyhow::Result<AdminToken> {
        let path = admin_token::path(&self.context.config.data_dir);
        if path.exists() {
            Ok(AdminToken::read(&path)?)
        } else {
            Ok(AdminToken::from_random(rand::random()))
        }
    }

    fn new_plan(&self, nodes: Vec<NodeRecord>, token: &AdminToken) -> anyhow::Result<Plan> {
        let (shards, replication_factor) = self.context.config.cluster.bootstrap_params();
        let plan = placement::plan(
            uuid::Uuid::from_bytes(rand::random()).to_string(),
            nodes,
            shards,
            replication_factor,
            token.hash().as_bytes().to_vec().into(),
        )?;
        let secret = rand::random::<[u8; SECRET_BYTES]>().to_vec().into();
        Ok(Plan { secret, ..plan })
    }

    /// Makes the plan and this node's founding replicas durable before any other node hears of them. A node that
    /// belonged to a cluster before has lost its founding replicas, and opens none. `cluster` is the state of a cluster that
    /// exists already.
    pub(super) fn adopt(
        &self,
        plan: Plan,
        cluster: Option<ClusterState>,
        token: AdminToken,
    ) -> anyhow::Result<()> {
        let (store, data_dir) = (&self.context.store, &self.context.config.data_dir);
        let path = admin_token::path(data_dir);
        if !path.exists() {
            token.write_new(&path)?;
        } else if self.identity_file.is_none() && AdminToken::read(&path)?.hash() != token.hash() {
            // A node that has lost only its store may have missed a change of the token, and learns of it later.
            bail!(
                "{} is of another cluster; remove it if that cluster no longer exists",
                path.display()
            );
        }
        let mut batch = Batch::default();
        let me = self.context.node_id.to_string();
        let initial_shards: &[_] = match self.identity_file {
            None => &plan.placement,
            Some(_) => &[],
        };
        for shard in initial_shards {
            for replica in shard.replicas.iter().filter(|replica| replica.node == me) {
                let row = local_replicas::active(shard.shard, replica.replica);
                batch.put_row(&Key::Replica(ReplicaId(replica.replica)), &row);
            }
        }
        batch.put_row(&Key::Plan, &plan);
        if let Some(cluster) = cluster.filter(|cluster| cluster.epoch > 0) {
            batch.put_row(&Key::ClusterCache, &cluster);
        }
        store.write(batch)?;
        crash_points::passed("the plan is written");
        store.sync()?;
        crash_points::passed("the plan is durable");
        load_placement(&self.context, &plan)?;
        if self.identity_file.is_none() {
            identity::update_file(
                data_dir,
                self.context.node_id,
                &self.context.placement(),
                None,
            )?;
        }
        *self.admin_token.lock() = Some(token);
        self.plan.send_replace(Some(plan));
        Ok(())
    }
}

/// Takes over the newest state of the cluster that is on this node's disk, if this program and its settings fit it.
fn load_placement(context: &NodeContext, plan: &Plan) -> anyhow::Result<()> {
    let placement = Placement::from_state(&load_cluster_state(context, plan)?)?;
    let result = context.check_level(placement.active_level);
    result.map_err(anyhow::Error::msg)?;
    context
        .config
        .cluster
        .check_immutable(placement.shards, placement.replication_factor)?;
    context.placements.send_replace(Arc::new(placement));
    Ok(())
}

/// The newest state of the cluster that is on this node's disk; at first, that of the founding plan.
fn load_cluster_state(context: &NodeContext, plan: &Plan) -> Result<ClusterState, storage::Error> {
    let cached: Option<ClusterState> = value::get(&*context.store, &Key::ClusterCache)?;
    Ok(cached.unwrap_or_else(|| placement::initial_state(plan)))
}

impl AdmissionPolicy for Bootstrap {
    fn admit(&self, cluster_id: &str, node: NodeId) -> Result<(), String> {
        let plan = self.plan.borrow();
        let Some(plan) = &*plan else {
            return Err("this node belongs to no cluster yet".to_owned());
        };
        if plan.cluster_id != cluster_id {
            return Err(format!(
                "this node belongs to another cluster, {}",
                plan.cluster_id
            ));
        }
        if self.context.placement().has_left(node) {
            return Err("that node has left the cluster and is never admitted again".to_owned());
        }
        if self.is_member(node) {
            Ok(())
        } else {
            Err("the cluster does not know that node".to_owned())
        }
    }

    fn check_stores(
        &self,
        node: NodeId,
        opened: SyncCount,
        remembered: SyncCount,
    ) -> Result<(), String> {
        let sync_counts = &self.context.sync_counts;
        sync_counts.check(node, opened)?;
        sync_counts
            .check_own(remembered)
            .map_err(|error| error.to_string())?;
        sync_counts.record(node, opened);
        Ok(())
    }

    /// Only a node of the cluster gets the admin token.
    fn introduce(&self, node: NodeId, requester: Introduction) -> Introduction {
        let requester_settings = round::fixed_settings(&requester);
        let mut introduction = self.introduction();
        introduction.plan = self.plan.borrow().clone();
        let record = requester.node.unwrap_or_default();
        self.check_foreign(&record.peer_address, Some(&requester.cluster_id));
        let own_cluster_id = &introduction.cluster_id;
        let is_compatible = own_cluster_id.is_empty() || *own_cluster_id == requester.cluster_id;
        if is_compatible && requester.epoch > introduction.epoch {
            *self.newer_peer.lock() = Some(record.peer_address.clone());
        }
        if self.is_member(node) {
            introduction.known_sync_count = self.check_sync_count(node, &record);
            self.record_address(node, record.peer_address);
            if let Some(token) = &*self.admin_token.lock() {
                let rotated = self.context.placement().admin_token.clone();
                let token = rotated.as_ref().unwrap_or(token);
                introduction.admin_token = token.reveal();
                let is_older = requester.epoch == 0 || requester.epoch < introduction.epoch;
                introduction.cluster = is_older.then(|| self.latest_cluster_state()).flatten();
            }
        } else if self.context.placement().has_left(node) {
            introduction.has_left = true;
        } else if introduction.plan.is_some() && requester.cluster_id.is_empty() {
            // A node with other settings ends when it reads the plan, and must not become a member.
            let placement = self.context.placement();
            if requester_settings
                .check_immutable(placement.shards, placement.replication_factor)
                .is_ok()
            {
                introduction.waits_for = self.context.join_requests.submit(node, record);
            }
        }
        introduction
    }
}
