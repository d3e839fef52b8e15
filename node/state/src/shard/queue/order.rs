//! The order of messages. See "The order of a chat" in `docs/reference/protocol.md`.
//!
//! The two directions of a direct chat are accepted by different shards, whose clocks may differ.
//! An order is therefore a hybrid logical clock (Kulkarni et al., "Logical Physical Clocks"): the
//! message's ref, unless that would put it before something that its sender had already seen or
//! sent. It depends only on the ref and on the sender's own input, so it reveals nothing more
//! (C16).

use roost_proto::storage::{GroupRow, SendItem, Sender};

use crate::{rows, time};

/// Returns the order of a sender's next message, or 0 if that is the seq of its ref.
pub(crate) fn assign(sender: &mut Sender, item: &SendItem, ref_seq: u64) -> u64 {
    let first = match item.after_order {
        0 => time::first_ref(item.sent_at_ms),
        after => after.saturating_add(1),
    };
    let next = first.max(ref_seq).max(sender.last_order.saturating_add(1));
    let order = match item.original_order {
        0 => next,
        original => original.min(next),
    };
    // Refs increase, so the next one is above any order up to this ref.
    let last = sender.last_order.max(order);
    sender.last_order = if last > ref_seq { last } else { 0 };
    if order == ref_seq { 0 } else { order }
}

/// Returns the order of a group's next message, or 0 if that is its seq. A resent message keeps its
/// place among the seqs that a restore has skipped, which are below those of all new messages.
pub(crate) fn in_group(group: &GroupRow, item: &SendItem) -> u64 {
    let gaps = group.lost_seqs.iter().filter(|it| rows::is_restore_gap(it));
    match gaps.rev().take(item.restore_count as usize).last() {
        Some(gap) if (1..group.next_seq).contains(&item.original_order) => {
            item.original_order.max(gap.first)
        }
        Some(_) | None => 0,
    }
}
