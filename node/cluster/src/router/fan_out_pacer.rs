//! Spreads the deliveries of large groups over time.
//!
//! A message to a large group creates a row for every shard at once. If all of them were forwarded
//! together, the resulting deliveries, acks and receipts would queue ahead of other users' messages.
//! The pacer smooths such bursts, but does not limit throughput: under sustained load, the excess is
//! forwarded without delay.

use std::ops::RangeInclusive;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::rate_limiters::Gcra;
use roost_proto::storage::Inbound;
use roost_proto::storage::outbox_item::Content;
use tokio::time::Instant;

/// Time allowed for one delivery on a node with one CPU. This is about twice the cost of a delivery,
/// so that a burst leaves half of the CPU time for other work.
const DELIVERY_TIME: Duration = Duration::from_micros(600);
/// Numbers of group deliveries for which a command is paced. Fewer deliveries are not a burst. More
/// mean that rows are piling up in the outbox, so pacing would limit throughput.
const PACED_DELIVERIES: RangeInclusive<u32> = 9..=128;
/// Maximum time that a command is delayed. A command that would have to wait longer is forwarded
/// immediately.
const DELAY_MAX: Duration = Duration::from_millis(500);

/// Paces the group deliveries of all shards that a node leads.
pub(super) struct FanOutPacer {
    delivery_time: Duration,
    usage: Mutex<Gcra>,
}

impl FanOutPacer {
    /// Creates the pacer of a node with this number of CPUs.
    pub(super) fn new(cpus: u32) -> Self {
        Self {
            delivery_time: DELIVERY_TIME / cpus,
            usage: Mutex::new(Gcra(Instant::now())),
        }
    }

    /// Waits until the command may be forwarded.
    pub(super) async fn wait_for_turn(&self, inbound: &Inbound) {
        let delay = self.reserve(group_deliveries(inbound));
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
    }

    fn reserve(&self, deliveries: u32) -> Duration {
        if !PACED_DELIVERIES.contains(&deliveries) {
            return Duration::ZERO;
        }
        let (mut usage, now) = (self.usage.lock(), Instant::now());
        let delay = usage.outstanding(now);
        if delay > DELAY_MAX {
            return Duration::ZERO;
        }
        usage.charge(now, self.delivery_time * deliveries);
        delay
    }
}

/// Whether the command delivers to so many group members that it would noticeably delay a message
/// in the same log entry.
pub(super) fn is_burst(inbound: &Inbound) -> bool {
    group_deliveries(inbound) >= *PACED_DELIVERIES.start()
}

fn group_deliveries(inbound: &Inbound) -> u32 {
    let items = inbound.items.iter().filter_map(|row| row.item.as_ref());
    let deliveries = items.map(|item| match &item.content {
        Some(Content::GroupMessage(message)) => message.to.len() as u32,
        _ => 0,
    });
    deliveries.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn spreads_a_burst_but_delays_neither_small_groups_nor_the_excess() {
        let pacer = FanOutPacer::new(2);
        let delays: Vec<_> = (0..20).map(|_| pacer.reserve(100).as_millis()).collect();
        assert_eq!(delays[..3], [0, 30, 60]);
        assert_eq!(delays[16..], [480, 0, 0, 0]);
        tokio::time::advance(Duration::from_millis(400)).await;
        assert_eq!(pacer.reserve(8), Duration::ZERO);
        assert_eq!(pacer.reserve(129), Duration::ZERO);
        assert_eq!(pacer.reserve(100), Duration::from_millis(110));
    }
}
