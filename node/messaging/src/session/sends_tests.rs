#![allow(clippy::unwrap_used)]

use std::sync::atomic::AtomicUsize;

use roost_base::config::Config;
use roost_cluster::router::Router;
use roost_cluster::testing::{
    MockPeers, failure_response, outcome_response, proposed_command, router, router_with_shards,
};
use roost_proto::peer::{
    LookupBudget, Response, ShardRequest, ShardResponse, request, response, shard_request,
    shard_response,
};
use roost_proto::storage::{Done, SendOutcome, command};
use roost_proto::v1::Cursor;
use roost_state::shard::too_many_lookups;

use super::*;
use crate::session::SessionSettings;
use crate::session::send_budget::SendBudget;
use crate::session::tests::context;

/// Returns a cluster that accepts every message.
fn accepting_cluster() -> Arc<MockPeers> {
    accepting_unless(|_| false)
}

/// Returns a cluster that accepts every message, but never responds to messages whose recipient
/// matches `is_unresponsive`.
fn accepting_unless(
    is_unresponsive: impl Fn(&str) -> bool + std::marker::Send + Sync + 'static,
) -> Arc<MockPeers> {
    Arc::new(MockPeers::new(move |_, request| {
        let Some(command::Command::Send(send)) = proposed_command(request) else {
            return None;
        };
        if is_unresponsive(&send.to) {
            return None;
        }
        let responses = send.items.iter().map(|item| SendResponse {
            order: 0,
            is_blocked: false,
            id: item.id.clone(),
            to: send.to.clone(),
            status: Status::Accepted.into(),
            message_ref: Some(Cursor::default()),
            error: None,
            last_removal_seq: 0,
        });
        outcome_response(outcome::Outcome::Send(SendOutcome {
            responses: responses.collect(),
            ..SendOutcome::default()
        }))
    }))
}

fn sends(peers: &Arc<MockPeers>) -> Sends {
    sends_with_router(router(peers))
}

fn sends_with_router(router: Arc<Router>) -> Sends {
    let mut config = Config::default();
    config.queue.body_bytes_max = 10;
    config.queue.ttl_max_ms = 60_000;
    // Disable the rate limits. Otherwise usage reports would go to the leader of the sender's
    // shard, and its responses would make that shard count as responsive.
    config.session.messages_per_second = 0;
    config.session.bytes_per_second = 0;
    let mut sends = Sends::new(context(router, "user.alice", 3, config));
    let settings = settings(&mut sends);
    settings.in_flight_max = 5;
    settings.request_timeout = Duration::from_secs(1);
    sends
}

/// Returns the settings of a session that has not sent anything yet.
fn settings(sends: &mut Sends) -> &mut SessionSettings {
    let context = Arc::get_mut(&mut sends.context).unwrap();
    Arc::get_mut(&mut context.settings).unwrap()
}

fn send(to: &str, position: u64) -> Send {
    Send {
        id: format!("{to}{position}"),
        to: to.to_owned(),
        producer_id: 1,
        position,
        kind: Kind::Text.into(),
        body: bytes::Bytes::from_static(b"hello"),
        ..Send::default()
    }
}

/// Returns the recipient and message ids of each batch proposed so far.
fn batches(peers: &MockPeers) -> Vec<(String, Vec<String>)> {
    let commands = peers.proposed_commands().into_iter();
    let batches = commands.map(|command| match command {
        command::Command::Send(send) => {
            assert_eq!((send.from.as_str(), send.device), ("user.alice", 3));
            (send.to, send.items.into_iter().map(|i| i.id).collect())
        }
        other => panic!("expected a Send command, got {other:?}"),
    });
    batches.collect()
}

#[tokio::test(start_paused = true)]
async fn only_sessions_that_hold_the_used_up_budget_stop_reading() {
    let budget = SendBudget::new(50_000);
    let [mut heavy, mut light] = [(); 2].map(|()| {
        let mut sends = sends(&accepting_cluster());
        settings(&mut sends).send_budget = Arc::clone(&budget);
        sends
    });
    for (position, has_memory) in [(1, true), (2, false)] {
        let body = vec![0; 30_000].into();
        let large = Send {
            body,
            ..send("user.bob", position)
        };
        assert_eq!((heavy.push(large), heavy.has_memory()), (None, has_memory));
    }
    assert_eq!(light.push(send("user.bob", 1)), None);
    assert!(light.has_memory());
    heavy.next().await;
    assert!(heavy.has_memory());
}

fn rejection_code(response: Option<SendResponse>) -> Code {
    let response = response.expect("the response should be immediate");
    assert_eq!(response.status(), Status::Rejected);
    response.error.unwrap().code()
}

async fn drain_responses(sends: &mut Sends) -> Vec<String> {
    let mut ids = Vec::new();
    while !sends.is_idle() {
        ids.extend(sends.next().await.into_iter().map(|response| response.id));
    }
    ids
}

#[tokio::test(start_paused = true)]
async fn one_batch_in_flight_per_conversation() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    for (to, position) in [("bob", 1), ("bob", 2), ("carol", 1), ("bob", 3)] {
        assert_eq!(sends.push(send(to, position)), None);
    }
    let response_ids = drain_responses(&mut sends).await;
    let batch = |to: &str, ids: &[&str]| {
        (
            to.to_owned(),
            ids.iter().map(|id| (*id).to_owned()).collect::<Vec<_>>(),
        )
    };
    let mut batches = batches(&peers);
    assert_eq!(batches.pop(), Some(batch("bob", &["bob2", "bob3"])));
    batches.sort();
    assert_eq!(
        batches,
        [batch("bob", &["bob1"]), batch("carol", &["carol1"])]
    );
    let bob_ids: Vec<&String> = response_ids
        .iter()
        .filter(|id| id.starts_with("bob"))
        .collect();
    assert_eq!(bob_ids, ["bob1", "bob2", "bob3"]);
    assert!(
        sends.conversations.is_empty(),
        "finished conversations should be removed"
    );
}

/// Batches request copies only while the user has other devices. An attachment may report a new
/// device while the session is already sending.
#[tokio::test(start_paused = true)]
async fn requests_copies_while_user_has_other_devices() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    for (position, has_other_devices) in [(1, false), (2, true)] {
        let flag = &sends.context.has_other_devices;
        flag.store(has_other_devices, Ordering::Relaxed);
        assert_eq!(sends.push(send("bob", position)), None);
        drain_responses(&mut sends).await;
    }
    let copies = peers
        .proposed_commands()
        .into_iter()
        .map(|command| match command {
            command::Command::Send(send) => send.has_other_devices,
            other => panic!("expected a Send command, got {other:?}"),
        });
    assert_eq!(copies.collect::<Vec<_>>(), [false, true]);
}

#[tokio::test(start_paused = true)]
async fn rejects_sends_over_in_flight_limit_until_one_completes() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    for position in 1..=5 {
        assert_eq!(sends.push(send("bob", position)), None);
    }
    assert_eq!(rejection_code(sends.push(send("bob", 6))), Code::Overloaded);
    assert_eq!(sends.next().await.len(), 1);
    assert_eq!(sends.push(send("bob", 6)), None);
    assert_eq!(rejection_code(sends.push(send("bob", 7))), Code::Overloaded);
    assert_eq!(drain_responses(&mut sends).await.len(), 5);
    assert_eq!(sends.in_flight, 0);
}

/// A recipient whose shard does not respond can use only their share of the in-flight limit. The
/// rest stays available for other recipients.
#[tokio::test(start_paused = true)]
async fn one_recipient_cannot_exhaust_in_flight_limit() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    let settings = settings(&mut sends);
    settings.conversation_in_flight_max = 3;
    for position in 1..=3 {
        assert_eq!(sends.push(send("bob", position)), None);
    }
    assert_eq!(rejection_code(sends.push(send("bob", 4))), Code::Overloaded);
    assert_eq!(sends.push(send("carol", 1)), None);
    assert_eq!(sends.push(send("dave", 1)), None);
    assert_eq!(
        rejection_code(sends.push(send("erin", 1))),
        Code::Overloaded
    );
    // Responses free up capacity, including within the conversation. The rejected message did not
    // consume its position, so it is resent with the same position.
    while sends
        .conversations
        .contains_key(&UserId::parse("bob").unwrap())
    {
        sends.next().await;
    }
    for position in 4..=6 {
        assert_eq!(sends.push(send("bob", position)), None);
    }
    assert_eq!(rejection_code(sends.push(send("bob", 7))), Code::Overloaded);
    drain_responses(&mut sends).await;
    assert!(
        sends.conversations.is_empty(),
        "finished conversations should be removed"
    );
}

const SHARDS: u32 = 8;
const PIPELINE_DEPTH: u32 = 16;

/// Returns users that belong to one shard.
fn users_in_shard(shard: u32) -> impl Iterator<Item = String> {
    let names = (0..).map(|number| format!("user-{number}"));
    names.filter(move |name| ShardId::of_str(name, SHARDS) == ShardId(shard))
}

/// Returns a session with enough capacity for full pipelines to four recipients, in a cluster whose
/// first `unresponsive_shards` shards do not respond.
fn sends_with_unresponsive_shards(unresponsive_shards: u32) -> Sends {
    let peers =
        accepting_unless(move |to| ShardId::of_str(to, SHARDS) < ShardId(unresponsive_shards));
    let mut sends = sends_with_router(router_with_shards(SHARDS, &peers));
    let settings = settings(&mut sends);
    settings.in_flight_max = 4 * PIPELINE_DEPTH;
    settings.conversation_in_flight_max = PIPELINE_DEPTH;
    settings.request_timeout = Duration::from_secs(10);
    sends
}

/// Tries to send a full pipeline of messages to every recipient and ignores rejections, like a
/// client that is unaware of shards.
fn flood(sends: &mut Sends, recipients: &[String]) {
    for to in recipients {
        for position in 1..=PIPELINE_DEPTH {
            sends.push(send(to, position.into()));
        }
    }
}

/// Returns the latency of one message. Messages to other recipients may be rejected in the
/// meantime.
async fn send_latency(sends: &mut Sends, to: &str, position: u64) -> Duration {
    let started = Instant::now();
    assert_eq!(
        sends.push(send(to, position)),
        None,
        "rejected at position {position}"
    );
    while !sends.next().await.iter().any(|response| response.to == to) {}
    started.elapsed()
}

/// A single unresponsive shard never delays messages to other shards, no matter how many of the
/// recipients it hosts.
#[tokio::test(start_paused = true)]
async fn unresponsive_shard_does_not_block_others() {
    let mut sends = sends_with_unresponsive_shards(1);
    let unreachable_users: Vec<String> = users_in_shard(0).take(10).collect();
    let bob = users_in_shard(1).next().unwrap();
    let started = Instant::now();
    for position in 1..=300 {
        flood(&mut sends, &unreachable_users);
        let elapsed = send_latency(&mut sends, &bob, position).await;
        assert!(
            elapsed < Duration::from_millis(10),
            "position {position} took {elapsed:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert!(
        started.elapsed() > Duration::from_secs(15),
        "the test must outlast the router's retries"
    );
}

/// Two shards that stop responding at the same time may use all of the capacity until the node
/// detects that they are unresponsive.
#[tokio::test(start_paused = true)]
async fn two_unresponsive_shards_block_others_for_about_one_second() {
    let mut sends = sends_with_unresponsive_shards(2);
    let unreachable_users: Vec<String> = (0..2)
        .flat_map(|shard| users_in_shard(shard).take(4))
        .collect();
    let bob = users_in_shard(2).next().unwrap();

    let started = Instant::now();
    flood(&mut sends, &unreachable_users);
    assert_eq!(rejection_code(sends.push(send(&bob, 1))), Code::Overloaded);
    let responses = sends.next().await.into_iter();
    let codes: Vec<Code> = responses
        .map(|response| rejection_code(Some(response)))
        .collect();
    let elapsed = started.elapsed();
    assert!(elapsed < Duration::from_millis(1_200), "{elapsed:?}");
    assert_eq!(codes, [Code::Unavailable; PIPELINE_DEPTH as usize]);

    for position in 1..=300 {
        flood(&mut sends, &unreachable_users);
        let elapsed = send_latency(&mut sends, &bob, position).await;
        assert!(
            elapsed < Duration::from_millis(10),
            "position {position} took {elapsed:?}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn batch_size_is_limited() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    let settings = settings(&mut sends);
    settings.in_flight_max = 1_000;
    for position in 1..=ITEMS_PER_BATCH as u64 + 11 {
        assert_eq!(sends.push(send("bob", position)), None);
    }
    drain_responses(&mut sends).await;
    let sizes: Vec<usize> = batches(&peers).iter().map(|(_, ids)| ids.len()).collect();
    assert_eq!(sizes, [1, ITEMS_PER_BATCH, 10]);
}

#[tokio::test(start_paused = true)]
async fn rejects_invalid_id_producer_position_or_recipient_immediately() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    let mutations: [fn(&mut Send); 4] = [
        |send| send.id.clear(),
        |send| send.producer_id = 0,
        |send| send.position = 0,
        |send| send.to = "Bob".to_owned(),
    ];
    for mutations in mutations {
        let mut send = send("bob", 1);
        mutations(&mut send);
        assert_eq!(rejection_code(sends.push(send)), Code::Invalid);
    }
    assert!(sends.is_idle());
    assert_eq!(sends.in_flight, 0);
}

/// A rejection that consumes a position goes through the state machine, but the message's body is
/// dropped first.
#[tokio::test(start_paused = true)]
async fn out_of_range_messages_are_rejected_at_their_position() {
    let peers = accepting_cluster();
    let mut sends = sends(&peers);
    let mut too_large = send("bob", 1);
    too_large.body = bytes::Bytes::from(vec![0; 11]);
    let mut ttl_too_long = send("bob", 2);
    ttl_too_long.ttl_ms = 60_001;
    let mut no_kind = send("bob", 3);
    no_kind.kind = Kind::Unspecified.into();
    for send in [too_large, ttl_too_long, no_kind, send("bob", 4)] {
        assert_eq!(sends.push(send), None);
    }
    drain_responses(&mut sends).await;
    let mut items = Vec::new();
    for command in peers.proposed_commands() {
        if let command::Command::Send(send) = command {
            items.extend(send.items);
        }
    }
    let rejections: Vec<Code> = (items.iter())
        .map(|it| {
            it.rejection
                .as_ref()
                .map_or(Code::Unspecified, |error| error.code())
        })
        .collect();
    assert_eq!(
        rejections,
        [
            Code::TooLarge,
            Code::Invalid,
            Code::Invalid,
            Code::Unspecified
        ]
    );
    assert!(items[..3].iter().all(|item| item.body.is_empty()));
    assert_eq!(
        items[3].ttl_ms, 60_000,
        "the TTL should default to the maximum"
    );
}

#[tokio::test(start_paused = true)]
async fn all_sends_fail_retryably_without_leader() {
    let peers = Arc::new(MockPeers::new(|_, _| {
        failure_response(roost_cluster::replica::Error::NotLeader { leader: None })
    }));
    let mut sends = sends(&peers);
    for position in 1..=3 {
        assert_eq!(sends.push(send("bob", position)), None);
    }
    let responses = sends.next().await;
    let ids: Vec<&str> = responses
        .iter()
        .map(|response| response.id.as_str())
        .collect();
    assert_eq!(
        ids,
        ["bob1", "bob2", "bob3"],
        "messages queued behind the first batch should also be rejected"
    );
    for response in &responses {
        let error = response.error.as_ref().unwrap();
        assert_eq!((error.code(), error.retryable), (Code::Unavailable, true));
        assert_eq!(response.to, "bob");
    }
    assert!(sends.is_idle() && sends.conversations.is_empty());
    assert_eq!(sends.in_flight, 0);
}

/// Returns a cluster in which no recipient has an account and the second lookup exhausts the
/// budget.
fn cluster_without_accounts() -> Arc<MockPeers> {
    let lookups = AtomicUsize::new(0);
    Arc::new(MockPeers::new(move |_, request| {
        let is_exhausted = || lookups.load(Ordering::Relaxed) >= 2;
        if let Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::ReadLookupBudget(read)),
            ..
        })) = &request.request
        {
            let state = shard_response::Response::LookupBudget(LookupBudget {
                wait_ms: if is_exhausted() { 60_000 } else { 0 },
                new_recipients: read.recipients.clone(),
            });
            let response = Some(response::Response::Shard(ShardResponse {
                response: Some(state),
            }));
            return Some(Response { response });
        }
        outcome_response(match proposed_command(request)? {
            command::Command::Send(send) if send.hides_account_existence => {
                outcome::Outcome::Rejected(too_many_lookups(0))
            }
            command::Command::Send(send) => outcome::Outcome::Send(SendOutcome {
                responses: vec![SendResponse::default(); send.items.len()],
                has_no_account: true,
            }),
            _ if lookups.fetch_add(1, Ordering::Relaxed) == 0 => {
                outcome::Outcome::Done(Done { more: false })
            }
            _ => outcome::Outcome::Rejected(too_many_lookups(60_000)),
        })
    }))
}

#[tokio::test(start_paused = true)]
async fn sending_to_missing_accounts_restricts_sender() {
    let peers = cluster_without_accounts();
    let mut sends = sends(&peers);
    let mut delays = Vec::new();
    for to in ["bob", "carol", "dave"] {
        assert_eq!(sends.push(send(to, 1)), None);
        let error = sends.next().await.remove(0).error;
        delays.push(error.map(|error| error.retry_after_ms));
    }
    assert_eq!(delays, [None, None, Some(60_000)]);

    // Regression test: after replying to a user who had deleted their account, a bot could no
    // longer reply to other users.
    let command_count = peers.proposed_commands().len();
    let mut bot = Sends::new(context(router(&peers), "bot", 1, Config::default()));
    assert_eq!(bot.push(send("bob", 1)), None);
    drain_responses(&mut bot).await;
    assert_eq!(
        peers.proposed_commands().len(),
        command_count + 1,
        "only the message should be proposed, without a lookup charge"
    );
}

#[tokio::test(start_paused = true)]
async fn disconnected_client_is_still_charged() {
    let peers = cluster_without_accounts();
    let mut sends = sends(&peers);
    assert_eq!(sends.push(send("bob", 1)), None);
    assert!(futures::poll!(std::pin::pin!(sends.next())).is_pending());
    drop(sends);
    tokio::time::sleep(Duration::from_secs(1)).await;
    let last = peers.proposed_commands().pop();
    assert!(
        matches!(last, Some(command::Command::ChargeLookups(_))),
        "{last:?}"
    );
}

#[test]
fn file_id_is_extracted_from_files_and_stanzas() {
    use prost::Message as _;
    use roost_proto::v1::{File, Kind, Stanza};

    let file = |id: &str| File {
        id: id.to_owned(),
        ..File::default()
    };
    let extract = |kind: Kind, body: Vec<u8>| {
        let send = Send {
            kind: kind.into(),
            body: body.into(),
            ..Send::default()
        };
        let summary = super::validate(&send, 0).expect("the message is valid");
        Some(summary.file_id).filter(|id| !id.is_empty())
    };
    let id = "ab".repeat(16);
    let stanza = Stanza {
        file: Some(file(&id)),
        ..Stanza::default()
    };
    assert_eq!(
        extract(Kind::File, file(&id).encode_to_vec()),
        Some(id.clone())
    );
    assert_eq!(
        extract(Kind::Stanza, stanza.encode_to_vec()),
        Some(id.clone())
    );
    assert_eq!(extract(Kind::Data, file(&id).encode_to_vec()), None);
    assert_eq!(extract(Kind::File, file("../a").encode_to_vec()), None);
}
