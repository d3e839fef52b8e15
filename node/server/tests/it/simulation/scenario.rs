//! The participants of a run, its course and its end.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use roost_base::auth::DeviceKey;
use roost_base::types::{ReplicaId, UserId};
use roost_chaos_tests::history::{Device, Event, Record};
use roost_proto::storage::{AddDevice, command, outcome};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::Xxh3;

use super::client::Account;
use super::cluster::{CLOCK_ERROR_MAX_MS, Cluster, NODES};
use super::group::Circle;
use super::receipts::Marks;
use super::recorder::{self, Recorder};
use super::run::{Plan, Slant};
use super::{faults, group, receiver, sender};

/// Users, and the number of their devices.
const CAST: [(&str, u32); 4] = [
    ("+4915100000001", 2),
    ("+4915100000002", 2),
    ("+4915100000003", 1),
    ("news", 1),
];
/// Messages that each device sends.
pub(super) const MESSAGES: usize = 48;
/// Messages that each writer sends to the group.
const GROUP_MESSAGES: usize = 16;
/// Share of the connections that go to the node that is cut off, while there is one.
const SIDED: f64 = 0.4;
/// Time between two looks at the state of replicas. An election takes longer.
const OBSERVE: Duration = Duration::from_millis(20);
/// Time between two checks for nodes that have ended themselves, and for the end of the run.
const LOOK: Duration = Duration::from_millis(250);
/// How long a cluster without further faults may take to be whole and to have equal replicas.
const WHOLE_WITHIN: Duration = Duration::from_secs(60);

/// Everything that clients share.
pub(super) struct Stage {
    seed: u64,
    /// See [`Plan::slant`].
    pub(super) slant: Slant,
    pub(super) cluster: Cluster,
    pub(super) recorder: Recorder,
    pub(super) cast: Vec<Account>,
    /// The members of the group.
    pub(super) people: Vec<Account>,
    /// Number of senders that still wait for answers.
    pub(super) senders_left: Cell<usize>,
    /// What a device's attached sessions have heard about its messages.
    pub(super) receipts: RefCell<BTreeMap<Device, Marks>>,
    /// Devices whose sessions were told that receipts are no longer kept. Their senders have to ask.
    pub(super) missed: RefCell<BTreeSet<Device>>,
    /// Devices whose senders have every tick.
    pub(super) settled: RefCell<BTreeSet<Device>>,
    /// The node that is cut off, if there is one.
    pub(super) lonely: Cell<Option<usize>>,
    /// The time of the last fault, when no more faults follow.
    quiet: Cell<Option<Instant>>,
    deadline: Instant,
    complaints: RefCell<Vec<String>>,
    seen: RefCell<BTreeMap<&'static str, u64>>,
}

/// The result of a run.
pub(super) struct Played {
    pub(super) records: Vec<Record>,
    pub(super) accepted: usize,
    /// How often each event happened.
    pub(super) seen: BTreeMap<&'static str, u64>,
    /// Shards whose replicas hold different states.
    pub(super) diverged: Vec<String>,
    /// Replicas whose term went back.
    pub(super) forgetful: Vec<String>,
    /// Replica ids that were used twice.
    pub(super) reused: Vec<String>,
    /// Violations of the protocol by nodes, and clients that lacked something at the deadline.
    pub(super) complaints: Vec<String>,
    pub(super) virtual_time: Duration,
    /// Digest of the history and of every byte on every disk.
    pub(super) digest: u128,
}

impl Stage {
    /// A cluster, and users that have not done anything yet.
    pub(super) async fn set(plan: Plan) -> Self {
        let seed = plan.seed;
        let mut chance = StdRng::seed_from_u64(seed);
        let offsets_ms = [0; NODES].map(|_: u64| chance.random_range(0..CLOCK_ERROR_MAX_MS));
        let cluster = Cluster::start(seed, offsets_ms).await;
        let mut stage = Self {
            seed,
            slant: plan.slant,
            cluster,
            recorder: Recorder::new(),
            cast: Vec::new(),
            people: Vec::new(),
            senders_left: Cell::new(0),
            receipts: RefCell::default(),
            missed: RefCell::default(),
            settled: RefCell::default(),
            lonely: Cell::new(None),
            quiet: Cell::new(None),
            deadline: Instant::now() + Duration::from_secs(plan.limit_s),
            complaints: RefCell::default(),
            seen: RefCell::default(),
        };
        for (user, devices) in CAST {
            for device in 1..=devices {
                let watches = stage.cast.len().is_multiple_of(2);
                let account = stage.add(user, device, chance.random(), watches).await;
                let device = account.device.clone();
                stage.recorder.record(Event::DeviceAdded { device });
                stage.cast.push(account);
            }
        }
        for user in group::PEOPLE {
            let account = stage.add(user, 1, chance.random(), false).await;
            stage.people.push(account);
        }
        stage.senders_left.set(stage.cast.len());
        stage.cluster.lie_about_syncs(plan.disks_lie);
        stage
    }

    async fn add(&self, user: &str, device: u32, key: [u8; 32], watches: bool) -> Account {
        let hash = DeviceKey::parse(&key).expect("32 bytes").hash();
        let add = AddDevice {
            user: user.to_owned(),
            name: format!("device-{device}"),
            key_hash: hash.as_bytes().to_vec().into(),
            ..AddDevice::default()
        };
        let router = self.cluster.router(0).expect("all nodes run");
        let shard = router.shard_of(&UserId::parse(user).expect("a valid name"));
        let command = command::Command::AddDevice(add);
        let added = router.propose(shard, command, Duration::from_secs(10));
        match added.await.expect("all nodes run").outcome {
            Some(outcome::Outcome::Device(added)) => assert_eq!(added.device, device),
            other => panic!("not added: {other:?}"),
        }
        let device = Device {
            user: user.to_owned(),
            device,
        };
        Account {
            device,
            key,
            watches,
        }
    }

    /// Lets all clients act until they have what they are owed, and the cluster is whole.
    pub(super) async fn play(self) -> Played {
        let began = Instant::now();
        let acting = async {
            let circle = Circle::new(&self, GROUP_MESSAGES).await;
            let senders = self.cast.iter().zip(0u64..);
            let senders = senders.map(|(account, number)| sender::run(&self, account, number));
            let listeners = self.cast.iter().zip(0u64..);
            let listeners =
                listeners.map(|(account, number)| receiver::run(&self, account, number));
            let faults = async {
                faults::befall(&self, &mut self.chance(0, 0)).await;
                self.quiet.set(Some(Instant::now()));
            };
            futures::join!(
                faults,
                futures::future::join_all(senders),
                futures::future::join_all(listeners),
                circle.run(),
            );
            self.end().await
        };
        let diverged = tokio::select! {
            biased;
            diverged = acting => diverged,
            never = self.watch() => match never {},
        };
        self.tell(diverged, began.elapsed())
    }

    /// Looks at the replicas, and restarts nodes that have ended themselves, which a sound node never does.
    async fn watch(&self) -> std::convert::Infallible {
        let mut looked = Instant::now();
        loop {
            sleep(OBSERVE).await;
            self.cluster.observe();
            if looked.elapsed() < LOOK {
                continue;
            }
            looked = Instant::now();
            for number in self.cluster.ended() {
                self.complain(format!("node {number} ended itself"));
                self.cluster.crash(number, usize::MAX);
                self.cluster.power_on(number).await;
            }
        }
    }

    /// Waits until the cluster is whole and its replicas are equal. Returns the shards whose replicas differ.
    async fn end(&self) -> Vec<String> {
        let began = Instant::now();
        loop {
            let mut lacks = self.cluster.lacks();
            let compared = self.cluster.compare();
            let same = compared.behind.is_empty() && compared.different.is_empty();
            if lacks.is_empty() && same {
                lacks = self.cluster.disagreements();
            }
            if (lacks.is_empty() && same) || began.elapsed() > WHOLE_WITHIN {
                if !lacks.is_empty() || !compared.behind.is_empty() {
                    self.complain(format!(
                        "the cluster does not become whole again: {lacks:?}; shards behind: {:?}",
                        compared.behind
                    ));
                }
                let different = compared.different.iter();
                return different.map(|shard| format!("shard {shard}")).collect();
            }
            sleep(LOOK).await;
        }
    }

    fn tell(self, diverged: Vec<String>, virtual_time: Duration) -> Played {
        let observer = self.cluster.observer.borrow();
        let mut seen = self.seen.take();
        for (what, times) in [
            ("election", observer.elections()),
            ("lost vote", observer.lost_votes()),
            ("snapshot install", observer.snapshots),
            (
                "log truncation",
                self.cluster.truncations.load(Ordering::Relaxed),
            ),
            ("replaced replica", self.cluster.replaced()),
            ("flipped snapshot", self.cluster.network.flipped_bits()),
        ] {
            seen.insert(what, times);
        }
        let named = |replicas: &BTreeSet<ReplicaId>| {
            let names = replicas.iter().map(|replica| format!("replica {replica}"));
            names.collect::<Vec<_>>()
        };
        let (forgetful, reused) = (named(&observer.forgetful), named(&observer.reused));
        drop(observer);
        let accepted = self.recorder.accepted();
        let records = self.recorder.into_records();
        Played {
            digest: digest(&records, &self.cluster),
            records,
            accepted,
            seen,
            diverged,
            forgetful,
            reused,
            complaints: self.complaints.into_inner(),
            virtual_time,
        }
    }

    /// The random generator of one actor, independent of the other actors.
    pub(super) fn chance(&self, role: u64, number: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed ^ (role << 32) ^ (number << 40))
    }

    /// The node that a client connects to. Some clients connect to the node that is cut off.
    pub(super) fn draw_node(&self, chance: &mut StdRng) -> usize {
        match self.lonely.get() {
            Some(lonely) if chance.random_bool(SIDED) => lonely,
            _ => chance.random_range(0..NODES),
        }
    }

    /// Whether there has been no fault for this long.
    pub(super) fn is_quiet_for(&self, time: Duration) -> bool {
        self.quiet
            .get()
            .is_some_and(|since| since.elapsed() >= time)
    }

    pub(super) fn is_over(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Records that a node violated the protocol.
    pub(super) fn complain(&self, what: String) {
        self.complaints.borrow_mut().push(what);
    }

    /// What nodes have done wrong so far.
    pub(super) fn complaints(&self) -> Vec<String> {
        self.complaints.borrow().clone()
    }

    pub(super) fn saw(&self, what: &'static str) {
        self.saw_times(what, 1);
    }

    pub(super) fn saw_times(&self, what: &'static str, times: u64) {
        *self.seen.borrow_mut().entry(what).or_default() += times;
    }
}

fn digest(records: &[Record], cluster: &Cluster) -> u128 {
    let mut hash = Xxh3::new();
    for record in records {
        hash.update(recorder::line(record).as_bytes());
    }
    for number in 0..cluster.size() {
        cluster.dump(number, |key, value| {
            hash.update(key);
            hash.update(value);
        });
    }
    hash.digest128()
}
