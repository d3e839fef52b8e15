//! `roost upgrade`: shows the status of an upgrade and finalizes it.

use std::collections::BTreeSet;
use std::io::Write as _;

use clap::Subcommand;
use roost_proto::admin::{Node, StatusResponse};
use roost_proto::storage::NodeState;

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::format_time;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Show each node's version, which nodes are behind, and what to do next.
    Status(AdminArgs),
    /// Switch to the new version's formats now, instead of automatically after a day. Nodes cannot
    /// be rolled back afterward.
    Finish(AdminArgs),
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let text = match args.action {
        Action::Status(admin) => to_text(&admin.admin(server)?.status().await?),
        Action::Finish(admin) => {
            let level = admin.admin(server)?.finish_upgrade().await?;
            format!(
                "feature level {level} is active; versions that do not support it can no longer run"
            )
        }
    };
    writeln!(std::io::stdout(), "{text}")?;
    Ok(Exit::Done)
}

fn to_text(status: &StatusResponse) -> String {
    let nodes = status
        .nodes
        .iter()
        .filter(|node| node.state() != NodeState::Lost);
    let nodes: Vec<&Node> = nodes.collect();
    let newest_level = nodes
        .iter()
        .map(|node| node.feature_level_max)
        .fold(status.active_level, u32::max);
    let mut text = format!("active feature level {}\n", status.active_level);
    for node in &nodes {
        let min = node.feature_level_min;
        let max = node.feature_level_max;
        let behind = if max < newest_level { ", BEHIND" } else { "" };
        let ready = if node.ready { "" } else { ", NOT READY" };
        text += &format!(
            "node {} runs {}, levels {min} to {max}{behind}{ready}\n",
            node.name, node.version
        );
    }
    text + "next: " + &next_step(status, &nodes, newest_level)
}

fn next_step(status: &StatusResponse, nodes: &[&Node], newest_level: u32) -> String {
    let outdated_nodes = nodes
        .iter()
        .filter(|node| node.feature_level_max < newest_level);
    let outdated_nodes: Vec<&str> = outdated_nodes.map(|node| node.name.as_str()).collect();
    let unready_nodes = nodes.iter().filter(|node| !node.ready);
    let unready_nodes: Vec<&str> = unready_nodes.map(|node| node.name.as_str()).collect();
    let versions: BTreeSet<&str> = nodes.iter().map(|node| node.version.as_str()).collect();
    if !outdated_nodes.is_empty() {
        format!(
            "upgrade {}, one at a time. Every node can still be rolled back",
            outdated_nodes.join(", ")
        )
    } else if newest_level > status.active_level && !unready_nodes.is_empty() {
        format!(
            "check {}: level {newest_level} cannot be activated while a node is down. Every node \
             can still be rolled back",
            unready_nodes.join(", ")
        )
    } else if newest_level > status.active_level {
        let activation_time = match status.auto_upgrade_ms {
            0 => "in a day".to_owned(),
            at_ms => format!("at {}", format_time(at_ms)),
        };
        format!(
            "level {newest_level} will be activated {activation_time}, or run `roost upgrade \
             finish` to activate it now. Until then, every node can be rolled back"
        )
    } else if versions.len() > 1 {
        "make sure all nodes run the same version. No formats change, so there is nothing to finish"
            .to_owned()
    } else {
        "nothing; no upgrade is in progress".to_owned()
    }
}
