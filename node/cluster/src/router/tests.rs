#![allow(clippy::unwrap_used)]

use std::sync::atomic::{AtomicBool, Ordering};

use roost_proto::peer::response::Response as Answer;
use roost_proto::storage::{Done, outcome};

use super::*;
use crate::testing::{SHARD, Script, add, answered, failed, node, router};

const WITHIN: Duration = Duration::from_secs(5);

fn done() -> Option<Response> {
    answered(outcome::Outcome::Done(Done { more: false }))
}

fn not_leader(leader: Option<NodeId>) -> Option<Response> {
    failed(replica::Error::NotLeader { leader })
}

async fn ask(router: &Router) -> Result<Outcome, Error> {
    router.propose(SHARD, add("bob"), WITHIN).await
}

#[tokio::test(start_paused = true)]
async fn a_hint_is_followed_at_once_and_remembered() {
    let script = Arc::new(Script::new(|at, _| {
        if at == node(3) {
            done()
        } else {
            not_leader(Some(node(3)))
        }
    }));
    let router = router(&script);
    router.leaders.hints.lock().insert(SHARD, node(1));
    let started = Instant::now();
    ask(&router).await.unwrap();
    assert_eq!(script.called(), [node(1), node(3)]);
    assert!(started.elapsed() < BACK_OFF_MIN, "{:?}", started.elapsed());
    ask(&router).await.unwrap();
    assert_eq!(script.called()[2..], [node(3)]);
}

/// Two nodes that name each other as the leader do not cause a busy loop.
#[tokio::test(start_paused = true)]
async fn hints_that_go_in_a_circle_are_followed_slowly() {
    let script = Arc::new(Script::new(|at, _| {
        not_leader(Some(node(if at == node(1) { 2 } else { 1 })))
    }));
    let started = Instant::now();
    let error = ask(&router(&script)).await.unwrap_err();
    assert!(matches!(error, Error::Unavailable { .. }), "{error}");
    assert!(started.elapsed() >= WITHIN);
    let calls = script.called().len() as u32;
    assert!(
        calls <= 2 * (WITHIN.as_millis() / BACK_OFF_MAX.as_millis()) as u32 + 12,
        "{calls}"
    );
}

#[tokio::test(start_paused = true)]
async fn without_an_answer_every_replica_is_asked_until_the_deadline() {
    let script = Arc::new(Script::new(|_, _| None));
    let started = Instant::now();
    let error = ask(&router(&script)).await.unwrap_err();
    assert!(
        matches!(error, Error::Unavailable { shard } if shard == SHARD),
        "{error}"
    );
    let took = started.elapsed();
    assert!(took >= WITHIN && took < WITHIN + BACK_OFF_MAX, "{took:?}");
    for number in 1..=3 {
        assert!(script.called().contains(&node(number)), "node {number}");
    }
}

/// A replica may still name an old leader: the router would ask that node forever. Method: the placement or the last
/// known leader names a silent node first.
#[tokio::test(start_paused = true)]
async fn a_leader_that_has_just_failed_is_not_asked_again_at_once() {
    let placed = router(&Arc::new(Script::new(|_, _| None)));
    for tries in 0..6 {
        for silent in 1..=3 {
            placed.leaders.hints.lock().insert(SHARD, node(silent));
            let next = placed
                .leaders
                .candidate(SHARD, tries, |next| *next != node(silent))
                .unwrap();
            assert_ne!(next, node(silent), "try {tries}");
            let hinted = placed.leaders.candidate(SHARD, tries, |_| true).unwrap();
            assert_eq!(hinted, node(silent), "a hint counts until it fails");
        }
    }
}

/// Whether the request says that the first node cannot be reached.
fn passes_on(request: &Request) -> bool {
    let Some(request::Request::Shard(shard)) = &request.request else {
        return false;
    };
    shard.unreachable == [node(1).to_string()]
}

/// A leader that cannot be reached from here is asked through another node, and directly again when it can.
#[tokio::test(start_paused = true)]
async fn a_leader_beyond_a_cut_is_asked_through_others() {
    let script = Arc::new(Script::new(|at, request| {
        if at == node(1) || passes_on(request) {
            done()
        } else {
            not_leader(Some(node(1)))
        }
    }));
    let router = router(&script);
    router.leaders.hints.lock().insert(SHARD, node(1));
    script.lose([node(1)]);
    for _ in 0..2 {
        ask(&router).await.unwrap();
    }
    let called = script.called();
    assert_eq!(called.len(), 2, "the node that answered is remembered");
    assert!(!called.contains(&node(1)));
    script.lose([]);
    ask(&router).await.unwrap();
    assert_eq!(script.called().last(), Some(&node(1)));
}

/// The same, while the links do not know yet that the leader is unreachable: only one attempt fails.
#[tokio::test(start_paused = true)]
async fn a_leader_that_has_just_become_unreachable_is_asked_through_others() {
    let script = Arc::new(Script::new(|at, request| match at == node(1) {
        true => None,
        false if passes_on(request) => done(),
        false => not_leader(Some(node(1))),
    }));
    let router = router(&script);
    router.leaders.hints.lock().insert(SHARD, node(1));
    ask(&router).await.unwrap();
    assert_eq!(script.called().len(), 2);
}

/// A leader that could not be reached once is asked again soon, even if no other node can pass the request on.
#[tokio::test(start_paused = true)]
async fn a_leader_that_comes_back_is_asked_again() {
    let started = Instant::now();
    let back_after = Duration::from_millis(100);
    let script = Arc::new(Script::new(move |at, _| match at == node(1) {
        true if started.elapsed() < back_after => None,
        true => done(),
        false => not_leader(Some(node(1))),
    }));
    let router = router(&script);
    router.leaders.hints.lock().insert(SHARD, node(1));
    ask(&router).await.unwrap();
    let took = started.elapsed();
    assert!(took < back_after + 4 * BACK_OFF_MAX, "{took:?}");
}

/// The router retries after temporary errors: no leader yet, an unknown outcome, a node that starts or stops, a broken
/// node.
#[tokio::test(start_paused = true)]
async fn temporary_errors_are_retried() {
    let passing = || {
        [
            replica::Error::NotLeader { leader: None },
            replica::Error::Unknown,
            replica::Error::NoReplica,
            replica::Error::Stopping,
            replica::Error::Internal("broken".to_owned()),
        ]
    };
    let left = Mutex::new(passing().to_vec());
    let script = Arc::new(Script::new(move |_, _| match left.lock().pop() {
        Some(error) => failed(error),
        None => done(),
    }));
    ask(&router(&script)).await.unwrap();
    assert_eq!(script.called().len(), passing().len() + 1);
}

#[tokio::test(start_paused = true)]
async fn rejections_of_the_leader_are_not_retried() {
    for (rejection, expected) in [
        (
            replica::Error::Overloaded { retry_after_ms: 70 },
            Error::Overloaded { retry_after_ms: 70 },
        ),
        (replica::Error::DiskLow, Error::DiskLow),
    ] {
        let script = Arc::new(Script::new(move |_, _| failed(rejection.clone())));
        let error = ask(&router(&script)).await.unwrap_err();
        assert_eq!(error.to_string(), expected.to_string());
        assert_eq!(script.called().len(), 1);
    }
}

/// Goal: an election does not count as silence. After a longer silence, the next request knows of it until the shard
/// answers.
#[tokio::test(start_paused = true)]
async fn a_shard_is_silent_from_a_second_without_an_answer_to_the_next_answer() {
    let responses = Arc::new(AtomicBool::new(false));
    let is_up = Arc::clone(&responses);
    let script = Arc::new(Script::new(move |_, _| {
        is_up.load(Ordering::Relaxed).then(done).flatten()
    }));
    let router = router(&script);
    for (patience_ms, silent) in [(900, false), (900, false), (1_100, true), (10, true)] {
        let patience = Duration::from_millis(patience_ms);
        let asked = tokio::time::timeout(patience, ask(&router)).await;
        assert!(asked.is_err(), "no node answers");
        assert_eq!(router.is_silent(SHARD), silent, "after {patience:?}");
    }
    responses.store(true, Ordering::Relaxed);
    ask(&router).await.unwrap();
    assert!(!router.is_silent(SHARD));
    assert!(
        !router.is_silent(ShardId(1)),
        "there was no request for this shard"
    );
}

#[tokio::test(start_paused = true)]
async fn an_answer_to_another_question_is_an_error() {
    let script = Arc::new(Script::new(|_, _| {
        Some(Response {
            response: Some(Answer::TransferLeader(
                roost_proto::peer::TransferLeaderResponse {},
            )),
        })
    }));
    let error = ask(&router(&script)).await.unwrap_err();
    assert!(matches!(error, Error::Internal(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_shard_that_nobody_places_is_unavailable_at_once() {
    let script = Arc::new(Script::new(|_, _| done()));
    let asked = router(&script)
        .propose(ShardId(99), add("bob"), WITHIN)
        .await;
    assert!(matches!(asked, Err(Error::Unavailable { .. })));
    assert!(script.called().is_empty());
}
