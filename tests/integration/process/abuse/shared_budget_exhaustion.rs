//! Shared budgets are charged only for work that was done, and no single source can exhaust them.

use std::cell::Cell;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use roost_proto::accounts::{ListDevicesRequest, RequestPinRequest};
use roost_proto::v1::Ping;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use roost_test_harness::xmpp_client::XmppClient;

use super::raw_clients::{GrpcConnection, frame};
use super::request_generator::{RequestGenerator, RequestKind};
use super::{add_users, hello, log_in_xmpp, phone, query, start};
use crate::STEP_TIMEOUT;

/// Settings that let a test choose its client address, with the default SMS budget.
pub(super) const BEHIND_PROXY_SETTINGS: &str = r#"
proxy = { trusted = ["127.0.0.0/8"], client = "x-forwarded-for" }
sms = { per_day_max = 1000 }
"#;

/// Requests a PIN. Returns the request if it was accepted, or the server's error otherwise.
pub(super) async fn request_pin(
    grpc: &GrpcConnection,
    number: usize,
) -> Result<Result<RequestPinRequest, roost_proto::v1::Error>> {
    let request = RequestPinRequest {
        phone: phone(number),
        secret: roost_client::Credentials::generate_key(),
        country: String::new(),
    };
    let response = grpc.call(None, "RequestPin", &request).await?;
    Ok(response.map(|_| request))
}

/// An unauthenticated client repeats every call with only a few phone numbers and uses each secret
/// twice, so most calls are rejected or have no effect. Other requests must then be able to use the
/// entire rest of the budget.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn only_sent_sms_count_against_the_budget() -> Result<()> {
    const PER_DAY: usize = 50;
    let setup = Setup::nodes(1).toml(format!("[sms]\nper_day_max = {PER_DAY}"));
    let (cluster, _sms_inbox) = start(setup).await?;
    let grpc = GrpcConnection::connect(&cluster).await?;
    let numbers = vec![phone(0), phone(1)];
    let mut generator = RequestGenerator::new(numbers, vec!["group.none".to_owned()])?;
    let mut granted_requests = std::collections::BTreeSet::new();
    for kind in RequestKind::all() {
        let RequestKind::Call(_) = kind else { continue };
        for _ in 0..PER_DAY {
            let request = generator.request(&kind);
            for _ in 0..2 {
                let is_ok = grpc.call(None, kind.name(), &request).await?.is_ok();
                // `SignOut` succeeds for any key, and sends no SMS.
                if is_ok && kind.name() != "SignOut" {
                    granted_requests.insert(request.encode_to_vec());
                }
            }
        }
    }
    let mut other_requests = 0;
    while other_requests <= PER_DAY && request_pin(&grpc, 100 + other_requests).await?.is_ok() {
        other_requests += 1;
    }
    let sms_count = granted_requests.len();
    ensure!(
        sms_count > 0 && sms_count + other_requests == PER_DAY,
        "{sms_count} SMS were sent, then {other_requests} more were allowed; expected a total of \
         {PER_DAY}"
    );
    cluster.tear_down().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sms_fair_share_applies_to_every_address_format() -> Result<()> {
    const SHARE: usize = 30;
    // Each function generates addresses that belong to a single customer.
    let sources: [fn(usize) -> String; 6] = [
        |_| "192.0.2.1".to_owned(),
        |_| "::ffff:192.0.2.2".to_owned(),
        |n| format!("2001:db8:1:{n:x}::1"),
        |n| format!("2002:c000:203:{n:x}::1"),
        |n| format!("2001:0:{n:x}:{n:x}:0:{n:x}:3fff:fdfb"),
        |_| "64:ff9b::c000:205".to_owned(),
    ];
    let (cluster, _sms_inbox) = start(Setup::nodes(1).toml(BEHIND_PROXY_SETTINGS)).await?;
    let proxy = GrpcConnection::connect(&cluster).await?;
    let mut numbers = 0..;
    for source in sources {
        let mut granted_requests = 0;
        for (n, number) in (0..2 * SHARE).zip(&mut numbers) {
            let client = proxy.with_forwarded_for(&source(n));
            granted_requests += usize::from(request_pin(&client, number).await?.is_ok());
        }
        ensure!(
            granted_requests == SHARE,
            "{} was allowed {granted_requests} SMS",
            source(1)
        );
    }
    cluster.tear_down().await
}

/// Other users can still connect after one user has logged in on more connections than the port
/// allows, with and without sessions.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn one_user_cannot_exhaust_the_connection_limit() -> Result<()> {
    // The port allows 1,024 connections in addition to the session limit.
    const CONNECTIONS: usize = 1_200;
    let files = rustix::process::getrlimit(rustix::process::Resource::Nofile).maximum;
    let files = rustix::process::Rlimit {
        current: files,
        maximum: files,
    };
    rustix::process::setrlimit(rustix::process::Resource::Nofile, files)?;
    let (cluster, _sms_inbox) = start(Setup::nodes(1).toml("[session]\nsessions_max = 20")).await?;
    let users = add_users(&cluster, 0..4).await?;
    let attacker = &users[0];
    let occupy = async |_| {
        let grpc = GrpcConnection::connect(&cluster).await?;
        grpc.call_ok(attacker, "ListDevices", &ListDevicesRequest {})
            .await?;
        anyhow::Ok((grpc.open_session(hello(attacker, false)).await, grpc))
    };
    let connections = stream::iter(0..CONNECTIONS).map(occupy);
    let mut connections: Vec<_> = connections.buffer_unordered(50).collect().await;
    ensure!(
        connections.iter().flatten().count() > 1_024,
        "the attacker opened too few connections"
    );
    for other in &users[1..] {
        let grpc = GrpcConnection::connect(&cluster).await?;
        connections.push(Ok((Ok(grpc.open_session(hello(other, true)).await?), grpc)));
    }
    cluster.tear_down().await
}

/// Returns the upload and download paths for a new file (XEP-0363).
pub(super) async fn request_upload_slot(
    owner: &mut XmppClient,
    bytes: usize,
) -> Result<(String, String)> {
    let request = format!(
        "<iq type='get' id='slot' to='localhost'>\
         <request xmlns='urn:xmpp:http:upload:0' filename='a' size='{bytes}'/></iq>"
    );
    let slot = query(owner, "slot", &request).await?;
    let paths = slot.split("/files/").skip(1);
    let mut paths = paths.filter_map(|rest| Some(format!("/files/{}", rest.split_once('\'')?.0)));
    paths.next().zip(paths.next()).context(slot.clone())
}

pub(super) async fn upload(cluster: &TestCluster, path: &str, bytes: usize) -> Result<()> {
    let grpc = GrpcConnection::connect(cluster).await?;
    let response = grpc.http("PUT", path, vec![0; bytes].into()).await?;
    ensure!(response.status().is_success(), "{response:?}");
    Ok(())
}

/// A client at one address starts downloading the files of several users, and never reads the
/// responses.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn limits_transfers_per_network_across_all_signed_urls() -> Result<()> {
    const SHARE: usize = 64;
    const FILE_BYTES: usize = 2 << 20;
    let (cluster, _sms_inbox) = start(Setup::nodes(1).toml(BEHIND_PROXY_SETTINGS)).await?;
    let mut downloads = Vec::new();
    for owner in add_users(&cluster, 0..3).await? {
        let (put, get) =
            request_upload_slot(&mut log_in_xmpp(&cluster, &owner).await?, FILE_BYTES).await?;
        upload(&cluster, &put, FILE_BYTES).await?;
        let stream =
            super::raw_clients::connect(&cluster, cluster.local.node(1).client_address()).await?;
        let attacker = GrpcConnection::from_stream(stream, 1)
            .await?
            .with_forwarded_for("192.0.2.1");
        for _ in 0..SHARE / 2 {
            downloads.push(attacker.http("GET", &get, Bytes::new()).await?);
        }
    }
    downloads.retain(|response| response.status().is_success());
    ensure!(downloads.len() == SHARE, "{} downloads", downloads.len());
    cluster.tear_down().await
}

/// Clients at a few addresses take all of a node's memory for transfers, and never read.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn unread_downloads_make_room_for_other_clients() -> Result<()> {
    const BLOCKS: usize = 32;
    const FILE_BYTES: usize = 200 << 10;
    let memory = format!("session.in_flight_bytes_max = {}", 2 * BLOCKS * (256 << 10));
    let setup = Setup::nodes(1).toml(format!("{BEHIND_PROXY_SETTINGS}{memory}"));
    let (cluster, _sms_inbox) = start(setup).await?;
    let owner = add_users(&cluster, 0..1).await?.remove(0);
    let (put, get) =
        request_upload_slot(&mut log_in_xmpp(&cluster, &owner).await?, FILE_BYTES).await?;
    upload(&cluster, &put, FILE_BYTES).await?;
    let mut downloads = Vec::new();
    for number in 1..=10 {
        let address = cluster.local.node(1).client_address();
        let stream = super::raw_clients::connect(&cluster, address).await?;
        let client = GrpcConnection::from_stream(stream, 1).await?;
        let client = client.with_forwarded_for(&format!("192.0.2.{number}"));
        let first = client.http("GET", &get, Bytes::new()).await?;
        ensure!(first.status().is_success(), "client {number}: {first:?}");
        downloads.push(first);
        for _ in 0..BLOCKS / 2 {
            downloads.push(client.http("GET", &get, Bytes::new()).await?);
        }
    }
    downloads.retain(|response| response.status().is_success());
    let resets = downloads.into_iter().map(async |response| {
        let mut body = response.into_body();
        while let Some(Ok(_)) = body.data().await {}
    });
    let mut resets: stream::FuturesUnordered<_> = resets.collect();
    with_timeout(STEP_TIMEOUT, "an evicted download to end", resets.next()).await?;
    cluster.tear_down().await
}

/// If bandwidth were shared per transfer instead of per user, the largest upload would finish last.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn upload_bandwidth_is_shared_fairly_between_users() -> Result<()> {
    const UPLOADS: usize = 16;
    const FILE_BYTES: usize = 512 << 10;
    let setup = Setup::nodes(1).toml("[media]\nupload_bytes_per_second = 2000000");
    let (cluster, _sms_inbox) = start(setup).await?;
    let users = add_users(&cluster, 0..2).await?;
    let mut attacker = log_in_xmpp(&cluster, &users[0]).await?;
    let mut paths = Vec::new();
    for _ in 0..UPLOADS {
        paths.push((
            request_upload_slot(&mut attacker, FILE_BYTES).await?.0,
            FILE_BYTES,
        ));
    }
    let mut victim = log_in_xmpp(&cluster, &users[1]).await?;
    paths.push((
        request_upload_slot(&mut victim, 2 * FILE_BYTES).await?.0,
        2 * FILE_BYTES,
    ));
    let completed = Cell::new(0);
    let uploads = paths.iter().map(async |(path, bytes)| {
        upload(&cluster, path, *bytes).await?;
        anyhow::Ok(completed.replace(completed.get() + 1))
    });
    let ranks = try_join_all(uploads).await?;
    ensure!(ranks[UPLOADS] < UPLOADS / 4, "{ranks:?}");
    cluster.tear_down().await
}

/// Two nodes are idle while a service account opens 1,000 sessions on the third.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn sessions_of_one_user_do_not_trigger_rebalancing() -> Result<()> {
    /// Time to wait for rebalancing, which starts after 5 s and considers the last 4 s.
    const BALANCING_WAIT_MS: u64 = 12_000;
    let cluster = TestCluster::start(Setup::nodes(3)).await?;
    let grpc = GrpcConnection::connect(&cluster).await?;
    let bot = cluster.add_device("bot", "bot").await?;
    let mut bystanders = Vec::new();
    for user in add_users(&cluster, 0..20).await? {
        bystanders.push(grpc.open_session(hello(&user, false)).await?);
    }
    let sessions = stream::iter(0..1_000).map(async |_| {
        let grpc = GrpcConnection::connect(&cluster).await?;
        grpc.open_session(hello(&bot, false)).await
    });
    let _sessions: Vec<_> = sessions.buffered(10).try_collect().await?;
    tokio::time::sleep(std::time::Duration::from_millis(BALANCING_WAIT_MS)).await;
    for session in &mut bystanders {
        session.send(&frame(In::Ping(Ping::default())));
        let frame = session.expect_frame().await?;
        ensure!(matches!(frame, Out::Pong(_)), "{frame:?}");
    }
    cluster.tear_down().await
}
