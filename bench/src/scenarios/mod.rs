//! The scenarios, one per file. Each starts an empty cluster, applies load, and returns its
//! measurements.

mod cold_restart;
mod cost_per_message;
mod failover;
mod fairness;
mod file_repair;
pub(crate) mod files;
mod groups;
mod idle_cluster;
pub(crate) mod idle_sessions;
mod large_node;
pub(crate) mod latency_curve;
mod many_shards;
pub(crate) mod offline_accept;
pub(crate) mod online_delivery;
mod purge;
pub(crate) mod realistic;
pub(crate) mod reconnect_storm;
mod scale_out;
mod scaling;
mod shard_split;
pub(crate) mod soak;

use anyhow::Result;

use crate::measurements::Run;
use crate::scenario_options::{Scenario, ScenarioOptions};

/// Runs a scenario once.
///
/// # Errors
/// Fails if the cluster or a generator fails, in which case the scenario has no results.
pub(crate) async fn run(scenario: Scenario, options: &ScenarioOptions) -> Result<Run> {
    match scenario {
        Scenario::Realistic => realistic::run(options).await,
        Scenario::Soak => soak::run(options).await,
        Scenario::Purge => purge::run(options).await,
        Scenario::OfflineAccept => offline_accept::run(options).await,
        Scenario::OnlineDelivery => online_delivery::run(options).await,
        Scenario::LatencyCurve => latency_curve::run(options).await,
        Scenario::IdleSessions => idle_sessions::run(options).await,
        Scenario::LargeNode => large_node::run(options).await,
        Scenario::ReconnectStorm => reconnect_storm::run(options).await,
        Scenario::Failover => failover::run(options).await,
        Scenario::Scaling => scaling::run(options).await,
        Scenario::ColdRestart => cold_restart::run(options).await,
        Scenario::IdleCluster => idle_cluster::run(options).await,
        Scenario::ManyShards => many_shards::run(options).await,
        Scenario::Fairness => fairness::run(options).await,
        Scenario::ScaleOut => scale_out::run(options).await,
        Scenario::ShardSplit => shard_split::run(options).await,
        Scenario::Groups => groups::run(options).await,
        Scenario::Files => files::run(options).await,
        Scenario::FileRepair => file_repair::run(options).await,
    }
}
