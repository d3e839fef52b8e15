//! Network namespaces and addresses of the hosts, and helpers to run commands and open sockets in
//! them.

use std::ffi::OsString;
use std::fs::File;
use std::net::Ipv4Addr;
use std::os::fd::AsFd as _;
use std::process::Stdio;
use std::thread;

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use super::{CLIENT_HOST, sandbox};

/// The subnet of all hosts.
pub(super) const NETWORK: &str = "10.77.0.0/24";
/// Maximum number of hosts. A host's number is the last octet of its address; clients use the
/// bridge's addresses.
const HOSTS_MAX: u16 = 100;
/// Second address of the client host, for clients that are not part of the workload.
pub(super) const EXTERNAL_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 253);

/// Returns client addresses that each count as a separate network.
pub(super) fn network_addresses() -> impl Iterator<Item = Ipv4Addr> {
    (201..213).map(|last_octet| Ipv4Addr::new(10, 77, 0, last_octet))
}

/// Returns the address of a host.
pub(super) fn address(host: u16) -> Ipv4Addr {
    let last_octet = if host == CLIENT_HOST { 254 } else { host as u8 };
    Ipv4Addr::new(10, 77, 0, last_octet)
}

/// Creates the bridge with the client addresses, and a namespace for each node.
pub(super) async fn create(nodes: u16) -> Result<()> {
    ensure!(
        sandbox::is_inside(),
        "network namespaces can only be created inside a sandbox"
    );
    ensure!(
        nodes <= HOSTS_MAX,
        "at most {HOSTS_MAX} hosts are supported"
    );
    // Named namespaces are files in /run, which only root can write to. This mount is private to
    // the run.
    sh(
        "mount -t tmpfs tmpfs /run && mkdir /run/netns && ip link set lo up \
        && ip link add br0 type bridge && ip link set br0 up",
    )
    .await?;
    for address in [address(CLIENT_HOST), EXTERNAL_ADDRESS]
        .into_iter()
        .chain(network_addresses())
    {
        sh(&format!("ip addr add {address}/24 dev br0")).await?;
    }
    for host in 1..=nodes {
        let name = name(host);
        let address = address(host);
        sh(&format!(
            "ip netns add {name} && ip link add v{host} type veth peer name e0 netns {name} \
             && ip link set v{host} master br0 up && ip -n {name} addr add {address}/24 dev e0 \
             && ip -n {name} link set e0 up && ip -n {name} link set lo up"
        ))
        .await?;
    }
    Ok(())
}

fn name(host: u16) -> String {
    format!("host-{host}")
}

fn path(host: u16) -> String {
    format!("/run/netns/{}", name(host))
}

/// Moves the current thread into the network namespace of `host`. The process starts on the client
/// host.
pub(super) fn enter(host: u16) -> Result<()> {
    if host != CLIENT_HOST {
        let namespace =
            File::open(path(host)).with_context(|| format!("host {host} does not exist"))?;
        let network = Some(LinkNameSpaceType::Network);
        move_into_link_name_space(namespace.as_fd(), network)?;
    }
    Ok(())
}

/// Opens a socket on `host`. The socket stays on that host regardless of which thread uses it.
pub(super) fn open_socket<T: Send + 'static>(
    host: u16,
    open: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T> {
    let result = thread::spawn(move || -> Result<T> {
        enter(host)?;
        Ok(open()?)
    });
    let result = result.join().map_err(|_| anyhow!("the thread panicked"))?;
    result.with_context(|| format!("failed to open a socket on host {host}"))
}

/// Returns the arguments to prepend to a command so that it runs on `host`.
pub(super) fn command_prefix(host: u16) -> Vec<OsString> {
    match host {
        CLIENT_HOST => Vec::new(),
        _ => vec!["nsenter".into(), format!("--net={}", path(host)).into()],
    }
}

/// Builds a command that runs on `host`.
pub(super) fn command(host: u16, args: &[&str]) -> Command {
    let mut argv = command_prefix(host);
    argv.extend(args.iter().map(OsString::from));
    let mut command = Command::new(&argv[0]);
    command.args(&argv[1..]);
    command
}

pub(super) async fn sh(script: &str) -> Result<String> {
    run_with_input(Command::new("sh").args(["-c", script]), "").await
}

/// Runs a command with `input` on its stdin and returns its stdout.
pub(super) async fn run_with_input(command: &mut Command, input: &str) -> Result<String> {
    let command_line = format!("{:?}", command.as_std());
    let mut child = command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("failed to start {command_line}"))?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(input.as_bytes()).await?;
    }
    let output = child.wait_with_output().await?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{command_line} failed: {}",
        stderr.trim()
    );
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}
