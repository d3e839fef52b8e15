//! Faults that make connections half work: slow or failing name lookups, and connections that stay
//! open but fall silent.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use roost_test_harness::test_cluster::{TestCluster, poll_until};

use super::{EFFECT_TIMEOUT, Fault, FaultContext, FaultFuture};
use crate::hosts::{DnsFault, NameServer};

/// Makes the nodes know each other by name. Call it before they start.
pub fn use_names(cluster: &mut TestCluster, bootstrap_nodes: u16) {
    let nodes = cluster.local.nodes().iter();
    let addresses: Vec<String> = nodes
        .map(|it| {
            format!(
                "{}:{}",
                NameServer::name(it.number()),
                it.peer_address().port()
            )
        })
        .collect();
    let initial_nodes = addresses[..bootstrap_nodes.into()].join(",");
    for (address, node) in addresses.iter().zip(1..) {
        let env = &mut cluster.local.node_mut(node).overrides_mut().env;
        env.insert("ROOST_ADVERTISE__PEER".into(), address.into());
        env.insert(
            "ROOST_CLUSTER__INITIAL_NODES".into(),
            (&initial_nodes).into(),
        );
    }
}

/// The name server is slow or fails, and all nodes must reconnect.
#[derive(Debug)]
pub struct BrokenDns(pub DnsFault);

fn name_server(ctx: &FaultContext) -> Result<&NameServer> {
    ctx.hosts.name_server().context("there is no name server")
}

impl Fault for BrokenDns {
    fn description(&self) -> String {
        match self.0 {
            DnsFault::Slow => "slow name lookups, and connection resets",
            DnsFault::Failing => "failing name lookups, and connection resets",
        }
        .to_owned()
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault(self.description());
            name_server(ctx)?.set_fault(Some(self.0));
            for node in &ctx.members {
                ctx.hosts.reset_connections(*node).await?;
            }
            Ok(())
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let server = name_server(ctx)?;
            let queries = poll_until(EFFECT_TIMEOUT, "a name lookup", async || {
                Ok(Some(server.queries()).filter(|queries| *queries > 0))
            });
            Ok(format!("{} queries were affected", queries.await?))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("name server healed");
            name_server(ctx)?.set_fault(None);
            Ok(())
        })
    }
}

/// All packets of a leader's established connections are dropped, as by a firewall that has lost
/// its state. New connections work.
#[derive(Debug, Default)]
pub struct SilentConnections {
    node: u16,
    /// The local and remote address of each connection that the node had opened to a peer.
    links: Vec<(SocketAddr, SocketAddr)>,
}

impl SilentConnections {
    async fn open_links(&self, ctx: &FaultContext) -> Result<Vec<(SocketAddr, SocketAddr)>> {
        let mut connections = ctx.hosts.connections(self.node).await?;
        let nodes = ctx.cluster.local.nodes();
        connections.retain(|(_, remote)| nodes.iter().any(|it| it.peer_address() == *remote));
        Ok(connections)
    }
}

impl Fault for SilentConnections {
    fn description(&self) -> String {
        "a leader's connections fall silent".to_owned()
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            (self.node, _) = ctx.random_leader().await?;
            self.links = self.open_links(ctx).await?;
            ensure!(!self.links.is_empty(), "the node has no links");
            let node = self.node;
            ctx.cluster
                .record_fault(format!("connections of node {node} silenced"));
            ctx.hosts.silence_connections(node).await
        })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            poll_until(EFFECT_TIMEOUT, "all links to be replaced", async || {
                let links = self.open_links(ctx).await?;
                let has_old_link = links.iter().any(|link| self.links.contains(link));
                let is_replaced = |(_, peer): &(_, _)| links.iter().any(|link| link.1 == *peer);
                Ok((!has_old_link && self.links.iter().all(is_replaced)).then_some(()))
            })
            .await?;
            Ok(format!(
                "node {} replaced {} links",
                self.node,
                self.links.len()
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.cluster.record_fault("all links healed");
            ctx.hosts.heal().await
        })
    }
}
