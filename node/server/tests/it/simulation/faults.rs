//! The faults of a run: power losses, cuts, broken links, a wiped disk, flipped bits, a wrong clock. They come one
//! after the other, and sometimes together.
//!
//! One node of each seed has the bad disk. All damage happens on it, so that a majority of every shard stays intact.
//! Only one clock at a time is wrong by more than clocks may be.

use std::time::Duration;

use rand::Rng as _;
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use roost_base::types::ShardId;
use roost_proto::storage::{CancelMove, command, outcome};
use tokio::time::sleep;

use super::cluster::{NODES, SHARDS};
use super::run::Slant;
use super::scenario::Stage;

const FAULTS: usize = 12;
/// Minimum number of crashes. More faults follow until it is reached.
const CRASHES: u64 = 6;
/// Share of the faults that follow the plan's slant, if it has one.
const SLANTED: f64 = 0.7;
/// Share of the chunks of snapshots in which a bit flips on the way.
const FLIPPED_CHUNKS: f64 = 0.2;
/// Time limit for the meta shard to order or withdraw a move.
const MOVE_WITHIN: Duration = Duration::from_secs(5);
/// Errors of a wrong clock, milliseconds: minutes, or years.
const WRONG_CLOCKS_MS: [i64; 4] = [600_000, 315_360_000_000, 315_360_000_000, -315_360_000_000];

/// Injects all faults, and leaves the cluster running and connected.
pub(super) async fn befall(stage: &Stage, chance: &mut StdRng) {
    let mut faults = Faults {
        bad_disk: chance.random_range(0..NODES),
        stage,
        crashes: 0,
    };
    if stage.slant == Slant::Moved {
        let router = stage.cluster.router(0).expect("all nodes run");
        stage.cluster.join(&router).await;
        faults.note("a node joins".to_owned());
    }
    stage.cluster.network.flip_bits_of_snapshots(FLIPPED_CHUNKS);
    for number in 0.. {
        if number >= FAULTS && faults.crashes >= CRASHES {
            break;
        }
        sleep(Duration::from_millis(chance.random_range(200..1_800))).await;
        if stage.slant != Slant::None && chance.random_bool(SLANTED) {
            match stage.slant {
                Slant::None => {}
                Slant::Lonely => faults.isolate(chance).await,
                Slant::Torn => faults.tear(chance).await,
                Slant::Emptied => faults.empty(chance).await,
                Slant::Moved => faults.relocate(chance).await,
            }
            continue;
        }
        match chance.random_range(0..20) {
            0..=1 => faults.everybody(chance).await,
            2..=8 => faults.one(chance).await,
            9..=10 => faults.cut(chance).await,
            11..=13 => faults.isolate(chance).await,
            14 => faults.reset(chance),
            15..=16 => faults.wrong_clock(chance).await,
            17 => faults.wipe(chance).await,
            _ => faults.flip(chance),
        }
    }
    stage.cluster.network.heal();
    stage.cluster.network.flip_bits_of_snapshots(0.0);
    faults.note("no more faults".to_owned());
}

struct Faults<'a> {
    stage: &'a Stage,
    bad_disk: usize,
    crashes: u64,
}

impl Faults<'_> {
    async fn one(&mut self, chance: &mut StdRng) {
        let number = chance.random_range(0..NODES);
        self.crash(chance, number);
        sleep(Duration::from_millis(chance.random_range(50..4_000))).await;
        self.back(number).await;
    }

    /// Power loss of every node at once.
    async fn everybody(&mut self, chance: &mut StdRng) {
        for number in 0..self.stage.cluster.size() {
            self.crash(chance, number);
        }
        for number in 0..self.stage.cluster.size() {
            sleep(Duration::from_millis(chance.random_range(50..1_000))).await;
            self.back(number).await;
        }
    }

    /// Cuts one direction of one link. Sometimes a node crashes meanwhile.
    async fn cut(&mut self, chance: &mut StdRng) {
        let cluster = &self.stage.cluster;
        let (from, to) = pair(chance);
        self.note(format!("nothing passes from {from} to {to}"));
        self.stage.saw("cut");
        cluster.network.cut(cluster.id(from), cluster.id(to));
        sleep(Duration::from_millis(chance.random_range(100..4_000))).await;
        if chance.random_bool(0.3) {
            self.one(chance).await;
        }
        self.note("cuts end".to_owned());
        cluster.network.heal();
    }

    /// Cuts a node off from the other nodes.
    async fn isolate(&mut self, chance: &mut StdRng) {
        let cluster = &self.stage.cluster;
        let number = chance.random_range(0..NODES);
        self.note(format!("{number} is alone"));
        self.stage.saw("cut");
        for other in (0..cluster.size()).filter(|other| *other != number) {
            cluster.network.part(cluster.id(number), cluster.id(other));
        }
        self.stage.lonely.set(Some(number));
        sleep(Duration::from_millis(chance.random_range(500..6_000))).await;
        self.stage.lonely.set(None);
        self.note("cuts end".to_owned());
        cluster.network.heal();
    }

    /// Cuts one node off until the other two have a leader. Then one of these restarts and reaches only the first node.
    async fn tear(&mut self, chance: &mut StdRng) {
        let network = &self.stage.cluster.network;
        let [former, voter, leader] = self.three(chance);
        let cut_off = |number: usize| {
            for other in (0..NODES).filter(|other| *other != number) {
                let cluster = &self.stage.cluster;
                network.part(cluster.id(number), cluster.id(other));
            }
        };
        self.note(format!("{former} is alone"));
        self.stage.saw("cut");
        cut_off(former);
        sleep(Duration::from_millis(chance.random_range(1_500..3_000))).await;
        self.crash(chance, voter);
        network.heal();
        self.note(format!("{leader} is alone"));
        cut_off(leader);
        self.back(voter).await;
        sleep(Duration::from_millis(chance.random_range(1_500..3_000))).await;
        self.note("cuts end".to_owned());
        network.heal();
    }

    /// One node is down while messages are accepted. Another node then loses its disk, and for a while only these two
    /// run.
    async fn empty(&mut self, chance: &mut StdRng) {
        if !self.stage.cluster.is_whole() {
            return self.one(chance).await;
        }
        let mut three = self.three(chance);
        let bad = three.iter().position(|number| *number == self.bad_disk);
        three.swap(0, bad.unwrap_or(0));
        let [bad, stale, leader] = three;
        self.crash(chance, stale);
        sleep(Duration::from_millis(chance.random_range(1_000..2_000))).await;
        self.crash(chance, leader);
        self.crash(chance, bad);
        self.note(format!("{bad} loses its disk"));
        self.stage.saw("wiped disk");
        self.stage.cluster.wipe(bad);
        self.back(stale).await;
        self.back(bad).await;
        sleep(Duration::from_millis(chance.random_range(1_500..3_000))).await;
        self.back(leader).await;
    }

    /// Moves a replica to the node that has none of its shard. Often a node crashes meanwhile, and sometimes the move is
    /// withdrawn.
    async fn relocate(&mut self, chance: &mut StdRng) {
        let cluster = &self.stage.cluster;
        let shard = match chance.random_range(0..=SHARDS) {
            SHARDS => ShardId::META,
            user => ShardId(user),
        };
        let order = cluster.draw_move(shard, chance.random_range(0..NODES));
        let router = (0..NODES).find_map(|number| cluster.router(number));
        let (Some(order), Some(router)) = (order, router) else {
            return;
        };
        self.note(format!("{order:?}"));
        let command = command::Command::StartMove(order);
        let ordered = router.propose(ShardId::META, command, MOVE_WITHIN).await;
        let Ok(Some(outcome::Outcome::Move(ordered))) = ordered.map(|outcome| outcome.outcome)
        else {
            return;
        };
        if chance.random_bool(0.5) {
            sleep(Duration::from_millis(chance.random_range(0..2_000))).await;
            let number = chance.random_range(0..cluster.size());
            self.crash(chance, number);
            sleep(Duration::from_millis(chance.random_range(50..2_000))).await;
            self.back(number).await;
        }
        if chance.random_bool(0.2) {
            self.note(format!("the move to replica {} is withdrawn", ordered.to));
            let command = command::Command::CancelMove(CancelMove {
                shard: shard.0,
                to: ordered.to,
            });
            // Without an answer the move may go on, which is as good for this test.
            let _ = router.propose(ShardId::META, command, MOVE_WITHIN).await;
        }
        sleep(Duration::from_millis(chance.random_range(500..4_000))).await;
        if cluster.is_placed(shard, ordered.to) {
            self.stage.saw("moved replica");
        }
    }

    /// All founding nodes, in random order.
    fn three(&self, chance: &mut StdRng) -> [usize; NODES] {
        let mut all = std::array::from_fn(|number| number);
        all.shuffle(chance);
        all
    }

    fn reset(&self, chance: &mut StdRng) {
        let cluster = &self.stage.cluster;
        let (a, b) = pair(chance);
        self.note(format!("links between {a} and {b} break"));
        cluster.network.reset(cluster.id(a), cluster.id(b));
    }

    /// One clock is wrong for a while. Its node may lead, or be elected meanwhile.
    async fn wrong_clock(&mut self, chance: &mut StdRng) {
        let cluster = &self.stage.cluster;
        let number = chance.random_range(0..NODES);
        let by_ms = WRONG_CLOCKS_MS[chance.random_range(0..WRONG_CLOCKS_MS.len())];
        self.note(format!("the clock of {number} is off by {by_ms} ms"));
        self.stage.saw("wrong clock");
        cluster.move_clock(number, by_ms);
        sleep(Duration::from_millis(chance.random_range(500..4_000))).await;
        if chance.random_bool(0.3) {
            self.one(chance).await;
        }
        self.note(format!("the clock of {number} is right"));
        cluster.move_clock(number, -by_ms);
    }

    /// Replaces the bad disk by an empty one.
    async fn wipe(&mut self, chance: &mut StdRng) {
        if !self.stage.cluster.is_whole() {
            return;
        }
        let number = self.bad_disk;
        self.crash(chance, number);
        self.note(format!("{number} loses its disk"));
        self.stage.saw("wiped disk");
        self.stage.cluster.wipe(number);
        sleep(Duration::from_millis(chance.random_range(50..1_000))).await;
        self.back(number).await;
    }

    /// Flips a bit of a queued entry on the bad disk.
    fn flip(&self, chance: &mut StdRng) {
        let keys = self.stage.cluster.entry_keys(self.bad_disk);
        if keys.is_empty() {
            return;
        }
        let key = &keys[chance.random_range(0..keys.len())];
        self.note(format!("a bit flips on the disk of {}", self.bad_disk));
        self.stage.saw("flipped row");
        self.stage.cluster.flip_bit(self.bad_disk, key);
    }

    fn crash(&mut self, chance: &mut StdRng, number: usize) {
        let cluster = &self.stage.cluster;
        if !cluster.is_up(number) {
            return;
        }
        let unsynced = cluster.unsynced(number);
        let keep = chance.random_range(0..=unsynced);
        self.note(format!(
            "{number} loses power and keeps {keep} of {unsynced} unsynced batches"
        ));
        cluster.crash(number, keep);
        self.crashes += 1;
        self.stage.saw("crash");
    }

    async fn back(&self, number: usize) {
        self.stage.cluster.power_on(number).await;
        self.note(format!("{number} is back"));
    }

    fn note(&self, what: String) {
        self.stage.recorder.fault(what);
    }
}

fn pair(chance: &mut StdRng) -> (usize, usize) {
    let from = chance.random_range(0..NODES);
    (from, (from + chance.random_range(1..NODES)) % NODES)
}
