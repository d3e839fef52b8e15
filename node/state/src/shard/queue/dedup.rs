//! The ids that one sender device has used for one recipient. Each is stored with its answer and its part: ids of one
//! part are forgotten together, see [`dedup_quota`].
//!
//! The first few ids stand in the pair's own row, because most pairs never have more. Every other id has its own row.
//! An id is stored once, under the part that was the newest when the message was answered or expired.
//!
//! An id takes one row of about 110 bytes before compression (with a UUID: 91 bytes of key, 19 bytes of value). The row is
//! kept for the window and up to one day more. Rows of one device are adjacent, so compression removes most of the key. The
//! first two ids of a pair take about 60 bytes each in the pair's row instead, and a chain takes about 25 bytes. The pair's
//! row itself has 49 bytes of key, and 4 bytes for each part with rows of ids.

use roost_base::auth::ClusterSecret;
use roost_base::types::{DeviceId, UserHash};
use roost_proto::storage::{DedupEntry as Answer, DedupUsage, InlineDedupEntry, Sender};
use roost_proto::v1::{Code, Cursor};

use super::dedup_quota;
use super::entries::EntryHeader;
use crate::shard::engine::apply_context::{Step, day};
use crate::shard::engine::txn::Txn;
use crate::storage::Error;
use crate::storage::keys::{Home, Key, SentId};

/// How many ids stand in the pair's row. This is small because the row is written with every message.
const FIRST_IDS_MAX: usize = 2;

/// A sender device and a recipient.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PairId {
    pub(crate) recipient: UserHash,
    pub(crate) sender: UserHash,
    pub(crate) device: DeviceId,
}

impl PairId {
    pub(crate) fn new(secret: &ClusterSecret, recipient: &str, sender: &str, device: u32) -> Self {
        Self {
            recipient: secret.user_hash(recipient),
            sender: secret.user_hash(sender),
            device: DeviceId(device),
        }
    }

    /// The key of the pair's own row.
    pub(crate) fn key(self, home: Home) -> Key<'static> {
        Key::Sender(home, self.recipient, self.sender, self.device)
    }

    /// The key of the row that counts the ids of the sender device.
    pub(crate) fn usage_key(self, home: Home) -> Key<'static> {
        Key::DedupUsage(home, self.sender, self.device)
    }

    /// The key of an id's own row.
    pub(crate) fn id_key(self, home: Home, part: u64, id: &str) -> Key<'_> {
        let (day, part) = dedup_quota::split(part);
        let sent = SentId {
            day,
            sender: self.sender,
            device: self.device,
            part,
            recipient: self.recipient,
            id,
        };
        Key::SentId(home, sent)
    }
}

/// Finds the stored answer of an id, and its part. Parts of the day `likely` are searched first. `row` is the pair's
/// row, without forgotten parts.
pub(crate) fn find(
    txn: &Txn<'_>,
    pair: PairId,
    row: &Sender,
    id: &str,
    likely: u32,
) -> Result<Option<(u64, Answer)>, Error> {
    if let Some(first) = row.inline_ids.iter().find(|first| first.id == id) {
        return Ok(Some((
            first.segment,
            first.entry.clone().unwrap_or_default(),
        )));
    }
    let is_likely = |part: &&u64| dedup_quota::split(**part).0 == likely;
    let newest_first = || row.segments.iter().rev();
    let others = newest_first().filter(|part| !is_likely(part));
    for &part in newest_first().filter(is_likely).chain(others) {
        if let Some(response) = txn.row(&pair.id_key(txn.home(), part, id))? {
            return Ok(Some((part, response)));
        }
    }
    Ok(None)
}

/// Stores the answer of an id under `part`, which is the newest part. This replaces what was stored under the part
/// `before`. The caller stores `row`.
pub(crate) fn remember(
    step: &mut Step<'_, '_>,
    pair: PairId,
    row: &mut Sender,
    (part, id): (u64, &str),
    response: Answer,
    before: Option<u64>,
) {
    let home = step.home();
    let known = row.inline_ids.iter_mut().find(|first| first.id == id);
    if let Some(first) = known {
        first.segment = part;
        first.entry = Some(response);
        return;
    }
    if let Some(old) = before.filter(|old| *old != part) {
        step.txn.delete_row(&pair.id_key(home, old, id));
    }
    if row.segments.is_empty() && row.inline_ids.len() < FIRST_IDS_MAX {
        row.inline_ids.push(InlineDedupEntry {
            segment: part,
            id: id.to_owned(),
            entry: Some(response),
        });
        return;
    }
    step.txn.put_row(&pair.id_key(home, part, id), &response);
    if row.segments.last() != Some(&part) {
        row.segments.push(part);
    }
}

/// Stores *expired* as the answer of an entry's id, for a whole window from now. So a sender that was offline, and
/// whose receipt was deleted for lack of room, can still ask for the status.
pub(crate) fn mark_expired(
    step: &mut Step<'_, '_>,
    recipient: &str,
    incarnation: u64,
    entry: &EntryHeader,
) -> Result<(), Error> {
    let pair = PairId::new(step.secret, recipient, &entry.from, entry.device);
    let place = Some(Cursor {
        incarnation,
        seq: entry.seq,
    });
    let (key, usage_key) = (pair.key(step.home()), pair.usage_key(step.home()));
    let mut usage: DedupUsage = step.txn.hot(&usage_key)?.unwrap_or_default();
    dedup_quota::prune(step, &mut usage);
    let mut row: Sender = step.txn.hot(&key)?.unwrap_or_default();
    forget_before(&mut row, dedup_quota::first_remembered(step, &usage));
    let known = find(step.txn, pair, &row, &entry.id, day(entry.accepted_ms))?;
    // The id was forgotten before its entry expired, and was then used for another message.
    let is_anothers = |response: &Answer| response.message_ref != place && !is_too_old(response);
    if known
        .as_ref()
        .is_some_and(|(_, response)| is_anothers(response))
    {
        return Ok(());
    }
    let response = Answer {
        message_ref: place,
        error: None,
        expired: true,
    };
    let before = known.map(|(part, _)| part);
    let part = dedup_quota::count(step, &mut usage, entry.sent_at_ms, before);
    let id = (part, &entry.id[..]);
    remember(step, pair, &mut row, id, response, before);
    step.txn.put_hot(&key, row);
    step.txn.put_hot(&usage_key, usage);
    Ok(())
}

/// Removes parts and ids before this part from the pair's row. False if there was nothing to remove.
pub(crate) fn forget_before(row: &mut Sender, part: u64) -> bool {
    let before = (row.segments.len(), row.inline_ids.len());
    row.segments.retain(|known| *known >= part);
    row.inline_ids.retain(|first| first.segment >= part);
    before != (row.segments.len(), row.inline_ids.len())
}

/// Whether the stored answer is only an `ID_TOO_OLD`, given to a retry after the id had been forgotten.
fn is_too_old(response: &Answer) -> bool {
    let error = response.error.as_ref();
    error.is_some_and(|error| error.code() == Code::IdTooOld)
}
