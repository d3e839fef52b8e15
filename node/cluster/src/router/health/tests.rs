//! Compares the assessment with a model of a cluster, for generated faults and every observer.

use proptest::prelude::*;
use roost_proto::peer::{Fitness, Link, LinkState, ReplicaStatus};

use super::*;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    Down,
    NotReady,
    DiskFull,
    /// The node works until it exits, which it soon does.
    StoreDeleted,
    ClockSkew,
}

/// The true state of a cluster.
struct Model {
    placement: Placement,
    faults: BTreeMap<NodeId, Fault>,
    cut_links: Vec<[NodeId; 2]>,
    /// Whether the cut links are only lossy, and happen to pass every packet of the assessment.
    is_lucky: bool,
}

impl Model {
    fn new(faults: &[Fault], cut_links: &[(usize, usize)]) -> Self {
        let placement = crate::testing::placement(faults.len() as u8, 4);
        let nodes = Vec::from_iter(placement.nodes().keys().copied());
        let node = |index: usize| nodes[index % nodes.len()];
        let cut_links = cut_links.iter().map(|(a, b)| [node(*a), node(*b)]);
        Self {
            faults: nodes.iter().copied().zip(faults.iter().copied()).collect(),
            cut_links: cut_links.filter(|[a, b]| a != b).collect(),
            placement,
            is_lucky: false,
        }
    }

    fn reaches(&self, a: NodeId, b: NodeId) -> bool {
        let is_cut = self.cut_links.contains(&[a, b]) || self.cut_links.contains(&[b, a]);
        !is_cut && self.faults[&a] != Fault::Down && self.faults[&b] != Fault::Down
    }

    fn seems_to_reach(&self, a: NodeId, b: NodeId) -> bool {
        self.reaches(a, b)
            || self.is_lucky && ![a, b].map(|it| self.faults[&it]).contains(&Fault::Down)
    }

    /// Returns a node that reaches a majority, preferring one with disk space.
    fn leader(&self, shard: ShardId) -> Option<NodeId> {
        let hosts = || self.placement.hosts(shard);
        let candidates = hosts().filter(|a| hosts().filter(|b| self.reaches(*a, *b)).count() >= 2);
        candidates.min_by_key(|node| self.faults[node] == Fault::DiskFull)
    }

    fn accepts_messages(&self, shard: ShardId) -> bool {
        let is_full = |node: &NodeId| self.faults[node] == Fault::DiskFull;
        self.leader(shard).is_some_and(|leader| !is_full(&leader))
            && self.placement.hosts(shard).filter(is_full).count() < 2
    }

    fn status(&self, node: NodeId) -> StatusResponse {
        let replicas = self.placement.all_shards().filter_map(|shard| {
            let (id, _) = (self.placement.replicas(shard).iter()).find(|it| it.1 == node)?;
            let leader = (self.leader(shard)).filter(|leader| self.seems_to_reach(node, *leader));
            Some(ReplicaStatus {
                shard: shard.0,
                replica: id.0,
                is_leader: leader == Some(node),
                has_contact: leader.is_some(),
                leader: leader.map(|it| it.to_string()).unwrap_or_default(),
                files: Some(FileReport::default()),
                ..ReplicaStatus::default()
            })
        });
        let links = self.faults.keys().map(|peer| Link {
            node: peer.to_string(),
            state: match self.reaches(node, *peer) {
                true => LinkState::Up.into(),
                false if self.seems_to_reach(node, *peer) => LinkState::Recovering.into(),
                false => LinkState::Down.into(),
            },
        });
        let code = match self.faults[&node] {
            Fault::DiskFull => Some(Code::DiskFull),
            Fault::StoreDeleted => Some(Code::StoreDeleted),
            Fault::ClockSkew => Some(Code::ClockSkew),
            Fault::None | Fault::Down | Fault::NotReady => None,
        };
        StatusResponse {
            not_ready_reason: (self.faults[&node] == Fault::NotReady).then(String::new),
            replicas: replicas.collect(),
            links: links.collect(),
            problems: Vec::from_iter(code.map(|code| code.problem(String::new()))),
            fitness: code.map_or(Fitness::Sound, Code::fitness).into(),
            ..StatusResponse::default()
        }
    }

    fn assess(&self, observer: NodeId) -> Assessment {
        let status = |node| {
            self.seems_to_reach(observer, node)
                .then(|| self.status(node))
        };
        let statuses = self.faults.keys().map(|node| (*node, status(*node)));
        Assessment::new(&self.placement, &statuses.collect(), observer, None)
    }

    /// Returns the state after the selected nodes have stopped.
    fn without(&self, stops: impl Fn(NodeId, Fault) -> bool) -> Self {
        let faults = self.faults.iter();
        let faults = faults.map(|(id, it)| if stops(*id, *it) { Fault::Down } else { *it });
        Self {
            cut_links: self.cut_links.clone(),
            ..Self::new(&Vec::from_iter(faults), &[])
        }
    }
}

fn fault() -> impl Strategy<Value = Fault> {
    prop_oneof![
        8 => Just(Fault::None),
        1 => Just(Fault::Down),
        1 => Just(Fault::NotReady),
        1 => Just(Fault::DiskFull),
        2 => Just(Fault::StoreDeleted),
        2 => Just(Fault::ClockSkew),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(500))]

    #[test]
    fn no_observer_is_more_optimistic_than_the_truth(
        faults in prop::collection::vec(fault(), 3..=5),
        cut_links in prop::collection::vec((0..5_usize, 0..5_usize), 0..3),
        is_lucky: bool,
    ) {
        let model = Model { is_lucky, ..Model::new(&faults, &cut_links) };
        let is_available = model.placement.user_shards().all(|it| model.accepts_messages(it));
        let has_fault = faults.iter().any(|it| *it != Fault::None) || !model.cut_links.is_empty();
        let is_running = |node: &&NodeId| model.faults[*node] != Fault::Down;
        for observer in model.faults.keys().filter(is_running) {
            let assessment = model.assess(*observer);
            let verdict = assessment.verdict();
            prop_assert_eq!(verdict == Verdict::Healthy, !has_fault);
            // An observer that misses a report may err in either direction, but is not healthy.
            let mut running = model.faults.keys().filter(is_running);
            if !is_lucky && running.all(|it| model.reaches(*observer, *it)) {
                prop_assert_eq!(verdict == Verdict::Unavailable, !is_available);
            }
            for node in model.faults.keys().filter(|it| !assessment.stop_blockers.contains_key(it)) {
                let later = model.without(|_, fault| fault == Fault::StoreDeleted);
                for before in [&model, &later] {
                    let after = before.without(|id, _| id == *node);
                    for shard in model.placement.all_shards().filter(|it| before.accepts_messages(*it)) {
                        prop_assert!(after.accepts_messages(shard));
                    }
                }
                let after = model.without(|id, _| id == *node);
                for shard in model.placement.all_shards() {
                    prop_assert!(after.leader(shard).is_some() || model.leader(shard).is_none());
                }
            }
        }
    }
}

#[test]
fn restarts_that_repair_a_cluster_are_approved() {
    use Fault::{ClockSkew, DiskFull, Down, None, NotReady, StoreDeleted};
    for (faults, cut_links, may_stop) in [
        ([None; 3], &[][..], [true; 3]),
        ([None, None, Down], &[], [false, false, true]),
        ([None, None, NotReady], &[], [false, false, true]),
        ([None, None, StoreDeleted], &[], [false, false, true]),
        ([None, StoreDeleted, StoreDeleted], &[], [false, true, true]),
        ([None, StoreDeleted, ClockSkew], &[], [false, true, false]),
        ([Down, None, StoreDeleted], &[], [true, false, false]),
        ([None, DiskFull, DiskFull], &[], [false, true, true]),
        ([DiskFull; 3], &[], [true; 3]),
        ([None; 3], &[(0, 2)], [false; 3]),
    ] {
        let model = Model::new(&faults, cut_links);
        let nodes = Vec::from_iter(model.faults.keys().copied());
        let blockers = model.assess(nodes[1]).stop_blockers;
        let approved = nodes.iter().map(|node| !blockers.contains_key(node));
        assert_eq!(
            Vec::from_iter(approved),
            may_stop,
            "{faults:?} {cut_links:?}"
        );
    }
}

/// The cause must come first, and be reported once.
#[test]
fn problems_name_the_cause() {
    use Fault::{Down, None};
    for (faults, cut_links, expected) in [
        ([None, None, Down], &[][..], "node_unreachable"),
        ([None; 3], &[(0, 2)], "link_broken"),
        ([None; 3], &[(0, 2), (1, 2)], "node_unreachable"),
        (
            [None, Down, Down],
            &[],
            "shard_without_leader node_unreachable node_unreachable metadata_unavailable",
        ),
    ] {
        let model = Model::new(&faults, cut_links);
        let observer = model.faults.keys().next().expect("there are nodes");
        let problems = model.assess(*observer).problems.into_iter();
        let codes = problems
            .map(|it| it.code)
            .filter(|it| it != "replica_behind");
        assert_eq!(
            Vec::from_iter(codes).join(" "),
            expected,
            "{faults:?} {cut_links:?}"
        );
    }
}
