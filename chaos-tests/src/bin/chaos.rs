//! Injects faults into a cluster under load and checks whether it keeps its promises. `cargo xtask chaos` runs it.
//!
//! The last line of standard output is one JSON object for each scenario. Progress goes to standard error.

use std::ffi::OsString;
use std::fs;
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::Parser;
use roost_chaos_tests::hosts::sandbox;
use roost_chaos_tests::runner::matrix::{self, Run};
use roost_chaos_tests::runner::{self, Options, scenario};

/// Injects faults into a cluster under load and checks whether it keeps its promises.
#[derive(Debug, Parser)]
#[command(name = "chaos")]
struct Arguments {
    /// The scenario to run; see --list. Several, separated by commas, run one after the other. Each ends with a line of its
    /// own, and the exit code covers all of them [default: processes+partitions, on one cluster].
    #[arg(long, value_delimiter = ',')]
    scenario: Vec<String>,
    /// Minimum duration; the scenario is repeated until it is reached.
    #[arg(long, default_value_t = 0)]
    seconds: u64,
    /// Minimum duration of each fault.
    #[arg(long, default_value_t = 6)]
    hold: u64,
    /// Seed of all random choices; random if not given.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes; by default as many as the scenario needs.
    #[arg(long)]
    nodes: Option<u16>,
    /// Messages per second of all clients together; 0: as many as the cluster accepts.
    #[arg(long, default_value_t = 1_000.0)]
    rate: f64,
    /// Directory for the reports.
    #[arg(long, default_value = "chaos-reports")]
    out: PathBuf,
    /// Lists all scenarios and runs none.
    #[arg(long)]
    list: bool,
    /// Adds each run to this file. Without --scenario it runs the faults that the matrix still lacks, until it is complete
    /// or for about --seconds. It succeeds only when the matrix is complete.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = MATRIX)]
    matrix: Option<PathBuf>,
    /// The tested commit, recorded in the matrix.
    #[arg(long, default_value = "unknown")]
    commit: String,
}

/// Default file of the matrix, relative to the root of the checkout.
const MATRIX: &str = "chaos-tests/matrix.jsonl";
/// The file with the reasons of all failed scenarios of a run, in the directory for reports.
const FAILED: &str = "failed.txt";
/// The default scenario.
const USUAL: &str = "processes+partitions";

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        for (name, about) in scenario::list() {
            println!("{name:16} {about}");
        }
        return ExitCode::SUCCESS;
    }
    let done = match &arguments.matrix {
        Some(file) if arguments.scenario.is_empty() => fill(&arguments, file),
        _ => run_all(&arguments),
    };
    match done {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the faults that the matrix lacks.
fn fill(arguments: &Arguments, file: &Path) -> Result<bool> {
    let end = Instant::now() + Duration::from_secs(arguments.seconds);
    let mut passed = true;
    while let Some(scenario) = matrix::next(&matrix::read(file)?, sandbox::is_root()) {
        if arguments.seconds > 0 && Instant::now() >= end {
            eprintln!("the matrix still lacks {}", scenario.faults_named());
            return Ok(false);
        }
        passed &= enter(arguments, &scenario.faults_named())?;
    }
    Ok(passed)
}

/// Runs every scenario, each in its own namespaces. Returns whether all passed.
fn run_all(arguments: &Arguments) -> Result<bool> {
    if sandbox::is_inside() {
        sandbox::end_with_the_outer();
        return run(arguments, &arguments.scenario[0]);
    }
    let mut passed = true;
    let failed = arguments.out.join(FAILED);
    match fs::remove_file(&failed) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| failed.display().to_string());
        }
        _ => {}
    }
    let usual = [USUAL.to_owned()];
    let scenarios = if arguments.scenario.is_empty() {
        &usual[..]
    } else {
        &arguments.scenario
    };
    for name in scenarios {
        passed &= enter(arguments, name)?;
    }
    // Repeated at the end, where it is not lost between the lines of the other scenarios.
    if let Ok(reasons) = fs::read_to_string(&failed) {
        eprint!("these scenarios failed:\n{reasons}");
    }
    Ok(passed)
}

/// Notes why a scenario failed. Scenarios run in processes of their own.
fn note_failure(out: &Path, name: &str, seed: u64, reasons: &[String]) -> Result<()> {
    fs::create_dir_all(out)?;
    let path = out.join(FAILED);
    let mut file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)?;
    for reason in reasons {
        writeln!(file, "{name}, seed {seed}: {reason}")?;
    }
    Ok(())
}

fn enter(arguments: &Arguments, name: &str) -> Result<bool> {
    let rooted = find(name)?.rooted();
    ensure!(
        rooted.is_empty() || sandbox::is_root(),
        "{name} needs root for {}; `laptop` has the faults that need none",
        rooted.join(", ")
    );
    sandbox::enter(&inner(arguments, name))
}

fn find(name: &str) -> Result<scenario::Scenario> {
    scenario::named(name).with_context(|| format!("there is no scenario {name}; see --list"))
}

/// The arguments of the process that runs one scenario.
fn inner(arguments: &Arguments, name: &str) -> Vec<OsString> {
    let seed = arguments.seed.unwrap_or_else(rand::random);
    let mut all: Vec<OsString> = [
        ("--scenario", name.to_owned()),
        ("--seed", seed.to_string()),
        // With a matrix, the limit is for all runs together.
        (
            "--seconds",
            match arguments.matrix {
                Some(_) => "0".to_owned(),
                None => arguments.seconds.to_string(),
            },
        ),
        ("--hold", arguments.hold.to_string()),
        ("--rate", arguments.rate.to_string()),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.into(), value.into()])
    .collect();
    all.extend(["--out".into(), arguments.out.clone().into_os_string()]);
    if let Some(file) = &arguments.matrix {
        all.extend(["--matrix".into(), file.into()]);
        all.extend(["--commit".into(), arguments.commit.clone().into()]);
    }
    if let Some(nodes) = arguments.nodes {
        all.extend(["--nodes".into(), nodes.to_string().into()]);
    }
    all
}

fn run(arguments: &Arguments, name: &str) -> Result<bool> {
    let options = Options {
        scenario: find(name)?,
        least: Duration::from_secs(arguments.seconds),
        hold: Duration::from_secs(arguments.hold),
        seed: arguments.seed.unwrap_or_else(rand::random),
        nodes: arguments.nodes,
        rate: (arguments.rate > 0.0).then_some(arguments.rate),
        out: arguments.out.clone(),
    };
    eprintln!("== {name}, seed {}", options.seed);
    let runtime = tokio::runtime::Runtime::new().context("cannot start the runtime")?;
    let verdict = runtime.block_on(async {
        tokio::select! {
            verdict = runner::run(&options) => verdict,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        }
    });
    let verdict = verdict.inspect_err(|error| {
        // There was nothing to judge. The last line of output must show that too.
        let nothing = serde_json::json!({
            "scenario": name, "seed": options.seed, "accepted": 0, "lost": 0, "duplicated": 0, "reordered": 0,
            "longest_unavailable_ms": null, "failures": [format!("{error:#}")],
        });
        println!("{nothing}");
        // The error itself is reported by the caller.
        let _ = note_failure(&arguments.out, name, options.seed, &[format!("{error:#}")]);
    })?;
    let troubles = verdict.troubles();
    for trouble in &troubles {
        eprintln!("{trouble}");
    }
    if !verdict.passed() {
        note_failure(&arguments.out, name, options.seed, &troubles)?;
    }
    if let Some(file) = &arguments.matrix {
        matrix::add(file, &Run::of(&verdict, &arguments.commit, arguments.rate))?;
    }
    println!("{}", verdict.json()?);
    Ok(verdict.passed())
}
