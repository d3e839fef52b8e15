//! Read access to a shard's state for higher layers, outside of the apply path. Only a leader that
//! has applied the first entry of its own term may serve clients from these reads.

pub mod authorized_queries;
mod contacts_and_groups;
mod export;
mod files;
mod queue;

use bytes::Bytes;
pub use export::{EXPORT_ROWS_MAX, export, export_restrictions};
pub use files::{describe_file, files};
pub use queue::{OLDEST_QUEUES_MAX, Slice};
use roost_base::admission_policy::queue_count;
use roost_base::ids::{DeviceId, OutboxId, ShardId, UserId, UserRef};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AccountSettings, AppliedState, FormerDevice, Inbound, InboundItem, Job, JobId, Media,
    OutboxHead, OutboxItem, OutboxRow, User, job,
};
use xxhash_rust::xxh3::Xxh3;

use super::engine::numbered_rows;
use super::queue::entries::entry_bytes;
use super::queue::receipt_inbox::receipt_bytes;
use crate::storage::keys::{self, Key, StatePrefix};
use crate::storage::{Column, Error, Read, Rows, value};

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

/// An encoded row that is stored under a user's id.
#[derive(Clone, Debug)]
pub struct UserRow {
    /// The key without the replica prefix, which makes it identical on every replica.
    pub position: Bytes,
    /// The full key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
}

impl<'a> Reader<'a> {
    /// Creates a reader for the live store or a snapshot of it.
    #[must_use]
    pub fn new(store: &'a dyn Read, prefix: StatePrefix) -> Self {
        Self { store, prefix }
    }

    /// Returns the shard's current time and its totals across all users.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn applied(&self) -> Result<AppliedState, Error> {
        Ok(value::get(self.store, &Key::AppliedState(self.prefix))?.unwrap_or_default())
    }

    /// Returns a user's row. The row still exists while the account is being erased.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn user(&self, user_id: UserRef<'_>) -> Result<Option<User>, Error> {
        value::get(self.store, &Key::User(self.prefix, user_id))
    }

    /// Returns an account's rarely read fields.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn account(&self, user_id: UserRef<'_>) -> Result<AccountSettings, Error> {
        Ok(
            value::get(self.store, &Key::AccountSettings(self.prefix, user_id))?
                .unwrap_or_default(),
        )
    }

    /// Returns the record of a replaced device.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn former_device(
        &self,
        user_id: UserRef<'_>,
        device: u32,
    ) -> Result<Option<FormerDevice>, Error> {
        let key = Key::FormerDevice(self.prefix, user_id, DeviceId(device));
        value::get(self.store, &key)
    }

    /// Returns the metadata of a user's file.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn media(&self, user: UserRef<'_>, id: &str) -> Result<Option<Media>, Error> {
        value::get(self.store, &Key::Media(self.prefix, user, id))
    }

    /// Whether this state has seen the upload of a file with this `Media.upload_record`. Returns
    /// false once the file would have expired.
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn has_seen_upload(&self, id: &str, record: JobId) -> Result<bool, Error> {
        let key = Key::Job(self.prefix, record.due_ms, record.number);
        let row: Option<Job> = value::get(self.store, &key)?;
        Ok(row.and_then(|row| row.job) == Some(job::Job::ForgetUpload(id.to_owned())))
    }

    /// Returns the next page of all users' files, or an empty page at the end. `after` is the last
    /// file of the previous page and is advanced to the last file of this one.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn media_page(&self, after: &mut Option<(String, String)>) -> Result<MediaPage, Error> {
        let last = after.as_ref().map(|(user, id)| (UserRef::new(user), &**id));
        let rows = self
            .store
            .scan(Column::State, keys::media(self.prefix, last));
        let rows = decode_rows(rows, FILES_PER_PAGE, |key, bytes, value| {
            Ok(match key {
                Key::Media(_, user, id) => {
                    let media = value::decode(key.kind_name(), bytes, value)?;
                    Some((user.to_owned(), id.to_owned(), media))
                }
                _ => None,
            })
        });
        let page: MediaPage = rows?.into_iter().flatten().collect();
        *after = page.last().map(|(user, id, _)| (user.clone(), id.clone()));
        Ok(page)
    }

    /// Returns the jobs that are due at `now_ms`, in order, starting after `after` if given.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn due_jobs(
        &self,
        now_ms: u64,
        after: Option<JobId>,
        max: usize,
    ) -> Result<Vec<(JobId, Job)>, Error> {
        let mut range = keys::jobs_until(self.prefix, now_ms);
        if let Some(id) = after {
            range.start = Key::Job(self.prefix, id.due_ms, id.number.saturating_add(1)).encode();
        }
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, max, |key, bytes, value| {
            Ok(match key {
                Key::Job(_, due_ms, number) => {
                    let job: Job = value::decode(key.kind_name(), bytes, value)?;
                    Some((JobId { due_ms, number }, job))
                }
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns a destination's outbox rows in order, starting at `from_number`. The rows may target
    /// at most `max` [queues](queue_count) and contain at most `bytes_max` bytes of receipts and
    /// messages, but the first row is returned regardless of its size.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn outbox(
        &self,
        destination: OutboxId,
        from_number: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Vec<(u64, OutboxItem)>, Error> {
        let numbers = from_number..self.outbox_head(destination)?.next_number;
        let key = |number| Key::Outbox(self.prefix, destination, number);
        let mut items = Vec::new();
        let mut total_bytes = 0;
        let mut total_queues = 0_usize;
        for row in numbered_rows::rows(self.store, numbers, key).take(max) {
            let (number, row): (u64, OutboxRow) = row?;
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
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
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
    ///
    /// # Errors
    /// Fails if the store fails or the row is corrupt.
    pub fn outbox_head(&self, destination: OutboxId) -> Result<OutboxHead, Error> {
        let key = Key::OutboxHead(self.prefix, destination);
        Ok(value::get(self.store, &key)?.unwrap_or_default())
    }

    /// Returns the outbox head for every destination that has ever had outbox rows.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn outbox_heads(&self) -> Result<Vec<(OutboxId, OutboxHead)>, Error> {
        let range = keys::outbox_heads(self.prefix);
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, usize::MAX, |decoded_key, key, value| {
            let head: OutboxHead = value::decode("outbox head", key, value)?;
            Ok(match decoded_key {
                Key::OutboxHead(_, destination) => Some((destination, head)),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns the users whose queues may hold entries that have expired by `now_ms`, most overdue
    /// first.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn due_expiries(&self, now_ms: u64, max: usize) -> Result<Vec<UserId>, Error> {
        self.scan_user_ids(keys::expiry_until(self.prefix, now_ms), max)
    }

    /// Returns the users with non-empty queues and the time of each queue's next expiry check,
    /// starting after `after` if given.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn queues(
        &self,
        after: Option<&(u64, UserId)>,
        max: usize,
    ) -> Result<Vec<(u64, UserId)>, Error> {
        let mut range = keys::expiry_until(self.prefix, u64::MAX);
        if let Some((due_ms, user)) = after {
            range.start = key_after(&Key::Expiry(self.prefix, *due_ms, user.to_ref()));
        }
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, max, |decoded_key, key, _| {
            let user_id = user_id_from_key(key)?;
            Ok(match decoded_key {
                Key::Expiry(_, due_ms, _) => user_id.map(|user_id| (due_ms, user_id)),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Returns the users with rows pending deletion, in order, starting after `after` if given.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn pending_trims(&self, after: Option<&UserId>, max: usize) -> Result<Vec<UserId>, Error> {
        let mut range = keys::trims(self.prefix);
        if let Some(user) = after {
            range.start = key_after(&Key::Trim(self.prefix, user.to_ref()));
        }
        self.scan_user_ids(range, max)
    }

    /// Lists accounts in order, starting after `after` if given. Omits removed accounts.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn list_users(
        &self,
        after: Option<&UserId>,
        max: usize,
    ) -> Result<Vec<(UserId, User)>, Error> {
        let range = keys::users(self.prefix, after.map(UserId::as_str));
        let mut users = Vec::new();
        for row in self.store.scan(Column::State, range) {
            if users.len() == max {
                break;
            }
            let (key, value) = row?;
            let user: User = value::decode("user", &key, value)?;
            if let (false, Some(user_id)) = (user.removed, user_id_from_key(&key)?) {
                users.push((user_id, user));
            }
        }
        Ok(users)
    }

    /// Iterates over the rows stored under a user's id, starting at a
    /// [position](UserRow::position). An empty position starts at the beginning.
    pub fn rows_of_user(
        &self,
        user_id: UserRef<'_>,
        from: &[u8],
    ) -> impl Iterator<Item = Result<UserRow, Error>> + use<'a> {
        let Self { store, prefix } = *self;
        let prefix_bytes = keys::generation_range(prefix).start;
        let start_key = Bytes::from([&prefix_bytes[..], from].concat());
        let ranges = keys::rows_of_user(prefix, user_id).into_iter();
        let rows = ranges.flat_map(move |range| {
            let start = range.start.max(start_key.clone());
            store.scan(Column::State, start..range.end)
        });
        rows.map(move |row| {
            let (key, value) = row?;
            let position = key.slice(prefix_bytes.len()..);
            Ok(UserRow {
                position,
                key,
                value,
            })
        })
    }

    /// Hashes every row that apply writes, for tests and consistency checks. The hash is
    /// independent of replica, generation and batch sizes, so the same log yields the same hash on
    /// every replica. Scans the entire state.
    ///
    /// # Errors
    /// Fails if the store fails or a row is corrupt.
    pub fn digest(&self) -> Result<u128, Error> {
        let range = keys::generation_range(self.prefix);
        let mut hasher = Xxh3::new();
        for row in self.store.scan(Column::State, range.clone()) {
            let (key, value) = row?;
            let decoded_key = Key::decode(Column::State, &key)?;
            // Skip the Raft state, which is not written by apply. It contains log indexes, which
            // depend on batch sizes.
            if matches!(decoded_key, Key::RaftState(_)) {
                continue;
            }
            let payload = value::decode_raw(decoded_key.kind_name(), &key, value)?;
            for part in [&key[range.start.len()..], &payload[..]] {
                hasher.update(&(part.len() as u64).to_le_bytes());
                hasher.update(part);
            }
        }
        Ok(hasher.digest128())
    }

    fn scan_user_ids(
        &self,
        range: std::ops::Range<Bytes>,
        max: usize,
    ) -> Result<Vec<UserId>, Error> {
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, max, |_, key, _| user_id_from_key(key));
        Ok(rows?.into_iter().flatten().collect())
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

fn decode_rows<T>(
    rows: Rows<'_>,
    max: usize,
    decode: impl Fn(Key<'_>, &[u8], Bytes) -> Result<T, Error>,
) -> Result<Vec<T>, Error> {
    let rows = rows.take(max).map(|row| {
        let (key, value) = row?;
        decode(Key::decode(Column::State, &key)?, &key, value)
    });
    rows.collect()
}

/// Returns the smallest key after `key`. Assumes that a key is never a prefix of another key of the
/// same kind.
fn key_after(key: &Key<'_>) -> Bytes {
    [&key.encode()[..], &[0]].concat().into()
}

/// Extracts the user id from a `User`, `Trim` or `Expiry` key.
fn user_id_from_key(key: &[u8]) -> Result<Option<UserId>, Error> {
    Ok(match Key::decode(Column::State, key)? {
        Key::User(_, user) | Key::Trim(_, user) | Key::Expiry(_, _, user) => {
            UserId::parse(user.as_str()).ok()
        }
        _ => None,
    })
}
