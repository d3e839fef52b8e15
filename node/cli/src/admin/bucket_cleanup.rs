//! `roost bucket`: manages files that other clusters left in the `media.bucket` bucket.
//!
//! A restored cluster has its own copy of each file. It never deletes the old cluster's files
//! automatically, because the restore may be a drill while the old cluster is still serving users.

use std::fmt::Display;
use std::io::{Write as _, stdout};

use clap::Subcommand;
use roost_base::config;
use roost_messaging::media::{Bucket, Usage};

use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{format_count, format_time};

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the clusters that have files in a bucket.
    List(BucketArgs),
    /// Delete the files of a cluster that has been stopped for at least three hours.
    Delete {
        #[command(flatten)]
        target: BucketArgs,
        /// Full id of the stopped cluster, as shown by `roost bucket list`.
        #[arg(long, value_name = "ID")]
        cluster: String,
        /// Show what would be deleted without deleting anything.
        #[arg(long)]
        dry_run: bool,
    },
}

#[derive(Debug, clap::Args)]
struct BucketArgs {
    /// The value of media.bucket, such as s3://bucket/files. S3 credentials are read from
    /// AWS_ACCESS_KEY_ID and the other AWS environment variables.
    #[arg(value_name = "URL")]
    url: String,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    let (Action::List(target) | Action::Delete { target, .. }) = &args.action;
    let own_cluster_id = target.admin.admin(server)?.status().await?.cluster_id;
    let settings = config::Media {
        bucket: target.url.clone(),
        ..config::Media::default()
    };
    let bucket = Bucket::open(&settings).ok().flatten();
    let bucket = bucket.ok_or_else(|| Failure::usage("expected a URL like s3://bucket/files"))?;
    match &args.action {
        Action::List(_) => list(&bucket, &target.url, &own_cluster_id).await,
        Action::Delete {
            cluster, dry_run, ..
        } => delete(bucket, cluster, &own_cluster_id, *dry_run).await,
    }
}

async fn list(bucket: &Bucket, url: &str, own_cluster_id: &str) -> Result<Exit, Failure> {
    let clusters = bucket.usage().await.map_err(to_failure)?;
    for (id, usage) in &clusters {
        let suffix = if id == own_cluster_id {
            " (this cluster)"
        } else {
            ""
        };
        writeln!(stdout(), "{id}{suffix}: {}", format_usage(usage))?;
    }
    if clusters.is_empty() {
        eprintln!("no files found at {url}");
    }
    Ok(Exit::Done)
}

async fn delete(
    bucket: Bucket,
    cluster: &str,
    own_cluster_id: &str,
    dry_run: bool,
) -> Result<Exit, Failure> {
    // Read the time first, so that a slow listing cannot make a running cluster appear inactive.
    let now_ms = bucket.now_ms().await.map_err(to_failure)?;
    let clusters = bucket.usage().await.map_err(to_failure)?;
    let reject =
        |reason: &str| Failure::new(Exit::Rejected, format!("nothing was deleted: {reason}"));
    let usage = clusters.get(cluster).ok_or_else(|| {
        reject("no cluster in the bucket has that id; use a full id from `roost bucket list`")
    })?;
    if cluster == own_cluster_id {
        return Err(reject("that id belongs to the current cluster"));
    }
    if now_ms < usage.inactive_at_ms() {
        let reason = format!(
            "that cluster was active at {} and may still be running. Check the id; if that \
             cluster has been shut down permanently, try again after {}",
            format_time(usage.last_write_ms),
            format_time(usage.inactive_at_ms())
        );
        return Err(reject(&reason));
    }
    if !dry_run {
        bucket
            .for_cluster(cluster)
            .delete_all()
            .await
            .map_err(to_failure)?;
    }
    let verb = if dry_run { "would delete" } else { "deleted" };
    writeln!(
        stdout(),
        "{verb} the files of cluster {cluster}: {}",
        format_usage(usage)
    )?;
    Ok(Exit::Done)
}

fn to_failure(error: impl Display) -> Failure {
    Failure::new(Exit::Unavailable, format!("bucket request failed: {error}"))
}

fn format_usage(usage: &Usage) -> String {
    format!(
        "{} ({:.1} MB), last active at {}",
        format_count(usage.files, "file"),
        usage.bytes as f64 / 1e6,
        format_time(usage.last_write_ms)
    )
}
