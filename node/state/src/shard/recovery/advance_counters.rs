//! Advances all externally visible counters before a shard resumes from an older state.
//!
//! A recovered or restored shard may be missing its most recent commands, but devices, senders and
//! other shards still hold the numbers that those commands assigned. If a number were reused, a
//! device would mistake a new message for one that it already has, the sender would see that
//! message as delivered, and another shard would drop a new row as a duplicate. Every counter
//! therefore skips ahead by a large distance, called a [`Leap`]. Queues keep their incarnation, so
//! cursors, receipts and edits of surviving messages stay valid.
//!
//! A backup can be restored more than once. Each restore skips a random distance, so its numbers
//! differ from those of other restores but are not necessarily higher. [`seq_gaps::is_foreign`]
//! detects numbers that come from another restore.
//!
//! | number | held by | after a recovery |
//! |---|---|---|
//! | `User.next_seq`: seqs in a queue or group | device cursors; senders; queues with messages of the group | advances. The gap is recorded in `User.lost_seqs`: devices skip it, and every later watermark lists it, so that senders treat those messages as expired |
//! | `User.next_revision`: receipts | devices | advances. Devices are notified that receipts up to `User.lost_revision` are missing, and query the status of their messages |
//! | `User.next_device` | devices; dedup entries and producers in all shards | advances |
//! | `User.incarnation`, and the initial numbers of accounts and groups | as above | accounts and groups created later start higher (`AppliedState.skipped_seq_count`) |
//! | `GroupRow.next_member` | the members' shards | advances. It forms the high bits of a member's number; the low bits are a slot in the sets of [`group_receipts`](crate::shard::groups::group_receipts) |
//! | `OutboxHead.next_number` | `InboundMark` of the destination | advances for every destination |
//! | `AppliedState.next_job` | workers that send SMS and push notifications | advances |
//! | producer positions | clients, which choose them | unchanged. A client that is ahead starts over with a new producer id |
//! | `InboundMark`, `Membership`, `MemberRow.added_at_seq`, `Envelope.message_ref` and `Envelope.member` | other shards, which assigned them | unchanged |
//! | `ItemRow.number`, `DedupSegment.segment`, `AppliedState.sweep` | only this shard | unchanged |
//! | ids of messages, files, groups and requests | clients, which generate them | unchanged |
//!
//! Raft terms, which appear in session epochs, are advanced in `raft`. The meta shard renumbers its
//! own state ([`MetaShard`](crate::meta::MetaShard)).
//!
//! Group messages, copies and receipts that other shards sent to the lost replicas are also lost
//! once the source has deleted them. A *delivered* receipt that is pending in the outbox may be
//! mistaken for an older receipt and dropped, but the next *delivered* receipt covers the same
//! messages. State that spans two shards is reconciled afterward ([`reconcile`]).

use roost_base::ids::ShardId;
use roost_proto::storage::{AppliedState, GroupRow, OutboxHead, User};

use super::seq_gaps::Leap;
use super::{reconcile, seq_gaps};
use crate::shard::accounts::settings::ABANDONED_MS;
use crate::shard::engine::txn::Txn;
use crate::shard::engine::uptime;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// Maximum number of users that one step renumbers.
const STEP_USERS_MAX: usize = 4096;

/// Renumbers the next batch of users, starting after `after`. The first call also advances the
/// shard-wide counters. Returns the last user in the batch, or `None` when done.
pub(crate) fn renumber_batch(
    txn: &mut Txn<'_>,
    shards: u32,
    leap: Leap,
    after: Option<&str>,
) -> Result<Option<String>, Error> {
    let prefix = txn.prefix();
    if after.is_none() {
        renumber_shard(txn, shards, leap)?;
    }
    let applied: AppliedState = txn.hot(&Key::AppliedState(prefix))?.unwrap_or_default();
    let rows = txn.scan(keys::users(prefix, after)).take(STEP_USERS_MAX);
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let is_full_batch = rows.len() == STEP_USERS_MAX;
    let mut last = None;
    for (key, row) in rows {
        let Key::User(_, user_id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let mut user: User = value::decode("user", &key, row)?;
        seq_gaps::apply_leap(&mut user, leap);
        // An abandoned account stays so, or the number's next owner would inherit it.
        uptime::restart(&applied, &mut user, ABANDONED_MS);
        txn.put_user(user_id, user);
        let group_key = Key::Group(prefix, user_id);
        if let Some(mut row) = txn.row::<GroupRow>(&group_key)? {
            row.next_member += leap.distance;
            txn.put_row(&group_key, &row);
        }
        last = Some(user_id.to_owned());
    }
    Ok(last.filter(|_| is_full_batch))
}

/// Advances the shard-wide counters.
fn renumber_shard(txn: &mut Txn<'_>, shards: u32, leap: Leap) -> Result<(), Error> {
    let prefix = txn.prefix();
    let distance = leap.distance;
    let key = Key::AppliedState(prefix);
    let mut applied: AppliedState = txn.hot(&key)?.unwrap_or_default();
    applied.skipped_seq_count += distance;
    applied.skipped_device_count = applied
        .skipped_device_count
        .saturating_add(leap.device_distance());
    applied.next_job += distance;
    applied.trim_pause = None;
    reconcile::start_after_leap(txn, &mut applied, leap);
    let shards = if applied.shards > 0 {
        applied.shards
    } else {
        shards
    };
    txn.put_hot(&key, applied);
    let outboxes = (0..shards).map(ShardId);
    for outbox in outboxes.flat_map(|shard| [shard.receipt_outbox(), shard.copy_outbox()]) {
        let key = Key::OutboxHead(prefix, outbox);
        let mut head: OutboxHead = txn.hot(&key)?.unwrap_or_default();
        head.next_number = head.next_number.max(1) + distance;
        if head.rows == 0 {
            head.trimmed_number = head.next_number - 1;
        }
        txn.put_hot(&key, head);
    }
    Ok(())
}
