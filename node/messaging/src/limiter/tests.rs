#![allow(clippy::unwrap_used)]

use std::fs;
use std::path::{Path, PathBuf};

use roost_base::auth::ClusterSecret;
use roost_cluster::testing::{
    MockPeers, charge_response, outcome_response, proposed_command, router_with_shards,
};
use roost_proto::peer::request;
use roost_proto::storage::{DeviceOutcome, Done, Register, RequestPin};

use super::*;

fn network(address: &str) -> Caller {
    let network = ClientNetwork::from_address(address.parse().unwrap(), &ClusterSecret::default());
    Caller::Network(network)
}

/// Returns the limiter of a two-shard cluster that accepts every PIN. `leaderless_shard`, if given,
/// does not respond.
fn limiter(leaderless_shard: Option<u32>) -> Arc<Limiter> {
    let budgets = KeyedRateLimiter::default();
    let peers = MockPeers::new(move |_, request| {
        if matches!(
            &request.request,
            Some(request::Request::Shard(to)) if Some(to.shard) == leaderless_shard
        ) {
            return None;
        }
        charge_response(&budgets, request).or_else(|| match proposed_command(request)? {
            Command::Register(_) => outcome_response(outcome::Outcome::Device(DeviceOutcome {
                is_pin_verified: true,
                ..DeviceOutcome::default()
            })),
            _ => outcome_response(outcome::Outcome::Done(Done { more: false })),
        })
    });
    Limiter::new(
        router_with_shards(2, &Arc::new(peers)),
        &config::Session::default(),
    )
}

async fn request_pin(limiter: &Arc<Limiter>, from: &str) -> bool {
    let command = Command::RequestPin(RequestPin::default());
    let proposal = limiter.propose(network(from), ShardId(1), command);
    proposal.await.is_ok()
}

/// Returns how many of the default 1,000 daily SMS one address can use.
async fn sms_sent_per_day(limiter: &Arc<Limiter>, verifies_pins: bool) -> usize {
    let mut sent = 0;
    for _ in 0..24 * 60 {
        while sent < 1_000 && request_pin(limiter, "192.0.2.1").await {
            sent += 1;
            if verifies_pins {
                let command = Command::Register(Register::default());
                let proposal = limiter.propose(network("192.0.2.1"), ShardId(1), command);
                proposal.await.unwrap();
            }
        }
        tokio::time::sleep(Duration::from_secs(59)).await;
    }
    sent
}

#[tokio::test(start_paused = true)]
async fn network_without_verified_pins_gets_tenth_of_sms_budget() {
    for leaderless_shard in [None, Some(0)] {
        let limiter = limiter(leaderless_shard);
        let sent = sms_sent_per_day(&limiter, false).await;
        assert!((100..=145).contains(&sent), "sent {sent} of 1,000");
        assert!(request_pin(&limiter, "192.0.2.2").await);
    }
}

#[tokio::test(start_paused = true)]
async fn verified_pins_raise_allowance_to_half_of_sms_budget() {
    let sent = sms_sent_per_day(&limiter(None), true).await;
    assert!((450..=500).contains(&sent), "sent {sent} of 1,000");
}

#[tokio::test(start_paused = true)]
async fn rate_limited_network_gets_retry_delay() {
    let limiter = limiter(None);
    let budget = Budget::LinkAttempts;
    let client = network("192.0.2.1");
    let other = network("192.0.2.2");
    assert_eq!(limiter.charge(&client, budget, 99).await, Ok(()));
    assert_eq!(limiter.check(&client, budget), Ok(()));
    assert_eq!(limiter.charge(&client, budget, 1).await, Ok(()));
    let error = limiter.charge(&client, budget, 1).await.unwrap_err();
    let rejection = (error.code(), error.retryable, error.retry_after_ms);
    assert_eq!(rejection, (Code::TooManyRequests, true, 6_000));
    assert_eq!(limiter.charge(&other, budget, 1).await, Ok(()));
    tokio::time::advance(Duration::from_secs(6)).await;
    assert_eq!(limiter.charge(&client, budget, 1).await, Ok(()));
    assert!(limiter.check(&client, budget).is_err());
}

#[tokio::test(start_paused = true)]
async fn ephemeral_events_count_against_fan_out_rate() {
    let limiter = limiter(None);
    let user = UserId::parse("alice").unwrap();
    // Twice the default burst.
    let entries = 40_000;
    let bytes = 0;
    let broadcast = async || {
        limiter
            .broadcast(&user, async { FanOut { entries, bytes } })
            .await
    };
    assert_eq!(broadcast().await, Ok(()));
    assert_eq!(broadcast().await.unwrap_err().code(), Code::Overloaded);
    tokio::time::advance(Duration::from_secs(10)).await;
    assert_eq!(broadcast().await, Ok(()));
}

/// Client-facing code cannot bypass the admission table. The test searches the source code for
/// calls to router methods that reach a shard.
#[test]
fn clients_reach_shards_only_through_limiter() {
    const CLIENT_FACING: [&str; 5] = [
        "messaging/src/accounts",
        "messaging/src/media",
        "messaging/src/webhooks",
        "server/src/edge",
        "xmpp/src",
    ];
    // Administrators are trusted, and ephemeral events are charged per frame.
    const EXEMPT: [&str; 2] = [
        "server/src/edge/admin",
        "messaging/src/accounts/ephemeral.rs",
    ];
    const CALLS: [&str; 2] = ["router.request(", "router.propose"];
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let calls_router = |path: &PathBuf| {
        let text = fs::read_to_string(path).unwrap();
        let text: String = text.split_whitespace().collect();
        let text = text.replace("router()", "router");
        CALLS.iter().any(|call| text.contains(call))
    };
    let files = CLIENT_FACING
        .iter()
        .flat_map(|prefix| list_files(&source.join(prefix)));
    let is_exempt = |path: &PathBuf| {
        EXEMPT
            .iter()
            .any(|prefix| path.starts_with(source.join(prefix)))
    };
    let (exempt, violations): (Vec<_>, Vec<_>) = files.filter(calls_router).partition(is_exempt);
    assert!(
        !exempt.is_empty(),
        "the search should at least find the exempt calls"
    );
    assert_eq!(violations, Vec::<PathBuf>::new());
}

fn list_files(directory: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(directory).unwrap();
    let paths = paths.map(|entry| entry.unwrap().path());
    let expand = |path: PathBuf| {
        if path.is_dir() {
            list_files(&path)
        } else {
            vec![path]
        }
    };
    paths.flat_map(expand).collect()
}
