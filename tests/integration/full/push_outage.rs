//! A long outage of the push service.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use roost_client::wire::accounts::PushService;
use roost_client::{Accounts, Client, SendOptions};
use roost_dev_cluster::SmsSink;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

const PHONES: usize = 100;
const OUTAGE_DURATION: Duration = Duration::from_secs(600);
/// Maximum number of push service calls per phone during the outage. A node makes five attempts,
/// then backs off for 30 s.
const CALLS_MAX: usize = 100;
/// Timeout for the last phone to be notified once the service is back.
const PUSH_TIMEOUT: Duration = Duration::from_secs(90);
/// Time to wait to confirm that no duplicate notifications arrive.
const QUIET_PERIOD: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(30);

/// Push notifications survive a ten-minute outage of the push service, the service is not flooded
/// during or after the outage, and each phone is notified once. A webhook rejects all calls for ten
/// minutes while each of 100 offline phones has a message queued.
#[tokio::test]
#[ignore = "run with `cargo xtask test slow`"]
async fn push_notifications_survive_ten_minute_outage() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut sink = SmsSink::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(3), |config| config.sms_sink(&sink))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    sink.reject_all(Some(503));
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let ann = cluster.add_device("+15550001", "phone").await?;
    let ann = Client::connect(cluster.client_options(&ann))?;
    let mut pending = BTreeSet::new();
    for number in 0..PHONES {
        let phone = cluster
            .add_device(&format!("+15551{number:04}"), "phone")
            .await?;
        let account = accounts.login(&phone)?;
        account
            .set_push_target(PushService::Webhook, &phone.user)
            .await?;
        let request = ann.send(&phone.user, "Are you there?", SendOptions::default());
        with_timeout(TIMEOUT, "the message to be accepted", request)
            .await??
            .await?;
        pending.insert(phone.user);
    }
    tokio::time::sleep(OUTAGE_DURATION).await;
    let rejected_calls = sink.rejected_count();
    println!("{rejected_calls} calls for {PHONES} phones while the service was down");
    ensure!(
        (PHONES..=PHONES * CALLS_MAX).contains(&rejected_calls),
        "{rejected_calls} calls were rejected"
    );
    sink.reject_all(None);
    while !pending.is_empty() {
        let push = with_timeout(PUSH_TIMEOUT, "a push notification", sink.next_push()).await?;
        ensure!(
            pending.remove(&push.user),
            "{} was notified twice",
            push.user
        );
    }
    let duplicate = tokio::time::timeout(QUIET_PERIOD, sink.next_push()).await;
    ensure!(duplicate.is_err(), "duplicate notification: {duplicate:?}");
    ann.close().await;
    cluster.finish().await
}
