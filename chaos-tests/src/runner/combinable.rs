//! The faults that can happen at the same time, and what each takes from the cluster.

use crate::nemesis::Fault;
use crate::nemesis::clock::Jump;
use crate::nemesis::combined::{Part, Uses};
use crate::nemesis::corruption::{Damage, Part as Bytes, Wound};
use crate::nemesis::disk::{Full, PowerLoss, ReadOnly};
use crate::nemesis::disk_stall::{Frozen, Pace};
use crate::nemesis::memory::MemoryLimit;
use crate::nemesis::netem::Loss;
use crate::nemesis::network::{Flapping, Partition, Resets, Shape};
use crate::nemesis::process::{Kill, PauseLeader, Victims};
use crate::nemesis::syscalls::{Calls, Failing};

/// The faults that `pair` and `triple` combine.
pub(super) const PARTS: &[Part] = &[
    takes("kill-leader", || Box::new(Kill::of(Victims::Leader))),
    takes("pause-leader", || Box::<PauseLeader>::default()),
    links("isolate-leader", 1, || {
        Box::new(Partition::new(Shape::IsolateLeader))
    }),
    links("one-way-out", 1, || {
        Box::new(Partition::new(Shape::OneWayOut))
    }),
    links("flapping", 1, || Box::<Flapping>::default()),
    links("resets", 0, || Box::<Resets>::default()),
    links("loss-light", 0, || Box::new(Loss { percent: 1 })),
    Part {
        uses: Uses::Memory,
        ..takes("memory", || Box::<MemoryLimit>::default())
    },
    takes("power-one", || Box::new(PowerLoss::one())),
    takes("disk-full", || Box::<Full>::default()),
    takes("disk-hangs", || Box::new(Frozen::new(Pace::Hangs))),
    takes("disk-stalls", || Box::new(Frozen::new(Pace::Stalls))),
    takes("disk-slow", || Box::new(Frozen::new(Pace::Slow))),
    takes("sync-errors", || Box::new(Failing::new(Calls::Syncs))),
    takes("read-only", || Box::<ReadOnly>::default()),
    damages("flipped-log", || {
        Box::new(Damage::dead(Bytes::Log, Wound::Flip))
    }),
    damages("flipped-tables", || {
        Box::new(Damage::running(Bytes::Tables, Wound::Flip))
    }),
    Part {
        takes: 0,
        ..takes("clock-minutes", || Box::new(Jump::by(600)))
    },
    Part {
        takes: 0,
        ..takes("clock-years", || Box::new(Jump::by(10 * 365 * 86_400)))
    },
];

const fn takes(name: &'static str, make: fn() -> Box<dyn Fault>) -> Part {
    Part {
        name,
        takes: 1,
        uses: Uses::Nodes,
        make,
    }
}

const fn damages(name: &'static str, make: fn() -> Box<dyn Fault>) -> Part {
    Part {
        uses: Uses::Disk,
        ..takes(name, make)
    }
}

const fn links(name: &'static str, takes: u16, make: fn() -> Box<dyn Fault>) -> Part {
    Part {
        name,
        takes,
        uses: Uses::Links,
        make,
    }
}
