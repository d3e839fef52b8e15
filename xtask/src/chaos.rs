//! `chaos`: injects faults into a cluster through the `chaos` binary, and installs the tools that
//! it needs.

use std::ffi::OsString;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::workspace::{Workspace, output, run};
use crate::{next_feature_level, system_packages, web};

/// Fault injection tools. Each entry lists the possible paths of a tool's executable or library,
/// and the Debian package that provides it.
const TOOLS: &[(&str, &str)] = &[
    ("/usr/sbin/nft", "nftables"),
    ("/usr/sbin/iptables-nft", "iptables"),
    ("/usr/sbin/ip /sbin/ip /usr/bin/ip", "iproute2"),
    ("/usr/bin/strace", "strace"),
    ("/usr/sbin/mkfs.ext4 /sbin/mkfs.ext4", "e2fsprogs"),
    ("/usr/bin/unshare", "util-linux"),
    ("/usr/bin/openssl", "openssl"),
    ("/usr/bin/python3", "python3"),
];

/// The binaries of a run.
const BINARIES: [&str; 3] = ["roost", "chaos", "native-sdk-device"];

/// Scenarios for [`run_long`]: every fault, with all three-node faults on one cluster.
const LONG_SCENARIOS: &str = "smoke+disk-space,wan,kill-half,hook-wait+kill-minority,pair+triple,\
    accounts,alerts,membership,history+shard-split+mixed-versions+backup-restore";
/// The same faults with the opposite setting for server-side history.
const HISTORY_SCENARIOS: &str = "history+smoke,history+accounts,shard-split+backup-restore";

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

/// Repeats the faults for longer and with other seeds, and adds an upgrade that changes formats.
///
/// # Errors
///
/// See [`upgrade`].
pub(crate) fn run_long(workspace: &Workspace) -> Result<()> {
    let args = |scenarios, seed, hold| ["--scenario", scenarios, "--seed", seed, "--hold", hold];
    run_with(workspace, &args(LONG_SCENARIOS, "2", "17"))?;
    detect_false_verdict(workspace)?;
    run_with(workspace, &args(HISTORY_SCENARIOS, "4", "2"))?;
    upgrade(workspace, &["--seed", "3"])
}

/// Shows that the checks of the operator's view can fail. If the nodes always say `healthy`, they
/// approve a second stop, and then deny the outage.
fn detect_false_verdict(workspace: &Workspace) -> Result<()> {
    let mut command = prepare_command(workspace, &["--scenario", "kill-one", "--hold", "0"])?;
    let output = command.env("ROOST_FAILPOINT", "always-healthy").output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    for failure in ["approved an unsafe stop", "said `healthy`"] {
        ensure!(text.contains(failure), "no node {failure}:\n{text}");
    }
    Ok(())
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
    let mut chaos = Command::new(workspace.binaries().join("chaos"));
    chaos.args(options);
    if options.contains(&"--list") {
        workspace.build(&["chaos"])?;
    } else {
        chaos.envs(prepare_environment(workspace)?);
    }
    // Run in the checkout, which contains the matrix file.
    chaos.current_dir(&workspace.root);
    let has_option = |name: &str| {
        let mut options = options.iter().map(|option| option.split('=').next());
        options.any(|option| option == Some(name))
    };
    if has_option("--matrix") {
        chaos.args(["--commit", &workspace.describe_commit()?]);
    }
    if !has_option("--out") {
        chaos.arg("--out").arg(workspace.target.join("chaos"));
    }
    Ok(chaos)
}

/// Installs and builds everything that a run needs, and returns its environment variables.
pub(crate) fn prepare_environment(workspace: &Workspace) -> Result<[(&'static str, OsString); 2]> {
    system_packages::install(&missing_packages())?;
    system_packages::ensure_prometheus()?;
    ensure!(
        has_network_namespaces(),
        "network namespaces require root on this system: rerun as root"
    );
    // One device in each run uses the TypeScript SDK.
    web::build(workspace)?;
    let roost = workspace.build(&BINARIES)?.join("roost");
    let path = system_packages::path_with_node(&workspace.target)?;
    Ok([("ROOST_BIN", roost.into()), ("PATH", path)])
}

fn missing_packages() -> Vec<&'static str> {
    let is_missing = |files: &str| !files.split(' ').any(|file| Path::new(file).exists());
    let tools = TOOLS.iter().filter(|(files, _)| is_missing(files));
    tools.map(|(_, package)| *package).collect()
}
