//! The device records of encrypted accounts, and the digests that tell a sender that the ones it
//! has are outdated. Records are opaque: only clients verify them.
//!
//! Either all of an account's devices have a record or none has. The first device decides which.

use bytes::Bytes;
use roost_base::ids::UserRef;
use roost_proto::storage::{AccountSettings, DeviceRecord, MemberRow, PublishKeys, SendItem, User};
use roost_proto::v1::{Code, UserKeys, notice};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::memberships;
use crate::shard::delivery::notices;
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, done, reject, retry_later};
use crate::storage::Error;

/// Set in every digest, so that none can be mistaken for that of an unencrypted chat.
const ENCRYPTED_BIT: u64 = 1 << 63;

/// Returns the digest of a group, given its members in the order in which they joined.
pub(crate) fn group_digest<'a>(
    group: UserRef<'_>,
    members: impl Iterator<Item = &'a MemberRow>,
) -> u64 {
    if !group.is_encrypted_group() {
        return 0;
    }
    let parts = members.map(|it| xxh3_64_with_seed(it.user.as_bytes(), it.keys_digest));
    let parts = Vec::from_iter(parts.flat_map(u64::to_le_bytes));
    xxh3_64(&parts) | ENCRYPTED_BIT
}

/// Makes the senders in the user's encrypted groups fetch the record of a device that has joined.
pub(crate) fn notify_groups(ctx: &mut Context<'_>, user: &Account<'_>) -> Result<(), Error> {
    let mut groups = memberships::load_all(ctx, user.id)?;
    groups.retain(|(group, _)| UserRef::new(group).is_encrypted_group());
    memberships::confirm(ctx, user, groups)
}

/// Returns an account's keys.
pub(crate) fn of(user: &User, settings: &AccountSettings) -> UserKeys {
    let records = settings.device_records.iter();
    UserKeys {
        digest: user.keys_digest,
        records: records.map(|it| it.record.clone()).collect(),
    }
}

/// Returns whether an account is encrypted once a device with this record has joined it.
pub(crate) fn admit(user: &User, record: &Bytes) -> Handled<bool> {
    match (user.devices.is_empty(), record.is_empty()) {
        (true, has_none) => Ok(!has_none),
        (false, true) if user.is_encrypted() => reject(
            Code::Forbidden,
            "this account is end-to-end encrypted, and this client does not support encryption",
        ),
        (false, _) => Ok(user.is_encrypted()),
    }
}

/// Stores the record of one of the account's devices. `None` makes the account unencrypted.
pub(crate) fn set(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    device: u32,
    record: Option<Bytes>,
) -> Result<(), Error> {
    if record.is_none() && !user.is_encrypted() {
        return Ok(());
    }
    let mut settings = ctx.settings(user.id)?;
    let records = &mut settings.device_records;
    records.retain(|it| it.device != device && user.device_index(it.device).is_some());
    let Some(record) = record else {
        user.keys_digest = 0;
        return Ok(());
    };
    records.push(DeviceRecord { device, record });
    records.sort_by_key(|it| it.device);
    drop(settings);
    let has_others = user.devices.len() > 1;
    update_digest(ctx, user, has_others)
}

/// Deletes the records of the devices that have been removed.
pub(crate) fn prune(ctx: &mut Context<'_>, user: &mut Account<'_>) -> Result<(), Error> {
    if !user.is_encrypted() {
        return Ok(());
    }
    (ctx.settings(user.id)?.device_records).retain(|it| user.device_index(it.device).is_some());
    update_digest(ctx, user, true)
}

/// Replaces a device's record.
pub(crate) fn publish(ctx: &mut Context<'_>, publish: &PublishKeys) -> Handled {
    let user_id = UserRef::new(&publish.user);
    let Some((mut user, _)) = ctx.device(user_id, publish.by_device)? else {
        return ctx.reject_missing_device(user_id, publish.by_device);
    };
    if !user.is_encrypted() || publish.record.is_empty() {
        return reject(
            Code::Forbidden,
            "only a new registration can change whether an account is encrypted",
        );
    }
    set(
        ctx,
        &mut user,
        publish.by_device,
        Some(publish.record.clone()),
    )?;
    Ok(done())
}

/// Rejects a message that was prepared for other devices or members than the chat has now.
pub(crate) fn check_digest(item: &SendItem, current: impl FnOnce() -> u64) -> Handled<()> {
    if item.keys_digest.is_some_and(|digest| digest != current()) {
        let reason = "the chat's keys have changed: call GetKeys";
        return Err(retry_later(Code::StaleKeys, reason).into());
    }
    Ok(())
}

fn update_digest(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    notifies: bool,
) -> Result<(), Error> {
    let mut keys = of(user, &*ctx.settings(user.id)?);
    let records = Vec::from_iter(keys.records.iter().map(|it| &it[..]));
    keys.digest = ctx.secret.hash_u64("keys", &records) | ENCRYPTED_BIT;
    if std::mem::replace(&mut user.keys_digest, keys.digest) != keys.digest && notifies {
        notices::append(ctx, user, notice::Notice::KeysChanged(keys))?;
    }
    Ok(())
}
