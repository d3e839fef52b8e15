//! `chaos`: injects faults into a cluster through the `chaos` binary, and installs the tools that
//! it needs.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::workspace::{FEATURES, Workspace, output, run};
use crate::{demo, next_feature_level, system_packages, web};

/// Fault injection tools. Each entry lists the possible paths of a tool's executable or library,
/// and the Debian package that provides it.
const TOOLS: &[(&str, &str)] = &[
    ("/usr/sbin/nft", "nftables"),
    ("/usr/sbin/iptables-nft", "iptables"),
    ("/usr/sbin/ip /sbin/ip /usr/bin/ip", "iproute2"),
    ("/usr/bin/strace", "strace"),
    ("/usr/sbin/mkfs.ext4 /sbin/mkfs.ext4", "e2fsprogs"),
    ("/usr/bin/unshare", "util-linux"),
];

/// Returns whether each node can get its own network namespace. Some systems and containers allow
/// that only for root.
pub(crate) fn has_network_namespaces() -> bool {
    let mut unshare = Command::new("unshare");
    unshare.args(["--user", "--map-root-user", "--net", "--mount", "true"]);
    system_packages::is_root() || output(&mut unshare).is_ok()
}

/// Builds the binaries and runs the chaos test. `options` are passed to the `chaos` binary. Some of
/// the faults are injected by the node itself.
///
/// # Errors
///
/// Fails if a missing tool cannot be installed, the SDK does not build, or the cluster violates a
/// guarantee.
pub(crate) fn run_with(workspace: &Workspace, options: &[&str]) -> Result<()> {
    run(&mut prepare_command(workspace, options)?).context("the chaos test failed")
}

/// Runs two chaos tests at the same time. The second one writes its reports and output to the
/// `concurrent` subdirectory, and its output is printed at the end.
///
/// # Errors
///
/// See [`run_with`].
pub(crate) fn run_concurrently(
    workspace: &Workspace,
    first: &[&str],
    second: &[&str],
) -> Result<()> {
    let directory = workspace.target.join("chaos/concurrent");
    fs::create_dir_all(&directory)?;
    let log_path = directory.join("output.log");
    let log = File::create(&log_path)?;
    let out = directory.to_string_lossy();
    let mut first = prepare_command(workspace, first)?;
    let mut second = prepare_command(workspace, &[second, &["--out", &out]].concat())?;
    let mut second = second.stdout(log.try_clone()?).stderr(log).spawn()?;
    let first_result = run(&mut first);
    let status = second.wait()?;
    print!("{}", String::from_utf8_lossy(&fs::read(log_path)?));
    ensure!(status.success(), "the chaos test failed with {status}");
    first_result.context("the chaos test failed")
}

/// Runs the `mixed-versions` scenario with a second binary whose formats actually differ from the
/// current ones.
///
/// # Errors
///
/// Fails in the same cases as [`run_with`], or if that binary does not build.
pub(crate) fn upgrade(workspace: &Workspace, options: &[&str]) -> Result<()> {
    let mut chaos = prepare_command(
        workspace,
        &[&["--scenario", "mixed-versions"], options].concat(),
    )?;
    chaos.env("ROOST_NEXT_BIN", next_feature_level::build(workspace)?);
    run(&mut chaos).context("the upgrade test failed")
}

/// Builds the binaries and returns the command that runs the chaos test.
pub(crate) fn prepare_command(workspace: &Workspace, options: &[&str]) -> Result<Command> {
    if !options.contains(&"--list") {
        system_packages::install(&missing_packages())?;
        ensure!(
            has_network_namespaces(),
            "network namespaces require root on this system: rerun as root"
        );
        // One device in each run uses the TypeScript SDK.
        web::build(workspace)?;
    }
    let binaries = demo::build(
        workspace,
        &["roost", "chaos", "native-sdk-device"],
        &FEATURES,
    )?;
    let mut chaos = Command::new(binaries.join("chaos"));
    chaos.args(options).env("ROOST_BIN", binaries.join("roost"));
    if !options.contains(&"--list") {
        chaos.env("PATH", system_packages::path_with_node(&workspace.target)?);
    }
    // Run in the checkout, which contains the matrix file.
    chaos.current_dir(&workspace.root);
    let has_option = |name: &str| {
        let mut options = options.iter().map(|option| option.split('=').next());
        options.any(|option| option == Some(name))
    };
    if has_option("--matrix") {
        chaos.args(["--commit", describe_commit(workspace)?.trim()]);
    }
    if !has_option("--out") {
        chaos.arg("--out").arg(workspace.target.join("chaos"));
    }
    Ok(chaos)
}

/// Returns the commit under test, marked as dirty if the checkout has uncommitted changes.
pub(crate) fn describe_commit(workspace: &Workspace) -> Result<String> {
    let mut git = Command::new("git");
    git.args(["describe", "--always", "--dirty", "--exclude", "*"]);
    output(git.current_dir(&workspace.root)).context("failed to determine the commit under test")
}

fn missing_packages() -> Vec<&'static str> {
    let is_missing = |files: &str| !files.split(' ').any(|file| Path::new(file).exists());
    let tools = TOOLS.iter().filter(|(files, _)| is_missing(files));
    tools.map(|(_, package)| *package).collect()
}
