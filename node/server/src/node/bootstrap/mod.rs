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
use roost_base::versions::PEER_WIRE;
use roost_cluster::context::{NodeContext, Placement};
use roost_cluster::peer::grpc;
use roost_cluster::peer::grpc::FoundingError;
use roost_cluster::peer::server::Doorkeeper;
use roost_cluster::rocks::crash_points;
use roost_cluster::tls::cluster::Trust;
use roost_proto::peer::Introduction;
use roost_proto::storage::{ClusterState, IdentityFile, NodeRecord, Plan, SyncCount};
use roost_state::storage::keys::Key;
use roost_state::storage::{Batch, value};
use roost_state::{placement, storage};
use round::{Joined, Round};
use tokio::sync::watch;
use tokio::time::Instant;

use super::{admin_token, identity, local_replicas};

/// Interval between two rounds of introductions.
const ROUND: Duration = Duration::from_millis(200);
/// How long one address may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// How long empty founders listen for the nodes of an existing cluster before they create one. Those nodes call within a few
/// seconds, see [`addresses`]. Not needed on loopback, where `roost dev` runs all nodes.
const LISTEN_FOR: Duration = Duration::from_secs(5);
/// Number of rounds between two log lines about the wait.
const ROUNDS_PER_LINE: u32 = 25;

/// The cluster data on this node's disk, and the introductions that this node gives.
pub(crate) struct Founding {
    pub(crate) context: Arc<NodeContext>,
    /// This node's settings for TLS with other nodes.
    pub(crate) trust: Trust,
    /// The identity from the file beside the store, if the node has belonged to a cluster.
    kept: Option<IdentityFile>,
    plan: watch::Sender<Option<Plan>>,
    admin_token: Mutex<Option<AdminToken>>,
    /// The addresses that other nodes of this cluster have announced since this process started; at most one per node.
    heard: Mutex<BTreeMap<NodeId, String>>,
    /// The address of the last node that introduced itself and knows a newer state of the cluster than this one, which may belong
    /// to no cluster yet.
    caller: Mutex<Option<String>>,
    foreign: Mutex<ForeignNodes>,
}

impl Founding {
    /// Reads the cluster's data from the disk. `kept` is the node's identity from the file beside the store.
    ///
    /// # Errors
    /// A disk that cannot be read or written, or whose format is unknown.
    pub(crate) fn load(
        context: Arc<NodeContext>,
        kept: Option<IdentityFile>,
    ) -> anyhow::Result<Arc<Self>> {
        let data_dir = &context.config.data_dir;
        let plan: Option<Plan> = value::get(&*context.store, &Key::Plan)?;
        if let Some(kept) = &kept {
            let other_cluster = plan
                .as_ref()
                .is_some_and(|plan| plan.cluster_id != kept.cluster_id);
            if kept.node != context.me.to_string() || other_cluster {
                bail!(
                    "the file identity in {} is of node {} of cluster {}, but the store beside it is not; put \
                     the matching file and store together",
                    data_dir.display(),
                    kept.node,
                    kept.cluster_id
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
        let kept = match &plan {
            Some(plan) => {
                recall(&context, plan)?;
                let cluster = context.placement();
                Some(identity::keep(data_dir, context.me, &cluster, kept)?)
            }
            None => kept,
        };
        // The sync counts that the other nodes had at their last start, as last received from the meta shard.
        for (id, node) in context.placement().nodes() {
            if let Some(age) = node.sync_count {
                context.ages.note(*id, age);
            }
        }
        Ok(Arc::new(Self {
            trust: Trust::issue(&context.config.cluster.tokens, context.me)?,
            context,
            kept,
            plan: watch::Sender::new(plan),
            admin_token: Mutex::new(admin_token),
            heard: Mutex::default(),
            caller: Mutex::default(),
            foreign: Mutex::default(),
        }))
    }

    /// The id of the cluster that this node belongs to; empty if there is none. It is known even while the node has no plan.
    fn cluster_id(&self) -> String {
        let plan = self.plan.borrow();
        let of_plan = plan.as_ref().map(|plan| &plan.cluster_id);
        let known = of_plan.or(self.kept.as_ref().map(|kept| &kept.cluster_id));
        known.cloned().unwrap_or_default()
    }

    /// Whether a node belongs to the cluster, by the newest state that this node knows. That is the founding plan until the
    /// meta shard has another one.
    fn is_of_this_cluster(&self, node: NodeId) -> bool {
        let placement = self.context.placement();
        placement.nodes().contains_key(&node) && !placement.has_left(node)
    }

    fn remembered_of(&self, id: NodeId, asker: &NodeRecord) -> Option<SyncCount> {
        if let Err(reason) = self.context.ages.check(id, asker.sync_count?) {
            tracing::error!(node = %id, reason, "a node is rejected");
        }
        Some(self.context.ages.remembered(id))
    }

    fn newest_cluster(&self) -> Option<ClusterState> {
        let plan = self.plan.borrow().clone()?;
        let known = newest(&self.context, &plan);
        let known =
            known.inspect_err(|error| tracing::error!(%error, "cannot read the cluster's state"));
        known.ok()
    }

    fn note(&self, id: NodeId, address: String) {
        if id != self.context.me {
            self.heard.lock().insert(id, address);
        }
    }

    /// Warns if the node at `address` belongs to another cluster. `cluster_id` is empty for a node
    /// without a cluster, and `None` for one that rejects this cluster's tokens.
    fn check_foreign(&self, address: &str, cluster_id: Option<&str>) {
        let own = self.cluster_id();
        if own.is_empty() || cluster_id.is_some_and(|id| id.is_empty() || id == own) {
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
        self.context.health.note("other cluster", warning.clone());
        warning
    }

    /// Waits until this node belongs to a cluster. Returns the plan that the cluster was created with.
    ///
    /// # Errors
    /// Settings that can never match, a copied data directory, data of another cluster.
    pub(crate) async fn wait(&self) -> anyhow::Result<Plan> {
        let (mut rounds, began) = (0u32, Instant::now());
        loop {
            if let Some(plan) = &*self.plan.borrow() {
                return Ok(plan.clone());
            }
            let caller = self.caller.lock().clone();
            let contacts: BTreeSet<String> = self.founders().into_iter().chain(caller).collect();
            let responses = self.ask(contacts, ANSWER_WITHIN).await;
            let round = match round::judge(&self.introduction(), responses)? {
                Round::Create(nodes) => match self.doubt(began.elapsed()) {
                    Some(why) => Round::Wait(why),
                    None => Round::Create(nodes),
                },
                round => round,
            };
            match round {
                Round::Join(joined) => {
                    let Joined {
                        plan,
                        cluster,
                        token,
                    } = *joined;
                    tracing::info!(cluster = plan.cluster_id, "the node joins its cluster");
                    self.adopt(plan, Some(cluster), token)?;
                }
                Round::Create(nodes) => {
                    let token = self.draw_admin_token()?;
                    let plan = self.new_plan(nodes, &token)?;
                    tracing::info!(
                        cluster = plan.cluster_id,
                        nodes = plan.nodes.len(),
                        "the node creates the cluster"
                    );
                    self.adopt(plan, None, token)?;
                }
                Round::Wait(why) => {
                    if rounds.is_multiple_of(ROUNDS_PER_LINE) {
                        tracing::info!(why, "the node waits for its cluster");
                    }
                    self.context.health.waits_for(why);
                    rounds = rounds.wrapping_add(1);
                    tokio::time::sleep(ROUND).await;
                }
            }
        }
    }

    /// Why no cluster may be created yet, although all founders are empty.
    fn doubt(&self, waited: Duration) -> Option<String> {
        if let Some(caller) = &*self.caller.lock() {
            return Some(format!(
                "the node at {caller} belongs to a cluster and looks for this one, so no other cluster is created; this node joins \
                 that cluster when the other one answers"
            ));
        }
        let is_local = self.context.config.listen.peer.ip().is_loopback();
        (!is_local && waited < LISTEN_FOR)
            .then(|| "the node listens whether a cluster knows it already".to_owned())
    }

    fn introduction(&self) -> Introduction {
        let config = &self.context.config;
        Introduction {
            node: Some(self.context.record.clone()),
            instance: self.context.ages.opened().instance,
            shards: config.cluster.shards,
            replication_factor: config.cluster.replication_factor,
            initial_nodes: self.founders(),
            plan: None,
            admin_token: String::new(),
            wire_version: PEER_WIRE,
            cluster_id: self.cluster_id(),
            epoch: self.context.placement().epoch,
            ..Introduction::default()
        }
    }

    /// The addresses of `cluster.initial_nodes`, sorted.
    fn founders(&self) -> Vec<String> {
        let mut founders = self.context.config.founding_nodes();
        founders.sort();
        founders
    }

    /// Introduces this node at each address. An answer may take as long as `limit`.
    async fn ask(
        &self,
        addresses: impl IntoIterator<Item = String>,
        limit: Duration,
    ) -> Vec<(String, Result<Introduction, FoundingError>)> {
        let asked = addresses.into_iter().map(|address| async move {
            let tls = &self.trust.client;
            let response = grpc::introduce(tls, &address, limit, self.introduction()).await;
            (address, response)
        });
        futures::future::join_all(asked).await
    }

    /// Draws the admin token of a new cluster. If a crash came after the token was written and before the plan was, the
    /// file holds a token that no cluster uses yet, and that token is taken.
    fn draw_admin_token(&self) -> anyhow::Result<AdminToken> {
        let path = admin_token::path(&self.context.config.data_dir);
        if path.exists() {
            Ok(AdminToken::read(&path)?)
        } else {
            Ok(AdminToken::from_random(rand::random()))
        }
    }

    fn new_plan(&self, nodes: Vec<NodeRecord>, token: &AdminToken) -> anyhow::Result<Plan> {
        let (shards, copies) = self.context.config.cluster.founding();
        let plan = placement::plan(
            uuid::Uuid::from_bytes(rand::random()).to_string(),
            nodes,
            shards,
            copies,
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
        } else if self.kept.is_none() && AdminToken::read(&path)?.hash() != token.hash() {
            // A node that has lost only its store may have missed a change of the token, and learns of it later.
            bail!(
                "{} is of another cluster; remove it if that cluster no longer exists",
                path.display()
            );
        }
        let mut batch = Batch::default();
        let me = self.context.me.to_string();
        let founded: &[_] = match self.kept {
            None => &plan.placement,
            Some(_) => &[],
        };
        for shard in founded {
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
        recall(&self.context, &plan)?;
        if self.kept.is_none() {
            identity::keep(data_dir, self.context.me, &self.context.placement(), None)?;
        }
        *self.admin_token.lock() = Some(token);
        self.plan.send_replace(Some(plan));
        Ok(())
    }
}

/// Takes over the newest state of the cluster that is on this node's disk, if this program and its settings fit it.
fn recall(context: &NodeContext, plan: &Plan) -> anyhow::Result<()> {
    let placement = Placement::from_state(&newest(context, plan)?)?;
    let checked = context.check_level(placement.active_level);
    checked.map_err(anyhow::Error::msg)?;
    context
        .config
        .cluster
        .check_fixed(placement.shards, placement.copies)?;
    context.placements.send_replace(Arc::new(placement));
    Ok(())
}

/// The newest state of the cluster that is on this node's disk; at first, that of the founding plan.
fn newest(context: &NodeContext, plan: &Plan) -> Result<ClusterState, storage::Error> {
    let cached: Option<ClusterState> = value::get(&*context.store, &Key::ClusterCache)?;
    Ok(cached.unwrap_or_else(|| placement::founded(plan)))
}

impl Doorkeeper for Founding {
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
        if self.is_of_this_cluster(node) {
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
        let ages = &self.context.ages;
        ages.check(node, opened)?;
        ages.check_own(remembered)
            .map_err(|error| error.to_string())?;
        ages.note(node, opened);
        Ok(())
    }

    /// Only a node of the cluster gets the admin token.
    fn introduce(&self, node: NodeId, asker: Introduction) -> Introduction {
        let theirs = round::settings_of(&asker);
        let mut introduction = self.introduction();
        introduction.plan = self.plan.borrow().clone();
        let record = asker.node.unwrap_or_default();
        self.check_foreign(&record.peer_address, Some(&asker.cluster_id));
        let own = &introduction.cluster_id;
        let is_compatible = own.is_empty() || *own == asker.cluster_id;
        if is_compatible && asker.epoch > introduction.epoch {
            *self.caller.lock() = Some(record.peer_address.clone());
        }
        if self.is_of_this_cluster(node) {
            introduction.known_sync_count = self.remembered_of(node, &record);
            self.note(node, record.peer_address);
            if let Some(token) = &*self.admin_token.lock() {
                let changed = self.context.placement().admin_token.clone();
                let token = changed.as_ref().unwrap_or(token);
                introduction.admin_token = token.reveal();
                let is_older = asker.epoch == 0 || asker.epoch < introduction.epoch;
                introduction.cluster = is_older.then(|| self.newest_cluster()).flatten();
            }
        } else if self.context.placement().has_left(node) {
            introduction.has_left = true;
        } else if introduction.plan.is_some() && asker.cluster_id.is_empty() {
            // A node with other settings ends when it reads the plan, and must not become a member.
            let placement = self.context.placement();
            if theirs
                .check_fixed(placement.shards, placement.copies)
                .is_ok()
            {
                introduction.waits_for = self.context.newcomers.ask(node, record);
            }
        }
        introduction
    }
}
