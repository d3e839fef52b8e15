//! How much each user may send, so that a flood by one user does not slow others.
//!
//! The sessions of a user share one rate. A device of a user with several devices may use half of it, so that it leaves the
//! others their share. A message over the rate gets the retryable `OVERLOADED` with the time to wait. Each such message is told
//! another time, so that they come again one after the other, as the rate allows it.
//!
//! The rate holds on all nodes together, although messages never wait for another node: a node counts for itself, and tells the leader of
//! the user's shard after each second's worth what it has let through. The leader answers how long the user must wait, if that is too
//! much with what other nodes have told.
//!
//! State exists for users with a session that has sent, and for others until their rate has recovered: otherwise a client could
//! send more by connecting again.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use roost_proto::peer::{Limited, Spend};
use tokio::time::Instant;

use crate::accounts::Identity;
use crate::config;
use crate::limits::Taken;
use crate::router::Router;
use crate::types::{CANARY, ShardId, UserId, user_hash};

/// A user may send at once what the rate allows in this time.
const BURST: Duration = Duration::from_secs(10);
/// The leader of the user's shard is told when so much was sent. Few users ever send as much.
const TELL_AFTER: Duration = Duration::from_secs(1);
/// Shortest advised wait. Fewer retries with more messages each cost less than many small ones.
const WAIT_MIN: Duration = Duration::from_millis(100);
/// Longest advised wait.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The rates of all users of this node.
pub(super) struct SendRates {
    messages_per_second: AtomicU64,
    bytes_per_second: AtomicU64,
    router: Arc<Router>,
    users: Mutex<HashMap<UserId, Arc<UserRate>>>,
}

/// What the sessions of one user share.
struct UserRate {
    user: u64,
    shard: ShardId,
    sent: Mutex<Sent>,
}

/// What a user has sent, as the time in which the rate allows as much.
struct Sent {
    all: Meter,
    /// What groups have passed on. It delays only further messages to groups: somebody who shows a picture to a thousand people can go on
    /// writing to one.
    fan_out: Meter,
    devices: BTreeMap<u32, Taken>,
    /// When the last refused message may come again.
    next_return: Instant,
    /// As `SessionContext::suspect_until`, for all sessions of the user at this node.
    suspect_until: Instant,
}

/// What was taken of one rate.
struct Meter {
    taken: Taken,
    /// What the leader of the user's shard does not know yet.
    untold: Duration,
}

/// The rate of one device. It exists as long as the state of its user.
pub(super) struct DeviceRate {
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
    pub(super) fn set(&self, settings: &config::Session) {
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

    /// The rate of a device. `None`: it is not limited. The canary never is, because it sends to every shard.
    pub(super) fn of(&self, identity: &Identity) -> Option<DeviceRate> {
        if self.per_second() == (0, 0) || identity.user.as_str().starts_with(CANARY) {
            return None;
        }
        let mut users = self.users.lock();
        // Before the table grows, users without state are removed. There is then room for as many again as remain.
        if users.len() == users.capacity() {
            users.retain(|_, user| Arc::strong_count(user) > 1 || !user.has_recovered());
            let remaining = users.len();
            users.reserve(remaining + 1);
        }
        let user = users.entry(identity.user.clone());
        let user = user.or_insert_with(|| Arc::new(UserRate::new(identity)));
        Some(DeviceRate {
            device: identity.device,
            user: Arc::clone(user),
        })
    }

    /// Counts a message with a body of this size.
    ///
    /// # Errors
    /// The time to wait if the message is over the rate. It is not counted then.
    pub(super) fn take(
        &self,
        rate: &DeviceRate,
        body_bytes: usize,
        has_other_devices: bool,
    ) -> Result<(), Duration> {
        let cost = self.cost(body_bytes);
        let untold = rate.user.take(rate.device, cost, has_other_devices)?;
        if !untold.is_zero() {
            self.tell(&rate.user, untold, Limited::Messages);
        }
        Ok(())
    }

    /// Counts what the messages of a device have cost in groups, which only the groups' shards know.
    pub(super) fn charge(&self, by: &Identity, cost: Duration) {
        let rate = (!cost.is_zero()).then(|| self.of(by)).flatten();
        if let Some(rate) = rate {
            let untold = rate.user.sent.lock().fan_out.add(Instant::now(), cost);
            if !untold.is_zero() {
                self.tell(&rate.user, untold, Limited::FanOut);
            }
        }
    }

    /// The time in which the rate allows one such message.
    fn cost(&self, body_bytes: usize) -> Duration {
        let micros = |amount: u64, per_second: u64| match per_second {
            0 => 0,
            _ => (amount * 1_000_000).div_ceil(per_second),
        };
        let (messages, bytes) = self.per_second();
        Duration::from_micros(micros(1, messages).max(micros(body_bytes as u64, bytes)))
    }

    /// Tells the leader of the user's shard what was sent through this node.
    fn tell(&self, user: &Arc<UserRate>, sent: Duration, limited: Limited) {
        let (router, user) = (Arc::clone(&self.router), Arc::clone(user));
        let stopping = router.context.shutdown.clone();
        let spend = Spend {
            who: user.user,
            limited: limited.into(),
            cost_us: sent.as_micros() as u64,
            // What one node tells comes in lumps.
            burst_us: (BURST + TELL_AFTER).as_micros() as u64,
            has_happened: true,
        };
        let telling = async move {
            // Without an answer, this node goes on to count for itself.
            if let Ok(wait) = router.spend(user.shard, spend).await
                && !wait.is_zero()
            {
                let mut sent = user.sent.lock();
                let meter = if limited == Limited::FanOut {
                    &mut sent.fan_out
                } else {
                    &mut sent.all
                };
                meter.taken.raise(Instant::now(), BURST + wait);
            }
        };
        tokio::spawn(async move { stopping.run_until_cancelled(telling).await });
    }
}

impl UserRate {
    fn new(identity: &Identity) -> Self {
        let now = Instant::now();
        Self {
            user: user_hash(identity.user.as_str()),
            shard: identity.shard,
            sent: Mutex::new(Sent {
                all: Meter::new(now),
                fan_out: Meter::new(now),
                devices: BTreeMap::new(),
                next_return: now,
                suspect_until: now,
            }),
        }
    }

    /// Counts a message. Returns what the leader of the user's shard must be told, if it is enough.
    fn take(
        &self,
        device: u32,
        cost: Duration,
        has_other_devices: bool,
    ) -> Result<Duration, Duration> {
        let (mut sent, now) = (self.sent.lock(), Instant::now());
        let sent = &mut *sent;
        let of_device = sent.devices.entry(device).or_insert(Taken::nothing(now));
        // A device may use half of its user's rate, so each message costs it twice as much.
        let (share, wait) = if has_other_devices {
            (2 * cost, of_device.wait(now, 2 * cost, BURST))
        } else {
            Default::default()
        };
        let wait = wait.max(sent.all.taken.wait(now, cost, BURST));
        if !wait.is_zero() {
            return Err(sent.advise(now, wait, cost));
        }
        of_device.add(now, share);
        Ok(sent.all.add(now, cost))
    }

    /// Whether the user may send a whole burst, as if it had never sent.
    fn has_recovered(&self) -> bool {
        let (sent, now) = (self.sent.lock(), Instant::now());
        let meters = [&sent.all, &sent.fan_out];
        let are_back = meters.iter().all(|it| it.taken.outstanding(now).is_zero());
        are_back && sent.suspect_until <= now
    }
}

impl DeviceRate {
    /// Whether the user may write to a group now.
    ///
    /// # Errors
    /// The time to wait.
    pub(super) fn check_fan_out(&self) -> Result<(), Duration> {
        let meter = self.user.sent.lock().fan_out.taken;
        let wait = meter.wait(Instant::now(), Duration::ZERO, BURST);
        if wait.is_zero() {
            Ok(())
        } else {
            Err(wait.clamp(WAIT_MIN, WAIT_MAX))
        }
    }

    /// Notes for all sessions of the user that it may not write to further phone numbers for this time.
    pub(super) fn suspect(&self, wait: Duration) {
        self.user.sent.lock().suspect_until = Instant::now() + wait;
    }

    pub(super) fn suspect_for(&self) -> Duration {
        let until = self.user.sent.lock().suspect_until;
        until.saturating_duration_since(Instant::now())
    }
}

impl Meter {
    fn new(now: Instant) -> Self {
        Self {
            taken: Taken::nothing(now),
            untold: Duration::ZERO,
        }
    }

    /// Counts a cost. Returns what the leader of the user's shard must be told, if it is enough.
    fn add(&mut self, now: Instant, cost: Duration) -> Duration {
        self.taken.add(now, cost);
        self.untold += cost;
        if self.untold >= TELL_AFTER {
            std::mem::take(&mut self.untold)
        } else {
            Duration::ZERO
        }
    }
}

impl Sent {
    /// The time after which a refused message may come again. `wait` is the time until the rate allows any message.
    fn advise(&mut self, now: Instant, wait: Duration, cost: Duration) -> Duration {
        let after_the_last = self.next_return + cost;
        self.next_return = after_the_last.max(now + wait).min(now + WAIT_MAX);
        (self.next_return - now).max(WAIT_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::Meters;
    use crate::testing::{SHARD, Script, counted, router};

    fn rates_at(
        script: &Arc<Script>,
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
        let alone = Arc::new(Script::new(|_, _| None));
        rates_at(&alone, messages_per_second, bytes_per_second)
    }

    fn identity(user: &str, device: u32) -> Identity {
        Identity {
            user: UserId::parse(user).expect("a name"),
            device,
            shard: SHARD,
            has_password: false,
        }
    }

    /// How many messages pass before one is refused.
    fn send_all(
        rates: &SendRates,
        device: u32,
        body_bytes: usize,
        has_other_devices: bool,
    ) -> usize {
        let rate = rates.of(&identity("alice", device)).expect("limited");
        let take = |_: &usize| rates.take(&rate, body_bytes, has_other_devices).is_ok();
        (0..100_000).take_while(take).count()
    }

    /// Regression: after two pictures to a large group, messages to single people were refused for seconds.
    #[tokio::test(start_paused = true)]
    async fn the_cost_of_groups_delays_only_messages_to_groups() {
        let rates = rates(100, 0);
        let alice = identity("alice", 1);
        let rate = rates.of(&alice).expect("limited");
        assert_eq!(rate.check_fan_out(), Ok(()));
        rates.charge(&alice, BURST + Duration::from_secs(20));
        assert_eq!(rate.check_fan_out(), Err(Duration::from_secs(20)));
        assert_eq!(rates.take(&rate, 0, false), Ok(()));
        tokio::time::advance(Duration::from_secs(20)).await;
        assert_eq!(rate.check_fan_out(), Ok(()));
    }

    #[tokio::test(start_paused = true)]
    async fn the_tighter_limit_counts_and_0_is_none() {
        assert_eq!(send_all(&rates(100, 1_000), 1, 0, false), 1_000);
        assert_eq!(send_all(&rates(100, 1_000), 1, 500, false), 20);
        assert_eq!(send_all(&rates(100, 0), 1, 1 << 20, false), 1_000);
        assert_eq!(send_all(&rates(0, 1_000), 1, 500, false), 20);
        assert!(rates(0, 0).of(&identity("alice", 1)).is_none());
        assert!(rates(1, 1).of(&identity("canary-0badcafe", 1)).is_none());
    }

    /// Goal: messages over the rate do not come again all at once. Method: each waits as it is told, and none is refused twice.
    #[tokio::test(start_paused = true)]
    async fn refused_messages_come_again_one_after_the_other() {
        let rates = rates(10, 0);
        assert_eq!(send_all(&rates, 1, 0, false), 100);
        let rate = rates.of(&identity("alice", 1)).expect("limited");
        let refused = |_| rates.take(&rate, 0, false).expect_err("over the rate");
        let waits: Vec<Duration> = (0..50).map(refused).collect();
        assert!(waits.is_sorted() && waits[49] >= Duration::from_secs(4));
        let start = Instant::now();
        for wait in waits {
            tokio::time::sleep_until(start + wait).await;
            assert_eq!(rates.take(&rate, 0, false), Ok(()), "after {wait:?}");
        }
    }

    /// Goal: a device that floods leaves the user's other devices their share.
    #[tokio::test(start_paused = true)]
    async fn a_device_leaves_half_for_the_others() {
        let rates = rates(10, 0);
        assert_eq!(send_all(&rates, 1, 0, true), 50);
        assert_eq!(send_all(&rates, 2, 0, true), 50);
        assert_eq!(send_all(&rates, 3, 0, true), 0);
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(send_all(&rates, 1, 0, true), 5);
        assert_eq!(send_all(&rates, 2, 0, true), 5);
    }

    /// Goal: a new session does not raise the rate, and users without sessions take no memory.
    #[tokio::test(start_paused = true)]
    async fn a_user_is_forgotten_when_the_rate_has_recovered() {
        let rates = rates(1, 0);
        assert_eq!(send_all(&rates, 1, 0, false), 10);
        let others = |turn: u32| {
            for number in 0..1_000 {
                let rate = rates.of(&identity(&format!("bob-{turn}-{number}"), 1));
                assert!(rates.take(&rate.expect("limited"), 0, false).is_ok());
            }
        };
        others(1);
        assert_eq!(send_all(&rates, 1, 0, false), 0);
        for turn in 2..20 {
            // The leaders are told meanwhile.
            tokio::time::sleep(BURST).await;
            others(turn);
        }
        assert!(rates.users.lock().len() < 5_000);
        assert_eq!(send_all(&rates, 1, 0, false), 10);
    }

    /// Regression: with three nodes a user could send three times as much. Method: a user sends as much as possible through three nodes
    /// for a minute. A leader counts what they tell.
    #[tokio::test(start_paused = true)]
    async fn a_rate_holds_on_all_nodes_together() {
        const NODES: usize = 3;
        const SECONDS: usize = 60;
        let meters = Meters::default();
        let leader = move |_, request: &_| counted(&meters, request);
        let script = Arc::new(Script::new(leader));
        let nodes: Vec<_> = (0..NODES).map(|_| rates_at(&script, 10, 0)).collect();
        let mut sent = 0;
        for _ in 0..10 * SECONDS {
            sent += nodes
                .iter()
                .map(|node| send_all(node, 1, 0, false))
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
