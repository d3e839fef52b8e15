//! Floods the nodes with more idle connections than they accept, from a single external address.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use roost_test_harness::test_cluster::{TestCluster, poll_until};

/// Open file limit for each node: the usual system default.
const NODE_FILE_LIMIT: &str = "--nofile=1024:1024";
/// Number of connections held open to each node, which is more than a node accepts.
const HELD_CONNECTIONS: usize = 1_100;
/// Delay between new connections to a node once `HELD_CONNECTIONS` are open.
const CONNECT_INTERVAL: Duration = Duration::from_millis(2);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

const OPEN_METRIC: &str = "roost_node_open_connections{port=\"client\"}";
const LIMIT_METRIC: &str = "roost_node_connections_limit{port=\"client\"}";
const CLOSED_METRIC: &str = "roost_node_closed_connections_total";

/// Lowers the open file limit of `node`. Takes effect the next time the node starts.
pub fn prepare(cluster: &mut TestCluster, node: u16) {
    let prefix = &mut cluster.local.node_mut(node).overrides_mut().prefix;
    prefix.extend(["prlimit".into(), NODE_FILE_LIMIT.into()]);
}

/// Floods every node with idle connections, and reopens those that a node closes.
#[derive(Debug, Default)]
pub struct ConnectionFlood {
    tasks: JoinSet<()>,
}

impl Fault for ConnectionFlood {
    fn description(&self) -> String {
        "flood of idle connections".to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            raise_open_file_limit()?;
            ctx.cluster.record_fault(self.description());
            let from = ctx.hosts.external_address();
            for node in ctx.cluster.local.nodes() {
                self.tasks.spawn(flood(from, node.client_address()));
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let mut evidence = Vec::new();
            for node in 1..=ctx.nodes() {
                let description =
                    format!("node {node} to reach its connection limit and close connections");
                let limit_reached = poll_until(EFFECT_TIMEOUT, &description, async || {
                    // The metrics port must stay responsive throughout.
                    let metric = async |name| {
                        ctx.cluster
                            .metric(node, name)
                            .await
                            .map(Option::unwrap_or_default)
                    };
                    let open = metric(OPEN_METRIC).await?;
                    let limit = metric(LIMIT_METRIC).await?;
                    let closed = metric(CLOSED_METRIC).await?;
                    Ok((open >= limit && closed > 0.0).then_some((open, closed)))
                });
                let (open, closed) = limit_reached.await?;
                evidence.push(format!(
                    "node {node} has {open} open connections and has closed {closed}"
                ));
            }
            Ok(evidence.join("; "))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("connection flood stopped");
            ensure!(
                self.tasks.try_join_next().is_none(),
                "the flood stopped prematurely"
            );
            self.tasks.shutdown().await;
            Ok(())
        })
    }
}

/// Opens connections until aborted. Closes the oldest when more than `HELD_CONNECTIONS` are open.
async fn flood(from: IpAddr, to: SocketAddr) {
    let mut connections = VecDeque::new();
    loop {
        // A busy node refuses some connections.
        if let Ok(Ok(connection)) = timeout(CONNECT_TIMEOUT, connect(from, to)).await {
            connections.push_back(connection);
        }
        if connections.len() > HELD_CONNECTIONS {
            connections.pop_front();
            sleep(CONNECT_INTERVAL).await;
        }
    }
}

async fn connect(from: IpAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect(to).await
}

/// Raises this process's open file limit, because each connection uses a file descriptor.
fn raise_open_file_limit() -> Result<()> {
    let hard_limit = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: hard_limit,
        maximum: hard_limit,
    };
    setrlimit(Resource::Nofile, limit).context("failed to raise the open file limit")
}
