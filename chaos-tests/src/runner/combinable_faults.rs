//! The faults that can run concurrently, and the resources that each one uses.

use crate::nemesis::Fault;
use crate::nemesis::clock_skew::ClockJump;
use crate::nemesis::combined::{CombinableFault, Resource};
use crate::nemesis::disk::{DiskFull, PowerLoss, ReadOnlyDisk};
use crate::nemesis::disk_corruption::{DiskCorruption, FileFault, TargetFiles};
use crate::nemesis::disk_stall::{DiskStall, StallMode};
use crate::nemesis::memory_pressure::MemoryLimit;
use crate::nemesis::netem::PacketLoss;
use crate::nemesis::network::{ConnectionResets, Flapping, Partition, PartitionKind};
use crate::nemesis::process::{Kill, KillTarget, PauseLeader};
use crate::nemesis::syscall_errors::{SyscallErrors, Syscalls};

/// The faults that `pair` and `triple` combine.
pub(super) const COMBINABLE_FAULTS: &[CombinableFault] = &[
    node_fault("kill-leader", || Box::new(Kill::new(KillTarget::Leader))),
    node_fault("pause-leader", || Box::<PauseLeader>::default()),
    link_fault("isolate-leader", 1, || {
        Box::new(Partition::new(PartitionKind::IsolateLeader))
    }),
    link_fault("one-way-out", 1, || {
        Box::new(Partition::new(PartitionKind::DropOutbound))
    }),
    link_fault("flapping", 1, || Box::<Flapping>::default()),
    link_fault("resets", 0, || Box::<ConnectionResets>::default()),
    link_fault("loss-light", 0, || Box::new(PacketLoss { percent: 1 })),
    CombinableFault {
        resource: Resource::Memory,
        ..node_fault("memory", || Box::<MemoryLimit>::default())
    },
    node_fault("power-one", || Box::new(PowerLoss::single_node())),
    node_fault("disk-full", || Box::<DiskFull>::default()),
    node_fault("disk-hangs", || Box::new(DiskStall::new(StallMode::Hang))),
    node_fault("disk-stalls", || {
        Box::new(DiskStall::new(StallMode::Intermittent))
    }),
    node_fault("disk-slow", || Box::new(DiskStall::new(StallMode::Slow))),
    node_fault("sync-errors", || {
        Box::new(SyscallErrors::new(Syscalls::Syncs))
    }),
    node_fault("read-only", || Box::<ReadOnlyDisk>::default()),
    disk_fault("flipped-log", || {
        Box::new(DiskCorruption::while_stopped(
            TargetFiles::Wal,
            FileFault::BitFlip,
        ))
    }),
    disk_fault("flipped-tables", || {
        Box::new(DiskCorruption::while_running(
            TargetFiles::Tables,
            FileFault::BitFlip,
        ))
    }),
    CombinableFault {
        nodes_down: 0,
        ..node_fault("clock-minutes", || Box::new(ClockJump::new(600)))
    },
    CombinableFault {
        nodes_down: 0,
        ..node_fault("clock-years", || {
            Box::new(ClockJump::new(10 * 365 * 86_400))
        })
    },
];

const fn node_fault(name: &'static str, build: fn() -> Box<dyn Fault>) -> CombinableFault {
    CombinableFault {
        name,
        nodes_down: 1,
        resource: Resource::Nodes,
        build,
    }
}

const fn disk_fault(name: &'static str, build: fn() -> Box<dyn Fault>) -> CombinableFault {
    CombinableFault {
        resource: Resource::Disk,
        ..node_fault(name, build)
    }
}

const fn link_fault(
    name: &'static str,
    nodes_down: u16,
    build: fn() -> Box<dyn Fault>,
) -> CombinableFault {
    CombinableFault {
        name,
        nodes_down,
        resource: Resource::Links,
        build,
    }
}
