//! Notices: entries in a user's own queue that inform their devices of account changes. Notices do
//! not have a sender, so they do not generate receipts.

use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::{Device, User};
use roost_proto::v1::{
    BlockNotice, Contact, ContactNotice, DeviceNotice, Envelope, Kind, LockNotice, Notice,
    Subscription, UndeliveredNotice, notice,
};

use super::{entries, eviction};
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::shard::engine::results::Disposition;
use crate::storage::Error;

/// Time to live of a notice.
pub(crate) const TTL_MS: u64 = 30 * DAY_MS;

/// The kind of device change that a notice reports.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeviceChange {
    Added,
    Removed,
    /// The device was removed after being offline for a long time.
    WasIdle,
}

/// Notifies the user's current devices that a device was added or removed. The caller stores
/// `user`.
pub(crate) fn notify_device_change(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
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
    append(ctx, user_id, user, notice)
}

/// Notifies the user's devices of a contact list change. The caller stores `user`.
pub(crate) fn notify_contact_change(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    contact: Contact,
    action: Subscription,
) -> Result<(), Error> {
    let notice = notice::Notice::ContactChanged(ContactNotice {
        contact: Some(contact),
        action: action.into(),
    });
    append(ctx, user_id, user, notice)
}

/// Notifies the user's devices that a peer was blocked or unblocked. The caller stores `user`.
pub(crate) fn notify_block_change(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    peer: UserRef<'_>,
    blocked: bool,
) -> Result<(), Error> {
    let notice = notice::Notice::BlockChanged(BlockNotice {
        user: peer.to_owned(),
        blocked,
    });
    append(ctx, user_id, user, notice)
}

/// Notifies the user's devices that a device or an administrator changed the registration lock. The
/// caller stores `user`.
pub(crate) fn notify_lock_change(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    by_device: u32,
    is_set: bool,
) -> Result<(), Error> {
    let mut devices = user.devices.iter();
    let acting_device = devices.find(|device| device.device == by_device);
    let notice = notice::Notice::LockChanged(LockNotice {
        device: by_device,
        name: acting_device.map_or_else(String::new, |device| device.name.clone()),
        is_set,
    });
    append(ctx, user_id, user, notice)
}

/// Notifies a user that a group member will not receive a message. Returns `Dropped` if the user
/// does not exist.
pub(crate) fn notify_undelivered(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    undelivered: &UndeliveredNotice,
) -> Result<Disposition, Error> {
    if !ctx.owns(user_id) {
        return Ok(Disposition::Dropped);
    }
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(Disposition::Dropped);
    };
    let notice = notice::Notice::Undelivered(undelivered.clone());
    append(ctx, user_id, &mut user, notice)?;
    ctx.txn.put_user(user_id, user);
    Ok(Disposition::Applied)
}

/// Wraps a notice in an envelope.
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

/// Appends a notice. It is dropped if it does not fit in the queue or the user has no devices.
fn append(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
    notice: notice::Notice,
) -> Result<(), Error> {
    let is_caused_by_other_user = matches!(
        notice,
        notice::Notice::ContactChanged(_) | notice::Notice::Undelivered(_)
    );
    let peer = match &notice {
        notice::Notice::ContactChanged(change) if change.action() != Subscription::Unspecified => {
            change
                .contact
                .as_ref()
                .map(|peer| ctx.user_hash(UserRef::new(&peer.user)))
        }
        _ => None,
    };
    let envelope = envelope(ctx, notice);
    let bytes = entries::entry_bytes(&envelope);
    let holder = peer.filter(|_| !eviction::is_uncontended(ctx, user, bytes));
    let has_capacity = if is_caused_by_other_user {
        eviction::is_half_free(ctx, user, bytes)
    } else {
        eviction::has_capacity(ctx, user, bytes)
    };
    if !user.devices.is_empty() && has_capacity {
        entries::append(ctx, user_id, user, envelope, TTL_MS, holder)?;
    }
    Ok(())
}
