//! The versions that this build speaks and understands. `roost --version`, links between nodes, proposers and apply all
//! use these.
//!
//! The **feature level** is the version of the commands and rows of shards. A build understands a range of levels, which its node's
//! record announces. The cluster uses the formats of its **active level**, which rises only after all nodes understand a higher one
//! (`meta/feature_levels.rs`). Until then every node can go back to its former program. Nodes without a common level open no link
//! ([`check_levels`]). A replica that finds an unknown level in its log or state stops ([`understands`]), because it would diverge.
//! `CONTRIBUTING.md` shows how a format is changed.

use roost_proto::storage::NodeRecord;

use crate::failpoints;

/// The newest feature level. It rises with each new command, and with each new field of a command or a row.
pub const FEATURE_LEVEL: u32 = 1;

/// The oldest feature level that this build understands. Nodes of two consecutive versions always work in one cluster.
pub const FEATURE_LEVEL_MIN: u32 = 1;

/// The protocol version between nodes, sent when a link is opened.
pub const PEER_WIRE_VERSION: u32 = 1;

/// The oldest protocol version between nodes that this build understands.
pub const PEER_WIRE_VERSION_MIN: u32 = 1;

/// The client API: the number in the package name `roost.v1`.
pub const CLIENT_WIRE_VERSION: u32 = 1;

/// The newest feature level of this process: [`FEATURE_LEVEL`], unless a test lets it pretend to be a later program.
#[must_use]
pub fn feature_level() -> u32 {
    FEATURE_LEVEL + failpoints::levels_ahead()
}

/// Whether this build applies commands of a level.
#[must_use]
pub fn supports_level(level: u32) -> bool {
    (FEATURE_LEVEL_MIN..=feature_level()).contains(&level)
}

/// Checks that a program with the feature levels from `min` to `max` can run in a cluster with this active level.
///
/// # Errors
/// The reason, for the operator.
pub fn check_active_level(active: u32, min: u32, max: u32) -> Result<(), String> {
    let advice = match active {
        0 if min > 0 => {
            "its data is from before the first release, so begin with an empty data directory"
        }
        _ if active > max => "an upgrade was finished, so run the newer program",
        _ if active < min => "upgrade one version at a time, and finish each upgrade",
        _ => return Ok(()),
    };
    Err(format!(
        "the cluster's active feature level is {active}, and this program understands {min} to {max}: {advice}"
    ))
}

/// Checks that another node's range of feature levels, from `min` to `max`, and this build's have a level in common.
///
/// # Errors
/// The reason, for the operator.
pub fn check_levels(min: u32, max: u32) -> Result<(), String> {
    let newest = feature_level();
    if min <= newest && FEATURE_LEVEL_MIN <= max {
        return Ok(());
    }
    Err(format!(
        "the other node understands feature levels {min} to {max}, and this node {FEATURE_LEVEL_MIN} to \
         {newest}: upgrade one version at a time"
    ))
}

/// Adds the feature levels of this build to a node's record.
#[must_use]
pub fn with_feature_levels(record: NodeRecord) -> NodeRecord {
    NodeRecord {
        feature_level_min: FEATURE_LEVEL_MIN,
        feature_level: feature_level(),
        ..record
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_disjoint_level_ranges() {
        assert_eq!(check_levels(FEATURE_LEVEL, FEATURE_LEVEL + 1), Ok(()));
        assert_eq!(check_levels(0, FEATURE_LEVEL_MIN), Ok(()));
        for (min, max) in [(FEATURE_LEVEL + 1, FEATURE_LEVEL + 2), (0, 0)] {
            let error = check_levels(min, max).expect_err("nothing in common");
            assert!(error.contains(&format!("{min} to {max}")), "{error}");
        }
    }

    #[test]
    fn levels_outside_range_are_unsupported() {
        assert!(supports_level(FEATURE_LEVEL));
        assert!(!supports_level(FEATURE_LEVEL + 1) && !supports_level(FEATURE_LEVEL_MIN - 1));
    }
}
