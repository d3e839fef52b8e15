//! `roost top`: a live view of the cluster for an 80-column terminal, refreshed every few seconds.

use std::io::{self, Write as _};
use std::time::Duration;

use roost_proto::admin::{Load, Node, StatusResponse};
use rustix::termios::tcgetwinsize;
use tokio::time::{Instant, sleep};

use crate::connection_args::{AdminArgs, ServerArgs, parse_duration};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::format_count;

/// Maximum number of lines for problems and warnings. More lines would push the node table
/// off a 24-line terminal.
const PROBLEMS_MAX: usize = 8;
/// Number of lines above the first node row.
const HEADER_LINES: usize = 5;
/// Moves the cursor to the upper left corner and clears the screen.
const CLEAR_SCREEN: &str = "\x1b[H\x1b[2J";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    admin: AdminArgs,
    /// Refresh interval. Rates are averaged over this interval.
    #[arg(long, value_name = "TIME", default_value = "2s", value_parser = parse_duration)]
    interval: Duration,
    /// Print the view once and exit, for scripts.
    #[arg(long)]
    once: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let admin = args.admin.admin(server)?;
    let mut previous = (admin.status().await?, Instant::now());
    loop {
        sleep(args.interval).await;
        let current = admin.status().await;
        let mut out = io::stdout().lock();
        if !args.once {
            write!(out, "{CLEAR_SCREEN}")?;
        }
        match current {
            Ok(current) => {
                let sampled_at = Instant::now();
                let mut view = render(&previous.0, &current, sampled_at - previous.1);
                if let Ok(size) = tcgetwinsize(&out)
                    && size.ws_row > 1
                    && size.ws_col > 0
                    && !args.once
                {
                    // The cursor occupies the last row.
                    view = fit_to_height(&view, current.nodes.len(), usize::from(size.ws_row) - 1);
                    view = fit_to_width(&view, size.ws_col.into());
                }
                write!(out, "{view}")?;
                previous = (current, sampled_at);
            }
            Err(error) if args.once => return Err(error.into()),
            // `top` is most useful on an unhealthy cluster, so keep going after an error.
            Err(error) => writeln!(out, "{error}")?,
        }
        out.flush()?;
        if args.once {
            return Ok(Exit::Done);
        }
    }
}

/// Renders the view from two cluster snapshots. The output is at most 80 columns wide.
pub(crate) fn render(
    previous: &StatusResponse,
    current: &StatusResponse,
    elapsed: Duration,
) -> String {
    let rates: Vec<Rates> = current
        .nodes
        .iter()
        .map(|node| Rates::between(node_load(previous, &node.id), node.load.clone(), elapsed))
        .collect();
    let sum = |rate: fn(&Rates) -> f64| rates.iter().map(rate).sum::<f64>();
    let ready_count = current.nodes.iter().filter(|node| node.ready).count();
    let leaderless = current
        .shards
        .iter()
        .filter(|shard| shard.leader.is_empty());
    let queues = current.queues.unwrap_or_default();
    let oldest = Duration::from_secs(queues.oldest_entry_age_ms / 1_000);
    let mut text = format!(
        "{}   {ready_count} of {} nodes ready   {} shards, {} without a leader\n\
         accepted {:.0}/s   delivered {:.0}/s   rejected {:.0}/s\n\
         queued {}, {} MB, oldest {}\n\n\
         {:20} {:>5} {:>7} {:>8} {:>10} {:>11} {:>7} {:>5}\n",
        super::status::verdict_name(current.verdict()),
        current.nodes.len(),
        current.shards.len(),
        leaderless.count(),
        sum(|rates| rates.accepted),
        sum(|rates| rates.delivered),
        sum(|rates| rates.rejected),
        format_count(queues.entries, "message"),
        queues.bytes / 1_000_000,
        humantime::format_duration(oldest),
        "NODE",
        "READY",
        "LEADERS",
        "SESSIONS",
        "ACCEPTED/S",
        "DELIVERED/S",
        "SYNC MS",
        "FREE"
    );
    for (node, rates) in current.nodes.iter().zip(&rates) {
        text += &format_node_row(current, node, rates);
    }
    text += &format_problems(current);
    text
}

/// Shortens a view to `height` lines, so that the summary does not scroll off the screen. Node rows
/// are omitted before problems.
fn fit_to_height(view: &str, node_count: usize, height: usize) -> String {
    let mut lines: Vec<&str> = view.lines().collect();
    if lines.len() > height {
        let omitted_count = (lines.len() - height + 1).min(node_count);
        let end = HEADER_LINES + node_count;
        lines.splice(
            end - omitted_count..end,
            ["... see `roost top --once` for all nodes"],
        );
        lines.truncate(height);
    }
    lines.join("\n") + "\n"
}

/// Shortens lines that would wrap. They end with `>`, so that a truncated number is not misread.
fn fit_to_width(view: &str, width: usize) -> String {
    let fit = |line: &str| {
        if line.chars().count() <= width {
            return format!("{line}\n");
        }
        line.chars().take(width - 1).chain(['>', '\n']).collect()
    };
    view.lines().map(fit).collect()
}

fn node_load(status: &StatusResponse, id: &str) -> Option<Load> {
    status.nodes.iter().find(|node| node.id == id)?.load.clone()
}

/// A node's per-second rates between two snapshots.
#[derive(Default)]
struct Rates {
    accepted: f64,
    delivered: f64,
    rejected: f64,
    /// Mean sync latency in milliseconds.
    sync_ms: f64,
}

impl Rates {
    /// Computes the rates. All are 0 if the node is unresponsive or restarted between the
    /// snapshots.
    fn between(previous: Option<Load>, current: Option<Load>, elapsed: Duration) -> Self {
        let (Some(previous), Some(current)) = (previous, current) else {
            return Self::default();
        };
        let rate = |previous: u64, current: u64| {
            current.saturating_sub(previous) as f64 / elapsed.as_secs_f64()
        };
        let syncs = current.syncs.saturating_sub(previous.syncs).max(1) as f64;
        Self {
            accepted: rate(previous.accepted, current.accepted),
            delivered: rate(previous.delivered, current.delivered),
            rejected: rate(previous.rejected, current.rejected),
            sync_ms: (current.sync_seconds - previous.sync_seconds).max(0.0) * 1_000.0 / syncs,
        }
    }
}

fn format_node_row(status: &StatusResponse, node: &Node, rates: &Rates) -> String {
    let led_shards = status.shards.iter().filter(|shard| shard.leader == node.id);
    let name: String = node.name.chars().take(20).collect();
    let Some(load) = &node.load else {
        return format!("{name:20} {:>5}   not responding\n", "NO");
    };
    format!(
        "{name:20} {:>5} {:>7} {:>8} {:>10.0} {:>11.0} {:>7.1} {:>4.0}%\n",
        if node.ready { "yes" } else { "NO" },
        led_shards.count(),
        load.sessions,
        rates.accepted,
        rates.delivered,
        rates.sync_ms,
        100.0 * load.disk_free_ratio
    )
}

/// Shortens a problem to one line, which then refers to the command that prints all of it.
fn truncate_problem(problem: &str) -> String {
    const COLUMNS: usize = 80;
    const SUFFIX: &str = "... see `roost status`";
    if problem.chars().count() <= COLUMNS {
        return problem.to_owned();
    }
    let start: String = problem.chars().take(COLUMNS - SUFFIX.len()).collect();
    start + SUFFIX
}

/// Formats the problems and warnings.
fn format_problems(status: &StatusResponse) -> String {
    let problems = status.problems.iter().map(|problem| &problem.message);
    let problems: Vec<&String> = problems.chain(&status.warnings).collect();
    let mut text = String::new();
    for problem in problems.iter().take(PROBLEMS_MAX) {
        let line = truncate_problem(problem);
        text += &format!("{}{line}\n", if text.is_empty() { "\n" } else { "" });
    }
    if problems.len() > PROBLEMS_MAX {
        text += &format!(
            "and {} more; see `roost status`\n",
            problems.len() - PROBLEMS_MAX
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn narrow_terminal_truncates_lines() {
        assert_eq!(fit_to_width("1234\n\n12345\n", 4), "1234\n\n123>\n");
    }

    #[test]
    fn short_terminal_keeps_the_summary_and_problems() {
        let status = StatusResponse {
            nodes: vec![Node::default(); 30],
            warnings: vec!["disk is full".to_owned()],
            ..StatusResponse::default()
        };
        let view = render(&status, &status, Duration::from_secs(1));
        let full_height = view.lines().count();
        assert_eq!(fit_to_height(&view, 30, full_height), view);
        for height in 1..full_height {
            let fitted = fit_to_height(&view, 30, height);
            assert_eq!(fitted.lines().count(), height);
            assert!(fitted.starts_with("unknown   0 of 30 nodes ready"));
            assert_eq!(fitted.ends_with("all nodes\n\ndisk is full\n"), height >= 8);
        }
    }
}
