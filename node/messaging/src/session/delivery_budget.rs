//! The memory that a node's sessions share for entries in flight (contract C7).
//!
//! An entry is in flight from the moment that the leader may push it until the client acknowledges
//! it. That covers every buffer on the way, whatever the transport, including the kernel's.
//!
//! Each session owns [`OWN_BYTES`], so short messages never wait for other sessions. For more, it
//! borrows from the budget. The more sessions borrow, the smaller their shares become, down to one
//! entry at a time in FIFO order. A session repays its loan as its client acknowledges entries,
//! and is evicted if it does not while others are waiting. Sessions that acknowledge slowly then
//! share half of the budget, so that the others need not queue behind them. Clients that return to
//! a backlog have no known pace yet, so an eighth is reserved for those that are keeping up.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use roost_base::metrics;
use roost_proto::peer::MemoryReturned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep_until};

/// Memory for entries in flight that each session has without borrowing, in bytes.
const OWN_BYTES: u64 = 8 * 1024;

/// Number of shares per borrower into which the free memory is divided. With four, the first 30
/// borrowers leave half of the budget for all later ones.
const SHARES_PER_BORROWER: u64 = 4;

/// Interval at which a session that has a loan checks whether it still needs it.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// Time until an ack above which a session counts as slow.
const SLOW_ACK_TIME: Duration = Duration::from_secs(2);

/// Permits of the budget and, for a slow session, of its slow half.
type Permits = (OwnedSemaphorePermit, Option<OwnedSemaphorePermit>);

/// How fast a client acknowledges entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    /// The client has not acknowledged anything since it connected at this time.
    Unknown(Instant),
    /// Its last ack came within [`SLOW_ACK_TIME`], or it had no backlog to begin with.
    Prompt,
    Slow,
}

/// A node's budget.
pub(super) struct DeliveryBudget {
    /// One permit for each free byte outside the reserve.
    free: Arc<Semaphore>,
    /// One permit for each free byte that only prompt sessions may wait for.
    reserve: Arc<Semaphore>,
    /// One permit for each byte that slow sessions may still wait for.
    slow_half: Arc<Semaphore>,
    bytes: u64,
    /// Number of sessions that have a loan or are waiting for one.
    borrowers: AtomicU64,
    waiters: AtomicU64,
}

impl DeliveryBudget {
    /// Creates a budget of `bytes`, seven eighths of which must be enough for the largest entry.
    pub(super) fn new(bytes: u64) -> Arc<Self> {
        Arc::new(Self {
            free: Arc::new(Semaphore::new((bytes - bytes / 8) as usize)),
            reserve: Arc::new(Semaphore::new(bytes as usize / 8)),
            slow_half: Arc::new(Semaphore::new(bytes as usize / 2)),
            bytes,
            borrowers: AtomicU64::new(0),
            waiters: AtomicU64::new(0),
        })
    }

    fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }
}

/// One session's memory for entries in flight. All sizes are in bytes.
pub(super) struct Allowance {
    budget: Arc<DeliveryBudget>,
    /// Largest loan that the session's window can make use of.
    loan_max: u64,
    /// Credits that the leader holds, or has used for pushes that have not arrived yet.
    granted: u64,
    /// Entries that the client has not acknowledged.
    unacknowledged: u64,
    /// Size of the entry that the leader cannot push, or 0.
    needed: u64,
    pace: Pace,
    /// Boxed, because most sessions have none.
    loan: Option<Box<Loan>>,
}

struct Loan {
    budget: Arc<DeliveryBudget>,
    permit: Option<OwnedSemaphorePermit>,
    /// The loan's part of the slow half, if it had to wait for that.
    slow_permit: Option<OwnedSemaphorePermit>,
    /// The session's place in the queue for the budget. It holds no permit while it waits, so
    /// waiters cannot block each other.
    waiter: Option<BoxFuture<'static, Option<Permits>>>,
    review_at: Instant,
    /// Whether the leader has pushed or requested anything since the last review.
    was_used: bool,
    /// Whether the session takes its full share, rather than only what it has committed.
    wants_share: bool,
}

impl Allowance {
    pub(super) fn new(budget: Arc<DeliveryBudget>, loan_max: u64) -> Self {
        Self {
            budget,
            loan_max,
            granted: 0,
            unacknowledged: 0,
            needed: 0,
            pace: Pace::Unknown(Instant::now()),
            loan: None,
        }
    }

    /// Forgets the credits of the previous attachment, and returns those for a new one.
    pub(super) fn reattach(&mut self) -> u64 {
        (self.granted, self.needed) = (0, 0);
        self.resize_loan();
        self.granted = self.free();
        self.granted
    }

    pub(super) fn record_push(&mut self, bytes: u64) {
        self.granted = self.granted.saturating_sub(bytes);
        self.unacknowledged += bytes;
        if let Some(loan) = &mut self.loan {
            loan.was_used = true;
        }
    }

    /// Records an ack of `bytes`, the oldest of which were sent `delay` ago.
    pub(super) fn record_ack(&mut self, bytes: u64, delay: Duration) {
        let pace = if delay > SLOW_ACK_TIME {
            Pace::Slow
        } else {
            Pace::Prompt
        };
        if std::mem::replace(&mut self.pace, pace) != pace
            && let Some(loan) = &mut self.loan
        {
            // The next call to `next_grant` joins the queues for the new pace.
            loan.stop_waiting();
        }
        self.unacknowledged -= bytes;
        // The next entry must queue behind those of other sessions.
        let committed = self.committed();
        if let Some(loan) = self.loan.as_mut().filter(|_| self.budget.has_waiters()) {
            loan.try_resize(committed);
        }
    }

    pub(super) fn record_return(&mut self, returned: MemoryReturned) {
        self.granted = self.granted.saturating_sub(returned.bytes);
        // If a grant is on its way, the leader asks again unless that one is enough.
        if returned.needed_bytes > 0 && self.granted == 0 {
            self.needed = returned.needed_bytes;
            if let Pace::Unknown(since) = self.pace
                && self.loan.is_none()
                && self.unacknowledged == 0
                && since.elapsed() > SLOW_ACK_TIME
            {
                self.pace = Pace::Prompt;
            }
            let loan = (self.loan).get_or_insert_with(|| Loan::new(&self.budget));
            (loan.was_used, loan.wants_share) = (true, true);
        }
    }

    /// Whether the leader has more entries than the session has memory for.
    pub(super) fn is_exhausted(&self) -> bool {
        self.needed > 0
    }

    /// Whether other sessions are waiting for memory that only this client's ack can free.
    pub(super) fn blocks_others(&self) -> bool {
        self.unacknowledged > OWN_BYTES && self.budget.has_waiters()
    }

    /// Adjusts the loan to the session's current share, and returns the credits that the caller must
    /// grant to the leader. Grants are batched, like those of the window.
    pub(super) fn next_grant(&mut self) -> Option<u64> {
        self.resize_loan();
        let free = self.free();
        let threshold = match self.needed {
            0 => self.limit() / 2,
            needed => needed,
        };
        (free >= threshold).then(|| {
            (self.granted, self.needed) = (self.granted + free, 0);
            free
        })
    }

    /// Completes when a waiting session has got its loan, or when the loan is due for a review.
    /// Never completes without a loan. Call [`Allowance::next_grant`] afterward. Cancel-safe.
    ///
    /// Returns whether the caller must first reclaim the leader's credits, because the leader does
    /// not use them or other sessions need them.
    pub(super) async fn review(&mut self) -> bool {
        let Some(loan) = &mut self.loan else {
            return std::future::pending().await;
        };
        if loan.waiter.is_some() {
            loan.acquire().await;
            return false;
        }
        Box::pin(sleep_until(loan.review_at)).await;
        loan.review_at = Instant::now() + REVIEW_INTERVAL;
        let was_used = std::mem::take(&mut loan.was_used);
        loan.wants_share = self.needed > 0 || was_used && !self.budget.has_waiters();
        !loan.wants_share && self.granted > 0
    }

    /// Returns the part of the loan that the session cannot repay at the moment.
    fn committed(&self) -> u64 {
        (self.granted + self.unacknowledged).saturating_sub(OWN_BYTES)
    }

    fn limit(&self) -> u64 {
        OWN_BYTES + self.loan.as_ref().map_or(0, |loan| loan.bytes())
    }

    fn free(&self) -> u64 {
        (self.limit()).saturating_sub(self.granted + self.unacknowledged)
    }

    fn resize_loan(&mut self) {
        let committed = self.committed();
        let required = (self.granted + self.unacknowledged + self.needed).saturating_sub(OWN_BYTES);
        let Some(loan) = &mut self.loan else { return };
        let share = if loan.wants_share {
            loan.share().min(self.loan_max)
        } else {
            0
        };
        if committed > 0 || required == 0 {
            // Beyond its share, a session that has a loan waits for its own client's acks.
            loan.stop_waiting();
            loan.try_resize(share.max(committed));
        } else if loan.waiter.is_none() {
            let has_memory = if self.pace == Pace::Slow && self.budget.has_waiters() {
                loan.bytes() >= required
            } else {
                loan.try_resize(share.max(required)) || loan.try_resize(required)
            };
            if !has_memory {
                loan.wait_for(required, self.pace);
            }
        }
        if loan.bytes() == 0 && self.needed == 0 {
            self.loan = None;
        }
    }
}

impl Loan {
    fn new(budget: &Arc<DeliveryBudget>) -> Box<Self> {
        budget.borrowers.fetch_add(1, Ordering::Relaxed);
        Box::new(Self {
            budget: Arc::clone(budget),
            permit: None,
            slow_permit: None,
            waiter: None,
            review_at: Instant::now() + REVIEW_INTERVAL,
            was_used: false,
            wants_share: false,
        })
    }

    fn bytes(&self) -> u64 {
        self.permit.as_ref().map_or(0, |it| it.num_permits() as u64)
    }

    /// Returns the part of the budget that the loan comes from.
    fn source(&self) -> &Arc<Semaphore> {
        (self.permit.as_ref()).map_or(&self.budget.free, OwnedSemaphorePermit::semaphore)
    }

    fn share(&self) -> u64 {
        let available = self.source().available_permits() as u64 + self.bytes();
        let borrowers = self.budget.borrowers.load(Ordering::Relaxed);
        available / (SHARES_PER_BORROWER * (borrowers + 1))
    }

    /// Borrows or repays the difference to `bytes`. Returns false if the budget lacks it.
    fn try_resize(&mut self, bytes: u64) -> bool {
        let current = self.bytes();
        self.slow_permit.take_if(|_| bytes == 0);
        if bytes > current {
            let source = Arc::clone(self.source());
            let permit = source.try_acquire_many_owned((bytes - current) as u32);
            return permit.map(|permit| self.add(permit)).is_ok();
        }
        if let Some(permit) = self.permit.as_mut().filter(|_| bytes < current) {
            drop(permit.split((current - bytes) as usize));
            (metrics::BORROWED_BYTES.handle()).decrement((current - bytes) as f64);
        }
        self.permit.take_if(|_| bytes == 0);
        true
    }

    fn add(&mut self, permit: OwnedSemaphorePermit) {
        (metrics::BORROWED_BYTES.handle()).increment(permit.num_permits() as f64);
        match &mut self.permit {
            Some(held) => held.merge(permit),
            None => self.permit = Some(permit),
        }
    }

    fn wait_for(&mut self, bytes: u64, pace: Pace) {
        self.try_resize(0);
        let budget = Arc::clone(&self.budget);
        let acquire =
            |from: &Arc<Semaphore>, bytes| Arc::clone(from).acquire_many_owned(bytes as u32);
        self.waiter = Some(Box::pin(async move {
            let mut slow_permit = None;
            if pace == Pace::Slow {
                let bytes = bytes.min(budget.bytes / 2);
                slow_permit = Some(acquire(&budget.slow_half, bytes).await.ok()?);
            }
            let may_use_reserve = pace == Pace::Prompt && bytes <= budget.bytes / 8;
            let permit = tokio::select! {
                biased;
                permit = acquire(&budget.free, bytes) => permit,
                permit = acquire(&budget.reserve, bytes), if may_use_reserve => permit,
            };
            Some((permit.ok()?, slow_permit))
        }));
        self.budget.waiters.fetch_add(1, Ordering::Relaxed);
        metrics::WAITING_SESSIONS.handle().increment(1.0);
    }

    fn stop_waiting(&mut self) {
        if self.waiter.take().is_some() {
            self.budget.waiters.fetch_sub(1, Ordering::Relaxed);
            metrics::WAITING_SESSIONS.handle().decrement(1.0);
        }
    }

    async fn acquire(&mut self) {
        // The semaphores are never closed.
        if let Some(waiter) = &mut self.waiter
            && let Some((permit, slow_permit)) = waiter.await
        {
            self.slow_permit = slow_permit;
            self.add(permit);
        }
        self.stop_waiting();
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        self.stop_waiting();
        self.try_resize(0);
        self.budget.borrowers.fetch_sub(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::collections::VecDeque;

    use futures::future::join_all;
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};
    use roost_state::testing::seeds;

    use super::*;

    const BUDGET_BYTES: u64 = 1 << 20;
    const LARGE_BYTES: u64 = 64 << 10;

    fn connect(budget: &Arc<DeliveryBudget>) -> Allowance {
        Allowance::new(Arc::clone(budget), BUDGET_BYTES)
    }

    /// Delivers entries of these sizes to a client that takes `ack_delay` for each. `in_flight` is
    /// the total of all sessions, beyond their own memory. Returns the longest time in which the
    /// client had nothing to read.
    async fn deliver(
        mut allowance: Allowance,
        in_flight: &Cell<u64>,
        mut queue: VecDeque<u64>,
        ack_delay: Duration,
    ) -> Duration {
        let mut credits = allowance.reattach();
        let mut unacknowledged = VecDeque::new();
        let (mut counted, mut has_asked) = (0, false);
        let (mut last_ack_at, mut longest_wait) = (Instant::now(), Duration::ZERO);
        let mut ack_at = last_ack_at;
        while !(queue.is_empty() && unacknowledged.is_empty() && allowance.loan.is_none()) {
            while let Some(bytes) = queue.pop_front_if(|bytes| *bytes <= credits) {
                if unacknowledged.is_empty() {
                    longest_wait = longest_wait.max(last_ack_at.elapsed());
                    ack_at = Instant::now() + ack_delay;
                }
                credits -= bytes;
                allowance.record_push(bytes);
                unacknowledged.push_back(bytes);
            }
            if let Some(&needed_bytes) = queue.front().filter(|_| !has_asked) {
                let bytes = std::mem::take(&mut credits);
                allowance.record_return(MemoryReturned {
                    bytes,
                    needed_bytes,
                });
                has_asked = true;
            }
            let bytes = (credits + unacknowledged.iter().sum::<u64>()).saturating_sub(OWN_BYTES);
            in_flight.set(in_flight.get() + bytes - std::mem::replace(&mut counted, bytes));
            assert!(in_flight.get() <= BUDGET_BYTES, "{}", in_flight.get());
            if let Some(grant) = allowance.next_grant() {
                (credits, has_asked) = (credits + grant, false);
                continue;
            }
            if queue.is_empty() && unacknowledged.is_empty() && allowance.loan.is_none() {
                break;
            }
            tokio::select! {
                reclaims = allowance.review() => if reclaims {
                    let bytes = std::mem::take(&mut credits);
                    allowance.record_return(MemoryReturned { bytes, needed_bytes: 0 });
                },
                () = sleep_until(ack_at), if !unacknowledged.is_empty() => {
                    allowance.record_ack(unacknowledged.pop_front().unwrap_or_default(), ack_delay);
                    (last_ack_at, ack_at) = (Instant::now(), Instant::now() + ack_delay);
                }
            }
        }
        longest_wait
    }

    /// Only a client that returns to a backlog must wait until the others have had a turn.
    #[tokio::test(start_paused = true)]
    async fn prompt_client_does_not_queue_behind_slow_ones() {
        const SLOW: Duration = Duration::from_secs(10);
        const PROMPT: Duration = Duration::from_millis(100);
        let (budget, in_flight) = (DeliveryBudget::new(BUDGET_BYTES), Cell::new(0));
        let large =
            |allowance, delay| deliver(allowance, &in_flight, [LARGE_BYTES; 10].into(), delay);
        let has_acknowledged = async {
            let sizes = [OWN_BYTES, LARGE_BYTES, LARGE_BYTES].into();
            deliver(connect(&budget), &in_flight, sizes, PROMPT).await
        };
        let was_idle = async {
            let allowance = connect(&budget);
            tokio::time::sleep(SLOW / 2).await;
            large(allowance, PROMPT).await
        };
        let has_backlog = async {
            tokio::time::sleep(8 * SLOW).await;
            large(connect(&budget), PROMPT).await
        };
        let slow = join_all((0..50).map(|_| large(connect(&budget), SLOW)));
        let (_, first, second, third) =
            tokio::join!(biased; slow, has_acknowledged, was_idle, has_backlog);
        assert_eq!([first, second, third], [Duration::ZERO; 3]);
    }

    /// The backlogs are a hundred times the budget.
    #[tokio::test(start_paused = true)]
    async fn backlogs_share_the_budget_fairly_and_return_it() {
        const SESSIONS: u32 = 100;
        const ACK_DELAY_MAX: Duration = Duration::from_millis(500);
        for seed in seeds(5) {
            let mut rng = StdRng::seed_from_u64(seed);
            let (budget, in_flight) = (DeliveryBudget::new(BUDGET_BYTES), Cell::new(0));
            let backlogs = (0..SESSIONS).map(|_| {
                let queue = (0..32)
                    .map(|_| rng.random_range(512..=LARGE_BYTES))
                    .collect();
                let ack_delay = rng.random_range(Duration::ZERO..ACK_DELAY_MAX);
                deliver(connect(&budget), &in_flight, queue, ack_delay)
            });
            let chat = deliver(
                connect(&budget),
                &in_flight,
                [700; 100].into(),
                ACK_DELAY_MAX,
            );
            let all = futures::future::join(join_all(backlogs), chat);
            let result = tokio::time::timeout(Duration::from_secs(600), all).await;
            let (waits, chat_wait) = result.expect("every backlog should be delivered");
            assert_eq!(chat_wait, Duration::ZERO, "short messages should not wait");
            let turns = SESSIONS / (BUDGET_BYTES / LARGE_BYTES) as u32;
            let longest_wait = waits.into_iter().max().unwrap_or_default();
            assert!(longest_wait > Duration::ZERO, "the budget should run out");
            assert!(longest_wait <= ACK_DELAY_MAX * turns, "{longest_wait:?}");
            let free = budget.free.available_permits() + budget.reserve.available_permits();
            assert_eq!(free as u64, BUDGET_BYTES);
        }
    }
}
