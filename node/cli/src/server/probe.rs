//! `roost probe`: checks that need only the health port. The container image has no other HTTP
//! client.

use std::collections::BTreeSet;
use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use roost_connector::{Connector, lookup};
use tokio::time::{Instant, sleep};

use crate::exit_code::{Exit, Failure};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time allowed for all nodes to learn that a node has left the cluster.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(15);

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Check {
    /// Check that each node is ready for clients.
    Ready(Nodes),
    /// Check that each node is ready, delivers a new canary message, and has never lost one.
    Delivery {
        #[command(flatten)]
        nodes: Nodes,
        /// Time to wait for each node's canary message.
        #[arg(long, default_value = "60s", value_parser = humantime::parse_duration)]
        timeout: Duration,
    },
    /// Before scaling down: check that every node that would be stopped has left the cluster.
    Scale {
        /// The nodes' health port, with a DNS name that resolves to all running nodes.
        #[arg(value_name = "HOST:PORT")]
        service: String,
        /// Name of a node that will keep running. May be repeated.
        #[arg(long, value_name = "NAME")]
        keep: Vec<String>,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct Nodes {
    /// The nodes' health ports (listen.http).
    #[arg(value_name = "HOST:PORT", default_value = "127.0.0.1:7600")]
    addresses: Vec<String>,
}

pub(crate) async fn run(check: Check) -> Result<Exit, Failure> {
    let mut out = io::stdout();
    match check {
        Check::Ready(nodes) => {
            for node in &nodes.addresses {
                get(node, "/readyz").await?;
                writeln!(out, "{node} is ready")?;
            }
        }
        Check::Delivery { nodes, timeout } => {
            for node in &nodes.addresses {
                get(node, "/readyz").await?;
                wait_for_canary(node, timeout).await?;
                writeln!(out, "{node} delivers messages")?;
            }
        }
        Check::Scale { service, keep } => {
            let responses = wait_for_agreement(async || member_lists(&service).await).await?;
            writeln!(out, "{}", check_scale(&responses, &keep)?)?;
        }
    }
    Ok(Exit::Done)
}

/// Returns the body of a successful response, from the first of the node's addresses that accepts
/// the connection.
async fn get(node: &str, path: &str) -> Result<String, Failure> {
    let failure = |reason: &str| Failure::new(Exit::Unavailable, format!("{node}: {reason}"));
    let addresses = Connector::new(REQUEST_TIMEOUT).resolve(node).await;
    let mut last_error = String::new();
    for address in addresses.map_err(|error| failure(&error.to_string()))? {
        match roost_dev_cluster::get(address, path, REQUEST_TIMEOUT).await {
            Ok(response) if response.status == 200 => return Ok(response.body),
            Ok(response) => {
                return Err(failure(&format!(
                    "HTTP {}: {}",
                    response.status,
                    response.body.trim()
                )));
            }
            Err(error) => last_error = error.to_string(),
        }
    }
    Err(failure(&last_error))
}

async fn wait_for_canary(node: &str, timeout: Duration) -> Result<(), Failure> {
    let start = Instant::now();
    let mut initial_count = None;
    while start.elapsed() < timeout {
        let metrics = get(node, "/metrics").await?;
        if metric_sum(&metrics, "roost_canary_lost_messages_total") > 0.0 {
            let reason =
                format!("{node} has lost a canary message; see RoostMessageLost in the runbook");
            return Err(Failure::new(Exit::Rejected, reason));
        }
        let count = metric_sum(&metrics, "roost_canary_delay_seconds_count");
        if count > *initial_count.get_or_insert(count) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
    let reason =
        format!("{node} delivered no canary message; check canary_interval_ms and `roost status`");
    Err(Failure::new(Exit::TimedOut, reason))
}

/// Sums a metric's samples in the Prometheus text format.
fn metric_sum(metrics: &str, name: &str) -> f64 {
    let samples = metrics
        .lines()
        .filter(|line| line.split([' ', '{']).next() == Some(name));
    samples
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}

/// Resolves a headless Service, whose name does not exist while it has no pods.
async fn running_nodes(service: &str) -> Result<Vec<SocketAddr>, Failure> {
    // The standard library exposes EAI_NONAME and EAI_NODATA only as text.
    let is_unknown_name = |error: &str| error.contains("not known") || error.contains("No address");
    match lookup(service).await {
        Ok(addresses) => Ok(addresses),
        Err(error) if is_unknown_name(&error.to_string()) => Ok(Vec::new()),
        Err(error) => Err(Failure::new(
            Exit::Unavailable,
            format!("{service}: {error}"),
        )),
    }
}

/// Returns the member list of each running node, or `None` if the node did not return one.
async fn member_lists(service: &str) -> Result<Vec<Option<String>>, Failure> {
    let nodes = running_nodes(service).await?;
    let requests = nodes
        .iter()
        .map(async |node| get(&node.to_string(), "/members").await.ok());
    Ok(join_all(requests).await)
}

/// Fetches the member lists until they agree or [`MEMBERSHIP_TIMEOUT`] elapses, and returns the
/// last ones. `roost node remove` returns before all nodes have learned of the removal.
async fn wait_for_agreement(
    fetch: impl AsyncFn() -> Result<Vec<Option<String>>, Failure>,
) -> Result<Vec<Option<String>>, Failure> {
    let start = Instant::now();
    loop {
        let responses = fetch().await?;
        let distinct_lists: BTreeSet<_> = responses.iter().flatten().collect();
        if distinct_lists.len() <= 1 || start.elapsed() >= MEMBERSHIP_TIMEOUT {
            return Ok(responses);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Checks that `keep` includes every member. `responses` has the member list of each running node,
/// or `None` if the node did not return one.
fn check_scale(responses: &[Option<String>], keep: &[String]) -> Result<&'static str, Failure> {
    let mut members = members(responses);
    if members.is_empty() {
        // An update that repairs a broken cluster must not be blocked.
        if responses.len() <= keep.len() {
            return Ok("no node reported the cluster's members, and no running node would stop");
        }
        let reason = "refusing to scale down, because no node reported the cluster's members";
        return Err(Failure::new(Exit::Unavailable, reason));
    }
    members.retain(|member| !keep.iter().any(|name| name == member));
    if members.is_empty() {
        return Ok("all members of the cluster keep running");
    }
    let reason = format!(
        "refusing to stop nodes that are still members of the cluster: {}; first run \
         `roost node remove NAME` for each",
        Vec::from_iter(members).join(", ")
    );
    Err(Failure::new(Exit::Rejected, reason))
}

fn members(responses: &[Option<String>]) -> BTreeSet<&str> {
    responses
        .iter()
        .flatten()
        .flat_map(|names| names.lines())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scaling_waits_for_a_stale_member_list_but_never_ignores_it() {
        let allows = async |stale_for: Duration| {
            let start = Instant::now();
            let fetch = async || {
                let is_stale = start.elapsed() < stale_for;
                let removed_node = is_stale.then(|| "a\nb\n".to_owned());
                Ok(vec![Some("a\n".to_owned()), removed_node])
            };
            let responses = wait_for_agreement(fetch).await;
            responses.is_ok_and(|responses| check_scale(&responses, &["a".to_owned()]).is_ok())
        };
        assert!(allows(Duration::from_secs(5)).await);
        assert!(!allows(Duration::from_secs(600)).await);
    }

    #[test]
    fn scaling_never_stops_a_member_and_never_blocks_a_repair() {
        let allows = |responses: &[Option<&str>]| {
            let responses: Vec<_> = responses
                .iter()
                .map(|names| names.map(str::to_owned))
                .collect();
            check_scale(&responses, &["a".to_owned(), "b".to_owned()]).is_ok()
        };
        assert!(
            allows(&[Some("a\nb\n"), Some("a\nb\n"), None]),
            "c has left"
        );
        assert!(
            !allows(&[Some("a\nb\nc\n")]),
            "c is a member, although it is down"
        );
        assert!(
            !allows(&[Some("a\nb\n"), Some("a\nb\nc\n")]),
            "one list is stale"
        );
        assert!(allows(&[]) && allows(&[None, None]), "the cluster is down");
        assert!(!allows(&[None, None, None]), "c may be a member");
    }
}
