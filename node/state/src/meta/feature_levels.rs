//! The active feature level. The cluster uses the formats of this level, even if its binaries
//! support newer ones.

use roost_base::versions;
use roost_proto::storage::{ClusterState, NodeRecord, NodeState, Outcome, RaiseFeatureLevel};
use roost_proto::v1::Code;

use crate::shard::{done, rejected};

/// How long all nodes must support a higher level before it is activated automatically. Until then,
/// the nodes can be downgraded.
pub const AUTO_RAISE_DELAY_MS: u64 = 24 * 3_600_000;

/// Rejects a node whose binary does not support the active level.
pub(super) fn check_supported(cluster: &ClusterState, node: &NodeRecord) -> Result<(), Outcome> {
    let min = node.feature_level_min;
    let max = node.feature_level_max;
    let result = versions::check_active_level(cluster.active_level, min, max);
    result.map_err(|reason| rejected(Code::Forbidden, &reason))
}

/// Raises the active level, either immediately or after [`AUTO_RAISE_DELAY_MS`]. `now_ms` is shard
/// time.
pub(super) fn raise(cluster: &mut ClusterState, raise: &RaiseFeatureLevel, now_ms: u64) -> Outcome {
    if raise.level <= cluster.active_level {
        return done();
    }
    let lagging_names = lagging_nodes(cluster, raise.level);
    if !lagging_names.is_empty() {
        let level = raise.level;
        let names = lagging_names.join(", ");
        let reason = format!(
            "not all nodes support feature level {level}: upgrade {names}, or remove a \
             permanently lost node with `roost node remove --lost`"
        );
        return rejected(Code::Forbidden, &reason);
    }
    if raise.is_delayed && cluster.all_upgraded_since_ms == 0 {
        cluster.all_upgraded_since_ms = now_ms;
        cluster.epoch += 1;
    } else if !raise.is_delayed
        || now_ms
            >= cluster
                .all_upgraded_since_ms
                .saturating_add(AUTO_RAISE_DELAY_MS)
    {
        cluster.active_level = raise.level;
        cluster.all_upgraded_since_ms = 0;
        cluster.epoch += 1;
    }
    done()
}

/// Cancels the pending automatic activation if a node was downgraded or joined with an older
/// version.
pub(super) fn reset_delay_if_lagging(cluster: &mut ClusterState) {
    let next_level = cluster.active_level.saturating_add(1);
    if !lagging_nodes(cluster, next_level).is_empty() {
        cluster.all_upgraded_since_ms = 0;
    }
}

/// Returns the names of the nodes that do not support `level`. Unresponsive nodes are included
/// because they may return; lost nodes are excluded because they never return.
fn lagging_nodes(cluster: &ClusterState, level: u32) -> Vec<&str> {
    let members = cluster.nodes.iter();
    let live_members = members.filter(|member| member.state() != NodeState::Lost);
    let records = live_members.filter_map(|member| member.record.as_ref());
    let lagging_records = records.filter(|node| node.feature_level_max < level);
    lagging_records.map(|node| node.name.as_str()).collect()
}

#[cfg(test)]
mod tests {
    use roost_proto::storage::command::Command as Kind;
    use roost_proto::storage::{Command, SetNodeState, UpdateNode, outcome};

    use super::*;
    use crate::testing::{NOON_MS, node};

    fn record(number: u8, feature_level: u32) -> NodeRecord {
        NodeRecord {
            id: node(number).to_string(),
            name: format!("n{number}"),
            peer_address: format!("n{number}:7500"),
            feature_level_min: 1,
            feature_level_max: feature_level,
            ..NodeRecord::default()
        }
    }

    /// Returns a three-node cluster whose last node supports only level 1.
    fn cluster() -> ClusterState {
        let nodes = vec![record(1, 2), record(2, 2), record(3, 1)];
        let plan = crate::placement::plan(String::new(), nodes, 1, 3, bytes::Bytes::new());
        ClusterState {
            epoch: 1,
            ..crate::placement::initial_state(&plan.expect("the plan should be valid"))
        }
    }

    /// Applies a command and returns its rejection message, if any.
    fn apply(cluster: &mut ClusterState, kind: Kind, now_ms: u64) -> Option<String> {
        let command = Command {
            command: Some(kind),
        };
        match super::super::dispatch(cluster, &command, now_ms).outcome {
            Some(outcome::Outcome::Rejected(error)) => Some(error.message),
            _ => None,
        }
    }

    fn update_node(number: u8, level: u32) -> Kind {
        let node = Some(record(number, level));
        Kind::UpdateNode(UpdateNode { node })
    }

    fn raise(waits: bool) -> Kind {
        Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: 2,
            is_delayed: waits,
        })
    }

    #[test]
    fn raise_requires_all_nodes_and_blocks_downgrades() {
        let mut cluster = cluster();
        assert_eq!(cluster.active_level, 1);
        let rejection = apply(&mut cluster, raise(false), NOON_MS)
            .expect("the raise should be rejected while n3 is behind");
        assert!(rejection.contains("upgrade n3,"), "{rejection}");
        assert_eq!(apply(&mut cluster, update_node(3, 2), NOON_MS), None);
        assert_eq!(cluster.active_level, 1);
        assert_eq!(apply(&mut cluster, raise(false), NOON_MS), None);
        assert_eq!(cluster.active_level, 2);
        // Node 3 is an existing member, and node 4 is a new node.
        for number in [3, 4] {
            let rejection = apply(&mut cluster, update_node(number, 1), NOON_MS)
                .expect("an outdated binary should be rejected");
            assert!(rejection.contains("run the newer version"), "{rejection}");
        }
    }

    #[test]
    fn lost_node_does_not_block_raise() {
        let mut cluster = cluster();
        let mark_lost = Kind::SetNodeState(SetNodeState {
            node: node(3).to_string(),
            state: NodeState::Lost.into(),
            allows_quorum_loss: false,
        });
        assert_eq!(apply(&mut cluster, mark_lost, NOON_MS), None);
        assert_eq!(apply(&mut cluster, raise(false), NOON_MS), None);
        assert_eq!(cluster.active_level, 2);
    }

    #[test]
    fn downgrade_restarts_auto_raise_delay() {
        let mut cluster = cluster();
        let later_ms = NOON_MS + AUTO_RAISE_DELAY_MS;
        for (kind, now_ms, level) in [
            (update_node(3, 2), NOON_MS, 1),
            (raise(true), NOON_MS, 1),
            (raise(true), later_ms - 1, 1),
            (update_node(1, 1), later_ms - 1, 1),
            (update_node(1, 2), later_ms - 1, 1),
            (raise(true), later_ms, 1),
            (raise(true), later_ms + AUTO_RAISE_DELAY_MS - 1, 1),
            (raise(true), later_ms + AUTO_RAISE_DELAY_MS, 2),
        ] {
            assert_eq!(apply(&mut cluster, kind, now_ms), None);
            assert_eq!(cluster.active_level, level, "at {now_ms}");
        }
    }
}
