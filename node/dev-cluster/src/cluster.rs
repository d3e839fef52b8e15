//! Starts, monitors and stops all nodes of a cluster together.

use std::fs;
use std::future::{Future, poll_fn};
use std::process::ExitStatus;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, timeout_at};

use crate::{Config, Error, Node};

/// The nodes of one cluster on this host. Dropping it kills them.
#[derive(Debug)]
pub struct Cluster {
    nodes: Vec<Node>,
}

impl Cluster {
    /// Starts every node and waits until all are ready.
    ///
    /// # Errors
    ///
    /// Fails if a port is in use, a process cannot be spawned, or a node does not become ready in
    /// time. On failure, all nodes are stopped.
    pub async fn start(config: Config) -> Result<Self, Error> {
        let mut cluster = Self::prepare(config)?;
        cluster.start_all()?;
        cluster.wait_ready().await?;
        Ok(cluster)
    }

    /// Validates the config and creates the cluster's directory, without starting any node.
    ///
    /// # Errors
    ///
    /// [`Error::Invalid`] if the config is invalid; [`Error::File`] if the directory cannot be
    /// created.
    pub fn prepare(config: Config) -> Result<Self, Error> {
        let config = Arc::new(config.validate()?);
        fs::create_dir_all(&config.data_dir).map_err(Error::file(&config.data_dir))?;
        let nodes = (1..=config.nodes)
            .map(|node_number| Node::new(Arc::clone(&config), node_number))
            .collect();
        Ok(Self { nodes })
    }

    /// Starts every stopped node, after checking that all their ports are free. Does not wait for
    /// readiness.
    ///
    /// # Errors
    ///
    /// Fails if a port is in use or a process cannot be spawned.
    pub fn start_all(&mut self) -> Result<(), Error> {
        let mut stopped_nodes: Vec<&mut Node> = self.stopped_nodes().collect();
        stopped_nodes
            .iter()
            .try_for_each(|node| node.check_ports())?;
        stopped_nodes.iter_mut().try_for_each(|node| node.start())
    }

    fn stopped_nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.nodes
            .iter_mut()
            .filter_map(|node| (!node.is_running()).then_some(node))
    }

    fn running_nodes(&mut self) -> impl Iterator<Item = &mut Node> {
        self.nodes
            .iter_mut()
            .filter_map(|node| node.is_running().then_some(node))
    }

    /// Waits until every node is ready. [`Config::ready_timeout`] applies to each node.
    ///
    /// # Errors
    ///
    /// [`Error::Exited`] if a node exits; [`Error::NotReady`] if it times out. Both include the
    /// tail of its log.
    pub async fn wait_ready(&mut self) -> Result<(), Error> {
        for node in &mut self.nodes {
            node.wait_ready().await?;
        }
        Ok(())
    }

    /// Returns all nodes, ordered by number.
    pub fn nodes(&self) -> &[Node] {
        &self.nodes
    }

    /// Returns the node with the given number. Nodes are numbered from 1.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist.
    pub fn node(&self, node_number: u16) -> &Node {
        &self.nodes[self.node_index(node_number)]
    }

    /// Returns a mutable reference to the node with the given number. Nodes are numbered from 1.
    ///
    /// # Panics
    ///
    /// Panics if the node does not exist.
    pub fn node_mut(&mut self, node_number: u16) -> &mut Node {
        let index = self.node_index(node_number);
        &mut self.nodes[index]
    }

    fn node_index(&self, node_number: u16) -> usize {
        let node_count = self.nodes.len();
        assert!(
            (1..=node_count).contains(&usize::from(node_number)),
            "node {node_number} does not exist in a cluster of {node_count} nodes"
        );
        usize::from(node_number) - 1
    }

    /// Returns the client URLs of all nodes.
    pub fn client_urls(&self) -> Vec<String> {
        self.nodes.iter().map(Node::client_url).collect()
    }

    /// Returns the admin API URLs of all nodes.
    pub fn admin_urls(&self) -> Vec<String> {
        self.nodes.iter().map(Node::admin_url).collect()
    }

    /// Reads the admin token, which the nodes write to their data directories at bootstrap.
    ///
    /// # Errors
    ///
    /// [`Error::File`] if no node has a readable token file.
    pub fn admin_token(&self) -> Result<String, Error> {
        let files: Vec<_> = self.nodes.iter().map(Node::admin_token_file).collect();
        let file = files.iter().find(|file| file.exists()).unwrap_or(&files[0]);
        let token = fs::read_to_string(file).map_err(Error::file(file))?;
        Ok(token.trim().to_owned())
    }

    /// Waits until any node's process exits on its own, and returns the node's number and exit
    /// status. Waits forever if no process is running. Each exit is returned once, even if it
    /// happened before the call, except those already consumed by [`Node::kill`] or
    /// [`Node::terminate`]. Cancel-safe.
    ///
    /// # Errors
    ///
    /// [`Error::Process`] if waiting for a process fails.
    pub async fn next_exit(&mut self) -> Result<(u16, ExitStatus), Error> {
        let nodes_with_process = self.nodes.iter_mut().filter(|node| node.has_process());
        let mut waits: Vec<_> = nodes_with_process
            .map(|node| (node.number(), Box::pin(node.wait())))
            .collect();
        poll_fn(|context| {
            for (node_number, wait) in &mut waits {
                if let Poll::Ready(status) = wait.as_mut().poll(context) {
                    return Poll::Ready(status.map(|status| (*node_number, status)));
                }
            }
            Poll::Pending
        })
        .await
    }

    /// Sends SIGTERM to all running nodes concurrently and waits for them to exit. A node that
    /// takes longer than `grace` is killed.
    ///
    /// # Errors
    ///
    /// [`Error::Process`] if a process cannot be signaled.
    pub async fn stop(&mut self, grace: Duration) -> Result<(), Error> {
        let mut running_nodes: Vec<&mut Node> = self.running_nodes().collect();
        running_nodes
            .iter()
            .try_for_each(|node| node.send_terminate())?;
        let deadline = Instant::now() + grace;
        for node in &mut running_nodes {
            if timeout_at(deadline, node.wait()).await.is_err() {
                node.kill().await?;
            }
        }
        Ok(())
    }

    /// Sends SIGKILL to every running node and waits until all have exited. Only data already
    /// written survives.
    ///
    /// # Errors
    ///
    /// [`Error::Process`] if a process cannot be signaled.
    pub async fn kill_all(&mut self) -> Result<(), Error> {
        let mut running_nodes: Vec<&mut Node> = self.running_nodes().collect();
        running_nodes.iter().try_for_each(|node| node.send_kill())?;
        for node in &mut running_nodes {
            node.wait().await?;
        }
        Ok(())
    }
}
