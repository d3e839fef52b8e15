//! Bounded amplification: one user's writes to other users' queues stay within a multiple of that
//! user's rate limits, and within a fair share of each queue.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_client::Credentials;
use roost_proto::accounts::{ChangeGroupRequest, CreateGroupRequest, DeleteAccountRequest};
use roost_proto::v1::Code;
use roost_test_harness::test_cluster::{Setup, TestCluster};
use tokio::time::Instant;

use super::raw_clients::GrpcConnection;
use super::request_generator::{RequestGenerator, RequestKind};
use super::{Barrier, add_users, hello, start};

/// Number of requests of each kind in a flood.
const REQUESTS: usize = 300;

/// Number of groups that the attacker owns before a flood.
const GROUPS: usize = 4;

/// Creates groups with the attacker and the victims, and returns a generator that targets them.
async fn create_victim_groups(
    grpc: &GrpcConnection,
    attacker: &Credentials,
    victims: &[String],
) -> Result<RequestGenerator> {
    let address = |number| format!("group.{}-{number}", &attacker.user[1..]);
    let groups: Vec<String> = (0..GROUPS).map(address).collect();
    for group in &groups {
        let create = CreateGroupRequest {
            group: group.clone(),
            name: "victims".to_owned(),
            members: victims.to_vec(),
        };
        grpc.call_ok(attacker, "CreateGroup", &create).await?;
    }
    let mut generator = RequestGenerator::new(victims.to_vec(), groups)?;
    generator.group_ratio = 0.8;
    Ok(generator)
}

/// Sends requests of one kind as fast as possible. Returns the number of successful calls.
async fn flood(
    grpc: &GrpcConnection,
    attacker: &Credentials,
    generator: &mut RequestGenerator,
    kind: &RequestKind,
) -> Result<u64> {
    let requests: Vec<_> = (0..REQUESTS).map(|_| generator.request(kind)).collect();
    if let RequestKind::Call(_) = kind {
        let calls =
            stream::iter(&requests).map(|request| grpc.call(Some(attacker), kind.name(), request));
        let responses: Vec<_> = calls.buffer_unordered(100).try_collect().await?;
        return Ok(responses.iter().flatten().count() as u64);
    }
    // Drop every other session immediately, without waiting for its requests to be charged against
    // the rate limit.
    for (number, frames) in requests.chunks(REQUESTS / 10).enumerate() {
        let mut session = grpc.open_session(hello(attacker, true)).await?;
        frames.iter().for_each(|frame| session.send(frame));
        if number % 2 == 0 {
            session.finish().await?;
        }
    }
    Ok(0)
}

/// Returns the total number of entries and bytes in the queues of these users.
async fn queue_usage(cluster: &TestCluster, users: &[String]) -> Result<(u64, u64)> {
    let users: BTreeSet<_> = users.iter().collect();
    let mut sum = (0, 0);
    let add = |account: roost_proto::admin::Account| {
        if users.contains(&account.user) {
            sum = (sum.0 + account.queued_entries, sum.1 + account.queued_bytes);
        }
    };
    cluster.admin()?.list_accounts(add).await?;
    Ok(sum)
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn write_amplification_is_bounded_for_every_request_kind() -> Result<()> {
    const VICTIMS: u64 = 30;
    const MESSAGES_PER_SECOND: u64 = 10;
    const BYTES_PER_SECOND: u64 = 20_000;
    // Size of the largest entry that the generator produces, and the number of commands that may be
    // in flight.
    const ENTRY_BYTES: u64 = 2_400;
    const IN_FLIGHT: u64 = 4;
    let rates = format!(
        "[session]\nmessages_per_second = {MESSAGES_PER_SECOND}\nbytes_per_second = \
         {BYTES_PER_SECOND}"
    );
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1).toml(rates)).await?;
    // Measures the writes caused by one kind of request, as a percentage of the allowed entries or
    // bytes.
    let measure = async |(number, kind): (usize, RequestKind)| {
        let first = number * (VICTIMS as usize + 1);
        let mut victims = add_users(&cluster, first..first + VICTIMS as usize + 1).await?;
        let attacker = victims.remove(0);
        let victims: Vec<_> = victims.into_iter().map(|victim| victim.user).collect();
        let grpc = GrpcConnection::connect(&cluster).await?;
        let mut barrier = Barrier::new(&cluster).await?;
        let started_at = Instant::now();
        let mut generator = create_victim_groups(&grpc, &attacker, &victims).await?;
        let changes = flood(&grpc, &attacker, &mut generator, &kind).await?;
        barrier.wait().await?;
        // The multipliers come from `docs/operate/security.md`. The burst allowance is 10 s, plus
        // up to 1 s of debt.
        let seconds = 10 + 1 + started_at.elapsed().as_secs() + 1;
        let entries_max = 11 * MESSAGES_PER_SECOND * seconds + changes + IN_FLIGHT * 2 * VICTIMS;
        let bytes_max = 2 * BYTES_PER_SECOND * seconds + IN_FLIGHT * VICTIMS * ENTRY_BYTES;
        let (entries, bytes) = queue_usage(&cluster, &victims).await?;
        let percent = (100 * entries / entries_max).max(100 * bytes / bytes_max);
        anyhow::Ok((percent, kind.name().to_owned()))
    };
    let kinds = stream::iter(RequestKind::all()).enumerate().map(measure);
    let mut percentages: Vec<_> = kinds.buffer_unordered(4).try_collect().await?;
    percentages.sort_by(|a, b| b.cmp(a));
    println!(
        "highest usage, in percent of the limit: {:?}",
        &percentages[..5]
    );
    ensure!(percentages[0].0 <= 100, "a flood exceeded the limit");
    ensure!(
        percentages[0].0 >= 25,
        "none of the floods came close to the limit"
    );
    cluster.tear_down().await
}

/// The attacker is added to many groups at no cost, then tries to leave them all concurrently.
/// Deleting the account removes the attacker from the remaining groups, with one notice per member.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn leaving_many_groups_stays_within_the_rate_limit() -> Result<()> {
    const GROUPS: u64 = 100;
    const VICTIMS: u64 = 30;
    const MESSAGES_PER_SECOND: u64 = 2;
    let rates = format!("[session]\nmessages_per_second = {MESSAGES_PER_SECOND}");
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1).toml(rates)).await?;
    let users = add_users(&cluster, 0..VICTIMS as usize + 1).await?;
    let members: Vec<_> = users.iter().map(|item| item.user.clone()).collect();
    let attacker = &users[0];
    let victims = &members[1..];
    let grpc = GrpcConnection::connect(&cluster).await?;
    let mut barrier = Barrier::new(&cluster).await?;
    let groups: Vec<_> = (0..GROUPS).map(|item| format!("group.{item}")).collect();
    for group in &groups {
        let create = CreateGroupRequest {
            group: group.clone(),
            name: "victims".to_owned(),
            members: members.clone(),
        };
        grpc.call_ok(&barrier.owner, "CreateGroup", &create).await?;
    }
    barrier.wait().await?;
    let initial_entries = queue_usage(&cluster, victims).await?.0;
    let started_at = Instant::now();

    let leave = async |group: &String| {
        let leave = ChangeGroupRequest {
            group: group.clone(),
            remove: vec![attacker.user.clone()],
            ..ChangeGroupRequest::default()
        };
        grpc.call(Some(attacker), "ChangeGroup", &leave).await
    };
    let responses = futures::future::try_join_all(groups.iter().map(leave)).await?;
    for error in responses.iter().filter_map(|item| item.as_ref().err()) {
        let may_retry = error.code() == Code::Overloaded && error.retry_after_ms > 0;
        ensure!(may_retry, "{error:?}");
    }
    barrier.wait().await?;
    let entries = queue_usage(&cluster, victims).await?.0 - initial_entries;
    let seconds = 10 + 1 + started_at.elapsed().as_secs() + 1;
    let entries_max = 11 * MESSAGES_PER_SECOND * seconds + 4 * 2 * VICTIMS;
    ensure!(
        (VICTIMS..=entries_max).contains(&entries),
        "{entries} entries were written; the limit is {entries_max}"
    );

    let delete = DeleteAccountRequest {
        user: attacker.user.clone(),
        ..DeleteAccountRequest::default()
    };
    grpc.call_ok(attacker, "DeleteAccount", &delete).await?;
    barrier.wait().await?;
    let entries = queue_usage(&cluster, victims).await?.0 - initial_entries;
    ensure!(
        entries == GROUPS * VICTIMS,
        "unexpected total number of entries: {entries}"
    );
    cluster.tear_down().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn queue_fair_share_applies_to_every_request_kind() -> Result<()> {
    const ENTRIES_MAX: u64 = 160;
    // An eighth of the queue is exempt from the fair share, and one user gets half of the rest.
    const SHARE: u64 = ENTRIES_MAX / 8 + (ENTRIES_MAX - ENTRIES_MAX / 8) / 2;
    let settings = format!(
        "[queue]\nentries_max = {ENTRIES_MAX}\n[session]\nmessages_per_second = \
         0\nbytes_per_second = 0"
    );
    let (cluster, _sms_inbox) = start(Setup::nodes(1).shards(1).toml(settings)).await?;
    let kinds = RequestKind::all();
    let attack = async |(number, kind)| {
        let pair = add_users(&cluster, 2 * number..2 * number + 2).await?;
        let attacker = &pair[0];
        let victim = [pair[1].user.clone()];
        let grpc = GrpcConnection::connect(&cluster).await?;
        let mut generator = create_victim_groups(&grpc, attacker, &victim).await?;
        flood(&grpc, attacker, &mut generator, kind).await?;
        // Follow up with messages, which use whatever remains of the attacker's share.
        let mut session = grpc.open_session(hello(attacker, true)).await?;
        (0..REQUESTS).for_each(|_| session.send(&generator.valid_send()));
        session.finish().await?;
        anyhow::Ok(victim)
    };
    let attacks = stream::iter(kinds.iter().enumerate()).map(attack);
    let victims: Vec<_> = attacks.buffered(8).try_collect().await?;
    Barrier::new(&cluster).await?.wait().await?;
    let mut violations = Vec::new();
    for (kind, victim) in kinds.iter().zip(victims) {
        let (entries, _) = queue_usage(&cluster, &victim).await?;
        ensure!(
            entries > ENTRIES_MAX / 4,
            "the {} flood is too weak: only {entries} entries were queued",
            kind.name()
        );
        if entries > SHARE {
            violations.push(format!(
                "{}: {entries} entries exceed the fair share of {SHARE}",
                kind.name()
            ));
        }
    }
    ensure!(violations.is_empty(), "{violations:#?}");
    cluster.tear_down().await
}
