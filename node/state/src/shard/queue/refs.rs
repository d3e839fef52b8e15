//! The refs of direct messages (C16).
//!
//! A ref is the shard's time, with a counter for one sender's messages within a millisecond. It
//! therefore says nothing about the recipient's other messages. A restore does not repeat it, as
//! long as the shard resumes at a later time than the lost history had reached.

use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{LastRef, User};
use roost_proto::v1::{Cursor, Range};

use super::seq_gaps;
use crate::shard::engine::context::Context;
use crate::time::{self, REFS_PER_MS};

/// Returns the ref of a sender's next message to a user.
pub(crate) fn assign(ctx: &mut Context<'_>, user: &mut User, sender: UserHash) -> Cursor {
    ctx.applied.is_resuming = false;
    let (first, sender) = (first_free(ctx, user), short_hash(sender));
    let last_refs = &mut user.queue.last_refs;
    last_refs.retain(|it| it.seq >= first || seq_gaps::contains(&ctx.applied.lost_refs, it.seq));
    let previous = last_refs
        .iter()
        .position(|it| it.sender == sender && it.seq >= first);
    let seq = previous.map_or(first, |index| last_refs.swap_remove(index).seq + 1);
    last_refs.push(LastRef { sender, seq });
    Cursor {
        incarnation: user.incarnation,
        seq,
    }
}

/// Returns the highest ref that a sender's messages to a user can have so far.
pub(crate) fn last_possible(ctx: &Context<'_>, user: &User, sender: UserHash) -> u64 {
    last_refs(user, sender).fold(first_free(ctx, user).saturating_sub(1), u64::max)
}

/// Returns a ref that is above those of all of a user's messages, and starts a millisecond.
pub(crate) fn after_all(ctx: &Context<'_>, user: &User) -> u64 {
    let refs = user.queue.last_refs.iter().map(|it| it.seq);
    (refs.fold(first_free(ctx, user), u64::max) / REFS_PER_MS + 1) * REFS_PER_MS
}

/// Returns the refs of a sender's messages to a user that recoveries may have lost.
pub(crate) fn lost(ctx: &Context<'_>, user: &User, sender: UserRef<'_>) -> Vec<Range> {
    if user.queue.lost_seqs.is_empty() {
        return Vec::new();
    }
    let sender = ctx.user_hash(sender);
    let ranges = ctx.applied.lost_refs.iter().map(|range| {
        // The range starts in the millisecond of the last messages that survived.
        let survivors = last_refs(user, sender).filter(|seq| *seq <= range.last);
        Range {
            first: survivors.map(|seq| seq + 1).fold(range.first, u64::max),
            ..*range
        }
    });
    ranges.filter(|range| range.first <= range.last).collect()
}

/// Returns the lowest ref that a message to a user can get now.
fn first_free(ctx: &Context<'_>, user: &User) -> u64 {
    let after_lost = ctx.applied.lost_refs.last().map_or(0, |it| it.last + 1);
    time::first_ref(ctx.now())
        .max(after_lost)
        .max(user.owner.first_ref)
}

fn last_refs(user: &User, sender: UserHash) -> impl Iterator<Item = u64> {
    let refs = user.queue.last_refs.iter();
    refs.filter(move |it| it.sender == short_hash(sender))
        .map(|it| it.seq)
}

/// Shortens a user's hash, for a row that lists several users.
pub(crate) fn short_hash(user: UserHash) -> u64 {
    u128::from_be_bytes(user.0) as u64
}
