//! Topics and items that a user publishes for other users' devices, such as the public keys of
//! their own devices (XEP-0163).
//!
//! The shard only stores the payloads. Access control is enforced on read.

use roost_base::ids::UserRef;
use roost_proto::storage::{
    Access, AccountSettings, ItemRow, Publish, Retract, TopicOptions, TopicRow,
};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::shard::engine::context::{Context, subtract};
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::storage::Error;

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
pub(crate) fn publish(ctx: &mut Context<'_>, publish: &Publish) -> Handled {
    let Publish {
        topic,
        item,
        payload,
        ..
    } = publish;
    let user = ctx
        .authorize_device(UserRef::new(&publish.user), publish.by_device)?
        .id;
    let mut account = ctx.settings(user)?;
    let mut row = ctx.txn.modify_or_default(rows::Topic, (user, topic))?;
    if !row.existed() && account.topics >= TOPICS_MAX {
        return reject(
            Code::QueueFull,
            "the account has too many topics: delete one first",
        );
    }
    let old_item = ctx.txn.get(rows::Item, (user, topic, item))?;
    if !item.is_empty() && old_item.as_ref().is_none_or(|old| old.payload != *payload) {
        let new_item = ItemRow {
            payload: payload.clone(),
            number: row.next_number,
        };
        let old_bytes = old_item.as_ref().map_or(0, |old| item_bytes(item, old));
        let bytes = subtract(account.published_bytes, old_bytes) + item_bytes(item, &new_item);
        if bytes > BYTES_MAX {
            let reason = "the account's published items exceed its quota: delete some first";
            return reject(Code::QueueFull, reason);
        }
        account.published_bytes = bytes;
        row.items += u32::from(old_item.is_none());
        row.next_number += 1;
        ctx.txn.put(rows::Item, (user, topic, item), new_item);
    }
    account.topics += u32::from(!row.existed());
    let options = publish.options.or(row.options).unwrap_or(TOPIC_DEFAULT);
    row.options = Some(options);
    let items_max = options.items_max.clamp(1, ITEMS_MAX);
    if row.items > items_max {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, items_max)?;
    }
    Ok(done())
}

/// Deletes an item or an entire topic.
pub(crate) fn retract(ctx: &mut Context<'_>, retract: &Retract) -> Handled {
    ctx.authorize_device(UserRef::new(&retract.user), retract.by_device)?;
    delete(
        ctx,
        UserRef::new(&retract.user),
        &retract.topic,
        &retract.item,
    )?;
    Ok(done())
}

fn delete(ctx: &Context<'_>, user: UserRef<'_>, topic: &str, item: &str) -> Result<(), Error> {
    let Some(mut row) = ctx.txn.modify(rows::Topic, (user, topic))? else {
        return Ok(());
    };
    let mut account = ctx.settings(user)?;
    if item.is_empty() {
        evict_oldest(ctx, (user, topic), &mut row, &mut account, 0)?;
        account.topics -= 1;
        row.delete();
    } else if let Some(old_item) = ctx.txn.modify(rows::Item, (user, topic, item))? {
        row.items -= 1;
        account.published_bytes = subtract(account.published_bytes, item_bytes(item, &old_item));
        old_item.delete();
    }
    Ok(())
}

/// Deletes the notes of a removed device.
pub(crate) fn remove_device(
    ctx: &mut Context<'_>,
    user: UserRef<'_>,
    device: u32,
) -> Result<(), Error> {
    for topic in [PENDING_RECEIPTS_TOPIC, MESSAGE_IDS_TOPIC] {
        delete(ctx, user, topic, &device.to_string())?;
    }
    Ok(())
}

/// Deletes the oldest items until `keep_count` remain.
fn evict_oldest(
    ctx: &Context<'_>,
    (user, topic): (UserRef<'_>, &str),
    row: &mut TopicRow,
    account: &mut AccountSettings,
    keep_count: u32,
) -> Result<(), Error> {
    let mut items = Vec::new();
    for result in ctx.txn.scan(rows::Item, (user, topic)) {
        let ((_, _, id), item) = result?;
        items.push((item.number, item_bytes(&id, &item), id));
    }
    items.sort_unstable_by_key(|(number, ..)| *number);
    let excess = items.len().saturating_sub(keep_count as usize);
    for (_, bytes, id) in items.into_iter().take(excess) {
        account.published_bytes = subtract(account.published_bytes, bytes);
        row.items -= 1;
        ctx.txn.delete(rows::Item, (user, topic, &id));
    }
    Ok(())
}

pub(crate) fn item_bytes(id: &str, item: &ItemRow) -> u64 {
    (id.len() + item.payload.len()) as u64
}
