//! Saves the files that `roost listen` receives. A file that is unavailable must neither block the
//! queue nor be forgotten, so its descriptor is kept in a hidden file for the next run.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::{fs, io};

use prost::Message as _;
use roost_base::ids::UserId;
use roost_client::{AccountClient, Code, Envelope, Error, File};
use uuid::Uuid;

use crate::exit_code::{Exit, Failure};
use crate::user::message_output::{Progress, sanitize};

const PENDING_SUFFIX: &str = ".roost-pending";

/// A directory into which one user's files are saved.
pub(crate) struct SavedFiles {
    account: AccountClient,
    user: String,
    directory: PathBuf,
    pending_count: usize,
}

impl SavedFiles {
    pub(crate) fn open(
        account: AccountClient,
        user: &UserId,
        directory: &Path,
    ) -> Result<Self, Failure> {
        fs::create_dir_all(directory).map_err(|error| {
            Failure::usage(format!("failed to create {}: {error}", directory.display()))
        })?;
        Ok(Self {
            account,
            user: user.to_string(),
            directory: directory.to_owned(),
            pending_count: 0,
        })
    }

    /// Retries the files that earlier runs have left pending.
    pub(crate) async fn retry_pending(&mut self) -> Result<(), Failure> {
        for entry in fs::read_dir(&self.directory)? {
            let entry = entry?;
            let name = entry.file_name().display().to_string();
            // A sender cannot forge a descriptor, because saved files are never hidden.
            if name.starts_with('.')
                && name.ends_with(PENDING_SUFFIX)
                && let Ok(envelope) = Envelope::decode(&*fs::read(entry.path())?)
                && envelope.to == self.user
                && let Ok(file) = File::decode(envelope.body)
                && self.download(&envelope.from, &file).await?
            {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    /// Saves files, given with their senders. On success, their messages can be acknowledged.
    pub(crate) async fn save(&mut self, files: Vec<(String, File)>) -> Result<(), Failure> {
        for (from, file) in files {
            if !self.download(&from, &file).await? {
                self.write_pending(from, &file)?;
            }
        }
        Ok(())
    }

    /// Fails if any file is still pending.
    pub(crate) fn finish(self) -> Result<(), Failure> {
        if self.pending_count == 0 {
            return Ok(());
        }
        let message = format!(
            "unsaved files: {}; run the command again to retry",
            self.pending_count
        );
        Err(Failure::new(Exit::Unavailable, message))
    }

    /// Returns false if the download must be retried. A file that no longer exists is skipped.
    async fn download(&mut self, from: &str, file: &File) -> Result<bool, Failure> {
        let progress = Progress::new("downloaded");
        let name = sanitize(&file.name);
        let report = |done, total| progress.update(done, total);
        match self
            .account
            .download(from, file, &self.directory, report)
            .await
        {
            Ok(path) => eprintln!("saved {}", sanitize(&path.to_string_lossy())),
            Err(error) if error.is_retryable() => {
                eprintln!("failed to save {name}: {error}; the next run will retry");
                self.pending_count += 1;
                return Ok(false);
            }
            // `Forbidden` is a suspension, which may be lifted.
            Err(Error::Rejected(rejection)) if rejection.code != Code::Forbidden => {
                eprintln!("failed to save {name}: {rejection}");
            }
            Err(error) => return Err(error.into()),
        }
        Ok(true)
    }

    fn write_pending(&self, from: String, file: &File) -> io::Result<()> {
        let envelope = Envelope {
            from,
            to: self.user.clone(),
            body: file.encode_to_vec().into(),
            ..Envelope::default()
        };
        let name = format!(".{}{PENDING_SUFFIX}", Uuid::new_v4());
        let mut output = fs::File::create(self.directory.join(name))?;
        output.write_all(&envelope.encode_to_vec())?;
        output.sync_all()?;
        fs::File::open(&self.directory)?.sync_all()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_client::{Accounts, Credentials};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn unavailable_files_stay_pending_for_their_recipient() {
        let directory = tempfile::tempdir().unwrap();
        let open = |user: &str| {
            let credentials = Credentials {
                user: user.into(),
                device: 1,
                device_name: "phone".into(),
                key: vec![1; 32].into(),
            };
            let accounts = Accounts::new(vec!["127.0.0.1:1".into()]).unwrap();
            let user = crate::connection_args::parse_user(user).unwrap();
            SavedFiles::open(
                accounts.login(&credentials).unwrap(),
                &user,
                directory.path(),
            )
            .unwrap()
        };
        let files = ["a", "b"].map(|digit| {
            (
                "ann".to_owned(),
                File {
                    id: digit.repeat(32),
                    size: 1,
                    ..File::default()
                },
            )
        });
        open("+4915100000001").save(files.into()).await.unwrap();
        for (user, expected) in [("+4915100000002", 0), ("+4915100000001", 2)] {
            let mut next_run = open(user);
            next_run.retry_pending().await.unwrap();
            assert_eq!(next_run.pending_count, expected);
            assert_eq!(next_run.finish().is_ok(), expected == 0);
        }
    }
}
