//! Tracks the dedup usage of each sender device in segments. The ids in a segment are evicted
//! together.
//!
//! A segment holds ids from a single day, and at most an eighth of `limits.sender_ids_max`. When a
//! device reaches `limits.sender_ids_max`, its oldest segment is evicted. From then on, any message
//! from the device whose send time is at or before the latest send time in that segment is rejected
//! with `ID_TOO_OLD`, as if it were outside the dedup window. A high-volume device is therefore
//! never blocked, and no message is accepted twice.

use roost_base::ids::UserHash;
use roost_proto::storage::{DedupSegment, DedupUsage};

use crate::rows::{self, Row as _, RowMut, View as _};
use crate::shard::engine::context::Context;
use crate::time::{CLOCK_AHEAD_MAX_MS, DAY_MS};

/// Number of segments into which a device's quota is divided if all ids are from the same day.
const SEGMENTS_PER_QUOTA: u64 = 8;

/// Number of segment numbers per day.
const SEGMENTS_PER_DAY: u64 = 256;

/// Returns the first segment number of a day.
pub(crate) fn first_segment(day: u32) -> u64 {
    u64::from(day) * SEGMENTS_PER_DAY
}

/// Splits a segment number into its day and its index within that day.
pub(crate) fn split_segment(segment: u64) -> (u32, u8) {
    (
        (segment / SEGMENTS_PER_DAY) as u32,
        (segment % SEGMENTS_PER_DAY) as u8,
    )
}

/// Returns the number of dedup entries of a device.
pub(crate) fn id_count(usage: &DedupUsage) -> u64 {
    usage.segments.iter().map(|segment| segment.ids).sum()
}

/// Evicts the oldest ids of a device that is at its limit, to free capacity for a new id. Returns
/// false if the oldest segment cannot be evicted yet because some of its messages have a send time
/// in the future.
pub(crate) fn evict_oldest(
    ctx: &Context<'_>,
    sender: UserHash,
    device: u32,
    usage: &mut RowMut<'_, rows::DedupUsage>,
) -> bool {
    while id_count(usage) >= ctx.limits.sender_ids_max {
        let oldest = usage.segments.first().copied();
        let Some(oldest) = oldest.filter(|oldest| newest_ms(oldest) <= ctx.client_now()) else {
            return false;
        };
        let (day, segment) = split_segment(oldest.segment);
        let rows = rows::DedupEntry.range(ctx.txn.prefix(), (day, sender, device, segment));
        ctx.txn.delete_range(rows);
        usage.segments.remove(0);
        if usage.segments.is_empty() {
            // Segment numbers are never reused, because inline ids in the pairs' rows still refer
            // to them.
            usage.segments.push(DedupSegment {
                segment: oldest.segment + 1,
                ..DedupSegment::default()
            });
        }
        usage.evicted_ms = usage.evicted_ms.max(newest_ms(&oldest));
    }
    true
}

/// Adds an id sent at `sent_at_ms` to the newest segment's count, and subtracts it from the count
/// of `old_segment`. Returns the newest segment.
pub(crate) fn record_id(
    ctx: &Context<'_>,
    usage: &mut DedupUsage,
    sent_at_ms: u64,
    old_segment: Option<u64>,
) -> u64 {
    if let Some(previous) = usage
        .segments
        .iter_mut()
        .find(|candidate| Some(candidate.segment) == old_segment)
    {
        previous.ids = previous.ids.saturating_sub(1);
    }
    let today = first_segment(ctx.today());
    let segment_capacity = (ctx.limits.sender_ids_max / SEGMENTS_PER_QUOTA).max(1);
    let new_segment = match usage.segments.last_mut() {
        Some(last) if last.segment < today => {
            last.newest_ms = 0;
            Some(today)
        }
        Some(last) => (last.ids >= segment_capacity).then_some(last.segment + 1),
        None => Some(today),
    };
    usage
        .segments
        .extend(new_segment.map(|segment| DedupSegment {
            segment,
            ..DedupSegment::default()
        }));
    let newest = usage
        .segments
        .last_mut()
        .expect("at least one segment exists");
    newest.ids += 1;
    newest.newest_ms = newest.newest_ms.max(sent_at_ms);
    newest.segment
}

/// Returns the oldest retained segment.
pub(crate) fn first_retained(ctx: &Context<'_>, usage: &DedupUsage) -> u64 {
    let first_unexpired = first_segment(ctx.applied.first_dedup_day);
    usage
        .segments
        .first()
        .map_or(first_unexpired, |first| first.segment)
}

/// Removes expired segments.
pub(crate) fn prune(ctx: &Context<'_>, usage: &mut RowMut<'_, rows::DedupUsage>) {
    let first_day = ctx.applied.first_dedup_day;
    let is_live = |it: &DedupSegment| it.segment >= first_segment(first_day);
    if !usage.segments.iter().all(is_live) {
        usage.segments.retain(is_live);
    }
    // Messages this old are now rejected regardless of the device, so the device's own cutoff is no
    // longer needed.
    if (1..u64::from(first_day) * DAY_MS + CLOCK_AHEAD_MAX_MS).contains(&usage.evicted_ms) {
        usage.evicted_ms = 0;
    }
}

/// Returns the latest send time in a segment. For a segment from an earlier day, this is an upper
/// bound derived from the day.
fn newest_ms(segment: &DedupSegment) -> u64 {
    let (day, _) = split_segment(segment.segment);
    match segment.newest_ms {
        0 => u64::from(day + 1) * DAY_MS + CLOCK_AHEAD_MAX_MS,
        newest_ms => newest_ms,
    }
}
