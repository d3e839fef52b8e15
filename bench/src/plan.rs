//! Which rows there are, and how they are measured, as said on the command line.

use std::path::PathBuf;
use std::time::Duration;

use crate::flame_graph::{FlameGraph, ProfileKind};

/// The rows that can be measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
#[value(rename_all = "UPPER")]
pub(crate) enum Scenario {
    /// Accepting messages for offline users.
    A,
    /// Routing between nodes, both sides online.
    B,
    /// Idle sessions.
    C,
    /// Reconnect storm.
    D,
    /// Deliveries while a node dies.
    E,
    /// Growth: what a message costs as queues, users, shards and bodies grow.
    F,
    /// Recovery: a restart with much data.
    G,
    /// A cluster at rest.
    H,
    /// Fairness: messages beside a flood by another user.
    I,
    /// Joining: three nodes become six over much data.
    J,
    /// Groups of 10, 100 and 1,000.
    K,
    /// Files: uploads, downloads, and messages beside them.
    L,
}

impl Scenario {
    /// The name in tables.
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

/// The options of all rows.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Plan {
    /// Shorter and smaller: one run of each row, rough figures.
    #[arg(long)]
    pub(crate) quick: bool,
    /// How often each row is measured, each time with an empty cluster; the figure is the median. 3 by default, for row I 5.
    #[arg(long)]
    runs: Option<usize>,
    /// Number of generator processes.
    #[arg(long, default_value_t = 1)]
    pub(crate) processes: u32,
    /// Messages in flight for each sender in closed loop.
    #[arg(long, default_value_t = 50)]
    pub(crate) window: usize,
    /// Number of shards of the cluster.
    #[arg(long, default_value_t = 16)]
    pub(crate) shards: u32,
    /// Encrypt clients (TLS). The figures are those of `roost-tls`, beside those without TLS.
    #[arg(long, conflicts_with = "peers")]
    pub(crate) tls: bool,
    /// Row A: bytes of a body.
    #[arg(long, default_value_t = 256, conflicts_with = "peers")]
    pub(crate) body_bytes: usize,
    /// Rows A and B: draw the nodes' work as a flame graph (SVG). This costs processor time, so no figures are kept.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "peers"])]
    flame: Option<PathBuf>,
    /// What the flame graph counts.
    #[arg(
        long,
        value_name = "WHAT",
        requires = "flame",
        default_value = "processor"
    )]
    flame_of: ProfileKind,
    /// Row G: GiB of bodies on each node when all nodes are killed, in ascending order; 1 and 5 by default. All nodes
    /// share one disk.
    #[arg(long, value_delimiter = ',')]
    recover_gib: Vec<u64>,
    /// Directory for the data and logs of clusters; emptied before each run, and after each successful run.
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

    /// The directory of Roost's clusters.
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
