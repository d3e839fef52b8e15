//! Runs each seed in a separate process, a few at a time. This isolates seeds from each other, lets
//! the seed determine the OS's random values ([`randomness.c`](randomness.c)), and allows a hung
//! run to be killed.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Mutex, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, thread};

use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::fmt::time::FormatTime;

use super::run::{Plan, RunResult};

/// The test that runs a single plan when the variables below are set.
const ENTRY_TEST: &str = "simulation::every_seed_upholds_all_guarantees";
const PLAN_ENV: &str = "ROOST_SIMULATION_PLAN";
const RESULT_ENV: &str = "ROOST_SIMULATION_RESULT";
/// Environment variable with a `tracing` filter for the nodes' logs, which are written next to the
/// result. If it is unset, nothing is logged.
const LOG_ENV: &str = "ROOST_SIMULATION_LOG";
const RANDOMNESS_ENV: &str = "ROOST_SIMULATION_RANDOMNESS";
/// Time after which a run is considered hung. A normal run takes a second or two.
const RUN_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Stamps log lines with the run's virtual time.
struct VirtualTime;

impl FormatTime for VirtualTime {
    fn format_time(&self, writer: &mut Writer<'_>) -> std::fmt::Result {
        thread_local!(static STARTED: tokio::time::Instant = tokio::time::Instant::now());
        write!(
            writer,
            "{:.3}s",
            STARTED.with(tokio::time::Instant::elapsed).as_secs_f64()
        )
    }
}

/// Runs the plan passed to this process, if any, and returns whether there was one.
pub(super) fn run_if_child() -> bool {
    let (Ok(plan), Some(result_path)) = (std::env::var(PLAN_ENV), std::env::var_os(RESULT_ENV))
    else {
        return false;
    };
    let plan: Plan = serde_json::from_str(&plan).expect("the parent wrote a valid plan");
    if let Ok(filter) = std::env::var(LOG_ENV) {
        tracing_subscriber::fmt()
            .with_env_filter(filter)
            .with_timer(VirtualTime)
            .with_ansi(false)
            .init();
    }
    // Use a new thread, which has not generated any random values yet.
    let result = thread::spawn(move || super::run::run(plan)).join();
    let result = result.expect("the run does not panic");
    let result = serde_json::to_vec(&result).expect("the result is serializable");
    fs::write(result_path, result).expect("the result file is writable");
    true
}

/// Runs plans in one process per CPU, and passes each result to `on_result`, which returns `false`
/// to stop. `failpoint` is the failpoint to enable, if any.
pub(crate) fn run_all(
    plans: &[Plan],
    failpoint: Option<&str>,
    mut on_result: impl FnMut(Result<RunResult, String>) -> bool + Send,
) {
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let next_index = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let on_result = Mutex::new(&mut on_result);
    thread::scope(|scope| {
        for _ in 0..workers.min(plans.len()) {
            scope.spawn(|| {
                while let Some(plan) = plans.get(next_index.fetch_add(1, Ordering::Relaxed))
                    && !stop.load(Ordering::Relaxed)
                {
                    let result = run_one(*plan, failpoint);
                    let mut on_result = on_result.lock().unwrap_or_else(PoisonError::into_inner);
                    if !on_result(result) {
                        stop.store(true, Ordering::Relaxed);
                    }
                }
            });
        }
    });
}

/// Runs a plan in a separate process.
pub(crate) fn run_one(plan: Plan, failpoint: Option<&str>) -> Result<RunResult, String> {
    static NEXT_RUN: AtomicUsize = AtomicUsize::new(0);
    let number = NEXT_RUN.fetch_add(1, Ordering::Relaxed);
    let name = format!("run-{}-{number}", std::process::id());
    let path = |extension: &str| temp_dir().join(format!("{name}.{extension}"));
    let stdout_file = fs::File::create(path("log")).expect("the target directory is writable");
    let stderr_file = stdout_file
        .try_clone()
        .expect("the file handle can be cloned");
    let mut command = Command::new(std::env::current_exe().expect("the test binary has a path"));
    command
        .args([ENTRY_TEST, "--exact", "--include-ignored", "--nocapture"])
        .env(
            PLAN_ENV,
            serde_json::to_string(&plan).expect("the plan is serializable"),
        )
        .env(RESULT_ENV, path("json"))
        .env(RANDOMNESS_ENV, plan.seed.to_string())
        .env("LD_PRELOAD", randomness_library())
        .env_remove("ROOST_FAILPOINT")
        .stdin(Stdio::null())
        .stdout(stdout_file)
        .stderr(stderr_file);
    if let Some(failpoint) = failpoint {
        command.env("ROOST_FAILPOINT", failpoint);
    }
    let mut child = command.spawn().expect("the test binary can be spawned");
    let started_at = Instant::now();
    let succeeded = loop {
        match child.try_wait().expect("the child can be waited on") {
            Some(status) => break status.success(),
            None if started_at.elapsed() > RUN_TIMEOUT => {
                let _ = child.kill();
                let _ = child.wait();
                break false;
            }
            None => thread::sleep(POLL_INTERVAL),
        }
    };
    let result = fs::read(path("json")).ok().filter(|_| succeeded);
    let result = result.and_then(|result| serde_json::from_slice::<RunResult>(&result).ok());
    let _ = fs::remove_file(path("json"));
    match result {
        Some(result) => {
            if result.findings.is_empty() {
                let _ = fs::remove_file(path("log"));
            }
            Ok(result)
        }
        None => Err(format!(
            "seed {} did not produce a result after {:?}; its output is in {}",
            plan.seed,
            started_at.elapsed(),
            path("log").display()
        )),
    }
}

fn temp_dir() -> &'static Path {
    Path::new(env!("CARGO_TARGET_TMPDIR"))
}

/// Returns the library that overrides the OS's random values, compiling it once per process. Any
/// system that can link Rust has a C compiler.
fn randomness_library() -> &'static Path {
    static LIBRARY: OnceLock<PathBuf> = OnceLock::new();
    LIBRARY.get_or_init(|| {
        let library = temp_dir().join("randomness.so");
        let temp_path = temp_dir().join(format!("randomness-{}.so", std::process::id()));
        let source = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/tests/it/simulation/randomness.c"
        );
        let compile_status = Command::new("cc")
            .args(["-O2", "-Wall", "-shared", "-fPIC", "-o"])
            .arg(&temp_path)
            .arg(source)
            .status();
        assert!(
            compile_status.is_ok_and(|status| status.success()),
            "cc failed to compile {source}"
        );
        // Rename the finished library into place, because another process may be compiling it too.
        fs::rename(&temp_path, &library).expect("the target directory is writable");
        library
    })
}
