//! The counts and latencies of one generator process.

use std::cell::RefCell;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};

use super::bodies::Bodies;
use super::last_member::LastMemberTracker;
use crate::latency::Latencies;

/// Counts since the measurement began. Shared by all tasks of the process, which has one thread.
pub(super) struct Recorder {
    pub(super) bodies: Bodies,
    outcome: RefCell<Outcome>,
    last_member: RefCell<LastMemberTracker>,
}

/// What a process counted, or several together.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Outcome {
    /// Messages that have gone the whole path of the job.
    pub(crate) done: u64,
    /// Rejections, including those after which a message was sent again, and sessions that were redirected to another server.
    pub(crate) rejected: u64,
    /// From due to *accepted*.
    pub(crate) accepted: Latencies,
    /// From due to the receiver.
    pub(crate) delivered: Latencies,
    /// From due to the sender's *delivered*.
    pub(crate) told: Latencies,
    /// From *accepted* to the last member of the group.
    pub(crate) last_member: Latencies,
    /// For each careful pair, the longest latency from due to the receiver.
    pub(crate) worst: Latencies,
    /// Accepted messages that never reached the receiver of a careful pair.
    pub(crate) lost: u64,
    /// Messages that reached the receiver of a careful pair more than once.
    pub(crate) twice: u64,
}

impl Outcome {
    pub(crate) fn merge(&mut self, other: &Self) {
        self.done += other.done;
        self.rejected += other.rejected;
        self.accepted.merge(&other.accepted);
        self.delivered.merge(&other.delivered);
        self.told.merge(&other.told);
        self.last_member.merge(&other.last_member);
        self.worst.merge(&other.worst);
        self.lost += other.lost;
        self.twice += other.twice;
    }
}

impl Recorder {
    pub(super) fn new() -> Self {
        Self {
            bodies: Bodies::new(),
            outcome: RefCell::default(),
            last_member: RefCell::default(),
        }
    }

    /// Each message goes to a group with this number of members beside the sender.
    pub(super) fn expect_members(&self, members: u32) {
        self.last_member.replace(LastMemberTracker::new(members));
    }

    pub(super) fn done(&self) -> u64 {
        self.outcome.borrow().done
    }

    pub(super) fn clear(&self) {
        self.outcome.take();
    }

    pub(super) fn outcome(&self) -> Outcome {
        self.outcome.take()
    }

    /// This number of messages has gone the whole path.
    pub(super) fn record_completed(&self, messages: u64) {
        self.outcome.borrow_mut().done += messages;
    }

    pub(super) fn record_rejection(&self) {
        self.outcome.borrow_mut().rejected += 1;
    }

    pub(super) fn record_accepted(&self, due: Instant) {
        self.outcome.borrow_mut().accepted.record(due.elapsed());
        self.record_last_member(self.last_member.borrow_mut().record_accepted(due));
    }

    /// The receiver has received this body.
    ///
    /// # Errors
    /// When no sender of this process made it.
    pub(super) fn record_delivered(&self, body: &[u8]) -> Result<()> {
        let due = self.bodies.due(body);
        let due = due.context("a body that no sender here made")?;
        self.outcome.borrow_mut().delivered.record(due.elapsed());
        self.record_last_member(self.last_member.borrow_mut().record_delivered(due));
        Ok(())
    }

    fn record_last_member(&self, last_member: Option<Duration>) {
        if let Some(latency) = last_member {
            self.outcome.borrow_mut().last_member.record(latency);
        }
    }

    pub(super) fn record_receipt(&self, due: Instant) {
        self.outcome.borrow_mut().told.record(due.elapsed());
    }

    pub(super) fn record_duplicate(&self) {
        self.outcome.borrow_mut().twice += 1;
    }

    /// A careful pair has finished, with its longest delivery and the number of lost messages.
    pub(super) fn record_pair_result(&self, worst: Duration, lost: u64) {
        let mut outcome = self.outcome.borrow_mut();
        outcome.worst.record(worst);
        outcome.lost += lost;
    }
}
