//! The versions that this build supports. Used by `roost --version`, peer links, proposers and the
//! apply path.
//!
//! The **feature level** is the version of the shards' command and row formats. A build supports a
//! range of levels, which it announces in its node record. The cluster uses the formats of its
//! **active level**, which is raised only after all nodes support a higher level
//! (`meta/feature_levels.rs`). Until then, any node can be rolled back to its previous binary.
//! Nodes without a common level do not open a link ([`check_levels`]). A replica that finds an
//! unsupported level in its log or state stops ([`supports_level`]), because it would otherwise
//! diverge. `CONTRIBUTING.md` explains how to change a format.

use roost_proto::storage::NodeRecord;

use crate::failpoints;

/// Newest feature level. Incremented for each new command, and for each new field in a command or
/// row.
pub const FEATURE_LEVEL: u32 = 1;

/// Oldest feature level that this build supports. Nodes of two consecutive versions can always run
/// in the same cluster.
pub const FEATURE_LEVEL_MIN: u32 = 1;

/// Peer protocol version, sent when a link is opened.
pub const PEER_WIRE_VERSION: u32 = 1;

/// Oldest peer protocol version that this build supports.
pub const PEER_WIRE_VERSION_MIN: u32 = 1;

/// Client API version: the number in the package name `roost.v1`.
pub const CLIENT_WIRE_VERSION: u32 = 1;

/// Returns the newest feature level of this process: [`FEATURE_LEVEL`], unless a test simulates a
/// newer version.
#[must_use]
pub fn feature_level() -> u32 {
    FEATURE_LEVEL + failpoints::levels_ahead()
}

/// Whether this build can apply commands of the given level.
#[must_use]
pub fn supports_level(level: u32) -> bool {
    (FEATURE_LEVEL_MIN..=feature_level()).contains(&level)
}

/// Checks that a binary that supports feature levels `min` to `max` can run in a cluster with the
/// given active level.
///
/// # Errors
/// Returns a message for the operator if the active level is outside that range.
pub fn check_active_level(active: u32, min: u32, max: u32) -> Result<(), String> {
    let advice = match active {
        0 if min > 0 => "its data predates the first release; start with an empty data directory",
        _ if active > max => "an upgrade has been finished, so run the newer version",
        _ if active < min => {
            "upgrade one version at a time, and finish each upgrade before starting the next"
        }
        _ => return Ok(()),
    };
    Err(format!(
        "the cluster's active feature level is {active}, but this binary supports {min} to \
         {max}: {advice}"
    ))
}

/// Checks that another node's feature levels, `min` to `max`, overlap with this build's.
///
/// # Errors
/// Returns a message for the operator if the ranges are disjoint.
pub fn check_levels(min: u32, max: u32) -> Result<(), String> {
    let newest = feature_level();
    if min <= newest && FEATURE_LEVEL_MIN <= max {
        return Ok(());
    }
    Err(format!(
        "the other node supports feature levels {min} to {max}, but this node supports \
         {FEATURE_LEVEL_MIN} to {newest}: upgrade one version at a time"
    ))
}

/// Returns the node record with this build's feature levels filled in.
#[must_use]
pub fn with_feature_levels(record: NodeRecord) -> NodeRecord {
    NodeRecord {
        feature_level_min: FEATURE_LEVEL_MIN,
        feature_level_max: feature_level(),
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
            let error = check_levels(min, max).expect_err("disjoint ranges should be rejected");
            assert!(error.contains(&format!("{min} to {max}")), "{error}");
        }
    }

    #[test]
    fn levels_outside_range_are_unsupported() {
        assert!(supports_level(FEATURE_LEVEL));
        assert!(!supports_level(FEATURE_LEVEL + 1) && !supports_level(FEATURE_LEVEL_MIN - 1));
    }
}
