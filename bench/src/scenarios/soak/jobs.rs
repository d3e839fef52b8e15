//! Counts the rounds in which each periodic job had a visible effect. Dedup pruning has no metric,
//! so it shows only in the disk size.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use anyhow::Result;

use crate::measurements::Run;
use crate::roost::{Metrics, Roost, list_files};

/// Minimum number of rounds in which each job must have run.
const ACTIVE_ROUNDS_MIN: u32 = 3;
const MATCHES_METRIC: &str = "roost_replica_consistency_checks_total{result=\"match\"}";
const MISMATCHES_METRIC: &str = "roost_replica_consistency_checks_total{result=\"mismatch\"}";

pub(super) struct Jobs {
    metrics: Metrics,
    user_files: BTreeSet<PathBuf>,
    active_rounds: BTreeMap<&'static str, u32>,
}

impl Jobs {
    pub(super) async fn new(roost: &Roost) -> Result<Self> {
        Ok(Self {
            metrics: roost.metrics().await?,
            user_files: BTreeSet::new(),
            active_rounds: BTreeMap::new(),
        })
    }

    /// Records the jobs that have run since the previous call.
    pub(super) async fn observe(&mut self, roost: &Roost) -> Result<()> {
        let metrics = roost.metrics().await?;
        let increase = |name| metrics.counter(name) - self.metrics.counter(name);
        let log_growth =
            metrics.sum("roost_raft_log_bytes")? - self.metrics.sum("roost_raft_log_bytes")?;
        let files = list_files(&roost.cluster.node(1).data_dir().join("media"))?;
        // Incomplete uploads have an extension.
        let user_files = files
            .into_keys()
            .filter(|path| path.extension().is_none())
            .collect();
        for (job, has_run) in [
            ("purge", increase("roost_storage_purged_ranges_total") > 0.0),
            (
                "expiry",
                increase("roost_shard_expired_entries_total") > 0.0,
            ),
            ("consistency check", increase(MATCHES_METRIC) > 0.0),
            ("log truncation", log_growth < 0.0),
            ("file cleanup", !self.user_files.is_subset(&user_files)),
        ] {
            *self.active_rounds.entry(job).or_default() += u32::from(has_run);
        }
        (self.metrics, self.user_files) = (metrics, user_files);
        Ok(())
    }

    pub(super) fn report(&self, run: &mut Run) {
        for (job, &rounds) in &self.active_rounds {
            run.add(format!("{job} observed"), "rounds", rounds.into());
            if rounds < ACTIVE_ROUNDS_MIN {
                run.fail(format!("{job} was observed in only {rounds} rounds"));
            }
        }
        if self.metrics.counter(MISMATCHES_METRIC) > 0.0 {
            run.fail("a consistency check found a mismatch".to_owned());
        }
    }
}
