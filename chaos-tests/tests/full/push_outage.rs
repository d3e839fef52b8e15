//! A push service that is down for long.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, ensure};
use roost_chaos_tests::test_cluster::{Setup, TestCluster, within};
use roost_client::wire::accounts::PushService;
use roost_client::{Accounts, Client, SendOptions};
use roost_local::Texts;

const PHONES: usize = 100;
const DOWN: Duration = Duration::from_secs(600);
/// Calls for each phone meanwhile. A node makes five, and then waits for half a minute.
const CALLS_MAX: usize = 100;
/// Time until the last phone is woken, when the service is back.
const WOKEN_WITHIN: Duration = Duration::from_secs(90);
/// Time in which no phone may be woken again.
const QUIET: Duration = Duration::from_secs(60);
const LIMIT: Duration = Duration::from_secs(30);

/// Goal: no wake-up is lost while the push service is down for ten minutes, the service is not flooded meanwhile or afterwards, and each
/// phone is woken once. Method: a webhook that rejects all calls for so long, and a message to each of 100 phones that sleep.
#[tokio::test]
async fn a_push_service_may_be_down_for_ten_minutes() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let mut texts = Texts::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(3), |config| config.texts(&texts))?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    texts.reject_all(Some(503));
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let ann = cluster.add_device("+15550001", "phone").await?;
    let ann = Client::connect(cluster.anywhere(&ann))?;
    let mut asleep = BTreeSet::new();
    for number in 0..PHONES {
        let phone = cluster
            .add_device(&format!("+15551{number:04}"), "phone")
            .await?;
        let account = accounts.login(&phone)?;
        account
            .set_push_target(PushService::Webhook, &phone.user)
            .await?;
        let sending = ann.send(&phone.user, "Are you there?", SendOptions::default());
        within(LIMIT, "the first tick", sending).await??.await?;
        asleep.insert(phone.user);
    }
    tokio::time::sleep(DOWN).await;
    let rejected = texts.rejected();
    println!("{rejected} calls for {PHONES} phones while the service was down");
    ensure!(
        (PHONES..=PHONES * CALLS_MAX).contains(&rejected),
        "{rejected} calls were rejected"
    );
    texts.reject_all(None);
    while !asleep.is_empty() {
        let wake = within(WOKEN_WITHIN, "a wake-up", texts.next_wake()).await?;
        ensure!(asleep.remove(&wake.user), "{} was woken twice", wake.user);
    }
    let again = tokio::time::timeout(QUIET, texts.next_wake()).await;
    ensure!(again.is_err(), "woken again: {again:?}");
    ann.close().await;
    cluster.pass().await
}
