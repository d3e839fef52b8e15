//! `roost backup` and `roost restore`.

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
use roost_cluster::context::system_wall_clock;
use roost_server::backup;
use roost_server::backup::{Backup, Key, Plan, Repository, Retention, Scope};
use serde_json::{Value, json};

use self::output::{Output, format_throughput, summary};
pub(crate) use self::restore::{Args as RestoreArgs, run as restore};
use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};

/// Time between two progress lines on a terminal, and in a log.
const PROGRESS_INTERVALS: [Duration; 2] = [Duration::from_secs(2), Duration::from_secs(10)];

/// A cluster whose newest backup is younger than this may still be running.
const STOPPED_AFTER: Duration = Duration::from_secs(2 * 86_400);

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
    /// Create a repository for backups. No other command creates one.
    Init(RepositoryArgs),
    /// List the backups in a repository with their clusters, oldest first.
    List(RepositoryArgs),
    /// Read the newest backup of each cluster completely, and report damaged or missing parts.
    Verify(Selection),
    /// Delete expired backups, the remains of failed runs, and files that no backup needs.
    Prune(PruneArgs),
}

#[derive(Debug, clap::Args)]
struct RepositoryArgs {
    /// A directory, or a URL like s3://bucket/path. S3 credentials are read from AWS_ACCESS_KEY_ID
    /// and the other AWS variables.
    #[arg(value_name = "REPOSITORY")]
    location: String,
    /// File with the key that encrypts the backups; `roost token` prints a new one. Keep a copy
    /// elsewhere: no backup can be read without it.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
    /// Print the result as one JSON object.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, clap::Args)]
struct Selection {
    #[command(flatten)]
    repository: RepositoryArgs,
    /// The name or the number of a backup, as in `roost backup list` [default: the newest].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Consider only the backups of this cluster.
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
}

/// A backup stays if any of these options keeps it. Without them, all stay.
#[derive(Debug, clap::Args)]
#[group(id = "retention")]
struct RetentionArgs {
    /// Keep the cluster's last backup of each of the last N days (UTC) that have one, and delete
    /// the backups that no --keep option keeps.
    #[arg(long, value_name = "N", value_parser = positive_count_parser())]
    keep_daily: Option<u16>,
    /// Keep the cluster's last backup of each of the last N weeks that have one.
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
    /// Apply the --keep options only to this cluster [default: to each cluster separately].
    #[arg(long, value_name = "ID")]
    cluster: Option<String>,
    /// Delete all backups of this cluster, including its newest. Another cluster must have a newer,
    /// intact backup.
    #[arg(long, value_name = "ID", conflicts_with_all = ["retention", "cluster"])]
    delete_cluster: Option<String>,
    /// Allow --delete-cluster although that cluster has made a backup in the last two days, and may
    /// still be running.
    #[arg(long, requires = "delete_cluster")]
    force: bool,
    /// Print what would be deleted, and delete nothing.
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
            "name a repository and --key-file; see --help",
        )),
    }
}

impl RepositoryArgs {
    fn key(&self) -> Result<Key, Failure> {
        let file = self.key_file.display();
        let text = fs::read_to_string(&self.key_file);
        let text = text.map_err(|error| Failure::usage(format!("cannot read {file}: {error}")))?;
        let invalid_key =
            || Failure::usage(format!("{file} holds no key; `roost token` prints one"));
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
        "created the repository {}. Keep a copy of the key away from the cluster",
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
    let (repository, secret_file) = (args.open().await?, admin.secret_file());
    let (admin, mut output) = (admin.admin(server)?, Output::new(args.json));
    let warn = |error: &anyhow::Error| eprintln!("retrying: {error:#}");
    let work = repository.with_lock(async |lock| {
        let started = Instant::now();
        let written = backup::write(&admin, &repository, lock, &secret_file, &warn).await?;
        let (name, contents) = (&written.name, &written.manifest);
        let bytes = contents.shard_bytes.iter().sum::<u64>() + written.new_file_bytes;
        output.print_line(format!("backup {name}: {}", summary(contents)))?;
        output.print_line(format!(
            "copied and verified {}",
            format_throughput(bytes, started)
        ))?;
        output.set("backup", output::backup_json(name, contents));
        output.set("copied_bytes", bytes);
        if written.newly_missing > 0 {
            return Ok(false);
        }
        // This comes first, so that a prune that fails does not also raise the alert for old
        // backups.
        admin.finish_backup(contents.time_ms).await?;
        let plan = Plan::new(&repository, Scope::ReplacedBy(retention.policy(), name)).await?;
        plan.execute(&repository, lock).await?;
        output.report_prune(&plan, false, false)?;
        Ok(true)
    });
    let result = match with_progress(&repository, work).await {
        Ok(true) => Ok(()),
        Ok(false) => Err(Failure::new(
            Exit::Unavailable,
            "the backup lacks files that the cluster cannot read; the next one tries them again",
        )),
        Err(error) => Err(to_failure(error)),
    };
    output.finish(result)
}

async fn prune(args: &PruneArgs) -> Result<Exit, Failure> {
    let repository = args.repository.open().await?;
    if let (Some(cluster), false) = (&args.delete_cluster, args.force) {
        ensure_cluster_stopped(&repository, cluster)
            .await
            .map_err(to_failure)?;
    }
    let scope = match &args.delete_cluster {
        Some(cluster) => Scope::Cluster(cluster),
        None => Scope::Expired(args.retention.policy(), args.cluster.as_deref()),
    };
    let work = async {
        if args.dry_run {
            return Plan::new(&repository, scope).await;
        }
        let locked = repository.with_lock(async |lock| {
            let plan = Plan::new(&repository, scope).await?;
            plan.execute(&repository, lock).await?;
            Ok(plan)
        });
        locked.await
    };
    let plan = with_progress(&repository, work).await.map_err(to_failure)?;
    let mut output = Output::new(args.repository.json);
    output.report_prune(&plan, args.dry_run, true)?;
    output.finish(Ok(()))
}

/// Guards against taking a rehearsal for the successor of the real cluster.
async fn ensure_cluster_stopped(repository: &Repository, cluster: &str) -> anyhow::Result<()> {
    let now = Duration::from_millis(system_wall_clock()());
    for newest in repository.select(None, Some(cluster)).await? {
        anyhow::ensure!(
            Duration::from_secs(newest.time_s) + STOPPED_AFTER < now,
            "nothing is deleted: that cluster has made the backup {newest}, and may still be \
             running. Compare its id with `roost status`; if it has stopped for good, add --force"
        );
    }
    Ok(())
}

async fn list(args: &RepositoryArgs) -> Result<Exit, Failure> {
    let (repository, mut output) = (args.open().await?, Output::new(args.json));
    let (mut backups, mut result) = (Vec::new(), Ok(()));
    for name in repository.list_backups().await.map_err(to_failure)? {
        let (text, value) = match repository.read_manifest(&name).await {
            Ok(contents) => (summary(&contents), output::backup_json(&name, &contents)),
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

async fn verify(args: &Selection) -> Result<Exit, Failure> {
    let (repository, mut output) = (
        args.repository.open().await?,
        Output::new(args.repository.json),
    );
    let names = repository
        .select(args.backup.as_deref(), args.cluster.as_deref())
        .await;
    let (mut backups, mut result): (Vec<Value>, _) = (Vec::new(), Ok(()));
    for name in names.map_err(to_failure)? {
        let (states, files) = match Backup::open(&repository, name.clone()).await {
            Ok(mut backup) => {
                let problems = with_progress(&repository, backup.verify()).await;
                if problems.states.is_empty() && problems.files.is_empty() {
                    output.print_line(format!(
                        "backup {name} is intact: {}",
                        summary(&backup.manifest)
                    ))?;
                }
                (problems.states, problems.files)
            }
            Err(error) => (vec![error], Vec::new()),
        };
        let errors: Vec<String> = states
            .iter()
            .chain(&files)
            .map(|it| format!("{it:#}"))
            .collect();
        errors
            .iter()
            .try_for_each(|error| output.print_line(error.clone()))?;
        if !errors.is_empty() {
            let consequence = if states.is_empty() {
                "can be restored only without these files; the next backup copies them again"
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

/// Runs `work`, and meanwhile reports the repository's progress on standard error.
async fn with_progress<T>(repository: &Repository, work: impl Future<Output = T>) -> T {
    let interval = PROGRESS_INTERVALS[usize::from(!stderr().is_terminal())];
    let progress = Arc::clone(&repository.progress);
    // A task of its own, because a restore blocks its thread while it writes.
    let report = tokio::spawn(async move {
        loop {
            tokio::time::sleep(interval).await;
            eprintln!("{progress}");
        }
    });
    let result = work.await;
    report.abort();
    result
}

fn to_failure(error: anyhow::Error) -> Failure {
    match error.downcast::<AdminError>() {
        Ok(error) => error.into(),
        Err(error) if error.is::<config::Error>() => Failure::usage(error.to_string()),
        Err(error) => Failure::new(Exit::Rejected, format!("{error:#}")),
    }
}
