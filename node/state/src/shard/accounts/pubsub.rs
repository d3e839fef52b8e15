//! What a user publishes for the devices of others, such as the public keys of the own devices: topics with items (XEP-0163).
//!
//! The shard only keeps the texts. Who may read them is decided when they are read.

use roost_proto::storage::{
    Access, AccountRow, ItemRow, Outcome, Publish, Retract, TopicOptions, TopicRow,
};
use roost_proto::v1::Code;

use super::settings;
use crate::shard::engine::apply_context::{ApplyContext, subtract};
use crate::shard::engine::rejection::{done, rejected};
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// The topic in which devices keep notes for themselves, under their numbers.
pub const DEVICE_NOTES: &str = "roost:notes";

/// A second topic of such notes: the ids and places of the newest messages of XMPP apps. They change at other times.
pub const DEVICE_NAMES: &str = "roost:names";

/// Topics of one user. The older form of OMEMO needs one for each device that ever was.
const TOPICS_MAX: u32 = 256;

/// Items of one topic.
pub const ITEMS_MAX: u32 = 1024;

/// Bytes of all items of a user, with their names.
const BYTES_MAX: u64 = 1 << 20;

/// The options of a topic that was created without any (XEP-0163, section 3).
pub const TOPIC_DEFAULT: TopicOptions = TopicOptions {
    access: Access::Contacts as i32,
    items_max: 1,
    is_quiet: false,
};

/// The options of a topic for the user's own devices alone.
pub const TOPIC_PRIVATE: TopicOptions = TopicOptions {
    access: Access::Owner as i32,
    items_max: ITEMS_MAX,
    is_quiet: true,
};

/// Publishes an item, or replaces it, and sets the options of its topic. Publishing the same again changes nothing.
pub(crate) fn publish(ctx: &mut ApplyContext<'_, '_>, publish: &Publish) -> Result<Outcome, Error> {
    let Publish {
        user, topic, item, ..
    } = publish;
    if let Err(rejection) = settings::authorize_device(ctx, user, publish.by_device)? {
        return Ok(rejection);
    }
    let home = ctx.home();
    let mut account = settings::load(ctx, user)?;
    let existing: Option<TopicRow> = ctx.txn.row(&Key::Topic(home, user, topic))?;
    account.topics += u32::from(existing.is_none());
    if account.topics > TOPICS_MAX {
        let reason = "the account has too many topics: delete one first";
        return Ok(rejected(Code::QueueFull, reason));
    }
    let mut row = existing.unwrap_or_default();
    let options = publish.options.or(row.options).unwrap_or(TOPIC_DEFAULT);
    row.options = Some(options);
    let old: Option<ItemRow> = ctx.txn.row(&Key::Item(home, user, topic, item))?;
    let is_new = old
        .as_ref()
        .is_none_or(|old| old.payload != publish.payload);
    if !item.is_empty() && is_new {
        match old {
            Some(old) => {
                account.published_bytes = subtract(account.published_bytes, item_bytes(item, &old))
            }
            None => row.items += 1,
        }
        let new = ItemRow {
            payload: publish.payload.clone(),
            number: row.next_number,
        };
        row.next_number += 1;
        account.published_bytes += item_bytes(item, &new);
        if account.published_bytes > BYTES_MAX {
            let reason = "the account has published too much: delete something first";
            return Ok(rejected(Code::QueueFull, reason));
        }
        ctx.txn.put_row(&Key::Item(home, user, topic, item), &new);
    }
    let items_max = options.items_max.clamp(1, ITEMS_MAX);
    if row.items > items_max {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, items_max)?;
    }
    ctx.txn.put_row(&Key::Topic(home, user, topic), &row);
    settings::put(ctx, user, &account);
    Ok(done(false))
}

/// Deletes an item or a whole topic.
pub(crate) fn retract(ctx: &mut ApplyContext<'_, '_>, retract: &Retract) -> Result<Outcome, Error> {
    if let Err(rejection) = settings::authorize_device(ctx, &retract.user, retract.by_device)? {
        return Ok(rejection);
    }
    delete(ctx, retract)?;
    Ok(done(false))
}

fn delete(ctx: &mut ApplyContext<'_, '_>, retract: &Retract) -> Result<(), Error> {
    let Retract {
        user, topic, item, ..
    } = retract;
    let topic_key = Key::Topic(ctx.home(), user, topic);
    let Some(mut row) = ctx.txn.row::<TopicRow>(&topic_key)? else {
        return Ok(());
    };
    let mut account = settings::load(ctx, user)?;
    if item.is_empty() {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, 0)?;
        account.topics -= 1;
        ctx.txn.delete_row(&topic_key);
    } else {
        let key = Key::Item(ctx.home(), user, topic, item);
        let Some(old) = ctx.txn.row::<ItemRow>(&key)? else {
            return Ok(());
        };
        row.items -= 1;
        account.published_bytes = subtract(account.published_bytes, item_bytes(item, &old));
        ctx.txn.delete_row(&key);
        ctx.txn.put_row(&topic_key, &row);
    }
    settings::put(ctx, user, &account);
    Ok(())
}

/// Deletes the notes of a device that was removed.
pub(crate) fn remove_device(
    ctx: &mut ApplyContext<'_, '_>,
    user: &str,
    device: u32,
) -> Result<(), Error> {
    for topic in [DEVICE_NOTES, DEVICE_NAMES] {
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

/// Deletes the oldest items until so many are left.
fn evict_oldest(
    ctx: &mut ApplyContext<'_, '_>,
    (user, topic): (&str, &str),
    row: &mut TopicRow,
    account: &mut AccountRow,
    keep: u32,
) -> Result<(), Error> {
    let mut items = Vec::new();
    for result in ctx.txn.scan(keys::items_of(ctx.home(), user, topic)) {
        let (key, value) = result?;
        let Key::Item(_, _, _, id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let item: ItemRow = value::decode("published item", &key, value)?;
        items.push((item.number, item_bytes(id, &item), key.clone()));
    }
    items.sort_unstable_by_key(|(number, ..)| *number);
    let excess = items.len().saturating_sub(keep as usize);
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
