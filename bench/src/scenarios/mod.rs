//! The scenarios, one per file. Each starts an empty cluster, applies load, and returns its
//! measurements.

mod backlog;
pub(crate) mod cluster_size;
mod failover;
mod fairness;
mod groups;
mod idle_cluster;
mod idle_sessions;
mod large_node;
pub(crate) mod offline_accept;
mod purge;
pub(crate) mod realistic;
mod reconnect_storm;
mod shard_split;
mod soak;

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
        Scenario::ClusterSize => cluster_size::run(options).await,
        Scenario::Soak => soak::run(options).await,
        Scenario::Purge => purge::run(options).await,
        Scenario::OfflineAccept => offline_accept::run(options).await,
        Scenario::IdleSessions => idle_sessions::run(options).await,
        Scenario::LargeNode => large_node::run(options).await,
        Scenario::ReconnectStorm => reconnect_storm::run(options).await,
        Scenario::Failover => failover::run(options).await,
        Scenario::IdleCluster => idle_cluster::run(options).await,
        Scenario::Fairness => fairness::run(options).await,
        Scenario::ShardSplit => shard_split::run(options).await,
        Scenario::Groups => groups::run(options).await,
    }
}
