//! The canary sends a test message through every shard every few seconds, and measures loss and
//! latency. The nodes divide the shards among themselves.
//!
//! The canary is an ordinary client of the node's own client port, so its messages take the same
//! path as users' messages. It uses one service account per shard as the recipient. Messages in a
//! conversation arrive in order and without gaps, so an accepted message counts as lost when a
//! later one arrives first ([`in_flight`]). Loss detection does not rely on a timeout.

pub mod in_flight;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use in_flight::InFlightTracker;
use roost_admin_client::{Admin, AdminError};
use roost_base::ids::{CANARY_PREFIX, NodeId, ShardId};
use roost_base::{metrics, problems};
use roost_client::{
    AttachOptions, Client, Code, Credentials, Incoming, Options, SendOptions, Trust,
};
use roost_cluster::context::{NodeContext, Placement};
use roost_cluster::tls::public_certificate::Certificate;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};

const DEVICE: &str = "canary";
/// Number of nodes that test each shard, so that it is still tested while some of them are down.
const NODES_PER_SHARD: usize = 3;
/// Maximum time to live of a canary message, because a stopped node may never return to receive it.
const TIME_TO_LIVE_MAX: Duration = Duration::from_secs(3600);
/// Delay above which messages count as late.
const DELAY_MAX: Duration = Duration::from_secs(4);
/// Delay before the canary restarts after an error. The error is logged.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The canary of one node.
#[derive(Clone, Debug)]
pub(crate) struct Canary {
    interval: Duration,
    time_to_live: Duration,
    servers: Vec<String>,
    /// URL of the node's admin port.
    admin_url: String,
    trust: Trust,
    data_dir: PathBuf,
    /// Prefix of the canary's account names.
    account_prefix: String,
    node: NodeId,
    share: Share,
    placements: watch::Receiver<Arc<Placement>>,
}

/// The shards that one node tests.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Share {
    shard_count: u32,
    shards: BTreeSet<ShardId>,
}

impl Share {
    fn of(node: NodeId, placement: &Placement) -> Self {
        let others = placement.nodes().keys();
        let others = others.filter(|id| **id != node && !placement.has_left(**id));
        let rank = others.clone().filter(|id| **id < node).count();
        Self::at(rank, others.count() + 1, placement.shards)
    }

    /// Deals out the shards in turn, repeating them until each node has one.
    fn at(rank: usize, node_count: usize, shard_count: u32) -> Self {
        let turns = (0..shard_count).cycle().enumerate();
        let turns = turns.take(node_count.max(shard_count as usize));
        let is_mine =
            |turn: usize| (turn..turn + NODES_PER_SHARD).any(|it| it % node_count == rank);
        let shards = turns.filter_map(|(turn, shard)| is_mine(turn).then_some(ShardId(shard)));
        Self {
            shard_count,
            shards: shards.collect(),
        }
    }
}

impl Canary {
    /// Creates the canary if the config enables it. It trusts only the node's own `certificate`,
    /// regardless of the names in it.
    pub(crate) fn from_context(
        context: &NodeContext,
        server: SocketAddr,
        certificate: Option<Arc<Certificate>>,
    ) -> Option<Self> {
        let config = &context.config;
        let (scheme, trust) = match certificate {
            Some(certificate) => ("https", Trust::Verifier(certificate)),
            None => ("http", Trust::System),
        };
        let interval = Duration::from_millis(config.canary_interval_ms);
        (!interval.is_zero()).then(|| Self {
            interval,
            time_to_live: TIME_TO_LIVE_MAX.min(Duration::from_millis(config.queue.ttl_max_ms)),
            servers: vec![format!("{scheme}://{server}")],
            admin_url: format!("http://{}", config.listen.admin),
            trust,
            data_dir: config.data_dir.clone(),
            account_prefix: format!("{CANARY_PREFIX}{}", &context.node_id.to_string()[..8]),
            node: context.node_id,
            share: Share::of(context.node_id, &context.placement()),
            placements: context.placements.subscribe(),
        })
    }

    /// Sends and receives messages until the future is dropped.
    pub(crate) async fn run(mut self) {
        let mut placements = self.placements.clone();
        loop {
            // The canary needs other accounts after splits, but waits for the last of them.
            let has_changed = |it: &Arc<Placement>| {
                it.shards >= it.target_shards && Share::of(self.node, it) != self.share
            };
            let share = tokio::select! {
                never = self.run_with_restarts() => match never {},
                Ok(current) = placements.wait_for(has_changed) => Share::of(self.node, &current),
            };
            for shard in self.share.shards.difference(&share.shards) {
                metrics::CANARY_WAIT.of(*shard).set(0.0);
            }
            self.share = share;
        }
    }

    async fn run_with_restarts(&self) -> std::convert::Infallible {
        let mut last_arrival = Instant::now();
        loop {
            let has_arrived = AtomicBool::new(false);
            if let Err(error) = self.run_once(&has_arrived).await {
                tracing::warn!(error = format!("{error:#}"), "canary failed; restarting");
            }
            if has_arrived.into_inner() {
                last_arrival = Instant::now();
            }
            // Nothing arrives until an attempt succeeds. Keep increasing the wait metric in the
            // meantime, so that its alert fires.
            for shard in &self.share.shards {
                let wait_secs = last_arrival.elapsed().as_secs_f64();
                metrics::CANARY_WAIT.of(*shard).set(wait_secs);
            }
            sleep(RESTART_DELAY).await;
        }
    }

    /// Runs until an error occurs. Sets `has_arrived` when a message arrives.
    async fn run_once(&self, has_arrived: &AtomicBool) -> anyhow::Result<()> {
        let token = self.data_dir.join("admin.token");
        let token = tokio::fs::read_to_string(&token)
            .await
            .with_context(|| format!("failed to read {}", token.display()))?;
        let admin = Admin::new(vec![self.admin_url.clone()], token.trim())?;
        let sender = self.register_device(&admin, &self.account_prefix).await?;
        let sender = Client::connect(sender)?;
        let shards = self.share.shards.iter();
        let shards = shards.map(|shard| self.probe(&admin, &sender, *shard, has_arrived));
        try_join_all(shards).await.map(drop)
    }

    /// Sends messages through one shard and receives them, until either client terminates.
    async fn probe(
        &self,
        admin: &Admin,
        sender: &Client,
        shard: ShardId,
        has_arrived: &AtomicBool,
    ) -> anyhow::Result<()> {
        let user = self.user_for_shard(shard);
        let options = self.register_device(admin, &user).await?;
        let receiver = Client::connect(options.attach(AttachOptions::default()))?;
        let mut entries = receiver.entries();
        let mut responses = FuturesUnordered::new();
        let mut tracker = InFlightTracker::default();
        let mut ticker = interval(self.interval);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticker.tick() => {
                    if let Some(id) = tracker.record_send(Instant::now()) {
                        let options = SendOptions::default().id(&id).ttl(self.time_to_live);
                        let response = sender.send(&user, "", options).await?;
                        responses.push(async move { (id, response.await) });
                    }
                }
                Some((id, response)) = responses.next() => {
                    let response = response?;
                    if let Some(error) = &response.error {
                        tracing::warn!(%shard, %error, "canary message was rejected");
                    }
                    count_lost(shard, tracker.record_response(&id, response.is_accepted()));
                }
                incoming = entries.next() => {
                    let Some(incoming) = incoming else {
                        return Err(receiver.ended().await.into());
                    };
                    match &incoming {
                        Incoming::Delivery(delivery) => {
                            has_arrived.store(true, Ordering::Relaxed);
                            record_arrival(shard, &mut tracker, &delivery.envelope.id);
                        }
                        Incoming::Copy(_) | Incoming::Notice(_) => {}
                        // The message expired, or a clone of this node received it. The state of
                        // the in-flight messages is unknown, so stop tracking them.
                        Incoming::Skipped { .. } | Incoming::Missing { .. } => {
                            tracker = InFlightTracker::default();
                        }
                    }
                    receiver.ack(incoming.cursor());
                }
            }
            let wait_secs = tracker
                .oldest_sent_at()
                .map_or(0.0, |sent| sent.elapsed().as_secs_f64());
            metrics::CANARY_WAIT.of(shard).set(wait_secs);
            if wait_secs > DELAY_MAX.as_secs_f64() {
                let description = format_args!("canary messages through shard {shard} are late");
                problems::record_failure(problems::Code::DeliveryStalled, "", description);
            }
        }
    }

    /// Returns an account name that maps to this shard.
    fn user_for_shard(&self, shard: ShardId) -> String {
        let mut names = (0_u64..).map(|number| format!("{}-{number}", self.account_prefix));
        let account_name =
            names.find(|name| ShardId::of_str(name, self.share.shard_count) == shard);
        account_name.expect("every shard has a name that hashes to it")
    }

    /// Registers a device for this account, creating the account if necessary, and returns the
    /// client options. A new device is registered each time, so that a lost file or a removed
    /// device never locks the canary out.
    async fn register_device(&self, admin: &Admin, user: &str) -> anyhow::Result<Options> {
        match admin.remove_device(user, DEVICE).await {
            Err(AdminError::Rejected(rejection)) if rejection.code == Code::NotFound => {}
            result => result?,
        }
        let key = Credentials::generate_key();
        let response = admin.add_device(user, DEVICE, key.clone()).await?;
        let credentials = Credentials {
            user: user.to_owned(),
            device: response.device,
            device_name: DEVICE.to_owned(),
            key,
        };
        Ok(Options {
            trust: self.trust.clone(),
            ..Options::new(self.servers.clone(), credentials)
        })
    }
}

fn record_arrival(shard: ShardId, tracker: &mut InFlightTracker, id: &str) {
    if let Some(arrival) = tracker.record_arrival(id) {
        let delay = arrival.sent_at.elapsed();
        metrics::CANARY_DELAY.handle().record(delay.as_secs_f64());
        count_lost(shard, arrival.lost);
    }
}

fn count_lost(shard: ShardId, lost: u64) {
    if lost > 0 {
        tracing::error!(%shard, lost, "accepted canary messages were lost");
        metrics::CANARY_LOST.handle().increment(lost);
        let description = format_args!("shard {shard} has lost an accepted canary message");
        problems::record_failure(problems::Code::MessageLost, "", description);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_shard_is_tested_and_shares_do_not_grow_with_the_cluster() {
        for (nodes, shards) in (1..40).flat_map(|nodes| [1, 4, 7, 64].map(|it| (nodes, it))) {
            let shares =
                Vec::from_iter((0..nodes).map(|rank| Share::at(rank, nodes, shards).shards));
            let size_max = NODES_PER_SHARD * (shards as usize).div_ceil(nodes);
            assert!(shares.iter().all(|it| (1..=size_max).contains(&it.len())));
            for shard in (0..shards).map(ShardId) {
                let testers = shares.iter().filter(|it| it.contains(&shard)).count();
                assert!(testers >= NODES_PER_SHARD.min(nodes), "{nodes} {shards}");
            }
        }
    }
}
