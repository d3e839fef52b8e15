//! Silent connections from one foreign address, more than the nodes accept.

use std::collections::VecDeque;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::test_cluster::{TestCluster, until};

/// Limit of open files for each node: the usual default of a system.
const NODE_FILES: &str = "--nofile=1024:1024";
/// Connections that are held open to each node, more than it accepts.
const HELD: usize = 1_100;
/// Pause between two new connections to a node once `HELD` connections are open.
const PACE: Duration = Duration::from_millis(2);
const CONNECT_LIMIT: Duration = Duration::from_secs(1);

const OPEN: &str = "roost_node_open_connections{port=\"client\"}";
const LIMIT: &str = "roost_node_connections_limit{port=\"client\"}";
const CLOSED: &str = "roost_node_closed_connections_total";

/// Limits the open files of node `k` from its next start on.
pub fn prepare(cluster: &mut TestCluster, k: u16) {
    let prefix = &mut cluster.local.node_mut(k).overrides_mut().prefix;
    prefix.extend(["prlimit".into(), NODE_FILES.into()]);
}

/// A flood of silent connections to every node. Connections that a node closes are opened again.
#[derive(Debug, Default)]
pub struct Flood {
    floods: JoinSet<()>,
}

impl Fault for Flood {
    fn name(&self) -> String {
        "a flood of silent connections".to_owned()
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            allow_open_files()?;
            field.cluster.fault(self.name());
            let from = field.hosts.strangers();
            for node in field.cluster.local.nodes() {
                self.floods.spawn(flood(from, node.client_address()));
            }
            Ok(())
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let mut seen = Vec::new();
            for k in 1..=field.nodes() {
                let what = format!("node {k} reaches its limit of connections and closes some");
                let full = until(EFFECT_LIMIT, &what, async || {
                    // The port for metrics must answer throughout.
                    let metric = async |name| {
                        field
                            .cluster
                            .metric(k, name)
                            .await
                            .map(Option::unwrap_or_default)
                    };
                    let (open, limit) = (metric(OPEN).await?, metric(LIMIT).await?);
                    let closed = metric(CLOSED).await?;
                    Ok((open >= limit && closed > 0.0).then_some((open, closed)))
                });
                let (open, closed) = full.await?;
                seen.push(format!(
                    "node {k} has {open} open connections and has closed {closed}"
                ));
            }
            Ok(seen.join("; "))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault("the flood ends");
            ensure!(
                self.floods.try_join_next().is_none(),
                "the flood ended too early"
            );
            self.floods.shutdown().await;
            Ok(())
        })
    }
}

/// Opens connections until it is aborted. Closes the oldest when more than `HELD` are open.
async fn flood(from: IpAddr, to: SocketAddr) {
    let mut held = VecDeque::new();
    loop {
        // A busy node rejects some connections.
        if let Ok(Ok(connection)) = timeout(CONNECT_LIMIT, connect(from, to)).await {
            held.push_back(connection);
        }
        if held.len() > HELD {
            held.pop_front();
            sleep(PACE).await;
        }
    }
}

async fn connect(from: IpAddr, to: SocketAddr) -> io::Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((from, 0).into())?;
    socket.connect(to).await
}

/// Each connection takes an open file of this process.
fn allow_open_files() -> Result<()> {
    let most = getrlimit(Resource::Nofile).maximum;
    let limit = Rlimit {
        current: most,
        maximum: most,
    };
    setrlimit(Resource::Nofile, limit).context("raising the limit of open files")
}
