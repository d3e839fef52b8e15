//! `roost restore`.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use roost_server::backup::audit_log_replay::{Entry, Replay, Verdict};
use roost_server::backup::{Backup, Name, Repository, file_totals};
use roost_server::node;
use serde_json::{Value, json};

use super::output::{self, Output, format_summary, format_throughput};
use super::{SelectionArgs, to_failure, with_progress};
use crate::exit_code::{Exit, Failure};
use crate::server::node::Settings;
use crate::user::message_output::{format_count, format_time};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    selection: SelectionArgs,
    /// Reapply the account changes and moderation in this file that the backup does not
    /// include. Pass each node's admin.log, or files with lines such as
    /// {"command":"remove-device","account":"+49...","name":"phone"}. May be repeated.
    #[arg(long, value_name = "FILE")]
    replay: Vec<PathBuf>,
    /// Continue even if user files in the backup are corrupt or missing, and restore everything
    /// else.
    #[arg(long)]
    without_lost_files: bool,
    /// With cluster.restore: the peer address of a waiting node that is not in
    /// cluster.initial_nodes. May be repeated.
    #[arg(long, value_name = "HOST:PORT")]
    node: Vec<String>,
    #[command(flatten)]
    settings: Settings,
}

pub(crate) async fn run(args: Args) -> Result<Exit, Failure> {
    let config = args.settings.load()?;
    let started_at = Instant::now();
    node::reserve_for_restore(&config).map_err(to_failure)?;
    let mut replay = Replay::default();
    for path in &args.replay {
        let file = path.display().to_string();
        let text = fs::read_to_string(path).with_context(|| file.clone());
        let add_result = text.and_then(|text| replay.add(&file, &text));
        add_result.map_err(|error| Failure::usage(format!("{error:#}")))?;
    }
    let repository = args.selection.repository.open().await?;
    let name = select_backup(&repository, &args.selection).await?;
    let mut backup = match Backup::open(&repository, name.clone()).await {
        Ok(backup) => backup,
        Err(error) => {
            let advice = with_progress(&repository, repository.suggest_alternative(&name)).await;
            let error = error.context(format!("nothing was restored; {advice}"));
            return Err(to_failure(error));
        }
    };
    let options = node::RestoreOptions {
        allows_missing_files: args.without_lost_files,
        nodes: args.node,
    };
    let notify = |notice: &str| eprintln!("{notice}");
    let restore = node::restore(&config, &mut backup, &mut replay, &options, &notify);
    let restore_summary = with_progress(&repository, restore)
        .await
        .map_err(to_failure)?;

    let name = &backup.name;
    let manifest = &backup.manifest;
    let mut output = Output::new(args.selection.repository.json);
    if restore_summary.is_repeated {
        let cluster = restore_summary.cluster_id;
        output.print_line(format!(
            "restored backup {name} in an earlier run, as cluster {cluster}; nothing was changed"
        ))?;
        output.set("backup", output::backup_json(name, manifest));
        output.set("cluster", cluster);
        eprintln!(
            "warning: that run's report is gone. All changes since {} were rolled back, except those \
             that it replayed: add later devices, tokens and webhooks again",
            format_time(manifest.time_ms)
        );
        return output.finish(Ok(()));
    }
    output.print_line(format!(
        "restored backup {name}: {}",
        format_summary(manifest)
    ))?;
    output.print_line(format!(
        "verified and wrote {}",
        format_throughput(backup.bytes(), started_at)
    ))?;
    output.print_line(format!(
        "new cluster {}: {} (including any canary accounts), {}",
        restore_summary.cluster_id,
        format_count(restore_summary.accounts, "account"),
        format_count(restore_summary.entries, "queued message")
    ))?;
    for line in replay_report(replay.entries()) {
        output.print_line(line)?;
    }
    let replay_hint = if args.replay.is_empty() {
        "; see --replay"
    } else {
        ", except those that were replayed"
    };
    let next_step = if config.cluster.restore {
        "The nodes are now serving".to_owned()
    } else {
        format!(
            "Start this node with the same settings (data_dir {}), then start any other nodes with \
             empty data directories",
            config.data_dir.display()
        )
    };
    output.print_line(format!(
        "All changes since {} have been rolled back{replay_hint}: removed devices, erased \
         accounts and revoked tokens are active again, moderation is undone, and accounts and \
         blocks added since then are lost.\nNext: unless this is a rehearsal on an isolated \
         host, make sure that all nodes of the old cluster are stopped. {next_step}. The new admin \
         token is in each node's data directory.",
        format_time(manifest.time_ms),
    ))?;
    output.set("backup", output::backup_json(name, manifest));
    output.set("cluster", restore_summary.cluster_id);
    output.set("accounts", restore_summary.accounts);
    output.set("queued_messages", restore_summary.entries);
    output.set(
        "replay",
        replay.entries().iter().map(entry_json).collect::<Vec<_>>(),
    );
    let files = file_totals(manifest);
    if files.missing + files.lost > 0 {
        eprintln!(
            "warning: some files were not restored. The old cluster's disks or bucket may hold \
             their only copies"
        );
    }
    let unresolved_count = replay
        .entries()
        .iter()
        .filter(|entry| entry.verdict.needs_attention())
        .count();
    if unresolved_count > 0 {
        eprintln!(
            "warning: {} NOT replayed or only PARTLY replayed; review the report",
            format_count(unresolved_count as u64, "line")
        );
    }
    output.finish(Ok(()))
}

/// Selects the backup to restore. Never chooses between clusters automatically, because the latest
/// backup may come from a restore drill.
async fn select_backup(
    repository: &Repository,
    selection: &SelectionArgs,
) -> Result<Name, Failure> {
    let names = repository
        .select(selection.backup.as_deref(), selection.cluster.as_deref())
        .await;
    match &names.map_err(to_failure)?[..] {
        [name] => Ok(name.clone()),
        names => {
            let describe = |name: &Name| format!("{} (latest backup: {name})", name.cluster);
            Err(Failure::usage(format!(
                "the repository contains backups of several clusters; choose one with --cluster: \
                 {}",
                names.iter().map(describe).collect::<Vec<_>>().join(", ")
            )))
        }
    }
}

/// Builds the replay report. Lines that need attention are listed individually, and the rest are
/// grouped into ranges by outcome.
fn replay_report(entries: &[Entry]) -> Vec<String> {
    let mut ranges: BTreeMap<(&str, Verdict), Vec<(usize, usize)>> = BTreeMap::new();
    let mut attention_lines = Vec::new();
    for Entry {
        file,
        number,
        line,
        verdict,
    } in entries
    {
        if verdict.needs_attention() {
            let command = json!(line.command);
            let description = [
                &line.time,
                command.as_str().unwrap_or_default(),
                &line.account,
                &line.name,
            ];
            let description = description.join(" ");
            attention_lines.push(format!(
                "{file}, line {number} ({}): {}",
                description.trim(),
                verdict.describe()
            ));
            continue;
        }
        let ranges = ranges.entry((file, *verdict)).or_default();
        match ranges.last_mut() {
            Some((_, last)) if *last + 1 == *number => *last = *number,
            _ => ranges.push((*number, *number)),
        }
    }
    let report = ranges.into_iter().map(|((file, verdict), ranges)| {
        let text = |(first, last)| {
            if first == last {
                format!("{first}")
            } else {
                format!("{first}-{last}")
            }
        };
        let is_single = matches!(ranges[..], [(first, last)] if first == last);
        let noun = if is_single { "line" } else { "lines" };
        let numbers: Vec<String> = ranges.into_iter().map(text).collect();
        format!(
            "{file}, {noun} {}: {}",
            numbers.join(","),
            verdict.describe()
        )
    });
    report.chain(attention_lines).collect()
}

fn entry_json(entry: &Entry) -> Value {
    json!({
        "file": entry.file,
        "line": entry.number,
        "command": entry.line.command,
        "applied": entry.verdict.is_applied(),
        "needs_attention": entry.verdict.needs_attention(),
        "result": entry.verdict.describe(),
    })
}
