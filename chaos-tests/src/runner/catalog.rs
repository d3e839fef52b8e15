//! All faults, and what each needs from the cluster.

use std::time::Duration;

use super::combinable::COMBINABLE_FAULTS;
use super::requirements::{
    BASIC, CLOCKS, COMBINED, DISKS, FAST_COMPACTION, FIVE_NODES, FOUR_NODES, LOW_FILE_LIMIT,
    MEMBERSHIP, ROOT, Requirements, SLOW_SYNCS, WAN,
};
use crate::hosts::{CorruptionKind, Delay};
use crate::nemesis::Fault;
use crate::nemesis::backup::BackupRestore;
use crate::nemesis::bootstrap::BootstrapRace;
use crate::nemesis::clock::{ClockDrift, ClockJump};
use crate::nemesis::combined::ConcurrentFaults;
use crate::nemesis::connection_flood::ConnectionFlood;
use crate::nemesis::corruption::{DiskCorruption, FileFault, TargetFiles};
use crate::nemesis::disk::{DiskFull, PowerLoss, ReadOnlyDisk};
use crate::nemesis::disk_stall::{DiskStall, StallMode};
use crate::nemesis::disk_wipe::DiskWipe;
use crate::nemesis::group_flood::GroupFlood;
use crate::nemesis::half_down::HalfDown;
use crate::nemesis::known_loss_cases::{KnownLossCase, LossCase};
use crate::nemesis::membership::{Change, MembershipChange};
use crate::nemesis::memory::MemoryLimit;
use crate::nemesis::netem::{BandwidthLimit, PacketDelay, PacketLoss};
use crate::nemesis::network::{ConnectionResets, Flapping, Partition, PartitionKind};
use crate::nemesis::process::{Kill, KillTarget, PauseLeader, RollingRestart};
use crate::nemesis::slow_sync::SlowSyncs;
use crate::nemesis::snapshot_corruption::SnapshotCorruption;
use crate::nemesis::syscalls::{SyscallErrors, Syscalls};
use crate::nemesis::upgrade::MixedVersions;

/// A fault that can be selected by name.
#[derive(Clone, Copy, Debug)]
pub struct FaultSpec {
    /// Its name on the command line.
    pub name: &'static str,
    /// Its description in one line.
    pub description: &'static str,
    /// What must be prepared before the run.
    pub requirements: Requirements,
    constructor: fn() -> Box<dyn Fault>,
}

impl FaultSpec {
    /// The promises of the contract that the fault tests most. The checker always tests all promises.
    #[must_use]
    pub fn guarantee(&self) -> &'static str {
        match self.name {
            "disk-wipe" => return "C8, C9: the node has no vote, the other nodes serve",
            "bootstrap-race" => return "no second cluster is created",
            "backup-restore" => return "C8, and every message that waited at the cut is restored",
            "kill-half" => return "C8: shards with a majority serve, the other shards wait",
            _ => {}
        }
        let corruption_prefixes = ["flipped", "truncated"];
        if corruption_prefixes
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
        {
            "C9, C8: damage is detected and repaired, clients are served"
        } else if self.build().keeps_majority() {
            "C8, C1: served by the majority, nothing lost"
        } else {
            "C1: accepted messages are still there after the restart"
        }
    }

    /// Creates the fault.
    #[must_use]
    pub fn build(&self) -> Box<dyn Fault> {
        (self.constructor)()
    }
}

/// All faults.
pub const FAULTS: &[FaultSpec] = &[
    FaultSpec {
        name: "kill-one",
        description: "kill -9 of any node",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::One)),
    },
    FaultSpec {
        name: "kill-leader",
        description: "kill -9 of a node that leads a shard",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::Leader)),
    },
    FaultSpec {
        name: "kill-minority",
        description: "kill -9 of two of five nodes; every shard is on all five",
        requirements: FIVE_NODES,
        constructor: || Box::new(Kill::new(KillTarget::Minority)),
    },
    FaultSpec {
        name: "kill-half",
        description: "kill -9 of all four nodes; two start again; each shard is on three nodes",
        requirements: FOUR_NODES,
        constructor: || Box::<HalfDown>::default(),
    },
    FaultSpec {
        name: "kill-all",
        description: "kill -9 of every node at once",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::All)),
    },
    FaultSpec {
        name: "pause-leader",
        description: "SIGSTOP to a leader for longer than the election time-out",
        requirements: BASIC,
        constructor: || Box::<PauseLeader>::default(),
    },
    FaultSpec {
        name: "rolling-restart",
        description: "SIGTERM to every node in turn, each started again",
        requirements: BASIC,
        constructor: || Box::<RollingRestart>::default(),
    },
    FaultSpec {
        name: "partition-majority",
        description: "a majority and a minority of the nodes cannot reach each other",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::MajorityMinority)),
    },
    FaultSpec {
        name: "isolate-leader",
        description: "a leader and the other nodes cannot reach each other",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::IsolateLeader)),
    },
    FaultSpec {
        name: "one-way-out",
        description: "packets from a leader to other nodes are dropped",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::OneWayOut)),
    },
    FaultSpec {
        name: "one-way-in",
        description: "packets from other nodes to a leader are dropped",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::OneWayIn)),
    },
    FaultSpec {
        name: "bridge",
        description: "two groups of nodes cannot reach each other; one node reaches both",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::Bridge)),
    },
    FaultSpec {
        name: "flapping",
        description: "the links of a leader are cut and restored repeatedly",
        requirements: BASIC,
        constructor: || Box::<Flapping>::default(),
    },
    FaultSpec {
        name: "resets",
        description: "every connection of a node is reset, repeatedly",
        requirements: BASIC,
        constructor: || Box::<ConnectionResets>::default(),
    },
    FaultSpec {
        name: "connection-flood",
        description: "more silent connections to every node than its limit of open files",
        requirements: LOW_FILE_LIMIT,
        constructor: || Box::<ConnectionFlood>::default(),
    },
    FaultSpec {
        name: "group-flood",
        description: "a user floods groups of 400 numbers without accounts",
        requirements: BASIC,
        constructor: || Box::<GroupFlood>::default(),
    },
    FaultSpec {
        name: "loss-light",
        description: "1% of all packets to nodes are lost",
        requirements: BASIC,
        constructor: || Box::new(PacketLoss { percent: 1 }),
    },
    FaultSpec {
        name: "loss-heavy",
        description: "20% of all packets to nodes are lost",
        requirements: BASIC,
        constructor: || Box::new(PacketLoss { percent: 20 }),
    },
    FaultSpec {
        name: "jitter",
        description: "packets to nodes are delayed by 10 to 200 ms and reordered",
        requirements: WAN,
        constructor: || {
            Box::new(PacketDelay {
                delay: delay(10, 200),
            })
        },
    },
    FaultSpec {
        name: "latency",
        description: "packets to nodes are delayed by 100 ms: round trips of 200 ms",
        requirements: WAN,
        constructor: || {
            Box::new(PacketDelay {
                delay: delay(100, 100),
            })
        },
    },
    FaultSpec {
        name: "bandwidth",
        description: "the bandwidth to each node is 4 Mbit/s",
        requirements: BASIC,
        constructor: || {
            Box::new(BandwidthLimit {
                bits_per_second: 4_000_000,
            })
        },
    },
    FaultSpec {
        name: "memory",
        description: "a leader may allocate only 8 MiB more memory",
        requirements: ROOT,
        constructor: || Box::<MemoryLimit>::default(),
    },
    FaultSpec {
        name: "power-one",
        description: "power loss of one node: its unsynced data is gone",
        requirements: DISKS,
        constructor: || Box::new(PowerLoss::one()),
    },
    FaultSpec {
        name: "power-all",
        description: "power loss of all nodes at once",
        requirements: DISKS,
        constructor: || Box::new(PowerLoss::all()),
    },
    FaultSpec {
        name: "disk-full",
        description: "the disk of a leader is full",
        requirements: DISKS,
        constructor: || Box::<DiskFull>::default(),
    },
    FaultSpec {
        name: "disk-hangs",
        description: "the disk of a leader hangs",
        requirements: DISKS,
        constructor: || Box::new(DiskStall::new(StallMode::Hang)),
    },
    FaultSpec {
        name: "disk-stalls",
        description: "the disk of a leader stalls for 500 ms, repeatedly",
        requirements: DISKS,
        constructor: || Box::new(DiskStall::new(StallMode::Intermittent)),
    },
    FaultSpec {
        name: "disk-slow",
        description: "the disk of a leader is slow: it stops for 60 ms of every 70 ms",
        requirements: DISKS,
        constructor: || Box::new(DiskStall::new(StallMode::Slow)),
    },
    FaultSpec {
        name: "syncs-slow",
        description: "each sync takes 250 ms longer on all nodes, and a leader is killed",
        requirements: SLOW_SYNCS,
        constructor: || Box::<SlowSyncs>::default(),
    },
    FaultSpec {
        name: "sync-errors",
        description: "every sync of a leader fails",
        requirements: BASIC,
        constructor: || Box::new(SyscallErrors::new(Syscalls::Syncs)),
    },
    FaultSpec {
        name: "write-errors",
        description: "writes of a leader to its files fail",
        requirements: BASIC,
        constructor: || Box::new(SyscallErrors::new(Syscalls::Writes)),
    },
    FaultSpec {
        name: "read-only",
        description: "the file system of a leader becomes read-only",
        requirements: DISKS,
        constructor: || Box::<ReadOnlyDisk>::default(),
    },
    FaultSpec {
        name: "disk-wipe",
        description: "a node starts again on an empty disk",
        requirements: BASIC,
        constructor: || Box::<DiskWipe>::default(),
    },
    FaultSpec {
        name: "flipped-log",
        description: "a bit flipped in the synced write-ahead log of a node",
        requirements: BASIC,
        constructor: || {
            Box::new(DiskCorruption::while_stopped(
                TargetFiles::Wal,
                FileFault::BitFlip,
            ))
        },
    },
    FaultSpec {
        name: "truncated-log",
        description: "the synced write-ahead log of a node truncated to half",
        requirements: BASIC,
        constructor: || {
            Box::new(DiskCorruption::while_stopped(
                TargetFiles::Wal,
                FileFault::Truncate,
            ))
        },
    },
    FaultSpec {
        name: "flipped-tables",
        description: "a bit flipped in every table of a running node",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::running(
                TargetFiles::Tables,
                FileFault::BitFlip,
            ))
        },
    },
    FaultSpec {
        name: "truncated-tables",
        description: "every table of a running node truncated to half",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::running(
                TargetFiles::Tables,
                FileFault::Truncate,
            ))
        },
    },
    FaultSpec {
        name: "flipped-tables-dead",
        description: "a bit flipped in every table of a dead node",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::while_stopped(
                TargetFiles::Tables,
                FileFault::BitFlip,
            ))
        },
    },
    FaultSpec {
        name: "truncated-tables-dead",
        description: "every table of a dead node truncated to half",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::while_stopped(
                TargetFiles::Tables,
                FileFault::Truncate,
            ))
        },
    },
    FaultSpec {
        name: "flipped-snapshot",
        description: "bits flipped in snapshots in transit to a node that was down",
        requirements: FAST_COMPACTION,
        constructor: || Box::new(SnapshotCorruption::new(CorruptionKind::BitFlip)),
    },
    FaultSpec {
        name: "truncated-snapshot",
        description: "snapshots truncated in transit to a node that was down",
        requirements: FAST_COMPACTION,
        constructor: || Box::new(SnapshotCorruption::new(CorruptionKind::Truncate)),
    },
    FaultSpec {
        name: "receiver-killed",
        description: "5,000 messages; the recipient's node is killed while the recipient receives",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::ReceiverKilled)),
    },
    FaultSpec {
        name: "link-dead",
        description: "2,000 messages to a recipient whose link is cut; then its node is killed",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::LinkDead)),
    },
    FaultSpec {
        name: "all-killed",
        description: "5,000 messages; all nodes are killed after the last one is accepted",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::AllKilled)),
    },
    FaultSpec {
        name: "pair",
        description: "two faults at the same time, drawn from the seed, on five nodes",
        requirements: COMBINED,
        constructor: || Box::new(ConcurrentFaults::new(2, COMBINABLE_FAULTS)),
    },
    FaultSpec {
        name: "triple",
        description: "three faults at the same time, drawn from the seed, on five nodes",
        requirements: COMBINED,
        constructor: || Box::new(ConcurrentFaults::new(3, COMBINABLE_FAULTS)),
    },
    FaultSpec {
        name: "clock-minutes",
        description: "a leader's clock jumps ten minutes ahead and behind",
        requirements: CLOCKS,
        constructor: || Box::new(ClockJump::by(600)),
    },
    FaultSpec {
        name: "clock-years",
        description: "a leader's clock jumps ten years ahead and behind",
        requirements: CLOCKS,
        constructor: || Box::new(ClockJump::by(10 * 365 * 86_400)),
    },
    FaultSpec {
        name: "clock-drift",
        description: "a leader's clock runs 10% too fast",
        requirements: CLOCKS,
        constructor: || Box::<ClockDrift>::default(),
    },
    FaultSpec {
        name: "mixed-versions",
        description: "the next program beside this one: up, down and up again, with kills and partitions; then its level becomes active",
        requirements: BASIC,
        constructor: || Box::<MixedVersions>::default(),
    },
    FaultSpec {
        name: "backup-restore",
        description: "a backup while a leader is killed; it is restored as a second cluster, which grows to five nodes",
        requirements: BASIC,
        constructor: || Box::<BackupRestore>::default(),
    },
    FaultSpec {
        name: "bootstrap-race",
        description: "three nodes are killed and started while they create the cluster",
        requirements: MEMBERSHIP,
        constructor: || Box::<BootstrapRace>::default(),
    },
    FaultSpec {
        name: "join",
        description: "two nodes join at once; another is killed meanwhile",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Join)),
    },
    FaultSpec {
        name: "join-lost-disk",
        description: "two nodes join at once, and one of them loses its disk meanwhile",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::JoinAndLoseDisk)),
    },
    FaultSpec {
        name: "remove",
        description: "a node leaves the cluster; another is killed meanwhile",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Remove)),
    },
    FaultSpec {
        name: "replace",
        description: "a dead node is declared lost, and its replicas are created again on others",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Replace)),
    },
    FaultSpec {
        name: "lost-volume",
        description: "a node starts again on an empty disk, and takes its own place",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::LostVolume)),
    },
    FaultSpec {
        name: "unmounted",
        description: "two of a shard's three nodes run on empty disks for a while, and then on their own again",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Unmounted)),
    },
    FaultSpec {
        name: "shard-recovery",
        description: "two of a shard's three disks are lost, an administrator recovers the shard, and the messages go on",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::ShardRecovery)),
    },
    FaultSpec {
        name: "zone-lost",
        description: "kill -9 of all nodes of one of three zones",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::ZoneLost)),
    },
    FaultSpec {
        name: "address-change",
        description: "a node starts again with another address for other nodes",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::AddressChange)),
    },
];

const fn delay(min_ms: u64, max_ms: u64) -> Delay {
    Delay {
        min: Duration::from_millis(min_ms),
        max: Duration::from_millis(max_ms),
    }
}
