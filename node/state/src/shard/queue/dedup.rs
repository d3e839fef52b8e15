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

use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{DedupEntry, InlineDedupEntry};
use roost_proto::v1::Code;

use super::dedup_quota;
use super::entries::EntryHeader;
use crate::rows::{self, Row, RowMut, Txn, View as _};
use crate::shard::engine::context::Context;
use crate::storage::Error;
use crate::time::day;

/// Maximum number of ids stored inline in the pair's row. Kept small because the row is rewritten
/// for every message.
const INLINE_IDS_MAX: usize = 2;

/// The borrowed rows of a (sender device, recipient) pair, without what has expired or was evicted.
pub(crate) struct Pair<'t> {
    txn: &'t Txn<'t>,
    id: PairId,
    pub(crate) row: RowMut<'t, rows::Sender>,
    pub(crate) usage: RowMut<'t, rows::DedupUsage>,
}

/// Identifies a pair by its recipient, sender and device.
pub(crate) type PairId = (UserHash, UserHash, u32);

impl<'t> Pair<'t> {
    pub(crate) fn borrow(ctx: &Context<'t>, id: PairId) -> Result<Self, Error> {
        let mut pair = Self {
            txn: ctx.txn,
            id,
            row: ctx.txn.modify_or_default(rows::Sender, id)?,
            usage: ctx.txn.modify_or_default(rows::DedupUsage, (id.1, id.2))?,
        };
        dedup_quota::prune(ctx, &mut pair.usage);
        prune(
            ctx,
            &mut pair.row,
            dedup_quota::first_retained(ctx, &pair.usage),
        );
        Ok(pair)
    }

    /// Finds the segment and the stored response of an id. The segments of `likely_day` are
    /// searched first.
    pub(crate) fn find(
        &self,
        id: &str,
        likely_day: u32,
    ) -> Result<Option<(u64, DedupEntry)>, Error> {
        if let Some(inline) = self.row.inline_ids.iter().find(|inline| inline.id == id) {
            return Ok(Some((
                inline.segment,
                inline.entry.clone().unwrap_or_default(),
            )));
        }
        let is_likely = |segment: &&u64| dedup_quota::split_segment(**segment).0 == likely_day;
        let newest_first = || self.row.segments.iter().rev();
        let other_segments = newest_first().filter(|segment| !is_likely(segment));
        for &segment in newest_first().filter(is_likely).chain(other_segments) {
            if let Some(response) = self.txn.get(rows::DedupEntry, self.key(segment, id))? {
                return Ok(Some((segment, response)));
            }
        }
        Ok(None)
    }

    /// Frees capacity for a new id. Returns false if that is not possible yet.
    pub(crate) fn ensure_capacity(&mut self, ctx: &Context<'_>) -> bool {
        let has_capacity = dedup_quota::evict_oldest(ctx, self.id.1, self.id.2, &mut self.usage);
        prune(
            ctx,
            &mut self.row,
            dedup_quota::first_retained(ctx, &self.usage),
        );
        has_capacity
    }

    /// Stores the response for an id in the newest segment, replacing any in `old_segment`.
    pub(crate) fn insert(
        &mut self,
        ctx: &Context<'_>,
        (id, sent_at_ms): (&str, u64),
        response: DedupEntry,
        old_segment: Option<u64>,
    ) {
        let segment = dedup_quota::record_id(ctx, &mut self.usage, sent_at_ms, old_segment);
        if let Some(inline) = self
            .row
            .inline_ids
            .iter_mut()
            .find(|inline| inline.id == id)
        {
            (inline.segment, inline.entry) = (segment, Some(response));
            return;
        }
        if let Some(old) = old_segment.filter(|old| *old != segment) {
            self.txn.delete(rows::DedupEntry, self.key(old, id));
        }
        if self.row.segments.is_empty() && self.row.inline_ids.len() < INLINE_IDS_MAX {
            let (id, entry) = (id.to_owned(), Some(response));
            self.row
                .inline_ids
                .push(InlineDedupEntry { segment, id, entry });
            return;
        }
        self.txn
            .put(rows::DedupEntry, self.key(segment, id), response);
        if self.row.segments.last() != Some(&segment) {
            self.row.segments.push(segment);
        }
    }

    fn key<'k>(&self, segment: u64, id: &'k str) -> <rows::DedupEntry as Row>::Key<'k> {
        let (recipient, sender, device) = self.id;
        let (day, segment) = dedup_quota::split_segment(segment);
        (day, sender, device, segment, recipient, id)
    }
}

/// Stores *expired* as the response for an entry's id and restarts the id's dedup window. This lets
/// a sender query the status later, even if the sender was offline and the receipt was dropped for
/// lack of space.
pub(crate) fn mark_expired(
    ctx: &Context<'_>,
    recipient: UserRef<'_>,
    entry: &EntryHeader,
) -> Result<(), Error> {
    let sender = ctx.secret.user_hash(&entry.from);
    let mut pair = Pair::borrow(ctx, (ctx.user_hash(recipient), sender, entry.device))?;
    let (old_segment, old) = pair.find(&entry.id, day(entry.accepted_ms))?.unzip();
    let message_ref = Some(entry.message_ref);
    // A retry that arrives after the id was evicted gets `ID_TOO_OLD`. Any other response means
    // that the id was reused.
    let is_too_old = |it: &DedupEntry| {
        it.error
            .as_ref()
            .is_some_and(|error| error.code() == Code::IdTooOld)
    };
    if old
        .as_ref()
        .is_none_or(|old| old.message_ref == message_ref || is_too_old(old))
    {
        let response = DedupEntry {
            message_ref,
            error: None,
            expired: true,
            ..old.unwrap_or_default()
        };
        pair.insert(ctx, (&entry.id, entry.sent_at_ms), response, old_segment);
    }
    Ok(())
}

/// Lets a status query report the delivery of a message that is no longer withheld.
pub(crate) fn mark_disclosed(
    ctx: &Context<'_>,
    recipient: UserRef<'_>,
    entry: &EntryHeader,
) -> Result<(), Error> {
    let sender = ctx.secret.user_hash(&entry.from);
    let mut pair = Pair::borrow(ctx, (ctx.user_hash(recipient), sender, entry.device))?;
    if let Some((segment, mut response)) = pair.find(&entry.id, day(entry.accepted_ms))?
        && response.message_ref == Some(entry.message_ref)
    {
        response.entry_seq = entry.seq;
        pair.insert(ctx, (&entry.id, entry.sent_at_ms), response, Some(segment));
    }
    Ok(())
}

/// Removes the segments and ids before `segment` from a pair's row, and the producers that have
/// been idle for longer than the dedup window.
pub(crate) fn prune(ctx: &Context<'_>, row: &mut RowMut<'_, rows::Sender>, segment: u64) {
    let first_used_ms = ctx.now().saturating_sub(ctx.limits.dedup_window_ms);
    if row.segments.iter().any(|it| *it < segment)
        || row.inline_ids.iter().any(|it| it.segment < segment)
        || row.producers.iter().any(|it| it.used_ms < first_used_ms)
    {
        row.segments.retain(|it| *it >= segment);
        row.inline_ids.retain(|it| it.segment >= segment);
        row.producers.retain(|it| it.used_ms >= first_used_ms);
    }
}
