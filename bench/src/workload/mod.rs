//! The realistic workload: many users who each write rarely, go offline and return.
//!
//! [`traffic`] decides what the users do, one task per device does it, and the [`ledger`] verifies
//! that every message arrives. Any user may write to any other, so all devices run in the
//! coordinator's process.

mod conversation;
mod device;
mod ledger;
mod population;
mod roost_device;
mod traffic;
mod xmpp_device;

use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use device::{Device, LOGINS_MAX, OnlinePeriod, Outgoing};
pub(crate) use device::{Shared, random_body};
pub(crate) use ledger::Counts;
use ledger::{Delivery, DeviceId, Expected, Ledger};
pub(crate) use population::Population;
use roost_device::RoostDevice;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};
use tokio::task::JoinSet;
pub(crate) use traffic::Mix;
use traffic::{Message, Recipient};
use uuid::Uuid;

use crate::load::session::{self, Endpoint};
use crate::target::Target;
use crate::users;
use crate::wire::{Protocol, xmpp};

/// Devices per shared gRPC connection. The server allows 128 concurrent calls on a connection.
const DEVICES_PER_CONNECTION: usize = 100;
/// Maximum number of messages on their way to online users in open loop. Beyond it, the run fails.
const IN_FLIGHT_MAX: usize = 100_000;
/// Number of users who return together during the drain, which limits the open sockets.
const DRAIN_BATCH_USERS: usize = 250;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time after the last login at which the missing messages of a baseline count as lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time to wait without progress.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The running devices. Dropping the workload disconnects them.
pub(crate) struct Workload {
    pub(crate) shared: Rc<Shared>,
    population: Population,
    is_xmpp: bool,
    users: Vec<User>,
    tasks: JoinSet<Result<()>>,
}

/// The channels to a user's devices.
#[derive(Default)]
struct User {
    devices: Vec<UnboundedSender<OnlinePeriod>>,
    /// Empty while the user is offline.
    sessions: Vec<UnboundedSender<Outgoing>>,
}

impl Workload {
    /// Connects the users who are initially online.
    ///
    /// # Errors
    /// Fails if a device cannot log in.
    pub(crate) async fn connect(target: &Target, population: Population) -> Result<Self> {
        let mut workload = Self {
            shared: Rc::new(Shared::new(population.users())),
            is_xmpp: target.baseline_protocol == Some(Protocol::Xmpp),
            users: (0..population.users()).map(|_| User::default()).collect(),
            population,
            tasks: JoinSet::new(),
        };
        workload.spawn_devices(target)?;
        for user in 0..workload.users.len() {
            if workload.population.traffic.is_online[user] {
                workload.go_online(user)?;
            }
        }
        workload.wait_for_logins().await?;
        Ok(workload)
    }

    /// Sends messages in open loop, with Poisson arrivals.
    ///
    /// # Errors
    /// Fails if a device fails or the server falls too far behind.
    pub(crate) async fn send_at_rate(&mut self, per_second: u32, messages: u64) -> Result<()> {
        let mut due = Instant::now();
        for _ in 0..messages {
            due += self.population.traffic.next_interval(per_second.into());
            tokio::time::sleep_until(due.into()).await;
            self.send_next(due)?;
            ensure!(
                self.shared.ledger.borrow().in_flight() < IN_FLIGHT_MAX,
                "the server cannot sustain {per_second} messages per second"
            );
        }
        Ok(())
    }

    /// Like [`Workload::send_at_rate`], but sends until `task` completes, and returns its result.
    ///
    /// # Errors
    /// Fails if the task or sending fails.
    pub(crate) async fn send_during<T>(
        &mut self,
        per_second: u32,
        task: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        tokio::select! {
            result = task => result,
            result = self.send_at_rate(per_second, u64::MAX) => {
                result?;
                bail!("the workload ended unexpectedly")
            }
        }
    }

    /// Sends messages in closed loop, with `window` of them on their way to online users.
    ///
    /// # Errors
    /// Fails if a device fails or deliveries stall.
    pub(crate) async fn saturate(&mut self, messages: u64, window: usize) -> Result<()> {
        for _ in 0..messages {
            self.wait_for("deliveries", |ledger| {
                ledger.in_flight().saturating_sub(window)
            })
            .await?;
            self.send_next(Instant::now())?;
        }
        Ok(())
    }

    /// Waits until all messages to online users have arrived.
    ///
    /// # Errors
    /// Fails if a device fails or a message does not arrive.
    pub(crate) async fn settle(&mut self) -> Result<()> {
        self.wait_for("deliveries to online users", Ledger::in_flight)
            .await
    }

    /// Connects every user who has queued messages, and waits until all of them have arrived.
    ///
    /// # Errors
    /// Fails if a device fails or a message does not arrive.
    pub(crate) async fn drain(mut self) -> Result<()> {
        self.settle().await?;
        let waiting = self.waiting_users();
        for batch in waiting.chunks(DRAIN_BATCH_USERS) {
            batch.iter().try_for_each(|user| self.go_online(*user))?;
            let missing = |ledger: &Ledger| batch.iter().map(|it| ledger.undelivered(*it)).sum();
            self.wait_for("deliveries to returning users", missing)
                .await?;
            batch
                .iter()
                .for_each(|user| self.users[*user].sessions.clear());
        }
        Ok(())
    }

    /// Like [`Workload::drain`], for a baseline that may lose messages. Returns their number.
    ///
    /// # Errors
    /// Fails if a device fails or a message to an online user does not arrive.
    pub(crate) async fn drain_and_count_losses(mut self) -> Result<usize> {
        self.settle().await?;
        self.wait_for_logins().await?;
        // A message that races with a login may stay in offline storage until the next login, so
        // online users reconnect too.
        for batch in self.waiting_users().chunks(DRAIN_BATCH_USERS) {
            self.users.iter_mut().for_each(|user| user.sessions.clear());
            batch.iter().try_for_each(|user| self.go_online(*user))?;
            self.wait_for_logins().await?;
        }
        tokio::time::sleep(LOSS_TIMEOUT).await;
        self.check_devices()?;
        let ledger = self.shared.ledger.borrow();
        Ok((0..self.users.len())
            .map(|user| ledger.undelivered(user))
            .sum())
    }

    fn waiting_users(&self) -> Vec<usize> {
        let ledger = self.shared.ledger.borrow();
        (0..self.users.len())
            .filter(|user| ledger.undelivered(*user) > 0)
            .collect()
    }

    async fn wait_for_logins(&mut self) -> Result<()> {
        self.wait_for("logins", |ledger| ledger.pending_logins.iter().sum())
            .await
    }

    fn spawn_devices(&mut self, target: &Target) -> Result<()> {
        let device_counts = &self.population.traffic.device_counts;
        let endpoints = (!self.is_xmpp).then(|| endpoints(target, device_counts.iter().sum()));
        let endpoints = endpoints.transpose()?;
        let ids = device_counts.iter().enumerate();
        let ids =
            ids.flat_map(|(user, count)| (0..*count).map(move |index| DeviceId { user, index }));
        for (number, id) in ids.enumerate() {
            let (sender, periods) = unbounded_channel();
            self.users[id.user].devices.push(sender);
            let device = Device {
                id,
                account: self.population.account(id.user),
                periods,
                shared: Rc::clone(&self.shared),
            };
            if let Some(endpoints) = &endpoints {
                let server = endpoints[number % endpoints.len()].clone();
                let marks_read = self.population.mix == Mix::Full && id.index == 0;
                self.tasks
                    .spawn_local(RoostDevice::new(device, server, marks_read).run());
            } else {
                let server = target.servers[number % target.servers.len()].clone();
                self.tasks.spawn_local(xmpp_device::run(device, server));
            }
        }
        Ok(())
    }

    fn go_online(&mut self, user: usize) -> Result<()> {
        let User { devices, sessions } = &mut self.users[user];
        for device in &devices[sessions.len()..] {
            let (session, period) = unbounded_channel();
            device.send(period)?;
            sessions.push(session);
            self.shared.ledger.borrow_mut().pending_logins[user] += 1;
        }
        Ok(())
    }

    fn send_next(&mut self, due: Instant) -> Result<()> {
        self.check_devices()?;
        if let Some(churn) = self.population.traffic.next_churn() {
            self.users[churn.leaving].sessions.clear();
            self.go_online(churn.returning)?;
        }
        let id = Uuid::new_v4();
        let message = self.population.traffic.next_message();
        self.record_message(id, &message, due);
        let to = match message.to {
            Recipient::User(user) if self.is_xmpp => xmpp::name(self.population.account(user)),
            Recipient::User(user) => users::name(self.population.account(user)),
            Recipient::Group(group) => self.population.group_addresses[group].clone(),
        };
        let relation = message.relation;
        Ok(
            self.users[message.sender].sessions[message.device].send(Outgoing {
                id,
                to,
                relation,
            })?,
        )
    }

    /// Records the devices that must receive the message.
    fn record_message(&self, id: Uuid, message: &Message, due: Instant) {
        let mut ledger = self.shared.ledger.borrow_mut();
        ledger.counts.messages += 1;
        let participants: &[usize] = match message.to {
            Recipient::User(user) => &[message.sender, user],
            Recipient::Group(group) => &self.population.traffic.groups[group],
        };
        for &user in participants {
            let is_connected = |user: usize| {
                !self.users[user].sessions.is_empty() && ledger.pending_logins[user] == 0
            };
            let is_sender = user == message.sender;
            let delivery = match (
                is_connected(message.sender) && is_connected(user),
                is_sender,
            ) {
                (true, false) => Delivery::Online(due),
                (true, true) => Delivery::Copy,
                (false, _) if !self.is_xmpp => Delivery::Queued,
                (false, false) => Delivery::QueuedForAnyDevice,
                // Carbons are not stored.
                (false, true) => continue,
            };
            let all_devices = (1_u8 << self.users[user].devices.len()) - 1;
            let devices = all_devices & !(u8::from(is_sender) << message.device);
            ledger.insert(user, id, Expected { devices, delivery });
        }
    }

    /// Waits until `remaining` returns 0. Fails if it stops decreasing.
    async fn wait_for(&mut self, what: &str, remaining: impl Fn(&Ledger) -> usize) -> Result<()> {
        let mut lowest = usize::MAX;
        let mut progressed_at = Instant::now();
        loop {
            self.check_devices()?;
            let count = remaining(&self.shared.ledger.borrow());
            if count == 0 {
                return Ok(());
            }
            if count < lowest {
                (lowest, progressed_at) = (count, Instant::now());
            }
            ensure!(
                progressed_at.elapsed() < STALL_TIMEOUT,
                "at least {count} {what} are missing after {STALL_TIMEOUT:?} without progress"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the error of a device that has failed.
    fn check_devices(&mut self) -> Result<()> {
        self.tasks.try_join_next().map_or(Ok(()), |result| result?)
    }
}

/// Returns the endpoints over which to spread the devices. gRPC sessions share connections.
fn endpoints(target: &Target, devices: usize) -> Result<Vec<Endpoint>> {
    let servers = session::endpoints(&target.servers, target.certificate.as_deref())?;
    // The server allows only a few concurrent calls on a connection until one has logged in.
    let connections = devices.div_ceil(DEVICES_PER_CONNECTION).max(LOGINS_MAX);
    let share = |server: &Endpoint| match server {
        Endpoint::Grpc(server) => Endpoint::SharedConnection(server.connect_lazy()),
        Endpoint::SharedConnection(_) | Endpoint::WebSocket(..) => server.clone(),
    };
    Ok(servers
        .iter()
        .cycle()
        .take(connections)
        .map(share)
        .collect())
}
