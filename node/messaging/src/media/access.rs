//! Decides who may read a file, and when it is no longer needed.
//!
//! The owner names one reader. If that is a group, only the members who were sent the file may read
//! it, whether or not they are still members (C10).

use std::collections::{BTreeMap, BTreeSet};

use roost_base::ids::{UserId, UserRef};
use roost_cluster::router::client_errors;
use roost_proto::peer::{
    AccountState, ReadAccount, ReadFileRecipients, shard_request, shard_response,
};
use roost_proto::storage::{DeviceRef, FileRecipients, change_media};
use roost_proto::v1::{Code, Error};
use roost_state::shard::{ANY_READER, recipient_hash};

use super::{File, Media, file_not_found, unexpected_response};
use crate::accounts::Identity;
use crate::limiter::Caller;

/// Backoff for the reader of a file that may be about to be recorded as sent, in milliseconds.
const UNSENT_RETRY_MS: u64 = 1_000;

impl Media {
    /// Finds a file that this user may read.
    ///
    /// # Errors
    /// `NOT_FOUND` if the file does not exist or the user may not read it; `UNAVAILABLE` if a shard
    /// does not respond.
    pub async fn find(&self, actor: &Identity, owner: &str, id: &str) -> Result<File, Error> {
        self.find_as(&actor.caller(), actor, owner, id).await
    }

    /// Like [`Media::find`], at the expense of `caller`.
    pub(super) async fn find_as(
        &self,
        caller: &Caller,
        actor: &Identity,
        owner: &str,
        id: &str,
    ) -> Result<File, Error> {
        let file = self
            .load(caller, owner, id)
            .await?
            .ok_or_else(file_not_found)?;
        let user = actor.user.as_str();
        let may_read =
            user == owner || file.row.is_complete && self.is_recipient(caller, user, &file).await?;
        let may_read = may_read && !self.is_discarded_history(caller, actor, &file).await?;
        may_read.then_some(file).ok_or_else(file_not_found)
    }

    /// Finds any user's file without an access check. Used for backups and exports.
    ///
    /// # Errors
    /// Same as [`Media::find`].
    pub async fn find_any(&self, owner: &str, id: &str) -> Result<File, Error> {
        self.load(&Caller::Trusted, owner, id)
            .await?
            .ok_or_else(file_not_found)
    }

    /// Records that this device has downloaded a file or does not want it. The file is deleted once
    /// it has been released by every device that can receive the message it is attached to: the
    /// readers' devices and the owner's other devices. With `queue.history_ms`, it is kept as
    /// history instead.
    ///
    /// # Errors
    /// Same as [`Media::find`].
    pub async fn release(&self, actor: &Identity, owner: &str, id: &str) -> Result<(), Error> {
        let owner = self.internal_identity(UserId::parse(owner).map_err(|_| file_not_found())?);
        let mut file = self.find(actor, owner.user.as_str(), id).await?;
        if file.row.reader == ANY_READER {
            return Ok(());
        }
        let device = DeviceRef {
            user: actor.user.to_string(),
            device: actor.device,
        };
        if !file.row.released_by.contains(&device) {
            let release = change_media::Step::Release(device);
            self.propose_change(&owner, id, release).await?;
            // Reread the row, so that if two devices release the file concurrently, the later one
            // sees both releases.
            file = self.find(&owner, owner.user.as_str(), id).await?;
        }
        match self.is_released(&actor.caller(), &file).await {
            Ok(true) if self.context().config.queue.history_ms > 0 => {
                let keep = change_media::Step::KeepAsHistory(true);
                self.propose_change(&owner, id, keep).await
            }
            Ok(true) => self.delete_file(&owner, id).await,
            Ok(false) => Ok(()),
            Err(error) => {
                tracing::debug!(
                    reason = error.message,
                    "failed to check whether a released file can be deleted; it may remain until \
                     it expires"
                );
                Ok(())
            }
        }
    }

    async fn is_released(&self, caller: &Caller, file: &File) -> Result<bool, Error> {
        let mut releases: BTreeMap<&str, BTreeSet<u32>> = BTreeMap::new();
        for release in &file.row.released_by {
            releases
                .entry(&release.user)
                .or_default()
                .insert(release.device);
        }
        let users: BTreeSet<u64> = releases.keys().map(|user| self.hash(user)).collect();
        let recipients = self.recipients(caller, file).await?.incarnations;
        // A file without recipients may be about to be sent.
        if recipients.is_empty() || !recipients.keys().all(|user| users.contains(user)) {
            return Ok(false);
        }
        // This includes the owner, whose upload counts as a release.
        for (user, devices) in releases {
            let account = self.read_account(caller, user).await?;
            if !account
                .devices
                .iter()
                .all(|device| devices.contains(&device.device))
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Whether the file is meant for the user's account, as opposed to an erased one with its id.
    async fn is_recipient(&self, caller: &Caller, user: &str, file: &File) -> Result<bool, Error> {
        let recipients = self.recipients(caller, file).await?;
        let Some(&incarnation) = recipients.incarnations.get(&self.hash(user)) else {
            return Ok(file.row.reader == ANY_READER);
        };
        let account = self.read_account(caller, user).await?;
        let is_for_predecessor = (1..account.predecessor_erased_ms).contains(&recipients.sent_ms);
        match incarnation {
            // The owner's shard learns of a direct message only after the recipient has it, so a
            // final rejection could cost this account a file that it has just been sent.
            0 if is_for_predecessor && file.row.reader == user => Err(client_errors::throttled(
                Code::Unavailable,
                "the file has not been sent to this account",
                UNSENT_RETRY_MS,
            )),
            0 => Ok(!is_for_predecessor),
            _ => Ok(incarnation == account.incarnation),
        }
    }

    /// Returns the users that the file's reader stands for.
    async fn recipients(&self, caller: &Caller, file: &File) -> Result<FileRecipients, Error> {
        let Ok(reader) = UserId::parse(&file.row.reader) else {
            return Ok(FileRecipients::default());
        };
        if !UserId::is_group(reader.as_str()) {
            let incarnations = [(self.hash(reader.as_str()), file.row.reader_incarnation)].into();
            return Ok(FileRecipients {
                incarnations,
                sent_ms: file.row.shared_ms,
            });
        }
        let request = shard_request::Request::ReadFileRecipients(ReadFileRecipients {
            group: reader.to_string(),
            owner: file.owner.to_string(),
            id: file.id.to_string(),
        });
        match self
            .limiter
            .query(caller, self.router.shard_of(&reader), request)
            .await?
        {
            shard_response::Response::FileRecipients(recipients) => Ok(recipients),
            _ => Err(unexpected_response()),
        }
    }

    fn hash(&self, user: &str) -> u64 {
        recipient_hash(&self.router.placement().secret, UserRef::new(user))
    }

    /// Whether the user sent or downloaded a file before their number was registered again. The
    /// file remains in other users' histories, but the number's new owner must not read it.
    async fn is_discarded_history(
        &self,
        caller: &Caller,
        actor: &Identity,
        file: &File,
    ) -> Result<bool, Error> {
        let user = actor.user.as_str();
        let releases = file
            .row
            .released_by
            .iter()
            .filter(|release| release.user == user);
        let devices = releases.map(|release| release.device);
        match devices
            .filter(|device| (1..actor.device).contains(device))
            .min()
        {
            Some(oldest) => {
                Ok(oldest < self.read_account(caller, user).await?.history_first_device)
            }
            None => Ok(false),
        }
    }

    pub(super) async fn read_account(
        &self,
        caller: &Caller,
        user: &str,
    ) -> Result<AccountState, Error> {
        let shard = self
            .router
            .shard_of(&UserId::parse(user).map_err(|_| file_not_found())?);
        let request = shard_request::Request::ReadAccount(ReadAccount {
            user: user.to_owned(),
        });
        match self.limiter.query(caller, shard, request).await? {
            shard_response::Response::Account(account) => Ok(account),
            _ => Err(unexpected_response()),
        }
    }
}
