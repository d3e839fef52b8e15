//! Three cases in which other chat servers lose acknowledged messages. In each case, messages are
//! accepted and then a node dies.
//!
//! Those servers keep a session's unacked messages in memory on the session's node, or respond to
//! the sender before the message is on disk. Each case adds a sender and a recipient to the
//! workload and records their events in the same history.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use rand::RngExt as _;
use roost_client::{Credentials, Cursor, Incoming};

use super::{Fault, FaultContext, FaultFuture};
use crate::hosts::CLIENT_HOST;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::with_timeout;

/// Timeout for each step of a case.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for the remaining messages to arrive after the nodes restart, including the time that
/// the nodes need to recover.
const HEAL_TIMEOUT: Duration = Duration::from_secs(180);
/// Number of messages delivered before the link is partitioned.
const MESSAGES_BEFORE_PARTITION: usize = 100;
const BODY_BYTES: usize = 64;

/// The failure that the recipient experiences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LossCase {
    /// The recipient is online, and its node is killed during delivery.
    RecipientNodeKilled,
    /// The recipient's link is partitioned while its session still appears alive. Then its node is
    /// killed.
    LinkPartitioned,
    /// The recipient is offline. All nodes are killed right after the last message is accepted.
    AllKilled,
}

impl LossCase {
    /// Returns the number of messages to send, chosen to be comparable to the experiments with
    /// other servers.
    fn message_count(self) -> usize {
        match self {
            // All messages go to one user without an open session, and a single sender may fill
            // only about half of a queue.
            Self::RecipientNodeKilled | Self::AllKilled => 5_000,
            Self::LinkPartitioned => 2_000,
        }
    }
}

/// Runs one of the cases as a fault.
#[derive(Debug)]
pub struct KnownLossCase {
    case: LossCase,
    node: u16,
    recipient: Option<Credentials>,
    received: BTreeSet<Cursor>,
}

impl KnownLossCase {
    /// Creates the fault for the given case.
    #[must_use]
    pub fn new(case: LossCase) -> Self {
        Self {
            case,
            node: 0,
            recipient: None,
            received: BTreeSet::new(),
        }
    }

    /// Connects the recipient to the node that will be killed.
    fn listen(&self, ctx: &FaultContext, recipient: &Credentials) -> Result<RecordingClient> {
        let options = ctx.cluster.servers().only(&[self.node]).options(recipient);
        RecordingClient::listen(&ctx.cluster.history, options, None)
    }

    /// Receives until `count` distinct entries have arrived.
    async fn receive(
        &mut self,
        listener: &RecordingClient,
        count: usize,
        timeout: Duration,
    ) -> Result<()> {
        let receive = async {
            let mut entries = listener.auto_acked_entries();
            while self.received.len() < count {
                let incoming = entries.next().await.context("the client has stopped")?;
                if let Incoming::Delivery(_) = incoming {
                    self.received.insert(incoming.cursor());
                }
            }
            anyhow::Ok(())
        };
        let result = with_timeout(timeout, &format!("{count} entries to arrive"), receive).await;
        result.with_context(|| format!("only {} entries arrived", self.received.len()))?
    }

    async fn run(&mut self, ctx: &mut FaultContext) -> Result<()> {
        let number: u32 = ctx.rng.random_range(0..1_000_000);
        let from = format!("+1777{number:06}1");
        let to = format!("+1777{number:06}2");
        let sender = ctx.cluster.add_device(&from, "phone").await?;
        let recipient = ctx.cluster.add_device(&to, "phone").await?;
        self.recipient = Some(recipient.clone());
        self.node = ctx.random_node();
        // The sender uses the other nodes, so that it gets a response for every message.
        let other_servers = ctx
            .cluster
            .servers()
            .only(&ctx.members_except(&[self.node]));
        let sender =
            RecordingClient::connect(&ctx.cluster.history, other_servers.options(&sender))?;
        let bodies = vec![vec![7; BODY_BYTES]; self.case.message_count()];
        match self.case {
            LossCase::RecipientNodeKilled => {
                let listener = self.listen(ctx, &recipient)?;
                let send_all = sender.send_all(&to, "killed", &bodies, STEP_TIMEOUT);
                let kill_during_delivery = async {
                    self.receive(&listener, bodies.len() / 3, STEP_TIMEOUT)
                        .await?;
                    ctx.cluster.kill(self.node).await
                };
                futures::try_join!(send_all, kill_during_delivery)?;
            }
            LossCase::LinkPartitioned => {
                let listener = self.listen(ctx, &recipient)?;
                sender
                    .send_all(
                        &to,
                        "before",
                        &bodies[..MESSAGES_BEFORE_PARTITION],
                        STEP_TIMEOUT,
                    )
                    .await?;
                self.receive(&listener, MESSAGES_BEFORE_PARTITION, STEP_TIMEOUT)
                    .await?;
                ctx.cluster
                    .record_fault(format!("clients partitioned from node {}", self.node));
                ctx.hosts.partition(&[CLIENT_HOST], &[self.node]).await?;
                ctx.verify_link_down(CLIENT_HOST, self.node).await?;
                ctx.verify_link_down(self.node, CLIENT_HOST).await?;
                sender
                    .send_all(
                        &to,
                        "dead",
                        &bodies[MESSAGES_BEFORE_PARTITION..],
                        STEP_TIMEOUT,
                    )
                    .await?;
                ctx.cluster.kill(self.node).await?;
            }
            LossCase::AllKilled => {
                sender.send_all(&to, "all", &bodies, STEP_TIMEOUT).await?;
                ctx.cluster.record_fault("killing all nodes");
                ctx.cluster.local.kill_all().await?;
            }
        }
        Ok(())
    }

    fn killed_nodes(&self, ctx: &FaultContext) -> Vec<u16> {
        match self.case {
            LossCase::AllKilled => ctx.members_except(&[]),
            LossCase::RecipientNodeKilled | LossCase::LinkPartitioned => vec![self.node],
        }
    }
}

impl Fault for KnownLossCase {
    fn description(&self) -> String {
        match self.case {
            LossCase::RecipientNodeKilled => "recipient's node killed during delivery",
            LossCase::LinkPartitioned => "recipient's link partitioned, then its node killed",
            LossCase::AllKilled => "all nodes killed after the last message was accepted",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        self.case != LossCase::AllKilled
    }

    fn targets(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move { self.run(ctx).await })
    }

    fn verify<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a, String> {
        Box::pin(async move {
            let dead_nodes = self.killed_nodes(ctx);
            for node_number in &dead_nodes {
                let node = ctx.cluster.local.node_mut(*node_number);
                ensure!(!node.is_running(), "node {node_number} is still running");
            }
            let received = self.received.len();
            let total = self.case.message_count();
            ensure!(received < total, "all messages arrived before the kill");
            Ok(format!(
                "{total} messages were accepted; {received} had been received when nodes \
                 {dead_nodes:?} were killed"
            ))
        })
    }

    fn heal<'a>(&'a mut self, ctx: &'a mut FaultContext) -> FaultFuture<'a> {
        Box::pin(async move {
            ctx.hosts.heal().await?;
            let dead_nodes = self.killed_nodes(ctx);
            ctx.start(&dead_nodes)?;
            let recipient = self.recipient.take().context("no recipient was created")?;
            let options = ctx.cluster.servers().options(&recipient);
            let listener = RecordingClient::listen(&ctx.cluster.history, options, None)?;
            let result = self.receive(&listener, self.case.message_count(), HEAL_TIMEOUT);
            let result = result.await;
            if let (Ok(()), Some(last)) = (&result, self.received.last()) {
                listener.ack(*last, STEP_TIMEOUT).await?;
            }
            listener.close().await;
            // Messages that have not arrived by now are lost.
            record_drained(&ctx.cluster.history, &recipient);
            result?;
            ctx.cluster.wait_for_queue_length(&recipient.user, 0).await
        })
    }
}
