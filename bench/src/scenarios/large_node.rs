//! The large-node scenario: one node that holds millions of accounts and hundreds of thousands of
//! idle sessions. Measures their memory and idle CPU, and their effect on other users' messages.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::generator_fleet::Fleet;
use crate::load::{GeneratorCommand, Load, Pace, Pairs};
use crate::measurement_window::MeasurementWindow;
use crate::measurements::Run;
use crate::procfs::{mib, usage};
use crate::progress;
use crate::roost::Roost;
use crate::scenario_options::ScenarioOptions;
use crate::users::{FIRST_SENDER, Users};

const SETTINGS: &str = "[session]\nsessions_max = 600000\n";
const PAIRS: u32 = 50;
const MESSAGES_PER_SECOND: f64 = 200.0;
const BODY_BYTES: usize = 256;
/// Time allowed for the node to finish background work before a measurement.
const SETTLE_TIME: Duration = Duration::from_secs(10);

pub(super) async fn run(options: &ScenarioOptions) -> Result<Run> {
    let accounts = if options.quick { 100_000 } else { 5_000_000 };
    let sessions = accounts / 10;
    let roost = Roost::start_single_node(options, SETTINGS).await?;
    let mut run = Run::default();
    let (_, empty) = measure(&roost, 0, options).await?;
    run.extend("empty: ", empty);

    roost.add_users(Users::new(0, accounts)).await?;
    let (accounts_bytes, with_accounts) = measure(&roost, 1, options).await?;
    run.extend("with accounts: ", with_accounts);
    let disk_bytes = roost.disk_bytes()? as f64;
    run.add(
        "disk per account",
        "bytes",
        disk_bytes / f64::from(accounts),
    );

    let start = Instant::now();
    let idle = Load::IdleMultiplexed(Users::new(0, sessions));
    let mut fleet = Fleet::start(&roost.target(), idle, 1).await?;
    let open_time = start.elapsed();
    progress::log(
        "large-node",
        &format!("opened {sessions} sessions in {open_time:.1?}"),
    );
    fleet.broadcast(GeneratorCommand::Go).await?;
    let (sessions_bytes, with_sessions) = measure(&roost, 2, options).await?;
    let attached = roost.sum_metric("roost_session_open_sessions").await?;
    // Fails if any session has ended in the meantime.
    fleet.stop().await?;
    roost.stop().await?;

    run.extend("with sessions: ", with_sessions);
    let growth = sessions_bytes.saturating_sub(accounts_bytes) as f64;
    run.add("memory per session", "bytes", growth / f64::from(sessions));
    run.add("time to open all sessions", "s", open_time.as_secs_f64());
    run.add("open sessions", "sessions", attached);
    run.add("accounts", "accounts", f64::from(accounts));
    Ok(run)
}

/// Measures the idle node, and then the latency of messages between new users. Also returns the
/// memory of the idle node, in bytes.
async fn measure(roost: &Roost, phase: u32, options: &ScenarioOptions) -> Result<(u64, Run)> {
    let senders = Users::new(FIRST_SENDER + phase * 2 * PAIRS, PAIRS);
    let receivers = Users::new(senders.first + PAIRS, PAIRS);
    roost.add_users(senders).await?;
    roost.add_users(receivers).await?;
    let target = roost.target();
    // The window includes one round of keep-alive pings, which are sent every 30 s.
    let idle_time = options.measurement_duration() * 2;
    tokio::time::sleep(SETTLE_TIME).await;
    let before = usage(&target.pids)?;
    tokio::time::sleep(idle_time).await;
    let after = usage(&target.pids)?;

    let pairs = Load::Pairs(Pairs {
        senders,
        receivers,
        body_bytes: BODY_BYTES,
        pace: Pace::PerSecond(MESSAGES_PER_SECOND),
    });
    let window = MeasurementWindow::open("large-node", &target, pairs, options).await?;
    let delivered = window.measure().await?.outcome.delivered;
    let idle_cores = (after.cpu - before.cpu).as_secs_f64() / idle_time.as_secs_f64();
    let mut run = Run::default();
    run.add("memory", "MiB", mib(after.memory_bytes));
    run.add("idle CPU", "% of a core", 100.0 * idle_cores);
    run.add("delivered p50", "ms", delivered.quantile_ms(0.5));
    run.add("delivered p99", "ms", delivered.quantile_ms(0.99));
    Ok((after.memory_bytes, run))
}
