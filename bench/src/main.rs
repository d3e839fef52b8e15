//! Black-box load generator and benchmark for Roost.
//!
//! `bench run` is the coordinator. For each scenario ([`scenarios`], configured by
//! [`scenario_options`]), it starts an empty cluster of real node processes ([`roost`]), applies
//! load from generator processes ([`generator_fleet`], [`load`]) or from simulated users
//! ([`workload`]), and reads the nodes' OS counters ([`measurement_window`], [`procfs`]).
//! [`flame_graph`] attributes resource usage to functions. [`baselines`] runs other systems under
//! the same loads, each over its own protocol ([`wire`]). Results ([`measurements`]) are medians,
//! stored with the value of each run; [`report`] displays them, and [`tables`] writes them into the
//! documentation. [`paired`] compares two builds.
//!
//! The benchmark does not link against the node's code, and runs nothing else on the machine while
//! measuring. It also reports its own CPU time, because it shares the machine with the system under
//! test.

mod baselines;
mod flame_graph;
mod generator_fleet;
mod latency;
mod load;
mod measurement_window;
mod measurements;
mod paired;
mod procfs;
mod progress;
mod report;
mod roost;
mod scenario_options;
mod scenarios;
mod tables;
mod target;
mod users;
mod wire;
mod workload;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use baselines::Baseline;
use clap::{Parser, Subcommand};
use measurements::{ROOST, ROOST_TLS, Run};
use roost_client::wire::crypto_provider;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use scenario_options::{Scenario, ScenarioOptions};
use tokio::signal::unix::{SignalKind, signal};
use tokio::task::LocalSet;
use workload::{Mix, Population};

#[derive(Parser)]
#[command(name = "bench", about = "Benchmark Roost under load")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Run scenarios sequentially.
    Run(Box<RunArgs>),
    /// Run as a generator that reads its job from standard input. Spawned by `run`.
    #[command(hide = true)]
    Worker,
}

#[derive(Parser)]
struct RunArgs {
    /// Scenarios to run. Defaults to all except soak.
    #[arg(long = "scenario", value_delimiter = ',', ignore_case = true)]
    scenarios: Vec<Scenario>,
    /// Compare the cost with that of another `roost` binary, by running both at the same time.
    /// `--runs` is the number of pairs. Supports realistic (the default) and offline-accept. If
    /// there is a `bench` next to the binary, it generates that side's load. With `ejabberd`
    /// instead of a path, compare with ejabberd on direct messages.
    #[arg(long, value_name = "BINARY", conflicts_with_all = ["json", "baselines", "flame"])]
    against: Option<PathBuf>,
    /// Merge the results into this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also measure ejabberd and RabbitMQ, interleaved with Roost. xtask installs them with apt.
    #[arg(long)]
    baselines: bool,
    /// Measure only these systems, named as in the results (`roost` for Roost).
    #[arg(long = "system", value_delimiter = ',')]
    systems: Vec<String>,
    /// Write the results in bench/measured.json into these documents as tables, without measuring.
    #[arg(
        long,
        value_name = "DOCUMENT",
        num_args = 0..,
        default_missing_values = ["docs/internals/performance.md", "README.md"]
    )]
    table: Vec<PathBuf>,
    #[command(flatten)]
    options: ScenarioOptions,
}

fn main() -> ExitCode {
    raise_open_file_limit();
    let command = Args::parse().command;
    let result = runtime().and_then(|runtime| match command {
        Command::Run(args) => LocalSet::new().block_on(&runtime, run_until_signal(run(&args))),
        Command::Worker => runtime.block_on(load::run_generator()),
    });
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Raises the open file limit. Generators inherit it and need one file descriptor per session.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    // If the limit stays too low, a later check or connection fails.
    let _ = setrlimit(Resource::Nofile, limit);
}

/// Returns a single-threaded runtime, because the benchmark shares the CPUs with the servers.
fn runtime() -> Result<tokio::runtime::Runtime> {
    // Use the same crypto provider as the client library.
    drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?)
}

/// Runs the benchmark until it finishes or a signal arrives. Returning on a signal ensures that
/// child processes are stopped too.
async fn run_until_signal(run: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = run => result,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

async fn run(args: &RunArgs) -> Result<()> {
    if !args.table.is_empty() {
        return tables::write(&args.table);
    }
    let has_realistic = args.scenarios.is_empty() || args.scenarios.contains(&Scenario::Realistic);
    let realistic_systems = systems(Scenario::Realistic, args);
    if has_realistic && realistic_systems.iter().any(|(_, it)| it.is_some()) {
        // These systems have one connection per device.
        let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
        Population::new(&args.options, Mix::Direct).check_open_file_limit(limit)?;
    }
    if let Some(other) = &args.against {
        return compare(other, args).await;
    }
    let mut default_scenarios = <Scenario as clap::ValueEnum>::value_variants().to_vec();
    default_scenarios.retain(|scenario| *scenario != Scenario::Soak);
    let selected_scenarios = if args.scenarios.is_empty() {
        &default_scenarios
    } else {
        &args.scenarios
    };
    for scenario in selected_scenarios {
        measure(*scenario, args).await.with_context(|| {
            let name = scenario.name();
            let logs = args.options.data.display();
            format!("scenario {name} failed (the logs are in {logs} until the next run)")
        })?;
    }
    Ok(())
}

/// Runs the pairs or, in a process that they have started, one of their sides.
async fn compare(other: &Path, args: &RunArgs) -> Result<()> {
    let scenario = match args.scenarios[..] {
        [] => Scenario::Realistic,
        [scenario] => scenario,
        _ => bail!("--against takes one scenario"),
    };
    let [(name, baseline)] = systems(scenario, args)[..] else {
        bail!("--against takes one system that supports the scenario");
    };
    let Some(side) = paired::side() else {
        return paired::compare(other, args.options.runs(scenario)).await;
    };
    let run = run_once(scenario, baseline, &args.options.in_directory(&side)).await?;
    run.verdict()?;
    paired::finish(measurements::summarize(scenario.name(), name, &[run]))
}

/// Returns the selected systems that support a scenario. `None` stands for Roost.
fn systems(scenario: Scenario, args: &RunArgs) -> Vec<(&'static str, Option<Baseline>)> {
    if args.against.as_deref() == Some(Path::new(paired::EJABBERD)) {
        let system = match paired::side().as_deref() {
            Some(paired::OTHER_SIDE) => Baseline::Ejabberd,
            _ => Baseline::RoostDirect,
        };
        let systems = system
            .supports(scenario)
            .then_some((system.name(), Some(system)));
        return systems.into_iter().collect();
    }
    let roost = if args.options.tls { ROOST_TLS } else { ROOST };
    let baselines = Baseline::ALL.into_iter().filter(|it| it.supports(scenario));
    let mut systems = vec![(roost, None)];
    systems.extend(baselines.map(|baseline| (baseline.name(), Some(baseline))));
    systems.retain(|(name, baseline)| match &args.systems[..] {
        [] => args.baselines || baseline.is_none(),
        selected => selected.iter().any(|system| system == name),
    });
    systems
}

async fn run_once(
    scenario: Scenario,
    baseline: Option<Baseline>,
    options: &ScenarioOptions,
) -> Result<Run> {
    match baseline {
        Some(baseline) => baseline.run(scenario, options).await,
        None => scenarios::run(scenario, options).await,
    }
}

/// Interleaves the runs of all systems, so that slow drift in machine performance affects them
/// equally. Saves results after each run, so that they survive an early exit.
async fn measure(scenario: Scenario, args: &RunArgs) -> Result<()> {
    let options = &args.options;
    let runs = args.options.runs(scenario);
    let systems = systems(scenario, args);
    let mut measured: Vec<Vec<Run>> = vec![Vec::new(); systems.len()];
    for round in 1..=runs {
        for ((name, baseline), runs_so_far) in systems.iter().zip(&mut measured) {
            progress::log(scenario.name(), &format!("{name}: run {round} of {runs}"));
            runs_so_far.push(run_once(scenario, *baseline, options).await?);
            let measured = measurements::summarize(scenario.name(), name, runs_so_far);
            let verdict = runs_so_far.iter().try_for_each(Run::verdict);
            if round == runs || verdict.is_err() {
                report::print(&measured);
            }
            if let Some(file) = &args.json {
                measurements::merge(file, &measured)?;
            }
            verdict?;
        }
    }
    Ok(())
}

#[allow(clippy::print_stderr, reason = "errors go to standard error")]
fn print_error(error: &anyhow::Error) {
    eprintln!("bench: {error:#}");
}
