//! Tracks every message until it has reached each device that must receive it.

use std::collections::HashMap;
use std::time::Instant;

use uuid::Uuid;

use crate::latency::Latencies;

/// The indexes of a user and of one of their devices.
#[derive(Clone, Copy, Debug)]
pub(super) struct DeviceId {
    pub(super) user: usize,
    pub(super) index: usize,
}

/// A message that some of a user's devices have yet to receive.
pub(super) struct Expected {
    /// One bit per device.
    pub(super) devices: u8,
    pub(super) delivery: Delivery,
}

#[derive(Clone, Copy)]
pub(super) enum Delivery {
    /// To a recipient who was online at the given time, at which the message was due.
    Online(Instant),
    /// To the other device of a sender who is online.
    Copy,
    /// To all of the devices, once they connect.
    Queued,
    /// To whichever device connects first, like XMPP's offline storage.
    QueuedForAnyDevice,
}

/// The activity in one period.
#[derive(Default)]
pub(crate) struct Counts {
    pub(crate) messages: u64,
    /// Arrivals of a message at a device, including the sender's other device.
    pub(crate) deliveries: u64,
    /// Requests and sessions that the server rejected temporarily.
    pub(crate) retries: u64,
    /// Time from when a message was due until it reached a device of an online recipient.
    pub(crate) latencies: Latencies,
}

pub(super) struct Ledger {
    pub(super) counts: Counts,
    /// Number of logins in progress, by user.
    pub(super) pending_logins: Vec<usize>,
    expected: Vec<HashMap<Uuid, Expected>>,
    in_flight: usize,
}

impl Ledger {
    pub(super) fn new(users: usize) -> Self {
        Self {
            counts: Counts::default(),
            pending_logins: vec![0; users],
            expected: (0..users).map(|_| HashMap::new()).collect(),
            in_flight: 0,
        }
    }

    pub(super) fn insert(&mut self, user: usize, id: Uuid, expected: Expected) {
        if expected.devices != 0 {
            self.in_flight += usize::from(expected.is_in_flight());
            self.expected[user].insert(id, expected);
        }
    }

    /// Records an arrival. Redeliveries and messages from other loads are not counted.
    pub(super) fn record_delivery(&mut self, device: DeviceId, id: Uuid) {
        let bit = 1 << device.index;
        let expected = self.expected[device.user].get_mut(&id);
        let Some(expected) = expected.filter(|expected| expected.devices & bit != 0) else {
            return;
        };
        expected.devices &= !bit;
        self.counts.deliveries += 1;
        match expected.delivery {
            Delivery::Online(due) => self.counts.latencies.record(due.elapsed()),
            Delivery::QueuedForAnyDevice => expected.devices = 0,
            Delivery::Copy | Delivery::Queued => {}
        }
        if expected.devices == 0 {
            self.in_flight -= usize::from(expected.is_in_flight());
            self.expected[device.user].remove(&id);
        }
    }

    /// Returns the number of messages on their way to online users, counted once per user.
    pub(super) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(super) fn has_in_flight(&self, user: usize) -> bool {
        self.expected[user].values().any(Expected::is_in_flight)
    }

    /// Returns the number of messages that one of the user's devices has yet to receive.
    pub(super) fn undelivered(&self, user: usize) -> usize {
        self.expected[user].len()
    }
}

impl Expected {
    fn is_in_flight(&self) -> bool {
        matches!(self.delivery, Delivery::Online(_) | Delivery::Copy)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_undelivered_until_every_device_has_it() {
        let mut ledger = Ledger::new(1);
        let id = Uuid::nil();
        let devices = 0b11;
        let delivery = Delivery::Online(Instant::now());
        ledger.insert(0, id, Expected { devices, delivery });
        for (index, remaining) in [(0, 1), (0, 1), (1, 0)] {
            ledger.record_delivery(DeviceId { user: 0, index }, id);
            assert_eq!(
                (ledger.undelivered(0), ledger.in_flight()),
                (remaining, remaining)
            );
        }
        assert_eq!(ledger.counts.deliveries, 2);
    }
}
