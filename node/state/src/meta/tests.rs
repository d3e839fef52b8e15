#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use roost_base::ids::{NodeId, ReplicaId};
use roost_proto::storage::{
    BootstrapPlan, CancelMove, FinishMove, JoinNode, NodeRecord, NodeState, PauseMoves,
    PreferLeader, RecoverShard, ReplicaPlacement, RetireNode, SetNodeState, StartMove, UpdateNode,
    outcome,
};

use super::*;
use crate::placement::plan;
use crate::rows::View as _;
use crate::storage::keys::StatePrefix;
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch as WriteBatch, Store as _};

const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 1,
};

fn node_id(seed: u8) -> String {
    NodeId::from_random([seed; 16]).to_string()
}

fn record(seed: u8) -> NodeRecord {
    NodeRecord {
        id: node_id(seed),
        name: format!("node-{seed}"),
        peer_address: format!("host-{seed}:7500"),
        ..NodeRecord::default()
    }
}

fn bootstrap_plan(cluster: &str, nodes: u8) -> BootstrapPlan {
    let nodes = (1..=nodes).map(record).collect();
    plan(cluster.to_owned(), nodes, 2, 3, bytes::Bytes::new()).unwrap()
}

/// A meta shard for a cluster with nodes 1, 2, ..., two shards, and up to three replicas per shard.
struct TestMetaShard(MemoryStore);

impl TestMetaShard {
    fn with_nodes(nodes: u8) -> Self {
        let meta = Self(MemoryStore::new());
        let plan = Some(bootstrap_plan("one", nodes));
        meta.apply(Kind::Bootstrap(Bootstrap { plan }));
        meta
    }

    /// Applies one command. Returns its outcome, and the cluster state if it changed.
    fn apply(&self, command: Kind) -> (outcome::Outcome, Option<ClusterState>) {
        let command = Some(command);
        let batch = Batch {
            commands: vec![Command { command }],
            ..Batch::default()
        };
        let mut txn = Txn::new(&self.0, STATE_PREFIX);
        let mut batch_outcome = MetaShard.apply(&mut txn, &batch).unwrap();
        self.0.write(WriteBatch(txn.into_ops())).unwrap();
        let outcome = batch_outcome.outcomes.remove(0).outcome.unwrap();
        (outcome, batch_outcome.effects.cluster)
    }

    /// Applies a command and asserts that it changes the cluster state.
    fn apply_expect_change(&self, command: Kind) -> ClusterState {
        let (outcome, cluster) = self.apply(command);
        cluster.unwrap_or_else(|| panic!("{outcome:?}"))
    }

    /// Applies a command and asserts that the cluster state does not change. Returns the error code
    /// if the command is rejected.
    fn apply_expect_no_change(&self, command: Kind) -> Option<Code> {
        let (outcome, cluster) = self.apply(command);
        assert_eq!(cluster, None);
        match outcome {
            outcome::Outcome::Rejected(error) => Some(error.code()),
            _ => None,
        }
    }

    fn state(&self) -> ClusterState {
        Txn::new(&self.0, STATE_PREFIX)
            .get(rows::Cluster, ())
            .unwrap()
            .unwrap()
    }
}

fn join(seed: u8) -> Kind {
    let node = Some(record(seed));
    Kind::JoinNode(JoinNode { node })
}

fn set_state(seed: u8, state: NodeState) -> Kind {
    Kind::SetNodeState(SetNodeState {
        node: node_id(seed),
        state: state.into(),
        allows_quorum_loss: false,
    })
}

fn retire(seed: u8) -> Kind {
    Kind::RetireNode(RetireNode {
        node: node_id(seed),
    })
}

/// Starts a move of shard 0.
fn start_move(from: u64, to_node: u8) -> Kind {
    Kind::StartMove(StartMove {
        shard: 0,
        from,
        node: node_id(to_node),
        reason: "test".to_owned(),
        store_id: 100,
    })
}

fn cancel_move(to: u64) -> Kind {
    Kind::CancelMove(CancelMove {
        shard: 0,
        new_replica: to,
    })
}

fn finish_move(from: u64, to: u64, cancelled: bool) -> Kind {
    Kind::FinishMove(FinishMove {
        shard: 0,
        from,
        to,
        cancelled,
        saw_cancel_request: cancelled,
    })
}

/// Returns the replica of shard 0 on the given node.
fn replica_on(cluster: &ClusterState, seed: u8) -> Option<u64> {
    let mut replicas = cluster.placement[0].replicas.iter();
    replicas
        .find(|entry| entry.node == node_id(seed))
        .map(|entry| entry.replica)
}

#[test]
fn first_bootstrap_plan_wins() {
    let meta = TestMetaShard(MemoryStore::new());
    let bootstrap = |cluster| {
        Kind::Bootstrap(Bootstrap {
            plan: Some(bootstrap_plan(cluster, 3)),
        })
    };
    let expected = ClusterState {
        epoch: 1,
        ..placement::initial_state(&bootstrap_plan("one", 3))
    };
    assert_eq!(meta.apply_expect_change(bootstrap("one")), expected);
    assert_eq!(meta.apply_expect_no_change(bootstrap("one")), None);
    assert_eq!(
        meta.apply_expect_no_change(bootstrap("two")),
        Some(Code::AlreadyExists)
    );
}

#[test]
fn join_is_idempotent_and_requires_unique_name_and_address() {
    let meta = TestMetaShard::with_nodes(3);
    let cluster = meta.apply_expect_change(join(4));
    assert_eq!((cluster.epoch, cluster.nodes.len()), (2, 4));
    assert_eq!(cluster.nodes[3].record, Some(record(4)));
    assert_eq!(cluster.nodes[3].state(), NodeState::Serving);
    assert_eq!(meta.apply_expect_no_change(join(4)), None);
    let same_name = NodeRecord {
        name: "node-2".to_owned(),
        ..record(5)
    };
    let same_address = NodeRecord {
        peer_address: "host-2:7500".to_owned(),
        ..record(5)
    };
    let join_as = |node: &NodeRecord| {
        Kind::JoinNode(JoinNode {
            node: Some(node.clone()),
        })
    };
    assert_eq!(
        meta.apply_expect_no_change(join_as(&same_name)),
        Some(Code::AlreadyExists)
    );
    assert_eq!(
        meta.apply_expect_no_change(join_as(&same_address)),
        Some(Code::AlreadyExists)
    );
    assert_eq!(
        meta.apply_expect_no_change(join_as(&NodeRecord::default())),
        Some(Code::Invalid),
        "a record without an id must be rejected"
    );
    // A new node may reuse the address of a lost node.
    meta.apply_expect_change(set_state(2, NodeState::Lost));
    assert_eq!(
        meta.apply_expect_change(join_as(&same_address)).nodes.len(),
        5
    );
}

#[test]
fn node_updates_its_record() {
    let meta = TestMetaShard::with_nodes(3);
    let updated_record = NodeRecord {
        peer_address: "10.0.0.1:7500".to_owned(),
        ..record(2)
    };
    let update = |node: &NodeRecord| {
        Kind::UpdateNode(UpdateNode {
            node: Some(node.clone()),
        })
    };
    let cluster = meta.apply_expect_change(update(&updated_record));
    assert_eq!(cluster.epoch, 2);
    let mut records = cluster.nodes.iter().filter_map(|node| node.record.as_ref());
    assert!(records.any(|record| *record == updated_record));
    assert_eq!(meta.apply_expect_no_change(update(&updated_record)), None);
}

/// Regression: the meta shard was recovered from a copy that predated several moves and a join.
/// Nodes then deleted the replicas that were missing from the recovered cluster state.
#[test]
fn recovered_meta_shard_learns_placement_from_leaders() {
    let meta = TestMetaShard::with_nodes(3);
    let old = meta.state().placement[0].replicas.clone();
    let mut txn = Txn::new(&meta.0, STATE_PREFIX);
    assert_eq!(
        MetaShard
            .renumber(&mut txn, crate::shard::Leap::recovery(0), None)
            .unwrap(),
        None
    );
    meta.0.write(WriteBatch(txn.into_ops())).unwrap();
    assert!(
        meta.state().epoch > LEAP_DISTANCE_MIN && meta.state().next_replica > LEAP_DISTANCE_MIN
    );
    let moved_replica = ReplicaPlacement {
        replica: 99,
        node: node_id(4),
    };
    let is_retained = |replica| {
        let placement = &meta.state().placement[0];
        placement.is_outdated
            || placement
                .replicas
                .iter()
                .any(|entry| entry.replica == replica)
    };
    assert!(is_retained(99) && is_retained(old[0].replica));

    let current = vec![old[1].clone(), old[2].clone(), moved_replica];
    let report = || {
        Kind::RecoverShard(RecoverShard {
            shard: 0,
            replicas: current.clone(),
        })
    };
    assert_eq!(
        meta.apply_expect_no_change(report()),
        Some(Code::Unavailable),
        "node 4 is not a member yet"
    );
    let node = Some(record(4));
    meta.apply_expect_change(Kind::UpdateNode(UpdateNode { node }));
    let reported_state = meta.apply_expect_change(report());
    assert_eq!(
        (
            &reported_state.placement[0].replicas,
            reported_state.recoveries.len()
        ),
        (&current, 0)
    );
    assert!(is_retained(99) && !is_retained(old[0].replica));
    assert_eq!(meta.apply_expect_no_change(report()), None);
}

#[test]
fn empty_node_is_retired_permanently() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(join(4));
    assert_eq!(
        meta.apply_expect_no_change(set_state(9, NodeState::Leaving)),
        Some(Code::NotFound)
    );
    assert_eq!(
        meta.apply_expect_no_change(set_state(1, NodeState::Unspecified)),
        Some(Code::Invalid)
    );
    meta.apply_expect_change(set_state(1, NodeState::Leaving));
    assert_eq!(
        meta.apply_expect_no_change(set_state(1, NodeState::Leaving)),
        None
    );
    assert_eq!(
        meta.apply_expect_no_change(retire(1)),
        Some(Code::Unavailable),
        "the node still has replicas"
    );
    assert_eq!(
        meta.apply_expect_no_change(retire(4)),
        Some(Code::Forbidden),
        "a serving node must not be retired"
    );
    let from = replica_on(&meta.state(), 1).unwrap();
    meta.apply_expect_change(start_move(from, 4));
    meta.apply_expect_change(set_state(4, NodeState::Leaving));
    assert_eq!(
        meta.apply_expect_no_change(retire(4)),
        Some(Code::Unavailable),
        "a move to the node is active"
    );
    let to = meta.state().moves[0].to;
    meta.apply_expect_change(cancel_move(to));
    meta.apply_expect_change(finish_move(from, to, true));
    let cluster = meta.apply_expect_change(retire(4));
    assert_eq!(
        (
            cluster.nodes.len(),
            Vec::from_iter(cluster.retired_nodes.into_iter().map(|it| it.id))
        ),
        (3, vec![node_id(4)])
    );
    assert_eq!(meta.apply_expect_no_change(retire(4)), None);
    assert_eq!(meta.apply_expect_no_change(join(4)), Some(Code::Forbidden));
    assert_eq!(meta.apply_expect_no_change(retire(9)), Some(Code::NotFound));
}

/// Regression: `drain` cleared the lost state, `resume` then let the node serve, and its old disk
/// was readmitted.
#[test]
fn lost_state_is_final() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(set_state(2, NodeState::Lost));
    for state in [NodeState::Serving, NodeState::Drained, NodeState::Leaving] {
        assert_eq!(
            meta.apply_expect_no_change(set_state(2, state)),
            Some(Code::Forbidden)
        );
    }
    assert_eq!(
        meta.apply_expect_no_change(set_state(2, NodeState::Lost)),
        None
    );
    assert_eq!(meta.apply_expect_no_change(join(2)), Some(Code::Forbidden));
    let from = replica_on(&meta.state(), 2).unwrap();
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 2)),
        Some(Code::Forbidden)
    );
}

/// Regression: two intact disks were marked as lost within a minute, and their shards lost their
/// majority.
#[test]
fn losing_majority_requires_accepting_loss() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(set_state(1, NodeState::Lost));
    assert_eq!(
        meta.apply_expect_no_change(set_state(2, NodeState::Lost)),
        Some(Code::Forbidden)
    );
    let accept_loss = SetNodeState {
        node: node_id(2),
        state: NodeState::Lost.into(),
        allows_quorum_loss: true,
    };
    meta.apply_expect_change(Kind::SetNodeState(accept_loss));
}

/// With two replicas, only the first is a voter, so the node that hosts the second replica may be
/// marked as lost.
#[test]
fn non_voter_can_be_marked_lost() {
    let meta = TestMetaShard::with_nodes(1);
    meta.apply_expect_change(join(2));
    let to = meta.apply_expect_change(start_move(0, 2)).moves[0].to;
    meta.apply_expect_change(finish_move(0, to, false));
    assert_eq!(
        meta.apply_expect_no_change(set_state(1, NodeState::Lost)),
        Some(Code::Forbidden)
    );
    meta.apply_expect_change(set_state(2, NodeState::Lost));
}

/// During a move, either the old or the new set of voters may be in effect. A replica that is being
/// replaced in place is corrupt and does not count.
#[test]
fn majority_check_accounts_for_active_moves() {
    for (to_node, expected_code) in [(2, Some(Code::Forbidden)), (4, None)] {
        let meta = TestMetaShard::with_nodes(3);
        meta.apply_expect_change(join(4));
        let from = replica_on(&meta.state(), 2).unwrap();
        let to = meta.apply_expect_change(start_move(from, to_node)).moves[0].to;
        let (outcome, _) = meta.apply(set_state(3, NodeState::Lost));
        let outcome = match outcome {
            outcome::Outcome::Rejected(error) => Some(error.code()),
            _ => None,
        };
        assert_eq!(outcome, expected_code, "move to node {to_node}");
        if expected_code.is_none() {
            assert_eq!(
                meta.apply_expect_no_change(set_state(4, NodeState::Lost)),
                Some(Code::Forbidden)
            );
        }
        meta.apply_expect_change(finish_move(from, to, false));
    }
}

#[test]
fn moves_replica_to_another_node() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(join(4));
    let before = meta.state();
    let from = replica_on(&before, 2).unwrap();
    let new = before.next_replica;
    let cluster = meta.apply_expect_change(start_move(from, 4));
    assert_eq!((cluster.moves[0].from, cluster.moves[0].to), (from, new));
    assert_eq!(cluster.placement, before.placement);
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 4)),
        None,
        "a duplicate move must be a no-op"
    );
    let other = replica_on(&before, 3).unwrap();
    assert_eq!(
        meta.apply_expect_no_change(start_move(other, 3)),
        Some(Code::Unavailable),
        "a shard must have only one move at a time"
    );
    assert_eq!(
        meta.apply_expect_no_change(finish_move(from, new + 1, false)),
        None
    );
    let cluster = meta.apply_expect_change(finish_move(from, new, false));
    assert_eq!(
        (replica_on(&cluster, 2), replica_on(&cluster, 4)),
        (None, Some(new))
    );
    assert!(cluster.moves.is_empty());
    assert_eq!(
        meta.apply_expect_no_change(finish_move(from, new, false)),
        None
    );
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 2)),
        Some(Code::NotFound)
    );
}

#[test]
fn rejects_invalid_moves() {
    let meta = TestMetaShard::with_nodes(3);
    let from = replica_on(&meta.state(), 2).unwrap();
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 9)),
        Some(Code::NotFound)
    );
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 3)),
        Some(Code::AlreadyExists)
    );
    meta.apply_expect_change(join(4));
    assert_eq!(
        meta.apply_expect_no_change(start_move(0, 4)),
        Some(Code::AlreadyExists),
        "a fourth replica must be rejected"
    );
    meta.apply_expect_change(set_state(4, NodeState::Drained));
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 4)),
        Some(Code::Forbidden)
    );
    // A corrupt replica is replaced in place even if its node does not accept new replicas.
    meta.apply_expect_change(set_state(2, NodeState::Drained));
    meta.apply_expect_change(start_move(from, 2));
}

#[test]
fn adds_replicas_one_at_a_time() {
    let meta = TestMetaShard::with_nodes(1);
    for (node, replica_count) in [(2, 2), (3, 3)] {
        meta.apply_expect_change(join(node));
        let to = meta.apply_expect_change(start_move(0, node)).moves[0].to;
        let cluster = meta.apply_expect_change(finish_move(0, to, false));
        assert_eq!(cluster.placement[0].replicas.len(), replica_count);
        assert_eq!(replica_on(&cluster, node), Some(to));
    }
}

/// A non-voter dies while a third replica is being added. The third replica replaces it, because a
/// group of three would wait for the dead replica.
#[test]
fn incoming_replica_replaces_failed_non_voter() {
    let meta = TestMetaShard::with_nodes(1);
    for node in [2, 3] {
        meta.apply_expect_change(join(node));
    }
    let second = meta.apply_expect_change(start_move(0, 2)).moves[0].to;
    meta.apply_expect_change(finish_move(0, second, false));
    let third = meta.apply_expect_change(start_move(0, 3)).moves[0].to;
    let first = replica_on(&meta.state(), 1).unwrap();
    assert_eq!(
        meta.apply_expect_no_change(start_move(first, 3)),
        Some(Code::Unavailable),
        "a voter must not be replaced"
    );
    let cluster = meta.apply_expect_change(start_move(second, 3));
    assert_eq!(
        (cluster.moves[0].from, cluster.moves[0].to),
        (second, third)
    );
    assert_eq!(
        meta.apply_expect_no_change(start_move(second, 3)),
        None,
        "a duplicate command must be a no-op"
    );
    assert_eq!(
        meta.apply_expect_no_change(finish_move(0, third, false)),
        None,
        "a stale report must be ignored"
    );
    let cluster = meta.apply_expect_change(finish_move(second, third, false));
    assert_eq!(
        (replica_on(&cluster, 2), replica_on(&cluster, 3)),
        (None, Some(third))
    );
}

/// During an in-place replacement, the new replica fails before the move finishes, so the move
/// continues with a third replica.
#[test]
fn failed_replacement_is_replaced_again() {
    let meta = TestMetaShard::with_nodes(3);
    let before = meta.state();
    let old = replica_on(&before, 2).unwrap();
    let second = before.next_replica;
    meta.apply_expect_change(start_move(old, 2));
    let cluster = meta.apply_expect_change(start_move(second, 2));
    let third = second + 1;
    assert_eq!((cluster.moves[0].from, cluster.moves[0].to), (old, third));
    // A leader that does not yet know about the third replica reports the move to the second
    // replica as finished.
    assert_eq!(
        meta.apply_expect_no_change(finish_move(old, second, false)),
        None
    );
    let cluster = meta.apply_expect_change(finish_move(old, third, false));
    assert_eq!(replica_on(&cluster, 2), Some(third));
}

#[test]
fn canceled_move_remains_until_leader_reports() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(join(4));
    let from = replica_on(&meta.state(), 2).unwrap();
    let to = meta.apply_expect_change(start_move(from, 4)).moves[0].to;
    assert_eq!(
        meta.apply_expect_no_change(cancel_move(to + 1)),
        None,
        "canceling another move must be a no-op"
    );
    assert!(meta.apply_expect_change(cancel_move(to)).moves[0].cancel_requested);
    assert_eq!(meta.apply_expect_no_change(cancel_move(to)), None);
    assert_eq!(
        meta.apply_expect_no_change(start_move(from, 4)),
        Some(Code::Unavailable)
    );
    let cluster = meta.apply_expect_change(finish_move(from, to, true));
    assert_eq!(
        (replica_on(&cluster, 2), replica_on(&cluster, 4)),
        (Some(from), None)
    );
    assert!(meta.apply_expect_change(start_move(from, 4)).moves[0].to > to);
}

#[test]
fn preferred_leader_is_listed_first() {
    let meta = TestMetaShard::with_nodes(3);
    let before = meta.state().placement[0].replicas.clone();
    let prefer = |replica| Kind::PreferLeader(PreferLeader { shard: 0, replica });
    let cluster = meta.apply_expect_change(prefer(before[2].replica));
    let expected = [&before[2], &before[0], &before[1]];
    assert!(cluster.placement[0].replicas.iter().eq(expected));
    assert_eq!(meta.apply_expect_no_change(prefer(before[2].replica)), None);
    assert_eq!(
        meta.apply_expect_no_change(prefer(99)),
        Some(Code::NotFound)
    );
    let meta = TestMetaShard::with_nodes(2);
    let second = meta.state().placement[0].replicas[1].replica;
    assert_eq!(
        meta.apply_expect_no_change(prefer(second)),
        Some(Code::NotFound),
        "a non-voter must not be the preferred leader"
    );
}

/// Generates an arbitrary command involving up to six nodes and the lowest replica ids.
fn any_command() -> impl Strategy<Value = Kind> {
    let node = 1_u8..7;
    let replica = 0_u64..14;
    let state = prop_oneof![
        3 => Just(NodeState::Serving),
        1 => Just(NodeState::Drained),
        1 => Just(NodeState::Leaving),
        1 => Just(NodeState::Lost),
    ];
    prop_oneof![
        2 => node.clone().prop_map(join),
        1 => (node.clone(), state).prop_map(|(node, state)| set_state(node, state)),
        1 => node.clone().prop_map(retire),
        6 => (replica.clone(), node).prop_map(|(from, node)| start_move(from, node)),
        1 => replica.clone().prop_map(cancel_move),
        1 => replica.prop_map(|replica| Kind::PreferLeader(PreferLeader { shard: 0, replica })),
    ]
}

proptest! {
    /// For any sequence of commands, replica and node ids are never reused, a node never gets two
    /// replicas of a shard, lost nodes stay lost, and every shard keeps a majority of voters that
    /// are not lost. Between commands, the leader sometimes reports that the active move has
    /// finished.
    #[test]
    fn arbitrary_commands_preserve_unique_ids_and_majorities(
        nodes in 1_u8..4,
        commands in prop::collection::vec((any_command(), any::<bool>()), 1..60),
    ) {
        let meta = TestMetaShard::with_nodes(nodes);
        let mut before = meta.state();
        for (command, finishes_move) in commands {
            let (outcome, _) = meta.apply(command);
            if let outcome::Outcome::Move(started_move) = outcome {
                let is_known = before.moves.iter().any(|existing| existing.to == started_move.new_replica);
                prop_assert!(is_known || started_move.new_replica >= before.next_replica);
            }
            if let Some(existing) = meta.state().moves.first().filter(|_| finishes_move) {
                meta.apply(finish_move(existing.from, existing.to, existing.cancel_requested));
            }
            let current = meta.state();
            prop_assert!(
                current.epoch >= before.epoch && current.next_replica >= before.next_replica
            );
            prop_assert!(current.moves.len() <= 1, "all moves are for the same shard");
            let is_lost = |id: &String| queries::is_lost(&current, id);
            for node in before.nodes.iter().filter_map(|member| member.record.as_ref()) {
                let was_lost = queries::is_lost(&before, &node.id);
                let is_retired = super::queries::is_retired(&current, &node.id);
                prop_assert!(!was_lost || is_lost(&node.id) || is_retired);
            }
            for shard in &current.placement {
                prop_assert!(
                    placement::keeps_majority(&shard.replicas, |existing| is_lost(&existing.node))
                );
                let nodes: BTreeSet<_> =
                    shard.replicas.iter().map(|existing| &existing.node).collect();
                prop_assert_eq!(nodes.len(), shard.replicas.len());
                prop_assert!((1..=3).contains(&nodes.len()));
                prop_assert!(
                    shard.replicas.iter().all(|existing| existing.replica < current.next_replica)
                );
                for node in nodes {
                    prop_assert!(!super::queries::is_retired(&current, node));
                }
            }
            before = current;
        }
    }
}

/// Regression: a leader finished a move and then lost leadership. The move was canceled, and the
/// next leader removed the new replica. The first leader's report then arrived, leaving a
/// non-member in the placement. Found by the search in `node::moves`.
#[test]
fn ignores_report_sent_before_cancellation() {
    let meta = TestMetaShard::with_nodes(1);
    meta.apply_expect_change(join(2));
    let to = meta.apply_expect_change(start_move(0, 2)).moves[0].to;
    meta.apply_expect_change(cancel_move(to));
    assert_eq!(meta.apply_expect_no_change(finish_move(0, to, false)), None);
    assert_eq!(meta.apply_expect_change(finish_move(0, to, true)).moves, []);
}

/// After a shard that lost its majority is recovered, it has a single replica. Its move is dropped,
/// the recovery is recorded, and repeating the command is a no-op.
#[test]
fn recovered_shard_has_one_replica() {
    let meta = TestMetaShard::with_nodes(3);
    meta.apply_expect_change(join(4));
    let replicas = meta.state().placement[0].replicas.clone();
    meta.apply_expect_change(start_move(replicas[0].replica, 4));
    let recover = |replica| {
        let node = replicas[1].node.clone();
        Kind::RecoverShard(RecoverShard {
            shard: 0,
            replicas: vec![ReplicaPlacement { replica, node }],
        })
    };
    assert_eq!(
        meta.apply_expect_no_change(recover(999)),
        Some(Code::NotFound)
    );
    let successor = ReplicaPlacement {
        replica: ReplicaId(replicas[1].replica).successor().0,
        ..replicas[1].clone()
    };
    let recovered_state = meta.apply_expect_change(recover(successor.replica));
    assert_eq!(
        recovered_state.placement[0].replicas,
        std::slice::from_ref(&successor)
    );
    assert_eq!(recovered_state.moves, []);
    assert_eq!(recovered_state.recoveries.len(), 1);
    assert_eq!(
        meta.apply_expect_no_change(recover(successor.replica)),
        None
    );
    let state_after_add = meta.apply_expect_change(start_move(0, 4));
    assert_eq!(state_after_add.moves.len(), 1);
}

#[test]
fn pauses_and_resumes_moves() {
    let meta = TestMetaShard::with_nodes(3);
    let pause = |paused| Kind::PauseMoves(PauseMoves { paused });
    assert!(meta.apply_expect_change(pause(true)).moves_paused);
    assert_eq!(meta.apply_expect_no_change(pause(true)), None);
    assert!(!meta.apply_expect_change(pause(false)).moves_paused);
}

/// Regression: a node that joined before the bootstrap plan was recorded preempted the plan,
/// leaving the cluster without shards.
#[test]
fn rejects_commands_before_bootstrap() {
    let meta = TestMetaShard(MemoryStore::new());
    let node = Some(record(4));
    assert_eq!(
        meta.apply_expect_no_change(Kind::JoinNode(JoinNode { node })),
        Some(Code::Unavailable)
    );
    let plan = Some(bootstrap_plan("one", 3));
    assert_eq!(
        meta.apply_expect_change(Kind::Bootstrap(Bootstrap { plan }))
            .shards,
        2
    );
}

#[test]
fn recovery_does_not_restore_revoked_token() {
    let token = AdminToken::from_random([7; 32]);
    let meta = TestMetaShard::with_nodes(3);
    let mut txn = Txn::new(&meta.0, STATE_PREFIX);
    let machine = RecoveringMetaShard {
        admin_token: Some(token.clone()),
        active_level: 2,
    };
    machine
        .renumber(&mut txn, crate::shard::Leap::recovery(0), None)
        .unwrap();
    let cluster: ClusterState = txn.get(rows::Cluster, ()).unwrap().unwrap();
    assert_eq!(
        (cluster.epoch, cluster.active_level),
        (1 + LEAP_DISTANCE_MIN, 2)
    );
    assert_eq!(cluster.admin_token_hash, token.hash().as_bytes()[..]);
}
