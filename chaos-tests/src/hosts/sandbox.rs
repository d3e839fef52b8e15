//! Private mount, network and process namespaces for one run.
//!
//! The kernel removes interfaces, mounts and processes in them when their first process ends, so a failed or killed run
//! leaves nothing behind. The program starts itself again inside, and the outer process only waits. The machine's own
//! network is never changed. A user without root gets a user namespace, too, in which this is allowed.

use std::ffi::OsString;
use std::io::Read as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::{env, fs, thread};

use anyhow::{Context as _, Result};

const INSIDE_VARIABLE: &str = "ROOST_CHAOS_INSIDE";
/// Exit code when the outer process has ended.
const ORPHANED_EXIT_CODE: i32 = 130;

/// Whether this process is already inside.
#[must_use]
pub fn is_inside() -> bool {
    env::var_os(INSIDE_VARIABLE).is_some() && std::process::id() == 1
}

/// Parent directory of control groups for memory.
#[must_use]
pub fn memory_cgroup_root() -> PathBuf {
    PathBuf::from("/sys/fs/cgroup/memory")
}

/// Name of this run's control group. No namespace removes control groups, so the outer process removes it.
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

/// Runs this program again with `arguments` inside new namespaces. Returns whether it succeeded.
///
/// # Errors
/// When the namespaces cannot be created.
pub fn enter(args: &[OsString]) -> Result<bool> {
    let executable = env::current_exe().context("cannot find the path of this program")?;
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
        // Open until this process ends. The inner process then reads the end of its input and exits.
        .stdin(Stdio::piped())
        .spawn()
        .context("cannot start unshare (Debian's package util-linux)")?;
    let stdin = child.stdin.take();
    let status = child.wait()?;
    drop(stdin);
    // The group exists only if the run died while a memory limit was active.
    let _ = fs::remove_dir(memory_cgroup_root().join(format!("roost-chaos-{parent_pid}")));
    Ok(status.success())
}

/// Ends this process, and with it everything in its namespaces, when the outer process has ended.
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
