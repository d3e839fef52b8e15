//! Developer commands: `cargo xtask up`, `demo`, `test`, `chaos`, `fuzz`, `bench`, `counts`, `web`.
//!
//! xtask sets up a machine to build Roost, runs the CI checks, and launches the binaries that other
//! packages build. It does not depend on any other workspace package, so it compiles in seconds
//! before anything is installed. It writes only to the target directory and `.cargo/rocksdb.toml`,
//! except for the RocksDB library and system packages, which it reports as it installs them.
//!
//! Modules: [`workspace`] locates the checkout and runs cargo, [`system_packages`] installs system
//! packages, [`rocksdb`] compiles the library once per machine, [`dependency_checks`] audits the
//! dependencies, [`tools`] installs third-party tools, [`doc_checks`] checks links and
//! commands in the documentation, [`checks`] implements `test`, [`mod@chaos`] injects faults into a
//! cluster, [`fuzz`] fuzzes the decoders, [`mod@bench`] runs benchmarks, [`instruction_counts`]
//! counts instructions, [`mod@web`] builds the web app, [`dist`] builds the release packages,
//! [`chart`] checks the Helm chart, and [`mod@demo`] implements `up` and `demo`.

mod bench;
mod chaos;
mod chart;
mod checks;
mod demo;
mod dependency_checks;
mod dist;
mod doc_checks;
mod fuzz;
mod help;
mod instruction_counts;
mod licenses;
mod next_feature_level;
mod rocksdb;
mod sdk;
mod system_packages;
mod tools;
mod web;
mod workspace;

use std::io::Write as _;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};
use workspace::{Workspace, run};

const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        [command, options @ ..] if help::is_requested(command, options) => {
            // Ignore write errors: a reader such as `head` may close the pipe early.
            let _ = writeln!(
                std::io::stdout(),
                "{}",
                help::text_for(command, &checks::help())
            );
            Ok(())
        }
        ["up"] => up(&[]),
        ["up", "--", options @ ..] => up(options),
        ["demo"] => demo(),
        ["test", options @ ..] => test(options),
        ["chaos", options @ ..] => chaos(options),
        ["next", options @ ..] => {
            prepare_workspace().and_then(|workspace| chaos::upgrade(&workspace, options))
        }
        ["fuzz", options @ ..] => {
            prepare_workspace().and_then(|workspace| fuzz::run_with(&workspace, options))
        }
        ["bench", options @ ..] => {
            prepare_workspace().and_then(|workspace| bench::run_with(&workspace, options))
        }
        ["counts"] => {
            prepare_workspace().and_then(|workspace| instruction_counts::check(&workspace))
        }
        ["counts", "--accept"] => {
            prepare_workspace().and_then(|workspace| instruction_counts::accept(&workspace))
        }
        ["build"] => build(),
        ["sdk", targets @ ..] => Workspace::locate()
            .and_then(|workspace| sdk::build(&workspace, targets))
            .map(|directory| println!("{}", directory.display())),
        ["web"] => web(),
        ["dist", parts @ ..] => prepare_workspace()
            .and_then(|workspace| dist::build(&workspace, parts))
            .map(|directory| println!("{}", directory.display())),
        ["kubernetes-test", options @ ..] => kubernetes_test(options),
        ["rocksdb"] => ensure_rocksdb(),
        _ => {
            eprintln!("{}", help::USAGE);
            return ExitCode::from(EXIT_USAGE);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the workspace after installing all build prerequisites.
fn prepare_workspace() -> Result<Workspace> {
    let workspace = Workspace::locate()?;
    system_packages::ensure()?;
    rocksdb::ensure(&workspace)?;
    Ok(workspace)
}

fn up(options: &[&str]) -> Result<()> {
    let workspace = prepare_workspace()?;
    // Build the web app first, because this step fails immediately if npm is missing.
    web::build(&workspace)?;
    demo::demo(&workspace)?;
    demo::dev(&workspace, options)
}

fn demo() -> Result<()> {
    demo::demo(&prepare_workspace()?)
}

fn test(options: &[&str]) -> Result<()> {
    let plan = checks::Plan::parse(options)?;
    if plan.run(&Workspace::locate()?)? {
        return Ok(());
    }
    bail!("some checks failed")
}

fn chaos(options: &[&str]) -> Result<()> {
    chaos::run_with(&prepare_workspace()?, options)
}

fn kubernetes_test(options: &[&str]) -> Result<()> {
    let workspace = prepare_workspace()?;
    let binaries = demo::build(&workspace, &["kubernetes"], &workspace::FEATURES)?;
    let mut test = Command::new(binaries.join("kubernetes"));
    run(test
        .args(options)
        .env("ROOST_DIST", workspace.target.join("dist")))
}

fn build() -> Result<()> {
    println!(
        "{}",
        demo::build(&prepare_workspace()?, &["roost"], &[])?
            .join("roost")
            .display()
    );
    Ok(())
}

fn web() -> Result<()> {
    println!("{}", web::build(&Workspace::locate()?)?.display());
    Ok(())
}

fn ensure_rocksdb() -> Result<()> {
    let workspace = Workspace::locate()?;
    system_packages::ensure()?;
    println!("{}", rocksdb::ensure(&workspace)?.display());
    Ok(())
}
