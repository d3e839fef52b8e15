//! Finds devices that need a push notification because they are offline and have queued messages.
//!
//! Only the leader knows which devices are offline. The scanner is notified of new messages, and of
//! devices that disconnect with messages still queued. A new leader has missed those events, so it
//! scans all queues once.
//!
//! A connection can die silently, and a call is over before the server notices. An attached device
//! therefore counts as offline if it does not acknowledge a call in time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::ids::{DeviceId, UserId};
use roost_proto::storage::{Device, DeviceRef, WakeDevices, command};
use roost_state::shard::{needs_call_push, needs_push};
use tokio::time::Instant;

use super::{Error, Replica, reader};

/// Maximum number of devices waiting for a push notification to be scheduled. On overflow, all
/// queues are rescanned.
const PENDING_DEVICES_MAX: usize = 16_384;
/// Maximum number of devices per command.
const DEVICES_MAX: usize = 256;
/// Number of queues scanned per one-second round.
const QUEUES_PER_PAGE: usize = 1_024;
/// Time that clients get to attach to a new leader before it scans the queues for offline devices.
const ATTACH_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// Time that an attached device gets to acknowledge a call.
const CALL_ACK_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct PushScanner(Mutex<State>);

#[derive(Default)]
struct State {
    pending: BTreeSet<(UserId, DeviceId)>,
    /// The attached devices that have not acknowledged a call, with their deadlines.
    called: BTreeMap<(UserId, DeviceId), Instant>,
    scan: Option<Scan>,
}

/// A scan of all queues.
struct Scan {
    start_at: Instant,
    /// The last queue scanned, identified by its next expiry time and its user.
    after: Option<(u64, UserId)>,
}

impl PushScanner {
    /// Schedules a scan of all queues. Called when this replica becomes the leader.
    pub(super) fn start_scan(&self) {
        let mut state = self.0.lock();
        state.pending.clear();
        state.scan = Some(Scan {
            start_at: Instant::now() + ATTACH_GRACE_PERIOD,
            after: None,
        });
    }

    /// Queues devices that may need a push notification.
    pub(super) fn add(&self, devices: impl IntoIterator<Item = (UserId, DeviceId)>) {
        let mut state = self.0.lock();
        for device in devices {
            if state.pending.len() >= PENDING_DEVICES_MAX {
                state.scan = Some(Scan {
                    start_at: Instant::now(),
                    after: None,
                });
                return;
            }
            state.pending.insert(device);
        }
    }

    /// Schedules the push notifications that are needed now. An error triggers a rescan of all
    /// queues.
    pub(super) async fn schedule_pushes(&self, replica: &Replica) -> Result<(), Error> {
        self.add(replica.delivery.take_detached());
        let result = self.schedule_pending(replica).await;
        result.inspect_err(|_| self.start_scan())
    }

    async fn schedule_pending(&self, replica: &Replica) -> Result<(), Error> {
        self.scan_next_page(replica)?;
        let overdue: BTreeSet<_> = {
            let (mut state, now) = (self.0.lock(), Instant::now());
            let overdue = state.called.extract_if(.., |_, deadline| *deadline <= now);
            overdue.map(|(device, _)| device).collect()
        };
        self.add(overdue.iter().cloned());
        loop {
            let devices: Vec<_> = {
                let mut state = self.0.lock();
                let pending = std::iter::from_fn(|| state.pending.pop_first());
                pending.take(DEVICES_MAX).collect()
            };
            if devices.is_empty() {
                return Ok(());
            }
            let wake = self.wake_command(replica, devices, &overdue)?;
            if !wake.devices.is_empty() {
                replica.propose(command::Command::WakeDevices(wake)).await?;
            }
        }
    }

    /// Scans the next page of queues, if a scan is in progress.
    fn scan_next_page(&self, replica: &Replica) -> Result<(), Error> {
        let after = match &self.0.lock().scan {
            Some(scan) if scan.start_at <= Instant::now() => scan.after.clone(),
            _ => return Ok(()),
        };
        let view = replica.view();
        let now_ms = replica.clock.now_ms();
        let reader = reader(&view);
        let on_error = |error| replica.handle_read_error(error);
        let queues = reader
            .queues(after.as_ref(), QUEUES_PER_PAGE)
            .map_err(on_error)?;
        let mut candidates = Vec::new();
        for (_, name) in &queues {
            let user = reader.user(name.to_ref()).map_err(on_error)?;
            let user = user.unwrap_or_default();
            let devices = user.devices.iter();
            let targets = devices.filter(|device| needs_push(&user, device, now_ms));
            candidates.extend(targets.map(|device| (name.clone(), DeviceId(device.device))));
        }
        let last_queue = queues.into_iter().last();
        let mut state = self.0.lock();
        match (last_queue, &mut state.scan) {
            (Some(last), Some(scan)) => scan.after = Some(last),
            _ => state.scan = None,
        }
        drop(state);
        self.add(candidates);
        Ok(())
    }

    /// Returns the command for those of `devices` that need a push notification now: they are
    /// offline, or `overdue` with their acknowledgment of a call.
    fn wake_command(
        &self,
        replica: &Replica,
        devices: Vec<(UserId, DeviceId)>,
        overdue: &BTreeSet<(UserId, DeviceId)>,
    ) -> Result<WakeDevices, Error> {
        let view = replica.view();
        let now_ms = replica.clock.now_ms();
        let reader = reader(&view);
        let mut wake = WakeDevices::default();
        for key in devices {
            let (user_id, DeviceId(device)) = &key;
            let user = reader.user(user_id.to_ref());
            let user = user.map_err(|error| replica.handle_read_error(error))?;
            let user = user.unwrap_or_default();
            let is_attached =
                |row: &Device| replica.delivery.is_attached(user_id, DeviceId(row.device));
            let Some(row) = user.devices.iter().find(|row| row.device == *device) else {
                continue;
            };
            let is_called = needs_call_push(&user, row, now_ms);
            if !is_attached(row) && needs_push(&user, row, now_ms)
                || is_called && overdue.contains(&key)
            {
                if user.devices.iter().any(is_attached) {
                    wake.attached_users.push(user_id.to_string());
                }
                wake.devices.push(DeviceRef {
                    user: user_id.to_string(),
                    device: *device,
                });
            } else if is_called {
                // The number of attachments limits this map.
                let deadline = Instant::now() + CALL_ACK_TIMEOUT;
                self.0.lock().called.entry(key).or_insert(deadline);
            }
        }
        Ok(wake)
    }
}
