//! openraft's configuration, derived from a group's timeouts.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use super::super::timing::Timing;

/// Maximum number of entries in one append.
const APPEND_ENTRIES_MAX: u64 = 256;

/// Returns the openraft configuration for a shard's group.
pub(crate) fn config(timing: &Timing, shard: &str) -> Config {
    let millis = |duration: Duration| {
        u64::try_from(duration.as_millis()).expect("timeouts are far shorter than 2^64 ms")
    };
    Config {
        cluster_name: shard.to_owned(),
        // Used only as openraft's append retry timeout; the node's ticker sends the heartbeats. It
        // is longer than the heartbeat interval, so that most syncs finish within it under load.
        heartbeat_interval: millis(timing.heartbeat.max(timing.election_min / 2)),
        // The `election` module starts elections. openraft uses these values only as the vote
        // timeout, and as the period after leader contact during which it rejects vote requests.
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_min) + 1,
        install_snapshot_timeout: millis(timing.snapshot_chunk_timeout),
        // The log store also limits the size of an append in bytes.
        max_payload_entries: APPEND_ENTRIES_MAX,
        // openraft 0.9.25 sends a snapshot only if a follower needs purged entries, never because
        // of lag. This setting affects only a blocking `add_learner`, which is not used.
        replication_lag_threshold: u64::MAX,
        // A snapshot is a view of the current state, so there is nothing to build in advance.
        // `RaftGroup::enforce_retention` decides what is purged from the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Disables openraft's ticker; the `heartbeat` and `election` modules replace it. The only
        // difference is that a leader removed from its group would not step down, but a leader is
        // never removed.
        enable_tick: false,
        enable_elect: false,
        // The node's ticker sends the heartbeats of all groups together, so that they share calls,
        // and stops when the disk hangs.
        enable_heartbeat: false,
        ..Config::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn openraft_accepts_all_timing_profiles() {
        for millis in [30, 200, 400, 1_500, 10_000] {
            let timing = Timing::for_elections(Duration::from_millis(millis));
            config(&timing, "0").validate().expect("valid");
        }
        let default = Timing::for_elections(Timing::LOCAL.election_min);
        assert_eq!(default, Timing::LOCAL);
    }
}
