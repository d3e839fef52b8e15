//! Traces the system calls of three real nodes to check that no response is sent before its data is
//! on disk.

mod grpc_parser;
mod strace_parser;
mod sync_before_response;

use std::fs;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_dev_cluster::{Config, Overrides};
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Setup, TestCluster};
use sync_before_response::{NodeTrace, Ports};

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
const TIMEOUT: Duration = Duration::from_secs(60);
const MESSAGES: usize = 40;
/// The traced system calls: file and socket reads and writes, and syncs.
const TRACED_SYSCALLS: &str = "trace=write,writev,pwrite64,pwritev,sendto,sendmsg,read,readv,\
     recvfrom,recvmsg,fsync,fdatasync";
/// Maximum number of bytes traced per call, larger than any single write.
const TRACED_BYTES: &str = "4194304";
/// A library that turns every sync into a no-op (Debian's `libeatmydata1`).
const NO_SYNC_LIBRARY: &str = "/usr/lib/x86_64-linux-gnu/libeatmydata.so";

/// Checks three rules: a vote is synced before its response is sent, an entry is synced before its
/// response is sent, and *accepted* is sent only after two of three nodes have synced the message.
/// Three nodes run under strace while messages are sent one at a time. The leader is killed halfway
/// through to trigger votes.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn votes_and_entries_are_synced_before_response() -> Result<()> {
    let counts = trace_and_check(&[]).await?;
    println!(
        "{} `accepted` responses, {} append responses and {} granted votes were each sent after \
         the corresponding sync",
        counts.accepted, counts.appends, counts.votes
    );
    Ok(())
}

/// Verifies that the test above can fail, by turning syncs into no-ops.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn detects_missing_syncs() -> Result<()> {
    ensure_installed("libeatmydata1", NO_SYNC_LIBRARY)?;
    match trace_and_check(&[("LD_PRELOAD", NO_SYNC_LIBRARY)]).await {
        Ok(_) => {
            bail!(
                "the check passed even though syncs were disabled, so it cannot detect missing \
                 syncs"
            )
        }
        Err(error) => {
            let message = format!("{error:#}");
            ensure!(
                message.contains(sync_before_response::NOT_SYNCED),
                "{message}"
            );
            println!("without syncs: {message}");
            Ok(())
        }
    }
}

async fn trace_and_check(env: &[(&str, &str)]) -> Result<sync_before_response::CheckCounts> {
    ensure_installed("strace", "/usr/bin/strace")?;
    let setup = Setup::nodes(3).shards(1);
    let traces = tempfile::tempdir()?;
    let trace_file = |node_number: u16| traces.path().join(format!("node-{node_number}.strace"));
    let mut cluster = TestCluster::prepare(setup, |config| {
        (1..=3)
            .fold(config, |config: Config, node_number| {
                let overrides = Overrides {
                    prefix: strace_prefix(trace_file(node_number)),
                    env: env
                        .iter()
                        .map(|(name, value)| (name.into(), value.into()))
                        .collect(),
                    ..Overrides::default()
                };
                config.node(node_number, overrides)
            })
            // Tracing slows nodes down.
            .ready_timeout(TIMEOUT)
            .toml("[raft]\nelection_timeout_ms = 1200\n")
    })?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ids = send_during_failover(&mut cluster).await?;
    let nodes: Vec<NodeTrace> = cluster
        .local
        .nodes()
        .iter()
        .map(|node| {
            let text = fs::read_to_string(trace_file(node.number()))
                .context("failed to read the trace")?;
            let ports = Ports {
                client: node.client_address().port(),
                peer: node.peer_address().port(),
            };
            let calls = strace_parser::parse(&text);
            Ok(NodeTrace::new(
                node.name(),
                ports,
                calls,
                &cluster.key_log(),
            ))
        })
        .collect::<Result<_>>()?;
    let counts = sync_before_response::check(&nodes, &ids)?;
    cluster.finish().await?;
    Ok(counts)
}

async fn send_during_failover(cluster: &mut TestCluster) -> Result<Vec<String>> {
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let sender = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    let mut ids = Vec::new();
    for number in 0..MESSAGES {
        if number == MESSAGES / 2 {
            let leader = cluster.leader_of(BOB).await?;
            cluster.kill(leader).await?;
        }
        let id = format!("traced-message-{number:04}");
        let pending = sender.send(BOB, &id, "traced", None).await?;
        sender.wait_for_response(pending, TIMEOUT).await?;
        ids.push(id);
    }
    let listener = RecordingClient::listen(&cluster.history, cluster.client_options(&bob), None)?;
    listener.receive(MESSAGES, TIMEOUT).await?;
    record_drained(&cluster.history, &bob);
    // strace flushes its remaining output when it exits.
    cluster.local.kill_all().await?;
    Ok(ids)
}

fn strace_prefix(file: PathBuf) -> Vec<std::ffi::OsString> {
    let args = [
        "strace",
        "-f",
        "-yy",
        "-xx",
        "-ttt",
        "-T",
        "-s",
        TRACED_BYTES,
        "-e",
        TRACED_SYSCALLS,
        "-e",
        "signal=none",
        "-o",
    ];
    args.iter()
        .map(Into::into)
        .chain([file.into_os_string()])
        .collect()
}

fn ensure_installed(package: &str, file: &str) -> Result<()> {
    ensure!(
        std::path::Path::new(file).exists(),
        "{file} is required; run `apt-get install {package}`"
    );
    Ok(())
}
