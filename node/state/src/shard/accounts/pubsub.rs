//! Topics and items that a user publishes for other users' devices, such as the public keys of
//! their own devices (XEP-0163).
//!
//! The shard only stores the payloads. Access control is enforced on read.

use std::ops::ControlFlow;

use roost_base::ids::UserRef;
use roost_proto::storage::{
    Access, AccountSettings, ItemRow, Outcome, Publish, Retract, TopicOptions, TopicRow,
};
use roost_proto::v1::Code;

use super::settings;
use crate::shard::engine::apply_context::{ApplyContext, subtract};
use crate::shard::engine::rejection::{done, rejected};
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// Topic where devices store their pending XMPP receipts as private notes, keyed by device number.
pub const PENDING_RECEIPTS_TOPIC: &str = "roost:notes";

/// A second topic of private device notes, which holds the ids and message refs of the latest
/// messages of XMPP clients. It is separate from `PENDING_RECEIPTS_TOPIC` because it changes at
/// different times.
pub const MESSAGE_IDS_TOPIC: &str = "roost:names";

/// Maximum number of topics per user. Legacy OMEMO needs one topic for every device that the user
/// has ever had.
const TOPICS_MAX: u32 = 256;

/// Maximum number of items per topic.
pub const ITEMS_MAX: u32 = 1024;

/// Maximum total size of a user's items, including their ids, in bytes.
const BYTES_MAX: u64 = 1 << 20;

/// Default options for a topic that is created without explicit options (XEP-0163, section 3).
pub const TOPIC_DEFAULT: TopicOptions = TopicOptions {
    access: Access::Contacts as i32,
    items_max: 1,
    skips_last_item_on_connect: false,
};

/// Options for a topic that only the user's own devices can access.
pub const TOPIC_PRIVATE: TopicOptions = TopicOptions {
    access: Access::Owner as i32,
    items_max: ITEMS_MAX,
    skips_last_item_on_connect: true,
};

/// Publishes or replaces an item, and sets its topic's options. Republishing the same item is a
/// no-op.
pub(crate) fn publish(ctx: &mut ApplyContext<'_, '_>, publish: &Publish) -> Result<Outcome, Error> {
    let Publish { topic, item, .. } = publish;
    let user = UserRef::new(&publish.user);
    if let ControlFlow::Break(rejection) = settings::authorize_device(ctx, user, publish.by_device)?
    {
        return Ok(rejection);
    }
    let prefix = ctx.prefix();
    let mut account = settings::load(ctx, user)?;
    let existing_topic: Option<TopicRow> = ctx.txn.row(&Key::Topic(prefix, user, topic))?;
    account.topics += u32::from(existing_topic.is_none());
    if account.topics > TOPICS_MAX {
        let reason = "the account has too many topics: delete one first";
        return Ok(rejected(Code::QueueFull, reason));
    }
    let mut row = existing_topic.unwrap_or_default();
    let options = publish.options.or(row.options).unwrap_or(TOPIC_DEFAULT);
    row.options = Some(options);
    let old_item: Option<ItemRow> = ctx.txn.row(&Key::Item(prefix, user, topic, item))?;
    let is_new = old_item
        .as_ref()
        .is_none_or(|old_item| old_item.payload != publish.payload);
    if !item.is_empty() && is_new {
        match old_item {
            Some(old_item) => {
                account.published_bytes =
                    subtract(account.published_bytes, item_bytes(item, &old_item))
            }
            None => row.items += 1,
        }
        let new_item = ItemRow {
            payload: publish.payload.clone(),
            number: row.next_number,
        };
        row.next_number += 1;
        account.published_bytes += item_bytes(item, &new_item);
        if account.published_bytes > BYTES_MAX {
            let reason = "the account's published items exceed its quota: delete some first";
            return Ok(rejected(Code::QueueFull, reason));
        }
        ctx.txn
            .put_row(&Key::Item(prefix, user, topic, item), &new_item);
    }
    let items_max = options.items_max.clamp(1, ITEMS_MAX);
    if row.items > items_max {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, items_max)?;
    }
    ctx.txn.put_row(&Key::Topic(prefix, user, topic), &row);
    settings::put(ctx, user, &account);
    Ok(done())
}

/// Deletes an item or an entire topic.
pub(crate) fn retract(ctx: &mut ApplyContext<'_, '_>, retract: &Retract) -> Result<Outcome, Error> {
    if let ControlFlow::Break(rejection) =
        settings::authorize_device(ctx, UserRef::new(&retract.user), retract.by_device)?
    {
        return Ok(rejection);
    }
    delete(ctx, retract)?;
    Ok(done())
}

fn delete(ctx: &mut ApplyContext<'_, '_>, retract: &Retract) -> Result<(), Error> {
    let Retract { topic, item, .. } = retract;
    let user = UserRef::new(&retract.user);
    let topic_key = Key::Topic(ctx.prefix(), user, topic);
    let Some(mut row) = ctx.txn.row::<TopicRow>(&topic_key)? else {
        return Ok(());
    };
    let mut account = settings::load(ctx, user)?;
    if item.is_empty() {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, 0)?;
        account.topics -= 1;
        ctx.txn.delete_row(&topic_key);
    } else {
        let key = Key::Item(ctx.prefix(), user, topic, item);
        let Some(old_item) = ctx.txn.row::<ItemRow>(&key)? else {
            return Ok(());
        };
        row.items -= 1;
        account.published_bytes = subtract(account.published_bytes, item_bytes(item, &old_item));
        ctx.txn.delete_row(&key);
        ctx.txn.put_row(&topic_key, &row);
    }
    settings::put(ctx, user, &account);
    Ok(())
}

/// Deletes the notes of a removed device.
pub(crate) fn remove_device(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    device: u32,
) -> Result<(), Error> {
    for topic in [PENDING_RECEIPTS_TOPIC, MESSAGE_IDS_TOPIC] {
        let retract = Retract {
            user: user.to_owned(),
            topic: topic.to_owned(),
            item: device.to_string(),
            ..Retract::default()
        };
        delete(ctx, &retract)?;
    }
    Ok(())
}

/// Deletes the oldest items until `keep_count` remain.
fn evict_oldest(
    ctx: &mut ApplyContext<'_, '_>,
    (user, topic): (UserRef<'_>, &str),
    row: &mut TopicRow,
    account: &mut AccountSettings,
    keep_count: u32,
) -> Result<(), Error> {
    let mut items = Vec::new();
    for result in ctx.txn.scan(keys::items_of(ctx.prefix(), user, topic)) {
        let (key, value) = result?;
        let Key::Item(_, _, _, id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let item: ItemRow = value::decode("published item", &key, value)?;
        items.push((item.number, item_bytes(id, &item), key.clone()));
    }
    items.sort_unstable_by_key(|(number, ..)| *number);
    let excess = items.len().saturating_sub(keep_count as usize);
    for (_, bytes, key) in items.into_iter().take(excess) {
        account.published_bytes = subtract(account.published_bytes, bytes);
        row.items -= 1;
        ctx.txn.delete(key);
    }
    Ok(())
}

pub(crate) fn item_bytes(id: &str, item: &ItemRow) -> u64 {
    (id.len() + item.payload.len()) as u64
}
