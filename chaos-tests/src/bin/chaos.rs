//! Injects faults into a cluster under load and checks that its guarantees hold. Run by
//! `cargo xtask chaos`.
//!
//! Each scenario ends with one line of JSON on stdout. Progress goes to stderr.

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

/// Injects faults into a cluster under load and checks that its guarantees hold.
#[derive(Debug, Parser)]
#[command(name = "chaos")]
struct Args {
    /// Scenario to run; see --list. Comma-separated scenarios run in sequence. Each prints its own
    /// result line, and the exit code covers all of them [default: processes+partitions, on one
    /// cluster].
    #[arg(long, value_delimiter = ',')]
    scenario: Vec<String>,
    /// Minimum duration in seconds; the scenario repeats until it has elapsed.
    #[arg(long, default_value_t = 0)]
    seconds: u64,
    /// Minimum duration of each fault, in seconds.
    #[arg(long, default_value_t = 6)]
    hold: u64,
    /// Seed for all random choices; random if omitted.
    #[arg(long)]
    seed: Option<u64>,
    /// Number of nodes; defaults to what the scenario requires.
    #[arg(long)]
    nodes: Option<u16>,
    /// Total messages per second across all clients; 0 means as many as the cluster accepts.
    #[arg(long, default_value_t = 1_000.0)]
    rate: f64,
    /// Output directory for reports.
    #[arg(long, default_value = "chaos-reports")]
    out: PathBuf,
    /// List all scenarios and exit.
    #[arg(long)]
    list: bool,
    /// Append each run to this file. Without --scenario, run the faults missing from the matrix
    /// until it is complete or about --seconds have elapsed, and succeed only if it is complete.
    #[arg(long, value_name = "FILE", num_args = 0..=1, default_missing_value = DEFAULT_MATRIX_FILE)]
    matrix: Option<PathBuf>,
    /// Commit under test, recorded in the matrix.
    #[arg(long, default_value = "unknown")]
    commit: String,
}

/// Default matrix file, relative to the repository root.
const DEFAULT_MATRIX_FILE: &str = "chaos-tests/matrix.jsonl";
/// File in the report directory that lists why each failed scenario failed.
const FAILURES_FILE: &str = "failed.txt";
/// The default scenario.
const DEFAULT_SCENARIO: &str = "processes+partitions";

fn main() -> ExitCode {
    let args = Args::parse();
    if args.list {
        for (name, description) in scenario::list() {
            println!("{name:24} {description}");
        }
        return ExitCode::SUCCESS;
    }
    let result = match &args.matrix {
        Some(file) if args.scenario.is_empty() => fill_matrix(&args, file),
        _ => run_all(&args),
    };
    match result {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("chaos: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the faults that are missing from the matrix. Stops at the first failed run, which does not
/// count toward the matrix and could otherwise be repeated forever.
fn fill_matrix(args: &Args, file: &Path) -> Result<bool> {
    let deadline = Instant::now() + Duration::from_secs(args.seconds);
    while let Some(scenario) = matrix::next_scenario(&matrix::read(file)?, sandbox::is_root()) {
        if args.seconds > 0 && Instant::now() >= deadline {
            eprintln!("the matrix is still missing {}", scenario.fault_names());
            return Ok(false);
        }
        if !run_in_sandbox(args, &scenario.fault_names())? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Runs every scenario, each in its own namespaces. Returns whether all passed.
fn run_all(args: &Args) -> Result<bool> {
    if sandbox::is_inside() {
        sandbox::exit_with_parent();
        return run(args, &args.scenario[0]);
    }
    let mut passed = true;
    let failures_file = args.out.join(FAILURES_FILE);
    match fs::remove_file(&failures_file) {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            return Err(error).with_context(|| failures_file.display().to_string());
        }
        _ => {}
    }
    let default_scenarios = [DEFAULT_SCENARIO.to_owned()];
    let scenarios = if args.scenario.is_empty() {
        &default_scenarios[..]
    } else {
        &args.scenario
    };
    for name in scenarios {
        passed &= run_in_sandbox(args, name)?;
    }
    // Print the failures again at the end, so that they are not buried in the output of other
    // scenarios.
    if let Ok(reasons) = fs::read_to_string(&failures_file) {
        eprint!("failed scenarios:\n{reasons}");
    }
    Ok(passed)
}

/// Records why a scenario failed. Uses a file because each scenario runs in its own process.
fn record_failure(report_dir: &Path, name: &str, seed: u64, reasons: &[String]) -> Result<()> {
    fs::create_dir_all(report_dir)?;
    let path = report_dir.join(FAILURES_FILE);
    let mut file = fs::OpenOptions::new()
        .create(true)
        .append(true)
        .open(&path)?;
    for reason in reasons {
        writeln!(file, "{name}, seed {seed}: {reason}")?;
    }
    Ok(())
}

fn run_in_sandbox(args: &Args, name: &str) -> Result<bool> {
    let root_only_faults = find_scenario(name)?.faults_requiring_root();
    ensure!(
        root_only_faults.is_empty() || sandbox::is_root(),
        "{name} requires root for {}; use the `rootless` scenario to run without root",
        root_only_faults.join(", ")
    );
    sandbox::enter(&child_args(args, name))
}

fn find_scenario(name: &str) -> Result<scenario::Scenario> {
    scenario::parse(name).with_context(|| format!("unknown scenario {name}; see --list"))
}

/// Returns the arguments for the child process that runs one scenario.
fn child_args(args: &Args, name: &str) -> Vec<OsString> {
    let seed = args.seed.unwrap_or_else(rand::random);
    let mut argv: Vec<OsString> = [
        ("--scenario", name.to_owned()),
        ("--seed", seed.to_string()),
        // With a matrix, the duration applies to all runs combined.
        (
            "--seconds",
            match args.matrix {
                Some(_) => "0".to_owned(),
                None => args.seconds.to_string(),
            },
        ),
        ("--hold", args.hold.to_string()),
        ("--rate", args.rate.to_string()),
    ]
    .into_iter()
    .flat_map(|(flag, value)| [flag.into(), value.into()])
    .collect();
    argv.extend(["--out".into(), args.out.clone().into_os_string()]);
    if let Some(file) = &args.matrix {
        argv.extend(["--matrix".into(), file.into()]);
        argv.extend(["--commit".into(), args.commit.clone().into()]);
    }
    if let Some(nodes) = args.nodes {
        argv.extend(["--nodes".into(), nodes.to_string().into()]);
    }
    argv
}

fn run(args: &Args, name: &str) -> Result<bool> {
    let options = Options {
        scenario: find_scenario(name)?,
        min_duration: Duration::from_secs(args.seconds),
        hold: Duration::from_secs(args.hold),
        seed: args.seed.unwrap_or_else(rand::random),
        nodes: args.nodes,
        rate: (args.rate > 0.0).then_some(args.rate),
        report_dir: args.out.clone(),
    };
    eprintln!("== {name}, seed {}", options.seed);
    let runtime = tokio::runtime::Runtime::new().context("failed to start the runtime")?;
    let verdict = runtime.block_on(async {
        tokio::select! {
            verdict = runner::run(&options) => verdict,
            _ = tokio::signal::ctrl_c() => anyhow::bail!("interrupted"),
        }
    });
    let verdict = verdict.inspect_err(|error| {
        // There is no history to check. The last line of output must still report the failure.
        let failure_verdict = serde_json::json!({
            "scenario": name, "seed": options.seed,
            "accepted": 0, "lost": 0, "duplicated": 0, "reordered": 0,
            "longest_unavailable_ms": null, "failures": [format!("{error:#}")],
        });
        println!("{failure_verdict}");
        // The caller reports the error itself.
        let _ = record_failure(&args.out, name, options.seed, &[format!("{error:#}")]);
    })?;
    let reasons = verdict.failure_reasons();
    for reason in &reasons {
        eprintln!("{reason}");
    }
    if verdict.passed() {
        eprintln!("{name} passed");
    } else {
        record_failure(&args.out, name, options.seed, &reasons)?;
    }
    if let Some(file) = &args.matrix {
        matrix::append(file, &Run::from_verdict(&verdict, &args.commit, args.rate))?;
    }
    println!("{}", verdict.to_json()?);
    Ok(verdict.passed())
}
