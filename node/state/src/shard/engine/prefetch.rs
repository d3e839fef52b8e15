//! Prefetches the rows that a batch will need before its commands are applied. This is purely an
//! optimization and does not affect the result.

use roost_base::auth::ClusterSecret;
use roost_base::ids::{UserRef, validate_message_id};
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{Ack, Batch, Inbound, Send, Sender, User};

use super::apply_context::ApplyContext;
use crate::shard::queue::dedup::PairId;
use crate::storage::keys::{Key, StatePrefix};
use crate::storage::{Error, POINT_LOOKUPS_MAX};

/// Maximum size of a queue whose entries are prefetched, in bytes. Entries are read together with
/// their bodies.
const QUEUE_BYTES_MAX: u64 = 16 * 1024;
/// Maximum number of bytes prefetched from all queues combined.
const TOTAL_BYTES_MAX: u64 = 2 * 1024 * 1024;
/// Maximum number of dedup segments per conversation from which ids are prefetched, starting with
/// the newest.
const SEGMENTS_MAX: usize = 8;

/// Fetches the rows that the commands refer to, and then the rows that those rows refer to.
pub(crate) fn fetch(ctx: &mut ApplyContext<'_, '_>, batch: &Batch) -> Result<(), Error> {
    let prefix = ctx.prefix();
    ctx.txn.clear_prefetched();
    let commands = batch.commands.iter().filter_map(|c| c.command.as_ref());
    let secret = ctx.secret;
    let pair_of = |command: &Kind| match command {
        Kind::Send(send) => pair_id(secret, send),
        _ => None,
    };
    let commands: Vec<_> = commands
        .map(|command| (command, pair_of(command)))
        .collect();
    let mut keys = Vec::with_capacity(2 * commands.len());
    for (command, pair) in &commands {
        match command {
            Kind::Send(send) => {
                let pair = pair.iter();
                keys.extend(pair.flat_map(|pair| {
                    [
                        Key::User(prefix, UserRef::new(&send.to)),
                        pair.key(prefix),
                        pair.usage_key(prefix),
                    ]
                }));
            }
            Kind::Ack(ack) => keys.extend(user_key(prefix, UserRef::new(&ack.user))),
            Kind::Inbound(inbound) => collect_inbound_keys(ctx, inbound, &mut keys),
            _ => {}
        }
    }
    ctx.txn.prefetch(keys.drain(..))?;
    let mut budget = TOTAL_BYTES_MAX;
    for (command, pair) in &commands {
        match command {
            Kind::Send(send) => collect_dedup_keys(ctx, send, *pair, &mut keys)?,
            Kind::Ack(ack) => collect_entry_keys(ctx, ack, &mut budget, &mut keys)?,
            _ => {}
        }
    }
    ctx.txn.prefetch(keys.into_iter())
}

/// Returns the key of a user's row, or `None` for a malformed user id, which cannot have any rows
/// and must not become part of a key.
fn user_key(prefix: StatePrefix, user_id: UserRef<'_>) -> Option<Key<'_>> {
    user_id.is_valid().then_some(Key::User(prefix, user_id))
}

fn pair_id(secret: &ClusterSecret, send: &Send) -> Option<PairId> {
    let to = UserRef::new(&send.to);
    let from = UserRef::new(&send.from);
    let are_valid = from.is_valid() && to.is_valid();
    are_valid.then(|| PairId::new(secret, to, from, send.device))
}

/// Collects the keys of the users that receive receipts, copies or group messages.
fn collect_inbound_keys<'k>(
    ctx: &ApplyContext<'_, '_>,
    inbound: &'k Inbound,
    keys: &mut Vec<Key<'k>>,
) {
    let prefix = ctx.prefix();
    for item in inbound.items.iter().filter_map(|row| row.item.as_ref()) {
        keys.extend(user_key(prefix, UserRef::new(&item.to)));
        if let Some(Content::GroupMessage(message)) = &item.content {
            let envelope = message.envelope.as_ref();
            let group = UserRef::new(envelope.map_or("", |envelope| &envelope.group));
            let user_ids = message.to.iter().map(|member| UserRef::new(&member.user));
            let user_ids = user_ids.filter(|user_id| user_id.is_valid() && group.is_valid());
            keys.extend(user_ids.flat_map(|user_id| {
                [
                    Key::User(prefix, user_id),
                    Key::Membership(prefix, user_id, group),
                ]
            }));
        }
    }
}

/// Collects the dedup keys of the message ids, one per segment in which the conversation has ids.
fn collect_dedup_keys<'k>(
    ctx: &mut ApplyContext<'_, '_>,
    send: &'k Send,
    pair: Option<PairId>,
    keys: &mut Vec<Key<'k>>,
) -> Result<(), Error> {
    let prefix = ctx.prefix();
    let Some(pair) = pair else {
        return Ok(());
    };
    let sender: Option<&Sender> = ctx.txn.hot_ref(&pair.key(prefix))?;
    let segments = sender.into_iter().flat_map(|sender| &sender.segments);
    for &segment in segments.rev().take(SEGMENTS_MAX) {
        let ids = send.items.iter().map(|item| &item.id);
        let ids = ids.filter(|id| validate_message_id(id).is_ok());
        keys.extend(ids.map(|id| pair.id_key(prefix, segment, id)));
    }
    Ok(())
}

/// Collects the keys of the entries that an ack may delete.
fn collect_entry_keys<'k>(
    ctx: &mut ApplyContext<'_, '_>,
    ack: &'k Ack,
    budget: &mut u64,
    keys: &mut Vec<Key<'k>>,
) -> Result<(), Error> {
    let user_id = UserRef::new(&ack.user);
    let prefix = ctx.prefix();
    let Some(key) = user_key(prefix, user_id) else {
        return Ok(());
    };
    let Some(user): Option<&User> = ctx.txn.hot_ref(&key)? else {
        return Ok(());
    };
    let Some(device) = user.devices.iter().find(|d| d.device == ack.device) else {
        return Ok(());
    };
    let acked_seq = ack.cursor.map_or(0, |cursor| cursor.seq);
    let first = device.cursor_seq.max(user.trimmed_seq) + 1;
    let seqs = first..acked_seq.min(user.next_seq).saturating_add(1);
    let count = seqs.end.saturating_sub(seqs.start);
    if user.bytes <= QUEUE_BYTES_MAX.min(*budget) && count <= POINT_LOOKUPS_MAX {
        *budget -= user.bytes;
        keys.extend(seqs.map(|seq| Key::Entry(prefix, user_id, seq)));
    }
    Ok(())
}
