//! Catalog of all faults and the cluster setup that each one requires.

use std::time::Duration;

use super::combinable_faults::COMBINABLE_FAULTS;
use super::fault_requirements::{
    BASIC, CLOCKS, COMBINED, DISKS, FAST_COMPACTION, FIVE_NODES, FOUR_NODES_WITH_CLOCKS,
    LOW_FILE_LIMIT, MEMBERSHIP, NAMES, ROOT, Requirements, SLOW_SYNCS, WAN,
};
use crate::hosts::{CorruptionKind, Delay, DnsFault};
use crate::nemesis::Fault;
use crate::nemesis::backup::BackupRestore;
use crate::nemesis::bootstrap_kills::BootstrapRace;
use crate::nemesis::clock_skew::{ClockDrift, ClockJump};
use crate::nemesis::combined::ConcurrentFaults;
use crate::nemesis::connection_flood::ConnectionFlood;
use crate::nemesis::connections::{BrokenDns, SilentConnections};
use crate::nemesis::disk::{DiskFull, PowerLoss, ReadOnlyDisk};
use crate::nemesis::disk_corruption::{DiskCorruption, FileFault, TargetFiles};
use crate::nemesis::disk_stall::{DiskStall, StallMode};
use crate::nemesis::disk_wipe::DiskWipe;
use crate::nemesis::group_flood::GroupFlood;
use crate::nemesis::half_of_nodes_down::HalfDown;
use crate::nemesis::kill_after_accept::{KnownLossCase, LossCase};
use crate::nemesis::membership::{Change, MembershipChange};
use crate::nemesis::memory_pressure::MemoryLimit;
use crate::nemesis::nearly_full_disk::{NearlyFullDisk, Work};
use crate::nemesis::netem::{BandwidthLimit, Direction, LargePacketLoss, PacketDelay, PacketLoss};
use crate::nemesis::network::{ConnectionResets, Flapping, Partition, PartitionKind};
use crate::nemesis::process::{Kill, KillTarget, PauseLeader, RollingRestart};
use crate::nemesis::shard_split::ShardSplit;
use crate::nemesis::slow_sync::SlowSyncs;
use crate::nemesis::snapshot_corruption::SnapshotCorruption;
use crate::nemesis::syscall_errors::{SyscallErrors, Syscalls};
use crate::nemesis::upgrade::MixedVersions;

/// A fault that can be selected by name.
#[derive(Clone, Copy, Debug)]
pub struct FaultSpec {
    /// The fault's name on the command line.
    pub name: &'static str,
    /// A one-line description.
    pub description: &'static str,
    /// The setup that the fault requires before the run.
    pub requirements: Requirements,
    constructor: fn() -> Box<dyn Fault>,
}

impl FaultSpec {
    /// Returns the guarantees that the fault mainly targets. The checker always checks all of them.
    #[must_use]
    pub fn guarantee(&self) -> &'static str {
        match self.name {
            "disk-wipe" => return "C8, C9: the node cannot vote, the other nodes serve",
            "bootstrap-race" => return "no second cluster is created",
            "backup-restore" => {
                return "C8, and every message queued at the backup snapshot is restored";
            }
            "dns-slow" | "dns-failing" | "silent-connections" => {
                return "C11, C8: connections are replaced, clients are served";
            }
            "snapshot-no-space" | "split-no-space" => return "C12: the copy waits for space",
            "kill-half" => return "C8: shards with a majority serve, the other shards wait",
            _ => {}
        }
        let corruption_prefixes = ["flipped", "truncated"];
        if corruption_prefixes
            .iter()
            .any(|prefix| self.name.starts_with(prefix))
        {
            "C9, C8: corruption is detected and repaired, clients are served"
        } else if self.build().keeps_majority() {
            "C8, C1: served by the majority, nothing lost"
        } else {
            "C1: accepted messages survive the restart"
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
        description: "a random node is killed with SIGKILL",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::One)),
    },
    FaultSpec {
        name: "kill-leader",
        description: "a node is killed with SIGKILL while it leads a shard",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::Leader)),
    },
    FaultSpec {
        name: "kill-minority",
        description: "two of five nodes are killed with SIGKILL; every shard is replicated on all \
             five",
        requirements: FIVE_NODES,
        constructor: || Box::new(Kill::new(KillTarget::Minority)),
    },
    FaultSpec {
        name: "kill-half",
        description: "all four nodes are killed with SIGKILL and two are restarted; each shard has \
             three replicas",
        requirements: FOUR_NODES_WITH_CLOCKS,
        constructor: || Box::<HalfDown>::default(),
    },
    FaultSpec {
        name: "kill-majority",
        description: "two of three nodes are killed with SIGKILL",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::Majority)),
    },
    FaultSpec {
        name: "kill-all",
        description: "all nodes are killed with SIGKILL simultaneously",
        requirements: BASIC,
        constructor: || Box::new(Kill::new(KillTarget::All)),
    },
    FaultSpec {
        name: "pause-leader",
        description: "a leader is paused with SIGSTOP for longer than the election timeout",
        requirements: BASIC,
        constructor: || Box::<PauseLeader>::default(),
    },
    FaultSpec {
        name: "rolling-restart",
        description: "each node in turn is stopped with SIGTERM and restarted",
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
        description: "a leader is partitioned from all other nodes",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::IsolateLeader)),
    },
    FaultSpec {
        name: "one-way-out",
        description: "packets from a leader to other nodes are dropped",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::DropOutbound)),
    },
    FaultSpec {
        name: "one-way-in",
        description: "packets from other nodes to a leader are dropped",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::DropInbound)),
    },
    FaultSpec {
        name: "large-packets-out",
        description: "large packets from a leader to other nodes are dropped, as with a wrong MTU",
        requirements: BASIC,
        constructor: || Box::new(LargePacketLoss::new(Direction::Outbound)),
    },
    FaultSpec {
        name: "large-packets-in",
        description: "large packets from other nodes to a leader are dropped",
        requirements: BASIC,
        constructor: || Box::new(LargePacketLoss::new(Direction::Inbound)),
    },
    FaultSpec {
        name: "bridge",
        description: "two groups of nodes cannot reach each other; one node can reach both",
        requirements: BASIC,
        constructor: || Box::new(Partition::new(PartitionKind::Bridge)),
    },
    FaultSpec {
        name: "flapping",
        description: "a leader's links go down and up repeatedly",
        requirements: BASIC,
        constructor: || Box::<Flapping>::default(),
    },
    FaultSpec {
        name: "resets",
        description: "all connections of a node are reset repeatedly",
        requirements: BASIC,
        constructor: || Box::<ConnectionResets>::default(),
    },
    FaultSpec {
        name: "dns-slow",
        description: "every name lookup takes 4 s, and all connections are reset",
        requirements: NAMES,
        constructor: || Box::new(BrokenDns(DnsFault::Slow)),
    },
    FaultSpec {
        name: "dns-failing",
        description: "every name lookup fails, and all connections are reset",
        requirements: NAMES,
        constructor: || Box::new(BrokenDns(DnsFault::Failing)),
    },
    FaultSpec {
        name: "silent-connections",
        description: "a leader's established connections lose all packets; new connections work",
        requirements: BASIC,
        constructor: || Box::<SilentConnections>::default(),
    },
    FaultSpec {
        name: "connection-flood",
        description: "every node is flooded with more idle connections than its open file limit \
             allows",
        requirements: LOW_FILE_LIMIT,
        constructor: || Box::<ConnectionFlood>::default(),
    },
    FaultSpec {
        name: "group-flood",
        description: "a user floods groups of 400 unregistered numbers",
        requirements: BASIC,
        constructor: || Box::<GroupFlood>::default(),
    },
    FaultSpec {
        name: "loss-light",
        description: "1% packet loss to all nodes",
        requirements: BASIC,
        constructor: || Box::new(PacketLoss { percent: 1 }),
    },
    FaultSpec {
        name: "loss-heavy",
        description: "20% packet loss to all nodes",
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
        description: "packets to nodes are delayed by 100 ms, for 200 ms round trips",
        requirements: WAN,
        constructor: || {
            Box::new(PacketDelay {
                delay: delay(100, 100),
            })
        },
    },
    FaultSpec {
        name: "bandwidth",
        description: "the bandwidth to each node is limited to 4 Mbit/s",
        requirements: BASIC,
        constructor: || {
            Box::new(BandwidthLimit {
                bits_per_second: 4_000_000,
            })
        },
    },
    FaultSpec {
        name: "memory",
        description: "a leader is limited to 8 MiB of additional memory",
        requirements: ROOT,
        constructor: || Box::<MemoryLimit>::default(),
    },
    FaultSpec {
        name: "power-one",
        description: "one node loses power, and with it any unsynced data",
        requirements: DISKS,
        constructor: || Box::new(PowerLoss::single_node()),
    },
    FaultSpec {
        name: "power-all",
        description: "all nodes lose power simultaneously",
        requirements: DISKS,
        constructor: || Box::new(PowerLoss::cluster_wide()),
    },
    FaultSpec {
        name: "disk-full",
        description: "a leader's disk is full",
        requirements: DISKS,
        constructor: || Box::<DiskFull>::default(),
    },
    FaultSpec {
        name: "snapshot-no-space",
        description: "a node with a nearly full disk needs a snapshot of every shard",
        requirements: DISKS,
        constructor: || Box::new(NearlyFullDisk::new(Work::Snapshot)),
    },
    FaultSpec {
        name: "split-no-space",
        description: "the number of shards doubles while a node's disk is nearly full",
        requirements: DISKS,
        constructor: || Box::new(NearlyFullDisk::new(Work::Split)),
    },
    FaultSpec {
        name: "disk-hangs",
        description: "a leader's disk hangs",
        requirements: DISKS,
        constructor: || Box::new(DiskStall::new(StallMode::Hang)),
    },
    FaultSpec {
        name: "disk-stalls",
        description: "a leader's disk repeatedly stalls for 500 ms",
        requirements: DISKS,
        constructor: || Box::new(DiskStall::new(StallMode::Intermittent)),
    },
    FaultSpec {
        name: "disk-slow",
        description: "a leader's disk is slow: it is frozen for 60 ms out of every 70 ms",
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
        description: "all syncs on a leader fail",
        requirements: BASIC,
        constructor: || Box::new(SyscallErrors::new(Syscalls::Syncs)),
    },
    FaultSpec {
        name: "write-errors",
        description: "a leader's file writes fail",
        requirements: BASIC,
        constructor: || Box::new(SyscallErrors::new(Syscalls::Writes)),
    },
    FaultSpec {
        name: "read-only",
        description: "a leader's file system becomes read-only",
        requirements: DISKS,
        constructor: || Box::<ReadOnlyDisk>::default(),
    },
    FaultSpec {
        name: "disk-wipe",
        description: "a node restarts on an empty disk",
        requirements: BASIC,
        constructor: || Box::<DiskWipe>::default(),
    },
    FaultSpec {
        name: "flipped-log",
        description: "a bit is flipped in the synced write-ahead log of a node",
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
        description: "the synced write-ahead log of a node is truncated by half",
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
        description: "a bit is flipped in every table of a running node",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::while_running(
                TargetFiles::Tables,
                FileFault::BitFlip,
            ))
        },
    },
    FaultSpec {
        name: "truncated-tables",
        description: "every table of a running node is truncated by half",
        requirements: FAST_COMPACTION,
        constructor: || {
            Box::new(DiskCorruption::while_running(
                TargetFiles::Tables,
                FileFault::Truncate,
            ))
        },
    },
    FaultSpec {
        name: "flipped-tables-dead",
        description: "a bit is flipped in every table of a stopped node",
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
        description: "every table of a stopped node is truncated by half",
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
        description: "5,000 messages; the recipient's node is killed during delivery",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::RecipientNodeKilled)),
    },
    FaultSpec {
        name: "link-dead",
        description: "2,000 messages to a recipient whose link is partitioned; then its node is \
             killed",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::LinkPartitioned)),
    },
    FaultSpec {
        name: "all-killed",
        description: "5,000 messages; all nodes are killed after the last one is accepted",
        requirements: BASIC,
        constructor: || Box::new(KnownLossCase::new(LossCase::AllKilled)),
    },
    FaultSpec {
        name: "pair",
        description: "two concurrent faults, chosen from the seed, on five nodes",
        requirements: COMBINED,
        constructor: || Box::new(ConcurrentFaults::new(2, COMBINABLE_FAULTS)),
    },
    FaultSpec {
        name: "triple",
        description: "three concurrent faults, chosen from the seed, on five nodes",
        requirements: COMBINED,
        constructor: || Box::new(ConcurrentFaults::new(3, COMBINABLE_FAULTS)),
    },
    FaultSpec {
        name: "clock-minutes",
        description: "a leader's clock jumps ten minutes forward and backward",
        requirements: CLOCKS,
        constructor: || Box::new(ClockJump::new(600)),
    },
    FaultSpec {
        name: "clock-years",
        description: "a leader's clock jumps ten years forward and backward",
        requirements: CLOCKS,
        constructor: || Box::new(ClockJump::new(10 * 365 * 86_400)),
    },
    FaultSpec {
        name: "clock-drift",
        description: "a leader's clock runs 10% too fast",
        requirements: CLOCKS,
        constructor: || Box::<ClockDrift>::default(),
    },
    FaultSpec {
        name: "mixed-versions",
        description: "nodes are upgraded, downgraded and upgraded again, with kills and \
             partitions; then the new feature level is activated",
        requirements: BASIC,
        constructor: || Box::<MixedVersions>::default(),
    },
    FaultSpec {
        name: "shard-split",
        description: "the number of shards doubles, and a node is killed between the splits",
        requirements: BASIC,
        constructor: || Box::<ShardSplit>::default(),
    },
    FaultSpec {
        name: "backup-restore",
        description: "a backup is taken while a leader is killed, then restored into a second \
             cluster that grows to five nodes",
        requirements: BASIC,
        constructor: || Box::<BackupRestore>::default(),
    },
    FaultSpec {
        name: "bootstrap-race",
        description: "three nodes are killed and restarted while they bootstrap the cluster",
        requirements: MEMBERSHIP,
        constructor: || Box::<BootstrapRace>::default(),
    },
    FaultSpec {
        name: "join",
        description: "two nodes join concurrently while another is killed",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Join)),
    },
    FaultSpec {
        name: "join-lost-disk",
        description: "two nodes join concurrently, and one of them loses its disk during the join",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::JoinAndLoseDisk)),
    },
    FaultSpec {
        name: "remove",
        description: "a node leaves the cluster while another is killed",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Remove)),
    },
    FaultSpec {
        name: "replace",
        description: "a dead node is declared lost, and its replicas are recreated on other nodes",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::Replace)),
    },
    FaultSpec {
        name: "lost-volume",
        description: "a node restarts on an empty disk and replaces its former identity",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::LostVolume)),
    },
    FaultSpec {
        name: "unmounted",
        description: "two of a shard's three nodes temporarily run on empty disks, then get their \
             own disks back",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::UnmountedVolumes)),
    },
    FaultSpec {
        name: "shard-recovery",
        description: "a shard loses two of its three disks, an administrator recovers it, and \
             traffic resumes",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::ShardRecovery)),
    },
    FaultSpec {
        name: "zone-lost",
        description: "all nodes in one of three zones are killed with SIGKILL",
        requirements: MEMBERSHIP,
        constructor: || Box::new(MembershipChange::new(Change::ZoneLost)),
    },
    FaultSpec {
        name: "address-change",
        description: "a node restarts with a different peer address",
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
