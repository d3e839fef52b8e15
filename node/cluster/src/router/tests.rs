#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};

use roost_proto::peer::response::Response as PeerResponse;
use roost_proto::storage::{Done, outcome};

use super::*;
use crate::testing::{MockPeers, SHARD, add, failure_response, node, outcome_response, router};

const TIMEOUT: Duration = Duration::from_secs(5);

fn done() -> Option<Response> {
    outcome_response(outcome::Outcome::Done(Done { more: false }))
}

fn not_leader(leader: Option<NodeId>) -> Option<Response> {
    failure_response(replica::Error::NotLeader { leader })
}

async fn propose(router: &Router) -> Result<Outcome, Error> {
    router.propose(SHARD, add("bob"), TIMEOUT).await
}

#[tokio::test(start_paused = true)]
async fn follows_hint_immediately_and_caches_it() {
    let peers = Arc::new(MockPeers::new(|target, _| {
        if target == node(3) {
            done()
        } else {
            not_leader(Some(node(3)))
        }
    }));
    let router = router(&peers);
    router.leaders.hints.lock().insert(SHARD, node(1));
    let started = Instant::now();
    propose(&router).await.unwrap();
    assert_eq!(peers.called_nodes(), [node(1), node(3)]);
    assert!(started.elapsed() < BACKOFF_MIN, "{:?}", started.elapsed());
    propose(&router).await.unwrap();
    assert_eq!(peers.called_nodes()[2..], [node(3)]);
}

/// Two nodes that each report the other as the leader do not cause a busy loop.
#[tokio::test(start_paused = true)]
async fn backs_off_on_circular_hints() {
    let peers = Arc::new(MockPeers::new(|target, _| {
        not_leader(Some(node(if target == node(1) { 2 } else { 1 })))
    }));
    let started = Instant::now();
    let error = propose(&router(&peers)).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(started.elapsed() >= TIMEOUT);
    let calls = peers.called_nodes().len() as u32;
    assert!(
        calls <= 2 * (TIMEOUT.as_millis() / BACKOFF_MAX.as_millis()) as u32 + 12,
        "{calls}"
    );
}

#[tokio::test(start_paused = true)]
async fn tries_all_replicas_until_deadline() {
    let peers = Arc::new(MockPeers::new(|_, _| None));
    let started = Instant::now();
    let error = propose(&router(&peers)).await.unwrap_err();
    assert!(
        matches!(error, Error::Unavailable { shard } if shard == SHARD),
        "{error}"
    );
    let elapsed = started.elapsed();
    assert!(
        elapsed >= TIMEOUT && elapsed < TIMEOUT + BACKOFF_MAX,
        "{elapsed:?}"
    );
    for number in 1..=3 {
        assert!(
            peers.called_nodes().contains(&node(number)),
            "node {number} was never tried"
        );
    }
}

/// A replica may still report an old leader, which the router would otherwise retry forever. In
/// this test, the first choice of the placement or the leader cache is an unresponsive node.
#[tokio::test(start_paused = true)]
async fn failed_leader_is_not_retried_immediately() {
    let cluster_router = router(&Arc::new(MockPeers::new(|_, _| None)));
    for attempts in 0..6 {
        for unresponsive_node in 1..=3 {
            cluster_router
                .leaders
                .hints
                .lock()
                .insert(SHARD, node(unresponsive_node));
            let next = cluster_router
                .leaders
                .next_candidate(SHARD, attempts, |next| *next != node(unresponsive_node))
                .unwrap();
            assert_ne!(next, node(unresponsive_node), "attempt {attempts}");
            let hinted_node = cluster_router
                .leaders
                .next_candidate(SHARD, attempts, |_| true)
                .unwrap();
            assert_eq!(
                hinted_node,
                node(unresponsive_node),
                "a hint should be used until it fails"
            );
        }
    }
}

/// Whether the request lists the first node as unreachable.
fn requests_relay(request: &Request) -> bool {
    let Some(request::Request::Shard(shard)) = &request.request else {
        return false;
    };
    shard.unreachable_nodes == [node(1).to_string()]
}

/// An unreachable leader is contacted through another node. Once it is reachable again, it is
/// contacted directly.
#[tokio::test(start_paused = true)]
async fn partitioned_leader_is_reached_through_relay() {
    let peers = Arc::new(MockPeers::new(|target, request| {
        if target == node(1) || requests_relay(request) {
            done()
        } else {
            not_leader(Some(node(1)))
        }
    }));
    let router = router(&peers);
    router.leaders.hints.lock().insert(SHARD, node(1));
    peers.set_unreachable([node(1)]);
    for _ in 0..2 {
        propose(&router).await.unwrap();
    }
    let called_nodes = peers.called_nodes();
    assert_eq!(
        called_nodes.len(),
        2,
        "the node that responded should be cached"
    );
    assert!(!called_nodes.contains(&node(1)));
    peers.set_unreachable([]);
    propose(&router).await.unwrap();
    assert_eq!(peers.called_nodes().last(), Some(&node(1)));
}

/// A relay is used even before the peer links have detected that the leader is unreachable, so only
/// one attempt fails.
#[tokio::test(start_paused = true)]
async fn newly_unreachable_leader_is_reached_through_relay() {
    let peers = Arc::new(MockPeers::new(|target, request| match target == node(1) {
        true => None,
        false if requests_relay(request) => done(),
        false => not_leader(Some(node(1))),
    }));
    let router = router(&peers);
    router.leaders.hints.lock().insert(SHARD, node(1));
    propose(&router).await.unwrap();
    assert_eq!(peers.called_nodes().len(), 2);
}

/// A leader that was briefly unreachable is retried soon, even if no other node can forward the
/// request.
#[tokio::test(start_paused = true)]
async fn recovered_leader_is_retried() {
    let started = Instant::now();
    let recovery_delay = Duration::from_millis(100);
    let peers = Arc::new(MockPeers::new(move |target, _| match target == node(1) {
        true if started.elapsed() < recovery_delay => None,
        true => done(),
        false => not_leader(Some(node(1))),
    }));
    let router = router(&peers);
    router.leaders.hints.lock().insert(SHARD, node(1));
    propose(&router).await.unwrap();
    let elapsed = started.elapsed();
    assert!(elapsed < recovery_delay + 4 * BACKOFF_MAX, "{elapsed:?}");
}

/// The router retries transient errors: no leader yet, an unknown outcome, a node that is starting
/// or stopping, or a broken node.
#[tokio::test(start_paused = true)]
async fn temporary_errors_are_retried() {
    let transient_errors = || {
        [
            replica::Error::NotLeader { leader: None },
            replica::Error::Unknown,
            replica::Error::NoReplica,
            replica::Error::Stopping,
            replica::Error::Internal("broken".to_owned()),
        ]
    };
    let remaining_errors = Mutex::new(transient_errors().to_vec());
    let peers = Arc::new(MockPeers::new(move |_, _| {
        match remaining_errors.lock().pop() {
            Some(error) => failure_response(error),
            None => done(),
        }
    }));
    propose(&router(&peers)).await.unwrap();
    assert_eq!(peers.called_nodes().len(), transient_errors().len() + 1);
}

#[tokio::test(start_paused = true)]
async fn leader_rejections_are_not_retried() {
    for (rejection, expected) in [
        (
            replica::Error::Overloaded { retry_after_ms: 70 },
            Error::Overloaded { retry_after_ms: 70 },
        ),
        (replica::Error::DiskLow, Error::DiskLow),
    ] {
        let peers = Arc::new(MockPeers::new(move |_, _| {
            failure_response(rejection.clone())
        }));
        let error = propose(&router(&peers)).await.unwrap_err();
        assert_eq!(error.to_string(), expected.to_string());
        assert_eq!(peers.called_nodes().len(), 1);
    }
}

/// An outage as short as an election does not mark a shard as unresponsive. After a longer outage,
/// the shard stays marked for later requests too, until it responds.
#[tokio::test(start_paused = true)]
async fn shard_is_unresponsive_after_one_second_until_next_response() {
    let is_responding = Arc::new(AtomicBool::new(false));
    let is_up = Arc::clone(&is_responding);
    let peers = Arc::new(MockPeers::new(move |_, _| {
        is_up.load(Ordering::Relaxed).then(done).flatten()
    }));
    let router = router(&peers);
    for (timeout_ms, unresponsive) in [(900, false), (900, false), (1_100, true), (10, true)] {
        let timeout = Duration::from_millis(timeout_ms);
        let result = tokio::time::timeout(timeout, propose(&router)).await;
        assert!(result.is_err(), "the request should time out");
        assert_eq!(
            router.is_unresponsive(SHARD),
            unresponsive,
            "after {timeout:?}"
        );
    }
    is_responding.store(true, Ordering::Relaxed);
    propose(&router).await.unwrap();
    assert!(!router.is_unresponsive(SHARD));
    assert!(
        !router.is_unresponsive(ShardId(1)),
        "no request was sent to this shard"
    );
}

#[tokio::test(start_paused = true)]
async fn mismatched_response_is_an_error() {
    let peers = Arc::new(MockPeers::new(|_, _| {
        Some(Response {
            response: Some(PeerResponse::TransferLeader(
                roost_proto::peer::TransferLeaderResponse {},
            )),
        })
    }));
    let error = propose(&router(&peers)).await.unwrap_err();
    assert!(matches!(error, Error::Internal(_)), "{error}");
}

/// The meta shard records a new shard only after the split, which leaves it on its parent's nodes.
#[tokio::test(start_paused = true)]
async fn unplaced_shard_is_looked_up_on_the_nodes_of_its_ancestor() {
    let peers = Arc::new(MockPeers::new(|_, _| done()));
    let result = router(&peers)
        .propose(ShardId(99), add("bob"), TIMEOUT)
        .await;
    assert!(result.is_ok(), "{result:?}");
    assert_eq!(peers.called_nodes().len(), 1);
}
