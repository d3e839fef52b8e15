//! openraft's configuration, derived from a group's timeouts.

use std::time::Duration;

use openraft::{Config, SnapshotPolicy};

use super::super::timing::Timing;

/// Maximum number of entries in one append.
const APPEND_ENTRIES_MAX: u64 = 256;

/// Returns the openraft configuration for a shard's group.
pub(crate) fn config(timing: &Timing, shard: &str) -> Config {
    let to_millis = |duration: Duration| {
        u64::try_from(duration.as_millis()).expect("a timeout in milliseconds should fit in a u64")
    };
    Config {
        cluster_name: shard.to_owned(),
        // Used only as openraft's append retry timeout, since the node's ticker sends the
        // heartbeats. The value is longer than the real heartbeat interval, so that most syncs
        // finish within it under load.
        heartbeat_interval: to_millis(timing.heartbeat.max(timing.election_min / 2)),
        // The `election` module starts elections. openraft uses these values only as the vote
        // timeout, and as the period after leader contact during which it rejects vote requests.
        election_timeout_min: to_millis(timing.election_min),
        election_timeout_max: to_millis(timing.election_min) + 1,
        install_snapshot_timeout: to_millis(timing.snapshot_chunk_timeout),
        // The log store also limits the size of an append in bytes.
        max_payload_entries: APPEND_ENTRIES_MAX,
        // openraft 0.9.26 sends a snapshot only if a follower needs purged entries, never because
        // of lag. This setting affects only a blocking `add_learner`, which is not used.
        replication_lag_threshold: u64::MAX,
        // A snapshot is a view of the current state, so there is nothing to build in advance.
        // `RaftGroup::enforce_retention` decides which log entries to purge.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        // Disable openraft's ticker; the `heartbeat` and `election` modules replace it. The only
        // difference is that a leader would not step down after being removed from its group, but
        // Roost never removes a leader.
        enable_tick: false,
        enable_elect: false,
        // The node's ticker sends the heartbeats of all groups together, so that they are batched
        // into shared calls. It stops when the disk hangs.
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
            let timing = Timing::from_election_timeout(Duration::from_millis(millis));
            config(&timing, "0")
                .validate()
                .expect("the config should be valid");
        }
        let default = Timing::from_election_timeout(Timing::LOCAL.election_min);
        assert_eq!(default, Timing::LOCAL);
    }
}
