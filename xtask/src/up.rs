//! `up`: from a fresh clone to a local cluster with the web app.

use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::thread;
use std::time::Instant;

use anyhow::{Result, bail};

use crate::checks::format_duration;
use crate::system_packages::path_with_node;
use crate::web;
use crate::workspace::{Profile, Workspace, run};

const STEPS: u32 = 4;

/// Builds Roost, runs `roost demo`, and replaces this process with `roost dev OPTIONS`.
///
/// # Errors
///
/// Fails if a prerequisite cannot be installed, or if a build or the demo fails.
pub(crate) fn run_with(profile: Profile, options: &[&str]) -> Result<()> {
    let started_at = Instant::now();
    let mut number = 0;
    let mut step = |title: &str| {
        number += 1;
        let elapsed = format_duration(started_at.elapsed());
        println!("\n[{number}/{STEPS}] {title} ({elapsed} so far)");
    };
    step("Setting up the compilers, RocksDB and Node.js");
    let workspace = Workspace::locate()?.prepare(profile)?;
    path_with_node(&workspace.target)?;
    step("Compiling Roost and its web app, which takes minutes the first time");
    build(&workspace)?;
    let roost = workspace.binaries().join("roost");
    step("Running `roost demo`");
    run(Command::new(&roost).arg("demo"))?;
    step("Starting `roost dev`");
    if profile != Profile::Release {
        println!("This build is not optimized. To measure Roost, use `cargo xtask up --release`.");
    }
    let mut dev = Command::new(&roost);
    dev.arg("dev").args(options).current_dir(&workspace.root);
    bail!("failed to start {}: {}", roost.display(), dev.exec())
}

fn build(workspace: &Workspace) -> Result<()> {
    let mut cargo = workspace.compile("build");
    cargo.arg("--bin=roost");
    if workspace.profile == Profile::Dev {
        // Omits jemalloc. This affects only the binary's own crate.
        cargo.arg("--no-default-features");
    }
    thread::scope(|scope| {
        let web_app = scope.spawn(|| web::build(workspace).map(drop));
        run(&mut cargo).and(web_app.join().expect("the web build does not panic"))
    })
}
