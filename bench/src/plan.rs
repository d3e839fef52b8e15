//! The scenarios, and the command-line options that control how they are measured.

use std::path::PathBuf;
use std::time::Duration;

use crate::flame_graph::{FlameGraph, ProfileKind};

/// The benchmark scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
pub(crate) enum Scenario {
    /// offline-accept: accepting messages for offline users.
    A,
    /// online-delivery: routing between nodes, with both sides online.
    B,
    /// idle-sessions: the cost of idle sessions.
    C,
    /// reconnect-storm: many users reconnect at the same time.
    D,
    /// failover: deliveries during a node failure.
    E,
    /// scaling: cost per message as queues, users, shards and bodies grow.
    F,
    /// cold-restart: a restart with a large data set.
    G,
    /// idle-cluster: the cost of an idle cluster.
    H,
    /// fairness: message latency during a flood by another user.
    I,
    /// scale-out: growing from three to six nodes with a large data set.
    J,
    /// groups: groups of 10, 100 and 1,000 members.
    K,
    /// files: uploads, downloads, and their effect on messages.
    L,
}

impl Scenario {
    /// Returns the letter used in tables.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::A => "A",
            Self::B => "B",
            Self::C => "C",
            Self::D => "D",
            Self::E => "E",
            Self::F => "F",
            Self::G => "G",
            Self::H => "H",
            Self::I => "I",
            Self::J => "J",
            Self::K => "K",
            Self::L => "L",
        }
    }
}

/// Options shared by all scenarios.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Plan {
    /// Run each scenario once, shorter and smaller, for rough results.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Runs per scenario, each on an empty cluster; the result is the median. Defaults to 3, or 5
    /// for fairness (I).
    #[arg(long)]
    runs: Option<usize>,
    /// Number of generator processes.
    #[arg(long, default_value_t = 1)]
    pub(crate) processes: u32,
    /// Messages in flight per sender in closed loop.
    #[arg(long, default_value_t = 50)]
    pub(crate) window: usize,
    /// Number of shards in the cluster.
    #[arg(long, default_value_t = 16)]
    pub(crate) shards: u32,
    /// Connect clients over TLS. Results are recorded separately, as `roost-tls`.
    #[arg(long, conflicts_with = "peers")]
    pub(crate) tls: bool,
    /// Body size in bytes for offline-accept (A).
    #[arg(long, default_value_t = 256, conflicts_with = "peers")]
    pub(crate) body_bytes: usize,
    /// Write a flame graph (SVG) of the nodes for offline-accept (A) or online-delivery (B).
    /// Profiling uses CPU, so results are not saved.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "peers"])]
    flame: Option<PathBuf>,
    /// The resource that the flame graph profiles.
    #[arg(
        long,
        value_name = "WHAT",
        requires = "flame",
        default_value = "processor"
    )]
    flame_of: ProfileKind,
    /// GiB of bodies per node at each restart in cold-restart (G), in ascending order. Defaults to
    /// 1 and 5. All nodes share one disk.
    #[arg(long, value_delimiter = ',')]
    recover_gib: Vec<u64>,
    /// Directory for cluster data and logs. Emptied before each run and after each successful run.
    #[arg(long, default_value = "target/bench")]
    pub(crate) data: PathBuf,
}

impl Plan {
    pub(crate) fn runs(&self, scenario: Scenario) -> usize {
        let runs = match scenario {
            _ if self.quick => 1,
            Scenario::I => 5,
            _ => 3,
        };
        self.runs.unwrap_or(runs).max(1)
    }

    pub(crate) fn warm_up(&self) -> Duration {
        Duration::from_secs(if self.quick { 2 } else { 5 })
    }

    pub(crate) fn measure_duration(&self) -> Duration {
        Duration::from_secs(if self.quick { 4 } else { 15 })
    }

    /// Returns the directory for Roost clusters.
    pub(crate) fn cluster_dir(&self) -> PathBuf {
        self.data.join("cluster")
    }

    pub(crate) fn flame(&self) -> Option<FlameGraph> {
        let kind = self.flame_of;
        self.flame.clone().map(|svg| FlameGraph { svg, kind })
    }

    pub(crate) fn recover_gib(&self) -> &[u64] {
        match self.recover_gib.as_slice() {
            [] if self.quick => &[1],
            [] => &[1, 5],
            sizes => sizes,
        }
    }
}
