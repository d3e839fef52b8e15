//! `roost node list`, `ok-to-stop`, `drain`, `resume` and `remove`: admin commands for the nodes
//! of a running cluster.

use std::io::Write as _;
use std::time::Duration;

use clap::Subcommand;
use roost_admin_client::{Admin, AdminError};
use roost_base::ids::ShardId;
use roost_proto::admin::{Node, Shard, ShardLoss, StatusResponse};
use roost_proto::storage::NodeState;
use serde_json::json;

use crate::admin::status::fault_tolerance_caution;
use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

/// Interval between status polls while a node is leaving.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// List the nodes with their state and the number of replicas they hold, lead and are
    /// receiving.
    List {
        /// Print one JSON object per line: name, id, address, zone, state, ready, replicas,
        /// leaders, incoming, blocked_reason, waits_for, stop_blocker.
        #[arg(long)]
        json: bool,
        #[command(flatten)]
        admin: AdminArgs,
    },
    /// Check that each of the node's shards would keep a connected majority without it, and one
    /// that is no worse than now. Shards with fewer than three replicas cannot, so they only need
    /// their other replica to be intact.
    OkToStop(NodeArgs),
    /// Before maintenance: transfer leadership of the node's shards to other nodes. The node keeps
    /// its replicas and continues to serve its clients. Waits until it can be stopped.
    Drain(NodeArgs),
    /// After maintenance: allow the node to lead shards again. Also cancels a pending removal.
    Resume(NodeArgs),
    /// Move the node's replicas to other nodes and remove it from the cluster. Waits for
    /// completion; if the command is interrupted, the removal continues.
    Remove {
        #[command(flatten)]
        node: NodeArgs,
        /// Declare the node's disk permanently lost. Its replicas are rebuilt from other nodes, and
        /// the node can never rejoin the cluster with that disk.
        #[arg(long)]
        lost: bool,
        /// Show what each shard would lose if this disk were lost, without changing anything.
        #[arg(long, requires = "lost")]
        dry_run: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(crate) struct NodeArgs {
    /// The node's name, or its id if the name is ambiguous.
    #[arg(value_name = "NAME")]
    name: String,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(action: Action, server: &ServerArgs) -> Result<Exit, Failure> {
    match action {
        Action::List { json, admin } => list(json, &admin.admin(server)?).await,
        Action::OkToStop(node) => {
            check_ok_to_stop(&node.admin.admin(server)?.status().await?, &node.name)?;
            writeln!(std::io::stdout(), "{} can be stopped", node.name)?;
            Ok(Exit::Done)
        }
        Action::Drain(node) => drain(&node.name, &node.admin.admin(server)?).await,
        Action::Resume(node) => {
            node.admin
                .admin(server)?
                .set_node_state(&node.name, NodeState::Serving)
                .await?;
            writeln!(std::io::stdout(), "{} is serving again", node.name)?;
            Ok(Exit::Done)
        }
        Action::Remove {
            node,
            dry_run: true,
            ..
        } => dry_run(&node.name, &node.admin.admin(server)?).await,
        Action::Remove { node, lost, .. } => {
            let state = if lost {
                NodeState::Lost
            } else {
                NodeState::Leaving
            };
            remove(&node.name, state, &node.admin.admin(server)?).await
        }
    }
}

fn check_ok_to_stop(status: &StatusResponse, name: &str) -> Result<(), Failure> {
    let is_target = |node: &Node| node.name == name || node.id == name;
    if !status.nodes.iter().any(is_target) {
        let reason = format!("node {name} is not in the cluster; see `roost node list`");
        return Err(Failure::new(Exit::Rejected, reason));
    }
    match stop_blocker(status, name) {
        Some(reason) => {
            let reason = format!("do not stop {name}, because {reason}");
            Err(Failure::new(Exit::Unavailable, reason))
        }
        None => Ok(()),
    }
}

/// Returns the reason, if any, why the node with this name or id must not be stopped.
fn stop_blocker<'a>(status: &'a StatusResponse, name: &str) -> Option<&'a str> {
    let nodes = (status.nodes.iter()).filter(|node| node.name == name || node.id == name);
    nodes
        .map(|node| &*node.stop_blocker)
        .find(|reason| !reason.is_empty())
}

async fn drain(name: &str, admin: &Admin) -> Result<Exit, Failure> {
    let id = admin.set_node_state(name, NodeState::Drained).await?;
    let mut last_progress = String::new();
    loop {
        let status = poll_status(admin).await?;
        let is_stuck = |it: &Shard| it.leader == id && has_serving_follower(&status, it);
        let leadership = (status.shards.iter().any(is_stuck)).then_some("it still leads a shard");
        let Some(reason) = stop_blocker(&status, &id).or(leadership) else {
            if let Some(caution) = fault_tolerance_caution(&status) {
                eprintln!("warning: {caution}");
            }
            writeln!(std::io::stdout(), "{name} is drained")?;
            return Ok(Exit::Done);
        };
        let progress = format!("do not stop {name} yet: {reason}");
        report_and_wait(&mut last_progress, progress).await;
    }
}

/// Whether a node that is not drained could take over a shard's leadership.
fn has_serving_follower(status: &StatusResponse, shard: &Shard) -> bool {
    let is_serving = |id: &str| {
        let mut nodes = status.nodes.iter();
        nodes.any(|node| node.id == id && node.state() == NodeState::Serving)
    };
    let mut replicas = shard.replicas.iter();
    replicas.any(|replica| replica.node != shard.leader && is_serving(&replica.node))
}

async fn dry_run(name: &str, admin: &Admin) -> Result<Exit, Failure> {
    write!(
        std::io::stdout(),
        "{}",
        format_losses(&admin.preview_node_loss(name).await?)
    )?;
    if let Some(reason) = stop_blocker(&admin.status().await?, name) {
        eprintln!("warning: if this disk still works, keep it for now, because {reason}");
    }
    Ok(Exit::Done)
}

/// Returns the status as soon as it is available. Leaders change during a drain or removal, and the
/// responding node may be the one that is leaving.
async fn poll_status(admin: &Admin) -> Result<StatusResponse, AdminError> {
    loop {
        match admin.status().await {
            Err(AdminError::Unavailable(_)) => tokio::time::sleep(POLL_INTERVAL).await,
            result => return result,
        }
    }
}

/// Prints `progress` if it has changed, and waits until the next poll is due.
async fn report_and_wait(last_progress: &mut String, progress: String) {
    if progress != *last_progress {
        eprintln!("{progress}");
        *last_progress = progress;
    }
    tokio::time::sleep(POLL_INTERVAL).await;
}

async fn list(as_json: bool, admin: &Admin) -> Result<Exit, Failure> {
    let status = admin.status().await?;
    let mut out = std::io::stdout().lock();
    if as_json {
        for node in &status.nodes {
            let replica_counts = ReplicaCounts::for_node(&status, node);
            let line = json!({
                "name": node.name, "id": node.id, "address": node.address, "zone": node.zone,
                "state": state_name(node), "ready": node.ready, "replicas": replica_counts.replicas,
                "leaders": replica_counts.leaders, "incoming": replica_counts.incoming,
                "blocked_reason": node.blocked_reason, "waits_for": node.wait_reasons,
                "stop_blocker": node.stop_blocker,
            });
            writeln!(out, "{line}")?;
        }
        return Ok(Exit::Done);
    }
    write!(out, "{}", format_table(&status))?;
    Ok(Exit::Done)
}

/// Formats the nodes as a table, followed by anything that prevents a node from leaving.
pub(crate) fn format_table(status: &StatusResponse) -> String {
    let header = ["NAME", "STATE", "ZONE", "REPLICAS", "LEADERS", "INCOMING"].map(str::to_owned);
    let rows = status.nodes.iter().map(|node| {
        let replica_counts = ReplicaCounts::for_node(status, node);
        let zone = if node.zone.is_empty() {
            "-"
        } else {
            &node.zone
        };
        let state = if node.ready {
            state_name(node).to_owned()
        } else {
            format!("{}, not ready", state_name(node))
        };
        let counts = [
            replica_counts.replicas,
            replica_counts.leaders,
            replica_counts.incoming,
        ]
        .map(|count| count.to_string());
        let [replicas, leaders, incoming] = counts;
        [
            node.name.clone(),
            state,
            zone.to_owned(),
            replicas,
            leaders,
            incoming,
        ]
    });
    let rows: Vec<[String; 6]> = std::iter::once(header).chain(rows).collect();
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..6).map(|column| width(column).unwrap_or(0)).collect();
    let mut text = String::new();
    for row in &rows {
        let cells = row.iter().zip(&widths);
        let line: Vec<String> = cells
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        text += line.join("  ").trim_end();
        text.push('\n');
    }
    for node in status
        .nodes
        .iter()
        .filter(|node| !node.blocked_reason.is_empty())
    {
        text += &format!("{} cannot leave: {}\n", node.name, node.blocked_reason);
    }
    for node in status
        .nodes
        .iter()
        .filter(|node| !node.wait_reasons.is_empty())
    {
        text += &format!("{} has not left yet: {}\n", node.name, node.wait_reasons);
    }
    text
}

/// Formats the data that each shard would lose, one shard per line.
pub(crate) fn format_losses(losses: &[ShardLoss]) -> String {
    let lines = losses.iter();
    let lines = lines.map(|loss| format!("shard {}: {}\n", ShardId(loss.shard), loss.loss));
    match losses {
        [] => "no data would be lost\n".to_owned(),
        _ => lines.collect(),
    }
}

/// Replica and leader counts of a node.
struct ReplicaCounts {
    replicas: usize,
    leaders: usize,
    /// Replicas being moved to the node or replaced on it.
    incoming: usize,
}

impl ReplicaCounts {
    fn for_node(status: &StatusResponse, node: &Node) -> Self {
        let shards = &status.shards;
        let replicas = shards.iter().flat_map(|shard| &shard.replicas);
        Self {
            replicas: replicas.filter(|replica| replica.node == node.id).count(),
            leaders: shards
                .iter()
                .filter(|shard| shard.leader == node.id)
                .count(),
            incoming: status
                .moves
                .iter()
                .filter(|replica_move| replica_move.node == node.id)
                .count(),
        }
    }
}

fn state_name(node: &Node) -> &'static str {
    match node.state() {
        NodeState::Drained => "drained",
        NodeState::Leaving => "leaving",
        NodeState::Lost => "lost",
        NodeState::Serving | NodeState::Unspecified => "serving",
    }
}

/// Removes a node and waits until it has left the cluster.
async fn remove(name: &str, state: NodeState, admin: &Admin) -> Result<Exit, Failure> {
    let id = admin.set_node_state(name, state).await?;
    let mut last_progress = String::new();
    loop {
        let status = poll_status(admin).await?;
        let Some(node) = status.nodes.iter().find(|node| node.id == id) else {
            if status.missing_file_copies == 0 {
                warn_about_files(name, state, &status);
                break;
            }
            let problems = Vec::from_iter(status.problems.iter().map(|it| it.message.as_str()));
            report_and_wait(&mut last_progress, problems.join("; ")).await;
            continue;
        };
        if node.state() != state {
            let reason = format!("removal of {name} was canceled: the node was resumed");
            return Err(Failure::new(Exit::Rejected, reason));
        }
        if state == NodeState::Lost && !node.blocked_reason.is_empty() {
            warn_about_files(name, state, &status);
            let blocked_reason = &node.blocked_reason;
            writeln!(
                std::io::stdout(),
                "{name} is marked as lost and cannot rejoin with this disk; {blocked_reason}"
            )?;
            return Ok(Exit::Done);
        }
        let remaining = ReplicaCounts::for_node(&status, node).replicas;
        let mut progress = format!("{name}: {remaining} replicas remaining");
        for reason in [&node.blocked_reason, &node.wait_reasons] {
            if !reason.is_empty() {
                progress += &format!("; {reason}");
            }
        }
        report_and_wait(&mut last_progress, progress).await;
    }
    let next_step = match state {
        NodeState::Lost => "it cannot rejoin with this disk",
        _ => "stop it and delete its data directory",
    };
    writeln!(
        std::io::stdout(),
        "{name} has left the cluster; {next_step}"
    )?;
    Ok(Exit::Done)
}

/// Warns that a lost node's disk may have the last copy of some files.
fn warn_about_files(name: &str, state: NodeState, status: &StatusResponse) {
    let missing = status.missing_file_copies;
    let lost = status.lost_files;
    if state == NodeState::Lost && missing + lost > 0 {
        eprintln!(
            "warning: keep the disk of {name} if you can, because it may have the only copy of \
             some user files (lost: {lost}, missing copies: {missing}); see RoostFilesLost in the \
             runbook"
        );
    }
}
