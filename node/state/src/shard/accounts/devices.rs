//! The devices of an account.
//!
//! A device that is added with a link code or by another device joins an existing account. An
//! administrator's command also creates the account if needed. Registering a phone number replaces
//! all devices, and the new device receives the undelivered messages.
//!
//! While a user has multiple devices, a job removes devices that have been offline for a long time.
//! Without it, entries would be retained for those devices until the entries expire.

use roost_base::auth::Hash;
use roost_base::ids::UserRef;
use roost_proto::encryption;
use roost_proto::storage::{
    AddDevice, Device, DeviceOutcome, Outcome, Register, RemoveDevice, RenameDevice, TouchDevice,
    User, job, outcome,
};
use roost_proto::v1::Code;

use super::{former_devices, keys, lifecycle, pubsub, settings, token_revocation};
use crate::shard::delivery::notices::{self, DeviceChange};
use crate::shard::delivery::{push_eligibility, push_jobs};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::effects::UserUsage;
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::timers;
use crate::shard::queue::{acks, entries, history, receipt_inbox};
use crate::storage::Error;
use crate::time::{self, DAY_MS};

/// Adds a device. Retrying with the same key returns the same outcome.
pub(crate) fn add(ctx: &mut Context<'_>, add: &AddDevice) -> Handled {
    let user_id = UserRef::new(&add.user);
    let is_same = |it: &&Device| it.name == add.name && it.key_hash == add.key_hash;
    if let Some(user) = ctx.account(user_id)?
        && let Some(device) = user.devices.iter().find(is_same)
    {
        return Ok(device_outcome(&user, device));
    }
    let mut user = if add.by_device != 0 {
        ctx.authorize_management(user_id, add.by_device)?
    } else if add.link_hash.is_empty() {
        lifecycle::find_or_create(ctx, user_id)?
    } else {
        // The response must not reveal whether the account exists.
        let is_valid = settings::is_link_code_valid(ctx, user_id, &add.link_hash)?;
        match ctx.account(user_id)?.filter(|_| is_valid) {
            Some(user) if user.suspended => {
                return reject(Code::Suspended, "the account is suspended");
            }
            Some(user) => user,
            None => return reject(Code::WrongPin, "wrong user id, or wrong or expired code"),
        }
    };
    add_to_account(ctx, &mut user, add, false)
}

/// Adds a device to the given account. If the account is at its device limit, a device added
/// `by_token` replaces the least recently seen device, because the user might not have another
/// device from which to remove one.
pub(crate) fn add_to_account(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    add: &AddDevice,
    by_token: bool,
) -> Handled {
    if user
        .devices
        .iter()
        .any(|other_device| other_device.name == add.name)
    {
        return reject(
            Code::AlreadyExists,
            "a device with this name already exists with a different key",
        );
    }
    let is_encrypted = keys::admit(user, &add.record)?;
    let is_full = user.devices.len() >= ctx.limits.devices_max as usize
        || is_encrypted && user.devices.len() >= encryption::DEVICES_MAX;
    if is_full && !by_token {
        return reject(
            Code::TooManyDevices,
            "the account already has the maximum number of devices",
        );
    }
    if is_full {
        let oldest = user.devices.iter().map(recency).min();
        remove_where(
            ctx,
            user,
            |it| Some(recency(it)) == oldest,
            Some(DeviceChange::WasIdle),
            Code::Unauthenticated,
        )?;
    }
    let mut device = new_device(ctx, user, &add.name, &add.key_hash);
    device.has_password = add.has_password;
    device.server_key.clone_from(&add.server_key);
    if !add.link_hash.is_empty() {
        settings::revoke_link_code(ctx, user.id)?;
    }
    if !add.link_hash.is_empty() || add.by_device != 0 || by_token {
        let seq = user.queue.next_seq;
        notices::notify_device_change(ctx, user, &device, DeviceChange::Added)?;
        if user.queue.next_seq > seq {
            user.queue.mark_newest_delivered();
        }
    }
    // An additional device receives only undelivered entries. The first device receives everything
    // that was retained.
    if !user.devices.is_empty() {
        device.cursor_seq = user.queue.undelivered_after();
        device.receipt_revision = user.receipts.last_revision();
    }
    // XMPP clients and webhooks would take old messages for new ones.
    let is_service = user.id.is_service() && add.name == history::SERVICE_DEVICE_NAME;
    position_in_history(ctx, user, &mut device, !add.has_password && !is_service)?;
    let outcome = push(ctx, user, device, is_encrypted.then(|| add.record.clone()))?;
    count_changed(ctx, user, user.devices.len() - 1);
    Ok(outcome)
}

/// Stores a new device, with its record if the account is encrypted.
fn push(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    device: Device,
    record: Option<bytes::Bytes>,
) -> Result<Outcome, Error> {
    user.devices.push(device.clone());
    keys::set(ctx, user, device.device, record)?;
    if user.is_encrypted() {
        keys::notify_groups(ctx, user)?;
    }
    Ok(device_outcome(user, &device))
}

/// Replaces all devices of a phone number's account with a new one, which receives only the
/// incoming messages that no earlier device acknowledged. Only the `is_same_owner` learns of the
/// old devices.
pub(crate) fn replace_all(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    register: &Register,
    is_same_owner: bool,
) -> Result<Outcome, Error> {
    let old_devices = std::mem::take(&mut user.devices);
    for device in &old_devices {
        forget(ctx, user.id, device, Code::RegisteredElsewhere)?;
    }
    settings::revoke_link_code(ctx, user.id)?;
    let mut device = new_device(ctx, user, &register.name, &register.key_hash);
    device.server_key.clone_from(&register.server_key);
    device.cursor_seq = user.queue.undelivered_after();
    device.receipt_revision = user.receipts.last_revision();
    user.owner.discarded_copies_seq = user.queue.last_seq();
    user.owner.first_device = device.device;
    history::discard(user);
    let record = Some(register.record.clone()).filter(|it| !it.is_empty());
    let outcome = push(ctx, user, device, record)?;
    acks::trim_and_report(ctx, user)?;
    receipt_inbox::start_trim(ctx, user)?;
    for device in old_devices.iter().filter(|_| is_same_owner) {
        notices::notify_device_change(ctx, user, device, DeviceChange::Removed)?;
    }
    count_changed(ctx, user, old_devices.len());
    Ok(outcome)
}

/// Returns the outcome for a device that was added.
pub(crate) fn device_outcome(user: &User, device: &Device) -> Outcome {
    Outcome::from(outcome::Outcome::Device(DeviceOutcome {
        device: device.device,
        incarnation: user.incarnation,
        is_pin_verified: false,
        is_encrypted: user.is_encrypted(),
    }))
}

/// Removes a device. Entries are no longer retained for it.
pub(crate) fn remove(ctx: &mut Context<'_>, remove: &RemoveDevice) -> Handled {
    let user_id = UserRef::new(&remove.user);
    let is_target = |device: &Device| match remove.device {
        0 => device.name == remove.name,
        number => device.device == number,
    };
    if !remove.key_hash.is_empty() {
        return sign_out(ctx, remove);
    }
    // Check this before `by_device`, because a device that has removed itself may retry the
    // command.
    let user = ctx.user(user_id)?;
    let absent = user.filter(|user| !user.devices.iter().any(is_target));
    match absent.map(|user| user.owner.since_device) {
        Some(since_device) if remove.wipe => return wipe_removed(ctx, remove, since_device),
        Some(_) => return Ok(done()),
        None => {}
    }
    let mut user = ctx.authorize_management(user_id, remove.by_device)?;
    let change = (remove.by_device != 0).then_some(DeviceChange::Removed);
    let reason = match remove.wipe {
        true => Code::DeviceWiped,
        false => Code::Unauthenticated,
    };
    remove_where(ctx, &mut user, is_target, change, reason)?;
    Ok(done())
}

/// Wipes a device that is already removed. That needs its key hash, which is kept only if a
/// registration has replaced it. Devices below `since_device` have an earlier owner's chats.
fn wipe_removed(ctx: &mut Context<'_>, remove: &RemoveDevice, since_device: u32) -> Handled {
    let user_id = UserRef::new(&remove.user);
    let name_hash = former_devices::name_hash(ctx, &remove.name);
    let mut records = former_devices::load(ctx, user_id)?.into_iter();
    let record = records.find(|(device, row)| match remove.device {
        _ if *device < since_device => false,
        0 => row.name_hash == name_hash,
        number => *device == number,
    });
    if record
        .as_ref()
        .is_some_and(|(_, row)| row.reason() == Code::DeviceWiped)
    {
        return Ok(done());
    }
    ctx.authorize_management(user_id, remove.by_device)?;
    let Some((device, mut row)) = record else {
        return reject(
            Code::NotFound,
            "no such device; one that is already removed cannot be wiped",
        );
    };
    row.set_reason(Code::DeviceWiped);
    former_devices::insert(ctx, user_id, [(device, row)])?;
    Ok(done())
}

/// Removes the requesting device if it has the given key hash. Anyone can cause this command, so
/// its outcome is always the same.
fn sign_out(ctx: &mut Context<'_>, remove: &RemoveDevice) -> Handled {
    let hash = Hash::from_stored(&remove.key_hash);
    let is_target = |it: &Device| {
        let has_key = hash.is_some() && Hash::from_stored(&it.key_hash) == hash;
        it.device == remove.by_device && has_key && !it.has_password
    };
    let user = ctx.account(UserRef::new(&remove.user))?;
    if let Some(mut user) = user.filter(|user| user.devices.iter().any(is_target)) {
        let change = Some(DeviceChange::Removed);
        remove_where(ctx, &mut user, is_target, change, Code::Unauthenticated)?;
    }
    Ok(done())
}

/// Removes all devices, and revokes the app tokens with which they could log in again.
pub(crate) fn remove_all(ctx: &mut Context<'_>, user_id: UserRef<'_>) -> Handled {
    let Some(mut user) = ctx.account(user_id)? else {
        return token_revocation::revoke_after_erasure(ctx, user_id);
    };
    remove_where(ctx, &mut user, |_| true, None, Code::Unauthenticated)?;
    token_revocation::revoke_all(ctx, user_id, &mut *ctx.settings(user_id)?);
    Ok(done())
}

/// Renames a device.
pub(crate) fn rename(ctx: &mut Context<'_>, rename: &RenameDevice) -> Handled {
    let user_id = UserRef::new(&rename.user);
    let mut user = ctx.authorize_management(user_id, rename.by_device)?;
    let find = |name: &str| user.devices.iter().position(|device| device.name == name);
    match (find(&rename.name), find(&rename.new_name)) {
        (Some(index), None) => {
            user.devices[index].name.clone_from(&rename.new_name);
            Ok(done())
        }
        (Some(index), Some(other)) if index != other => {
            reject(Code::AlreadyExists, "another device has this name")
        }
        // The command was already applied, or the name is unchanged.
        (_, Some(_)) => Ok(done()),
        (None, None) => reject(Code::NotFound, "no such device"),
    }
}

/// Records that a device connected today, that it reconnected after a push notification, or that
/// its user just went offline.
pub(crate) fn touch(ctx: &mut Context<'_>, touch: &TouchDevice) -> Handled {
    let user_id = UserRef::new(&touch.user);
    if touch.went_offline && ctx.device(user_id, touch.device)?.is_some() {
        ctx.settings(user_id)?.last_seen_ms = ctx.now();
    }
    let today = ctx.today();
    let Some((mut user, index)) = ctx.device(user_id, touch.device)? else {
        return Ok(done());
    };
    let device = &user.devices[index];
    // A job keeps its number when it is rescheduled.
    let jobs = device.push_job.zip(touch.push_job);
    let cancels_push = jobs.is_some_and(|(current, seen)| current.number == seen.number);
    if cancels_push || device.last_seen_day < today {
        let device = &mut user.devices[index];
        if cancels_push {
            push_eligibility::reset(ctx, device);
        }
        device.last_seen_day = today;
        device.active_until = time::end_of_today(&ctx.applied);
    }
    Ok(done())
}

/// Removes devices that have been offline for `limits.device_idle_max_ms`, except the most recently
/// seen one. Runs as the user's `remove_idle_devices` job, whose row has already been deleted.
pub(crate) fn remove_idle(ctx: &mut Context<'_>, user_id: UserRef<'_>) -> Result<(), Error> {
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(());
    };
    user.idle_device_job = None;
    let newest = user.devices.iter().map(recency).max();
    let is_idle = |it: &&Device| Some(recency(it)) != newest && until_idle_ms(ctx, it) == 0;
    let idle: Vec<u32> = user
        .devices
        .iter()
        .filter(is_idle)
        .map(|it| it.device)
        .collect();
    if idle.is_empty() {
        let count = user.devices.len();
        count_changed(ctx, &mut user, count);
        return Ok(());
    }
    remove_where(
        ctx,
        &mut user,
        |it| idle.contains(&it.device),
        Some(DeviceChange::WasIdle),
        Code::Unauthenticated,
    )
}

fn recency(device: &Device) -> (u32, u32) {
    (device.last_seen_day, device.device)
}

/// Removes some devices. If `change` is set, notifies the remaining ones. `reason` is the code
/// that the removed devices get.
fn remove_where(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    is_removed: impl Fn(&Device) -> bool,
    change: Option<DeviceChange>,
    reason: Code,
) -> Result<(), Error> {
    let old_count = user.devices.len();
    let removed: Vec<Device> = user.devices.extract_if(.., |it| is_removed(it)).collect();
    for device in &removed {
        forget(ctx, user.id, device, reason)?;
        if let Some(change) = change {
            notices::notify_device_change(ctx, user, device, change)?;
        }
    }
    keys::prune(ctx, user)?;
    // The removed device may know the current link code.
    settings::revoke_link_code(ctx, user.id)?;
    if user.devices.is_empty() {
        // The registration lock stays active for a while.
        ctx.settings(user.id)?.active_until = time::end_of_today(&ctx.applied);
    }
    acks::trim_and_report(ctx, user)?;
    acks::remove_copies(ctx, user, user.queue.trimmable_seq + 1)?;
    receipt_inbox::start_trim(ctx, user)?;
    count_changed(ctx, user, old_count);
    Ok(())
}

/// Closes a removed device's sessions, and deletes what is stored for it, except for a special
/// `reason` that it must still be told.
fn forget(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    device: &Device,
    reason: Code,
) -> Result<(), Error> {
    ctx.close_sessions(user_id, device.device, reason);
    pubsub::remove_device(ctx, user_id, device.device)?;
    let target = push_jobs::remove_device(ctx, user_id, device)?;
    former_devices::release_name(ctx, user_id, &device.name)?;
    if reason == Code::Unauthenticated {
        return Ok(());
    }
    let mut record = former_devices::record(device, reason);
    if reason == Code::DeviceWiped {
        record.1.name_hash = former_devices::name_hash(ctx, &device.name);
        record.1.push_job = target.map(|target| push_jobs::schedule_final(ctx, user_id, target));
    }
    former_devices::insert(ctx, user_id, [record])
}

/// Moves a new device's cursors to the start of the history. Unless
/// `receives_history` is set, moves them past it instead.
fn position_in_history(
    ctx: &Context<'_>,
    user: &Account<'_>,
    device: &mut Device,
    receives_history: bool,
) -> Result<(), Error> {
    let Some(window) = user.history.window else {
        return Ok(());
    };
    let delivered_seq = user.queue.undelivered_after();
    device.cursor_seq = delivered_seq;
    if !receives_history {
        return Ok(());
    }
    // The last pass may be hours old, so search for the first entry that is in the window now.
    let low = window
        .released_seq
        .max(user.queue.trimmable_seq)
        .min(delivered_seq);
    let start_ms = (ctx.now() + 1).saturating_sub(ctx.limits.history_ms);
    device.cursor_seq = entries::last_before(ctx, user.id, (low, delivered_seq), start_ms)?;
    device.history_seq = delivered_seq;
    device.receipt_revision = window.released_revision.max(user.receipts.dropped_revision);
    Ok(())
}

/// Creates a device with the next number. Its cursor starts before all queued entries.
fn new_device(ctx: &Context<'_>, user: &mut User, name: &str, key_hash: &bytes::Bytes) -> Device {
    let device = user.next_device;
    user.next_device += 1;
    Device {
        device,
        name: name.to_owned(),
        key_hash: key_hash.clone(),
        cursor_seq: user.queue.trimmable_seq,
        last_seen_day: ctx.today(),
        active_until: time::end_of_today(&ctx.applied),
        ..Device::default()
    }
}

/// Updates everything that depends on the number of devices, which was `old_count`.
fn count_changed(ctx: &mut Context<'_>, user: &mut Account<'_>, old_count: usize) {
    let count = user.devices.len();
    if count > old_count {
        ctx.effects.users.push(UserUsage::Devices(count));
    }
    if (old_count > 1) != (count > 1) {
        ctx.reattach(user.id);
    }
    if count <= 1 {
        timers::cancel(ctx, &mut user.idle_device_job);
    } else if user.idle_device_job.is_none() {
        // After an outage, the job is early and schedules itself again.
        let delays = user.devices.iter().map(|device| until_idle_ms(ctx, device));
        let due_ms = ctx
            .now()
            .saturating_add(delays.min().unwrap_or(0).max(DAY_MS));
        let job = job::Job::RemoveIdleDevices(user.id.to_owned());
        user.idle_device_job = Some(timers::add(ctx, due_ms, job));
    }
}

/// Returns the uptime after which a device becomes idle unless it connects first.
fn until_idle_ms(ctx: &Context<'_>, device: &Device) -> u64 {
    time::remaining_ms(
        &ctx.applied,
        device.active_until,
        ctx.limits.device_idle_max_ms,
    )
}
