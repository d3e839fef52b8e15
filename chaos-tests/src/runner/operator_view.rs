//! Checks what the operator sees against what clients experience (contract C15):
//!
//! - No node says `healthy` once users have been affected for [`DETECTION_TIME`].
//! - Every node says `healthy` again after a fault has healed.
//! - A stop that any node approves during a fault does not cost a shard its service.

use std::convert::Infallible;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::join_all;
use rand::seq::IndexedRandom as _;
use roost_admin_client::Admin;
use roost_checker::history::{Event, History, Record};
use roost_proto::admin::{StatusResponse, Verdict};
use roost_test_harness::test_cluster::{TestCluster, poll_until};
use tokio::time::{Instant, sleep, timeout};

use super::fault_stats::{FaultStats, Outage};
use super::verdict::UNAVAILABLE_MAX_MS;
use super::{RECOVERY_TIMEOUT, log_progress};
use crate::nemesis::FaultContext;
use crate::workload::Workload;

/// Time for which users may be affected before the verdict must show it.
pub(super) const DETECTION_TIME: Duration = Duration::from_secs(15);
/// Time that clients may take to notice that a fault has healed.
const RECONNECT_TIME: Duration = Duration::from_secs(5);
/// Pause between two requests for a node's verdict.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Timeout for a status request. A running node responds sooner, even if all others are down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

/// The admin ports of the nodes, by node number.
pub(super) struct Observers(Vec<(u16, Admin)>);

impl Observers {
    /// Connects to the given nodes.
    pub(super) fn new(cluster: &TestCluster, nodes: impl IntoIterator<Item = u16>) -> Result<Self> {
        let admins = (nodes.into_iter()).map(|node| Ok((node, cluster.admin_via(node)?)));
        admins.collect::<Result<_>>().map(Self)
    }

    /// Connects to the running members, except for `excluded`.
    pub(super) fn running(ctx: &mut FaultContext, excluded: &[u16]) -> Result<Self> {
        let mut nodes = ctx.members_except(excluded);
        nodes.retain(|node| ctx.cluster.local.node_mut(*node).is_running());
        Self::new(&ctx.cluster, nodes)
    }

    /// Keeps recording each node's verdict in the history.
    pub(super) async fn record_verdicts(&self, history: &History) -> Infallible {
        let record = async |(node, admin): &(u16, Admin)| -> Infallible {
            loop {
                let asked_at = Instant::now();
                if let Some(status) = query(admin).await {
                    history.record(Event::Verdict {
                        node: *node,
                        is_healthy: status.verdict() == Verdict::Healthy,
                        problems: status.problems.into_iter().map(|it| it.code).collect(),
                        took_us: asked_at.elapsed().as_micros() as u64,
                    });
                }
                sleep(POLL_INTERVAL).await;
            }
        };
        join_all(self.0.iter().map(record)).await;
        std::future::pending().await
    }

    /// Returns the stops that the observers approve, as the approving node and the node to stop.
    /// Only observers are considered for a stop.
    pub(super) async fn approved_stops(&self) -> Vec<(u16, u16)> {
        let mut stops = Vec::new();
        for (observer, status) in self.statuses().await {
            let listed = status.map(|status| status.nodes).unwrap_or_default();
            for (node, _) in &self.0 {
                // A node whose disk was replaced is listed twice.
                let name = format!("node-{node}");
                let entries = Vec::from_iter(listed.iter().filter(|it| it.name == name));
                if !entries.is_empty() && entries.iter().all(|it| it.stop_blocker.is_empty()) {
                    stops.push((observer, *node));
                }
            }
        }
        stops
    }

    /// Waits until no observer reports any problem, apart from those with the `ignored` codes.
    pub(super) async fn wait_until_healthy(&self, ignored: &[&str]) -> Result<()> {
        let mut problems = Vec::new();
        let is_healthy = async || {
            problems.clear();
            for (node, status) in self.statuses().await {
                let Some(status) = status else {
                    problems.push(format!("node {node} does not report its status"));
                    continue;
                };
                let reported = status.problems.into_iter();
                let reported = reported.filter(|it| !ignored.contains(&it.code.as_str()));
                problems.extend(reported.map(|it| format!("node {node}: {}", it.message)));
            }
            Ok(problems.is_empty().then_some(()))
        };
        let result = poll_until(RECOVERY_TIMEOUT, "every node to say `healthy`", is_healthy).await;
        result.with_context(|| format!("the fault has healed, but {problems:?}"))
    }

    async fn statuses(&self) -> Vec<(u16, Option<StatusResponse>)> {
        join_all((self.0.iter()).map(async |(node, admin)| (*node, query(admin).await))).await
    }
}

async fn query(admin: &Admin) -> Option<StatusResponse> {
    timeout(STATUS_TIMEOUT, admin.status()).await.ok()?.ok()
}

/// Carries out one of the stops that the observers approve, if any, checks that every shard still
/// accepts messages, and starts the node again.
pub(super) async fn stop_approved_node(
    ctx: &mut FaultContext,
    observers: &Observers,
    workload: &Workload,
) -> Result<()> {
    let stops = observers.approved_stops().await;
    let Some(&(observer, node)) = stops.choose(&mut ctx.rng) else {
        return Ok(());
    };
    log_progress(&format!("  node {observer} approves a stop of node {node}"));
    ctx.cluster.kill(node).await?;
    let outage_max = Duration::from_millis(UNAVAILABLE_MAX_MS);
    // The first round may count responses that were under way.
    for _ in 0..2 {
        let baseline = workload.progress().accepted_by_user();
        let is_served = async || {
            ensure!(!workload.has_failed(), "the workload stopped unexpectedly");
            let counts = workload.progress().accepted_by_user().into_iter();
            Ok((counts.zip(&baseline).all(|(count, before)| count > *before)).then_some(()))
        };
        let result = poll_until(outage_max, "every shard to accept a message", is_served).await;
        result
            .with_context(|| format!("node {observer} approved an unsafe stop of node {node}"))?;
    }
    ctx.start(&[node])?;
    // Healing the fault may involve this node.
    poll_until(RECOVERY_TIMEOUT, "the stopped node to return", async || {
        let response = ctx.cluster.metric(node, "roost_node_ready").await;
        Ok(response.ok().map(drop))
    })
    .await
}

/// Returns a failure for each fault in which a node said `healthy`, although a shard had not
/// responded to its clients for [`DETECTION_TIME`].
pub(super) fn check_verdicts(
    history: &[Record],
    outages: &[Outage],
    faults: &[FaultStats],
) -> Vec<String> {
    let micros = |duration: Duration| duration.as_micros() as u64;
    let mut long_outages = outages.to_vec();
    long_outages.retain(|it| it.span.to_us - it.span.from_us > micros(DETECTION_TIME));
    let false_verdicts = history.iter().filter_map(|record| {
        let Event::Verdict {
            node,
            is_healthy: true,
            took_us,
            ..
        } = record.event
        else {
            return None;
        };
        let fault = (faults.iter()).rfind(|fault| fault.total_span.from_us <= record.at_us);
        let grace_us = match fault {
            Some(fault) if record.at_us > fault.active_span.to_us => micros(RECONNECT_TIME),
            _ => 0,
        };
        let outage = long_outages.iter().find(|Outage { span, .. }| {
            span.from_us + micros(DETECTION_TIME) + took_us <= record.at_us
                && record.at_us + grace_us <= span.to_us
        })?;
        let failure = format!(
            "node {node} said `healthy`, although shard {} had been unavailable for {} s",
            outage.shard,
            (record.at_us - outage.span.from_us) / 1_000_000
        );
        Some((fault.map_or("no fault", |fault| &fault.fault), failure))
    });
    let mut false_verdicts = Vec::from_iter(false_verdicts);
    false_verdicts.dedup_by_key(|(fault, _)| *fault);
    (false_verdicts
        .into_iter()
        .map(|(fault, failure)| format!("{fault}: {failure}")))
    .collect()
}

#[cfg(test)]
mod tests {
    use super::super::fault_stats::{Span, per_fault};
    use super::*;

    #[test]
    fn healthy_verdict_is_false_only_late_in_an_outage() {
        const SECOND_US: u64 = 1_000_000;
        let record = |at_s, event| Record {
            at_us: at_s * SECOND_US,
            event,
        };
        let outage = Outage {
            shard: 0,
            span: Span {
                from_us: 10 * SECOND_US,
                to_us: 50 * SECOND_US,
            },
        };
        for (at_s, is_healthy, ended_s, is_false) in [
            (25, true, 49, false),
            (26, true, 49, true),
            (26, false, 49, false),
            (48, true, 49, true),
            (48, true, 40, false),
            (44, true, 40, true),
            (51, true, 60, false),
        ] {
            let started = Event::FaultStarted {
                fault: "fault".to_owned(),
                keeps_majority: false,
                is_self_healing: false,
            };
            let verdict = Event::Verdict {
                node: 1,
                is_healthy,
                problems: Vec::new(),
                took_us: SECOND_US,
            };
            let mut history = [
                record(10, started),
                record(ended_s, Event::FaultEnded),
                record(at_s, verdict),
            ];
            history.sort_by_key(|record| record.at_us);
            let failures = check_verdicts(&history, &[outage], &per_fault(&history, &[]));
            assert_eq!(failures.len(), usize::from(is_false), "{at_s} {ended_s}");
        }
    }
}
