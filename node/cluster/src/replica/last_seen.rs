//! Notes once a day which devices are connected, so that they do not count as idle.
//!
//! A login only adds its device to a list, so it is not delayed. A device may stay connected for weeks without a new login:
//! once a day the leader goes through all attachments, some of them at a time.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use parking_lot::Mutex;
use roost_base::types::{DeviceId, UserId};
use roost_proto::storage::{Device, TouchDevice, command};

use super::reads::DeviceLookup;
use super::{Error, Replica, proposal};

const DAY_MS: u64 = 86_400_000;
/// Devices that wait to be recorded. Beyond it, a device is recorded later, from the list of attachments.
const PENDING_DEVICES_MAX: usize = 4096;
/// Of these, the devices that are recorded in one round.
const LOGINS_MAX: usize = 256;
/// Users whose attachments are looked at in one round.
const PAGE_USERS: usize = 64;

/// The devices that have connected and are not recorded yet.
#[derive(Default)]
pub(super) struct LastSeenTracker(Mutex<State>);

#[derive(Default)]
struct State {
    pending: BTreeSet<(UserId, DeviceId)>,
    /// The day on which all attachments were looked at, in days since the Unix epoch.
    scanned_day: u64,
    /// Today, the attachments of users up to this one were looked at.
    after: Option<UserId>,
}

impl LastSeenTracker {
    /// Notes that a device has logged in.
    pub(super) fn record_login(&self, user: UserId, device: &Device, now_ms: u64) {
        if needs_touch(device, now_ms) {
            let mut state = self.0.lock();
            if state.pending.len() < PENDING_DEVICES_MAX {
                state.pending.insert((user, DeviceId(device.device)));
            }
        }
    }

    /// Proposes the commands that record connected devices, at most one a day for each.
    pub(super) async fn flush(&self, replica: &Replica) -> Result<(), Error> {
        let now_ms = replica.clock.now_ms();
        let mut proposals = Vec::new();
        for (user, device) in self.next_devices(replica, now_ms / DAY_MS) {
            if let DeviceLookup::Found(_, row) = replica.device(user.as_str(), device.0)?
                && needs_touch(&row, now_ms)
            {
                let touch = command::Command::TouchDevice(TouchDevice {
                    user: user.to_string(),
                    device: device.0,
                    has_left: false,
                });
                proposals.push(replica.propose_encoded(proposal::encode_lingering(touch)));
            }
        }
        try_join_all(proposals).await.map(drop)
    }

    /// The devices that have logged in, and those of the next page of attachments.
    fn next_devices(&self, replica: &Replica, today: u64) -> BTreeSet<(UserId, DeviceId)> {
        let mut state = self.0.lock();
        let logins = std::iter::from_fn(|| state.pending.pop_first());
        let mut devices: BTreeSet<_> = logins.take(LOGINS_MAX).collect();
        if state.scanned_day != today {
            let page = replica
                .delivery
                .attached_devices(state.after.as_ref(), PAGE_USERS);
            state.after = page.last().map(|(user, _)| user.clone());
            if page.is_empty() {
                state.scanned_day = today;
            }
            devices.extend(page);
        }
        devices
    }
}

/// Whether it is not recorded that the device is back: today, or since its last wake-up.
fn needs_touch(device: &Device, now_ms: u64) -> bool {
    u64::from(device.last_seen_day) < now_ms / DAY_MS || device.wake_job.is_some()
}
