//! Advances all numbers that others remember, before a shard continues from an older state.
//!
//! A recovered or restored shard may lack its last commands. Devices, senders and other shards
//! remember numbers that these commands assigned. If one were assigned again, a device would take a
//! new message for one that it has, its sender would be told that it is delivered, and another
//! shard would drop a new row. So each number advances by a [`Leap`]. Queues keep their
//! incarnation: cursors, ticks and edits of what is left stay valid.
//!
//! One backup can be restored several times. Each restore leaps by a random distance, so its
//! numbers differ from those of the others, but may be lower. [`seq_gaps::is_foreign`] recognizes them.
//!
//! | number | who remembers it | after a recovery |
//! |---|---|---|
//! | `User.next_seq`: places in a queue or group | cursors of devices; senders; queues with messages of the group | continues ahead. The gap stands in `User.lost`: devices skip it, and each later watermark names it, so that senders take the messages there for expired |
//! | `User.next_revision`: receipts | devices | continues ahead. Devices are told that receipts up to `User.lost_revision` are missing, and ask for the status of their messages |
//! | `User.next_device` | devices; ids and chains of messages, in all shards | continues ahead |
//! | `User.incarnation`, and the first numbers of accounts and groups | as above | those that are created later begin ahead (`Applied.skipped_numbers`) |
//! | `GroupRow.next_member` | the shards of members | continues ahead. It is the upper part of a member's number; the lower part is a place in sets of [`group_ticks`](crate::shard::groups::group_receipts) |
//! | `OutboxHead.next_number` | `InboundMark` of the destination | continues ahead, for every destination |
//! | `Applied.next_job` | workers that send text messages and wake devices | continues ahead |
//! | positions in chains | clients, which choose them | stays. A client that is ahead begins a new chain |
//! | `InboundMark`, `Membership`, `MemberRow.since`, `Envelope.place` and `Envelope.member` of messages | other shards, which have given these numbers | stays |
//! | `ItemRow.number`, `DedupSegment.part`, `Applied.sweep` | nobody outside the shard | stays |
//! | ids of messages, files, groups and requests | clients, which draw them | stays |
//!
//! Terms of leadership, in the epochs of sessions, continue ahead in `raft`. The shard "meta" has a function of its
//! own ([`MetaShard`](crate::meta::MetaShard)).
//!
//! What other shards had sent to the lost replicas is lost, too, once it was deleted there: messages of groups, copies and receipts. A
//! *delivered* receipt that waits in the outbox may be taken for an older one and dropped; the next
//! one covers it. Facts that two shards hold are compared afterwards ([`reconcile`]).

use roost_base::types::ShardId;
use roost_proto::storage::{Applied, GroupRow, OutboxHead, User};

use super::seq_gaps::Leap;
use super::{reconcile, seq_gaps};
use crate::shard::engine::txn::Txn;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// How many users one step renumbers.
const STEP_USERS_MAX: usize = 4096;

/// Renumbers the next users after `after`, and at the start all that belongs to no user. Returns the last user; `None` at the end.
pub(crate) fn renumber_batch(
    txn: &mut Txn<'_>,
    shards: u32,
    leap: Leap,
    after: Option<&str>,
) -> Result<Option<String>, Error> {
    let home = txn.home();
    if after.is_none() {
        renumber_shard(txn, shards, leap)?;
    }
    let rows = txn.scan(keys::users(home, after)).take(STEP_USERS_MAX);
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let is_full = rows.len() == STEP_USERS_MAX;
    let mut last = None;
    for (key, row) in rows {
        let Key::User(_, name) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let mut user: User = value::decode("user", &key, row)?;
        seq_gaps::apply_leap(&mut user, leap);
        txn.put_user(name, user);
        let group = Key::Group(home, name);
        if let Some(mut row) = txn.row::<GroupRow>(&group)? {
            row.next_member += leap.distance;
            txn.put_row(&group, &row);
        }
        last = Some(name.to_owned());
    }
    Ok(last.filter(|_| is_full))
}

/// The numbers of the shard itself.
fn renumber_shard(txn: &mut Txn<'_>, shards: u32, leap: Leap) -> Result<(), Error> {
    let (home, distance) = (txn.home(), leap.distance);
    let key = Key::Applied(home);
    let mut applied: Applied = txn.hot(&key)?.unwrap_or_default();
    applied.skipped_numbers += distance;
    applied.skipped_devices = applied
        .skipped_devices
        .saturating_add(leap.device_distance());
    applied.next_job += distance;
    applied.resumed_ms = applied.time_ms;
    reconcile::start_after_leap(txn, &mut applied, leap);
    txn.put_hot(&key, applied);
    let outboxes = (0..shards).map(ShardId);
    for outbox in outboxes.flat_map(|shard| [shard, shard.copy_outbox()]) {
        let key = Key::OutboxHead(home, outbox);
        let mut head: OutboxHead = txn.hot(&key)?.unwrap_or_default();
        head.next_number = head.next_number.max(1) + distance;
        if head.rows == 0 {
            head.trimmed_number = head.next_number - 1;
        }
        txn.put_hot(&key, head);
    }
    Ok(())
}
