//! The devices of an account.
//!
//! A device that is added with a link code or by another device joins an existing account. An
//! administrator's command also creates the account if needed. Registering a phone number replaces
//! all devices, and the new device receives the undelivered messages.
//!
//! While a user has multiple devices, a job removes devices that have been offline for a long time.
//! Without it, entries would be retained for those devices until the entries expire.

use std::ops::ControlFlow;

use roost_base::ids::UserRef;
use roost_proto::storage::{
    AccountSettings, AddDevice, Device, DeviceOutcome, Outcome, Register, RemoveDevice,
    RenameDevice, TouchDevice, User, job, outcome,
};
use roost_proto::v1::Code;

use super::{
    erasure_tombstone, lifecycle, pubsub, push_eligibility, push_targets_and_jobs, settings,
};
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS};
use crate::shard::engine::effects::UserUsage;
use crate::shard::engine::rejection::{done, rejected, rejected_with};
use crate::shard::engine::{timers, uptime};
use crate::shard::queue::notices::DeviceChange;
use crate::shard::queue::{acks, delivery_tracking, entries, history, notices, receipt_inbox};
use crate::storage::Error;

/// Name of the device through which a service account's tokens and webhook act.
pub(crate) const SERVICE_DEVICE_NAME: &str = "service";

/// Whether an account is used only through the HTTP API and its webhook. Neither reads history or
/// stored receipts, which would keep the data of users even after their erasure.
pub(crate) fn is_api_only(user_id: UserRef<'_>, user: &User) -> bool {
    matches!(&user.devices[..], [device] if device.name == SERVICE_DEVICE_NAME)
        && user_id.is_service()
}

/// Adds a device. Retrying with the same key returns the same outcome.
pub(crate) fn add(ctx: &mut ApplyContext<'_, '_>, add: &AddDevice) -> Result<Outcome, Error> {
    match resolve_account(ctx, add)? {
        ControlFlow::Continue(user) => add_to_account(ctx, user, add, false),
        ControlFlow::Break(outcome) => Ok(outcome),
    }
}

/// Adds a device to the given account. If the account is at its device limit, a device added
/// `by_token` replaces the least recently seen device, because the user might not have another
/// device from which to remove one.
pub(crate) fn add_to_account(
    ctx: &mut ApplyContext<'_, '_>,
    mut user: User,
    add: &AddDevice,
    by_token: bool,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&add.user);
    if user
        .devices
        .iter()
        .any(|other_device| other_device.name == add.name)
    {
        return Ok(rejected(
            Code::AlreadyExists,
            "a device with this name already exists with a different key",
        ));
    }
    let is_full = user.devices.len() >= ctx.limits.devices_max as usize;
    if is_full && !by_token {
        return Ok(rejected(
            Code::TooManyDevices,
            "the account already has the maximum number of devices",
        ));
    }
    if is_full {
        user = remove_least_recently_seen(ctx, user_id, user)?;
    }
    let mut device = new_device(ctx, &mut user, &add.name, &add.key_hash);
    device.has_password = add.has_password;
    device.server_key.clone_from(&add.server_key);
    if !add.link_hash.is_empty() {
        settings::revoke_link_code(ctx, user_id)?;
    }
    if !add.link_hash.is_empty() || add.by_device != 0 || by_token {
        let seq = user.next_seq;
        notices::notify_device_change(ctx, user_id, &mut user, &device, DeviceChange::Added)?;
        if user.next_seq > seq {
            delivery_tracking::mark_newest_delivered(&mut user, seq);
        }
    }
    // An additional device receives only undelivered entries. The first device receives everything
    // that was retained.
    if !user.devices.is_empty() {
        device.cursor_seq = user.delivered_seq.max(user.trimmable_seq);
        device.receipt_revision = user.next_revision - 1;
    }
    // XMPP clients and webhooks would take old messages for new ones.
    let is_service = user_id.is_service() && add.name == SERVICE_DEVICE_NAME;
    position_in_history(
        ctx,
        user_id,
        &user,
        &mut device,
        !add.has_password && !is_service,
    )?;
    let outcome = device_outcome(&user, &device);
    user.devices.push(device);
    store(ctx, user_id, user)?;
    Ok(outcome)
}

/// Replaces all devices of a phone number's account with a new one, creating the account if needed.
/// The number may have a new owner, so the new device receives only the incoming messages that no
/// earlier device acknowledged. `user` is the account's row.
pub(crate) fn replace_all(
    ctx: &mut ApplyContext<'_, '_>,
    register: &Register,
    mut user: User,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&register.user);
    let old_devices = std::mem::take(&mut user.devices);
    for device in &old_devices {
        ctx.close_sessions(user_id, device.device, Code::RegisteredElsewhere);
        pubsub::remove_device(ctx, user_id, device.device)?;
        push_targets_and_jobs::remove_device(ctx, user_id, device)?;
    }
    settings::record_former_devices(ctx, user_id, &old_devices, Code::RegisteredElsewhere)?;
    settings::revoke_link_code(ctx, user_id)?;
    let mut device = new_device(ctx, &mut user, &register.name, &register.key_hash);
    device.server_key.clone_from(&register.server_key);
    device.cursor_seq = user.delivered_seq.max(user.trimmable_seq);
    device.receipt_revision = user.next_revision - 1;
    user.discarded_copies_seq = user.next_seq - 1;
    history::discard(&mut user);
    // The first device has no predecessor, so its account needs no settings row.
    if device.device > 1 {
        let mut account = settings::load(ctx, user_id)?;
        account.history_first_device = device.device;
        settings::put(ctx, user_id, &account);
    }
    let outcome = device_outcome(&user, &device);
    user.devices.push(device);
    acks::trim_and_report(ctx, user_id, &mut user)?;
    receipt_inbox::start_trim(ctx, user_id, &mut user)?;
    for device in &old_devices {
        notices::notify_device_change(ctx, user_id, &mut user, device, DeviceChange::Removed)?;
    }
    store(ctx, user_id, user)?;
    Ok(outcome)
}

/// Returns the outcome for a device that was added.
pub(crate) fn device_outcome(user: &User, device: &Device) -> Outcome {
    Outcome::from(outcome::Outcome::Device(DeviceOutcome {
        device: device.device,
        incarnation: user.incarnation,
        is_pin_verified: false,
    }))
}

/// Removes a device. Entries are no longer retained for it.
pub(crate) fn remove(
    ctx: &mut ApplyContext<'_, '_>,
    remove: &RemoveDevice,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&remove.user);
    let Some(mut user) = ctx.txn.user(user_id)? else {
        return Ok(rejected(Code::NotFound, "no such account"));
    };
    // Check this before `by_device`, because a device that has removed itself may retry the
    // command.
    let is_target = |device: &Device| match remove.device {
        0 => device.name == remove.name,
        number => device.device == number,
    };
    let Some(index) = user.devices.iter().position(is_target) else {
        return Ok(done());
    };
    if let Err(rejection) = settings::check_can_manage(&user, remove.by_device) {
        return Ok(rejected_with(rejection));
    }
    let device = user.devices.remove(index);
    let change = (remove.by_device != 0).then_some(DeviceChange::Removed);
    finish_removal(ctx, user_id, user, &[device], change)?;
    Ok(done())
}

/// Removes all devices, and revokes the app tokens with which they could log in again.
pub(crate) fn remove_all(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<Outcome, Error> {
    let Some(mut user) = ctx.account(user_id)? else {
        return super::token_revocation::revoke_after_erasure(ctx, user_id);
    };
    let devices = std::mem::take(&mut user.devices);
    finish_removal(ctx, user_id, user, &devices, None)?;
    let mut account = settings::load(ctx, user_id)?;
    super::token_revocation::revoke_all(ctx, user_id, &mut account);
    settings::put(ctx, user_id, &account);
    Ok(done())
}

/// Renames a device.
pub(crate) fn rename(
    ctx: &mut ApplyContext<'_, '_>,
    rename: &RenameDevice,
) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&rename.user);
    let mut user = match settings::authorize_management(ctx, user_id, rename.by_device)? {
        ControlFlow::Continue(user) => user,
        ControlFlow::Break(rejection) => return Ok(rejection),
    };
    let find = |name: &str| user.devices.iter().position(|device| device.name == name);
    match (find(&rename.name), find(&rename.new_name)) {
        (Some(index), None) => {
            user.devices[index].name.clone_from(&rename.new_name);
            ctx.txn.put_user(user_id, user);
            Ok(done())
        }
        (Some(index), Some(other)) if index != other => Ok(rejected(
            Code::AlreadyExists,
            "another device has this name",
        )),
        // The command was already applied, or the name is unchanged.
        (_, Some(_)) => Ok(done()),
        (None, None) => Ok(rejected(Code::NotFound, "no such device")),
    }
}

/// Records that a device connected today, that it reconnected after a push notification, or that
/// its user just went offline.
pub(crate) fn touch(ctx: &mut ApplyContext<'_, '_>, touch: &TouchDevice) -> Result<Outcome, Error> {
    let user_id = UserRef::new(&touch.user);
    if touch.went_offline && ctx.device(user_id, touch.device)?.is_some() {
        let row = AccountSettings {
            last_seen_ms: ctx.now(),
            ..settings::load(ctx, user_id)?
        };
        settings::put(ctx, user_id, &row);
    }
    let today = ctx.today();
    let Some((mut user, index)) = ctx.device(user_id, touch.device)? else {
        return Ok(done());
    };
    let device = &mut user.devices[index];
    // A job keeps its number when it is rescheduled.
    let jobs = device.push_job.zip(touch.push_job);
    let cancels_push = jobs.is_some_and(|(current, seen)| current.number == seen.number);
    if cancels_push {
        push_eligibility::reset(ctx, device);
    }
    if cancels_push || device.last_seen_day < today {
        device.last_seen_day = today;
        device.active_until = uptime::end_of_today(&ctx.applied);
        ctx.txn.put_user(user_id, user);
    }
    Ok(done())
}

/// Removes devices that have been offline for `limits.device_idle_max_ms`, except the most recently
/// seen one. Runs as the user's `remove_idle_devices` job, whose row has already been deleted.
pub(crate) fn remove_idle(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
) -> Result<(), Error> {
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(());
    };
    user.idle_device_job = None;
    let recency = |device: &Device| (device.last_seen_day, device.device);
    let newest = user.devices.iter().map(recency).max();
    let is_idle =
        |device: &Device| Some(recency(device)) != newest && until_idle_ms(ctx, device) == 0;
    let idle_devices: Vec<Device> = user
        .devices
        .extract_if(.., |device| is_idle(device))
        .collect();
    if idle_devices.is_empty() {
        store(ctx, user_id, user)
    } else {
        finish_removal(
            ctx,
            user_id,
            user,
            &idle_devices,
            Some(DeviceChange::WasIdle),
        )
    }
}

/// Removes the least recently seen device and returns the updated user.
fn remove_least_recently_seen(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    mut user: User,
) -> Result<User, Error> {
    let recency = |device: &Device| (device.last_seen_day, device.device);
    let oldest = user.devices.iter().map(recency).min();
    let is_oldest = |device: &mut Device| Some(recency(device)) == oldest;
    let removed_devices: Vec<Device> = user.devices.extract_if(.., is_oldest).collect();
    finish_removal(
        ctx,
        user_id,
        user,
        &removed_devices,
        Some(DeviceChange::WasIdle),
    )?;
    Ok(ctx
        .account(user_id)?
        .expect("`finish_removal` stored the user"))
}

/// Returns the account that a new device joins, or the command's outcome if the device must not be
/// added.
fn resolve_account(
    ctx: &mut ApplyContext<'_, '_>,
    add: &AddDevice,
) -> Result<ControlFlow<Outcome, User>, Error> {
    let user_id = UserRef::new(&add.user);
    let account = ctx.account(user_id)?;
    let existing_outcome = account.as_ref().and_then(|user| {
        let is_same = |device: &&Device| device.name == add.name && device.key_hash == add.key_hash;
        Some(device_outcome(user, user.devices.iter().find(is_same)?))
    });
    if let Some(existing_outcome) = existing_outcome {
        return Ok(ControlFlow::Break(existing_outcome));
    }
    if add.by_device != 0 {
        return settings::authorize_management(ctx, user_id, add.by_device);
    }
    if add.link_hash.is_empty() {
        return lifecycle::get_or_create(ctx, user_id);
    }
    // The response must not reveal whether the account exists.
    let is_valid = settings::is_link_code_valid(ctx, user_id, &add.link_hash)?;
    Ok(match account.filter(|_| is_valid) {
        Some(user) if user.suspended => {
            ControlFlow::Break(rejected(Code::Suspended, "the account is suspended"))
        }
        Some(user) => ControlFlow::Continue(user),
        None => ControlFlow::Break(rejected(
            Code::WrongPin,
            "wrong user id, or wrong or expired code",
        )),
    })
}

/// Cleans up the state kept for removed devices and stores the user. If `change` is set, notifies
/// the remaining devices.
fn finish_removal(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    mut user: User,
    removed_devices: &[Device],
    change: Option<DeviceChange>,
) -> Result<(), Error> {
    for device in removed_devices {
        ctx.close_sessions(user_id, device.device, Code::Unauthenticated);
        pubsub::remove_device(ctx, user_id, device.device)?;
        push_targets_and_jobs::remove_device(ctx, user_id, device)?;
        if let Some(change) = change {
            notices::notify_device_change(ctx, user_id, &mut user, device, change)?;
        }
    }
    // The removed device may know the current link code.
    settings::revoke_link_code(ctx, user_id)?;
    if user.devices.is_empty() {
        settings::record_last_device_removed(ctx, user_id)?;
    }
    acks::trim_and_report(ctx, user_id, &mut user)?;
    let first_pending_seq = user.trimmable_seq + 1;
    acks::remove_copies(ctx, user_id, &mut user, first_pending_seq)?;
    receipt_inbox::start_trim(ctx, user_id, &mut user)?;
    store(ctx, user_id, user)
}

/// Moves a new device's cursors to the start of the history. Unless
/// `receives_history` is set, moves them past it instead.
fn position_in_history(
    ctx: &ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &User,
    device: &mut Device,
    receives_history: bool,
) -> Result<(), Error> {
    let Some(window) = user.history_window else {
        return Ok(());
    };
    let delivered_seq = user.delivered_seq.max(user.trimmable_seq);
    device.cursor_seq = delivered_seq;
    if !receives_history {
        return Ok(());
    }
    // The last pass may be hours old, so search for the first entry that is in the window now.
    // Acceptance times never decrease along the queue.
    let mut low = window
        .released_seq
        .max(user.trimmable_seq)
        .min(delivered_seq);
    let mut high = delivered_seq;
    while low < high {
        let middle = low + (high - low) / 2;
        match entries::load_headers(ctx, user_id, middle + 1, high, 1)?.first() {
            Some(entry) if history::is_outside_window(ctx, entry.accepted_ms) => low = entry.seq,
            _ => high = middle,
        }
    }
    device.cursor_seq = low;
    device.history_seq = delivered_seq;
    device.receipt_revision = window.released_revision.max(user.dropped_revision);
    Ok(())
}

/// Creates a device with the next number. Its cursor starts before all queued entries.
fn new_device(
    ctx: &ApplyContext<'_, '_>,
    user: &mut User,
    name: &str,
    key_hash: &bytes::Bytes,
) -> Device {
    let device = user.next_device;
    user.next_device += 1;
    Device {
        device,
        name: name.to_owned(),
        key_hash: key_hash.clone(),
        cursor_seq: user.trimmable_seq,
        last_seen_day: ctx.today(),
        active_until: uptime::end_of_today(&ctx.applied),
        ..Device::default()
    }
}

/// Stores the user's row after it is created or its devices change, and updates everything that
/// depends on the device count.
pub(crate) fn store(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    mut user: User,
) -> Result<(), Error> {
    let previous = ctx.account(user_id)?;
    if previous.is_none() {
        ctx.applied.accounts += 1;
        erasure_tombstone::clear_tombstone(ctx, user_id, &user)?;
    }
    let previous = previous.map_or(0, |user| user.devices.len());
    let devices = user.devices.len();
    if devices > previous {
        ctx.effects.users.push(UserUsage::Devices(devices));
    }
    if (previous > 1) != (devices > 1) {
        ctx.reattach(user_id);
    }
    schedule_idle_check(ctx, user_id, &mut user);
    ctx.txn.put_user(user_id, user);
    Ok(())
}

/// Schedules the idle device check if the user has multiple devices. The caller stores `user`.
fn schedule_idle_check(ctx: &mut ApplyContext<'_, '_>, user_id: UserRef<'_>, user: &mut User) {
    let is_needed = user.devices.len() > 1;
    match user.idle_device_job {
        Some(job) if !is_needed => {
            timers::remove(ctx, job);
            user.idle_device_job = None;
        }
        None if is_needed => {
            // After an outage, the job is early and schedules itself again.
            let delays = user.devices.iter().map(|device| until_idle_ms(ctx, device));
            let delay_ms = delays.min().unwrap_or(0).max(DAY_MS);
            let due_ms = ctx.now().saturating_add(delay_ms);
            let job = job::Job::RemoveIdleDevices(user_id.to_owned());
            user.idle_device_job = Some(timers::add(ctx, due_ms, job));
        }
        _ => {}
    }
}

/// Returns the uptime after which a device becomes idle unless it connects first.
fn until_idle_ms(ctx: &ApplyContext<'_, '_>, device: &Device) -> u64 {
    uptime::remaining_ms(
        &ctx.applied,
        device.active_until,
        ctx.limits.device_idle_max_ms,
    )
}
