//! The idle-sessions scenario: the cost of an attached, idle session.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load};
use crate::measurements::Run;
use crate::procfs::usage;
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::target::Target;
use crate::users::Users;

/// Time allowed for the servers to finish background work before a measurement.
const SETTLE_TIME: Duration = Duration::from_secs(5);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let roost = Roost::start(options, options.shards).await?;
    roost.add_users(users(options)).await?;
    let mut run = measure(&roost.target(), options).await?;
    roost.stop().await?;
    // Use a new cluster, because the nodes would reuse the memory of the closed sessions.
    let roost = Roost::start(options, options.shards).await?;
    roost.add_users(users(options)).await?;
    run.extend(
        "WebSocket: ",
        measure(&roost.websocket_target(), options).await?,
    );
    roost.stop().await?;
    Ok(run)
}

/// Returns the users that connect.
pub(super) fn users(options: &ScenarioOptions) -> Users {
    Users::new(0, if options.quick { 2_000 } else { 10_000 })
}

/// Measures the system's resource usage for idle sessions.
async fn measure(target: &Target, options: &ScenarioOptions) -> Result<Run> {
    let users = users(options);
    let pids = &target.pids;
    let sessions = users.count;
    tokio::time::sleep(SETTLE_TIME).await;
    let before = usage(pids)?;
    let start = Instant::now();
    let mut fleet = Fleet::start(target, Load::Idle(users), options.processes).await?;
    let open_duration = start.elapsed();
    let after_open = usage(pids)?;
    progress::log(
        "idle-sessions",
        &format!("opened {sessions} sessions in {open_duration:.1?}"),
    );
    fleet.broadcast(GeneratorCommand::Go).await?;
    fleet.run_for(SETTLE_TIME, |_, _| ()).await?;
    let after_settle = usage(pids)?;
    fleet
        .run_for(options.measurement_duration(), |_, _| ())
        .await?;
    let after = usage(pids)?;
    fleet.stop().await?;

    let count = f64::from(sessions);
    let growth = after.memory_bytes.saturating_sub(before.memory_bytes);
    let login_cpu = after_open.cpu - before.cpu;
    let idle_cpu = after.cpu - after_settle.cpu;
    let mut run = Run::default();
    run.add("memory per session", "bytes", growth as f64 / count);
    run.add(
        "CPU per login",
        "ms",
        login_cpu.as_secs_f64() * 1000.0 / count,
    );
    run.add(
        "logins per server CPU-second",
        "logins/CPU-s",
        count / login_cpu.as_secs_f64(),
    );
    run.add(
        "CPU while idle, all nodes",
        "cores",
        idle_cpu.as_secs_f64() / options.measurement_duration().as_secs_f64(),
    );
    run.add("sessions", "sessions", count);
    Ok(run)
}
