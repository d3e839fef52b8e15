//! Tracks the producers that one device uses to send to one recipient. Messages are accepted in
//! order: only a producer's next position is accepted.

use roost_proto::storage::{Producer, SendItem};
use roost_proto::v1::{Code, Error as Rejection};

use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::rejection;

/// Returns the next position expected from the item's producer, or `None` if the producer is
/// unknown.
pub(crate) fn expected_position(producers: &[Producer], item: &SendItem) -> Option<u64> {
    let entry = producers
        .iter()
        .find(|entry| entry.producer_id == item.producer_id);
    entry.map(|producer| producer.next_position)
}

/// Rejects an item that is not at its producer's next position.
pub(crate) fn check_position(producers: &[Producer], item: &SendItem) -> Result<(), Rejection> {
    let next_position = expected_position(producers, item);
    let expected = next_position.unwrap_or(1);
    if item.position == expected {
        return Ok(());
    }
    if item.position < expected {
        return Err(rejection(
            Code::PositionTaken,
            "the position was already consumed, and its response is no longer stored",
        ));
    }
    let gap_error = match next_position {
        Some(_) => rejection(Code::PositionGap, "an earlier position is missing"),
        None => rejection(
            Code::UnknownProducer,
            "unknown producer: resend all pending messages with a new producer id",
        ),
    };
    Err(Rejection {
        expected_position: next_position.unwrap_or(0),
        ..gap_error
    })
}

/// Consumes the item's position. A new producer may evict the least recently used one.
pub(crate) fn advance(ctx: &Context<'_>, producers: &mut Vec<Producer>, item: &SendItem) {
    let updated = Producer {
        producer_id: item.producer_id,
        next_position: item.position.saturating_add(1),
        used_ms: ctx.now(),
    };
    if let Some(entry) = producers
        .iter_mut()
        .find(|entry| entry.producer_id == item.producer_id)
    {
        *entry = updated;
        return;
    }
    let max = ctx.limits.producers_max.max(1) as usize;
    while producers.len() >= max {
        let least_recent = producers
            .iter()
            .enumerate()
            .min_by_key(|(_, producer)| (producer.used_ms, producer.producer_id));
        let index = least_recent.map_or(0, |(index, _)| index);
        producers.remove(index);
    }
    producers.push(updated);
}
