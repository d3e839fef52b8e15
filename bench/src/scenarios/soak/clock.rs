//! Advances the nodes' wall clocks, because dedup entries and group receipts are retained for whole
//! days. This requires a binary with failpoints.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Result, bail};
use roost_dev_cluster::{Config, Overrides};

use super::guests::HOST;
use super::single_send::open_session;
use crate::roost::{NODES, Roost};

/// Length of one step. The longest fixed retention, 30 days, ends within the first third of a run.
pub(super) const STEP: Duration = Duration::from_secs(3 * 24 * 3_600);
/// Time allowed for all shards to confirm a step with their peers.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);
const POLLS_MAX: u32 = 10;

pub(super) struct Clock {
    file: PathBuf,
    offset: Duration,
}

impl Clock {
    pub(super) fn new(directory: &Path) -> Result<Self> {
        let clock = Self {
            file: std::path::absolute(directory.join("clock"))?,
            offset: Duration::ZERO,
        };
        clock.write()?;
        Ok(clock)
    }

    /// Makes all nodes use this clock.
    pub(super) fn attach(&self, config: Config) -> Config {
        let overrides = Overrides {
            env: [("ROOST_FAILPOINT_CLOCK".into(), self.file.clone().into())].into(),
            ..Overrides::default()
        };
        (1..=NODES).fold(config, |config, node| config.node(node, overrides.clone()))
    }

    /// Advances the clock, and returns its offset from real time once the cluster has followed.
    pub(super) async fn step(&mut self, roost: &Roost) -> Result<Duration> {
        self.offset += STEP;
        self.write()?;
        let target = UNIX_EPOCH.elapsed()? + self.offset;
        for _ in 0..POLLS_MAX {
            tokio::time::sleep(CONFIRMATION_TIME).await;
            if Duration::from_millis(open_session(roost, HOST, false).await?.now_ms()) >= target {
                return Ok(self.offset);
            }
        }
        bail!("the nodes' clocks did not advance; use a binary from `cargo xtask build`")
    }

    /// Replaces the file atomically, because the nodes read it constantly.
    fn write(&self) -> Result<()> {
        let temporary = self.file.with_extension("new");
        fs::write(&temporary, format!("{} 0", self.offset.as_millis()))?;
        Ok(fs::rename(temporary, &self.file)?)
    }
}
