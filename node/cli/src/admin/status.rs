//! `roost status`: the cluster state as seen by one node.

use std::collections::BTreeMap;
use std::io::Write as _;
use std::time::Duration;

use roost_proto::admin::{Node, Problem, StatusResponse, Verdict};
use serde_json::{Value, json};

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{format_count, format_time};

/// A shard's clock offset is shown only if the shard is at least this far ahead. Smaller offsets
/// are normal clock skew.
const TIME_AHEAD_THRESHOLD: Duration = Duration::from_secs(10);

const RUNBOOK: &str = "docs/operate/runbook.md";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    pub(crate) admin: AdminArgs,
    /// Print one JSON object: cluster_id, epoch, nodes[] (id, name, address, ready, version),
    /// verdict (healthy, degraded or unavailable), healthy, problems[] (code, verdict, message,
    /// runbook, nodes, shards), files (missing_copies, lost),
    /// shards[] (id, leader, term, time_ahead_ms, replicas[] with node, role, lag_entries and,
    /// while receiving a snapshot, snapshot_bytes), queues (entries, bytes, oldest_ms), moves[] of
    /// replicas (shard, node, reason), moves_paused, target_shards (0 unless shards are
    /// splitting), recoveries[] of shards that lost quorum
    /// (shard, node, at_ms), active_level, and backup_ms (time of the last backup, or 0). Shard
    /// 4294967295 holds the cluster metadata.
    #[arg(long)]
    json: bool,
    /// Exit with 0 if the cluster is healthy, 3 if it is degraded, and 69 if it is unavailable or
    /// no node responds.
    #[arg(long)]
    check: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let status = args.admin.admin(server)?.status().await?;
    for warning in &status.warnings {
        eprintln!("warning: {warning}");
    }
    let text = if args.json {
        to_json(&status).to_string()
    } else {
        to_text(&status)
    };
    writeln!(std::io::stdout(), "{}", text.trim_end())?;
    Ok(match status.verdict() {
        _ if !args.check => Exit::Done,
        Verdict::Healthy => Exit::Done,
        Verdict::Degraded => Exit::Degraded,
        Verdict::Unavailable | Verdict::Unspecified => Exit::Unavailable,
    })
}

/// Converts the status to JSON. Scripts rely on these fields.
pub(crate) fn to_json(status: &StatusResponse) -> Value {
    let nodes: Vec<Value> = status
        .nodes
        .iter()
        .map(|node| {
            json!({
                "id": node.id,
                "name": node.name,
                "address": node.address,
                "ready": node.ready,
                "version": {
                    "feature_level_min": node.feature_level_min,
                    "feature_level": node.feature_level_max,
                },
            })
        })
        .collect();
    let shards: Vec<Value> = status
        .shards
        .iter()
        .map(|shard| {
            let replicas: Vec<Value> = shard
                .replicas
                .iter()
                .map(|replica| {
                    let mut fields = json!({
                        "node": replica.node,
                        "role": replica.role,
                        "lag_entries": replica.lag_entries,
                    });
                    if let Some(bytes) = replica.snapshot_bytes {
                        fields["snapshot_bytes"] = bytes.into();
                    }
                    fields
                })
                .collect();
            json!({
                "id": shard.id,
                "leader": (!shard.leader.is_empty()).then_some(&shard.leader),
                "term": shard.term,
                "time_ahead_ms": shard.time_ahead_ms,
                "replicas": replicas,
            })
        })
        .collect();
    let queues = status.queues.unwrap_or_default();
    let moves = status.moves.iter();
    let moves: Vec<Value> = moves
        .map(|replica_move| {
            json!({
                "shard": replica_move.shard,
                "node": replica_move.node,
                "reason": replica_move.reason,
            })
        })
        .collect();
    let recoveries = status.recoveries.iter();
    let recoveries: Vec<Value> = recoveries
        .map(|recovery| {
            json!({ "shard": recovery.shard, "node": recovery.node, "at_ms": recovery.at_ms })
        })
        .collect();
    json!({
        "cluster_id": status.cluster_id,
        "epoch": status.epoch,
        "verdict": verdict_name(status.verdict()),
        "healthy": status.verdict() == Verdict::Healthy,
        "problems": Vec::from_iter(status.problems.iter().map(problem_to_json)),
        "files": { "missing_copies": status.missing_file_copies, "lost": status.lost_files },
        "nodes": nodes,
        "shards": shards,
        "queues": {
            "entries": queues.entries,
            "bytes": queues.bytes,
            "oldest_ms": queues.oldest_entry_age_ms,
        },
        "moves": moves,
        "target_shards": status.target_shards,
        "moves_paused": status.moves_paused,
        "recoveries": recoveries,
        "active_level": status.active_level,
        "backup_ms": status.backup_ms,
    })
}

fn problem_to_json(problem: &Problem) -> Value {
    json!({
        "code": problem.code,
        "verdict": verdict_name(problem.verdict()),
        "message": problem.message,
        "runbook": format!("{RUNBOOK}#{}", problem.runbook),
        "nodes": problem.nodes,
        "shards": problem.shards,
    })
}

pub(crate) fn verdict_name(verdict: Verdict) -> &'static str {
    match verdict {
        Verdict::Healthy => "healthy",
        Verdict::Degraded => "degraded",
        Verdict::Unavailable => "unavailable",
        Verdict::Unspecified => "unknown",
    }
}

pub(crate) fn to_text(status: &StatusResponse) -> String {
    let labels = node_labels(&status.nodes);
    let label = |id: &str| labels.get(id).map_or(id, String::as_str).to_owned();
    let mut text = format!("cluster {} epoch {}\n", status.cluster_id, status.epoch);
    for node in (status.nodes.iter()).filter(|node| !is_replaced(node, &status.nodes)) {
        let ready = if node.ready { "ready" } else { "NOT READY" };
        text += &format!("node {} {} {ready}\n", node.name, node.address);
    }
    for shard in &status.shards {
        let leader = match shard.leader.as_str() {
            "" => "NONE".to_owned(),
            id => label(id),
        };
        let shard_name = roost_base::ids::ShardId(shard.id);
        text += &format!("shard {shard_name} leader {leader} term {}", shard.term);
        let ahead = Duration::from_millis(shard.time_ahead_ms);
        if ahead >= TIME_AHEAD_THRESHOLD {
            let ahead = humantime::format_duration(Duration::from_secs(ahead.as_secs()));
            text += &format!(" time {ahead} ahead");
        }
        for replica in &shard.replicas {
            text += &format!(" | {} {}", label(&replica.node), replica.role);
            if let Some(bytes) = replica.snapshot_bytes {
                text += &format!(" receiving a snapshot, {bytes} bytes so far,");
            }
            if replica.lag_entries > 0 {
                text += &format!(" {} behind", replica.lag_entries);
            }
        }
        text.push('\n');
    }
    for replica_move in &status.moves {
        let shard = roost_base::ids::ShardId(replica_move.shard);
        let node = label(&replica_move.node);
        let reason = &replica_move.reason;
        text += &format!("shard {shard} is adding a replica on {node}: {reason}\n");
    }
    if status.target_shards > 0 {
        let shards = crate::admin::shard::user_shard_count(status);
        let target = status.target_shards;
        text += &format!("shards are splitting: {shards} of {target}\n");
    }
    if status.moves_paused {
        text += "moves are paused; see `roost shard resume-moves`\n";
    }
    for recovery in &status.recoveries {
        let shard = roost_base::ids::ShardId(recovery.shard);
        let node = &recovery.node;
        let timestamp = format_time(recovery.at_ms);
        text +=
            &format!("shard {shard} lost quorum and was recovered from {node} at {timestamp}\n");
    }
    if let Some(last) = status.restores.last() {
        let timestamp = format_time(last.restored_ms);
        let backup_time = format_time(last.backup_ms);
        text += &format!("restored at {timestamp} from the backup taken at {backup_time}\n");
    }
    if status.backup_ms > 0 {
        text += &format!("last backup {}\n", format_time(status.backup_ms));
    }
    let queues = status.queues.unwrap_or_default();
    // Only leaders report their queues. Without this note, an outage would look like data loss.
    let note = if status.shards.iter().any(|shard| shard.leader.is_empty()) {
        " (excluding shards without a leader)"
    } else {
        ""
    };
    text += &format!(
        "queues {} {} oldest {}{note}\n",
        format_count(queues.entries, "message"),
        format_count(queues.bytes, "byte"),
        humantime::format_duration(Duration::from_millis(queues.oldest_entry_age_ms)),
    );
    for problem in &status.problems {
        text += &format!("problem {}: {}\n", problem.code, problem.message);
        text += &format!("  see {RUNBOOK}#{}\n", problem.runbook);
    }
    text + &format_verdict(status) + "\n"
}

/// Returns a caution if some shard has too few replicas to keep its majority without one of them.
pub(crate) fn fault_tolerance_caution(status: &StatusResponse) -> Option<&'static str> {
    let is_fragile = status.shards.iter().any(|shard| shard.replicas.len() < 3);
    is_fragile.then_some("with fewer than three replicas, no node or disk can be spared")
}

fn format_verdict(status: &StatusResponse) -> String {
    match (status.verdict(), fault_tolerance_caution(status)) {
        (Verdict::Healthy, Some(caution)) => format!("healthy, but {caution}"),
        (Verdict::Healthy, None) => "healthy".to_owned(),
        (verdict, _) => {
            let mut codes = Vec::from_iter(status.problems.iter().map(|it| it.code.as_str()));
            codes.dedup();
            let verdict = verdict_name(verdict).to_uppercase();
            format!("{verdict}: {}", codes.join(", "))
        }
    }
}

/// Whether a node is gone, and one with a new disk runs under its name.
fn is_replaced(node: &Node, nodes: &[Node]) -> bool {
    let is_successor = |other: &Node| other.name == node.name && other.load.is_some();
    node.load.is_none() && nodes.iter().any(is_successor)
}

/// Returns each node's display label by node id: its name, or its address if the name is not
/// unique.
fn node_labels(nodes: &[Node]) -> BTreeMap<&str, String> {
    let mut names: BTreeMap<&str, usize> = BTreeMap::new();
    for node in nodes.iter().filter(|node| !is_replaced(node, nodes)) {
        *names.entry(&node.name).or_default() += 1;
    }
    let label = |node: &Node| match names.get(node.name.as_str()) {
        _ if is_replaced(node, nodes) => format!("{} (old disk)", node.name),
        Some(1) => node.name.clone(),
        _ => node.address.clone(),
    };
    nodes.iter().map(|it| (it.id.as_str(), label(it))).collect()
}
