//! The planner with 1,000 nodes.

#![expect(
    clippy::disallowed_methods,
    reason = "the tests print how long planning takes"
)]

use std::time::{Duration, Instant};

use super::*;

const ZONES: u32 = 10;

/// Carries out all moves and changes of leaders, with few moves at a time, and prints how many.
fn settle_slowly(world: &mut World, what: &str) -> usize {
    let (mut moves, mut calls, mut longest) = (0, 0, Duration::ZERO);
    loop {
        let start = Instant::now();
        let started = next_moves(&world.situation());
        longest = longest.max(start.elapsed());
        if started.is_empty() {
            break;
        }
        calls += 1;
        moves += started.len();
        let started: BTreeMap<_, _> = started.iter().map(|(m, _)| (m.shard, *m)).collect();
        for shard in &mut world.shards {
            if let Some(planned) = started.get(&shard.shard) {
                world.last_replica += 1;
                shard.finish(planned, ReplicaId(world.last_replica));
            }
        }
    }
    let (mut leaders, mut leader_calls) = (0, 0);
    loop {
        let changes: BTreeMap<_, _> = next_leaders(&world.situation()).into_iter().collect();
        if changes.is_empty() {
            break;
        }
        leaders += changes.len();
        leader_calls += 1;
        for shard in &mut world.shards {
            if let Some(replica) = changes.get(&shard.shard) {
                shard.prefer(*replica);
            }
        }
    }
    let (loads, leads) = (spread(world, |_| true), spread(world, |copy| copy == 0));
    println!(
        "{what}: {moves} moves in {calls} steps, the longest call {longest:?}; {leaders} leaders in {leader_calls} steps; \
         replicas a node {loads:?}, leaders a node {leads:?}"
    );
    assert!(loads.1 - loads.0 <= 2 && leads.1 - leads.0 <= 1);
    for shard in &world.shards {
        let zones: BTreeSet<&str> = shard
            .copies
            .iter()
            .map(|c| world.nodes[index(c.1)].zone.as_str())
            .collect();
        assert_eq!(zones.len(), 3, "{shard:?}");
    }
    moves
}

fn index(node: NodeId) -> usize {
    let [.., a, b, c, d] = *node.as_bytes();
    u32::from_be_bytes([a, b, c, d]) as usize - 1
}

/// The fewest and the most copies on a serving node.
fn spread(world: &World, counts: impl Fn(usize) -> bool) -> (usize, usize) {
    let mut loads = vec![0; world.nodes.len()];
    for (at, copy) in world
        .shards
        .iter()
        .flat_map(|shard| shard.copies.iter().enumerate())
    {
        loads[index(copy.1)] += usize::from(counts(at));
    }
    let nodes = world.nodes.iter().zip(loads);
    let loads = nodes
        .filter(|(node, _)| node.standing == Standing::Serving)
        .map(|(_, load)| load);
    (loads.clone().min().unwrap(), loads.max().unwrap())
}

fn held(world: &World, gone: impl Fn(&Node) -> bool) -> usize {
    let copies = world.shards.iter().flat_map(|shard| &shard.copies);
    copies
        .filter(|copy| gone(&world.nodes[index(copy.1)]))
        .count()
}

/// Loses or removes nodes, and checks that hardly more moves than what they held.
fn without(world: &mut World, what: &str, state: Standing, gone: impl Fn(&Node) -> bool) {
    let least = held(world, &gone);
    for node in world.nodes.iter_mut().filter(|node| gone(node)) {
        node.standing = state;
    }
    let moves = settle_slowly(world, what);
    println!("  at least {least} moves were necessary");
    assert!(
        moves * 100 <= least * 105,
        "{moves} moves instead of {least}"
    );
}

/// Goal: 1,000 nodes stay even and safe through every change, and hardly anything moves in vain.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long without optimisation")]
fn a_thousand_nodes_change() {
    let zone = |number: u32| format!("zone-{}", number % ZONES);
    let nodes = (1..=1_000)
        .map(|number| node(number, &zone(number)))
        .collect();
    let start = Instant::now();
    let mut world = World::found(nodes, 16_384, 3);
    println!("founded in {:?}", start.elapsed());
    settle_slowly(&mut world, "1,000 nodes in 10 zones");
    without(&mut world, "a node is lost", Standing::Lost, |node| {
        node.id == id(500)
    });
    without(&mut world, "a zone is lost", Standing::Lost, |node| {
        node.zone == "zone-3" && node.standing == Standing::Serving
    });
    for number in 1_001..=1_050 {
        world.nodes.push(node(number, &zone(number)));
    }
    settle_slowly(&mut world, "50 nodes join");
    without(&mut world, "50 nodes leave", Standing::Leaving, |node| {
        index(node.id) < 55 && node.standing == Standing::Serving
    });
}
