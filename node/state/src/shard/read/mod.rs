//! Reads of a shard's state by the layers above, outside apply. Only a leader that has applied the first entry of its
//! own term may answer clients from them.

mod contacts;
mod export;
pub mod queries;
mod queue;

use bytes::Bytes;
pub use export::export;
pub use queue::{OLDEST_QUEUES_MAX, Slice};
use roost_base::admission::queue_count;
use roost_base::types::{DeviceId, ShardId, UserId};
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{
    AccountRow, Applied, FormerDevice, Job, JobId, Media, OutboxHead, OutboxItem, OutboxRow, User,
};
use xxhash_rust::xxh3::Xxh3;

use super::engine::numbered_rows;
use super::queue::entries::entry_bytes;
use super::queue::receipts::receipt_bytes;
use crate::storage::keys::{self, Home, Key};
use crate::storage::{Column, Error, Read, Rows, value};

/// Files in a page of [`Reader::media_page`].
const PAGE_FILES: usize = 1_024;

/// Files, each with its owner and id.
pub type MediaPage = Vec<(String, String, Media)>;

/// Reads one replica's state.
#[derive(Clone, Copy)]
pub struct Reader<'a> {
    store: &'a dyn Read,
    home: Home,
}

/// A row that is stored under a user's id, encoded.
#[derive(Clone, Debug)]
pub struct UserRow {
    /// The key without the replica's part, so that it is the same on every replica.
    pub position: Bytes,
    /// The whole key.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
}

impl<'a> Reader<'a> {
    /// Reads from the live store or from a frozen view.
    #[must_use]
    pub fn new(store: &'a dyn Read, home: Home) -> Self {
        Self { store, home }
    }

    /// Shard time, and the sums over all users.
    ///
    /// # Errors
    /// Errors of the store, and damage to the row.
    pub fn applied(&self) -> Result<Applied, Error> {
        Ok(value::get(self.store, &Key::Applied(self.home))?.unwrap_or_default())
    }

    /// A user's row. An account that is being erased has one, too.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn user(&self, name: &str) -> Result<Option<User>, Error> {
        value::get(self.store, &Key::User(self.home, name))
    }

    /// What is rarely read of an account.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn account(&self, name: &str) -> Result<AccountRow, Error> {
        Ok(value::get(self.store, &Key::AccountRow(self.home, name))?.unwrap_or_default())
    }

    /// A device that was replaced.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn former_device(&self, name: &str, device: u32) -> Result<Option<FormerDevice>, Error> {
        let key = Key::FormerDevice(self.home, name, DeviceId(device));
        value::get(self.store, &key)
    }

    /// A file that a user sends.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn media(&self, user: &str, id: &str) -> Result<Option<Media>, Error> {
        value::get(self.store, &Key::Media(self.home, user, id))
    }

    /// A page of the files of all users: owner, id, and the row. It is empty behind the last file. `after` is the last file of the page
    /// before, and becomes that of this one.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn media_page(&self, after: &mut Option<(String, String)>) -> Result<MediaPage, Error> {
        let last = after.as_ref().map(|(user, id)| (&**user, &**id));
        let rows = self.store.scan(Column::State, keys::media(self.home, last));
        let rows = decode_rows(rows, PAGE_FILES, |key, bytes, value| {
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

    /// Jobs that are due at `now_ms`, in order, starting after the job `after` if given.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn due_jobs(
        &self,
        now_ms: u64,
        after: Option<JobId>,
        max: usize,
    ) -> Result<Vec<(JobId, Job)>, Error> {
        let mut range = keys::jobs_until(self.home, now_ms);
        if let Some(id) = after {
            range.start = Key::Job(self.home, id.due_ms, id.number.saturating_add(1)).encode();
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

    /// The outbox rows for a destination from a number on, in order: for at most `max` [queues](queues_of), and `bytes_max` bytes of
    /// receipts and messages. The first row is returned whatever its size.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn outbox(
        &self,
        destination: ShardId,
        from_number: u64,
        max: usize,
        bytes_max: u64,
    ) -> Result<Vec<(u64, OutboxItem)>, Error> {
        let numbers = from_number..self.outbox_head(destination)?.next_number;
        let key = |number| Key::Outbox(self.home, destination, number);
        let (mut items, mut bytes, mut queues) = (Vec::new(), 0, 0_usize);
        for row in numbered_rows::rows(self.store, numbers, key).take(max) {
            let (number, row): (u64, OutboxRow) = row?;
            let item = row.item.unwrap_or_default();
            bytes += item_bytes(&item);
            queues = queues.saturating_add(queue_count(&item));
            if !items.is_empty() && (bytes > bytes_max || queues > max) {
                break;
            }
            items.push((number, item));
        }
        Ok(items)
    }

    /// The next row number for a destination, and how far its rows are deleted.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn outbox_head(&self, destination: ShardId) -> Result<OutboxHead, Error> {
        let key = Key::OutboxHead(self.home, destination);
        Ok(value::get(self.store, &key)?.unwrap_or_default())
    }

    /// Every destination that ever had outbox rows.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn outbox_heads(&self) -> Result<Vec<(ShardId, OutboxHead)>, Error> {
        let range = keys::outbox_heads(self.home);
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, usize::MAX, |parsed, key, value| {
            let head: OutboxHead = value::decode("outbox head", key, value)?;
            Ok(match parsed {
                Key::OutboxHead(_, destination) => Some((destination, head)),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Users whose queues may hold entries that have expired by `now_ms`. The longest overdue come first.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn due_expiries(&self, now_ms: u64, max: usize) -> Result<Vec<UserId>, Error> {
        self.scan_user_ids(keys::expiry_until(self.home, now_ms), max)
    }

    /// Users with entries in their queues, after this one if given, each with the time at which its queue is looked at next.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn queues(
        &self,
        after: Option<&(u64, UserId)>,
        max: usize,
    ) -> Result<Vec<(u64, UserId)>, Error> {
        let mut range = keys::expiry_until(self.home, u64::MAX);
        if let Some((due_ms, user)) = after {
            range.start = key_after(&Key::Expiry(self.home, *due_ms, user.as_str()));
        }
        let rows = self.store.scan(Column::State, range);
        let rows = decode_rows(rows, max, |parsed, key, _| {
            let name = user_id_from_key(key)?;
            Ok(match parsed {
                Key::Expiry(_, due_ms, _) => name.map(|name| (due_ms, name)),
                _ => None,
            })
        });
        Ok(rows?.into_iter().flatten().collect())
    }

    /// Users with rows left to delete, in order, starting after the user `after` if given.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn pending_trims(&self, after: Option<&UserId>, max: usize) -> Result<Vec<UserId>, Error> {
        let mut range = keys::trims(self.home);
        if let Some(user) = after {
            range.start = key_after(&Key::Trim(self.home, user.as_str()));
        }
        self.scan_user_ids(range, max)
    }

    /// Accounts in order, starting after the user `after` if given. Removed accounts are left out.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn list_users(
        &self,
        after: Option<&UserId>,
        max: usize,
    ) -> Result<Vec<(UserId, User)>, Error> {
        let range = keys::users(self.home, after.map(UserId::as_str));
        let mut users = Vec::new();
        for row in self.store.scan(Column::State, range) {
            if users.len() == max {
                break;
            }
            let (key, value) = row?;
            let user: User = value::decode("user", &key, value)?;
            if let (false, Some(name)) = (user.removed, user_id_from_key(&key)?) {
                users.push((name, user));
            }
        }
        Ok(users)
    }

    /// The rows that are stored under a user's id, from a [position](UserRow::position) on; an empty one is the start.
    pub fn rows_of_user(
        &self,
        name: &str,
        from: &[u8],
    ) -> impl Iterator<Item = Result<UserRow, Error>> + use<'a> {
        let Self { store, home } = *self;
        let home_bytes = keys::home_range(home).start;
        let first = Bytes::from([&home_bytes[..], from].concat());
        let ranges = keys::rows_of_user(home, name).into_iter();
        let rows = ranges.flat_map(move |range| {
            let start = range.start.max(first.clone());
            store.scan(Column::State, start..range.end)
        });
        rows.map(move |row| {
            let (key, value) = row?;
            let position = key.slice(home_bytes.len()..);
            Ok(UserRow {
                position,
                key,
                value,
            })
        })
    }

    /// A hash over every row that apply writes. It does not depend on replica, generation or batch sizes, so the same
    /// log gives the same hash on every replica. This reads the whole state. It is for tests and for comparing
    /// replicas.
    ///
    /// # Errors
    /// As [`Reader::applied`].
    pub fn digest(&self) -> Result<u128, Error> {
        let all = keys::home_range(self.home);
        let mut hasher = Xxh3::new();
        for row in self.store.scan(Column::State, all.clone()) {
            let (key, value) = row?;
            let parsed = Key::decode(Column::State, &key)?;
            // Not written by apply. It contains log indexes, which depend on batch sizes.
            if matches!(parsed, Key::RaftState(_)) {
                continue;
            }
            let payload = value::decode_raw(parsed.kind_name(), &key, value)?;
            for part in [&key[all.start.len()..], &payload[..]] {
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

/// The bytes that an item of an outbox counts for on its way.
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

/// The smallest key after this one: no key is a prefix of another of its kind.
fn key_after(key: &Key<'_>) -> Bytes {
    [&key.encode()[..], &[0]].concat().into()
}

/// The user in the key of a user's row, `Trim` row or `Expiry` row.
fn user_id_from_key(key: &[u8]) -> Result<Option<UserId>, Error> {
    Ok(match Key::decode(Column::State, key)? {
        Key::User(_, user) | Key::Trim(_, user) | Key::Expiry(_, _, user) => {
            UserId::parse(user).ok()
        }
        _ => None,
    })
}
