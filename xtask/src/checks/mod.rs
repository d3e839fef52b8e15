//! `test`: the CI checks. [`CHECKS`] drives selection, execution order and the help text.
//!
//! The checks can run on any machine. They all compile the whole workspace in one profile, so they
//! share build artifacts. A failed check does not stop later ones, but tests are skipped if the
//! build fails.

mod cargo;
mod fault_injection;
mod release;

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::workspace::{Workspace, run};
use crate::{
    chart, dependency_checks, doc_checks, fuzz, help, instruction_counts, next_feature_level,
    rocksdb, system_packages, tools, web,
};
use cargo::{
    MUTATION_TESTS, build, documentation_tests, lints, node_tests, process_tests, rustdoc,
    simulation, unit_tests,
};
use fault_injection::chaos_tests;
use release::{packaged_binary, packages};

/// libFuzzer run time per target in a full run. In every run, the unit tests also exercise the
/// targets with fixed inputs.
const FUZZ_SECONDS: u64 = 30;

/// Environment variable with the seed of randomized tests. `.cargo/config.toml` sets the default.
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";

/// Name of the check that [`Prerequisite::Build`] refers to.
const BUILD: &str = "build";

/// All checks, ordered so that cheap failures come first.
const CHECKS: &[Check] = &[
    Check {
        name: "format",
        description: "Rust formatting",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| run(workspace.cargo().args(["fmt", "--all", "--check"])).map(passed),
    },
    Check {
        name: "dependencies",
        description: "Licenses, duplicate versions, unused dependencies and features",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::audit(workspace).map(passed),
    },
    Check {
        name: "advisories",
        description: "Security advisories and yanked crates; needs internet access",
        min_mode: None,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::advisories(workspace).map(passed),
    },
    Check {
        name: "workflow",
        description: "GitHub Actions workflow, with actionlint",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::Sources,
        run: workflow,
    },
    Check {
        name: "next-level",
        description: "The example format change still applies",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| next_feature_level::check(workspace).map(passed),
    },
    Check {
        name: "lints",
        description: "Clippy, with warnings as errors",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| lints(workspace).map(passed),
    },
    Check {
        name: BUILD,
        description: "All binaries and tests compile",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| build(workspace).map(passed),
    },
    Check {
        name: "unit",
        description: "Unit and property tests",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| unit_tests(workspace, plan.seed).map(passed),
    },
    Check {
        name: "web",
        description: "Biome, type checks and tests for the TypeScript SDK and web app",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| web::test(workspace).map(passed),
    },
    Check {
        name: "counts",
        description: "Instruction counts of hot paths",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| instruction_counts::check(workspace).map(passed),
    },
    Check {
        name: "help",
        description: "Help texts in xtask/help match the binaries",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| help::check(workspace).map(passed),
    },
    Check {
        name: "docs",
        description: "Links and commands in the documentation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| doc_checks::check(workspace, &help()).map(passed),
    },
    Check {
        name: "chart",
        description: "The Helm chart's examples and validation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| match tools::helm(workspace) {
            Some(_) => chart::check(workspace).map(passed),
            None => Ok(skipped("install either helm or micromamba")),
        },
    },
    Check {
        name: "doctests",
        description: "Examples in the API documentation",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| documentation_tests(workspace).map(passed),
    },
    Check {
        name: "rustdoc",
        description: "Links in the API documentation",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| rustdoc(workspace).map(passed),
    },
    Check {
        name: "simulation",
        description: "Deterministic simulation of a cluster",
        min_mode: Some(Mode::Quick),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| simulation(workspace, plan).map(passed),
    },
    Check {
        name: "mutation",
        description: "The simulation detects deliberate bugs",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, _| node_tests(workspace, MUTATION_TESTS, &[]).map(passed),
    },
    Check {
        name: "process",
        description: "End-to-end tests with real node processes",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| run(&mut process_tests(workspace, plan.seed)?).map(passed),
    },
    Check {
        name: "chaos",
        description: "Fault injection into a cluster under load",
        min_mode: Some(Mode::Default),
        prerequisite: Prerequisite::Build,
        run: chaos_tests,
    },
    Check {
        name: "fuzz",
        description: "Coverage-guided fuzzing of the decoders",
        min_mode: Some(Mode::Full),
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| fuzz::run_all(workspace, FUZZ_SECONDS).map(passed),
    },
    Check {
        name: "packages",
        description: "The output of `dist` installs on Debian 12 and 13; needs root",
        min_mode: None,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| packages(workspace).map(passed),
    },
    Check {
        name: "packaged-binary",
        description: "Process and chaos tests with the binary from `dist`; needs root",
        min_mode: None,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| packaged_binary(workspace).map(passed),
    },
];

/// The checks that a command line selects, and how thoroughly to run them.
pub(crate) struct Plan {
    checks: Vec<&'static Check>,
    mode: Mode,
    /// Seed for the randomized tests. Set only in a full run.
    seed: Option<u64>,
}

struct Check {
    name: &'static str,
    description: &'static str,
    /// The least thorough mode that includes the check, or `None` if it only runs when named.
    min_mode: Option<Mode>,
    prerequisite: Prerequisite,
    run: fn(&Workspace, &Plan) -> Result<Outcome>,
}

#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Mode {
    Quick,
    Default,
    Full,
}

/// Prerequisites of a check. Each variant includes the previous one.
#[derive(Clone, Copy, PartialEq)]
enum Prerequisite {
    Sources,
    /// The C++ toolchain and the RocksDB library.
    RocksDb,
    /// A successful [`BUILD`] check.
    Build,
}

#[derive(Clone, Copy, PartialEq)]
enum Outcome {
    Passed,
    Failed,
    Skipped,
}

struct CheckResult {
    name: &'static str,
    elapsed: Duration,
    outcome: Outcome,
}

impl Plan {
    /// Parses the arguments of `cargo xtask test`.
    ///
    /// # Errors
    ///
    /// Fails on conflicting options or an unknown argument. The error for an unknown check lists
    /// the valid names.
    pub(crate) fn parse(args: &[&str]) -> Result<Self> {
        let (options, names): (Vec<&str>, Vec<&str>) =
            args.iter().partition(|arg| arg.starts_with('-'));
        let mode = match options.as_slice() {
            [] => Mode::Default,
            ["--quick"] => Mode::Quick,
            ["--full"] => Mode::Full,
            _ => anyhow::bail!(
                "expected either --quick or --full, got {}",
                options.join(" ")
            ),
        };
        let valid_names: Vec<&str> = CHECKS.iter().map(|check| check.name).collect();
        if let Some(name) = names.iter().find(|name| !valid_names.contains(name)) {
            anyhow::bail!(
                "unknown check `{name}`; valid names: {}",
                valid_names.join(", ")
            );
        }
        let is_selected = |check: &Check| match names.as_slice() {
            [] => check.min_mode.is_some_and(|min_mode| min_mode <= mode),
            names => names.contains(&check.name),
        };
        let needs_build = CHECKS
            .iter()
            .any(|check| is_selected(check) && check.prerequisite == Prerequisite::Build);
        let checks = CHECKS
            .iter()
            .filter(|check| is_selected(check) || (needs_build && check.name == BUILD));
        Ok(Self {
            checks: checks.collect(),
            mode,
            seed: (mode == Mode::Full).then(random_seed),
        })
    }

    /// Runs the checks and prints a summary. Returns `false` if any check failed.
    ///
    /// # Errors
    ///
    /// Fails if the build prerequisites cannot be installed. A failed check is not an error.
    pub(crate) fn run(&self, workspace: &Workspace) -> Result<bool> {
        system_packages::ensure_command("git", &["--version"], "git")?;
        let needs_compiler = self
            .checks
            .iter()
            .any(|check| check.prerequisite != Prerequisite::Sources);
        if needs_compiler {
            system_packages::ensure()?;
            rocksdb::ensure(workspace)?;
        }
        // A plain `cargo build` before the first xtask run may already have compiled RocksDB.
        let rocksdb_builds = rocksdb::completed_builds(&workspace.target).len();
        print_seed(self.seed);
        let mut results = Vec::new();
        let mut build_failed = false;
        for check in &self.checks {
            let result = run_timed(check.name, || {
                if build_failed && check.prerequisite == Prerequisite::Build {
                    return Ok(skipped("the build failed"));
                }
                (check.run)(workspace, self)
            });
            build_failed |= check.name == BUILD && result.outcome == Outcome::Failed;
            results.push(result);
        }
        if needs_compiler {
            results.push(run_timed("RocksDB compiled once", || {
                anyhow::ensure!(
                    rocksdb::completed_builds(&workspace.target).len() <= rocksdb_builds,
                    "RocksDB was recompiled: check that .cargo/config.toml includes \
                     .cargo/rocksdb.toml"
                );
                Ok(Outcome::Passed)
            }));
        }
        print_summary(&results);
        print_seed(self.seed);
        Ok(results.iter().all(|check| check.outcome != Outcome::Failed))
    }
}

/// Returns the text of `cargo xtask test --help`.
pub(crate) fn help() -> String {
    let mut text = "\
Usage: cargo xtask test [--quick | --full] [NAME...]

Runs the CI checks. With names, runs only those checks and builds what they need.

Options:
  --quick  Run only the quick checks, with a few simulation seeds
  --full   Add the full checks, slow tests and random seeds

Checks (each mode includes the previous ones: quick, default, full):"
        .to_owned();
    for check in CHECKS {
        let mode = match check.min_mode {
            Some(Mode::Quick) => "quick",
            Some(Mode::Default) => "default",
            Some(Mode::Full) => "full",
            None => "by name",
        };
        text += &format!("\n  {:<17}{mode:<9}{}", check.name, check.description);
    }
    text
}

fn passed((): ()) -> Outcome {
    Outcome::Passed
}

fn skipped(reason: &str) -> Outcome {
    println!("skipped: {reason}");
    Outcome::Skipped
}

/// Returns a 32-bit seed, so that tests can add offsets to it without overflow.
fn random_seed() -> u64 {
    RandomState::new().hash_one(()) >> 32
}

fn print_seed(seed: Option<u64>) {
    if let Some(seed) = seed {
        println!("random seed {seed}; reproduce a test with {SEED_VARIABLE}={seed}");
    }
}

fn run_timed(name: &'static str, body: impl FnOnce() -> Result<Outcome>) -> CheckResult {
    println!("\n== {name}");
    let started_at = Instant::now();
    let outcome = body().unwrap_or_else(|error| {
        println!("{error:#}");
        Outcome::Failed
    });
    let elapsed = started_at.elapsed();
    println!(
        "== {name}: {} in {}",
        outcome_label(outcome),
        format_duration(elapsed)
    );
    CheckResult {
        name,
        elapsed,
        outcome,
    }
}

fn outcome_label(outcome: Outcome) -> &'static str {
    match outcome {
        Outcome::Passed => "passed",
        Outcome::Failed => "FAILED",
        Outcome::Skipped => "skipped",
    }
}

fn print_summary(results: &[CheckResult]) {
    println!("\n== summary");
    for CheckResult {
        name,
        elapsed,
        outcome,
    } in results
    {
        println!(
            "{:<8} {name}, {}",
            outcome_label(*outcome),
            format_duration(*elapsed)
        );
    }
    let total = results.iter().map(|check| check.elapsed).sum();
    println!("{} checks in {}", results.len(), format_duration(total));
}

/// Formats a duration for display, such as `4 min 09 s`.
fn format_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, _) => format!("{:.1} s", duration.as_secs_f64()),
        (minutes, seconds) => format!("{minutes} min {seconds:02} s"),
    }
}

fn workflow(workspace: &Workspace, _: &Plan) -> Result<Outcome> {
    match tools::actionlint(workspace) {
        Some(mut actionlint) => run(&mut actionlint).map(passed),
        None => Ok(skipped(
            "actionlint is not available; install either actionlint or micromamba",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn selected_checks(args: &[&str]) -> Result<Vec<&'static str>> {
        Ok(Plan::parse(args)?
            .checks
            .iter()
            .map(|check| check.name)
            .collect())
    }

    #[test]
    fn named_checks_include_the_build_only_if_needed() -> Result<()> {
        assert_eq!(selected_checks(&["web", "format"])?, ["format", "web"]);
        assert_eq!(
            selected_checks(&["docs", "unit"])?,
            ["build", "unit", "docs"]
        );
        Ok(())
    }

    #[test]
    fn modes_select_their_checks() -> Result<()> {
        assert_eq!(
            selected_checks(&["--quick"])?,
            ["format", "build", "unit", "simulation"]
        );
        let (default, full) = (selected_checks(&[])?, selected_checks(&["--full"])?);
        assert!(default.contains(&"chaos") && !default.contains(&"workflow"));
        assert!(full.contains(&"workflow") && !full.contains(&"advisories"));
        Ok(())
    }

    #[test]
    fn rejects_invalid_arguments() {
        assert!(
            selected_checks(&["fly"]).is_err_and(|error| error.to_string().contains("format, "))
        );
        assert!(selected_checks(&["--quick", "--full"]).is_err());
    }

    #[test]
    fn formats_durations() {
        assert_eq!(format_duration(Duration::from_millis(1_240)), "1.2 s");
        assert_eq!(format_duration(Duration::from_secs(249)), "4 min 09 s");
    }
}
