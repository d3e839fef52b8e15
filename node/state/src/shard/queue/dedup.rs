//! Dedup entries: the ids that one sender device has used for one recipient. Each is stored with
//! its response and its segment. The ids in a segment are evicted together; see [`dedup_quota`].
//!
//! The first few ids are stored inline in the pair's row, because most pairs never have more than
//! that. All further ids have their own rows. An id is stored only once, in the segment that was
//! newest when its message was accepted, was rejected or expired.
//!
//! An id row takes about 110 bytes before compression (for a UUID, a 91-byte key and a 19-byte
//! value). It is retained for the dedup window plus up to one day. A device's rows are adjacent, so
//! compression removes most of the key. The two inline ids take about 60 bytes each in the pair's
//! row, and a producer takes about 25 bytes. The pair's row itself has a 49-byte key, plus 4 bytes
//! for each segment that has id rows.

use roost_base::auth::ClusterSecret;
use roost_base::ids::{DeviceId, UserHash, UserRef};
use roost_proto::storage::{DedupEntry as StoredResponse, DedupUsage, InlineDedupEntry, Sender};
use roost_proto::v1::{Code, Cursor};

use super::dedup_quota;
use super::entries::EntryHeader;
use crate::shard::engine::apply_context::{ApplyContext, day};
use crate::shard::engine::txn::Txn;
use crate::storage::Error;
use crate::storage::keys::{DedupKey, Key, StatePrefix};

/// Maximum number of ids stored inline in the pair's row. Kept small because the row is rewritten
/// for every message.
const INLINE_IDS_MAX: usize = 2;

/// Identifies a (sender device, recipient) pair.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PairId {
    pub(crate) recipient: UserHash,
    pub(crate) sender: UserHash,
    pub(crate) device: DeviceId,
}

impl PairId {
    pub(crate) fn new(
        secret: &ClusterSecret,
        recipient: UserRef<'_>,
        sender: UserRef<'_>,
        device: u32,
    ) -> Self {
        Self {
            recipient: secret.user_hash(recipient.as_str()),
            sender: secret.user_hash(sender.as_str()),
            device: DeviceId(device),
        }
    }

    /// Returns the key of the pair's row.
    pub(crate) fn key(self, prefix: StatePrefix) -> Key<'static> {
        Key::Sender(prefix, self.recipient, self.sender, self.device)
    }

    /// Returns the key of the sender device's dedup usage row.
    pub(crate) fn usage_key(self, prefix: StatePrefix) -> Key<'static> {
        Key::DedupUsage(prefix, self.sender, self.device)
    }

    /// Returns the key of the row that stores an id that is not inline.
    pub(crate) fn id_key(self, prefix: StatePrefix, segment: u64, id: &str) -> Key<'_> {
        let (day, segment) = dedup_quota::split_segment(segment);
        let dedup_key = DedupKey {
            day,
            sender: self.sender,
            device: self.device,
            segment,
            recipient: self.recipient,
            id,
        };
        Key::DedupEntry(prefix, dedup_key)
    }
}

/// Finds the stored response and the segment of an id. The segments of `likely_day` are searched
/// first. `row` is the pair's row, with evicted segments already pruned.
pub(crate) fn find(
    txn: &Txn<'_>,
    pair: PairId,
    row: &Sender,
    id: &str,
    likely_day: u32,
) -> Result<Option<(u64, StoredResponse)>, Error> {
    if let Some(inline) = row.inline_ids.iter().find(|inline| inline.id == id) {
        return Ok(Some((
            inline.segment,
            inline.entry.clone().unwrap_or_default(),
        )));
    }
    let is_likely = |segment: &&u64| dedup_quota::split_segment(**segment).0 == likely_day;
    let newest_first = || row.segments.iter().rev();
    let other_segments = newest_first().filter(|segment| !is_likely(segment));
    for &segment in newest_first().filter(is_likely).chain(other_segments) {
        if let Some(response) = txn.row(&pair.id_key(txn.prefix(), segment, id))? {
            return Ok(Some((segment, response)));
        }
    }
    Ok(None)
}

/// Stores the response for an id in `segment`, which must be the newest, replacing any entry in
/// `old_segment`. The caller stores `row`.
pub(crate) fn insert(
    ctx: &mut ApplyContext<'_, '_>,
    pair: PairId,
    row: &mut Sender,
    (segment, id): (u64, &str),
    response: StoredResponse,
    old_segment: Option<u64>,
) {
    let prefix = ctx.prefix();
    let inline_entry = row.inline_ids.iter_mut().find(|inline| inline.id == id);
    if let Some(inline) = inline_entry {
        inline.segment = segment;
        inline.entry = Some(response);
        return;
    }
    if let Some(old) = old_segment.filter(|old| *old != segment) {
        ctx.txn.delete_row(&pair.id_key(prefix, old, id));
    }
    if row.segments.is_empty() && row.inline_ids.len() < INLINE_IDS_MAX {
        row.inline_ids.push(InlineDedupEntry {
            segment,
            id: id.to_owned(),
            entry: Some(response),
        });
        return;
    }
    ctx.txn
        .put_row(&pair.id_key(prefix, segment, id), &response);
    if row.segments.last() != Some(&segment) {
        row.segments.push(segment);
    }
}

/// Stores *expired* as the response for an entry's id and restarts the id's dedup window. This lets
/// a sender query the status later, even if the sender was offline and the receipt was dropped for
/// lack of space.
pub(crate) fn mark_expired(
    ctx: &mut ApplyContext<'_, '_>,
    recipient: UserRef<'_>,
    incarnation: u64,
    entry: &EntryHeader,
) -> Result<(), Error> {
    let pair = PairId::new(
        ctx.secret,
        recipient,
        UserRef::new(&entry.from),
        entry.device,
    );
    let message_ref = Some(Cursor {
        incarnation,
        seq: entry.seq,
    });
    let key = pair.key(ctx.prefix());
    let usage_key = pair.usage_key(ctx.prefix());
    let mut usage: DedupUsage = ctx.txn.hot(&usage_key)?.unwrap_or_default();
    dedup_quota::prune(ctx, &mut usage);
    let mut row: Sender = ctx.txn.hot(&key)?.unwrap_or_default();
    prune_before(&mut row, dedup_quota::first_retained(ctx, &usage));
    let existing = find(ctx.txn, pair, &row, &entry.id, day(entry.accepted_ms))?;
    // The id was evicted before its entry expired, and then reused for another message.
    let is_other_message = |response: &StoredResponse| {
        response.message_ref != message_ref && !is_id_too_old_rejection(response)
    };
    if existing
        .as_ref()
        .is_some_and(|(_, response)| is_other_message(response))
    {
        return Ok(());
    }
    let response = StoredResponse {
        message_ref,
        error: None,
        expired: true,
        content_hash: existing
            .as_ref()
            .map_or(0, |(_, response)| response.content_hash),
    };
    let old_segment = existing.map(|(segment, _)| segment);
    let segment = dedup_quota::record_id(ctx, &mut usage, entry.sent_at_ms, old_segment);
    let id = (segment, &entry.id[..]);
    insert(ctx, pair, &mut row, id, response, old_segment);
    ctx.txn.put_hot(&key, row);
    ctx.txn.put_hot(&usage_key, usage);
    Ok(())
}

/// Removes all segments and ids before `segment` from the pair's row. Returns false if there were
/// none.
pub(crate) fn prune_before(row: &mut Sender, segment: u64) -> bool {
    let old_lengths = (row.segments.len(), row.inline_ids.len());
    row.segments
        .retain(|stored_segment| *stored_segment >= segment);
    row.inline_ids.retain(|inline| inline.segment >= segment);
    old_lengths != (row.segments.len(), row.inline_ids.len())
}

/// Whether the stored response is an `ID_TOO_OLD` rejection, which a retry gets if it arrives after
/// the id was evicted.
fn is_id_too_old_rejection(response: &StoredResponse) -> bool {
    let error = response.error.as_ref();
    error.is_some_and(|error| error.code() == Code::IdTooOld)
}
