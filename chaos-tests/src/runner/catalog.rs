//! All faults, and what each needs from the cluster.

use std::time::Duration;

use super::combinable::PARTS;
use super::requirements::{
    CLOCKS, DISKS, FEW_FILES, FIVE, FOUR, GROWS, NOTHING, Needs, ROOT, SHORT, SYNCS, TOGETHER, WIDE,
};
use crate::hosts::{Delay, Harm};
use crate::nemesis::Fault;
use crate::nemesis::backup::BackupRestore;
use crate::nemesis::bootstrap::FoundingRace;
use crate::nemesis::clock::{Drift, Jump};
use crate::nemesis::combined::Together;
use crate::nemesis::connection_flood::Flood;
use crate::nemesis::corruption::{Damage, Part as Bytes, Wound};
use crate::nemesis::disk::{Full, PowerLoss, ReadOnly};
use crate::nemesis::disk_stall::{Frozen, Pace};
use crate::nemesis::disk_wipe::Wiped;
use crate::nemesis::group_flood::Crowd;
use crate::nemesis::half_down::Half;
use crate::nemesis::known_loss_cases::{Experiment, Rival};
use crate::nemesis::membership::{Change, Growth};
use crate::nemesis::memory::MemoryLimit;
use crate::nemesis::netem::{Late, Loss, Squeeze};
use crate::nemesis::network::{Flapping, Partition, Resets, Shape};
use crate::nemesis::process::{Kill, PauseLeader, RollingRestart, Victims};
use crate::nemesis::slow_sync::SlowDisks;
use crate::nemesis::snapshot_corruption::Snapshots;
use crate::nemesis::syscalls::{Calls, Failing};
use crate::nemesis::upgrade::MixedVersions;

/// A fault that can be selected by name.
#[derive(Clone, Copy, Debug)]
pub struct Kind {
    /// Its name on the command line.
    pub name: &'static str,
    /// Its description in one line.
    pub about: &'static str,
    /// What must be prepared before the run.
    pub needs: Needs,
    make: fn() -> Box<dyn Fault>,
}

impl Kind {
    /// The promises of the contract that the fault tests most. The checker always tests all promises.
    #[must_use]
    pub fn promise(&self) -> &'static str {
        match self.name {
            "disk-wipe" => return "C8, C9: the node has no vote, the other nodes serve",
            "bootstrap-race" => return "no second cluster is created",
            "backup-restore" => return "C8, and every message that waited at the cut is restored",
            "kill-half" => return "C8: shards with a majority serve, the other shards wait",
            _ => {}
        }
        let damages = ["flipped", "cut"];
        if damages.iter().any(|word| self.name.starts_with(word)) {
            "C9, C8: damage is detected and repaired, clients are served"
        } else if self.fault().keeps_majority() {
            "C8, C1: served by the majority, nothing lost"
        } else {
            "C1: accepted messages are still there after the restart"
        }
    }

    /// Creates the fault.
    #[must_use]
    pub fn fault(&self) -> Box<dyn Fault> {
        (self.make)()
    }
}

/// All faults.
pub const KINDS: &[Kind] = &[
    Kind {
        name: "kill-one",
        about: "kill -9 of any node",
        needs: NOTHING,
        make: || Box::new(Kill::of(Victims::One)),
    },
    Kind {
        name: "kill-leader",
        about: "kill -9 of a node that leads a shard",
        needs: NOTHING,
        make: || Box::new(Kill::of(Victims::Leader)),
    },
    Kind {
        name: "kill-minority",
        about: "kill -9 of two of five nodes; every shard is on all five",
        needs: FIVE,
        make: || Box::new(Kill::of(Victims::Minority)),
    },
    Kind {
        name: "kill-half",
        about: "kill -9 of all four nodes; two start again; each shard is on three nodes",
        needs: FOUR,
        make: || Box::<Half>::default(),
    },
    Kind {
        name: "kill-all",
        about: "kill -9 of every node at once",
        needs: NOTHING,
        make: || Box::new(Kill::of(Victims::All)),
    },
    Kind {
        name: "pause-leader",
        about: "SIGSTOP to a leader for longer than the election time-out",
        needs: NOTHING,
        make: || Box::<PauseLeader>::default(),
    },
    Kind {
        name: "rolling-restart",
        about: "SIGTERM to every node in turn, each started again",
        needs: NOTHING,
        make: || Box::<RollingRestart>::default(),
    },
    Kind {
        name: "partition-majority",
        about: "a majority and a minority of the nodes cannot reach each other",
        needs: NOTHING,
        make: || Box::new(Partition::new(Shape::Halves)),
    },
    Kind {
        name: "isolate-leader",
        about: "a leader and the other nodes cannot reach each other",
        needs: NOTHING,
        make: || Box::new(Partition::new(Shape::IsolateLeader)),
    },
    Kind {
        name: "one-way-out",
        about: "packets from a leader to other nodes are dropped",
        needs: NOTHING,
        make: || Box::new(Partition::new(Shape::OneWayOut)),
    },
    Kind {
        name: "one-way-in",
        about: "packets from other nodes to a leader are dropped",
        needs: NOTHING,
        make: || Box::new(Partition::new(Shape::OneWayIn)),
    },
    Kind {
        name: "bridge",
        about: "two groups of nodes cannot reach each other; one node reaches both",
        needs: NOTHING,
        make: || Box::new(Partition::new(Shape::Bridge)),
    },
    Kind {
        name: "flapping",
        about: "the links of a leader are cut and restored repeatedly",
        needs: NOTHING,
        make: || Box::<Flapping>::default(),
    },
    Kind {
        name: "resets",
        about: "every connection of a node is reset, repeatedly",
        needs: NOTHING,
        make: || Box::<Resets>::default(),
    },
    Kind {
        name: "connection-flood",
        about: "more silent connections to every node than its limit of open files",
        needs: FEW_FILES,
        make: || Box::<Flood>::default(),
    },
    Kind {
        name: "group-flood",
        about: "a user floods groups of 400 numbers without accounts",
        needs: NOTHING,
        make: || Box::<Crowd>::default(),
    },
    Kind {
        name: "loss-light",
        about: "1% of all packets to nodes are lost",
        needs: NOTHING,
        make: || Box::new(Loss { percent: 1 }),
    },
    Kind {
        name: "loss-heavy",
        about: "20% of all packets to nodes are lost",
        needs: NOTHING,
        make: || Box::new(Loss { percent: 20 }),
    },
    Kind {
        name: "jitter",
        about: "packets to nodes are delayed by 10 to 200 ms and reordered",
        needs: WIDE,
        make: || {
            Box::new(Late {
                delay: delay(10, 200),
            })
        },
    },
    Kind {
        name: "latency",
        about: "packets to nodes are delayed by 100 ms: round trips of 200 ms",
        needs: WIDE,
        make: || {
            Box::new(Late {
                delay: delay(100, 100),
            })
        },
    },
    Kind {
        name: "bandwidth",
        about: "the bandwidth to each node is 4 Mbit/s",
        needs: NOTHING,
        make: || {
            Box::new(Squeeze {
                bits_per_second: 4_000_000,
            })
        },
    },
    Kind {
        name: "memory",
        about: "a leader may allocate only 8 MiB more memory",
        needs: ROOT,
        make: || Box::<MemoryLimit>::default(),
    },
    Kind {
        name: "power-one",
        about: "power loss of one node: its unsynced data is gone",
        needs: DISKS,
        make: || Box::new(PowerLoss::one()),
    },
    Kind {
        name: "power-all",
        about: "power loss of all nodes at once",
        needs: DISKS,
        make: || Box::new(PowerLoss::all()),
    },
    Kind {
        name: "disk-full",
        about: "the disk of a leader is full",
        needs: DISKS,
        make: || Box::<Full>::default(),
    },
    Kind {
        name: "disk-hangs",
        about: "the disk of a leader hangs",
        needs: DISKS,
        make: || Box::new(Frozen::new(Pace::Hangs)),
    },
    Kind {
        name: "disk-stalls",
        about: "the disk of a leader stalls for 500 ms, repeatedly",
        needs: DISKS,
        make: || Box::new(Frozen::new(Pace::Stalls)),
    },
    Kind {
        name: "disk-slow",
        about: "the disk of a leader is slow: it stops for 60 ms of every 70 ms",
        needs: DISKS,
        make: || Box::new(Frozen::new(Pace::Slow)),
    },
    Kind {
        name: "syncs-slow",
        about: "each sync takes 250 ms longer on all nodes, and a leader is killed",
        needs: SYNCS,
        make: || Box::<SlowDisks>::default(),
    },
    Kind {
        name: "sync-errors",
        about: "every sync of a leader fails",
        needs: NOTHING,
        make: || Box::new(Failing::new(Calls::Syncs)),
    },
    Kind {
        name: "write-errors",
        about: "writes of a leader to its files fail",
        needs: NOTHING,
        make: || Box::new(Failing::new(Calls::Writes)),
    },
    Kind {
        name: "read-only",
        about: "the file system of a leader becomes read-only",
        needs: DISKS,
        make: || Box::<ReadOnly>::default(),
    },
    Kind {
        name: "disk-wipe",
        about: "a node starts again on an empty disk",
        needs: NOTHING,
        make: || Box::<Wiped>::default(),
    },
    Kind {
        name: "flipped-log",
        about: "a bit flipped in the synced write-ahead log of a node",
        needs: NOTHING,
        make: || Box::new(Damage::dead(Bytes::Log, Wound::Flip)),
    },
    Kind {
        name: "truncated-log",
        about: "the synced write-ahead log of a node truncated to half",
        needs: NOTHING,
        make: || Box::new(Damage::dead(Bytes::Log, Wound::Cut)),
    },
    Kind {
        name: "flipped-tables",
        about: "a bit flipped in every table of a running node",
        needs: SHORT,
        make: || Box::new(Damage::running(Bytes::Tables, Wound::Flip)),
    },
    Kind {
        name: "truncated-tables",
        about: "every table of a running node truncated to half",
        needs: SHORT,
        make: || Box::new(Damage::running(Bytes::Tables, Wound::Cut)),
    },
    Kind {
        name: "flipped-tables-dead",
        about: "a bit flipped in every table of a dead node",
        needs: SHORT,
        make: || Box::new(Damage::dead(Bytes::Tables, Wound::Flip)),
    },
    Kind {
        name: "truncated-tables-dead",
        about: "every table of a dead node truncated to half",
        needs: SHORT,
        make: || Box::new(Damage::dead(Bytes::Tables, Wound::Cut)),
    },
    Kind {
        name: "flipped-snapshot",
        about: "bits flipped in snapshots in transit to a node that was down",
        needs: SHORT,
        make: || Box::new(Snapshots::new(Harm::Flip)),
    },
    Kind {
        name: "truncated-snapshot",
        about: "snapshots truncated in transit to a node that was down",
        needs: SHORT,
        make: || Box::new(Snapshots::new(Harm::Cut)),
    },
    Kind {
        name: "receiver-killed",
        about: "5,000 messages; the recipient's node is killed while the recipient receives",
        needs: NOTHING,
        make: || Box::new(Rival::new(Experiment::ReceiverKilled)),
    },
    Kind {
        name: "link-dead",
        about: "2,000 messages to a recipient whose link is cut; then its node is killed",
        needs: NOTHING,
        make: || Box::new(Rival::new(Experiment::LinkDead)),
    },
    Kind {
        name: "all-killed",
        about: "5,000 messages; all nodes are killed after the last one is accepted",
        needs: NOTHING,
        make: || Box::new(Rival::new(Experiment::AllKilled)),
    },
    Kind {
        name: "pair",
        about: "two faults at the same time, drawn from the seed, on five nodes",
        needs: TOGETHER,
        make: || Box::new(Together::new(2, PARTS)),
    },
    Kind {
        name: "triple",
        about: "three faults at the same time, drawn from the seed, on five nodes",
        needs: TOGETHER,
        make: || Box::new(Together::new(3, PARTS)),
    },
    Kind {
        name: "clock-minutes",
        about: "a leader's clock jumps ten minutes ahead and behind",
        needs: CLOCKS,
        make: || Box::new(Jump::by(600)),
    },
    Kind {
        name: "clock-years",
        about: "a leader's clock jumps ten years ahead and behind",
        needs: CLOCKS,
        make: || Box::new(Jump::by(10 * 365 * 86_400)),
    },
    Kind {
        name: "clock-drift",
        about: "a leader's clock runs 10% too fast",
        needs: CLOCKS,
        make: || Box::<Drift>::default(),
    },
    Kind {
        name: "mixed-versions",
        about: "the next program beside this one: up, down and up again, with kills and partitions; then its level becomes active",
        needs: NOTHING,
        make: || Box::<MixedVersions>::default(),
    },
    Kind {
        name: "backup-restore",
        about: "a backup while a leader is killed; it is restored as a second cluster, which grows to five nodes",
        needs: NOTHING,
        make: || Box::<BackupRestore>::default(),
    },
    Kind {
        name: "bootstrap-race",
        about: "three nodes are killed and started while they create the cluster",
        needs: GROWS,
        make: || Box::<FoundingRace>::default(),
    },
    Kind {
        name: "join",
        about: "two nodes join at once; another is killed meanwhile",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Join)),
    },
    Kind {
        name: "join-lost-disk",
        about: "two nodes join at once, and one of them loses its disk meanwhile",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::JoinAndLose)),
    },
    Kind {
        name: "remove",
        about: "a node leaves the cluster; another is killed meanwhile",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Remove)),
    },
    Kind {
        name: "replace",
        about: "a dead node is declared lost, and its replicas are created again on others",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Replace)),
    },
    Kind {
        name: "lost-volume",
        about: "a node starts again on an empty disk, and takes its own place",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::LostVolume)),
    },
    Kind {
        name: "unmounted",
        about: "two of a shard's three nodes run on empty disks for a while, and then on their own again",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Unmounted)),
    },
    Kind {
        name: "shard-recovery",
        about: "two of a shard's three disks are lost, an administrator recovers the shard, and the messages go on",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Recovered)),
    },
    Kind {
        name: "zone-lost",
        about: "kill -9 of all nodes of one of three zones",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::ZoneLost)),
    },
    Kind {
        name: "address-change",
        about: "a node starts again with another address for other nodes",
        needs: GROWS,
        make: || Box::new(Growth::of(Change::Renamed)),
    },
];

const fn delay(least_ms: u64, most_ms: u64) -> Delay {
    Delay {
        least: Duration::from_millis(least_ms),
        most: Duration::from_millis(most_ms),
    }
}
