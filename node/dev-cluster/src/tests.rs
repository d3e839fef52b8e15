//! Tests with real processes, in which this test binary acts as the node.
//!
//! The `roost` binary of these clusters is a shell script that runs [`fake_node`] in a separate
//! process. The fake node serves `/readyz` and exits when its standard input is closed, which is
//! all that this crate needs from a node.

use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, exit};
use std::time::Duration;
use std::{fs, thread};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tokio::time::{Instant, sleep, timeout};

use crate::{Cluster, Config, Error, free_base_port};

type TestResult = Result<(), Box<dyn std::error::Error>>;

const FAKE_CONFIG_VARIABLE: &str = "ROOST_LOCAL_FAKE_CONFIG";
const PARENT_DIR_VARIABLE: &str = "ROOST_LOCAL_PARENT_DIR";
const TIMEOUT: Duration = Duration::from_secs(20);

/// Not a test: the fake node that the script starts. Does nothing when run directly.
#[test]
#[ignore = "helper: acts as the node for other tests"]
fn fake_node() -> TestResult {
    let Some(config) = std::env::var_os(FAKE_CONFIG_VARIABLE) else {
        return Ok(());
    };
    let config: toml::Table = fs::read_to_string(config)?.parse()?;
    let address = config["listen"]["http"].as_str().ok_or("listen.http")?;
    let listener = TcpListener::bind(address)?;
    thread::spawn(|| {
        let _ = std::io::stdin().read_to_end(&mut Vec::new());
        exit(0);
    });
    println!("fake node on {address}");
    for stream in listener.incoming() {
        let mut stream = stream?;
        let _ = stream.read(&mut [0; 1024])?;
        stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nready\n")?;
    }
    Ok(())
}

/// Not a test: a process that runs a cluster until it is killed.
#[tokio::test]
#[ignore = "helper: acts as the parent process that is killed"]
async fn parent() -> TestResult {
    let Some(dir) = std::env::var_os(PARENT_DIR_VARIABLE) else {
        return Ok(());
    };
    let dir = PathBuf::from(dir);
    let cluster = Cluster::start(config(&dir)?.nodes(2)).await?;
    let pids: Vec<String> = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid())
        .map(|pid| pid.to_string())
        .collect();
    fs::write(dir.join("pids.tmp"), pids.join("\n"))?;
    fs::rename(dir.join("pids.tmp"), dir.join("pids"))?;
    sleep(TIMEOUT).await;
    Ok(())
}

fn config(dir: &Path) -> Result<Config, Box<dyn std::error::Error>> {
    let test_binary = std::env::current_exe()?;
    let script = format!(
        "[ \"$1 $2\" = \"node --config\" ] || exit 64\n\
         export {FAKE_CONFIG_VARIABLE}=\"$3\"\n\
         exec '{}' --exact tests::fake_node --ignored --nocapture",
        test_binary.display()
    );
    let config = Config::new(write_script(dir, &script)?, dir.join("data"));
    Ok(config.base_port(free_base_port(3)?).ready_timeout(TIMEOUT))
}

/// Writes the script from a separate process. A file open for writing in this process would be
/// inherited by any process that another test spawns at that moment, and executing the script would
/// fail with "text file busy".
fn write_script(dir: &Path, body: &str) -> std::io::Result<PathBuf> {
    let path = dir.join("roost");
    let write = "printf '#!/bin/sh\\n%s\\n' \"$1\" > \"$2\" && chmod 755 \"$2\"";
    let status = Command::new("sh")
        .args(["-c", write, "sh", body])
        .arg(&path)
        .status()?;
    status
        .success()
        .then_some(path)
        .ok_or_else(|| std::io::Error::other("failed to write the script"))
}

/// Returns the process state as in proc(5). `Z` is a zombie: a process that has exited but was not
/// reaped.
fn process_state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

fn is_alive(pid: u32) -> bool {
    process_state(pid).is_some_and(|state| state != 'Z')
}

async fn wait_until(pid: u32, condition: impl Fn(u32) -> bool) -> bool {
    let deadline = Instant::now() + TIMEOUT;
    while !condition(pid) && Instant::now() < deadline {
        sleep(Duration::from_millis(20)).await;
    }
    condition(pid)
}

async fn wait_for_exit(pid: u32) -> bool {
    wait_until(pid, |pid| !is_alive(pid)).await
}

#[tokio::test]
async fn cluster_starts_responds_and_stops() -> TestResult {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::start(config(dir.path())?).await?;
    assert_eq!(cluster.client_urls().len(), 3);
    assert_eq!(cluster.node(2).get("/readyz").await?.body, "ready\n");
    let pids: Vec<u32> = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.pid())
        .collect();
    cluster.stop(TIMEOUT).await?;
    assert!(pids.len() == 3 && !pids.into_iter().any(is_alive));
    Ok(())
}

#[tokio::test]
async fn killed_node_restarts() -> TestResult {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::start(config(dir.path())?.nodes(2)).await?;
    let old_pid = cluster.node(1).pid();
    assert!(matches!(
        cluster.node_mut(1).start(),
        Err(Error::AlreadyRunning { .. })
    ));
    assert_eq!(cluster.node_mut(1).kill().await?.signal(), Some(9));
    assert!(matches!(
        cluster.node(1).pause(),
        Err(Error::NotRunning { .. })
    ));
    cluster.start_all()?;
    cluster.wait_ready().await?;
    assert_ne!(cluster.node(1).pid(), old_pid);
    Ok(())
}

#[tokio::test]
async fn paused_node_is_unresponsive_until_resumed() -> TestResult {
    let dir = TempDir::new()?;
    let cluster = Cluster::start(config(dir.path())?.nodes(1)).await?;
    let node = cluster.node(1);
    node.pause()?;
    let pid = node.pid().ok_or("the node is not running")?;
    // On a busy machine, the signal may take a moment to take effect.
    assert!(wait_until(pid, |pid| process_state(pid) == Some('T')).await);
    let response = timeout(Duration::from_millis(300), node.get("/readyz")).await;
    assert!(response.is_err(), "{response:?}");
    node.resume()?;
    assert_eq!(node.get("/readyz").await?.status, 200);
    Ok(())
}

#[tokio::test]
async fn paused_node_can_be_terminated() -> TestResult {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::start(config(dir.path())?.nodes(1)).await?;
    cluster.node(1).pause()?;
    assert_eq!(
        cluster.node_mut(1).terminate(TIMEOUT).await?.signal(),
        Some(15)
    );
    Ok(())
}

/// Waiting for a node's exit must not stop the node, so its stdin pipe must stay open. An exit is
/// returned even if another call observed it first.
#[tokio::test]
async fn next_exit_reports_dead_node_and_keeps_others_running() -> TestResult {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::start(config(dir.path())?.nodes(2)).await?;
    assert!(
        timeout(Duration::from_millis(300), cluster.next_exit())
            .await
            .is_err()
    );
    let victim = cluster
        .node(2)
        .pid()
        .and_then(|pid| Pid::from_raw(pid.cast_signed()))
        .ok_or("the node is not running")?;
    kill_process(victim, Signal::KILL)?;
    while cluster.node_mut(2).is_running() {
        sleep(Duration::from_millis(10)).await;
    }
    let (node_number, status) = timeout(TIMEOUT, cluster.next_exit()).await??;
    assert_eq!((node_number, status.signal()), (2, Some(9)));
    assert!(cluster.node_mut(1).is_running());
    assert!(!cluster.node_mut(2).is_running());
    Ok(())
}

#[tokio::test]
async fn dropping_cluster_kills_nodes() -> TestResult {
    let dir = TempDir::new()?;
    let cluster = Cluster::start(config(dir.path())?.nodes(1)).await?;
    let pid = cluster.node(1).pid().ok_or("the node is not running")?;
    drop(cluster);
    assert!(wait_for_exit(pid).await);
    Ok(())
}

/// `kill -9` gives the parent no chance to clean up, so only the closed stdin pipe can stop the
/// nodes. This works only if the nodes did not inherit each other's pipes.
#[tokio::test]
async fn nodes_exit_when_parent_is_killed() -> TestResult {
    let dir = TempDir::new()?;
    let mut parent = Command::new(std::env::current_exe()?)
        .args(["--exact", "tests::parent", "--ignored"])
        .env(PARENT_DIR_VARIABLE, dir.path())
        .spawn()?;
    let deadline = Instant::now() + TIMEOUT;
    while !dir.path().join("pids").exists() && Instant::now() < deadline {
        sleep(Duration::from_millis(20)).await;
    }
    let pids = fs::read_to_string(dir.path().join("pids"))?;
    parent.kill()?;
    parent.wait()?;
    for pid in pids.lines() {
        assert!(
            wait_for_exit(pid.parse()?).await,
            "process {pid} outlived its parent"
        );
    }
    assert_eq!(pids.lines().count(), 2);
    Ok(())
}

#[tokio::test]
async fn startup_failure_includes_log_tail() -> TestResult {
    let dir = TempDir::new()?;
    let binary = write_script(
        dir.path(),
        "echo 'data_dir: of another cluster' >&2; exit 64",
    )?;
    let config = Config::new(binary, dir.path().join("data"))
        .nodes(1)
        .base_port(free_base_port(1)?);
    let error = Cluster::start(config)
        .await
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    assert!(
        error.contains("exit status: 64") && error.contains("of another cluster"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn start_fails_if_node_is_never_ready() -> TestResult {
    let dir = TempDir::new()?;
    let binary = write_script(dir.path(), "echo waiting for node-2; exec sleep 60")?;
    let config = Config::new(binary, dir.path().join("data"))
        .nodes(1)
        .base_port(free_base_port(1)?);
    let error = Cluster::start(config.ready_timeout(Duration::from_secs(1)))
        .await
        .err();
    let error = error.map(|error| error.to_string()).unwrap_or_default();
    assert!(
        error.contains("not ready after 1 s") && error.contains("waiting for node-2"),
        "{error}"
    );
    Ok(())
}

#[tokio::test]
async fn applies_prefix_and_environment() -> TestResult {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::prepare(config(dir.path())?.nodes(1))?;
    let node = cluster.node_mut(1);
    node.overrides_mut()
        .env
        .insert("COLOUR".into(), "green".into());
    node.overrides_mut().prefix = ["sh", "-c", "echo prefix $COLOUR; \"$@\"", "sh"]
        .map(Into::into)
        .to_vec();
    node.start()?;
    node.wait_ready().await?;
    assert!(fs::read_to_string(node.log_file())?.contains("prefix green"));
    // The shell does not exec here, so the signal must also reach its child process.
    node.kill().await?;
    assert!(node.get("/readyz").await.is_err());
    Ok(())
}

#[tokio::test]
async fn error_identifies_missing_binary() -> TestResult {
    let dir = TempDir::new()?;
    let config = Config::new(dir.path().join("no-roost"), dir.path().join("data"))
        .base_port(free_base_port(3)?);
    let error = Cluster::start(config)
        .await
        .err()
        .map(|error| error.to_string())
        .unwrap_or_default();
    assert!(error.contains("no-roost"), "{error}");
    Ok(())
}
