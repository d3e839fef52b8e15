//! Latency from the acceptance of a group message to its delivery to the last member.

use std::collections::HashMap;
use std::time::{Duration, Instant};

/// Tracks messages that have not yet reached every member. They are keyed by due time, which is
/// unique within a process.
#[derive(Default)]
pub(super) struct LastMemberTracker {
    /// Number of members that receive each message, or 0 if messages are not sent to a group.
    member_count: u32,
    pending: HashMap<Instant, PendingMessage>,
}

#[derive(Default)]
struct PendingMessage {
    accepted_at: Option<Instant>,
    delivery_count: u32,
}

impl LastMemberTracker {
    pub(super) fn new(member_count: u32) -> Self {
        Self {
            member_count,
            pending: HashMap::new(),
        }
    }

    /// Records that the sender saw the message accepted. Returns the latency if all members have
    /// already received it.
    pub(super) fn record_accepted(&mut self, due: Instant) -> Option<Duration> {
        self.update(due, |message| message.accepted_at = Some(Instant::now()))
    }

    /// Records a delivery to one member. Returns the latency if this was the last member and the
    /// sender has seen the message accepted.
    pub(super) fn record_delivered(&mut self, due: Instant) -> Option<Duration> {
        self.update(due, |message| message.delivery_count += 1)
    }

    fn update(
        &mut self,
        due: Instant,
        apply: impl FnOnce(&mut PendingMessage),
    ) -> Option<Duration> {
        if self.member_count == 0 {
            return None;
        }
        let message = self.pending.entry(due).or_default();
        apply(message);
        let accepted_at = message
            .accepted_at
            .filter(|_| message.delivery_count == self.member_count)?;
        self.pending.remove(&due);
        Some(accepted_at.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn completes_after_acceptance_and_last_delivery_in_any_order() {
        let mut tracker = LastMemberTracker::new(2);
        let [first, second] = [0, 1].map(|n| Instant::now() + Duration::from_secs(n));
        assert!(
            tracker.record_accepted(first).is_none() && tracker.record_delivered(first).is_none()
        );
        assert!(
            tracker.record_delivered(second).is_none()
                && tracker.record_delivered(second).is_none()
        );
        assert!(
            tracker.record_delivered(first).is_some() && tracker.record_accepted(second).is_some()
        );
        assert!(
            LastMemberTracker::default()
                .record_delivered(first)
                .is_none()
        );
    }
}
