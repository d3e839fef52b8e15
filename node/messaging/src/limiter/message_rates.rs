//! The message rates of users, so that a flood by one user does not slow others.
//!
//! The sessions of a user share one rate. A device of a user with several devices may use half of
//! it. A message over the rate gets the retryable `OVERLOADED` with the time to wait. Each such
//! message gets another time, so that they return one after the other.
//!
//! The entries that a user causes in groups have a second rate of the same size. Only a group's
//! shard knows their number, so they are charged afterwards. Meanwhile the worst case is reserved.
//!
//! The rates hold on all nodes together, although messages never wait for another node. A node
//! counts for itself, and reports each second's worth to the leader of the user's shard, which
//! responds with the time that the user must wait.
//!
//! A user's state is kept until the rates have recovered, so reconnecting gains nothing.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::admission::{Budget, MessageCost};
use roost_base::limits::{Gcra, prune};
use roost_base::types::{CANARY_PREFIX, ShardId, UserId, user_hash};
use roost_base::{config, metrics};
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::Charge;
use roost_proto::peer::charge::Mode;
use roost_proto::storage::{FanOut, Outcome};
use roost_proto::v1::{Code, Error};
use roost_state::shard::groups::group_receipts::MEMBERS_MAX;
use tokio::sync::Semaphore;
use tokio::time::Instant;

/// A user may send at once what the rate allows in this time.
const BURST: Duration = Duration::from_secs(10);
/// The leader of the user's shard is told when so much was sent. Few users ever send as much.
const REPORT_THRESHOLD: Duration = Duration::from_secs(1);
/// Shortest advised wait. Fewer retries with more messages each cost less than many small ones.
const WAIT_MIN: Duration = Duration::from_millis(100);
/// Longest advised wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// Number of entries for group members that cost as much as one message.
const ENTRIES_PER_MESSAGE: u64 = 10;
/// Upper limit of the bytes that an envelope has besides its body.
const ENVELOPE_BYTES_MAX: u64 = 384;
/// Bursts that the commands of one user may have reserved at a node. With several, a shard that
/// does not respond delays no groups on other shards.
const RESERVED_BURSTS_MAX: usize = 4;
/// A command is delayed for a debt up to this size, and rejected for a larger one.
const FAN_OUT_DELAY_MAX: Duration = Duration::from_secs(1);

/// The rates of all users of this node.
pub(crate) struct SendRates {
    messages_per_second: AtomicU64,
    bytes_per_second: AtomicU64,
    router: Arc<Router>,
    users: Mutex<HashMap<UserId, Arc<UserRate>>>,
}

/// What the sessions of one user share.
struct UserRate {
    user_hash: u64,
    shard: ShardId,
    state: Mutex<RateState>,
    /// Milliseconds of the fan-out rate that commands in flight may still reserve.
    reservations: Semaphore,
}

/// What a user has sent, as the time in which the rate allows as much.
struct RateState {
    messages: Meter,
    /// What groups have passed on. It delays only further messages to groups: somebody who shows a picture to a thousand people can go on
    /// writing to one.
    fan_out: Meter,
    devices: BTreeMap<u32, Gcra>,
    /// When the last rejected message may come again.
    next_retry_at: Instant,
}

/// What was taken of one rate.
struct Meter {
    gcra: Gcra,
    /// What the leader of the user's shard does not know yet.
    unreported: Duration,
}

/// The rate of one device. It exists as long as the state of its user.
pub(crate) struct DeviceRate {
    device: u32,
    user: Arc<UserRate>,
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

    /// Changes the rates, also for sessions that are open.
    pub(crate) fn reconfigure(&self, settings: &config::Session) {
        let messages = settings.messages_per_second.into();
        self.messages_per_second.store(messages, Relaxed);
        self.bytes_per_second
            .store(settings.bytes_per_second, Relaxed);
    }

    /// Messages and bytes in a second.
    fn per_second(&self) -> (u64, u64) {
        (
            self.messages_per_second.load(Relaxed),
            self.bytes_per_second.load(Relaxed),
        )
    }

    /// Returns the rate of a device, or `None` if it is not limited.
    pub(crate) fn for_device(&self, user: &UserId, device: u32) -> Option<DeviceRate> {
        let user = self.for_user(user)?;
        Some(DeviceRate { device, user })
    }

    /// The canary is never limited, because it sends to every shard.
    fn for_user(&self, user: &UserId) -> Option<Arc<UserRate>> {
        if self.per_second() == (0, 0) || user.as_str().starts_with(CANARY_PREFIX) {
            return None;
        }
        let mut users = self.users.lock();
        prune(&mut users, |user| {
            Arc::strong_count(user) > 1 || !user.has_recovered()
        });
        let new_rate = || Arc::new(UserRate::new(user, self.router.shard_of(user)));
        Some(Arc::clone(
            users.entry(user.clone()).or_insert_with(new_rate),
        ))
    }

    /// Charges a device for one frame.
    ///
    /// # Errors
    /// `OVERLOADED` with the time to wait. Nothing is charged.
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
            return Err(overloaded(wait.min(WAIT_MAX)));
        }
        let cost = self.cost(message.bytes);
        let unreported = rate.user.try_charge(rate.device, cost, has_other_devices);
        let unreported = unreported.map_err(overloaded)?;
        if !unreported.is_zero() {
            self.report_usage(&rate.user, unreported, Budget::Messages);
        }
        Ok(())
    }

    /// Runs a command that may write to the members of a group, and charges `user` for what it has
    /// caused. `worst` is its highest possible cost, or `None` if that exceeds a burst.
    ///
    /// # Errors
    /// `OVERLOADED` while the user is in debt; the error of `command`.
    pub(super) async fn fan_out(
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
            return Err(overloaded(wait.min(WAIT_MAX)));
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

    /// Returns the cost of a message with this body in the largest group.
    pub(super) fn fan_out_max(&self, body_bytes: usize) -> Duration {
        let entries = MEMBERS_MAX as u64;
        let bytes = entries * (body_bytes as u64 + ENVELOPE_BYTES_MAX);
        self.fan_out_cost(FanOut { entries, bytes })
    }

    /// Returns how many of these messages to a group may go in one batch: at least one, and at most
    /// a burst in the worst case.
    pub(crate) fn group_batch_max(&self, body_bytes: impl Iterator<Item = usize>) -> usize {
        let mut worst_case = Duration::ZERO;
        let fitting = body_bytes.take_while(|&bytes| {
            worst_case += self.fan_out_max(bytes);
            worst_case <= BURST
        });
        fitting.count().max(1)
    }

    fn fan_out_cost(&self, FanOut { entries, bytes }: FanOut) -> Duration {
        let (messages_rate, bytes_rate) = self.per_second();
        refill_time(entries, ENTRIES_PER_MESSAGE * messages_rate)
            .max(refill_time(bytes, bytes_rate))
    }

    /// The time in which the rate allows one such message.
    fn cost(&self, body_bytes: usize) -> Duration {
        let (messages, bytes) = self.per_second();
        refill_time(1, messages).max(refill_time(body_bytes as u64, bytes))
    }

    /// Tells the leader of the user's shard what was sent through this node.
    fn report_usage(&self, user: &Arc<UserRate>, sent: Duration, budget: Budget) {
        let (router, user) = (Arc::clone(&self.router), Arc::clone(user));
        let shutdown = router.context.shutdown.clone();
        let charge = Charge {
            payer: user.user_hash,
            budget: budget as u32,
            cost_us: sent.as_micros() as u64,
            // What one node tells comes in lumps.
            burst_us: (BURST + REPORT_THRESHOLD).as_micros() as u64,
            mode: Mode::Force.into(),
        };
        let report = async move {
            // Without an answer, this node goes on to count for itself.
            if let Ok(wait) = router.charge(user.shard, charge).await
                && !wait.is_zero()
            {
                let mut sent = user.state.lock();
                let meter = if budget == Budget::FanOut {
                    &mut sent.fan_out
                } else {
                    &mut sent.messages
                };
                meter.gcra.raise(Instant::now(), BURST + wait);
            }
        };
        tokio::spawn(async move { shutdown.run_until_cancelled(report).await });
    }
}

impl UserRate {
    fn new(user: &UserId, shard: ShardId) -> Self {
        let now = Instant::now();
        Self {
            user_hash: user_hash(user.as_str()),
            shard,
            reservations: Semaphore::new(RESERVED_BURSTS_MAX * BURST.as_millis() as usize),
            state: Mutex::new(RateState {
                messages: Meter::new(now),
                fan_out: Meter::new(now),
                devices: BTreeMap::new(),
                next_retry_at: now,
            }),
        }
    }

    /// Counts a message. Returns what the leader of the user's shard must be told, if it is enough.
    fn try_charge(
        &self,
        device: u32,
        cost: Duration,
        has_other_devices: bool,
    ) -> Result<Duration, Duration> {
        let (mut sent, now) = (self.state.lock(), Instant::now());
        let sent = &mut *sent;
        let device_gcra = sent.devices.entry(device).or_insert(Gcra(now));
        // A device may use half of its user's rate, so each message costs it twice as much.
        let (share, wait) = if has_other_devices {
            (2 * cost, device_gcra.wait(now, 2 * cost, BURST))
        } else {
            Default::default()
        };
        let wait = wait.max(sent.messages.gcra.wait(now, cost, BURST));
        if !wait.is_zero() {
            return Err(sent.schedule_retry(now, wait, cost));
        }
        device_gcra.charge(now, share);
        Ok(sent.messages.add(now, cost))
    }

    /// Whether the user may send a whole burst, as if it had never sent.
    fn has_recovered(&self) -> bool {
        let (sent, now) = (self.state.lock(), Instant::now());
        let meters = [&sent.messages, &sent.fan_out];
        meters.iter().all(|it| it.gcra.outstanding(now).is_zero())
    }

    /// Returns the time until the fan-out rate is out of debt.
    fn fan_out_wait(&self) -> Duration {
        let gcra = self.state.lock().fan_out.gcra;
        gcra.wait(Instant::now(), Duration::ZERO, BURST)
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
    let reason = "this user sends more than the server allows";
    client_errors::retryable(Code::Overloaded, reason, wait.as_millis() as u64)
}

impl Meter {
    fn new(now: Instant) -> Self {
        Self {
            gcra: Gcra(now),
            unreported: Duration::ZERO,
        }
    }

    /// Counts a cost. Returns what the leader of the user's shard must be told, if it is enough.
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
    /// The time after which a rejected message may come again. `wait` is the time until the rate allows any message.
    fn schedule_retry(&mut self, now: Instant, wait: Duration, cost: Duration) -> Duration {
        let next_slot = self.next_retry_at + cost;
        self.next_retry_at = next_slot.max(now + wait).min(now + WAIT_MAX);
        (self.next_retry_at - now).max(WAIT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use roost_base::limits::KeyedRateLimiter;
    use roost_cluster::testing::{MockPeers, charge_response, router};

    use super::*;

    fn rates_with_leader(
        script: &Arc<MockPeers>,
        messages_per_second: u32,
        bytes_per_second: u64,
    ) -> SendRates {
        let settings = config::Session {
            messages_per_second,
            bytes_per_second,
            ..config::Session::default()
        };
        SendRates::new(&settings, router(script))
    }

    fn rates(messages_per_second: u32, bytes_per_second: u64) -> SendRates {
        let no_leader = Arc::new(MockPeers::new(|_, _| None));
        rates_with_leader(&no_leader, messages_per_second, bytes_per_second)
    }

    fn user(name: &str) -> UserId {
        UserId::parse(name).expect("a name")
    }

    /// Charges one message. An error is the advised delay.
    fn charge_one(rates: &SendRates, rate: &DeviceRate, fans_out: bool) -> Result<(), Duration> {
        let result = rates.try_charge(rate, MessageCost { bytes: 0, fans_out }, false);
        result.map_err(|error| Duration::from_millis(error.retry_after_ms))
    }

    /// How many messages pass before one is rejected.
    fn send_until_rejected(
        rates: &SendRates,
        device: u32,
        body_bytes: usize,
        has_other_devices: bool,
    ) -> usize {
        let rate = rates.for_device(&user("alice"), device).expect("limited");
        let message = MessageCost {
            bytes: body_bytes,
            fans_out: false,
        };
        let is_admitted = |_: &usize| rates.try_charge(&rate, message, has_other_devices).is_ok();
        (0..100_000).take_while(is_admitted).count()
    }

    /// Regression: after two pictures to a large group, messages to single people were rejected for seconds.
    #[tokio::test(start_paused = true)]
    async fn fan_out_debt_delays_only_group_messages() {
        let rates = rates(100, 0);
        let rate = rates.for_device(&user("alice"), 1).expect("limited");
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

    /// Goal: commands that start together cannot all pass before the first one is charged.
    #[tokio::test(start_paused = true)]
    async fn concurrent_commands_overshoot_fan_out_rate_by_bounded_amount() {
        let (rates, alice) = (rates(100, 0), user("alice"));
        let command = async || {
            tokio::time::sleep(Duration::from_millis(5)).await;
            Ok(Outcome {
                outcome: None,
                fan_out: Some(entries(10_000)),
            })
        };
        let all = (0..100).map(|_| rates.fan_out(&alice, None, command()));
        let outcomes = futures::future::join_all(all).await;
        let passed = outcomes.iter().filter(|outcome| outcome.is_ok()).count();
        assert!(passed <= RESERVED_BURSTS_MAX + 1, "{passed}");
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

    /// Goal: messages over the rate do not come again all at once. Method: each waits as it is told, and none is rejected twice.
    #[tokio::test(start_paused = true)]
    async fn retries_of_rejected_messages_are_staggered() {
        let rates = rates(10, 0);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 100);
        let rate = rates.for_device(&user("alice"), 1).expect("limited");
        let rejected = |_| charge_one(&rates, &rate, false).expect_err("over the rate");
        let waits: Vec<Duration> = (0..50).map(rejected).collect();
        assert!(waits.is_sorted() && waits[49] >= Duration::from_secs(4));
        let start = Instant::now();
        for wait in waits {
            tokio::time::sleep_until(start + wait).await;
            assert_eq!(charge_one(&rates, &rate, false), Ok(()), "after {wait:?}");
        }
    }

    /// Goal: a device that floods leaves the user's other devices their share.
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

    /// Goal: a new session does not raise the rate, and users without sessions take no memory.
    #[tokio::test(start_paused = true)]
    async fn user_state_is_evicted_only_after_rate_recovers() {
        let rates = rates(1, 0);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 10);
        let send_from_others = |round: u32| {
            for number in 0..1_000 {
                let rate = rates.for_device(&user(&format!("bob-{round}-{number}")), 1);
                assert!(charge_one(&rates, &rate.expect("limited"), false).is_ok());
            }
        };
        send_from_others(1);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 0);
        for round in 2..20 {
            // The leaders are told meanwhile.
            tokio::time::sleep(BURST).await;
            send_from_others(round);
        }
        assert!(rates.users.lock().len() < 5_000);
        assert_eq!(send_until_rejected(&rates, 1, 0, false), 10);
    }

    /// Regression: with three nodes a user could send three times as much. Method: a user sends as much as possible through three nodes
    /// for a minute. A leader counts what they tell.
    #[tokio::test(start_paused = true)]
    async fn rate_is_enforced_across_nodes() {
        const NODES: usize = 3;
        const SECONDS: usize = 60;
        let limiter = KeyedRateLimiter::default();
        let leader = move |_, request: &_| charge_response(&limiter, request);
        let script = Arc::new(MockPeers::new(leader));
        let nodes: Vec<_> = (0..NODES)
            .map(|_| rates_with_leader(&script, 10, 0))
            .collect();
        let mut sent = 0;
        for _ in 0..10 * SECONDS {
            sent += nodes
                .iter()
                .map(|node| send_until_rejected(node, 1, 0, false))
                .sum::<usize>();
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let allowed = 10 * (SECONDS + BURST.as_secs() as usize);
        // Before the first answer each node lets its own burst through.
        assert!(
            (allowed..allowed + 10 * 10 * NODES).contains(&sent),
            "{sent} of {allowed}"
        );
    }
}
