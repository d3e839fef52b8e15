//! The default limits allow legitimate bursts of load.

use anyhow::{Result, anyhow, ensure};
use futures::future::try_join_all;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use roost_client::Credentials;
use roost_proto::accounts::VerifyPinRequest;
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_test_harness::test_cluster::Setup;

use super::raw_clients::{GrpcConnection, frame};
use super::shared_budget_exhaustion::{BEHIND_PROXY_SETTINGS, request_pin};
use super::{accounts, add_users, hello, phone, start};

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn gateway_reconnects_100_sessions_on_one_connection() -> Result<()> {
    let (cluster, _sms_inbox) = start(Setup::nodes(1)).await?;
    let users = add_users(&cluster, 0..100).await?;
    // Pause the node so that it receives all requests simultaneously.
    cluster.local.node(1).pause()?;
    let grpc = GrpcConnection::connect(&cluster).await?;
    let mut sessions = Vec::new();
    for user in &users {
        let hello = frame(In::Hello(hello(user, true)));
        sessions.push(grpc.start_session(&hello).await?);
    }
    cluster.local.node(1).resume()?;
    for first in try_join_all(sessions.iter_mut().map(|session| session.expect_frame())).await? {
        ensure!(matches!(first, Out::Welcome(_)), "{first:?}");
    }
    cluster.finish().await
}

/// The calls are not retried, so success means that none of them was rate limited.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn five_hundred_users_join_through_one_invite_link() -> Result<()> {
    let (cluster, _sms_inbox) = start(Setup::nodes(1)).await?;
    let users = add_users(&cluster, 0..501).await?;
    let owner = accounts(&cluster)?.login(&users[0])?;
    let group = owner.create_group("Festival", Vec::new()).await?.group;
    let join = roost_proto::accounts::JoinGroupRequest {
        code: owner.create_group_invite(&group).await?,
        group: group.clone(),
    };
    let joins = stream::iter(&users[1..]).map(async |user| {
        let grpc = GrpcConnection::connect(&cluster).await?;
        grpc.call_ok(user, "JoinGroup", &join).await
    });
    let _: Vec<_> = joins.buffer_unordered(50).try_collect().await?;
    ensure!(owner.group(&group).await?.members.len() == users.len());
    cluster.finish().await
}

/// Looking up the address book consumes the entire lookup budget. Creating the last few groups
/// exceeds the teacher's rate limit, so the client library has to wait.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn teacher_creates_several_groups_from_the_same_500_contacts() -> Result<()> {
    let (cluster, _sms_inbox) = start(Setup::nodes(1)).await?;
    let users = add_users(&cluster, 0..501).await?;
    let teacher = accounts(&cluster)?.login(&users[500])?;
    let mut contacts = Vec::new();
    for numbers in [0..500, 1_000..1_800, 2_000..2_800] {
        contacts.extend(teacher.find_contacts(numbers.map(phone).collect()).await?);
    }
    let members: Vec<_> = contacts.into_iter().map(|contact| contact.user).collect();
    ensure!(members.len() == 500);
    for _ in 0..5 {
        teacher.create_group("School", members.clone()).await?;
    }
    cluster.finish().await
}

/// Users sign up 20 at a time, without retries. Every tenth user needs a second SMS.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn office_of_300_signs_up_from_one_address() -> Result<()> {
    let (cluster, sms_inbox) = start(Setup::nodes(1).toml(BEHIND_PROXY_SETTINGS)).await?;
    let sign_up = async |number| {
        let office = GrpcConnection::connect(&cluster)
            .await?
            .with_forwarded_for("192.0.2.1");
        let to_error = |error| anyhow!("user {number}: {error:?}");
        if number % 10 == 0 {
            let mistyped_request = request_pin(&office, 1_000 + number).await?;
            mistyped_request.map_err(to_error)?;
        }
        let request = request_pin(&office, number).await?.map_err(to_error)?;
        let verify = VerifyPinRequest {
            pin: sms_inbox.wait_for_pin(&request.phone, 0).await?,
            user: request.phone,
            secret: request.secret,
            device_name: "phone".to_owned(),
            key: Credentials::generate_key(),
            ..VerifyPinRequest::default()
        };
        office
            .call(None, "VerifyPin", &verify)
            .await?
            .map_err(to_error)
    };
    let sign_ups = stream::iter(0..300).map(sign_up).buffer_unordered(20);
    tokio::select! {
        result = sign_ups.try_collect::<Vec<_>>() => drop(result?),
        () = sms_inbox.receive() => {}
    }
    cluster.finish().await
}
