//! The devices of an account.
//!
//! A device that is added with a code or by another device joins an existing account. An administrator's command also
//! creates the account. Registering a phone number replaces all devices, and the new one gets what is queued.
//!
//! While a user has several devices, a job looks for those that were not connected for a long time. Otherwise entries would
//! wait for such a device until they expire.

use roost_proto::storage::{
    AccountRow, AddDevice, Device, DeviceOutcome, Outcome, Register, RemoveDevice, RenameDevice,
    TouchDevice, User, job, outcome,
};
use roost_proto::v1::Code;

use super::{erasure, lifecycle, pubsub, push_pending, push_targets, settings};
use crate::shard::engine::apply_context::{DAY_MS, Step};
use crate::shard::engine::effects::UserFill;
use crate::shard::engine::rejection::{done, rejected, rejected_for};
use crate::shard::engine::timers;
use crate::shard::queue::notices::DeviceChange;
use crate::shard::queue::{acks, delivery_receipts, notices, receipts};
use crate::storage::Error;

/// Adds a device. A repeated call with the same key gets the same answer.
pub(crate) fn add(step: &mut Step<'_, '_>, add: &AddDevice) -> Result<Outcome, Error> {
    match joined(step, add)? {
        Ok(user) => admit(step, user, add, false),
        Err(outcome) => Ok(outcome),
    }
}

/// Adds a device to this account. A device that comes `by_token` takes the place of the one that was away for longest if the account is
/// full, because its user may have no other device at hand to remove one.
pub(crate) fn admit(
    step: &mut Step<'_, '_>,
    mut user: User,
    add: &AddDevice,
    by_token: bool,
) -> Result<Outcome, Error> {
    if user.devices.iter().any(|known| known.name == add.name) {
        return Ok(rejected(
            Code::AlreadyExists,
            "a device of this name has another key",
        ));
    }
    let is_full = user.devices.len() >= step.limits.devices_max as usize;
    if is_full && !by_token {
        return Ok(rejected(
            Code::TooManyDevices,
            "the account already has the maximum number of devices",
        ));
    }
    if is_full {
        user = remove_oldest(step, &add.user, user)?;
    }
    let mut device = new_device(step, &mut user, &add.name, &add.key_hash);
    device.has_password = add.has_password;
    device.server_key.clone_from(&add.server_key);
    if !add.link_hash.is_empty() {
        settings::end_link(step, &add.user)?;
    }
    if !add.link_hash.is_empty() || add.by_device != 0 || by_token {
        let seq = user.next_seq;
        notices::tell(step, &add.user, &mut user, &device, DeviceChange::Added)?;
        if user.next_seq > seq {
            delivery_receipts::pass_newest(&mut user, seq);
        }
    }
    // A further device gets what no device has received. The first one gets all that was kept.
    if !user.devices.is_empty() {
        device.cursor_seq = user.delivered_seq.max(user.done_seq);
        device.receipt_revision = user.next_revision - 1;
    }
    let outcome = added(&user, &device);
    user.devices.push(device);
    store(step, &add.user, user)?;
    Ok(outcome)
}

/// Replaces all devices of a phone number's account by a new one, and creates the account if there is none. What is queued
/// goes to the new device. `user` is the account's row.
pub(crate) fn replace(
    step: &mut Step<'_, '_>,
    new: &Register,
    mut user: User,
) -> Result<Outcome, Error> {
    let name = &new.user;
    let replaced = std::mem::take(&mut user.devices);
    for device in &replaced {
        step.end_sessions(name, device.device, Code::RegisteredElsewhere);
        pubsub::forget_device(step, name, device.device)?;
        push_targets::forget_device(step, name, device)?;
    }
    settings::keep_former(step, name, &replaced, Code::RegisteredElsewhere)?;
    settings::end_link(step, name)?;
    let mut device = new_device(step, &mut user, &new.name, &new.key_hash);
    device.server_key.clone_from(&new.server_key);
    let revisions = replaced.iter().map(|device| device.receipt_revision);
    device.receipt_revision = revisions.min().unwrap_or(0);
    let outcome = added(&user, &device);
    user.devices.push(device);
    for device in &replaced {
        notices::tell(step, name, &mut user, device, DeviceChange::Removed)?;
    }
    store(step, name, user)?;
    Ok(outcome)
}

/// The answer for a device that exists.
pub(crate) fn added(user: &User, device: &Device) -> Outcome {
    Outcome::from(outcome::Outcome::Device(DeviceOutcome {
        device: device.device,
        incarnation: user.incarnation,
        is_pin_verified: false,
    }))
}

/// Removes a device. Entries no longer wait for it.
pub(crate) fn remove(step: &mut Step<'_, '_>, remove: &RemoveDevice) -> Result<Outcome, Error> {
    let Some(mut user) = step.txn.user(&remove.user)? else {
        return Ok(rejected(Code::NotFound, "no such account"));
    };
    // This comes before the check of `by_device`, because a device that has removed itself may repeat the command.
    let Some(at) = user.devices.iter().position(|d| d.name == remove.name) else {
        return Ok(done(false));
    };
    if let Err(rejection) = settings::check_manager(&user, remove.by_device) {
        return Ok(rejected_for(rejection));
    }
    let device = user.devices.remove(at);
    let change = (remove.by_device != 0).then_some(DeviceChange::Removed);
    leave(step, &remove.user, user, &[device], change)?;
    Ok(done(false))
}

/// Gives a device another name.
pub(crate) fn rename(step: &mut Step<'_, '_>, rename: &RenameDevice) -> Result<Outcome, Error> {
    let mut user = match settings::managed(step, &rename.user, rename.by_device)? {
        Ok(user) => user,
        Err(rejected) => return Ok(rejected),
    };
    let find = |name: &str| user.devices.iter().position(|device| device.name == name);
    match (find(&rename.name), find(&rename.new_name)) {
        (Some(at), None) => {
            user.devices[at].name.clone_from(&rename.new_name);
            step.txn.put_user(&rename.user, user);
            Ok(done(false))
        }
        (Some(at), Some(other)) if at != other => Ok(rejected(
            Code::AlreadyExists,
            "another device has this name",
        )),
        // The command was applied before, or the name is the same.
        (_, Some(_)) => Ok(done(false)),
        (None, None) => Ok(rejected(Code::NotFound, "no such device")),
    }
}

/// Notes that a device is connected today or is back after a wake-up, or that its user has just left.
pub(crate) fn see(step: &mut Step<'_, '_>, see: &TouchDevice) -> Result<Outcome, Error> {
    if see.has_left && step.device(&see.user, see.device)?.is_some() {
        let row = AccountRow {
            last_seen_ms: step.now(),
            ..settings::row(step, &see.user)?
        };
        settings::put(step, &see.user, &row);
    }
    let today = step.today();
    if let Some((mut user, at)) = step.device(&see.user, see.device)?
        && (user.devices[at].last_seen_day < today || user.devices[at].wake_job.is_some())
    {
        user.devices[at].last_seen_day = today;
        push_pending::is_back(step, &mut user.devices[at]);
        step.txn.put_user(&see.user, user);
    }
    Ok(done(false))
}

/// Removes the devices that were not connected for `limits.device_idle_max_ms`, but never the one that was connected last.
/// This is the work of the user's `check_devices` job, which is deleted already.
pub(crate) fn remove_idle(step: &mut Step<'_, '_>, name: &str) -> Result<(), Error> {
    let Some(mut user) = step.account(name)? else {
        return Ok(());
    };
    user.device_check = None;
    let order = |device: &Device| (device.last_seen_day, device.device);
    let newest = user.devices.iter().map(order).max();
    let is_idle =
        |device: &Device| Some(order(device)) != newest && idle_from_ms(step, device) <= step.now();
    let idle: Vec<Device> = user
        .devices
        .extract_if(.., |device| is_idle(device))
        .collect();
    if idle.is_empty() {
        store(step, name, user)
    } else {
        leave(step, name, user, &idle, Some(DeviceChange::WasIdle))
    }
}

/// Removes the device that was not connected for the longest time, and returns the user.
fn remove_oldest(step: &mut Step<'_, '_>, name: &str, mut user: User) -> Result<User, Error> {
    let order = |device: &Device| (device.last_seen_day, device.device);
    let oldest = user.devices.iter().map(order).min();
    let is_oldest = |device: &mut Device| Some(order(device)) == oldest;
    let gone: Vec<Device> = user.devices.extract_if(.., is_oldest).collect();
    leave(step, name, user, &gone, Some(DeviceChange::WasIdle))?;
    Ok(step.account(name)?.expect("`leave` has stored the user"))
}

/// The account that a new device joins, or the answer if it joins none.
fn joined(step: &mut Step<'_, '_>, add: &AddDevice) -> Result<Result<User, Outcome>, Error> {
    let account = step.account(&add.user)?;
    let known = account.as_ref().and_then(|user| {
        let is_same = |device: &&Device| device.name == add.name && device.key_hash == add.key_hash;
        Some(added(user, user.devices.iter().find(is_same)?))
    });
    if let Some(known) = known {
        return Ok(Err(known));
    }
    if add.by_device != 0 {
        return settings::managed(step, &add.user, add.by_device);
    }
    if add.link_hash.is_empty() {
        return lifecycle::open(step, &add.user);
    }
    // The answer does not tell whether the account exists.
    let is_valid = settings::link_is_valid(step, &add.user, &add.link_hash)?;
    Ok(match account.filter(|_| is_valid) {
        Some(user) if user.suspended => Err(rejected(Code::Suspended, "the account is suspended")),
        Some(user) => Ok(user),
        None => Err(rejected(
            Code::WrongPin,
            "the code or the user id is wrong, or the code has expired",
        )),
    })
}

/// Ends what a user's rows keep for removed devices, and stores the user. With `change`, the remaining devices are told.
fn leave(
    step: &mut Step<'_, '_>,
    name: &str,
    mut user: User,
    removed: &[Device],
    change: Option<DeviceChange>,
) -> Result<(), Error> {
    for device in removed {
        step.end_sessions(name, device.device, Code::Unauthenticated);
        pubsub::forget_device(step, name, device.device)?;
        push_targets::forget_device(step, name, device)?;
        if let Some(change) = change {
            notices::tell(step, name, &mut user, device, change)?;
        }
    }
    // The removed device may know the current code.
    settings::end_link(step, name)?;
    if user.devices.is_empty() {
        settings::note_left(step, name)?;
    }
    acks::settle(step, name, &mut user)?;
    let waiting = user.done_seq + 1;
    acks::remove_copies(step, name, &mut user, waiting)?;
    receipts::settle(step, name, &mut user)?;
    store(step, name, user)
}

/// A device with the next number. It starts with everything that is queued.
fn new_device(step: &Step<'_, '_>, user: &mut User, name: &str, key_hash: &bytes::Bytes) -> Device {
    let device = user.next_device;
    user.next_device += 1;
    Device {
        device,
        name: name.to_owned(),
        key_hash: key_hash.clone(),
        cursor_seq: user.done_seq,
        last_seen_day: step.today(),
        ..Device::default()
    }
}

/// Stores a new user, or one whose devices have changed, and everything that follows from their number.
pub(crate) fn store(step: &mut Step<'_, '_>, name: &str, mut user: User) -> Result<(), Error> {
    let before = step.account(name)?;
    if before.is_none() {
        step.sums.accounts += 1;
        erasure::undo(step, name, &user)?;
    }
    let before = before.map_or(0, |user| user.devices.len());
    let devices = user.devices.len();
    if devices > before {
        step.effects.users.push(UserFill::Devices(devices));
    }
    if (before > 1) != (devices > 1) {
        step.attach_again(name);
    }
    plan_check(step, name, &mut user);
    step.txn.put_user(name, user);
    Ok(())
}

/// Plans the search for idle devices, if the user has several devices. The caller stores `user`.
fn plan_check(step: &mut Step<'_, '_>, name: &str, user: &mut User) {
    let is_needed = user.devices.len() > 1;
    match user.device_check {
        Some(job) if !is_needed => {
            timers::remove(step, job);
            user.device_check = None;
        }
        None if is_needed => {
            let idle_from = user.devices.iter().map(|device| idle_from_ms(step, device));
            let tomorrow_ms = step.now().saturating_add(DAY_MS);
            let due_ms = idle_from.min().unwrap_or(0).max(tomorrow_ms);
            let job = job::Job::CheckDevices(name.to_owned());
            user.device_check = Some(timers::add(step, due_ms, job));
        }
        _ => {}
    }
}

/// When a device counts as idle, unless it connects before. The shard does not know whether a
/// device was in use before `Applied.resumed_ms`, so that time does not count.
fn idle_from_ms(step: &Step<'_, '_>, device: &Device) -> u64 {
    let seen_until_ms = (u64::from(device.last_seen_day) + 1) * DAY_MS;
    let seen_until_ms = seen_until_ms.max(step.sums.resumed_ms);
    seen_until_ms.saturating_add(step.limits.device_idle_max_ms)
}
