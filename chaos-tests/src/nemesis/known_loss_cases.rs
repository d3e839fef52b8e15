//! Three experiments in which other servers lose acknowledged messages: all messages are accepted, and a node dies.
//!
//! Such servers keep a session's unacknowledged messages in the memory of its node, or answer the sender before the message
//! is on a disk. Each experiment adds a sender and a recipient to the load, in the same history.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use rand::Rng as _;
use roost_client::{Credentials, Cursor, Incoming};

use super::{Fault, Field, Step};
use crate::hosts::CLIENTS;
use crate::recording_client::{Witness, drained};
use crate::test_cluster::within;

/// Limit for each step of an experiment.
const LIMIT: Duration = Duration::from_secs(60);
/// Limit for the rest of the messages after the nodes are started again, including the nodes' recovery.
const HEAL_LIMIT: Duration = Duration::from_secs(180);
/// Number of messages that arrive before the link is cut.
const BEFORE: usize = 100;
const BODY_BYTES: usize = 64;
/// Number of entries between two acknowledgements.
const ACK_EVERY: usize = 100;

/// What happens to the recipient.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Experiment {
    /// The recipient is online. Its node is killed while it receives.
    ReceiverKilled,
    /// The recipient's link is cut, but its session still looks alive. Then its node is killed.
    LinkDead,
    /// The recipient is offline. All nodes are killed right after the last message is accepted.
    AllKilled,
}

impl Experiment {
    /// Number of messages, similar to the experiments with other servers.
    fn messages(self) -> usize {
        match self {
            // All messages go to one user without an open session, and one sender may fill only about half of a queue.
            Self::ReceiverKilled | Self::AllKilled => 5_000,
            Self::LinkDead => 2_000,
        }
    }
}

/// One experiment.
#[derive(Debug)]
pub struct Rival {
    experiment: Experiment,
    node: u16,
    recipient: Option<Credentials>,
    seen: BTreeSet<Cursor>,
}

impl Rival {
    /// This experiment.
    #[must_use]
    pub fn new(experiment: Experiment) -> Self {
        Self {
            experiment,
            node: 0,
            recipient: None,
            seen: BTreeSet::new(),
        }
    }

    /// Connects the recipient to the node that will be killed.
    fn listen(&self, field: &Field, recipient: &Credentials) -> Result<Witness> {
        let options = field
            .cluster
            .servers()
            .only(&[self.node])
            .options(recipient);
        Witness::listen(&field.cluster.history, options, None)
    }

    /// Receives until `wanted` different entries have arrived.
    async fn receive(&mut self, listener: &Witness, wanted: usize, limit: Duration) -> Result<()> {
        let receive = async {
            while self.seen.len() < wanted {
                let incoming = listener.next().await.context("the client has ended")?;
                if let Incoming::Delivery(_) = incoming {
                    self.seen.insert(incoming.cursor());
                }
                if self.seen.len().is_multiple_of(ACK_EVERY) {
                    listener.ack_soon(incoming.cursor());
                }
            }
            anyhow::Ok(())
        };
        let received = within(limit, &format!("{wanted} entries"), receive).await;
        received.with_context(|| format!("{} arrived", self.seen.len()))?
    }

    async fn play(&mut self, field: &mut Field) -> Result<()> {
        let name: u32 = field.chance.random_range(0..1_000_000);
        let (from, to) = (format!("+1777{name:06}1"), format!("+1777{name:06}2"));
        let sender = field.cluster.add_device(&from, "phone").await?;
        let recipient = field.cluster.add_device(&to, "phone").await?;
        self.recipient = Some(recipient.clone());
        self.node = field.any_node();
        // The sender uses the other nodes, so that it gets an answer for every message.
        let others = field.cluster.servers().only(&field.others(&[self.node]));
        let sender = Witness::connect(&field.cluster.history, others.options(&sender))?;
        let bodies = vec![vec![7; BODY_BYTES]; self.experiment.messages()];
        match self.experiment {
            Experiment::ReceiverKilled => {
                let listener = self.listen(field, &recipient)?;
                let sending = sender.send_all(&to, "killed", &bodies, LIMIT);
                let killing = async {
                    self.receive(&listener, bodies.len() / 3, LIMIT).await?;
                    field.cluster.kill(self.node).await
                };
                futures::try_join!(sending, killing)?;
            }
            Experiment::LinkDead => {
                let listener = self.listen(field, &recipient)?;
                sender
                    .send_all(&to, "before", &bodies[..BEFORE], LIMIT)
                    .await?;
                self.receive(&listener, BEFORE, LIMIT).await?;
                field
                    .cluster
                    .fault(format!("clients' links to node {} cut", self.node));
                field.hosts.part(&[CLIENTS], &[self.node]).await?;
                field.prove_cut(CLIENTS, self.node).await?;
                field.prove_cut(self.node, CLIENTS).await?;
                sender
                    .send_all(&to, "dead", &bodies[BEFORE..], LIMIT)
                    .await?;
                field.cluster.kill(self.node).await?;
            }
            Experiment::AllKilled => {
                sender.send_all(&to, "all", &bodies, LIMIT).await?;
                field.cluster.fault("kill -9 of all nodes");
                field.cluster.local.kill_all().await?;
            }
        }
        Ok(())
    }

    fn dead(&self, field: &Field) -> Vec<u16> {
        match self.experiment {
            Experiment::AllKilled => field.others(&[]),
            Experiment::ReceiverKilled | Experiment::LinkDead => vec![self.node],
        }
    }
}

impl Fault for Rival {
    fn name(&self) -> String {
        match self.experiment {
            Experiment::ReceiverKilled => {
                "the recipient's node killed while the recipient receives"
            }
            Experiment::LinkDead => "the recipient's link cut, then its node killed",
            Experiment::AllKilled => "all nodes killed after the last message was accepted",
        }
        .to_owned()
    }

    fn keeps_majority(&self) -> bool {
        self.experiment != Experiment::AllKilled
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move { self.play(field).await })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let dead = self.dead(field);
            for k in &dead {
                let node = field.cluster.local.node_mut(*k);
                ensure!(!node.is_running(), "node {k} still runs");
            }
            let (came, all) = (self.seen.len(), self.experiment.messages());
            ensure!(came < all, "all messages had arrived before the kill");
            Ok(format!(
                "{all} messages accepted, {came} received when nodes {dead:?} were killed"
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.hosts.heal().await?;
            let dead = self.dead(field);
            field.start(&dead)?;
            let recipient = self.recipient.take().context("there is no recipient")?;
            let options = field.cluster.servers().options(&recipient);
            let listener = Witness::listen(&field.cluster.history, options, None)?;
            let received = self.receive(&listener, self.experiment.messages(), HEAL_LIMIT);
            let received = received.await;
            if let (Ok(()), Some(last)) = (&received, self.seen.last()) {
                listener.ack(*last, LIMIT).await?;
            }
            listener.close().await;
            // Messages that have not arrived by now are lost.
            drained(&field.cluster.history, &recipient);
            received?;
            field.cluster.wait_queued(&recipient.user, 0).await
        })
    }
}
