//! Counts the remembered ids of each sender device, in parts. The ids of a part are forgotten together.
//!
//! A part has ids of one day, and at most an eighth of `limits.sender_ids_max`. When a device reaches
//! `limits.sender_ids_max`, its oldest part is forgotten. From then on its messages with a sending time up to the
//! newest in that part are rejected as `ID_TOO_OLD`, as after the window. So a device that sends many messages is not
//! stopped, and no message is accepted twice.

use roost_base::types::{DeviceId, UserHash};
use roost_proto::storage::{DedupSegment, DedupUsage};

use crate::shard::engine::apply_context::{ApplyContext, CLOCK_AHEAD_MAX_MS, DAY_MS};
use crate::storage::keys;

/// How many parts a device's ids fill if all are of one day.
const SEGMENTS_PER_QUOTA: u64 = 8;

/// How many part numbers a day has.
const SEGMENTS_PER_DAY: u64 = 256;

/// The first part number of a day.
pub(crate) fn first_segment(day: u32) -> u64 {
    u64::from(day) * SEGMENTS_PER_DAY
}

/// The day of a part, and the part's number within that day.
pub(crate) fn split(segment: u64) -> (u32, u8) {
    (
        (segment / SEGMENTS_PER_DAY) as u32,
        (segment % SEGMENTS_PER_DAY) as u8,
    )
}

/// How many ids of a device are remembered.
pub(crate) fn id_count(usage: &DedupUsage) -> u64 {
    usage.segments.iter().map(|segment| segment.ids).sum()
}

/// Forgets the oldest ids of a device that is at its bound, so that there is room for one more. False if the oldest part may
/// not be forgotten yet, because some of its messages have a sending time in the future.
pub(crate) fn evict_oldest(
    ctx: &mut ApplyContext<'_, '_>,
    sender: UserHash,
    device: DeviceId,
    usage: &mut DedupUsage,
) -> bool {
    while id_count(usage) >= ctx.limits.sender_ids_max {
        let oldest = usage.segments.first().copied();
        let Some(oldest) = oldest.filter(|oldest| newest_ms(oldest) <= ctx.client_now()) else {
            return false;
        };
        let (day, segment) = split(oldest.segment);
        let rows = keys::dedup_entries_of_segment(ctx.home(), day, sender, device, segment);
        ctx.txn.delete_range(rows);
        usage.segments.remove(0);
        if usage.segments.is_empty() {
            // A part number is not used again, because ids in the pairs' own rows still name it.
            usage.segments.push(DedupSegment {
                segment: oldest.segment + 1,
                ..DedupSegment::default()
            });
        }
        usage.evicted_ms = usage.evicted_ms.max(newest_ms(&oldest));
    }
    true
}

/// Counts an id with the sending time `made_ms` in the newest part, and no longer in the part `before`. Returns the
/// newest part.
pub(crate) fn record_id(
    ctx: &ApplyContext<'_, '_>,
    usage: &mut DedupUsage,
    sent_at_ms: u64,
    old_segment: Option<u64>,
) -> u64 {
    if let Some(previous) = usage
        .segments
        .iter_mut()
        .find(|it| Some(it.segment) == old_segment)
    {
        previous.ids = previous.ids.saturating_sub(1);
    }
    let today = first_segment(ctx.today());
    let segment_capacity = (ctx.limits.sender_ids_max / SEGMENTS_PER_QUOTA).max(1);
    let next = match usage.segments.last_mut() {
        Some(last) if last.segment < today => {
            last.newest_ms = 0;
            Some(today)
        }
        Some(last) => (last.ids >= segment_capacity).then_some(last.segment + 1),
        None => Some(today),
    };
    usage.segments.extend(next.map(|segment| DedupSegment {
        segment,
        ..DedupSegment::default()
    }));
    let newest = usage.segments.last_mut().expect("there is a newest part");
    newest.ids += 1;
    newest.newest_ms = newest.newest_ms.max(sent_at_ms);
    newest.segment
}

/// The first part that is remembered.
pub(crate) fn first_retained(ctx: &ApplyContext<'_, '_>, usage: &DedupUsage) -> u64 {
    let by_age = first_segment(ctx.applied.first_id_day);
    usage.segments.first().map_or(by_age, |first| first.segment)
}

/// Removes parts that are forgotten because of their age. False if there was nothing to remove.
pub(crate) fn prune(ctx: &ApplyContext<'_, '_>, usage: &mut DedupUsage) -> bool {
    let first_day = ctx.applied.first_id_day;
    let before = (usage.segments.len(), usage.evicted_ms);
    usage
        .segments
        .retain(|segment| segment.segment >= first_segment(first_day));
    // Messages sent by then are now too old from any device, so this bound is no longer needed.
    if usage.evicted_ms < u64::from(first_day) * DAY_MS + CLOCK_AHEAD_MAX_MS {
        usage.evicted_ms = 0;
    }
    before != (usage.segments.len(), usage.evicted_ms)
}

/// The latest sending time in a part, or a bound for it: for a part of an earlier day it follows from the day.
fn newest_ms(segment: &DedupSegment) -> u64 {
    let (day, _) = split(segment.segment);
    match segment.newest_ms {
        0 => u64::from(day + 1) * DAY_MS + CLOCK_AHEAD_MAX_MS,
        newest_ms => newest_ms,
    }
}
