//! Half-open key ranges for scans, deletions and purging. All ranges are in the state column
//! family, except [`replicas`] and [`deleted_ranges`] (node column family) and those with `log` in
//! their name.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::{BufMut as _, Bytes, BytesMut};
use roost_base::ids::{DeviceId, GROUP_PREFIX, OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::AccessList;

use super::codec::{Writer, ordinal};
use super::{Column, Key, StatePrefix};

/// Length of the replica id and generation that precede the kind.
const STATE_PREFIX_BYTES: usize = size_of::<u64>() + size_of::<u32>();

/// Node column family: every current or former replica on this node.
#[must_use]
pub fn replicas() -> Range<Bytes> {
    prefix_range(Writer::node(ordinal::REPLICA))
}

/// Node column family: deleted ranges whose rows may still be in files.
#[must_use]
pub fn deleted_ranges() -> Range<Bytes> {
    prefix_range(Writer::node(ordinal::DELETED_RANGE))
}

/// Log column family: the vote, purge marker and log of a replica.
#[must_use]
pub fn replica_log_range(replica: ReplicaId) -> Range<Bytes> {
    prefix_range(Writer::replica(replica))
}

/// Log column family: the entries with these indexes.
#[must_use]
pub fn log_entries(replica: ReplicaId, indexes: Range<u64>) -> Range<Bytes> {
    Key::LogEntry(replica, indexes.start).encode()..Key::LogEntry(replica, indexes.end).encode()
}

/// All state of a replica, in all generations.
#[must_use]
pub fn replica_state_range(replica: ReplicaId) -> Range<Bytes> {
    prefix_range(Writer::replica(replica))
}

/// All state of a replica in one generation.
#[must_use]
pub fn generation_range(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state_prefix(prefix))
}

/// Returns the same key or range endpoint in another state.
#[must_use]
pub fn with_prefix(prefix: StatePrefix, key: &[u8]) -> Bytes {
    let prefix = Writer::state_prefix(prefix).finish();
    [&prefix[..], &key[STATE_PREFIX_BYTES..]].concat().into()
}

/// Returns the replica that a key in the state column family belongs to.
#[must_use]
pub fn replica_of(key: &[u8]) -> ReplicaId {
    ReplicaId(key.first_chunk().copied().map_or(0, u64::from_be_bytes))
}

/// Users in order, from the start or after a given user.
#[must_use]
pub fn users(prefix: StatePrefix, after: Option<&str>) -> Range<Bytes> {
    let full_range = prefix_range(Writer::state(prefix, ordinal::USER));
    match after {
        Some(user) => successor(Writer::state(prefix, ordinal::USER).text(user))..full_range.end,
        None => full_range,
    }
}

/// A user's entries with these seqs.
#[must_use]
pub fn entries_of(prefix: StatePrefix, user: UserRef<'_>, seqs: Range<u64>) -> Range<Bytes> {
    Key::Entry(prefix, user, seqs.start).encode()..Key::Entry(prefix, user, seqs.end).encode()
}

/// All entries of a user.
#[must_use]
pub fn entries_of_user(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::ENTRY).user(user))
}

/// Whether this key's row is written once and deleted once. This is true of entries, receipts and
/// outbox rows: their numbers are never reused, and the state machine never overwrites them.
#[must_use]
pub fn is_write_once(key: &[u8]) -> bool {
    let kind = key.get(STATE_PREFIX_BYTES);
    kind.is_some_and(|kind| [ordinal::ENTRY, ordinal::RECEIPT, ordinal::OUTBOX].contains(kind))
}

/// Returns the range of all rows that differ from a [write-once](is_write_once) row only by their
/// number: a queue, a user's receipts, or a destination's outbox rows.
#[must_use]
pub fn series_of(key: &Bytes) -> Option<Range<Bytes>> {
    let start = key.len().checked_sub(size_of::<u64>())?;
    is_write_once(key).then(|| key.slice(..start)..prefix_end(&key[..start]))
}

/// Returns the *section* that contains `range`: one replica's log, its rows of one kind, or its
/// dedup entries of one day. Returns `range` itself if it spans several sections. The result does
/// not contain a user id.
#[must_use]
pub fn section_of(column: Column, range: &Range<Bytes>) -> Range<Bytes> {
    let length = match (column, range.start.get(STATE_PREFIX_BYTES)) {
        (Column::Node | Column::Log, _) => size_of::<u64>(),
        (Column::State, Some(&ordinal::DEDUP_ENTRY)) => STATE_PREFIX_BYTES + 1 + size_of::<u32>(),
        (Column::State, _) => STATE_PREFIX_BYTES + 1,
    };
    match range.start.get(..length) {
        Some(prefix) if range.end.starts_with(prefix) => {
            range.start.slice(..length)..prefix_end(prefix)
        }
        _ => range.clone(),
    }
}

/// Whether a range of the state column family consists of entire generations.
#[must_use]
pub fn spans_generations(range: &Range<Bytes>) -> bool {
    range.start.len().max(range.end.len()) <= STATE_PREFIX_BYTES
}

/// Returns a range containing only this key if the row identifies a user in its key or value and
/// may be deleted while that user's account still exists. This applies to blocks, contacts, topics,
/// published items, group members, memberships, files and jobs.
#[must_use]
pub fn user_data_row(key: &Bytes) -> Option<Range<Bytes>> {
    let kind = key.get(STATE_PREFIX_BYTES)?;
    let kinds = [
        ordinal::BLOCK,
        ordinal::CONTACT,
        ordinal::JOB,
        ordinal::TOPIC,
        ordinal::ITEM,
        ordinal::MEMBER,
        ordinal::MEMBERSHIP,
        ordinal::MEDIA,
        ordinal::ACCESS,
    ];
    kinds
        .contains(kind)
        .then(|| key.clone()..[&key[..], &[0]].concat().into())
}

/// All rows whose [owner](Key::owner) is `user`, in order, starting with the user row.
#[must_use]
pub fn rows_of_user(prefix: StatePrefix, user: UserRef<'_>) -> Vec<Range<Bytes>> {
    // The ordinals come from decoding a sample key of each kind, so no second list can be
    // incomplete. An owner is the first component of its key, and zeros are valid for the others.
    static OWNED_KINDS: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let has_owner = |kind: &u8| {
            let sample = [&[0; STATE_PREFIX_BYTES][..], &[*kind, b'a'], &[0; 64]].concat();
            let mut keys = (0..sample.len()).map(|end| Key::decode(Column::State, &sample[..end]));
            keys.any(|key| key.is_ok_and(|key| key.owner().is_some()))
        };
        (0..u8::MAX).filter(has_owner).collect()
    });
    let rows = |kind: &u8| prefix_range(Writer::state(prefix, *kind).user(user));
    OWNED_KINDS.iter().map(rows).collect()
}

/// Whether `key` belongs to a user row.
#[must_use]
pub fn is_user_key(key: &[u8]) -> bool {
    key.get(STATE_PREFIX_BYTES) == Some(&ordinal::USER)
}

/// All expiry rows and jobs with the same state prefix as this key. Their keys start with a
/// timestamp and may refer to any user.
#[must_use]
pub fn time_ordered_rows(key: &[u8]) -> [Range<Bytes>; 2] {
    [ordinal::EXPIRY, ordinal::JOB].map(|kind| {
        let start = [&key[..STATE_PREFIX_BYTES], &[kind]].concat();
        let end = prefix_end(&start);
        start.into()..end
    })
}

/// All entries of all users.
#[must_use]
pub fn all_entries(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::ENTRY))
}

/// Expiry rows due at or before `due_ms`.
#[must_use]
pub fn expiry_until(prefix: StatePrefix, due_ms: u64) -> Range<Bytes> {
    let full_range = prefix_range(Writer::state(prefix, ordinal::EXPIRY));
    match due_ms.checked_add(1) {
        Some(end) => full_range.start..Writer::state(prefix, ordinal::EXPIRY).u64(end).finish(),
        None => full_range,
    }
}

/// Dedup entries of one day.
#[must_use]
pub fn dedup_entries_of_day(prefix: StatePrefix, day: u32) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::DEDUP_ENTRY).u32(day))
}

/// Dedup entries of all days before `day`.
#[must_use]
pub fn dedup_entries_before(prefix: StatePrefix, day: u32) -> Range<Bytes> {
    let kind = || Writer::state(prefix, ordinal::DEDUP_ENTRY);
    kind().finish()..kind().u32(day).finish()
}

/// Dedup entries in one segment of a sender device, which are deleted together.
#[must_use]
pub fn dedup_entries_of_segment(
    prefix: StatePrefix,
    day: u32,
    sender: UserHash,
    device: DeviceId,
    segment: u8,
) -> Range<Bytes> {
    prefix_range(
        Writer::state(prefix, ordinal::DEDUP_ENTRY)
            .u32(day)
            .hash(sender)
            .u32(device.0)
            .u8(segment),
    )
}

/// All sender rows.
#[must_use]
pub fn senders(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::SENDER))
}

/// The sender rows of all of one sender's devices for one recipient.
#[must_use]
pub fn senders_of(prefix: StatePrefix, recipient: UserHash, sender: UserHash) -> Range<Bytes> {
    let rows = Writer::state(prefix, ordinal::SENDER);
    prefix_range(rows.hash(recipient).hash(sender))
}

/// The dedup usage rows of all sender devices.
#[must_use]
pub fn dedup_usages(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::DEDUP_USAGE))
}

/// A user's receipts after a revision.
#[must_use]
pub fn receipts_of(prefix: StatePrefix, user: UserRef<'_>, after_revision: u64) -> Range<Bytes> {
    let user_prefix = || Writer::state(prefix, ordinal::RECEIPT).user(user);
    successor(user_prefix().u64(after_revision))..prefix_range(user_prefix()).end
}

/// A destination's outbox rows, starting at `from_number`.
#[must_use]
pub fn outbox_of(prefix: StatePrefix, destination: OutboxId, from_number: u64) -> Range<Bytes> {
    let destination_range = prefix_range(Writer::state(prefix, ordinal::OUTBOX).u32(destination.0));
    Key::Outbox(prefix, destination, from_number).encode()..destination_range.end
}

/// The watermark index of a destination's outbox rows.
#[must_use]
pub fn outbox_index_of(prefix: StatePrefix, destination: OutboxId) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::OUTBOX_INDEX).u32(destination.0))
}

/// The heads of all destinations that have ever had outbox rows.
#[must_use]
pub fn outbox_heads(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::OUTBOX_HEAD))
}

/// The inbound marks, which hold the last applied row number of each source.
#[must_use]
pub fn inbound_marks(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::INBOUND_MARK))
}

/// Users with entries pending deletion.
#[must_use]
pub fn trims(prefix: StatePrefix) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::TRIM))
}

/// The users that a user has blocked.
#[must_use]
pub fn blocks_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::BLOCK).user(user))
}

/// A user's contact list.
#[must_use]
pub fn contacts_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::CONTACT).user(user))
}

/// The states of a user's chats.
#[must_use]
pub fn chat_states_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::CHAT_STATE).user(user))
}

/// The topics that a user publishes.
#[must_use]
pub fn topics_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::TOPIC).user(user))
}

/// The groups that a user belongs to.
#[must_use]
pub fn memberships_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::MEMBERSHIP).user(user))
}

/// The files of all users, from the start or after a given (user, id).
#[must_use]
pub fn media(prefix: StatePrefix, after: Option<(UserRef<'_>, &str)>) -> Range<Bytes> {
    let full_range = prefix_range(Writer::state(prefix, ordinal::MEDIA));
    match after {
        Some((user, id)) => {
            successor(Writer::state(prefix, ordinal::MEDIA).user(user).text(id))..full_range.end
        }
        None => full_range,
    }
}

/// A user's files after the given id.
#[must_use]
pub fn media_of(prefix: StatePrefix, user: UserRef<'_>, after: &str) -> Range<Bytes> {
    let user_prefix = || Writer::state(prefix, ordinal::MEDIA).user(user);
    let full_range = prefix_range(user_prefix());
    match after {
        "" => full_range,
        id => successor(user_prefix().text(id))..full_range.end,
    }
}

/// The users in an access list who sort after `after`, which may be empty.
#[must_use]
pub fn access_list_of(
    prefix: StatePrefix,
    owner: UserRef<'_>,
    list: AccessList,
    after: &str,
) -> Range<Bytes> {
    let list_prefix = || {
        Writer::state(prefix, ordinal::ACCESS)
            .user(owner)
            .u8(list as u8)
    };
    successor(list_prefix().text(after))..prefix_range(list_prefix()).end
}

/// The bans and mutes of all groups.
#[must_use]
pub fn group_access_lists(prefix: StatePrefix) -> Range<Bytes> {
    let kind = Writer::state(prefix, ordinal::ACCESS);
    prefix_range(GROUP_PREFIX.bytes().fold(kind, Writer::u8))
}

/// The items of one topic.
#[must_use]
pub fn items_of(prefix: StatePrefix, user: UserRef<'_>, topic: &str) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::ITEM).user(user).text(topic))
}

/// The former devices of a user.
#[must_use]
pub fn former_devices_of(prefix: StatePrefix, user: UserRef<'_>) -> Range<Bytes> {
    prefix_range(Writer::state(prefix, ordinal::FORMER_DEVICE).user(user))
}

/// Jobs due at or before `due_ms`.
#[must_use]
pub fn jobs_until(prefix: StatePrefix, due_ms: u64) -> Range<Bytes> {
    let full_range = prefix_range(Writer::state(prefix, ordinal::JOB));
    match due_ms.checked_add(1) {
        Some(end) => full_range.start..Writer::state(prefix, ordinal::JOB).u64(end).finish(),
        None => full_range,
    }
}

/// All keys with this prefix.
fn prefix_range(start: Writer) -> Range<Bytes> {
    let start = start.finish();
    let end = prefix_end(&start);
    start..end
}

/// Returns the first key after all keys with this prefix.
fn prefix_end(start: &[u8]) -> Bytes {
    match start.iter().rposition(|&byte| byte != u8::MAX) {
        Some(last) => {
            let mut end = BytesMut::from(&start[..=last]);
            end[last] += 1;
            end.freeze()
        }
        None => max_key(),
    }
}

/// Returns the smallest possible key after this one.
fn successor(key: Writer) -> Bytes {
    key.u8(0).finish()
}

/// Returns a key greater than all real keys. This works because no ordinal is 0xff.
fn max_key() -> Bytes {
    let mut end = BytesMut::new();
    end.put_bytes(u8::MAX, 16);
    end.freeze()
}
