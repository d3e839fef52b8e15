//! The load generator, which measures Roost from outside.
//!
//! `bench run` is the coordinator. For each row ([`scenarios`], as [`plan`] says) it starts an empty cluster of real node
//! processes ([`roost`]), has generator processes ([`generators`], [`load`]) load it, and reads the operating system's
//! counters for the nodes ([`window`], [`procfs`]). [`flame_graph`] shows which functions use the resources. [`baselines`] are
//! other systems under the same loads, each through its own protocol ([`wire`]). The results ([`measurements`]) are
//! medians, kept together with the value of each run; [`report`] shows them, and [`tables`] writes them into the documents.
//!
//! The program never links the node, and uses the machine for nothing else meanwhile. Its own processor time is among
//! the figures, because it shares the machine with the system that it measures.

mod baselines;
mod flame_graph;
mod generators;
mod latency;
mod load;
mod measurements;
mod plan;
mod procfs;
mod progress;
mod report;
mod roost;
mod scenarios;
mod tables;
mod target;
mod users;
mod window;
mod wire;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Result, bail};
use baselines::Baseline;
use clap::{Parser, Subcommand};
use measurements::{ROOST, ROOST_TLS, Run};
use plan::{Plan, Scenario};
use roost_client::wire::crypto_provider;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::signal::unix::{SignalKind, signal};

#[derive(Parser)]
#[command(name = "bench", about = "Measures Roost under load")]
struct Args {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Measure rows, one after the other.
    Run(Box<RunArgs>),
    /// Run as a generator that reads its job from standard input. `run` starts it.
    #[command(hide = true)]
    Worker,
}

#[derive(clap::Args)]
struct RunArgs {
    /// Which rows to measure; all rows by default.
    #[arg(long = "row", value_delimiter = ',', ignore_case = true)]
    rows: Vec<Scenario>,
    /// Add the figures to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Also write all figures of that file as a page with plots.
    #[arg(long, requires = "json")]
    html: Option<PathBuf>,
    /// Also measure other systems, in turn with Roost, where their packages are installed.
    #[arg(long)]
    peers: bool,
    /// Measure only these systems, by their names in the figures; Roost's is `roost`.
    #[arg(long = "system", value_delimiter = ',', requires = "peers")]
    systems: Vec<String>,
    /// Write the figures of bench/measured.json as tables into this document, and measure nothing.
    #[arg(long, value_name = "DOCUMENT", num_args = 0..=1, default_missing_value = "docs/PERFORMANCE.md")]
    table: Option<PathBuf>,
    #[command(flatten)]
    plan: Plan,
}

fn main() -> ExitCode {
    raise_open_file_limit();
    let result = match Args::parse().command {
        Command::Run(args) => {
            coordinator_runtime().and_then(|runtime| runtime.block_on(run_until_signal(run(&args))))
        }
        Command::Worker => generator_runtime().and_then(|runtime| runtime.block_on(load::worker())),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&error);
            ExitCode::FAILURE
        }
    }
}

/// Raises the limit of open files for the generators, which inherit it: each session is an open file.
fn raise_open_file_limit() {
    let maximum = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: maximum,
        maximum,
    };
    // If the limit stays too low, opening a connection reports it.
    let _ = setrlimit(Resource::Nofile, limit);
}

fn coordinator_runtime() -> Result<tokio::runtime::Runtime> {
    Ok(tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?)
}

fn generator_runtime() -> Result<tokio::runtime::Runtime> {
    // As the client library does.
    drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
    Ok(tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?)
}

/// Ends early on a signal, so that the processes that it has started end, too.
async fn run_until_signal(run: impl Future<Output = Result<()>>) -> Result<()> {
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = run => result,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("terminated"),
    }
}

async fn run(args: &RunArgs) -> Result<()> {
    if let Some(document) = &args.table {
        return tables::write(document);
    }
    let all = <Scenario as clap::ValueEnum>::value_variants();
    let selected = if args.rows.is_empty() {
        all
    } else {
        &args.rows
    };
    for scenario in selected {
        measure(*scenario, args).await?;
    }
    Ok(())
}

/// Runs each system once in turn, and then all of them again, so that a slow drift of the machine affects all systems
/// alike. Figures are saved after each run, so that an early end keeps them.
async fn measure(scenario: Scenario, args: &RunArgs) -> Result<()> {
    let (plan, runs) = (&args.plan, args.plan.runs(scenario));
    let baselines = Baseline::ALL.into_iter();
    let baselines = baselines.filter(|baseline| args.peers && baseline.supports(scenario));
    let roost = if plan.tls { ROOST_TLS } else { ROOST };
    let mut systems = vec![(roost, None)];
    systems.extend(baselines.map(|baseline| (baseline.name(), Some(baseline))));
    let is_selected =
        |name: &str| args.systems.is_empty() || args.systems.iter().any(|s| s == name);
    systems.retain(|(name, _)| is_selected(name));
    let mut measured: Vec<Vec<Run>> = vec![Vec::new(); systems.len()];
    for round in 1..=runs {
        for ((name, baseline), runs_so_far) in systems.iter().zip(&mut measured) {
            runs_so_far.push(match baseline {
                Some(baseline) => baseline.run(scenario, plan).await?,
                None => scenarios::run(scenario, plan).await?,
            });
            let measured = measurements::summarize(scenario.name(), name, runs_so_far);
            if round == runs {
                report::print(&measured);
            }
            if let Some(file) = &args.json {
                let all = measurements::merge(file, &measured)?;
                let page = args.html.as_deref();
                page.map_or(Ok(()), |page| report::write(page, &all))?;
            }
        }
    }
    Ok(())
}

#[allow(clippy::print_stderr, reason = "errors go to standard error")]
fn print_error(error: &anyhow::Error) {
    eprintln!("bench: {error:#}");
}
