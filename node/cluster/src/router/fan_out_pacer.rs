//! Spreads the deliveries of large groups over time.
//!
//! A message to a large group creates a row for every shard at once. If all of them were forwarded
//! together, the resulting deliveries, acks and receipts would queue ahead of other users'
//! messages. The pacer smooths such bursts, but does not limit throughput: under sustained load,
//! the excess is forwarded without delay.

use std::time::Duration;

use parking_lot::Mutex;
use roost_base::rate_limiters::Gcra;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupMessage, Inbound, InboundItem};
use roost_proto::v1::Cursor;
use tokio::time::Instant;

/// Time allowed for one delivery on a node with one CPU. This is about twice the cost of a
/// delivery, so that a burst leaves half of the CPU time for other work.
const DELIVERY_TIME: Duration = Duration::from_micros(600);
/// Number of group deliveries from which a row is paced.
const BURST_DELIVERIES: u32 = 16;
/// Maximum number of pending rows in an outbox that is paced. More mean that rows are piling up, so
/// pacing would limit throughput.
const PACED_ROWS_MAX: u64 = 32;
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

    /// Cuts the command off after its first burst, and waits until that may be forwarded.
    /// `pending_rows` is the length of its outbox.
    pub(super) async fn wait_for_turn(&self, inbound: &mut Inbound, pending_rows: u64) {
        let is_burst = |row: &InboundItem| group_deliveries(row) >= BURST_DELIVERIES;
        let mut messages = inbound
            .items
            .iter()
            .filter(|row| is_burst(row))
            .map(message_id);
        let first_message = messages.next();
        if let Some(index) = inbound.items.iter().position(is_burst)
            && pending_rows <= PACED_ROWS_MAX
            // Messages that wait together cost much less if they are delivered together.
            && messages.all(|message| Some(message) == first_message)
            && let Some(delay) = self.reserve(group_deliveries(&inbound.items[index]))
        {
            inbound.items.truncate(index + 1);
            tokio::time::sleep(delay).await;
        }
    }

    /// Returns the delay for these deliveries, or `None` if it would be too long.
    fn reserve(&self, deliveries: u32) -> Option<Duration> {
        let mut usage = self.usage.lock();
        let now = Instant::now();
        let delay = usage.outstanding(now);
        if delay > DELAY_MAX {
            return None;
        }
        usage.charge(now, self.delivery_time * deliveries);
        Some(delay)
    }
}

/// Whether the command delivers to so many group members that it would noticeably delay a message
/// in the same log entry.
pub(super) fn is_burst(inbound: &Inbound) -> bool {
    inbound.items.iter().map(group_deliveries).sum::<u32>() >= BURST_DELIVERIES
}

fn group_deliveries(row: &InboundItem) -> u32 {
    group_message(row).map_or(0, |message| message.to.len() as u32)
}

/// Returns the group and the position in it that identify a row's message.
fn message_id(row: &InboundItem) -> Option<(&str, Option<Cursor>)> {
    let envelope = group_message(row)?.envelope.as_ref()?;
    Some((&envelope.group, envelope.message_ref))
}

fn group_message(row: &InboundItem) -> Option<&GroupMessage> {
    match row.item.as_ref()?.content.as_ref()? {
        Content::GroupMessage(message) => Some(message),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use roost_proto::storage::{OutboxItem, Recipient};

    use super::*;

    /// Paces two rows of this size. Returns the number that are forwarded, and their delay in ms.
    async fn pace(pacer: &FanOutPacer, members: usize, pending_rows: u64) -> (usize, u128) {
        let content = Some(Content::GroupMessage(GroupMessage {
            to: vec![Recipient::default(); members],
            ..GroupMessage::default()
        }));
        let item = Some(OutboxItem {
            content,
            ..OutboxItem::default()
        });
        let mut inbound = Inbound {
            items: vec![InboundItem { number: 1, item }; 2],
            ..Inbound::default()
        };
        let start = Instant::now();
        pacer.wait_for_turn(&mut inbound, pending_rows).await;
        (inbound.items.len(), start.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn spreads_a_burst_but_delays_neither_small_groups_nor_the_excess() {
        let pacer = FanOutPacer::new(2);
        assert_eq!(pace(&pacer, 100, 2).await, (1, 0));
        assert_eq!(pace(&pacer, 100, 2).await, (1, 30));
        assert_eq!(pace(&pacer, 10, 2).await, (2, 0));
        assert_eq!(pace(&pacer, 100, PACED_ROWS_MAX + 1).await, (2, 0));
        pacer.reserve(2_000);
        assert_eq!(pace(&pacer, 100, 2).await, (2, 0));
    }
}
