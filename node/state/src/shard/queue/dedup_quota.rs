//! Counts the remembered ids of each sender device, in parts. The ids of a part are forgotten together.
//!
//! A part has ids of one day, and at most an eighth of `limits.sender_ids_max`. When a device reaches
//! `limits.sender_ids_max`, its oldest part is forgotten. From then on its messages with a sending time up to the
//! newest in that part are rejected as `ID_TOO_OLD`, as after the window. So a device that sends many messages is not
//! stopped, and no message is accepted twice.

use roost_base::types::{DeviceId, UserHash};
use roost_proto::storage::{DedupSegment, DedupUsage};

use crate::shard::engine::apply_context::{CLOCK_AHEAD_MAX_MS, DAY_MS, Step};
use crate::storage::keys;

/// How many parts a device's ids fill if all are of one day.
const PARTS: u64 = 8;

/// How many part numbers a day has.
const PARTS_OF_DAY: u64 = 256;

/// The first part number of a day.
pub(crate) fn first_part(day: u32) -> u64 {
    u64::from(day) * PARTS_OF_DAY
}

/// The day of a part, and the part's number within that day.
pub(crate) fn split(part: u64) -> (u32, u8) {
    ((part / PARTS_OF_DAY) as u32, (part % PARTS_OF_DAY) as u8)
}

/// How many ids of a device are remembered.
pub(crate) fn ids(usage: &DedupUsage) -> u64 {
    usage.segments.iter().map(|part| part.ids).sum()
}

/// Forgets the oldest ids of a device that is at its bound, so that there is room for one more. False if the oldest part may
/// not be forgotten yet, because some of its messages have a sending time in the future.
pub(crate) fn forget_oldest_ids(
    step: &mut Step<'_, '_>,
    sender: UserHash,
    device: DeviceId,
    usage: &mut DedupUsage,
) -> bool {
    while ids(usage) >= step.limits.sender_ids_max {
        let oldest = usage.segments.first().copied();
        let Some(oldest) = oldest.filter(|oldest| newest_ms(oldest) <= step.clients_now()) else {
            return false;
        };
        let (day, part) = split(oldest.segment);
        let rows = keys::sent_ids_of_part(step.home(), day, sender, device, part);
        step.txn.delete_range(rows);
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
pub(crate) fn count(
    step: &Step<'_, '_>,
    usage: &mut DedupUsage,
    made_ms: u64,
    before: Option<u64>,
) -> u64 {
    if let Some(counted) = usage
        .segments
        .iter_mut()
        .find(|use_| Some(use_.segment) == before)
    {
        counted.ids = counted.ids.saturating_sub(1);
    }
    let today = first_part(step.today());
    let full = (step.limits.sender_ids_max / PARTS).max(1);
    let next = match usage.segments.last_mut() {
        Some(last) if last.segment < today => {
            last.newest_ms = 0;
            Some(today)
        }
        Some(last) => (last.ids >= full).then_some(last.segment + 1),
        None => Some(today),
    };
    usage.segments.extend(next.map(|part| DedupSegment {
        segment: part,
        ..DedupSegment::default()
    }));
    let newest = usage.segments.last_mut().expect("there is a newest part");
    newest.ids += 1;
    newest.newest_ms = newest.newest_ms.max(made_ms);
    newest.segment
}

/// The first part that is remembered.
pub(crate) fn first_remembered(step: &Step<'_, '_>, usage: &DedupUsage) -> u64 {
    let by_age = first_part(step.sums.first_id_day);
    usage.segments.first().map_or(by_age, |first| first.segment)
}

/// Removes parts that are forgotten because of their age. False if there was nothing to remove.
pub(crate) fn prune(step: &Step<'_, '_>, usage: &mut DedupUsage) -> bool {
    let first_day = step.sums.first_id_day;
    let before = (usage.segments.len(), usage.evicted_ms);
    usage
        .segments
        .retain(|use_| use_.segment >= first_part(first_day));
    // Messages sent by then are now too old from any device, so this bound is no longer needed.
    if usage.evicted_ms < u64::from(first_day) * DAY_MS + CLOCK_AHEAD_MAX_MS {
        usage.evicted_ms = 0;
    }
    before != (usage.segments.len(), usage.evicted_ms)
}

/// The latest sending time in a part, or a bound for it: for a part of an earlier day it follows from the day.
fn newest_ms(part: &DedupSegment) -> u64 {
    let (day, _) = split(part.segment);
    match part.newest_ms {
        0 => u64::from(day + 1) * DAY_MS + CLOCK_AHEAD_MAX_MS,
        newest_ms => newest_ms,
    }
}
