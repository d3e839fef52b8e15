//! Notices: entries in a user's own queue that tell its devices about changes of the account. They have no sender, so
//! no receipts are written for them.

use prost::Message as _;
use roost_proto::storage::{Device, User};
use roost_proto::v1::{
    BlockNotice, Contact, ContactNotice, DeviceNotice, Envelope, Kind, LockNotice, Notice,
    Subscription, UndeliveredNotice, notice,
};

use super::{entries, eviction};
use crate::shard::engine::apply_context::{DAY_MS, Step};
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
pub(crate) fn tell(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    device: &Device,
    change: DeviceChange,
) -> Result<(), Error> {
    let about = DeviceNotice {
        device: device.device,
        name: device.name.clone(),
        was_idle: change == DeviceChange::WasIdle,
    };
    let notice = match change {
        DeviceChange::Added => notice::Notice::DeviceAdded(about),
        DeviceChange::Removed | DeviceChange::WasIdle => notice::Notice::DeviceRemoved(about),
    };
    append(step, name, user, notice)
}

/// Tells the user's devices about a change of the contact list. The caller stores `user`.
pub(crate) fn tell_contact(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    contact: Contact,
    word: Subscription,
) -> Result<(), Error> {
    let notice = notice::Notice::ContactChanged(ContactNotice {
        contact: Some(contact),
        action: word.into(),
    });
    append(step, name, user, notice)
}

/// Tells the user's devices that another user is blocked, or no longer. The caller stores `user`.
pub(crate) fn tell_block(
    step: &mut Step<'_, '_>,
    name: &str,
    user: &mut User,
    peer: &str,
    blocked: bool,
) -> Result<(), Error> {
    let notice = notice::Notice::BlockChanged(BlockNotice {
        user: peer.to_owned(),
        blocked,
    });
    append(step, name, user, notice)
}

/// Tells the user's devices that one of them, or an administrator, has changed the registration lock. The caller stores `user`.
pub(crate) fn tell_lock(
    step: &mut Step<'_, '_>,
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
    append(step, name, user, notice)
}

/// Tells a user that a member of a group does not get a message. False if the user does not exist.
pub(crate) fn tell_undelivered(
    step: &mut Step<'_, '_>,
    name: &str,
    what: &UndeliveredNotice,
) -> Result<bool, Error> {
    if !step.owns(name) {
        return Ok(false);
    }
    let Some(mut user) = step.account(name)? else {
        return Ok(false);
    };
    let notice = notice::Notice::Undelivered(what.clone());
    append(step, name, &mut user, notice)?;
    step.txn.put_user(name, user);
    Ok(true)
}

/// A notice as an entry of a queue.
pub(crate) fn envelope(step: &Step<'_, '_>, notice: notice::Notice) -> Envelope {
    let notice = Notice {
        notice: Some(notice),
    };
    Envelope {
        kind: Kind::Notice.into(),
        body: notice.encode_to_vec().into(),
        sent_at_ms: step.clients_now(),
        ..Envelope::default()
    }
}

/// The notice is dropped if the queue has no room for it, and if the user has no device.
fn append(
    step: &mut Step<'_, '_>,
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
            change.contact.as_ref().map(|peer| step.hash(&peer.user))
        }
        _ => None,
    };
    let envelope = envelope(step, notice);
    let bytes = entries::entry_bytes(&envelope);
    let holder = peer.filter(|_| !eviction::is_ample(step, user, bytes));
    let has_room = if is_by_others {
        eviction::is_half_free(step, user, bytes)
    } else {
        eviction::is_free(step, user, bytes)
    };
    if !user.devices.is_empty() && has_room {
        entries::append(step, name, user, envelope, TTL_MS, holder)?;
    }
    Ok(())
}
