//! The chains of a sender device to a recipient. Messages are accepted in order: only a chain's next position is taken.

use roost_proto::storage::{Producer, SendItem};
use roost_proto::v1::{Code, Error as Rejection};

use crate::shard::engine::apply_context::Step;
use crate::shard::engine::rejection::rejection;

/// The position that the item's chain expects next. `None` for an unknown chain.
pub(crate) fn expected(chains: &[Producer], item: &SendItem) -> Option<u64> {
    let known = chains
        .iter()
        .find(|known| known.producer_id == item.producer_id);
    known.map(|chain| chain.next_position)
}

/// Rejects an item that is not at its chain's next position.
pub(crate) fn check(chains: &[Producer], item: &SendItem) -> Result<(), Rejection> {
    let known = expected(chains, item);
    let expected = known.unwrap_or(1);
    if item.position == expected {
        return Ok(());
    }
    if item.position < expected {
        return Err(rejection(
            Code::PositionTaken,
            "the position was answered, and the answer is no longer kept",
        ));
    }
    let gap = match known {
        Some(_) => rejection(Code::PositionGap, "an earlier position is missing"),
        None => rejection(
            Code::UnknownProducer,
            "the chain is unknown: send all unanswered messages again in a new chain",
        ),
    };
    Err(Rejection {
        expected_position: known.unwrap_or(0),
        ..gap
    })
}

/// Takes the item's position. A new chain may replace the one that was unused for the longest time.
pub(crate) fn advance(step: &Step<'_, '_>, chains: &mut Vec<Producer>, item: &SendItem) {
    let moved = Producer {
        producer_id: item.producer_id,
        next_position: item.position.saturating_add(1),
        used_ms: step.now(),
    };
    if let Some(known) = chains
        .iter_mut()
        .find(|known| known.producer_id == item.producer_id)
    {
        *known = moved;
        return;
    }
    let max = step.limits.producers_max.max(1) as usize;
    while chains.len() >= max {
        let idle = chains
            .iter()
            .enumerate()
            .min_by_key(|(_, c)| (c.used_ms, c.producer_id));
        let at = idle.map_or(0, |(at, _)| at);
        chains.remove(at);
    }
    chains.push(moved);
}

/// Removes chains that were unused for a whole window. False if there was nothing to remove.
pub(crate) fn prune(step: &Step<'_, '_>, chains: &mut Vec<Producer>) -> bool {
    let (now, window) = (step.now(), step.limits.dedup_window_ms);
    let before = chains.len();
    chains.retain(|chain| chain.used_ms.saturating_add(window) >= now);
    before != chains.len()
}
