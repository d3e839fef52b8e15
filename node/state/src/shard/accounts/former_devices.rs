//! Records of removed devices, which tell a device that still has its key why it cannot log in.

use roost_base::ids::UserRef;
use roost_proto::storage::{Device, FormerDevice};
use roost_proto::v1::Code;

use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::timers;
use crate::storage::Error;

/// Maximum number of replaced devices tracked per account. Devices that were removed earlier are
/// rejected with `UNAUTHENTICATED` instead of `REGISTERED_ELSEWHERE`.
const REPLACED_MAX: usize = 32;

/// Maximum number of wiped devices tracked per account. Beyond that, the oldest and the newest are
/// kept, so adding and wiping more devices cannot evict a lost one. The others are rejected with
/// `UNAUTHENTICATED` instead of `DEVICE_WIPED`.
const WIPED_MAX: usize = 256;

/// A record, with the number of its device.
pub(crate) type Record = (u32, FormerDevice);

/// Returns the record for a device that is being removed.
pub(crate) fn record(device: &Device, reason: Code) -> Record {
    let row = FormerDevice {
        key_hash: device.key_hash.clone(),
        reason: reason.into(),
        ..FormerDevice::default()
    };
    (device.device, row)
}

/// Returns the value of `FormerDevice.name_hash` for a name.
pub(crate) fn name_hash(ctx: &Context<'_>, name: &str) -> u64 {
    ctx.secret.hash_u64("device name", &[name.as_bytes()])
}

/// Makes a name no longer refer to a wiped device, because a later device has had it.
pub(crate) fn release_name(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    name: &str,
) -> Result<(), Error> {
    let hash = name_hash(ctx, name);
    for (device, mut row) in load(ctx, user_id)? {
        if row.name_hash == hash {
            row.name_hash = 0;
            ctx.txn.put(rows::FormerDevice, (user_id, device), row);
        }
    }
    Ok(())
}

/// Stores records, and evicts those beyond the limits.
pub(crate) fn insert(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    records: impl IntoIterator<Item = Record>,
) -> Result<(), Error> {
    for (device, row) in records {
        ctx.txn.put(rows::FormerDevice, (user_id, device), row);
    }
    let all = load(ctx, user_id)?.into_iter();
    let (wiped, replaced): (Vec<_>, Vec<_>) =
        all.partition(|it| it.1.reason() == Code::DeviceWiped);
    let excess = wiped.len().saturating_sub(WIPED_MAX);
    let wiped = wiped.into_iter().skip(WIPED_MAX / 2).take(excess);
    for (device, mut row) in wiped.chain(replaced.into_iter().rev().skip(REPLACED_MAX)) {
        timers::cancel(ctx, &mut row.push_job);
        ctx.txn.delete(rows::FormerDevice, (user_id, device));
    }
    Ok(())
}

/// Returns an account's records, oldest device first.
pub(crate) fn load(ctx: &Context<'_>, user_id: UserRef<'_>) -> Result<Vec<Record>, Error> {
    let rows = ctx.txn.scan(rows::FormerDevice, user_id);
    rows.map(|row| row.map(|((_, device), row)| (device, row)))
        .collect()
}
