//! `roost backup` and `roost restore`.

use std::fs;
use std::io::{Write as _, stdout};
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::Context as _;
use clap::Subcommand;
use roost_client::AdminError;
use roost_proto::storage::{Contents, FileCopy};

use super::exit::{Exit, Failure};
use super::format::time;
use super::node::Settings;
use super::server::{AdminArgs, ServerArgs};
use crate::backup::{self, Backup, Key, Place, repeat};
use crate::{config, node};

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
    #[command(flatten)]
    place: Option<PlaceArgs>,
    /// After a complete backup, delete all but the newest N. Old backups hold messages that were deleted since.
    #[arg(long, value_name = "N")]
    keep: Option<NonZeroUsize>,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List the backups at a place, the oldest first.
    List(PlaceArgs),
    /// Read a backup completely, and name each part that is damaged or missing.
    Verify(Choice),
}

#[derive(Debug, clap::Args)]
struct PlaceArgs {
    /// A directory, or a URL like s3://bucket/path. The keys for S3 are in the variables AWS_ACCESS_KEY_ID and so on.
    #[arg(value_name = "PLACE")]
    place: String,
    /// File with the secret that encrypts the backups; `roost token` prints one. Keep a copy elsewhere: without it they are useless.
    #[arg(long, value_name = "FILE")]
    key_file: PathBuf,
}

#[derive(Debug, clap::Args)]
struct Choice {
    #[command(flatten)]
    place: PlaceArgs,
    /// The backup, as `roost backup list` names it [default: the newest].
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
}

#[derive(Debug, clap::Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    choice: Choice,
    /// What must not be undone, as lines of admin.log, or like {"command":"remove-device","account":"+49...","name":"phone"}. The commands
    /// are remove-device, remove-account, suspend, resume, unlock, block and revoke-token. May be repeated.
    #[arg(long, value_name = "FILE")]
    repeat: Vec<PathBuf>,
    /// For a place that is read-only, or a copy: the number of the cluster's last restoration, or 0. Nothing is written there.
    #[arg(long, value_name = "NUMBER")]
    after: Option<u32>,
    /// Restore all else if files of users are damaged or missing in the backup.
    #[arg(long)]
    without_lost_files: bool,
    #[command(flatten)]
    settings: Settings,
}

impl PlaceArgs {
    fn open(&self, creates: bool) -> Result<Place, Failure> {
        let file = self.key_file.display();
        let text = fs::read_to_string(&self.key_file);
        let text = text.map_err(|error| Failure::usage(format!("cannot read {file}: {error}")))?;
        let key = Key::parse(&text);
        let key = key.ok_or_else(|| {
            Failure::usage(format!("{file} holds no key; `roost token` prints one"))
        })?;
        Place::open(&self.place, key, creates).map_err(|error| Failure::usage(format!("{error:#}")))
    }
}

pub(super) async fn run(args: Args, server: &ServerArgs) -> Result<Exit, Failure> {
    match (args.action, args.place) {
        (Some(Action::List(place)), _) => list(&place.open(false)?).await,
        (Some(Action::Verify(choice)), _) => verify(choice).await,
        (None, Some(place)) => write(&place, args.keep, &args.admin, server).await,
        (None, None) => Err(Failure::usage("name a place and --key-file; see --help")),
    }
}

async fn write(
    place: &PlaceArgs,
    keep: Option<NonZeroUsize>,
    admin: &AdminArgs,
    server: &ServerArgs,
) -> Result<Exit, Failure> {
    let secret_file = admin.secret_file();
    let (admin, place, began) = (admin.admin(server)?, place.open(true)?, Instant::now());
    let retries = |error: &anyhow::Error| eprintln!("trying again: {error:#}");
    let written = backup::write(&admin, &place, &secret_file, retries);
    let written = written.await.map_err(failure)?;
    let (name, contents) = (&written.name, &written.contents);
    writeln!(stdout(), "backup {name}: {}", summary(contents))?;
    let bytes = contents.shard_bytes.iter().sum::<u64>() + written.new_file_bytes;
    writeln!(stdout(), "copied {}", rate(bytes, began))?;
    // No older backup has a file that this one lacks.
    if let Some(keep) = keep {
        let deleted = backup::prune(&place, name, &written.earlier, keep.get()).await;
        for old in deleted.map_err(failure)? {
            writeln!(stdout(), "deleted backup {old}")?;
        }
    }
    if written.newly_missing > 0 {
        let why =
            "the backup lacks files that the cluster cannot read; the next one tries them again";
        return Err(Failure::new(Exit::Unavailable, why));
    }
    admin.finish_backup(contents.time_ms).await?;
    Ok(Exit::Done)
}

async fn list(place: &Place) -> Result<Exit, Failure> {
    let mut exit = Exit::Done;
    for name in place.backups().await.map_err(failure)? {
        let contents = place
            .contents(&name)
            .await
            .inspect_err(|_| exit = Exit::Refused);
        let text =
            contents.map_or_else(|error| format!("{error:#}"), |contents| summary(&contents));
        writeln!(stdout(), "{name}  {text}")?;
    }
    Ok(exit)
}

async fn verify(choice: Choice) -> Result<Exit, Failure> {
    let place = choice.place.open(false)?;
    let mut backup = Backup::open(&place, choice.backup).await.map_err(failure)?;
    let (flaws, name) = (backup.verify().await, &backup.name);
    for part in flaws.states.iter().chain(&flaws.files) {
        writeln!(stdout(), "{part:#}")?;
    }
    if !flaws.states.is_empty() {
        return Err(Failure::new(
            Exit::Refused,
            format!("backup {name} cannot be restored"),
        ));
    }
    if !flaws.files.is_empty() {
        let why = format!(
            "backup {name} can be restored only without these files. Delete damaged ones, so that the next backup copies them again"
        );
        return Err(Failure::new(Exit::Refused, why));
    }
    writeln!(
        stdout(),
        "backup {name} is intact: {}",
        summary(&backup.contents)
    )?;
    Ok(Exit::Done)
}

pub(super) async fn restore(args: RestoreArgs) -> Result<Exit, Failure> {
    let (config, began) = (args.settings.load()?, Instant::now());
    let place = args.choice.place.open(false)?;
    let mut backup = Backup::open(&place, args.choice.backup)
        .await
        .map_err(failure)?;
    let mut list = repeat::List::default();
    for path in &args.repeat {
        let file = path.display().to_string();
        let text = fs::read_to_string(path).with_context(|| file.clone());
        let added = text.and_then(|text| list.add(&file, &text, backup.contents.time_ms));
        added.map_err(|error| Failure::usage(format!("{error:#}")))?;
    }
    let restored = node::restore(
        &config,
        &mut backup,
        &list,
        args.after,
        args.without_lost_files,
    )
    .await;
    let (restored, name, contents) = (restored.map_err(failure)?, &backup.name, &backup.contents);
    for origin in list.origins().filter(|it| !restored.repeated.contains(*it)) {
        writeln!(
            stdout(),
            "NOT repeated: {origin}. The backup has no such account or device; a device may have had another name"
        )?;
    }
    let bytes = contents.shard_bytes.iter().sum::<u64>() + file_bytes(contents);
    writeln!(
        stdout(),
        "restored backup {name}: {}\n\
         checked and wrote {}\n\
         restoration {}: {} accounts, {} queued messages\n\
         repeated {} of {} commands\n\
         All else that has happened since {} is undone: removed devices, erased accounts and withdrawn tokens are back, and blocks and new \
         accounts are gone. See --repeat.\n\
         Next: make sure that no node of the old cluster runs, start this node with the same settings, and then the others with empty data \
         directories. The new admin token is in {}.",
        summary(contents),
        rate(bytes, began),
        restored.number,
        restored.accounts,
        restored.entries,
        restored.repeated.len(),
        list.origins().count(),
        time(contents.time_ms),
        config.data_dir.display(),
    )?;
    Ok(Exit::Done)
}

fn summary(contents: &Contents) -> String {
    let (shards, files) = (
        contents.shard_bytes.len(),
        count(contents, FileCopy::Stored),
    );
    let (states, bytes) = (
        megabytes(contents.shard_bytes.iter().sum()),
        megabytes(file_bytes(contents)),
    );
    let text = format!("{shards} shards with {states:.1} MB, {files} files with {bytes:.1} MB");
    match count(contents, FileCopy::Missing) {
        0 => text,
        missing => format!("{text}, {missing} files are MISSING"),
    }
}

fn count(contents: &Contents, copy: FileCopy) -> usize {
    contents
        .files
        .iter()
        .filter(|file| file.copy() == copy)
        .count()
}

fn file_bytes(contents: &Contents) -> u64 {
    let stored = contents
        .files
        .iter()
        .filter(|file| file.copy() == FileCopy::Stored);
    stored.map(|file| file.size).sum()
}

fn rate(bytes: u64, began: Instant) -> String {
    let (size, seconds) = (megabytes(bytes), began.elapsed().as_secs_f64());
    format!("{size:.1} MB in {seconds:.1} s, {:.1} MB/s", size / seconds)
}

fn megabytes(bytes: u64) -> f64 {
    bytes as f64 / 1e6
}

fn failure(error: anyhow::Error) -> Failure {
    match error.downcast::<AdminError>() {
        Ok(error) => error.into(),
        Err(error) if error.is::<config::Error>() => Failure::usage(error.to_string()),
        Err(error) => Failure::new(Exit::Refused, format!("{error:#}")),
    }
}
