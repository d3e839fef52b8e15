//! Private mount, network and PID namespaces for one run.
//!
//! The kernel removes their interfaces, mounts and processes when the first process exits, so a
//! failed or killed run leaves nothing behind. The binary re-executes itself inside the sandbox,
//! and the parent only waits. The machine's own network is never modified. Without root, a user
//! namespace provides the necessary privileges.

use std::ffi::OsString;
use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use anyhow::{Context as _, Result};

const INSIDE_VARIABLE: &str = "ROOST_CHAOS_INSIDE";
/// Exit code used when the parent process has exited.
const ORPHANED_EXIT_CODE: i32 = 130;

/// Whether this process runs inside the sandbox.
#[must_use]
pub fn is_inside() -> bool {
    env::var_os(INSIDE_VARIABLE).is_some() && std::process::id() == 1
}

/// Returns the parent directory of the memory cgroups.
#[must_use]
pub fn memory_cgroup_root() -> PathBuf {
    PathBuf::from("/sys/fs/cgroup/memory")
}

/// Returns the name of this run's cgroup. Cgroups outlive namespaces, so the parent process removes
/// the cgroup.
#[must_use]
pub fn cgroup_name() -> String {
    let parent_pid = env::var(INSIDE_VARIABLE).unwrap_or_default();
    format!("roost-chaos-{parent_pid}")
}

/// Whether this process may mount disks and limit memory. A user namespace allows neither.
#[must_use]
pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Re-executes this binary with `args` in new namespaces. Returns whether it succeeded.
///
/// # Errors
/// Fails if the namespaces cannot be created.
pub fn enter(args: &[OsString]) -> Result<bool> {
    let executable = env::current_exe().context("failed to find the current executable")?;
    let parent_pid = std::process::id().to_string();
    let mut unshare = Command::new("unshare");
    if !is_root() {
        unshare.args(["--user", "--map-root-user"]);
    }
    let mut child = unshare
        .args(["--mount", "--net", "--pid", "--fork", "--kill-child"])
        .arg("--mount-proc")
        .arg(executable)
        .args(args)
        .env(INSIDE_VARIABLE, &parent_pid)
        // The pipe stays open until this process exits. The child then reads EOF and exits too.
        .stdin(Stdio::piped())
        .spawn()
        .context("failed to start unshare (Debian package util-linux)")?;
    let stdin = child.stdin.take();
    let status = child.wait()?;
    drop(stdin);
    // The cgroup exists only if the run crashed while a memory limit was active.
    let _ = fs::remove_dir(memory_cgroup_root().join(format!("roost-chaos-{parent_pid}")));
    Ok(status.success())
}

/// Makes this process exit when its parent does, which also kills everything in its namespaces.
pub fn exit_with_parent() {
    thread::spawn(|| {
        let mut buffer = [0; 64];
        while std::io::stdin()
            .read(&mut buffer)
            .is_ok_and(|read| read > 0)
        {}
        std::process::exit(ORPHANED_EXIT_CODE);
    });
}
