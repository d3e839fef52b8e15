//! `test`: the checks. [`CHECKS`] drives selection, execution order and the help text.
//!
//! A failed check does not stop later ones, but tests are skipped if the build fails.

mod cargo;
mod nextest;
mod release;

use std::hash::{BuildHasher as _, RandomState};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::workspace::{Profile, Workspace, run};
use crate::{
    bench, chaos, chart, dependency_checks, doc_checks, fuzz, help, instruction_counts,
    next_feature_level, system_packages, tools, web,
};
use cargo::{build, documentation_tests, lints, rustdoc};
use release::{packaged_binary, packages};

/// libFuzzer run time per target in a full run. In every run, the unit tests also exercise the
/// targets with fixed inputs.
const FUZZ_SECONDS: u64 = 30;

/// Environment variable with the seed of randomized tests. `.cargo/config.toml` sets the default.
const SEED_VARIABLE: &str = "PROPTEST_RNG_SEED";

/// Name of the check that [`Prerequisite::Build`] refers to.
const BUILD: &str = "build";

/// All checks, by tier. Within a tier, cheap failures come first.
const CHECKS: &[Check] = &[
    Check {
        name: BUILD,
        description: "All binaries and tests compile",
        tier: Tier::Default,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| build(workspace).map(passed),
    },
    Check {
        name: "unit",
        description: "Unit and property tests, and a few simulation seeds",
        tier: Tier::Default,
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| nextest::unit(workspace, plan).map(passed),
    },
    Check {
        name: "doctests",
        description: "Examples in the API documentation",
        tier: Tier::Default,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| documentation_tests(workspace).map(passed),
    },
    Check {
        name: "web",
        description: "Biome, type checks and tests for the TypeScript SDK and web app",
        tier: Tier::Default,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| web::test(workspace).map(passed),
    },
    Check {
        name: "smoke",
        description: "The main end-to-end paths on real processes, and node kills",
        tier: Tier::Default,
        prerequisite: Prerequisite::Build,
        run: |workspace, plan| nextest::smoke(workspace, plan).map(passed),
    },
    Check {
        name: "format",
        description: "Rust formatting",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| run(workspace.cargo().args(["fmt", "--all", "--check"])).map(passed),
    },
    Check {
        name: "dependencies",
        description: "Licenses, duplicate versions and features",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::audit(workspace).map(passed),
    },
    Check {
        name: "next-level",
        description: "The example format change still applies",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| next_feature_level::check(workspace).map(passed),
    },
    Check {
        name: "help",
        description: "Help texts in xtask/help match the binaries",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| help::check(workspace).map(passed),
    },
    Check {
        name: "docs",
        description: "Links, paths and commands in the documentation; the book builds",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Build,
        run: docs,
    },
    Check {
        name: "chart",
        description: "The Helm chart's examples and validation",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| match tools::helm(workspace) {
            Some(_) => chart::check(workspace).map(passed),
            None => Ok(skipped("install either helm or micromamba")),
        },
    },
    Check {
        name: "selection",
        description: "Every Rust test belongs to exactly one check",
        tier: Tier::Extended,
        prerequisite: Prerequisite::Build,
        run: |workspace, _| nextest::selection(workspace).map(passed),
    },
    Check {
        name: "lints",
        description: "Clippy and unused dependencies, with warnings as errors",
        tier: Tier::Extended,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| lints(workspace).map(passed),
    },
    Check {
        name: "simulation",
        description: "More simulation seeds, and deliberate bugs that it must detect",
        tier: Tier::Extended,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| nextest::simulation(workspace, plan).map(passed),
    },
    Check {
        name: "counts",
        description: "Instruction counts of hot paths",
        tier: Tier::Extended,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| {
            instruction_counts::check(&workspace.prepare(Profile::Fast)?).map(passed)
        },
    },
    Check {
        name: "process",
        description: "The other end-to-end tests: browsers, proxies, third-party clients",
        tier: Tier::Extended,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| nextest::process(workspace, plan).map(passed),
    },
    Check {
        name: "chaos",
        description: "The main faults of each kind, injected into a cluster under load",
        tier: Tier::Extended,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| nextest::scenarios(workspace, plan, "chaos"),
    },
    Check {
        name: "workflow",
        description: "GitHub Actions workflow, with actionlint",
        tier: Tier::Full,
        prerequisite: Prerequisite::Sources,
        run: workflow,
    },
    Check {
        name: "rustdoc",
        description: "Links in the API documentation",
        tier: Tier::Full,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| rustdoc(workspace).map(passed),
    },
    Check {
        name: "slow",
        description: "Tests that take minutes or need large toolchains",
        tier: Tier::Full,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| nextest::slow(workspace, plan).map(passed),
    },
    Check {
        name: "chaos-long",
        description: "Every fault, held longer, and an upgrade that changes formats",
        tier: Tier::Full,
        prerequisite: Prerequisite::RocksDb,
        run: long_chaos,
    },
    Check {
        name: "soak",
        description: "Resource usage levels off in a short run of realistic traffic",
        tier: Tier::Full,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| bench::run_with(workspace, &["--scenario=soak", "--quick"]).map(passed),
    },
    Check {
        name: "fuzz",
        description: "Coverage-guided fuzzing of the decoders",
        tier: Tier::Full,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, _| {
            fuzz::run_all(&workspace.prepare(Profile::Fast)?, FUZZ_SECONDS).map(passed)
        },
    },
    Check {
        name: "chaos-all",
        description: "Each fault once, in less time than `chaos-long`",
        tier: Tier::ByName,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| nextest::scenarios(workspace, plan, "chaos-all"),
    },
    Check {
        name: "advisories",
        description: "Security advisories and yanked crates; needs internet access",
        tier: Tier::ByName,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| dependency_checks::advisories(workspace).map(passed),
    },
    Check {
        name: "packages",
        description: "The output of `dist` installs on Debian 12 and 13; needs root",
        tier: Tier::ByName,
        prerequisite: Prerequisite::Sources,
        run: |workspace, _| packages(workspace).map(passed),
    },
    Check {
        name: "packaged-binary",
        description: "Process and chaos tests with the binary from `dist`; needs root",
        tier: Tier::ByName,
        prerequisite: Prerequisite::RocksDb,
        run: |workspace, plan| packaged_binary(workspace, plan).map(passed),
    },
];

/// The checks that a command line selects, and how thoroughly to run them.
pub(crate) struct Plan {
    checks: Vec<&'static Check>,
    /// Arguments for nextest, such as the name of a test.
    nextest_args: Vec<String>,
    /// Seed for the randomized tests. Set only in a full run.
    seed: Option<u64>,
}

struct Check {
    name: &'static str,
    description: &'static str,
    tier: Tier,
    prerequisite: Prerequisite,
    run: fn(&Workspace, &Plan) -> Result<Outcome>,
}

#[derive(Clone, Copy, PartialEq)]
enum Tier {
    /// Needs neither root, an optimized build, nor a system package that `up` does not need.
    Default,
    /// Runs in CI, after the default checks.
    Extended,
    Full,
    ByName,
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
        let mut parts = args.splitn(2, |arg| *arg == "--");
        let args = parts.next().unwrap_or_default();
        let nextest_args = parts.flatten().map(ToString::to_string).collect();
        let (options, names): (Vec<&str>, Vec<&str>) =
            args.iter().partition(|arg| arg.starts_with('-'));
        let tiers: &[Tier] = match options.as_slice() {
            [] => &[Tier::Default],
            ["--extended"] => &[Tier::Extended],
            ["--full"] => &[Tier::Default, Tier::Extended, Tier::Full],
            _ => anyhow::bail!(
                "expected either --extended or --full, got {}",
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
            [] => tiers.contains(&check.tier),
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
            nextest_args,
            seed: tiers.contains(&Tier::Full).then(random_seed),
        })
    }

    /// Runs the checks and prints a summary. Returns `false` if any check failed.
    ///
    /// # Errors
    ///
    /// Fails if the build prerequisites cannot be installed. A failed check is not an error.
    pub(crate) fn run(&self, workspace: &Workspace) -> Result<bool> {
        if self.checks.iter().any(|check| check.tier != Tier::Default) {
            system_packages::ensure_command("git", &["--version"], "git")?;
        }
        let needs_compiler = self
            .checks
            .iter()
            .any(|check| check.prerequisite != Prerequisite::Sources);
        let workspace = if needs_compiler {
            &workspace.prepare(Profile::Dev)?
        } else {
            workspace
        };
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
        print_summary(&results);
        print_seed(self.seed);
        Ok(results.iter().all(|check| check.outcome != Outcome::Failed))
    }
}

/// Returns the text of `cargo xtask test --help`.
pub(crate) fn help() -> String {
    let mut text = "\
Usage: cargo xtask test [--extended | --full] [NAME...] [-- NEXTEST-ARGS]

Runs the default checks. With names, runs only those checks and builds what they need. Arguments
after -- go to nextest, for example a part of a test's name.

Options:
  --extended  Run the checks that CI runs after the default ones
  --full      Run the default, extended and full checks, with random seeds

Checks:"
        .to_owned();
    for check in CHECKS {
        let tier = match check.tier {
            Tier::Default => "default",
            Tier::Extended => "extended",
            Tier::Full => "full",
            Tier::ByName => "by name",
        };
        text += &format!("\n  {:<17}{tier:<10}{}", check.name, check.description);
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
pub(crate) fn format_duration(duration: Duration) -> String {
    match (duration.as_secs() / 60, duration.as_secs() % 60) {
        (0, _) => format!("{:.1} s", duration.as_secs_f64()),
        (minutes, seconds) => format!("{minutes} min {seconds:02} s"),
    }
}

fn docs(workspace: &Workspace, _: &Plan) -> Result<Outcome> {
    doc_checks::check_pages(workspace, &help())?;
    if tools::lychee(workspace).is_none() || tools::mdbook(workspace).is_none() {
        return Ok(skipped(
            "links and the book were not checked; install either lychee and mdbook, or micromamba",
        ));
    }
    doc_checks::check_links(workspace).map(passed)
}

fn long_chaos(workspace: &Workspace, _: &Plan) -> Result<Outcome> {
    if !system_packages::is_root() {
        return Ok(skipped("requires root"));
    }
    chaos::run_long(&workspace.prepare(Profile::Fast)?).map(passed)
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
        assert_eq!(selected_checks(&["format", "web"])?, ["web", "format"]);
        assert_eq!(
            selected_checks(&["docs", "unit"])?,
            ["build", "unit", "docs"]
        );
        Ok(())
    }

    #[test]
    fn ci_repeats_no_check() -> Result<()> {
        let extended = selected_checks(&["--extended"])?;
        let mut shared = selected_checks(&[])?;
        shared.retain(|name| extended.contains(name));
        assert_eq!(shared, [BUILD]);
        Ok(())
    }

    #[test]
    fn full_run_includes_every_tier() -> Result<()> {
        let full = selected_checks(&["--full", "--", "--no-capture"])?;
        assert!(full.contains(&"unit") && full.contains(&"chaos"));
        assert!(full.contains(&"workflow") && !full.contains(&"advisories"));
        Ok(())
    }

    #[test]
    fn rejects_invalid_arguments() {
        assert!(
            selected_checks(&["fly"]).is_err_and(|error| error.to_string().contains("format, "))
        );
        assert!(selected_checks(&["--extended", "--full"]).is_err());
    }

    #[test]
    fn formats_durations() {
        assert_eq!(format_duration(Duration::from_millis(1_240)), "1.2 s");
        assert_eq!(format_duration(Duration::from_secs(249)), "4 min 09 s");
    }
}
