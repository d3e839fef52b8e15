//! Finds devices that need a wake-up: messages wait for them, and they are away.
//!
//! Only the leader knows which devices are away. It hears of new messages, and of devices that leave while messages wait. A new
//! leader has heard nothing, so it looks through all queues once.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::types::{DeviceId, UserId};
use roost_proto::storage::{DeviceName, WakeDevices, command};
use roost_state::shard::need;
use tokio::time::Instant;

use super::{Error, Replica, reader};

/// Devices that wait for their wake-up to be planned. If there are more, all queues are looked through again.
const WAITING_MAX: usize = 16_384;
/// Devices in one command.
const DEVICES_MAX: usize = 256;
/// Queues that are looked at in one round of a second.
const PAGE_QUEUES: usize = 1_024;
/// The time that clients have to attach at a new leader.
const ATTACH_WITHIN: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct Sleepers(Mutex<State>);

#[derive(Default)]
struct State {
    waiting: BTreeSet<(UserId, DeviceId)>,
    search: Option<Search>,
}

/// A look through all queues.
struct Search {
    from: Instant,
    /// The last queue that was looked at: its next expiry time and its user.
    after: Option<(u64, UserId)>,
}

impl Sleepers {
    /// Begins to look through all queues, because this replica leads from now on.
    pub(super) fn search(&self) {
        let mut state = self.0.lock();
        state.waiting.clear();
        state.search = Some(Search {
            from: Instant::now() + ATTACH_WITHIN,
            after: None,
        });
    }

    /// Notes devices that may need a wake-up.
    pub(super) fn add(&self, devices: impl IntoIterator<Item = (UserId, DeviceId)>) {
        let mut state = self.0.lock();
        for device in devices {
            if state.waiting.len() >= WAITING_MAX {
                state.search = Some(Search {
                    from: Instant::now(),
                    after: None,
                });
                return;
            }
            state.waiting.insert(device);
        }
    }

    /// Plans the wake-ups that are needed now. After an error it looks through all queues again.
    pub(super) async fn wake(&self, replica: &Replica) -> Result<(), Error> {
        self.add(replica.delivery.take_left());
        let planned = self.plan(replica).await;
        planned.inspect_err(|_| self.search())
    }

    async fn plan(&self, replica: &Replica) -> Result<(), Error> {
        self.look_further(replica)?;
        loop {
            let devices: Vec<DeviceName> = {
                let mut state = self.0.lock();
                let waiting = std::iter::from_fn(|| state.waiting.pop_first());
                waiting.take(DEVICES_MAX).map(name).collect()
            };
            if devices.is_empty() {
                return Ok(());
            }
            let devices = asleep(replica, devices)?;
            if !devices.is_empty() {
                let wake = command::Command::WakeDevices(WakeDevices { devices });
                replica.propose(wake).await?;
            }
        }
    }

    /// Looks at the next queues, if all queues are to be looked through.
    fn look_further(&self, replica: &Replica) -> Result<(), Error> {
        let after = match &self.0.lock().search {
            Some(search) if search.from <= Instant::now() => search.after.clone(),
            _ => return Ok(()),
        };
        let (view, now_ms) = (replica.view(), replica.clock.now_ms());
        let reader = reader(&view);
        let failed = |error| replica.read_failed(error);
        let queues = reader.queues(after.as_ref(), PAGE_QUEUES).map_err(failed)?;
        let mut found = Vec::new();
        for (_, name) in &queues {
            let user = reader.user(name.as_str()).map_err(failed)?;
            let user = user.unwrap_or_default();
            let devices = user.devices.iter();
            let asleep = devices.filter(|device| need(&user, device, now_ms).is_some());
            found.extend(asleep.map(|device| (name.clone(), DeviceId(device.device))));
        }
        let next = queues.into_iter().last();
        let mut state = self.0.lock();
        match (next, &mut state.search) {
            (Some(last), Some(search)) => search.after = Some(last),
            _ => state.search = None,
        }
        drop(state);
        self.add(found);
        Ok(())
    }
}

/// Of these devices, those that are away and need a wake-up.
fn asleep(replica: &Replica, devices: Vec<DeviceName>) -> Result<Vec<DeviceName>, Error> {
    let (view, now_ms) = (replica.view(), replica.clock.now_ms());
    let reader = reader(&view);
    let mut asleep = Vec::new();
    for device in devices {
        let user = reader.user(&device.user);
        let user = user.map_err(|error| replica.read_failed(error))?;
        let user = user.unwrap_or_default();
        let mut rows = user.devices.iter();
        let row = rows.find(|row| row.device == device.device);
        if row.is_some_and(|row| need(&user, row, now_ms).is_some()) && is_away(replica, &device) {
            asleep.push(device);
        }
    }
    Ok(asleep)
}

fn is_away(replica: &Replica, device: &DeviceName) -> bool {
    let user = UserId::parse(&device.user);
    user.is_ok_and(|user| !replica.delivery.is_attached(&user, DeviceId(device.device)))
}

fn name((user, device): (UserId, DeviceId)) -> DeviceName {
    DeviceName {
        user: user.to_string(),
        device: device.0,
    }
}
