//! Developer commands: `cargo xtask up`, `demo`, `test`, `chaos`, `fuzz`, `bench`, `counts`, `web`.
//!
//! xtask sets up a machine to build Roost, runs the CI checks, and launches the binaries that other
//! packages build. It depends on no other workspace package, so it compiles in seconds before
//! anything is installed. It writes only to the target directory and `.cargo/rocksdb.toml`, apart
//! from the RocksDB library and system packages, which it reports as it installs them.
//!
//! Modules: [`workspace`] locates the checkout and runs cargo, [`packages`] installs system
//! packages, [`rocksdb`] compiles the library once per machine, [`dependencies`] audits licenses
//! and duplicates, [`unused`] finds unused dependencies, [`docs`] checks links and commands in the
//! documentation, [`checks`] implements `test`, [`chaos`] injects faults into a cluster, [`fuzz`]
//! fuzzes the decoders, [`bench`] runs benchmarks, [`instruction_counts`] counts instructions,
//! [`web`] builds the web app, and [`demo`] implements `up` and `demo`.

mod bench;
mod chaos;
mod checks;
mod demo;
mod dependencies;
mod docs;
mod fuzz;
mod help;
mod image;
mod instruction_counts;
mod licence;
mod next_level;
mod packages;
mod rocksdb;
mod unused;
mod web;
mod workspace;

use std::io::Write as _;
use std::process::{Command, ExitCode};

use anyhow::{Result, bail};
use workspace::{Workspace, run};

const USAGE: &str = "\
usage: cargo xtask COMMAND

  up [-- OPTIONS]   install what is missing, build, play the demo, then run `roost dev` (OPTIONS go to it)
  demo              play the demo: a node dies by kill -9 and no message is lost
  test [--full]     everything that continuous integration runs; --full adds what takes long, with random seeds
  chaos [OPTIONS]   break a cluster under load and check its promises; --list names the ways, --help the options
  next [OPTIONS]    build the example of a changed format, and play the upgrade to it under load; OPTIONS as for chaos
  fuzz [--seconds N] [TARGET]
                    let libFuzzer search for inputs that make a decoder panic: all targets, each for N seconds [60]
  bench [OPTIONS]   measure the release build: --row A,B, --peers, --json FILE, --html FILE, --quick; --table writes the
                    figures into docs/PERFORMANCE.md; --help the options
  counts            count instructions of the hot paths against node/instruction-counts.txt; --accept writes it anew
  build             build the roost binary and say where it is
  web               build the chat for browsers and say where it is
  image [OPTIONS]   build the container image: --tag TAG [roost:dev], --profile PROFILE [release], --base IMAGE to compile
                    in; `--base host` compiles with this machine's own tools, where no registry is reached
  kubernetes-test [OPTIONS]
                    deploy each overlay on the cluster that kubectl reaches, and check the promises while pods and hosts
                    fail; --help the options
  rocksdb           only make sure that RocksDB's static library is there, and say where";

const EXIT_USAGE: u8 = 64;

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let result = match args.as_slice() {
        [command, options @ ..] if help::is_requested(command, options) => {
            // A reader such as `head` may close the pipe early.
            let _ = writeln!(
                std::io::stdout(),
                "{}",
                help::text_for(command).unwrap_or(USAGE)
            );
            Ok(())
        }
        ["up"] => up(&[]),
        ["up", "--", options @ ..] => up(options),
        ["demo"] => demo(),
        ["test"] => test(false),
        ["test", "--full"] => test(true),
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
        ["web"] => web(),
        ["image", options @ ..] => {
            Workspace::locate().and_then(|workspace| image::build(&workspace, options))
        }
        ["kubernetes-test", options @ ..] => kubernetes_test(options),
        ["rocksdb"] => ensure_rocksdb(),
        _ => {
            eprintln!("{USAGE}");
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
    packages::ensure()?;
    rocksdb::ensure(&workspace)?;
    Ok(workspace)
}

fn up(options: &[&str]) -> Result<()> {
    let workspace = prepare_workspace()?;
    // Built first, because it fails immediately if npm is missing.
    web::build(&workspace)?;
    demo::demo(&workspace)?;
    demo::dev(&workspace, options)
}

fn demo() -> Result<()> {
    demo::demo(&prepare_workspace()?)
}

fn test(full: bool) -> Result<()> {
    if checks::run_all(&prepare_workspace()?, full)? {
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
    // The manifests are in the checkout.
    run(test.args(options).current_dir(&workspace.root))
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
    packages::ensure()?;
    println!("{}", rocksdb::ensure(&workspace)?.display());
    Ok(())
}
