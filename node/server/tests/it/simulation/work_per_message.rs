//! Counts the work that a delivery causes when many users each write rarely, and fails if it rises.
//!
//! A delivery is one message to one user, with everything that follows from it on all three nodes.
//! Time is virtual, so the counts do not depend on the machine. A direct message is one delivery.

use std::cell::Cell;
use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::ids::ShardId;
use roost_base::metrics::{BATCH_COMMANDS, FRAME_MESSAGES};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::{ChangeGroup, GroupEdit, command};
use roost_proto::v1::client_frame::Frame as ToServer;
use roost_proto::v1::server_frame::Frame as FromServer;
use roost_proto::v1::{Ack, Cursor, Entries, Entry, Kind, ReadMark, ReceiptAck, Status};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::client::{Account, ClientConnection};
use super::cluster::{Cluster, Layout, NODES};
use super::instruction_counts::{connect, message};
use super::metrics_capture::Counters;
use super::scenario_driver::Scenario;
use super::{plan, run};

const GROUP: &str = "group.counted";
const LOAD_TIME: Duration = Duration::from_secs(20);
/// Time before and after the load in which the cluster finishes its work, including followers.
const SETTLE_TIME: Duration = Duration::from_secs(8);
/// Amount by which a count may differ from its expected value. A lower count fails too, so that an
/// improvement is recorded.
const TOLERANCE: f64 = 0.05;
const COUNT_NAMES: [&str; 5] = [
    "commands",
    "entries",
    "peer messages",
    "state writes",
    "bytes",
];

#[derive(Clone, Copy)]
struct Load {
    shards: u32,
    users: usize,
    devices: u32,
    messages_per_second: f64,
    has_read_marks: bool,
    /// Whether all users write to one group, instead of to one contact each.
    is_group: bool,
}

const DIRECT: Load = Load {
    shards: 16,
    users: 600,
    devices: 1,
    messages_per_second: 100.0,
    has_read_marks: false,
    is_group: false,
};

#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn direct_messages() {
    check(DIRECT, [2.97, 1.56, 14.55, 14.37, 3135.0]);
    check(
        Load {
            shards: 4,
            ..DIRECT
        },
        [2.72, 1.02, 11.84, 10.87, 2770.0],
    );
}

#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn two_devices_with_read_marks() {
    let load = Load {
        devices: 2,
        messages_per_second: 50.0,
        has_read_marks: true,
        ..DIRECT
    };
    check(load, [6.96, 2.54, 30.95, 28.02, 6545.0]);
    check(
        Load { shards: 4, ..load },
        [6.76, 1.22, 24.71, 19.13, 5692.0],
    );
}

#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn group_of_200() {
    let load = Load {
        users: 200,
        messages_per_second: 1.0,
        is_group: true,
        ..DIRECT
    };
    check(load, [1.14, 0.2, 4.39, 4.8, 843.0]);
    check(Load { shards: 4, ..load }, [0.99, 0.081, 3.56, 2.56, 517.0]);
}

/// A sent copy waits for its destination's next log entry, but must not hold up a group message
/// that follows it in the outbox.
#[test]
fn group_message_does_not_wait_behind_a_sent_copy() {
    let load = Load {
        shards: 4,
        users: 12,
        devices: 2,
        is_group: true,
        ..DIRECT
    };
    run::runtime().block_on(async {
        let (scenario, accounts) = set_up(load).await;
        let shard = |id: &str| ShardId::of_str(id, load.shards);
        let find = |is_with_group| {
            let is_match = |n: &usize| (shard(&user(*n)) == shard(GROUP)) == is_with_group;
            (0..load.users).find(is_match).expect("users are spread")
        };
        let (near, far) = (find(true), find(false));
        let (near_conn, welcome) = connect(&scenario, 0, &accounts[near]).await;
        let (mut far_conn, _) = connect(&scenario, 0, &accounts[far]).await;
        let now_ms = welcome.server_time_ms;
        let mut latencies = Vec::new();
        // An idle shard proposes the first copy at once, so it is the second that waits.
        for (position, copies) in [(1, 0), (2, 2)] {
            sleep(SETTLE_TIME).await;
            for copy in 1..=copies {
                sleep(Duration::from_millis(20)).await;
                far_conn.send_frame(message(&user(near), copy, now_ms));
                while !matches!(
                    far_conn.next_frame().await.expect("it is open"),
                    FromServer::Send(_)
                ) {}
            }
            let start = Instant::now();
            near_conn.send_frame(message(GROUP, position, now_ms));
            let is_from_near =
                |entry: &Entry| entry.envelope.iter().any(|it| it.from == user(near));
            while !matches!(
                far_conn.next_frame().await.expect("it is open"),
                FromServer::Entries(it) if it.entries.iter().any(is_from_near)
            ) {}
            latencies.push(start.elapsed());
        }
        assert!(latencies[1] < 2 * latencies[0], "{latencies:?}");
    });
}

/// Compares the counts per delivery with `expected`, in the order of [`COUNT_NAMES`].
fn check(load: Load, expected: [f64; 5]) {
    let counters = Counters::default();
    let run = || run::runtime().block_on(measure(load, &counters));
    let actual = metrics::with_local_recorder(&counters, run);
    println!("{COUNT_NAMES:?}: {actual:.3?}");
    for (name, (actual, expected)) in COUNT_NAMES.iter().zip(actual.iter().zip(expected)) {
        assert!(
            (actual / expected - 1.0).abs() <= TOLERANCE,
            "{name} per delivery changed from {expected} to {actual:.3}"
        );
    }
}

async fn measure(load: Load, counters: &Counters) -> [f64; 5] {
    let (scenario, accounts) = set_up(load).await;
    let start = Instant::now() + SETTLE_TIME;
    let clients = Clients {
        scenario: &scenario,
        load,
        period: start..start + LOAD_TIME,
        accepted: Cell::default(),
        received: Cell::default(),
    };
    let read_metrics = || {
        [
            (&BATCH_COMMANDS, "sum"),
            (&BATCH_COMMANDS, "count"),
            (&FRAME_MESSAGES, "sum"),
        ]
        .map(|(histogram, part)| counters.get(&format!("{}_{part}", histogram.name())))
    };
    let take_store_counts = || std::mem::take(&mut *scenario.cluster.store_counts.lock());
    let baseline = async {
        sleep_until(start).await;
        take_store_counts();
        read_metrics()
    };
    let devices = accounts
        .iter()
        .zip(0..)
        .map(|(it, number)| clients.run(it, number));
    let (before, _) = tokio::join!(baseline, join_all(devices));
    let after = read_metrics();
    let store = take_store_counts();

    let deliveries = clients.accepted.get() * if load.is_group { load.users - 1 } else { 1 };
    assert_eq!(clients.received.get(), deliveries * load.devices as usize);
    let per_delivery = |count: u64| count as f64 / deliveries as f64;
    for (kind, count) in &store.state_writes {
        println!("{:6.2} writes: {kind}", per_delivery(*count));
    }
    let [commands, entries, peer_messages] = [0, 1, 2].map(|index| after[index] - before[index]);
    let state_writes = store.state_writes.values().sum();
    [commands, entries, peer_messages, state_writes, store.bytes].map(per_delivery)
}

async fn set_up(load: Load) -> (Scenario, Vec<Account>) {
    let layout = Layout {
        shards: load.shards,
        ..Layout::SMALL
    };
    let cluster = Cluster::start_with(1, layout, &[]).await;
    let scenario = Scenario::on_cluster(plan(1), cluster, &mut StdRng::seed_from_u64(1)).await;
    let (users, mut accounts): (Vec<_>, _) = ((0..load.users).map(user).collect(), Vec::new());
    for device in 1..=load.devices {
        let key = [device as u8; 32];
        let added = users
            .iter()
            .map(|user| scenario.add_device(user, device, key, false));
        accounts.extend(join_all(added).await);
    }
    if load.is_group {
        let create = command::Command::ChangeGroup(ChangeGroup {
            group: GROUP.to_owned(),
            requester: user(0),
            action: Some(Action::Create(GroupEdit {
                name: "counted".to_owned(),
                add: users,
                ..GroupEdit::default()
            })),
        });
        let router = scenario.cluster.router(0).expect("the node is running");
        let response = router.propose(ShardId::of_str(GROUP, load.shards), create, SETTLE_TIME);
        response.await.expect("there are no faults");
        sleep(SETTLE_TIME).await;
    }
    (scenario, accounts)
}

fn user(number: usize) -> String {
    format!("+49152{number:08}")
}

struct Clients<'a> {
    scenario: &'a Scenario,
    load: Load,
    /// The time during which messages are sent.
    period: Range<Instant>,
    accepted: Cell<usize>,
    received: Cell<usize>,
}

impl Clients<'_> {
    /// Runs a device that sends with Poisson arrivals, and acknowledges everything immediately.
    async fn run(&self, account: &Account, number: usize) {
        let load = self.load;
        let mut rng = self.scenario.rng(6, number as u64);
        let (mut conn, welcome) = connect(self.scenario, rng.random_range(0..NODES), account).await;
        let now_ms = welcome.server_time_ms;
        let contact = user((number + rng.random_range(1..load.users)) % load.users);
        let to = if load.is_group { GROUP } else { &contact };
        let mean_s = load.users as f64 * f64::from(load.devices) / load.messages_per_second;
        let mut send_at = self.period.start;
        for position in 1.. {
            send_at += Duration::from_secs_f64(-mean_s * (1.0 - rng.random::<f64>()).ln());
            if !self.period.contains(&send_at) {
                break;
            }
            self.receive_until(&mut conn, account, send_at).await;
            conn.send_frame(message(to, position, now_ms));
        }
        self.receive_until(&mut conn, account, self.period.end + SETTLE_TIME)
            .await;
    }

    async fn receive_until(&self, conn: &mut ClientConnection, account: &Account, end: Instant) {
        while let Ok(frame) = timeout_at(end, conn.next_frame()).await {
            match frame {
                Some(FromServer::Send(response)) => {
                    assert_eq!(response.status(), Status::Accepted, "{response:?}");
                    self.accepted.update(|count| count + 1);
                }
                Some(FromServer::Entries(entries)) => self.acknowledge(conn, account, entries),
                Some(FromServer::Receipts(receipts)) => {
                    let revision = receipts.receipts.last().map_or(0, |last| last.revision);
                    conn.send_frame(ToServer::ReceiptAck(ReceiptAck { revision }));
                }
                Some(FromServer::Ack(response)) => assert_eq!(response.error, None),
                Some(FromServer::Read(response)) => assert_eq!(response.error, None),
                other => panic!("unexpected frame: {other:?}"),
            }
        }
    }

    fn acknowledge(&self, conn: &ClientConnection, account: &Account, entries: Entries) {
        let incarnation = entries.incarnation;
        for entry in entries.entries {
            let seq = entry.seq;
            let envelope = entry.envelope.unwrap_or_default();
            let cursor = Some(Cursor { incarnation, seq });
            conn.send_frame(ToServer::Ack(Ack {
                cursor,
                unreadable: Vec::new(),
            }));
            if envelope.kind() != Kind::Text || !envelope.to.is_empty() {
                continue;
            }
            self.received.update(|count| count + 1);
            if self.load.has_read_marks && account.device.device == 1 {
                conn.send_frame(ToServer::Read(ReadMark {
                    is_private: false,
                    from: envelope.from,
                    up_to: cursor,
                    message_ref: envelope.message_ref,
                }));
            }
        }
    }
}
