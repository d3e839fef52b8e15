//! Reads of single rows and lists. Every method fails if the store fails or a row is corrupt.

#![expect(clippy::missing_errors_doc, reason = "the module documents them")]

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::Bytes;
use roost_base::admission_policy::queue_count;
use roost_base::ids::{OutboxId, ShardId, UserId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AccountSettings, AppliedState, FormerDevice, GroupRow, Inbound, InboundItem, Job, JobId, Media,
    MemberRow, OutboxHead, OutboxItem, User, job,
};
use roost_proto::v1::Contact;
use xxhash_rust::xxh3::Xxh3;

use crate::rows::{self, Row as _, Scan, View};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::groups::group_state;
use crate::shard::queue::receipt_inbox::receipt_bytes;
use crate::storage::keys::{self, Key, StatePrefix};
use crate::storage::{Column, Error, Read, value};

/// Number of files per page of [`Reader::media_page`].
const FILES_PER_PAGE: usize = 1_024;

/// A page of files, as (owner, id, row).
pub type MediaPage = Vec<(String, String, Media)>;

/// Reads one replica's state.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    store: &'a dyn Read,
    prefix: StatePrefix,
}

impl View for Reader<'_> {
    fn prefix(&self) -> StatePrefix {
        self.prefix
    }

    fn get_raw(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.store.get(Column::State, key)
    }

    fn scan_raw(&self, range: Range<Bytes>) -> Scan<'_, (Bytes, Bytes)> {
        self.store.scan(
            Column::State,
            range.start.clone()..range.end.max(range.start),
        )
    }
}

impl<'a> Reader<'a> {
    /// Creates a reader for the live store or a snapshot of it.
    #[must_use]
    pub fn new(store: &'a dyn Read, prefix: StatePrefix) -> Self {
        Self { store, prefix }
    }

    /// Returns the shard's current time and its totals across all users.
    pub fn applied(&self) -> Result<AppliedState, Error> {
        self.get_or_default(rows::Applied, ())
    }

    /// Returns a user's row. The row still exists while the account is being erased.
    pub fn user(&self, user_id: UserRef<'_>) -> Result<Option<User>, Error> {
        self.get(rows::User, user_id)
    }

    /// Returns an account's rarely read fields.
    pub fn account(&self, user_id: UserRef<'_>) -> Result<AccountSettings, Error> {
        self.get_or_default(rows::Settings, user_id)
    }

    /// Returns the record of a replaced device.
    pub fn former_device(
        &self,
        user_id: UserRef<'_>,
        device: u32,
    ) -> Result<Option<FormerDevice>, Error> {
        self.get(rows::FormerDevice, (user_id, device))
    }

    /// Returns a user's contact list, in order.
    pub fn contacts(&self, user_id: UserRef<'_>) -> Result<Vec<Contact>, Error> {
        let rows = self.scan(rows::Contact, user_id);
        rows.map(|row| row.map(|((_, user), contact)| Contact { user, ..contact }))
            .collect()
    }

    /// Returns a user's contact entry for `other`, or `None` if `other` is blocked.
    pub fn contact(
        &self,
        user_id: UserRef<'_>,
        other: UserRef<'_>,
    ) -> Result<Option<Contact>, Error> {
        if self.get(rows::Block, (user_id, other))?.is_some() {
            return Ok(None);
        }
        self.get_or_default(rows::Contact, (user_id, other))
            .map(Some)
    }

    /// Returns a group's row, and its members by their numbers. Both are empty if the group does
    /// not exist.
    pub fn group(&self, group: UserRef<'_>) -> Result<(GroupRow, BTreeMap<u64, MemberRow>), Error> {
        Ok((
            self.get_or_default(rows::Group, group)?,
            group_state::load_members(self, group)?,
        ))
    }

    /// Returns the metadata of a user's file.
    pub fn media(&self, user: UserRef<'_>, id: &str) -> Result<Option<Media>, Error> {
        self.get(rows::Media, (user, id))
    }

    /// Whether this state has seen the upload of a file with this `Media.upload_record`. Returns
    /// false once the file would have expired.
    pub fn has_seen_upload(&self, id: &str, record: JobId) -> Result<bool, Error> {
        let row = self.get(rows::Job, (record.due_ms, record.number))?;
        Ok(row.and_then(|row| row.job) == Some(job::Job::ForgetUpload(id.to_owned())))
    }

    /// Returns the next page of all users' files, or an empty page at the end. `after` is the last
    /// file of the previous page and is advanced to the last file of this one.
    pub fn media_page(&self, after: &mut Option<(String, String)>) -> Result<MediaPage, Error> {
        let last = after.as_ref().map(|(user, id)| (UserRef::new(user), &**id));
        let rows = self.scan_after(rows::Media, (), last).take(FILES_PER_PAGE);
        let page = rows.map(|row| row.map(|((user, id), media)| (user, id, media)));
        let page: MediaPage = page.collect::<Result<_, _>>()?;
        *after = page.last().map(|(user, id, _)| (user.clone(), id.clone()));
        Ok(page)
    }

    /// Returns the jobs that are due at `now_ms`, in order, starting after `after` if given.
    pub fn due_jobs(
        &self,
        now_ms: u64,
        after: Option<JobId>,
        max: usize,
    ) -> Result<Vec<(JobId, Job)>, Error> {
        let start = after.map(|id| rows::Job.key(self.prefix, (id.due_ms, id.number)));
        let start = start.map_or(rows::Job.range(self.prefix, ()).start, |key| {
            keys::key_after(&key)
        });
        let rows = rows::scan_range(
            self,
            rows::Job,
            start..rows::Job.range(self.prefix, now_ms).end,
        );
        let jobs =
            rows.map(|row| row.map(|((due_ms, number), job)| (JobId { due_ms, number }, job)));
        jobs.take(max).collect()
    }

    /// Returns a destination's outbox rows in order, starting at `from_number`. The rows may target
    /// at most `max` [queues](queue_count) and contain at most `bytes_max` bytes of receipts and
    /// messages, but the first row is returned regardless of its size.
    pub fn outbox(
        &self,
        destination: OutboxId,
        from_number: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Vec<(u64, OutboxItem)>, Error> {
        let numbers = from_number..self.outbox_head(destination)?.next_number;

        let mut items = Vec::new();
        let mut total_bytes = 0;
        let mut total_queues = 0_usize;
        for row in self
            .numbered(rows::Outbox, numbers, |it| (destination, it))
            .take(max)
        {
            let (number, row) = row?;
            let item = row.item.unwrap_or_default();
            total_bytes += item_bytes(&item);
            total_queues = total_queues.saturating_add(queue_count(&item));
            if !items.is_empty() && (total_bytes > bytes_max || total_queues > max) {
                break;
            }
            items.push((number, item));
        }
        Ok(items)
    }

    /// Returns the command that delivers the rows of [`Reader::outbox`] from `shard`, the shard of
    /// this state, or `None` if there are no rows. The command may contain only the first of them.
    pub fn next_inbound(
        &self,
        (shard, destination): (ShardId, OutboxId),
        from_number: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Option<Inbound>, Error> {
        // Read before the rows: these only become outdated in ways that the destination detects.
        let shards = self.applied()?.shards;
        let head = self.outbox_head(destination)?;
        let rows = self.outbox(destination, from_number, max, bytes_max)?;
        let Some((first, _)) = rows.first() else {
            return Ok(None);
        };
        let inherited = head.inherited.iter().find(|it| it.last_number >= *first);
        let (source, last) =
            inherited.map_or((shard, u64::MAX), |it| (ShardId(it.shard), it.last_number));
        let rows = rows.into_iter().take_while(|(number, _)| *number <= last);
        let items = rows.map(|(number, item)| InboundItem {
            number,
            item: Some(item),
        });
        let source = if destination.is_copy_outbox() {
            source.copy_outbox()
        } else {
            source.receipt_outbox()
        };
        Ok(Some(Inbound {
            source: source.0,
            items: items.collect(),
            shards,
        }))
    }

    /// Returns a destination's next row number and how far its rows have been trimmed.
    pub fn outbox_head(&self, destination: OutboxId) -> Result<OutboxHead, Error> {
        self.get_or_default(rows::OutboxHead, destination)
    }

    /// Returns the outbox head for every destination that has ever had outbox rows.
    pub fn outbox_heads(&self) -> Result<Vec<(OutboxId, OutboxHead)>, Error> {
        self.scan(rows::OutboxHead, ()).collect()
    }

    /// Returns the users whose queues may hold entries that have expired by `now_ms`, most overdue
    /// first.
    pub fn due_expiries(&self, now_ms: u64, max: usize) -> Result<Vec<UserId>, Error> {
        let range =
            rows::Expiry.range(self.prefix, ()).start..rows::Expiry.range(self.prefix, now_ms).end;
        let rows = rows::scan_range(self, rows::Expiry, range).take(max);
        rows.map(|row| parse_user(&row?.0.1)).collect()
    }

    /// Returns the users with non-empty queues and the time of each queue's next expiry check,
    /// starting after `after` if given.
    pub fn queues(
        &self,
        after: Option<&(u64, UserId)>,
        max: usize,
    ) -> Result<Vec<(u64, UserId)>, Error> {
        let after = after.map(|(due_ms, user)| (*due_ms, user.to_ref()));
        let rows = self.scan_after(rows::Expiry, (), after).take(max);
        rows.map(|row| row.and_then(|((due_ms, user), ())| Ok((due_ms, parse_user(&user)?))))
            .collect()
    }

    /// Returns the users with rows pending deletion, in order, starting after `after` if given.
    pub fn pending_trims(&self, after: Option<&UserId>, max: usize) -> Result<Vec<UserId>, Error> {
        let rows = self.scan_after(rows::Trim, (), after.map(UserId::to_ref));
        rows.take(max).map(|row| parse_user(&row?.0)).collect()
    }

    /// Lists groups in order, starting after `after` if given.
    pub fn list_groups(&self, after: Option<&UserId>, max: usize) -> Result<Vec<UserId>, Error> {
        let rows = self.scan_after(rows::Group, (), after.map(UserId::to_ref));
        rows.take(max).map(|row| parse_user(&row?.0)).collect()
    }

    /// Lists accounts in order, starting after `after` if given. Omits removed accounts.
    pub fn list_users(
        &self,
        after: Option<&UserId>,
        max: usize,
    ) -> Result<Vec<(UserId, User)>, Error> {
        let rows = self.scan_after(rows::User, (), after.map(UserId::to_ref));
        let rows = rows
            .filter(|row| !row.as_ref().is_ok_and(|(_, user)| user.removed))
            .take(max);
        rows.map(|row| row.and_then(|(id, user)| Ok((parse_user(&id)?, user))))
            .collect()
    }

    /// Hashes every row that apply writes, for tests and consistency checks. The hash is
    /// independent of replica, generation and batch sizes, so the same log yields the same hash on
    /// every replica. Scans the entire state.
    pub fn digest(&self) -> Result<u128, Error> {
        let range = keys::generation_range(self.prefix);
        let mut hasher = Xxh3::new();
        for row in self.store.scan(Column::State, range.clone()) {
            let (key, value) = row?;
            let Some(table) = rows::table_of(&key) else {
                // Skip the Raft state, which is not written by apply. It contains log indexes,
                // which depend on batch sizes.
                Key::decode(Column::State, &key)?;
                continue;
            };
            table.check_key(&key)?;
            let payload = value::decode_raw(table.name(), &key, value)?;
            for part in [&key[range.start.len()..], &payload[..]] {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }
        Ok(hasher.digest128())
    }
}

/// Returns the number of bytes that an outbox item counts against the size limit of a batch.
fn item_bytes(item: &OutboxItem) -> u64 {
    match &item.content {
        Some(Content::Receipt(receipt)) => receipt_bytes(receipt),
        Some(Content::Copy(copy)) => copy.envelope.as_ref().map_or(0, entry_bytes),
        Some(Content::GroupMessage(message)) => {
            let members: usize = message.to.iter().map(|member| member.user.len()).sum();
            members as u64 + message.envelope.as_ref().map_or(0, entry_bytes)
        }
        Some(_) | None => 0,
    }
}

fn parse_user(id: &str) -> Result<UserId, Error> {
    UserId::parse(id).map_err(|_| Error::unknown_key())
}
