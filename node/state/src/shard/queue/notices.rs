//! Notices: entries in a user's own queue that tell its devices about changes of the account. They have no sender, so
//! no receipts are written for them.

use prost::Message as _;
use roost_proto::storage::{Device, User};
use roost_proto::v1::{
    BlockNotice, Contact, ContactNotice, DeviceNotice, Envelope, Kind, LockNotice, Notice,
    Subscription, UndeliveredNotice, notice,
};

use super::{entries, eviction};
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::storage::Error;

/// How long a notice waits for a device.
pub(crate) const TTL_MS: u64 = 30 * DAY_MS;

/// What a notice says of a device.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceChange {
    Added,
    Removed,
    /// The device was removed because it was not connected for a long time.
    WasIdle,
}

/// Tells the user's present devices about a change of the devices. The caller stores `user`.
pub(crate) fn notify_device_change(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    device: &Device,
    change: DeviceChange,
) -> Result<(), Error> {
    let details = DeviceNotice {
        device: device.device,
        name: device.name.clone(),
        was_idle: change == DeviceChange::WasIdle,
    };
    let notice = match change {
        DeviceChange::Added => notice::Notice::DeviceAdded(details),
        DeviceChange::Removed | DeviceChange::WasIdle => notice::Notice::DeviceRemoved(details),
    };
    append(ctx, name, user, notice)
}

/// Tells the user's devices about a change of the contact list. The caller stores `user`.
pub(crate) fn notify_contact_change(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    contact: Contact,
    action: Subscription,
) -> Result<(), Error> {
    let notice = notice::Notice::ContactChanged(ContactNotice {
        contact: Some(contact),
        action: action.into(),
    });
    append(ctx, name, user, notice)
}

/// Tells the user's devices that another user is blocked, or no longer. The caller stores `user`.
pub(crate) fn notify_block_change(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    peer: &str,
    blocked: bool,
) -> Result<(), Error> {
    let notice = notice::Notice::BlockChanged(BlockNotice {
        user: peer.to_owned(),
        blocked,
    });
    append(ctx, name, user, notice)
}

/// Tells the user's devices that one of them, or an administrator, has changed the registration lock. The caller stores `user`.
pub(crate) fn notify_lock_change(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    by_device: u32,
    is_set: bool,
) -> Result<(), Error> {
    let mut devices = user.devices.iter();
    let by = devices.find(|device| device.device == by_device);
    let notice = notice::Notice::LockChanged(LockNotice {
        device: by_device,
        name: by.map_or_else(String::new, |device| device.name.clone()),
        is_set,
    });
    append(ctx, name, user, notice)
}

/// Tells a user that a member of a group does not get a message. False if the user does not exist.
pub(crate) fn notify_undelivered(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    undelivered: &UndeliveredNotice,
) -> Result<bool, Error> {
    if !ctx.owns(name) {
        return Ok(false);
    }
    let Some(mut user) = ctx.account(name)? else {
        return Ok(false);
    };
    let notice = notice::Notice::Undelivered(undelivered.clone());
    append(ctx, name, &mut user, notice)?;
    ctx.txn.put_user(name, user);
    Ok(true)
}

/// A notice as an entry of a queue.
pub(crate) fn envelope(ctx: &ApplyContext<'_, '_>, notice: notice::Notice) -> Envelope {
    let notice = Notice {
        notice: Some(notice),
    };
    Envelope {
        kind: Kind::Notice.into(),
        body: notice.encode_to_vec().into(),
        sent_at_ms: ctx.client_now(),
        ..Envelope::default()
    }
}

/// The notice is dropped if the queue has no room for it, and if the user has no device.
fn append(
    ctx: &mut ApplyContext<'_, '_>,
    name: &str,
    user: &mut User,
    notice: notice::Notice,
) -> Result<(), Error> {
    let is_by_others = matches!(
        notice,
        notice::Notice::ContactChanged(_) | notice::Notice::Undelivered(_)
    );
    let peer = match &notice {
        notice::Notice::ContactChanged(change) if change.action() != Subscription::Unspecified => {
            change
                .contact
                .as_ref()
                .map(|peer| ctx.user_hash(&peer.user))
        }
        _ => None,
    };
    let envelope = envelope(ctx, notice);
    let bytes = entries::entry_bytes(&envelope);
    let holder = peer.filter(|_| !eviction::is_uncontended(ctx, user, bytes));
    let has_capacity = if is_by_others {
        eviction::is_half_free(ctx, user, bytes)
    } else {
        eviction::has_capacity(ctx, user, bytes)
    };
    if !user.devices.is_empty() && has_capacity {
        entries::append(ctx, name, user, envelope, TTL_MS, holder)?;
    }
    Ok(())
}
