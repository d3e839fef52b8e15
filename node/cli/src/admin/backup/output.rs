//! Output of the backup commands, as human-readable lines or a single JSON object.

use std::io::{self, Write as _, stdout};
use std::time::Instant;

use roost_proto::storage::BackupManifest;
use roost_server::backup::{Name, Plan, Verdict, file_totals};
use serde_json::{Map, Value, json};

use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{format_count, format_time};

/// Prints lines immediately, or collects the fields of the JSON object.
pub(super) struct Output {
    /// Fields of the JSON object, or `None` without `--json`.
    object: Option<Map<String, Value>>,
}

impl Output {
    pub(super) fn new(is_json: bool) -> Self {
        Self {
            object: is_json.then(Map::new),
        }
    }

    pub(super) fn print_line(&self, line: String) -> io::Result<()> {
        match self.object {
            Some(_) => Ok(()),
            None => writeln!(stdout(), "{line}"),
        }
    }

    pub(super) fn set(&mut self, field: &str, value: impl Into<Value>) {
        if let Some(object) = &mut self.object {
            object.insert(field.to_owned(), value.into());
        }
    }

    /// Reports the result of a prune. Unless `list_kept` is set, prints only deleted and corrupt
    /// backups.
    pub(super) fn report_prune(
        &mut self,
        plan: &Plan,
        is_dry_run: bool,
        list_kept: bool,
    ) -> io::Result<()> {
        let (keep, delete) = if is_dry_run {
            ("would keep", "would delete")
        } else {
            ("kept", "deleted")
        };
        let mut backups = Vec::new();
        for (name, verdict) in &plan.backups {
            let (action, line) = match verdict {
                Verdict::Keep => ("keep", format!("{keep} {name}")),
                Verdict::KeepCorrupt => (
                    "keep-corrupt",
                    format!("{keep} {name}, which is NOT INTACT"),
                ),
                Verdict::Delete => ("delete", format!("{delete} {name}")),
                Verdict::DeleteIncomplete => (
                    "delete-incomplete",
                    format!("{delete} {name}, which is incomplete"),
                ),
            };
            if list_kept || *verdict != Verdict::Keep {
                self.print_line(line)?;
            }
            backups.push(json!({"name": name.to_string(), "action": action}));
        }
        if list_kept || plan.bytes > 0 {
            let size = megabytes(plan.bytes);
            self.print_line(format!(
                "{delete} {size:.1} MB in total, including {}",
                format_count(plan.file_count as u64, "unreferenced file")
            ))?;
        }
        let report = json!({
            "dry_run": is_dry_run,
            "backups": backups,
            "files": plan.file_count,
            "bytes": plan.bytes,
        });
        self.set("prune", report);
        Ok(())
    }

    /// Prints the JSON object, with an `error` field if the command failed.
    pub(super) fn finish(mut self, result: Result<(), Failure>) -> Result<Exit, Failure> {
        if let Err(failure) = &result {
            self.set("error", failure.to_string());
        }
        if let Some(object) = self.object {
            writeln!(stdout(), "{}", Value::Object(object))?;
        }
        result.map(|()| Exit::Done)
    }
}

pub(super) fn backup_json(name: &Name, manifest: &BackupManifest) -> Value {
    let files = file_totals(manifest);
    json!({
        "name": name.to_string(),
        "number": name.sequence,
        "time": format_time(name.time_s * 1_000),
        "cluster": manifest.cluster_id,
        "shards": manifest.shards.len(),
        "state_bytes": state_bytes(manifest),
        "files": files.stored,
        "file_bytes": files.stored_bytes,
        "missing_files": files.missing,
        "lost_files": files.lost,
    })
}

pub(super) fn format_summary(manifest: &BackupManifest) -> String {
    let files = file_totals(manifest);
    let text = format!(
        "cluster {}, {} ({:.1} MB), {} ({:.1} MB)",
        manifest.cluster_id,
        format_count(manifest.shards.len() as u64, "shard"),
        megabytes(state_bytes(manifest)),
        format_count(files.stored, "file"),
        megabytes(files.stored_bytes),
    );
    let note = |count, label| match count {
        0 => String::new(),
        1 => format!(", 1 file is {label}"),
        count => format!(", {count} files are {label}"),
    };
    text + &note(files.missing, "MISSING") + &note(files.lost, "LOST")
}

pub(super) fn format_throughput(bytes: u64, started_at: Instant) -> String {
    let size = megabytes(bytes);
    let seconds = started_at.elapsed().as_secs_f64();
    format!("{size:.1} MB in {seconds:.1} s, {:.1} MB/s", size / seconds)
}

fn state_bytes(manifest: &BackupManifest) -> u64 {
    manifest.shards.iter().map(|shard| shard.state_bytes).sum()
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}
