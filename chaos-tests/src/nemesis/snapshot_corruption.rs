//! Snapshots that are damaged in transit. TLS must end the connection, so that no replica gets damaged data, and the leader
//! must send them again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use tokio::time::{Instant, sleep};

use super::{EFFECT_LIMIT, Fault, Field, Step};
use crate::hosts::{Harm, Harms};
use crate::test_cluster::until;

/// How many snapshots are damaged.
const TIMES: usize = 3;
/// How long the node is down at first: longer than the others keep log entries for it. Each further attempt takes longer, until
/// the node needs a snapshot.
const AWAY: Duration = Duration::from_secs(24);
const TRIES_MAX: u32 = 4;
/// Limit for a snapshot to begin after the node is ready. A ready node is hardly behind.
const SENT_WITHIN: Duration = Duration::from_secs(3);
const REJECTED: &str = "roost_raft_rejected_snapshots_total";
const INSTALLED: &str = "roost_raft_installed_snapshots_total";

/// A node that was down until the others had purged the log entries it lacks. It gets damaged snapshots when it comes back.
#[derive(Debug)]
pub struct Snapshots {
    harm: Harm,
    node: u16,
    harms: Option<Arc<Harms>>,
}

impl Snapshots {
    /// Snapshots damaged in this way.
    #[must_use]
    pub fn new(harm: Harm) -> Self {
        Self {
            harm,
            node: 0,
            harms: None,
        }
    }

    /// How many snapshots were damaged so far.
    fn done(&self) -> usize {
        self.harms.as_ref().map_or(0, |harms| harms.done())
    }

    /// Kills the node, waits, and starts it. Returns whether a snapshot was sent to it.
    async fn send_away(&self, field: &mut Field, away: Duration) -> Result<bool> {
        field
            .cluster
            .fault(format!("node {} is down for {away:?}", self.node));
        field.cluster.local.node_mut(self.node).kill().await?;
        sleep(away).await;
        field.start(&[self.node])?;
        field.cluster.local.wait_ready().await?;
        let deadline = Instant::now() + SENT_WITHIN;
        while self.done() == 0 && Instant::now() < deadline {
            sleep(Duration::from_millis(50)).await;
        }
        Ok(self.done() > 0)
    }
}

impl Fault for Snapshots {
    fn name(&self) -> String {
        match self.harm {
            Harm::Flip => "bits flipped in snapshots in transit",
            Harm::Cut => "snapshots truncated in transit",
        }
        .to_owned()
    }

    fn mends_itself(&self) -> bool {
        true
    }

    fn victims(&self) -> Vec<u16> {
        vec![self.node]
    }

    fn inject<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            self.node = field.any_node();
            let harms = Arc::new(Harms::new(self.harm, TIMES, field.cluster.key_log()));
            self.harms = Some(Arc::clone(&harms));
            field.hosts.harm(self.node, harms).await?;
            for times in 1..=TRIES_MAX {
                if self.send_away(field, AWAY * times).await? {
                    return Ok(());
                }
            }
            anyhow::bail!("node {} never needed a snapshot", self.node)
        })
    }

    fn prove<'a>(&'a mut self, field: &'a mut Field) -> Step<'a, String> {
        Box::pin(async move {
            let installed = until(EFFECT_LIMIT, "a snapshot is installed", async || {
                let installed = field.cluster.metric(self.node, INSTALLED).await;
                Ok(installed.ok().flatten().filter(|count| *count > 0.0))
            });
            let installed = installed.await?;
            let rejected = field.cluster.metric(self.node, REJECTED).await?;
            ensure!(
                rejected.unwrap_or_default() == 0.0,
                "damaged data has reached a replica of node {}",
                self.node
            );
            Ok(format!(
                "snapshots damaged {} times; no damaged data reached node {}, which has installed {installed} snapshots",
                self.done(),
                self.node,
            ))
        })
    }

    fn heal<'a>(&'a mut self, field: &'a mut Field) -> Step<'a> {
        Box::pin(async move {
            field.cluster.fault("snapshots arrive undamaged");
            field.hosts.heal().await?;
            field.prove_all_whole().await
        })
    }
}
