//! The scenarios, and the command-line options that control how they are measured.

use std::path::PathBuf;
use std::time::Duration;

use crate::flame_graph::{FlameGraph, ProfileKind};

/// The benchmark scenarios.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(crate) enum Scenario {
    /// Many users who write rarely, go offline, and use two devices, read marks and groups.
    Realistic,
    /// The cost of realistic traffic on 3, 6 and 12 nodes, at equal load per node.
    ClusterSize,
    /// 45 minutes of realistic traffic, in which resource usage must level off; needs failpoints.
    Soak,
    /// One purge on a node with a million accounts and 2 GiB of queued messages.
    Purge,
    /// Accepting messages for offline users.
    OfflineAccept,
    /// The cost of idle sessions.
    IdleSessions,
    /// One node with 5 million accounts and 500,000 sessions; needs 16 GiB of memory.
    LargeNode,
    /// Many users reconnect at the same time.
    ReconnectStorm,
    /// Deliveries during a node failure.
    Failover,
    /// The cost of an idle cluster.
    IdleCluster,
    /// Message latency during a flood by another user.
    Fairness,
    /// Doubling the number of shards with 1 GiB of queued messages.
    ShardSplit,
    /// A group of 1,000 members, and its effect on other users.
    Groups,
}

impl Scenario {
    /// Returns the name used on the command line and in results.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Realistic => "realistic",
            Self::ClusterSize => "cluster-size",
            Self::Soak => "soak",
            Self::Purge => "purge",
            Self::OfflineAccept => "offline-accept",
            Self::IdleSessions => "idle-sessions",
            Self::LargeNode => "large-node",
            Self::ReconnectStorm => "reconnect-storm",
            Self::Failover => "failover",
            Self::IdleCluster => "idle-cluster",
            Self::Fairness => "fairness",
            Self::ShardSplit => "shard-split",
            Self::Groups => "groups",
        }
    }
}

/// Options shared by all scenarios.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ScenarioOptions {
    /// Run each scenario once, shorter and smaller, for rough results.
    #[arg(long)]
    pub(crate) quick: bool,
    /// Runs per scenario, each on an empty cluster; the result is the median. Defaults to 3, or 5
    /// for fairness and 1 for soak.
    #[arg(long)]
    runs: Option<usize>,
    /// Number of generator processes.
    #[arg(long, default_value_t = 1)]
    pub(crate) processes: u32,
    /// Messages in flight per sender in closed loop.
    #[arg(long, default_value_t = 50)]
    pub(crate) window: usize,
    /// Number of shards in the cluster, or 0 for the server's default.
    #[arg(long, default_value_t = 0)]
    pub(crate) shards: u32,
    /// Active users in the realistic workload. Defaults to 15,000.
    #[arg(long, value_parser = clap::value_parser!(u32).range(100..))]
    users: Option<u32>,
    /// Messages per second in the realistic workload. Defaults to 100.
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Seed of the realistic workload.
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
    /// Duration of the paced phase of realistic (default 20), whose saturated phase sends 1,000
    /// times as many messages. For purge, the purge deadline (default 180). For soak, the duration
    /// (default 2,700).
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) seconds: Option<u64>,
    /// Accounts in purge. Defaults to a million.
    #[arg(long)]
    pub(crate) accounts: Option<u32>,
    /// MiB of queued bodies in purge. Defaults to 2,048.
    #[arg(long)]
    pub(crate) queued_mib: Option<u64>,
    /// Connect clients over TLS. Results are recorded separately, as `roost-tls`.
    #[arg(long, conflicts_with = "baselines")]
    pub(crate) tls: bool,
    /// Body size in bytes for offline-accept.
    #[arg(long, default_value_t = 256, conflicts_with = "baselines")]
    pub(crate) body_bytes: usize,
    /// Write a flame graph (SVG) of the nodes for realistic or offline-accept. Profiling uses CPU,
    /// so results are not saved.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["json", "baselines"])]
    flame: Option<PathBuf>,
    /// The resource that the flame graph profiles.
    #[arg(
        long,
        value_name = "RESOURCE",
        requires = "flame",
        default_value = "cpu"
    )]
    flame_of: ProfileKind,
    /// Directory for cluster data and logs. Emptied before each run and after each successful run.
    #[arg(long, default_value = "target/bench-data")]
    pub(crate) data: PathBuf,
}

impl ScenarioOptions {
    pub(crate) fn runs(&self, scenario: Scenario) -> usize {
        let runs = match scenario {
            _ if self.quick => 1,
            Scenario::Soak => 1,
            Scenario::Fairness => 5,
            _ => 3,
        };
        self.runs.unwrap_or(runs).max(1)
    }

    pub(crate) fn users(&self) -> u32 {
        self.users.unwrap_or(if self.quick { 500 } else { 15_000 })
    }

    pub(crate) fn rate(&self) -> u32 {
        self.rate.unwrap_or(if self.quick { 40 } else { 100 })
    }

    pub(crate) fn warm_up(&self) -> Duration {
        Duration::from_secs(if self.quick { 2 } else { 5 })
    }

    pub(crate) fn measurement_duration(&self) -> Duration {
        Duration::from_secs(if self.quick { 4 } else { 15 })
    }

    /// Returns these options with a subdirectory of `data`, for a cluster that runs next to others.
    pub(crate) fn in_directory(&self, name: &str) -> Self {
        Self {
            data: self.data.join(name),
            ..self.clone()
        }
    }

    /// Returns these options with another number of active users.
    pub(crate) fn with_users(self, users: u32) -> Self {
        let users = Some(users);
        Self { users, ..self }
    }

    /// Returns the directory for Roost clusters.
    pub(crate) fn cluster_dir(&self) -> PathBuf {
        self.data.join("cluster")
    }

    pub(crate) fn flame(&self) -> Option<FlameGraph> {
        let kind = self.flame_of;
        self.flame.clone().map(|svg| FlameGraph { svg, kind })
    }
}
