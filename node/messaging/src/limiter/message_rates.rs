//! Per-user message rate limits, which keep a flood by one user from slowing other users down.
//!
//! All of a user's sessions share one rate limit. If the user has several devices, each device may
//! use at most half of it. A message over the limit is rejected with a retryable `OVERLOADED` error
//! and a retry delay. Each rejected message gets a different delay, so that the retries are
//! staggered. Rejecting a message also takes CPU time, so a session stops reading for a while if
//! its user keeps ignoring the delays.
//!
//! The queue entries created by the fan-out of a user's group messages count against a second rate
//! limit of the same size. Only the group's shard knows the number of entries, so they are charged
//! afterward, and the worst-case cost is reserved until then.
//!
//! The limits apply across all nodes, but admitting a message never waits for another node. Each
//! node counts locally. Whenever a user has consumed one second's worth of the rate, the node
//! reports that usage to the leader of the user's shard, which responds with the time that the user
//! must wait.
//!
//! A user's state is retained until both limits have fully replenished, so reconnecting does not
//! reset them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::admission_policy::{Budget, MessageCost};
use roost_base::ids::{CANARY_PREFIX, ShardId, UserId, user_hash};
use roost_base::rate_limiters::{Gcra, prune};
use roost_base::{config, metrics};
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::ChargeBudget;
use roost_proto::peer::charge_budget::Mode;
use roost_proto::storage::{FanOut, Outcome};
use roost_proto::v1::{Code, Error};
use roost_state::shard::MEMBERS_MAX;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// Burst size, expressed as time at the configured rate. A user may send this much without waiting.
const BURST: Duration = Duration::from_secs(10);
/// Amount of unreported usage that triggers a report to the leader of the user's shard. Few users
/// ever reach it.
const REPORT_THRESHOLD: Duration = Duration::from_secs(1);
/// Minimum suggested retry delay. Retrying a few large batches costs less than retrying many small
/// ones.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// Maximum suggested retry delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);

/// Cost of a rejected frame. Once a user's rejections exceed [`BURST`], the node reads one of their
/// rejected frames in this time, on average. The burst covers several full send windows.
const REJECTION_COST: Duration = Duration::from_millis(2);
/// Minimum time for which a session stops reading. Reading in batches is cheaper than waking up for
/// each frame.
const READ_PAUSE_MIN: Duration = Duration::from_millis(20);

/// Number of fan-out entries that cost as much as one message.
const ENTRIES_PER_MESSAGE: u64 = 10;
/// Maximum size of an envelope excluding its body, in bytes.
const ENVELOPE_BYTES_MAX: u64 = 384;
/// Maximum number of bursts that one user's commands may reserve on a node. Allowing several
/// ensures that an unresponsive shard does not delay messages to groups on other shards.
const RESERVED_BURSTS_MAX: usize = 4;
/// Maximum time that a command is delayed to pay off fan-out debt. If the debt is larger, the
/// command is rejected.
const FAN_OUT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The rate limiters of all users on this node.
pub(crate) struct SendRates {
    messages_per_second: AtomicU64,
    bytes_per_second: AtomicU64,
    router: Arc<Router>,
    users: Mutex<HashMap<UserId, Arc<UserRate>>>,
}

/// State shared by all of a user's sessions.
struct UserRate {
    user_hash: u64,
    state: Mutex<RateState>,
    /// Fan-out capacity that in-flight commands may still reserve, in milliseconds at the
    /// configured rate.
    reservations: Semaphore,
}

/// A user's usage, measured as the time that it takes to replenish at the configured rate.
struct RateState {
    messages: Meter,
    /// Usage from group fan-out. It delays only further group messages, so a user who sends an
    /// image to a thousand members can keep sending direct messages.
    fan_out: Meter,
    devices: BTreeMap<u32, Gcra>,
    /// Usage from rejected frames; see [`REJECTION_COST`].
    rejections: Gcra,
    /// Retry time assigned to the most recently rejected message.
    next_retry_at: Instant,
}

/// Usage counted against one rate limit.
struct Meter {
    gcra: Gcra,
    /// Usage not yet reported to the leader of the user's shard.
    unreported: Duration,
}

/// The rate limiter of one device. It lives as long as its user's state.
pub(crate) struct DeviceRate {
    device: u32,
    user: Arc<UserRate>,
}

impl DeviceRate {
    /// Records a rejected frame. Returns the time until which the session must not read, if its
    /// user has caused too many rejections.
    pub(crate) fn record_rejection(&self) -> Option<Instant> {
        let mut state = self.user.state.lock();
        let now = Instant::now();
        state.rejections.charge(now, REJECTION_COST);
        let pause = state.rejections.outstanding(now).saturating_sub(BURST);
        (pause >= READ_PAUSE_MIN).then(|| now + pause)
    }
}

impl SendRates {
    pub(super) fn new(settings: &config::Session, router: Arc<Router>) -> Self {
        Self {
            messages_per_second: AtomicU64::new(settings.messages_per_second.into()),
            bytes_per_second: AtomicU64::new(settings.bytes_per_second),
            router,
            users: Mutex::default(),
        }
    }

    /// Applies new rate limits. They also take effect for open sessions.
    pub(crate) fn reconfigure(&self, settings: &config::Session) {
        let messages = settings.messages_per_second.into();
        self.messages_per_second.store(messages, Relaxed);
        self.bytes_per_second
            .store(settings.bytes_per_second, Relaxed);
    }

    /// Returns the limits in messages and bytes per second.
    fn per_second(&self) -> (u64, u64) {
        (
            self.messages_per_second.load(Relaxed),
            self.bytes_per_second.load(Relaxed),
        )
    }

    /// Returns a device's rate limiter, or `None` if the device is not limited.
    pub(crate) fn for_device(&self, user: &UserId, device: u32) -> Option<DeviceRate> {
        let user = self.for_user(user)?;
        Some(DeviceRate { device, user })
    }

    /// Returns a user's rate limiter. The canary is never limited, because it sends to every shard.
    fn for_user(&self, user: &UserId) -> Option<Arc<UserRate>> {
        if self.per_second() == (0, 0) || user.as_str().starts_with(CANARY_PREFIX) {
            return None;
        }
        let mut users = self.users.lock();
        prune(&mut users, |user| {
            Arc::strong_count(user) > 1 || !user.is_replenished()
        });
        let new_rate = || Arc::new(UserRate::new(user));
        Some(Arc::clone(
            users.entry(user.clone()).or_insert_with(new_rate),
        ))
    }

    /// Charges a device for one frame.
    ///
    /// # Errors
    /// `OVERLOADED` with a retry delay, in which case nothing is charged.
    pub(crate) fn try_charge(
        &self,
        rate: &DeviceRate,
        message: MessageCost,
        has_other_devices: bool,
    ) -> Result<(), Error> {
        if message.fans_out
            && let wait = rate.user.fan_out_wait()
            && wait > FAN_OUT_DELAY_MAX
        {
            return Err(overloaded(wait.min(RETRY_DELAY_MAX)));
        }
        let cost = self.message_cost(message.bytes);
        let unreported = rate.user.try_charge(rate.device, cost, has_other_devices);
        let unreported = unreported.map_err(overloaded)?;
        if !unreported.is_zero() {
            self.report_usage(&rate.user, unreported, Budget::Messages);
        }
        Ok(())
    }

    /// Runs a command that may write to the queues of a group's members, and charges `user` for the
    /// resulting fan-out. `worst_case` is the command's highest possible cost, or `None` if that
    /// exceeds a full burst.
    ///
    /// # Errors
    /// `OVERLOADED` while the user is over their fan-out limit; otherwise the error from `command`.
    pub(super) async fn run_with_fan_out(
        &self,
        user: &UserId,
        worst_case: Option<Duration>,
        command: impl Future<Output = Result<Outcome, Error>>,
    ) -> Result<Outcome, Error> {
        let Some(rate) = self.for_user(user) else {
            return command.await;
        };
        let reserved_ms = worst_case
            .map_or(BURST, |worst_case| worst_case.min(BURST))
            .as_millis() as u32;
        let _reserved = rate.reservations.acquire_many(reserved_ms).await;
        let wait = rate.fan_out_wait();
        if wait > FAN_OUT_DELAY_MAX {
            return Err(overloaded(wait.min(RETRY_DELAY_MAX)));
        }
        if !wait.is_zero() {
            tokio::time::sleep(wait).await;
        }
        let outcome = command.await?;
        self.charge_fan_out(user, outcome.fan_out);
        Ok(outcome)
    }

    /// Charges `user` for entries that were written for the members of a group.
    pub(crate) fn charge_fan_out(&self, user: &UserId, fan_out: Option<FanOut>) {
        if let Some((fan_out, rate)) = fan_out.zip(self.for_user(user)) {
            let cost = self.fan_out_cost(fan_out);
            let unreported = rate.state.lock().fan_out.add(Instant::now(), cost);
            if !unreported.is_zero() {
                self.report_usage(&rate, unreported, Budget::FanOut);
            }
        }
    }

    /// Returns the fan-out cost of sending a message of this size to the largest possible group.
    pub(super) fn worst_case_fan_out_cost(&self, body_bytes: usize) -> Duration {
        let entries = MEMBERS_MAX as u64;
        let bytes = entries * (body_bytes as u64 + ENVELOPE_BYTES_MAX);
        self.fan_out_cost(FanOut { entries, bytes })
    }

    /// Returns how many of these group messages fit in one batch. The worst-case cost of a batch is
    /// limited to one burst, but a batch always holds at least one message.
    pub(crate) fn group_batch_max(&self, body_bytes: impl Iterator<Item = usize>) -> usize {
        let mut worst_case = Duration::ZERO;
        let batch = body_bytes.take_while(|&bytes| {
            worst_case += self.worst_case_fan_out_cost(bytes);
            worst_case <= BURST
        });
        batch.count().max(1)
    }

    fn fan_out_cost(&self, FanOut { entries, bytes }: FanOut) -> Duration {
        let (messages_rate, bytes_rate) = self.per_second();
        refill_time(entries, ENTRIES_PER_MESSAGE * messages_rate)
            .max(refill_time(bytes, bytes_rate))
    }

    /// Returns the cost of one message of this size, as the time that it takes to replenish.
    fn message_cost(&self, body_bytes: usize) -> Duration {
        let (messages, bytes) = self.per_second();
        refill_time(1, messages).max(refill_time(body_bytes as u64, bytes))
    }

    /// Reports this node's usage to the leader of the user's shard.
    fn report_usage(&self, user: &Arc<UserRate>, usage: Duration, budget: Budget) {
        let router = Arc::clone(&self.router);
        let user = Arc::clone(user);
        let shutdown = router.context.shutdown.clone();
        let charge = ChargeBudget {
            payer_hash: user.user_hash,
            budget: budget as u32,
            cost_us: usage.as_micros() as u64,
            // Allow some slack, because each node reports its usage in chunks.
            burst_us: (BURST + REPORT_THRESHOLD).as_micros() as u64,
            mode: Mode::Force.into(),
        };
        let report = async move {
            // If there is no response, this node keeps counting locally.
            let shard = ShardId::of_hash(user.user_hash, router.replicas.shard_count());
            if let Ok(wait) = router.charge(shard, charge).await
                && !wait.is_zero()
            {
                let mut usage = user.state.lock();
                let meter = if budget == Budget::FanOut {
                    &mut usage.fan_out
                } else {
                    &mut usage.messages
                };
                meter.gcra.raise_outstanding(Instant::now(), BURST + wait);
            }
        };
        tokio::spawn(async move { shutdown.run_until_cancelled(report).await });
    }
}

impl UserRate {
    fn new(user: &UserId) -> Self {
        let now = Instant::now();
        Self {
            user_hash: user_hash(user.as_str()),
            reservations: Semaphore::new(RESERVED_BURSTS_MAX * BURST.as_millis() as usize),
            state: Mutex::new(RateState {
                messages: Meter::new(now),
                fan_out: Meter::new(now),
                devices: BTreeMap::new(),
                rejections: Gcra(now),
                next_retry_at: now,
            }),
        }
    }

    /// Charges one message. Returns the usage to report to the leader of the user's shard, or zero
    /// if it is below the threshold.
    fn try_charge(
        &self,
        device: u32,
        cost: Duration,
        has_other_devices: bool,
    ) -> Result<Duration, Duration> {
        let mut state = self.state.lock();
        let now = Instant::now();
        let state = &mut *state;
        let device_gcra = state.devices.entry(device).or_insert(Gcra(now));
        // A device may use only half of its user's rate, so it is charged double for each message.
        let (device_cost, wait) = if has_other_devices {
            (2 * cost, device_gcra.wait_time(now, 2 * cost, BURST))
        } else {
            Default::default()
        };
        let wait = wait.max(state.messages.gcra.wait_time(now, cost, BURST));
        if !wait.is_zero() {
            return Err(state.schedule_retry(now, wait, cost));
        }
        device_gcra.charge(now, device_cost);
        Ok(state.messages.add(now, cost))
    }

    /// Whether a full burst is available, as if the user had never sent anything.
    fn is_replenished(&self) -> bool {
        let state = self.state.lock();
        let now = Instant::now();
        let meters = [&state.messages, &state.fan_out];
        meters
            .iter()
            .all(|meter| meter.gcra.outstanding(now).is_zero())
    }

    /// Returns the time until the user's fan-out debt is paid off.
    fn fan_out_wait(&self) -> Duration {
        let gcra = self.state.lock().fan_out.gcra;
        gcra.wait_time(Instant::now(), Duration::ZERO, BURST)
    }
}

fn refill_time(amount: u64, per_second: u64) -> Duration {
    match per_second {
        0 => Duration::ZERO,
        _ => Duration::from_micros(amount.saturating_mul(1_000_000).div_ceil(per_second)),
    }
}

fn overloaded(wait: Duration) -> Error {
    metrics::LIMITED_SENDS.handle().increment(1);
    let reason = "this user has exceeded the server's message rate limit";
    client_errors::throttled(Code::Overloaded, reason, wait.as_millis() as u64)
}

impl Meter {
    fn new(now: Instant) -> Self {
        Self {
            gcra: Gcra(now),
            unreported: Duration::ZERO,
        }
    }

    /// Adds a cost. Returns the usage to report to the leader of the user's shard, or zero if it is
    /// below the threshold.
    fn add(&mut self, now: Instant, cost: Duration) -> Duration {
        self.gcra.charge(now, cost);
        self.unreported += cost;
        if self.unreported >= REPORT_THRESHOLD {
            std::mem::take(&mut self.unreported)
        } else {
            Duration::ZERO
        }
    }
}

impl RateState {
    /// Assigns a retry delay to a rejected message. `wait` is the time until the rate limit admits
    /// the next message.
    fn schedule_retry(&mut self, now: Instant, wait: Duration, cost: Duration) -> Duration {
        let staggered_at = self.next_retry_at + cost;
        self.next_retry_at = staggered_at.max(now + wait).min(now + RETRY_DELAY_MAX);
        (self.next_retry_at - now).max(RETRY_DELAY_MIN)
    }
}

#[cfg(test)]
mod tests {
    use roost_base::rate_limiters::KeyedRateLimiter;
    use roost_cluster::testing::{MockPeers, charge_response, router};

    use super::*;

    fn rates_with_leader(
        peers: &Arc<MockPeers>,
        messages_per_second: u32,
        bytes_per_second: u64,
    ) -> SendRates {
        let settings = config::Session {
            messages_per_second,
            bytes_per_second,
            ..config::Session::default()
        };
        SendRates::new(&settings, router(peers))
    }

    fn rates(messages_per_second: u32, bytes_per_second: u64) -> SendRates {
        let no_leader = Arc::new(MockPeers::new(|_, _| None));
        rates_with_leader(&no_leader, messages_per_second, bytes_per_second)
    }

    fn user(name: &str) -> UserId {
        UserId::parse(name).expect("the user id should be valid")
    }

    /// Charges one message. The error is the suggested retry delay.
    fn charge_one(rates: &SendRates, rate: &DeviceRate, fans_out: bool) -> Result<(), Duration> {
        let result = rates.try_charge(rate, MessageCost { bytes: 0, fans_out }, false);
        result.map_err(|error| Duration::from_millis(error.retry_after_ms))
    }

    /// Returns how many messages are admitted before the first rejection.
    fn send_until_rejected(
        rates: &SendRates,
        device: u32,
        body_bytes: usize,
        has_other_devices: bool,
    ) -> usize {
        let rate = rates
            .for_device(&user("alice"), device)
            .expect("the user should have a rate limit");
        let message = MessageCost {
            bytes: body_bytes,
            fans_out: false,
        };
        let is_admitted = |_: &usize| rates.try_charge(&rate, message, has_other_devices).is_ok();
        (0..100_000).take_while(is_admitted).count()
    }

    /// Regression test: after a user sent two images to a large group, their direct messages were
    /// rejected for several seconds.
    #[tokio::test(start_paused = true)]
    async fn fan_out_debt_delays_only_group_messages() {
        let rates = rates(100, 0);
        let rate = rates
            .for_device(&user("alice"), 1)
            .expect("the user should have a rate limit");
        assert_eq!(charge_one(&rates, &rate, true), Ok(()));
        rates.charge_fan_out(&user("alice"), Some(entries(30_000)));
        assert_eq!(
            charge_one(&rates, &rate, true),
            Err(Duration::from_secs(20))
        );
        assert_eq!(charge_one(&rates, &rate, false), Ok(()));
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(charge_one(&rates, &rate, true), Ok(()));
    }

    fn entries(entries: u64) -> FanOut {
        FanOut { entries, bytes: 0 }
    }

    /// Reservations prevent concurrent commands from all being admitted before the first one is
    /// charged.
    #[tokio::test(start_paused = true)]
    async fn concurrent_commands_overshoot_fan_out_rate_by_bounded_amount() {
        let rates = rates(100, 0);
        let alice = user("alice");
        let command = async || {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Ok(Outcome {
                outcome: None,
                fan_out: Some(entries(10_000)),
            })
        };
        let commands = (0..100).map(|_| rates.run_with_fan_out(&alice, None, command()));
        let outcomes = futures::future::join_all(commands).await;
        let admitted_count = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        assert!(
            admitted_count <= RESERVED_BURSTS_MAX + 1,
            "{admitted_count}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tighter_limit_applies_and_zero_disables() {
        assert_eq!(send_until_rejected(&rates(100, 1_000), 1, 0, false), 1_000);
        assert_eq!(send_until_rejected(&rates(100, 1_000), 1, 500, false), 20);
        assert_eq!(
            send_until_rejected(&rates(100, 0), 1, 1 << 20, false),
            1_000
        );
        assert_eq!(send_until_rejected(&rates(0, 1_000), 1, 500, false), 20);
        assert!(rates(0, 0).for_device(&user("alice"), 1).is_none());
        assert!(
            rates(1, 1)
                .for_device(&user("canary-0badcafe"), 1)
                .is_none()
        );
    }

    /// Rejected messages are not all retried at the same time. If each one waits for its suggested
    /// delay, none is rejected twice.
    #[tokio::test(start_paused = true)]
    async fn retries_of_rejected_messages_are_staggered() {
        let rates = rates(10, 0);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 100);
        let rate = rates
            .for_device(&user("alice"), 1)
            .expect("the user should have a rate limit");
        let retry_delay =
            |_| charge_one(&rates, &rate, false).expect_err("the rate limit should be exceeded");
        let waits: Vec<Duration> = (0..50).map(retry_delay).collect();
        assert!(waits.is_sorted() && waits[49] >= Duration::from_secs(4));
        let start = Instant::now();
        for wait in waits {
            tokio::time::sleep_until(start + wait).await;
            assert_eq!(charge_one(&rates, &rate, false), Ok(()), "after {wait:?}");
        }
    }

    /// A flooding device cannot use up the share of the user's other devices.
    #[tokio::test(start_paused = true)]
    async fn one_device_gets_at_most_half_of_user_rate() {
        let rates = rates(10, 0);
        assert_eq!(send_until_rejected(&rates, 1, 0, true), 50);
        assert_eq!(send_until_rejected(&rates, 2, 0, true), 50);
        assert_eq!(send_until_rejected(&rates, 3, 0, true), 0);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(send_until_rejected(&rates, 1, 0, true), 5);
        assert_eq!(send_until_rejected(&rates, 2, 0, true), 5);
    }

    /// A new session does not reset the rate limit, and the state of idle users is eventually
    /// freed.
    #[tokio::test(start_paused = true)]
    async fn user_state_is_evicted_only_after_limit_replenishes() {
        let rates = rates(1, 0);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 10);
        let send_from_others = |round: u32| {
            for number in 0..1_000 {
                let rate = rates.for_device(&user(&format!("bob-{round}-{number}")), 1);
                assert!(
                    charge_one(
                        &rates,
                        &rate.expect("the user should have a rate limit"),
                        false
                    )
                    .is_ok()
                );
            }
        };
        send_from_others(1);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 0);
        for round in 2..20 {
            // Usage is reported to the leaders in the meantime.
            tokio::time::sleep(BURST).await;
            send_from_others(round);
        }
        assert!(rates.users.lock().len() < 5_000);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 10);
    }

    /// Regression test: with three nodes, a user could send at three times the limit. In this test
    /// a user floods three nodes for a minute, and a mock leader adds up the nodes' usage reports.
    #[tokio::test(start_paused = true)]
    async fn rate_is_enforced_across_nodes() {
        const NODES: usize = 3;
        const SECONDS: usize = 60;
        let limiter = KeyedRateLimiter::default();
        let leader = move |_, request: &_| charge_response(&limiter, request);
        let peers = Arc::new(MockPeers::new(leader));
        let nodes: Vec<_> = (0..NODES)
            .map(|_| rates_with_leader(&peers, 10, 0))
            .collect();
        let mut sent = 0;
        for _ in 0..10 * SECONDS {
            sent += nodes
                .iter()
                .map(|node| send_until_rejected(node, 1, 0, false))
                .sum::<usize>();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let limit = 10 * (SECONDS + BURST.as_secs() as usize);
        // Each node admits a full burst before it gets the leader's first response.
        assert!(
            (limit..limit + 10 * 10 * NODES).contains(&sent),
            "sent {sent} messages with a limit of {limit}"
        );
    }
}
