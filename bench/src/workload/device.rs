//! The parts of a simulated device that are independent of its protocol.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use roost_client::Relation;
use tokio::sync::{Semaphore, mpsc};
use uuid::Uuid;

use super::ledger::{Counts, DeviceId, Ledger};
use crate::progress;

pub(super) const BODY_BYTES: usize = 256;
/// Maximum number of concurrent logins. Further devices wait.
pub(super) const LOGINS_MAX: usize = 256;
/// Time without input after which a leaving device disconnects, if nothing is in flight.
pub(super) const LEAVE_DELAY: Duration = Duration::from_millis(500);

/// State that the devices share with the scenario.
pub(crate) struct Shared {
    /// Amount by which the devices' clocks are ahead of real time.
    pub(crate) clock_offset: Cell<Duration>,
    pub(super) ledger: RefCell<Ledger>,
    pub(super) logins: Semaphore,
}

/// The messages to send during one online period. The device goes offline when the channel closes.
/// Its length is bounded by the workload's limit on messages in flight.
pub(super) type OnlinePeriod = mpsc::UnboundedReceiver<Outgoing>;

pub(super) struct Outgoing {
    pub(super) id: Uuid,
    /// Address of a user or a group.
    pub(super) to: String,
    pub(super) relation: Option<Relation>,
}

pub(super) struct Device {
    pub(super) id: DeviceId,
    /// The user's number in [`crate::users`].
    pub(super) account: u32,
    pub(super) periods: mpsc::UnboundedReceiver<OnlinePeriod>,
    pub(super) shared: Rc<Shared>,
}

impl Shared {
    pub(super) fn new(users: usize) -> Self {
        Self {
            clock_offset: Cell::default(),
            ledger: RefCell::new(Ledger::new(users)),
            logins: Semaphore::new(LOGINS_MAX),
        }
    }

    /// Returns the activity since the previous call.
    pub(crate) fn take_counts(&self) -> Counts {
        std::mem::take(&mut self.ledger.borrow_mut().counts)
    }
}

impl Device {
    pub(super) fn record_login(&self) {
        self.shared.ledger.borrow_mut().pending_logins[self.id.user] -= 1;
    }

    pub(super) fn record_delivery(&self, id: Uuid) {
        self.shared.ledger.borrow_mut().record_delivery(self.id, id);
    }

    /// Counts a retry, and logs a sample of the reasons.
    pub(super) fn record_retry(&self, reason: &str) {
        let retries = &mut self.shared.ledger.borrow_mut().counts.retries;
        *retries += 1;
        if retries.is_power_of_two() {
            progress::log("workload", &format!("retry {retries}: {reason}"));
        }
    }

    /// Whether a message that was sent while the user was online has yet to arrive.
    pub(super) fn awaits_message(&self) -> bool {
        self.shared.ledger.borrow().has_in_flight(self.id.user)
    }
}

/// Returns random bytes, which are incompressible like end-to-end encrypted content.
pub(crate) fn random_body(bytes: usize) -> Vec<u8> {
    let mut body = vec![0; bytes];
    rand::fill(&mut body[..]);
    body
}
