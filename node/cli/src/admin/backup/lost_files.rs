//! `roost lost-files`.

use roost_proto::storage::ManifestFile;
use roost_server::backup::lost_files::{self, Outcome, Recovery};
use serde_json::{Value, json};

use super::output::Output;
use super::{RepositoryArgs, to_failure};
use crate::connection_args::{AdminArgs, ServerArgs};
use crate::exit_code::{Exit, Failure};
use crate::user::message_output::format_count;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Action {
    /// Print the id, owner, recipient and size of each file that has no copy left.
    List(ListArgs),
    /// Copy the lost files from a backup repository into the running cluster. Nothing is rolled
    /// back.
    Recover(RecoverArgs),
}

#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {
    /// Print the result as a single JSON object.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    admin: AdminArgs,
}

#[derive(Debug, clap::Args)]
pub(crate) struct RecoverArgs {
    #[command(flatten)]
    repository: RepositoryArgs,
    #[command(flatten)]
    admin: AdminArgs,
}

pub(crate) async fn run(action: Action, server: &ServerArgs) -> Result<Exit, Failure> {
    match action {
        Action::List(args) => list(&args, server).await,
        Action::Recover(args) => recover(&args, server).await,
    }
}

async fn list(args: &ListArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let admin = args.admin.admin(server)?;
    let files = lost_files::list(&admin, &warn).await.map_err(to_failure)?;
    let mut output = Output::new(args.json);
    for file in &files {
        output.print_line(describe(file))?;
    }
    if files.is_empty() {
        eprintln!("no files are lost");
    }
    output.set("files", files.iter().map(to_json).collect::<Vec<_>>());
    output.finish(Ok(()))
}

async fn recover(args: &RecoverArgs, server: &ServerArgs) -> Result<Exit, Failure> {
    let repository = args.repository.open().await?;
    let admin = args.admin.admin(server)?;
    let recovery = Recovery::new(&admin, &repository).await;
    let recovery = recovery.map_err(to_failure)?;
    let files = lost_files::list(&admin, &warn).await.map_err(to_failure)?;
    let mut output = Output::new(args.repository.json);
    let mut results = Vec::new();
    let mut remaining_count = 0;
    for file in &files {
        let (is_resolved, result) = match recovery.recover(file).await {
            Ok(Outcome::Recovered) => (true, "recovered".to_owned()),
            Ok(Outcome::Deleted) => (true, "deleted in the meantime".to_owned()),
            Ok(Outcome::NotInBackup) => (false, "NOT in the repository".to_owned()),
            Err(error) => (false, format!("FAILED: {error:#}")),
        };
        remaining_count += u64::from(!is_resolved);
        output.print_line(format!("{}: {result}", describe(file)))?;
        let mut value = to_json(file);
        value["result"] = result.into();
        value["is_lost"] = (!is_resolved).into();
        results.push(value);
    }
    if files.is_empty() {
        eprintln!("no files are lost");
    }
    output.set("files", results);
    output.finish(match remaining_count {
        0 => Ok(()),
        count => Err(Failure::new(
            Exit::Rejected,
            format!("{} could not be recovered", format_count(count, "file")),
        )),
    })
}

fn warn(error: &anyhow::Error) {
    eprintln!("retrying: {error:#}");
}

fn describe(file: &ManifestFile) -> String {
    let recipient = recipient(file).unwrap_or("nobody");
    let ManifestFile {
        id, owner, size, ..
    } = file;
    format!("{id} from {owner} to {recipient}, {size} bytes")
}

fn to_json(file: &ManifestFile) -> Value {
    json!({"id": file.id, "owner": file.owner, "recipient": recipient(file), "bytes": file.size})
}

fn recipient(file: &ManifestFile) -> Option<&str> {
    let reader = file.upload.as_ref().map(|upload| upload.reader.as_str());
    reader.filter(|reader| !reader.is_empty())
}
