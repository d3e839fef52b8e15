//! `roost backup`, `roost restore` and `roost lost-files`.

pub(crate) mod lost_files;
mod output;
mod restore;

use std::fs;
use std::io::{IsTerminal as _, stderr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Subcommand;
use roost_admin_client::AdminError;
use roost_base::config;
use roost_server::backup;
use roost_server::backup::{Backup, Key, Plan, Repository, Retention, Scope, Verifier};
use serde_json::{Value, json};

use self::output::{Output, format_summary, format_throughput};
pub(crate) use self::restore::{Args as RestoreArgs, run as restore};
use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

/// Intervals between progress lines: the first for a terminal, the second for a log.
const PROGRESS_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    repository: Option<RepositoryArgs>,
    #[command(flatten)]
    retention: RetentionArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Create a backup repository. No other command creates one.
    Init(RepositoryArgs),
    /// List the backups in a repository with their clusters, oldest first.
    List(RepositoryArgs),
    /// Read each cluster's latest backup in full and report corrupt or missing data.
    Verify(SelectionArgs),
    /// Delete expired backups, leftovers from failed runs, and unreferenced files.
    Prune(PruneArgs),
}

#[derive(Debug, clap::Args)]
struct RepositoryArgs {
    /// A directory, or a URL such as s3://bucket/path. S3 credentials are read from
    /// AWS_ACCESS_KEY_ID and the other AWS environment variables, and are lent to the nodes.
    /// Variables that start with BACKUP_AWS_ replace all of those.
    #[arg(value_name = "REPOSITORY")]
    location: String,
    /// File containing the backup encryption key; generate one with `roost token`. Keep a copy
    /// elsewhere: backups cannot be read without it.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// Print the result as a single JSON object.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct SelectionArgs {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// Backup name or number, as shown by `roost backup list` [default: the latest].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Only consider backups of this cluster.
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

/// A backup is retained if any of these options selects it. If none is given, all backups are
/// retained.
#[derive(Debug, clap::Args)]
#[group(id = "retention")]
struct RetentionArgs {
    /// Keep the cluster's latest backup for each of the last N days (UTC) that have one. Backups
    /// not selected by any --keep option are deleted.
    #[arg(long, value_name = "N", value_parser = positive_count_parser())]
    keep_daily: Option<u16>,
    /// Keep the cluster's latest backup for each of the last N weeks that have one.
    #[arg(long, value_name = "N", value_parser = positive_count_parser())]
    keep_weekly: Option<u16>,
    /// Keep the cluster's last N backups.
    #[arg(long, value_name = "N", value_parser = positive_count_parser())]
    keep_last: Option<u16>,
}

#[derive(Debug, clap::Args)]
struct PruneArgs {
    #[command(flatten)]
    repository: RepositoryArgs,
    #[command(flatten)]
    retention: RetentionArgs,
    /// Apply the --keep options only to this cluster [default: apply them to each cluster
    /// separately].
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Delete all backups of this cluster, including the latest. Another cluster must have a newer,
    /// intact backup.
    #[arg(long, value_name = "ID", conflicts_with_all = ["retention", "cluster"])]
    delete_cluster: Option<String>,
    /// Allow --delete-cluster before another cluster's newer backups span two days. Make sure that
    /// the old cluster has been shut down permanently.
    #[arg(long, requires = "delete_cluster")]
    force: bool,
    /// Show what would be deleted without deleting anything.
    #[arg(long)]
    dry_run: bool,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    match (args.action, args.repository) {
        (Some(Action::Init(repository)), _) => init(&repository).await,
        (Some(Action::List(repository)), _) => list(&repository).await,
        (Some(Action::Verify(selection)), _) => verify(&selection).await,
        (Some(Action::Prune(prune)), _) => self::prune(&prune).await,
        (None, Some(repository)) => write(&repository, &args.retention, &args.admin, server).await,
        (None, None) => Err(Failure::usage(
            "a repository and --key-file are required; see --help",
        )),
    }
}

impl RepositoryArgs {
    fn key(&self) -> Result<Key, Failure> {
        let file = self.key_file.display();
        let text = fs::read_to_string(&self.key_file);
        let text =
            text.map_err(|error| Failure::usage(format!("failed to read {file}: {error}")))?;
        let invalid_key = || {
            Failure::usage(format!(
                "{file} does not contain a valid key; generate one with `roost token`"
            ))
        };
        Key::parse(&text).ok_or_else(invalid_key)
    }

    async fn open(&self) -> Result<Repository, Failure> {
        Repository::open(&self.location, self.key()?)
            .await
            .map_err(to_failure)
    }
}

impl RetentionArgs {
    fn policy(&self) -> Retention {
        let count = |option: Option<u16>| option.map_or(0, usize::from);
        Retention {
            last: count(self.keep_last),
            daily: count(self.keep_daily),
            weekly: count(self.keep_weekly),
        }
    }
}

fn positive_count_parser() -> clap::builder::RangedI64ValueParser<u16> {
    clap::value_parser!(u16).range(1..)
}

async fn init(args: &RepositoryArgs) -> Result<Exit, Failure> {
    Repository::init(&args.location, args.key()?)
        .await
        .map_err(to_failure)?;
    let mut output = Output::new(args.json);
    output.print_line(format!(
        "created repository {}. Keep a copy of the key outside the cluster",
        args.location
    ))?;
    output.set("repository", args.location.as_str());
    output.finish(Ok(()))
}

async fn write(
    args: &RepositoryArgs,
    retention: &RetentionArgs,
    admin: &AdminArgs,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let repository = args.open().await?;
    let secret_file = admin.secret_file();
    let admin = admin.admin(server)?;
    let mut output = Output::new(args.json);
    let warn = |error: &anyhow::Error| eprintln!("retrying: {error:#}");
    let work = repository.with_lock(async |lock| {
        let started_at = Instant::now();
        let Backup { name, manifest, .. } =
            &backup::write(&admin, &repository, lock, &secret_file, &warn).await?;
        let shards = manifest.shards.iter();
        let bytes: u64 = shards.map(|it| it.state_bytes + it.new_file_bytes).sum();
        output.print_line(format!("backup {name}: {}", format_summary(manifest)))?;
        output.print_line(format!(
            "copied and verified {}",
            format_throughput(bytes, started_at)
        ))?;
        output.set("backup", output::backup_json(name, manifest));
        output.set("copied_bytes", bytes);
        if backup::file_totals(manifest).missing > 0 {
            return Ok(false);
        }
        // Record the backup before pruning, so that a failed prune does not also trigger the
        // stale-backup alert.
        admin.finish_backup(manifest.time_ms).await?;
        let plan = Plan::new(&repository, Scope::ReplacedBy(retention.policy(), name)).await?;
        plan.execute(&repository, lock).await?;
        output.report_prune(&plan, false, false)?;
        Ok(true)
    });
    let result = match with_progress(&repository, work).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::new(
            Exit::Unavailable,
            "the backup is not intact because the cluster could not read some files; the next \
             backup will retry them",
        )),
        Err(error) => Err(to_failure(error)),
    };
    output.finish(result)
}

async fn prune(args: &PruneArgs) -> Result<Exit, Failure> {
    let repository = args.repository.open().await?;
    let scope = match &args.delete_cluster {
        Some(id) => Scope::Cluster {
            id,
            force: args.force,
        },
        None => Scope::Expired(args.retention.policy(), args.cluster.as_deref()),
    };
    let work = async {
        if args.dry_run {
            return Plan::new(&repository, scope).await;
        }
        let locked_prune = repository.with_lock(async |lock| {
            let plan = Plan::new(&repository, scope).await?;
            plan.execute(&repository, lock).await?;
            Ok(plan)
        });
        locked_prune.await
    };
    let plan = with_progress(&repository, work).await.map_err(to_failure)?;
    let mut output = Output::new(args.repository.json);
    output.report_prune(&plan, args.dry_run, true)?;
    output.finish(Ok(()))
}

async fn list(args: &RepositoryArgs) -> Result<Exit, Failure> {
    let repository = args.open().await?;
    let mut output = Output::new(args.json);
    let mut backups = Vec::new();
    let mut result = Ok(());
    let mut verifier = Verifier::from_listing(&repository)
        .await
        .map_err(to_failure)?;
    for name in repository.list_backups().await.map_err(to_failure)? {
        let read = async {
            let mut backup = Backup::open(&repository, name.clone()).await?;
            anyhow::Ok((verifier.verify(&mut backup).await?, backup.manifest))
        };
        let (text, value) = match read.await {
            Ok((damage, manifest)) => {
                let mut value = output::backup_json(&name, &manifest);
                value["missing_shards"] = damage.snapshots.len().into();
                let note = if damage.is_empty() {
                    ""
                } else {
                    ", NOT INTACT"
                };
                (format_summary(&manifest) + note, value)
            }
            Err(error) => {
                result = Err(Failure::new(Exit::Rejected, "some backups cannot be read"));
                let error = format!("{error:#}");
                let value = json!({"name": name.to_string(), "error": error});
                (
                    format!("cluster {}, UNREADABLE: {error}", name.cluster),
                    value,
                )
            }
        };
        output.print_line(format!("{name}  {text}"))?;
        backups.push(value);
    }
    if backups.is_empty() {
        eprintln!("the repository has no backups yet");
    }
    output.set("backups", backups);
    output.finish(result)
}

async fn verify(args: &SelectionArgs) -> Result<Exit, Failure> {
    let repository = args.repository.open().await?;
    let mut output = Output::new(args.repository.json);
    let names = repository
        .select(args.backup.as_deref(), args.cluster.as_deref())
        .await;
    let (mut backups, mut result): (Vec<Value>, _) = (Vec::new(), Ok(()));
    for name in names.map_err(to_failure)? {
        let (snapshot_errors, file_errors) = match Backup::open(&repository, name.clone()).await {
            Ok(mut backup) => {
                let damage = match with_progress(&repository, backup.verify()).await {
                    Ok(damage) => damage,
                    Err(error) => {
                        result = Err(to_failure(error));
                        continue;
                    }
                };
                if damage.is_empty() {
                    output.print_line(format!(
                        "backup {name} is intact: {}",
                        format_summary(&backup.manifest)
                    ))?;
                }
                (damage.snapshots, damage.files)
            }
            Err(error) => (vec![error], Vec::new()),
        };
        let errors: Vec<String> = snapshot_errors
            .iter()
            .chain(&file_errors)
            .map(|item| format!("{item:#}"))
            .collect();
        errors
            .iter()
            .try_for_each(|error| output.print_line(error.clone()))?;
        if !errors.is_empty() {
            let consequence = if snapshot_errors.is_empty() {
                "can only be restored without these files; the next backup will copy them again"
            } else {
                "cannot be restored"
            };
            result = Err(Failure::new(
                Exit::Rejected,
                format!("backup {name} {consequence}"),
            ));
        }
        backups
            .push(json!({"name": name.to_string(), "intact": errors.is_empty(), "errors": errors}));
    }
    output.set("backups", backups);
    output.finish(result)
}

/// Runs `work` while reporting the repository's progress on standard error.
async fn with_progress<T>(repository: &Repository, work: impl Future<Output = T>) -> T {
    let interval = PROGRESS_INTERVALS[usize::from(!stderr().is_terminal())];
    let progress = Arc::clone(&repository.progress);
    // Report from a separate task, because a restore blocks its thread while writing.
    let reporter = tokio::spawn(async move {
        loop {
            tokio::time::sleep(interval).await;
            eprintln!("{progress}");
        }
    });
    let result = work.await;
    reporter.abort();
    result
}

fn to_failure(error: anyhow::Error) -> Failure {
    match error.downcast::<AdminError>() {
        Ok(error) => error.into(),
        Err(error) if error.is::<config::Error>() => Failure::usage(error.to_string()),
        Err(error) => Failure::new(Exit::Rejected, format!("{error:#}")),
    }
}
