#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use roost_base::types::{NodeId, ReplicaId};
use roost_proto::storage::{
    CancelMove, FinishMove, JoinNode, NodeRecord, NodeState, PauseMoves, Plan, PreferLeader,
    RecoverShard, ReplicaPlacement, RetireNode, SetNodeState, StartMove, UpdateNode, outcome,
};

use super::*;
use crate::placement::plan;
use crate::storage::keys::Home;
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch as Writes, Store as _};

const HOME: Home = Home {
    replica: ReplicaId(1),
    generation: 1,
};

fn id(seed: u8) -> String {
    NodeId::from_random([seed; 16]).to_string()
}

fn record(seed: u8) -> NodeRecord {
    NodeRecord {
        id: id(seed),
        name: format!("node-{seed}"),
        peer_address: format!("host-{seed}:7500"),
        ..NodeRecord::default()
    }
}

fn founding(cluster: &str, nodes: u8) -> Plan {
    let nodes = (1..=nodes).map(record).collect();
    plan(cluster.to_owned(), nodes, 2, 3, bytes::Bytes::new()).unwrap()
}

/// The meta shard of a cluster of nodes 1, 2 and so on, with two shards and up to three copies of each.
struct Meta(MemoryStore);

impl Meta {
    fn of(nodes: u8) -> Self {
        let meta = Self(MemoryStore::new());
        let plan = Some(founding("one", nodes));
        meta.apply(Kind::Bootstrap(Bootstrap { plan }));
        meta
    }

    /// Applies one command. Returns its outcome, and the cluster if it changed.
    fn apply(&self, command: Kind) -> (outcome::Outcome, Option<ClusterState>) {
        let command = Some(command);
        let batch = Batch {
            commands: vec![Command { command }],
            ..Batch::default()
        };
        let mut txn = Txn::new(&self.0, HOME);
        let mut applied = MetaShard.apply(&mut txn, &batch).unwrap();
        self.0.write(Writes(txn.into_ops())).unwrap();
        let outcome = applied.outcomes.remove(0).outcome.unwrap();
        (outcome, applied.effects.cluster)
    }

    /// Applies a command that changes the cluster.
    fn change(&self, command: Kind) -> ClusterState {
        let (outcome, cluster) = self.apply(command);
        cluster.unwrap_or_else(|| panic!("{outcome:?}"))
    }

    /// Applies a command that changes nothing. Returns the code if it is rejected.
    fn keep(&self, command: Kind) -> Option<Code> {
        let (outcome, cluster) = self.apply(command);
        assert_eq!(cluster, None);
        match outcome {
            outcome::Outcome::Rejected(error) => Some(error.code()),
            _ => None,
        }
    }

    fn state(&self) -> ClusterState {
        Txn::new(&self.0, HOME)
            .row(&Key::Cluster(HOME))
            .unwrap()
            .unwrap()
    }
}

fn join(seed: u8) -> Kind {
    let node = Some(record(seed));
    Kind::JoinNode(JoinNode { node })
}

fn set(seed: u8, state: NodeState) -> Kind {
    Kind::SetNodeState(SetNodeState {
        node: id(seed),
        state: state.into(),
        accepts_loss: false,
    })
}

fn retire(seed: u8) -> Kind {
    Kind::RetireNode(RetireNode { node: id(seed) })
}

/// A move of shard 0.
fn start(from: u64, to_node: u8) -> Kind {
    Kind::StartMove(StartMove {
        shard: 0,
        from,
        node: id(to_node),
        reason: "test".to_owned(),
        store: 100,
    })
}

fn cancel(to: u64) -> Kind {
    Kind::CancelMove(CancelMove { shard: 0, to })
}

fn finish(from: u64, to: u64, withdrawn: bool) -> Kind {
    Kind::FinishMove(FinishMove {
        shard: 0,
        from,
        to,
        cancelled: withdrawn,
        was_cancelled: withdrawn,
    })
}

/// The replica of shard 0 on a node.
fn on(cluster: &ClusterState, seed: u8) -> Option<u64> {
    let mut replicas = cluster.placement[0].replicas.iter();
    replicas
        .find(|known| known.node == id(seed))
        .map(|known| known.replica)
}

#[test]
fn the_first_plan_stands() {
    let meta = Meta(MemoryStore::new());
    let found = |cluster| {
        Kind::Bootstrap(Bootstrap {
            plan: Some(founding(cluster, 3)),
        })
    };
    let expected = ClusterState {
        epoch: 1,
        ..placement::founded(&founding("one", 3))
    };
    assert_eq!(meta.change(found("one")), expected);
    assert_eq!(meta.keep(found("one")), None);
    assert_eq!(meta.keep(found("two")), Some(Code::AlreadyExists));
}

#[test]
fn a_node_joins_once_under_its_own_name_and_address() {
    let meta = Meta::of(3);
    let cluster = meta.change(join(4));
    assert_eq!((cluster.epoch, cluster.nodes.len()), (2, 4));
    assert_eq!(cluster.nodes[3].record, Some(record(4)));
    assert_eq!(cluster.nodes[3].state(), NodeState::Serving);
    assert_eq!(meta.keep(join(4)), None);
    let same_name = NodeRecord {
        name: "node-2".to_owned(),
        ..record(5)
    };
    let same_address = NodeRecord {
        peer_address: "host-2:7500".to_owned(),
        ..record(5)
    };
    let ask = |node: &NodeRecord| {
        Kind::JoinNode(JoinNode {
            node: Some(node.clone()),
        })
    };
    assert_eq!(meta.keep(ask(&same_name)), Some(Code::AlreadyExists));
    assert_eq!(meta.keep(ask(&same_address)), Some(Code::AlreadyExists));
    assert_eq!(
        meta.keep(ask(&NodeRecord::default())),
        Some(Code::Invalid),
        "it has no id"
    );
    // A new node at the address of a lost one.
    meta.change(set(2, NodeState::Lost));
    assert_eq!(meta.change(ask(&same_address)).nodes.len(), 5);
}

#[test]
fn a_node_changes_its_record() {
    let meta = Meta::of(3);
    let readdressed = NodeRecord {
        peer_address: "10.0.0.1:7500".to_owned(),
        ..record(2)
    };
    let update = |node: &NodeRecord| {
        Kind::UpdateNode(UpdateNode {
            node: Some(node.clone()),
        })
    };
    let cluster = meta.change(update(&readdressed));
    assert_eq!(cluster.epoch, 2);
    let mut records = cluster.nodes.iter().filter_map(|node| node.record.as_ref());
    assert!(records.any(|record| *record == readdressed));
    assert_eq!(meta.keep(update(&readdressed)), None);
}

/// Replicas had moved since the copy was written from which the meta shard was recovered, and a node had joined. Nodes deleted the
/// replicas that this state did not know.
#[test]
fn leaders_tell_a_recovered_meta_shard_where_replicas_are() {
    let meta = Meta::of(3);
    let old = meta.state().placement[0].replicas.clone();
    let mut txn = Txn::new(&meta.0, HOME);
    assert_eq!(
        MetaShard
            .renumber(&mut txn, crate::shard::Leap::recovery(0), None)
            .unwrap(),
        None
    );
    meta.0.write(Writes(txn.into_ops())).unwrap();
    assert!(meta.state().epoch > AHEAD && meta.state().next_replica > AHEAD);
    let moved = ReplicaPlacement {
        replica: 99,
        node: id(4),
    };
    let needs = |replica| {
        let placement = &meta.state().placement[0];
        placement.is_outdated || placement.replicas.iter().any(|it| it.replica == replica)
    };
    assert!(needs(99) && needs(old[0].replica));

    let now = vec![old[1].clone(), old[2].clone(), moved];
    let tell = || {
        Kind::RecoverShard(RecoverShard {
            shard: 0,
            replicas: now.clone(),
        })
    };
    assert_eq!(meta.keep(tell()), Some(Code::Unavailable), "node 4");
    let node = Some(record(4));
    meta.change(Kind::UpdateNode(UpdateNode { node }));
    let told = meta.change(tell());
    assert_eq!(
        (&told.placement[0].replicas, told.recoveries.len()),
        (&now, 0)
    );
    assert!(needs(99) && !needs(old[0].replica));
    assert_eq!(meta.keep(tell()), None);
}

#[test]
fn a_node_is_retired_for_ever_once_it_holds_nothing() {
    let meta = Meta::of(3);
    meta.change(join(4));
    assert_eq!(meta.keep(set(9, NodeState::Leaving)), Some(Code::NotFound));
    assert_eq!(
        meta.keep(set(1, NodeState::Unspecified)),
        Some(Code::Invalid)
    );
    meta.change(set(1, NodeState::Leaving));
    assert_eq!(meta.keep(set(1, NodeState::Leaving)), None);
    assert_eq!(meta.keep(retire(1)), Some(Code::Unavailable), "replicas");
    assert_eq!(meta.keep(retire(4)), Some(Code::Forbidden), "it serves");
    let from = on(&meta.state(), 1).unwrap();
    meta.change(start(from, 4));
    meta.change(set(4, NodeState::Leaving));
    assert_eq!(meta.keep(retire(4)), Some(Code::Unavailable), "a move");
    let to = meta.state().moves[0].to;
    meta.change(cancel(to));
    meta.change(finish(from, to, true));
    let cluster = meta.change(retire(4));
    assert_eq!((cluster.nodes.len(), cluster.retired), (3, vec![id(4)]));
    assert_eq!(meta.keep(retire(4)), None);
    assert_eq!(meta.keep(join(4)), Some(Code::Forbidden));
    assert_eq!(meta.keep(retire(9)), Some(Code::NotFound));
}

/// `drain` once took "lost" back, `resume` then let the node serve, and its old disk was admitted.
#[test]
fn a_lost_node_stays_lost() {
    let meta = Meta::of(3);
    meta.change(set(2, NodeState::Lost));
    for state in [NodeState::Serving, NodeState::Drained, NodeState::Leaving] {
        assert_eq!(meta.keep(set(2, state)), Some(Code::Forbidden));
    }
    assert_eq!(meta.keep(set(2, NodeState::Lost)), None);
    assert_eq!(meta.keep(join(2)), Some(Code::Forbidden));
    let from = on(&meta.state(), 2).unwrap();
    assert_eq!(meta.keep(start(from, 2)), Some(Code::Forbidden));
}

/// Two intact disks were once given up in the same minute, and their shards had no majority any more.
#[test]
fn a_disk_that_a_majority_needs_is_lost_only_if_that_is_accepted() {
    let meta = Meta::of(3);
    meta.change(set(1, NodeState::Lost));
    assert_eq!(meta.keep(set(2, NodeState::Lost)), Some(Code::Forbidden));
    let accepts = SetNodeState {
        node: id(2),
        state: NodeState::Lost.into(),
        accepts_loss: true,
    };
    meta.change(Kind::SetNodeState(accepts));
}

/// Of two copies only the first votes, so the second one may be lost.
#[test]
fn a_copy_without_a_vote_may_be_lost() {
    let meta = Meta::of(1);
    meta.change(join(2));
    let to = meta.change(start(0, 2)).moves[0].to;
    meta.change(finish(0, to, false));
    assert_eq!(meta.keep(set(1, NodeState::Lost)), Some(Code::Forbidden));
    meta.change(set(2, NodeState::Lost));
}

/// During a move the voters may be the old or the new ones. A replica that is replaced on its own node is damaged.
#[test]
fn replicas_that_move_do_not_count_for_a_majority() {
    for (to_node, rejected) in [(2, Some(Code::Forbidden)), (4, None)] {
        let meta = Meta::of(3);
        meta.change(join(4));
        let from = on(&meta.state(), 2).unwrap();
        let to = meta.change(start(from, to_node)).moves[0].to;
        let (outcome, _) = meta.apply(set(3, NodeState::Lost));
        let outcome = match outcome {
            outcome::Outcome::Rejected(error) => Some(error.code()),
            _ => None,
        };
        assert_eq!(outcome, rejected, "to node {to_node}");
        if rejected.is_none() {
            assert_eq!(meta.keep(set(4, NodeState::Lost)), Some(Code::Forbidden));
        }
        meta.change(finish(from, to, false));
    }
}

#[test]
fn a_replica_moves_to_another_node() {
    let meta = Meta::of(3);
    meta.change(join(4));
    let before = meta.state();
    let (from, new) = (on(&before, 2).unwrap(), before.next_replica);
    let cluster = meta.change(start(from, 4));
    assert_eq!((cluster.moves[0].from, cluster.moves[0].to), (from, new));
    assert_eq!(cluster.placement, before.placement);
    assert_eq!(meta.keep(start(from, 4)), None, "the same move");
    let other = on(&before, 3).unwrap();
    assert_eq!(
        meta.keep(start(other, 3)),
        Some(Code::Unavailable),
        "one move at a time"
    );
    assert_eq!(meta.keep(finish(from, new + 1, false)), None);
    let cluster = meta.change(finish(from, new, false));
    assert_eq!((on(&cluster, 2), on(&cluster, 4)), (None, Some(new)));
    assert!(cluster.moves.is_empty());
    assert_eq!(meta.keep(finish(from, new, false)), None);
    assert_eq!(meta.keep(start(from, 2)), Some(Code::NotFound));
}

#[test]
fn impossible_moves_are_rejected() {
    let meta = Meta::of(3);
    let from = on(&meta.state(), 2).unwrap();
    assert_eq!(meta.keep(start(from, 9)), Some(Code::NotFound));
    assert_eq!(meta.keep(start(from, 3)), Some(Code::AlreadyExists));
    meta.change(join(4));
    assert_eq!(
        meta.keep(start(0, 4)),
        Some(Code::AlreadyExists),
        "a fourth copy"
    );
    meta.change(set(4, NodeState::Drained));
    assert_eq!(meta.keep(start(from, 4)), Some(Code::Forbidden));
    // A damaged replica on a node that gets nothing new is still replaced there.
    meta.change(set(2, NodeState::Drained));
    meta.change(start(from, 2));
}

#[test]
fn copies_are_added_one_by_one() {
    let meta = Meta::of(1);
    for (node, copies) in [(2, 2), (3, 3)] {
        meta.change(join(node));
        let to = meta.change(start(0, node)).moves[0].to;
        let cluster = meta.change(finish(0, to, false));
        assert_eq!(cluster.placement[0].replicas.len(), copies);
        assert_eq!(on(&cluster, node), Some(to));
    }
}

/// A copy without a vote dies while a third one is on its way. The third takes its place, because the three would wait for it.
#[test]
fn a_copy_without_a_vote_gives_way_to_one_on_its_way() {
    let meta = Meta::of(1);
    for node in [2, 3] {
        meta.change(join(node));
    }
    let second = meta.change(start(0, 2)).moves[0].to;
    meta.change(finish(0, second, false));
    let third = meta.change(start(0, 3)).moves[0].to;
    let first = on(&meta.state(), 1).unwrap();
    assert_eq!(
        meta.keep(start(first, 3)),
        Some(Code::Unavailable),
        "a voter"
    );
    let cluster = meta.change(start(second, 3));
    assert_eq!(
        (cluster.moves[0].from, cluster.moves[0].to),
        (second, third)
    );
    assert_eq!(meta.keep(start(second, 3)), None, "the same order");
    assert_eq!(meta.keep(finish(0, third, false)), None, "an old report");
    let cluster = meta.change(finish(second, third, false));
    assert_eq!((on(&cluster, 2), on(&cluster, 3)), (None, Some(third)));
}

/// A replica is replaced on its own node. The new one fails before it is in place, so the move continues with a third.
#[test]
fn a_replacement_that_fails_is_replaced_too() {
    let meta = Meta::of(3);
    let before = meta.state();
    let (old, second) = (on(&before, 2).unwrap(), before.next_replica);
    meta.change(start(old, 2));
    let cluster = meta.change(start(second, 2));
    let third = second + 1;
    assert_eq!((cluster.moves[0].from, cluster.moves[0].to), (old, third));
    // A leader that does not know about the third replica yet reports the second one.
    assert_eq!(meta.keep(finish(old, second, false)), None);
    let cluster = meta.change(finish(old, third, false));
    assert_eq!(on(&cluster, 2), Some(third));
}

#[test]
fn a_withdrawn_move_remains_until_the_leader_reports() {
    let meta = Meta::of(3);
    meta.change(join(4));
    let from = on(&meta.state(), 2).unwrap();
    let to = meta.change(start(from, 4)).moves[0].to;
    assert_eq!(meta.keep(cancel(to + 1)), None, "another move");
    assert!(meta.change(cancel(to)).moves[0].cancelled);
    assert_eq!(meta.keep(cancel(to)), None);
    assert_eq!(meta.keep(start(from, 4)), Some(Code::Unavailable));
    let cluster = meta.change(finish(from, to, true));
    assert_eq!((on(&cluster, 2), on(&cluster, 4)), (Some(from), None));
    assert!(meta.change(start(from, 4)).moves[0].to > to);
}

#[test]
fn the_preferred_leader_stands_first() {
    let meta = Meta::of(3);
    let before = meta.state().placement[0].replicas.clone();
    let prefer = |replica| Kind::PreferLeader(PreferLeader { shard: 0, replica });
    let cluster = meta.change(prefer(before[2].replica));
    let expected = [&before[2], &before[0], &before[1]];
    assert!(cluster.placement[0].replicas.iter().eq(expected));
    assert_eq!(meta.keep(prefer(before[2].replica)), None);
    assert_eq!(meta.keep(prefer(99)), Some(Code::NotFound));
    let meta = Meta::of(2);
    let second = meta.state().placement[0].replicas[1].replica;
    assert_eq!(meta.keep(prefer(second)), Some(Code::NotFound), "no vote");
}

/// Any command about up to six nodes and the first replica ids.
fn any_command() -> impl Strategy<Value = Kind> {
    let (node, replica) = (1_u8..7, 0_u64..14);
    let state = prop_oneof![
        3 => Just(NodeState::Serving),
        1 => Just(NodeState::Drained),
        1 => Just(NodeState::Leaving),
        1 => Just(NodeState::Lost),
    ];
    prop_oneof![
        2 => node.clone().prop_map(join),
        1 => (node.clone(), state).prop_map(|(node, state)| set(node, state)),
        1 => node.clone().prop_map(retire),
        6 => (replica.clone(), node).prop_map(|(from, node)| start(from, node)),
        1 => replica.clone().prop_map(cancel),
        1 => replica.prop_map(|replica| Kind::PreferLeader(PreferLeader { shard: 0, replica })),
    ]
}

proptest! {
    /// No id of a replica or node is used twice, no node gets two replicas of a shard, a lost node stays lost, and each shard
    /// keeps a majority of voters that are not lost, whatever is asked. Method: commands in any order. Between them, the leader sometimes reports the end of the move that is under way.
    #[test]
    fn any_commands_keep_ids_unique_and_majorities_whole(
        nodes in 1_u8..4,
        commands in prop::collection::vec((any_command(), any::<bool>()), 1..60),
    ) {
        let meta = Meta::of(nodes);
        let mut before = meta.state();
        for (command, ends) in commands {
            let (outcome, _) = meta.apply(command);
            if let outcome::Outcome::Move(ordered) = outcome {
                let is_known = before.moves.iter().any(|known| known.to == ordered.to);
                prop_assert!(is_known || ordered.to >= before.next_replica);
            }
            if let Some(known) = meta.state().moves.first().filter(|_| ends) {
                meta.apply(finish(known.from, known.to, known.cancelled));
            }
            let now = meta.state();
            prop_assert!(now.epoch >= before.epoch && now.next_replica >= before.next_replica);
            prop_assert!(now.moves.len() <= 1, "all moves are of one shard");
            let is_lost = |id: &String| queries::is_lost(&now, id);
            for node in before.nodes.iter().filter_map(|member| member.record.as_ref()) {
                let was_lost = queries::is_lost(&before, &node.id);
                prop_assert!(!was_lost || is_lost(&node.id) || now.retired.contains(&node.id));
            }
            for shard in &now.placement {
                prop_assert!(placement::keeps_majority(&shard.replicas, |known| is_lost(&known.node)));
                let nodes: BTreeSet<_> = shard.replicas.iter().map(|known| &known.node).collect();
                prop_assert_eq!(nodes.len(), shard.replicas.len());
                prop_assert!((1..=3).contains(&nodes.len()));
                prop_assert!(shard.replicas.iter().all(|known| known.replica < now.next_replica));
                for node in nodes {
                    prop_assert!(!now.retired.contains(node));
                }
            }
            before = now;
        }
    }
}

/// Regression: a leader finished a move and was replaced. The move was withdrawn, and the next leader removed the new replica.
/// Then the first report arrived, and the placement had a replica that was no member. Found by the search in `node::moves`.
#[test]
fn a_report_from_before_the_withdrawal_changes_nothing() {
    let meta = Meta::of(1);
    meta.change(join(2));
    let to = meta.change(start(0, 2)).moves[0].to;
    meta.change(cancel(to));
    assert_eq!(meta.keep(finish(0, to, false)), None);
    assert_eq!(meta.change(finish(0, to, true)).moves, []);
}

/// A shard that has lost its majority keeps one replica. Its move ends, the recovery is recorded, and repeating it changes
/// nothing.
#[test]
fn a_recovered_shard_has_one_replica() {
    let meta = Meta::of(3);
    meta.change(join(4));
    let replicas = meta.state().placement[0].replicas.clone();
    meta.change(start(replicas[0].replica, 4));
    let recover = |replica| {
        let node = replicas[1].node.clone();
        Kind::RecoverShard(RecoverShard {
            shard: 0,
            replicas: vec![ReplicaPlacement { replica, node }],
        })
    };
    assert_eq!(meta.keep(recover(999)), Some(Code::NotFound));
    let successor = ReplicaPlacement {
        replica: ReplicaId(replicas[1].replica).successor().0,
        ..replicas[1].clone()
    };
    let recovered = meta.change(recover(successor.replica));
    assert_eq!(
        recovered.placement[0].replicas,
        std::slice::from_ref(&successor)
    );
    assert_eq!(recovered.moves, []);
    assert_eq!(recovered.recoveries.len(), 1);
    assert_eq!(meta.keep(recover(successor.replica)), None);
    let copy = meta.change(start(0, 4));
    assert_eq!(copy.moves.len(), 1);
}

#[test]
fn moves_are_paused_and_resumed() {
    let meta = Meta::of(3);
    let pause = |paused| Kind::PauseMoves(PauseMoves { paused });
    assert!(meta.change(pause(true)).moves_paused);
    assert_eq!(meta.keep(pause(true)), None);
    assert!(!meta.change(pause(false)).moves_paused);
}

/// Regression: a node that joined before the plan was recorded took its place, and the cluster had no shards.
#[test]
fn nothing_comes_before_the_plan() {
    let meta = Meta(MemoryStore::new());
    let node = Some(record(4));
    assert_eq!(
        meta.keep(Kind::JoinNode(JoinNode { node })),
        Some(Code::Unavailable)
    );
    let plan = Some(founding("one", 3));
    assert_eq!(meta.change(Kind::Bootstrap(Bootstrap { plan })).shards, 2);
}

#[test]
fn a_recovery_from_an_old_copy_revives_no_ended_token() {
    let token = AdminToken::from_random([7; 32]);
    let meta = Meta::of(3);
    let mut txn = Txn::new(&meta.0, HOME);
    let heard = Recovering {
        admin_token: Some(token.clone()),
        active_level: 2,
    };
    heard
        .renumber(&mut txn, crate::shard::Leap::recovery(0), None)
        .unwrap();
    let cluster: ClusterState = txn.row(&Key::Cluster(HOME)).unwrap().unwrap();
    assert_eq!((cluster.epoch, cluster.active_level), (1 + AHEAD, 2));
    assert_eq!(cluster.admin_token_hash, token.hash().as_bytes()[..]);
}
