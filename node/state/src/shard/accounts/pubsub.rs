//! What a user publishes for the devices of others, such as the public keys of the own devices: topics with items (XEP-0163).
//!
//! The shard only keeps the texts. Who may read them is decided when they are read.

use roost_proto::storage::{
    Access, AccountRow, ItemRow, Outcome, Publish, Retract, TopicOptions, TopicRow,
};
use roost_proto::v1::Code;

use super::settings;
use crate::shard::engine::apply_context::{Step, less};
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
pub(crate) fn publish(step: &mut Step<'_, '_>, publish: &Publish) -> Result<Outcome, Error> {
    let Publish {
        user, topic, item, ..
    } = publish;
    if let Err(rejected) = settings::member(step, user, publish.by_device)? {
        return Ok(rejected);
    }
    let home = step.home();
    let mut account = settings::row(step, user)?;
    let known: Option<TopicRow> = step.txn.row(&Key::Topic(home, user, topic))?;
    account.topics += u32::from(known.is_none());
    if account.topics > TOPICS_MAX {
        let why = "the account has too many topics: delete one first";
        return Ok(rejected(Code::QueueFull, why));
    }
    let mut row = known.unwrap_or_default();
    let options = publish.options.or(row.options).unwrap_or(TOPIC_DEFAULT);
    row.options = Some(options);
    let old: Option<ItemRow> = step.txn.row(&Key::Item(home, user, topic, item))?;
    let is_new = old
        .as_ref()
        .is_none_or(|old| old.payload != publish.payload);
    if !item.is_empty() && is_new {
        match old {
            Some(old) => account.published_bytes = less(account.published_bytes, size(item, &old)),
            None => row.items += 1,
        }
        let new = ItemRow {
            payload: publish.payload.clone(),
            number: row.next_number,
        };
        row.next_number += 1;
        account.published_bytes += size(item, &new);
        if account.published_bytes > BYTES_MAX {
            let why = "the account has published too much: delete something first";
            return Ok(rejected(Code::QueueFull, why));
        }
        step.txn.put_row(&Key::Item(home, user, topic, item), &new);
    }
    let items_max = options.items_max.clamp(1, ITEMS_MAX);
    if row.items > items_max {
        drop_oldest(step, (user, topic), &mut row, &mut account, items_max)?;
    }
    step.txn.put_row(&Key::Topic(home, user, topic), &row);
    settings::put(step, user, &account);
    Ok(done(false))
}

/// Deletes an item or a whole topic.
pub(crate) fn retract(step: &mut Step<'_, '_>, retract: &Retract) -> Result<Outcome, Error> {
    if let Err(rejected) = settings::member(step, &retract.user, retract.by_device)? {
        return Ok(rejected);
    }
    delete(step, retract)?;
    Ok(done(false))
}

fn delete(step: &mut Step<'_, '_>, retract: &Retract) -> Result<(), Error> {
    let Retract {
        user, topic, item, ..
    } = retract;
    let topic_key = Key::Topic(step.home(), user, topic);
    let Some(mut row) = step.txn.row::<TopicRow>(&topic_key)? else {
        return Ok(());
    };
    let mut account = settings::row(step, user)?;
    if item.is_empty() {
        drop_oldest(step, (user, topic), &mut row, &mut account, 0)?;
        account.topics -= 1;
        step.txn.delete_row(&topic_key);
    } else {
        let key = Key::Item(step.home(), user, topic, item);
        let Some(old) = step.txn.row::<ItemRow>(&key)? else {
            return Ok(());
        };
        row.items -= 1;
        account.published_bytes = less(account.published_bytes, size(item, &old));
        step.txn.delete_row(&key);
        step.txn.put_row(&topic_key, &row);
    }
    settings::put(step, user, &account);
    Ok(())
}

/// Deletes the notes of a device that was removed.
pub(crate) fn forget_device(step: &mut Step<'_, '_>, user: &str, device: u32) -> Result<(), Error> {
    for topic in [DEVICE_NOTES, DEVICE_NAMES] {
        let note = Retract {
            user: user.to_owned(),
            topic: topic.to_owned(),
            item: device.to_string(),
            ..Retract::default()
        };
        delete(step, &note)?;
    }
    Ok(())
}

/// Deletes the oldest items until so many are left.
fn drop_oldest(
    step: &mut Step<'_, '_>,
    (user, topic): (&str, &str),
    row: &mut TopicRow,
    account: &mut AccountRow,
    left: u32,
) -> Result<(), Error> {
    let mut items = Vec::new();
    for found in step.txn.scan(keys::items_of(step.home(), user, topic)) {
        let (key, value) = found?;
        let Key::Item(_, _, _, id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        let item: ItemRow = value::decode("published item", &key, value)?;
        items.push((item.number, size(id, &item), key.clone()));
    }
    items.sort_unstable_by_key(|(number, ..)| *number);
    let surplus = items.len().saturating_sub(left as usize);
    for (_, bytes, key) in items.into_iter().take(surplus) {
        account.published_bytes = less(account.published_bytes, bytes);
        row.items -= 1;
        step.txn.delete(key);
    }
    Ok(())
}

pub(crate) fn size(id: &str, item: &ItemRow) -> u64 {
    (id.len() + item.payload.len()) as u64
}
