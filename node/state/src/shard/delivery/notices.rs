//! Notices: entries in a user's own queue that inform their devices of account changes. Notices do
//! not have a sender, so they do not generate receipts.

use prost::Message as _;
use roost_base::ids::UserRef;
use roost_proto::storage::Device;
use roost_proto::v1::{DeviceNotice, Envelope, Kind, Notice, Subscription, notice};

use super::inbox;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::queue::{entries, eviction};
use crate::storage::Error;
use crate::time::DAY_MS;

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

/// Notifies the user's current devices that a device was added or removed.
pub(crate) fn notify_device_change(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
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
    append(ctx, user, notice)
}

/// Wraps a notice in an envelope.
pub(crate) fn envelope(ctx: &Context<'_>, notice: notice::Notice) -> Envelope {
    let notice = Notice {
        notice: Some(notice),
    };
    Envelope {
        kind: Kind::Notice.into(),
        body: notice.encode_to_vec().into(),
        sent_at_ms: ctx.client_now(),
        accepted_ms: ctx.client_now(),
        ..Envelope::default()
    }
}

/// Appends a notice. It is dropped if it does not fit in the queue or the user has no devices.
pub(crate) fn append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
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
    let bytes = entry_bytes(&envelope);
    let holder = peer.filter(|_| !eviction::is_uncontended(ctx, user, bytes));
    let has_capacity = if is_caused_by_other_user {
        eviction::is_half_free(ctx, user, bytes)
    } else {
        eviction::has_capacity(ctx, user, bytes)
    };
    if !user.devices.is_empty() && has_capacity {
        inbox::append(ctx, user, entries::new(ctx, envelope, TTL_MS, holder))?;
    }
    Ok(())
}
