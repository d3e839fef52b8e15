//! The scenarios, one per file. Each starts an empty cluster, applies load, and returns its
//! measurements.

mod cold_restart;
mod cost;
mod failover;
mod fairness;
pub(crate) mod files;
mod groups;
mod idle_cluster;
pub(crate) mod idle_sessions;
pub(crate) mod offline_accept;
pub(crate) mod online_delivery;
pub(crate) mod reconnect_storm;
mod scale_out;
mod scaling;

use anyhow::Result;

use crate::measurements::Run;
use crate::plan::{Plan, Scenario};

/// Runs a scenario once.
///
/// # Errors
/// Fails if the cluster or a generator fails, in which case the scenario has no results.
pub(crate) async fn run(scenario: Scenario, plan: &Plan) -> Result<Run> {
    match scenario {
        Scenario::A => offline_accept::run(plan).await,
        Scenario::B => online_delivery::run(plan).await,
        Scenario::C => idle_sessions::run(plan).await,
        Scenario::D => reconnect_storm::run(plan).await,
        Scenario::E => failover::run(plan).await,
        Scenario::F => scaling::run(plan).await,
        Scenario::G => cold_restart::run(plan).await,
        Scenario::H => idle_cluster::run(plan).await,
        Scenario::I => fairness::run(plan).await,
        Scenario::J => scale_out::run(plan).await,
        Scenario::K => groups::run(plan).await,
        Scenario::L => files::run(plan).await,
    }
}
