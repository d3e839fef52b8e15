//! Records once a day which devices are connected, so that they do not count as idle.
//!
//! A login only adds its device to an in-memory list, so recording does not delay the login.
//! Because a device may stay connected for weeks without logging in again, the leader also scans
//! all attachments once a day, one page at a time.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use parking_lot::Mutex;
use roost_base::ids::{DeviceId, UserId};
use roost_proto::storage::{Device, JobId, TouchDevice, command};

use super::reads::DeviceLookup;
use super::{Error, Replica, proposal_encoding};

const DAY_MS: u64 = 86_400_000;
/// Maximum number of devices waiting to be recorded. Additional devices are recorded later, by the
/// attachment scan.
const PENDING_DEVICES_MAX: usize = 4096;
/// Maximum number of pending logins recorded per round.
const LOGINS_MAX: usize = 256;
/// Number of users whose attachments are scanned per round.
const USERS_PER_PAGE: usize = 64;

/// Tracks devices that have connected but have not been recorded yet.
#[derive(Default)]
pub(super) struct LastSeenTracker(Mutex<State>);

#[derive(Default)]
struct State {
    /// Devices that have logged in, each with its push job at that time.
    pending: BTreeMap<(UserId, DeviceId), Option<JobId>>,
    /// The day of the last complete attachment scan, in days since the Unix epoch.
    scanned_day: u64,
    /// The last user covered by today's scan.
    last_scanned_user: Option<UserId>,
}

impl LastSeenTracker {
    /// Queues a device that has logged in.
    pub(super) fn record_login(
        &self,
        user: UserId,
        device: &Device,
        is_for_session: bool,
        now_ms: u64,
    ) {
        if needs_touch(device, now_ms) {
            let mut state = self.0.lock();
            if state.pending.len() < PENDING_DEVICES_MAX {
                let key = (user, DeviceId(device.device));
                let job = state.pending.entry(key).or_default();
                *job = device.push_job.filter(|_| is_for_session).or(*job);
            }
        }
    }

    /// Proposes the commands that record connected devices, at most one per device per day.
    pub(super) async fn flush(&self, replica: &Replica) -> Result<(), Error> {
        let now_ms = replica.clock.now_ms();
        let mut proposals = Vec::new();
        for ((user, device), push_job) in self.next_devices(replica, now_ms / DAY_MS) {
            if let DeviceLookup::Found(_, row) = replica.device(user.as_str(), device.0)?
                && needs_touch(&row, now_ms)
            {
                let is_attached = replica.delivery.is_attached(&user, device);
                let touch = command::Command::TouchDevice(TouchDevice {
                    user: user.to_string(),
                    device: device.0,
                    went_offline: false,
                    push_job: if is_attached { row.push_job } else { push_job },
                });
                proposals.push(replica.propose_encoded(proposal_encoding::encode_lingering(touch)));
            }
        }
        try_join_all(proposals).await.map(drop)
    }

    /// Returns the devices that have logged in, plus those on the next page of attachments.
    fn next_devices(
        &self,
        replica: &Replica,
        today: u64,
    ) -> BTreeMap<(UserId, DeviceId), Option<JobId>> {
        let mut state = self.0.lock();
        let logins = std::iter::from_fn(|| state.pending.pop_first());
        let mut devices: BTreeMap<_, _> = logins.take(LOGINS_MAX).collect();
        if state.scanned_day != today {
            let page = replica
                .delivery
                .attached_devices(state.last_scanned_user.as_ref(), USERS_PER_PAGE);
            state.last_scanned_user = page.last().map(|(user, _)| user.clone());
            if page.is_empty() {
                state.scanned_day = today;
            }
            for device in page {
                devices.entry(device).or_default();
            }
        }
        devices
    }
}

/// Whether the device must be recorded as seen, because it has not been recorded today or has not
/// been recorded since its last push notification.
fn needs_touch(device: &Device, now_ms: u64) -> bool {
    u64::from(device.last_seen_day) < now_ms / DAY_MS || device.push_job.is_some()
}
