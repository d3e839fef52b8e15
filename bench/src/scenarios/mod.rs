//! The rows, one file each. A row starts an empty cluster, loads it, and returns what it measured.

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
use crate::plan::{Plan, Row};

/// Measures a row once.
///
/// # Errors
/// When the cluster or a generator fails. Then the row has no figures.
pub(crate) async fn run(row: Row, plan: &Plan) -> Result<Run> {
    match row {
        Row::A => offline_accept::run(plan).await,
        Row::B => online_delivery::run(plan).await,
        Row::C => idle_sessions::run(plan).await,
        Row::D => reconnect_storm::run(plan).await,
        Row::E => failover::run(plan).await,
        Row::F => scaling::run(plan).await,
        Row::G => cold_restart::run(plan).await,
        Row::H => idle_cluster::run(plan).await,
        Row::I => fairness::run(plan).await,
        Row::J => scale_out::run(plan).await,
        Row::K => groups::run(plan).await,
        Row::L => files::run(plan).await,
    }
}
