//! The participants in a run, and how the run proceeds and ends.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::OptionFuture;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::auth::DeviceKey;
use roost_base::ids::{ReplicaId, UserId};
use roost_checker::history::{Device, Event, Record};
use roost_proto::storage::{AddDevice, command, outcome};
use tokio::time::{Instant, sleep};
use xxhash_rust::xxh3::Xxh3;

use super::client::Account;
use super::cluster::{CLOCK_ERROR_MAX_MS, Cluster, NODES, SHARDS};
use super::file_workload::FileWorkload;
use super::group_workload::GroupWorkload;
use super::operator::{self, Procedure};
use super::receipt_watermarks::Watermarks;
use super::recorder::{self, Recorder};
use super::run::{FaultBias, Finding, Plan};
use super::{faults, group_workload, receiver, sender};

/// Users and their device counts.
const USERS: [(&str, u32); 4] = [
    ("+4915100000001", 2),
    ("+4915100000002", 2),
    ("+4915100000003", 1),
    ("news", 1),
];
/// Number of messages that each device sends.
pub(super) const MESSAGES_PER_DEVICE: usize = 48;
/// Number of messages that each writer sends to the group.
const GROUP_MESSAGES_PER_WRITER: usize = 16;
/// Fraction of connections that go to the isolated node, while there is one.
const ISOLATED_NODE_PROBABILITY: f64 = 0.4;
/// Interval between samples of the replicas' state. It is shorter than an election.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between checks for nodes that exited on their own, and for the end of the run.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time allowed, once faults have stopped, for the cluster to become healthy and its replicas
/// equal.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// State shared by all clients.
pub(super) struct Scenario {
    seed: u64,
    /// See [`Plan::fault_bias`].
    pub(super) fault_bias: FaultBias,
    /// Number of shards at the end of the run.
    pub(super) final_shards: u32,
    /// See [`Plan::files`].
    files: Option<Procedure>,
    /// Violations of C10.
    pub(super) file_findings: RefCell<Vec<Finding>>,
    pub(super) cluster: Cluster,
    pub(super) recorder: Recorder,
    pub(super) accounts: Vec<Account>,
    /// The members of the group.
    pub(super) group_members: Vec<Account>,
    /// Number of senders still waiting for responses.
    pub(super) active_senders: Cell<usize>,
    /// The receipts that each device's attached sessions have received for its messages.
    pub(super) receipts: RefCell<BTreeMap<Device, Watermarks>>,
    /// Devices whose sessions were notified that receipts were dropped. Their senders must query
    /// the status.
    pub(super) missed_receipts: RefCell<BTreeSet<Device>>,
    /// Devices whose senders have received every expected receipt.
    pub(super) settled_devices: RefCell<BTreeSet<Device>>,
    /// The isolated node, if any.
    pub(super) isolated_node: Cell<Option<usize>>,
    /// Time at which fault injection ended, or `None` while it is still running.
    faults_ended_at: Cell<Option<Instant>>,
    deadline: Instant,
    violations: RefCell<Vec<String>>,
    event_counts: RefCell<BTreeMap<&'static str, u64>>,
}

/// The result of a run.
pub(super) struct ScenarioOutcome {
    pub(super) records: Vec<Record>,
    pub(super) accepted: usize,
    /// Number of occurrences of each event.
    pub(super) event_counts: BTreeMap<&'static str, u64>,
    /// Shards whose replicas hold different data.
    pub(super) diverged: Vec<String>,
    /// Replicas whose term decreased.
    pub(super) term_regressions: Vec<String>,
    /// Replica ids that were used twice.
    pub(super) reused_ids: Vec<String>,
    /// Protocol violations by nodes, and clients that were still waiting at the deadline.
    pub(super) violations: Vec<String>,
    pub(super) file_findings: Vec<Finding>,
    pub(super) virtual_time: Duration,
    /// Digest of the history and of every byte on every disk.
    pub(super) digest: u128,
}

impl Scenario {
    /// Starts a cluster and registers its users.
    pub(super) async fn new(plan: Plan) -> Self {
        let mut rng = StdRng::seed_from_u64(plan.seed);
        let offsets_ms = [0; NODES].map(|_: u64| rng.random_range(0..CLOCK_ERROR_MAX_MS));
        let cluster = Cluster::start(plan.seed, offsets_ms).await;
        Self::on_cluster(plan, cluster, &mut rng).await
    }

    /// Like [`Scenario::new`], on any running cluster.
    pub(super) async fn on_cluster(plan: Plan, cluster: Cluster, rng: &mut StdRng) -> Self {
        let mut scenario = Self {
            seed: plan.seed,
            fault_bias: plan.fault_bias,
            final_shards: if plan.splits { 4 * SHARDS } else { SHARDS },
            files: plan.files,
            file_findings: RefCell::default(),
            cluster,
            recorder: Recorder::new(),
            accounts: Vec::new(),
            group_members: Vec::new(),
            active_senders: Cell::new(0),
            receipts: RefCell::default(),
            missed_receipts: RefCell::default(),
            settled_devices: RefCell::default(),
            isolated_node: Cell::new(None),
            faults_ended_at: Cell::new(None),
            deadline: Instant::now() + Duration::from_secs(plan.timeout_s),
            violations: RefCell::default(),
            event_counts: RefCell::default(),
        };
        for (user, devices) in USERS {
            for device in 1..=devices {
                let watches_receipts = scenario.accounts.len().is_multiple_of(2);
                let account = scenario
                    .add_device(user, device, rng.random(), watches_receipts)
                    .await;
                let device = account.device.clone();
                scenario.recorder.record(Event::DeviceAdded { device });
                scenario.accounts.push(account);
            }
        }
        for user in group_workload::MEMBERS {
            let account = scenario.add_device(user, 1, rng.random(), false).await;
            scenario.group_members.push(account);
        }
        scenario.active_senders.set(scenario.accounts.len());
        scenario.cluster.set_skip_syncs(plan.skip_syncs);
        scenario
    }

    pub(super) async fn add_device(
        &self,
        user: &str,
        device: u32,
        key: [u8; 32],
        watches_receipts: bool,
    ) -> Account {
        (self.add_device_with_record(user, device, key, watches_receipts, &[])).await
    }

    /// Like [`Self::add_device`]. With a `record`, the account is encrypted.
    pub(super) async fn add_device_with_record(
        &self,
        user: &str,
        device: u32,
        key: [u8; 32],
        watches_receipts: bool,
        record: &'static [u8],
    ) -> Account {
        let hash = DeviceKey::parse(&key)
            .expect("the key is 32 bytes long")
            .hash();
        let add = AddDevice {
            user: user.to_owned(),
            name: format!("device-{device}"),
            key_hash: hash.as_bytes().to_vec().into(),
            record: record.into(),
            ..AddDevice::default()
        };
        let router = self.cluster.router(0).expect("all nodes are running");
        let shard = router.shard_of(&UserId::parse(user).expect("the user id is valid"));
        let command = command::Command::AddDevice(add);
        let response = router.propose(shard, command, Duration::from_secs(10));
        match response.await.expect("all nodes are running").outcome {
            Some(outcome::Outcome::Device(response)) => assert_eq!(response.device, device),
            other => panic!("failed to add the device: {other:?}"),
        }
        let device = Device {
            user: user.to_owned(),
            device,
        };
        Account {
            device,
            key,
            watches_receipts,
        }
    }

    /// Runs all clients until they have received everything that they expect and the cluster is
    /// healthy.
    pub(super) async fn run(self) -> ScenarioOutcome {
        let started_at = Instant::now();
        let workload = async {
            let group_workload = GroupWorkload::new(&self, GROUP_MESSAGES_PER_WRITER).await;
            let files = OptionFuture::from(self.files.map(|_| FileWorkload::new(&self))).await;
            let senders = self.accounts.iter().zip(0u64..);
            let senders = senders.map(|(account, number)| sender::run(&self, account, number));
            let receivers = self.accounts.iter().zip(0u64..);
            let receivers =
                receivers.map(|(account, number)| receiver::run(&self, account, number));
            let faults = async {
                faults::inject_all(&self, &mut self.rng(0, 0)).await;
                self.faults_ended_at.set(Some(Instant::now()));
            };
            futures::join!(
                faults,
                futures::future::join_all(senders),
                futures::future::join_all(receivers),
                group_workload.run(),
                OptionFuture::from(files.as_ref().map(FileWorkload::run)),
            );
            let diverged = self.wait_for_convergence().await;
            if let Some((files, procedure)) = files.zip(self.files) {
                operator::run(&self, &files, procedure).await;
                files.download_all().await;
            }
            diverged
        };
        let diverged = tokio::select! {
            biased;
            diverged = workload => diverged,
            never = self.monitor() => match never {},
        };
        self.into_outcome(diverged, started_at.elapsed())
    }

    /// Samples the replicas, and restarts nodes that exited on their own, which a correct node
    /// never does.
    async fn monitor(&self) -> std::convert::Infallible {
        let mut last_poll = Instant::now();
        loop {
            sleep(OBSERVE_INTERVAL).await;
            self.cluster.observe();
            if last_poll.elapsed() < POLL_INTERVAL {
                continue;
            }
            last_poll = Instant::now();
            for node_index in self.cluster.exited_nodes() {
                self.report_violation(format!("node {node_index} exited on its own"));
                self.cluster.crash(node_index, usize::MAX);
                self.cluster.power_on(node_index).await;
            }
        }
    }

    /// Waits until the cluster is healthy and its replicas are equal. Returns the shards whose
    /// replicas diverged.
    async fn wait_for_convergence(&self) -> Vec<String> {
        let started_at = Instant::now();
        loop {
            let mut problems = self.cluster.health_problems();
            let shards = self.cluster.latest_placement().shards;
            problems.extend((shards != self.final_shards).then(|| format!("only {shards} shards")));
            let comparison = self.cluster.compare_replicas();
            let is_equal = comparison.lagging.is_empty() && comparison.diverged.is_empty();
            if problems.is_empty() && is_equal {
                problems = self.cluster.disagreements();
            }
            if (problems.is_empty() && is_equal) || started_at.elapsed() > CONVERGENCE_TIMEOUT {
                if !problems.is_empty() || !comparison.lagging.is_empty() {
                    self.report_violation(format!(
                        "the cluster did not become healthy: {problems:?}; lagging shards: {:?}",
                        comparison.lagging
                    ));
                }
                let diverged = comparison.diverged.iter();
                return diverged.map(|shard| format!("shard {shard}")).collect();
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn into_outcome(self, diverged: Vec<String>, virtual_time: Duration) -> ScenarioOutcome {
        let observer = self.cluster.observer.borrow();
        let mut event_counts = self.event_counts.take();
        for (event, count) in [
            ("election", observer.elections()),
            ("lost vote", observer.lost_elections()),
            ("snapshot install", observer.snapshot_installs),
            (
                "log truncation",
                self.cluster.store_counts.lock().truncations,
            ),
            ("replaced replica", self.cluster.replaced_count()),
            ("corrupted snapshot", self.cluster.network.flipped_bits()),
        ] {
            event_counts.insert(event, count);
        }
        let describe = |replicas: &BTreeSet<ReplicaId>| {
            let names = replicas.iter().map(|replica| format!("replica {replica}"));
            names.collect::<Vec<_>>()
        };
        let term_regressions = describe(&observer.term_regressions);
        let reused_ids = describe(&observer.reused_ids);
        drop(observer);
        let accepted = self.recorder.accepted_count();
        let records = self.recorder.into_records();
        ScenarioOutcome {
            digest: digest(&records, &self.cluster),
            records,
            accepted,
            event_counts,
            diverged,
            term_regressions,
            reused_ids,
            violations: self.violations.into_inner(),
            file_findings: self.file_findings.into_inner(),
            virtual_time,
        }
    }

    /// Returns an actor's random number generator, which is independent of the generators of all
    /// other actors.
    pub(super) fn rng(&self, role: u64, number: u64) -> StdRng {
        StdRng::seed_from_u64(self.seed ^ (role << 32) ^ (number << 40))
    }

    /// Picks a node for a client to connect to. Some clients pick the isolated node.
    pub(super) fn pick_node(&self, rng: &mut StdRng) -> usize {
        match self.isolated_node.get() {
            Some(isolated_node) if rng.random_bool(ISOLATED_NODE_PROBABILITY) => isolated_node,
            _ => rng.random_range(0..NODES),
        }
    }

    /// Whether faults stopped at least `duration` ago.
    pub(super) fn is_fault_free_for(&self, duration: Duration) -> bool {
        self.faults_ended_at
            .get()
            .is_some_and(|since| since.elapsed() >= duration)
    }

    pub(super) fn is_past_deadline(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Records that a node violated the protocol.
    pub(super) fn report_violation(&self, description: String) {
        self.violations.borrow_mut().push(description);
    }

    /// Returns the protocol violations recorded so far.
    pub(super) fn violations(&self) -> Vec<String> {
        self.violations.borrow().clone()
    }

    pub(super) fn count_event(&self, event: &'static str) {
        self.count_events(event, 1);
    }

    pub(super) fn count_events(&self, event: &'static str, count: u64) {
        *self.event_counts.borrow_mut().entry(event).or_default() += count;
    }
}

fn digest(records: &[Record], cluster: &Cluster) -> u128 {
    let mut hash = Xxh3::new();
    for record in records {
        hash.update(recorder::to_json_line(record).as_bytes());
    }
    for node_index in 0..cluster.node_count() {
        cluster.for_each_row(node_index, |key, value| {
            hash.update(key);
            hash.update(value);
        });
    }
    hash.digest128()
}
