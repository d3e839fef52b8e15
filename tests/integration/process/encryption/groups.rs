//! Encrypted groups, whose members sign in with an app's tokens.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_proto::accounts::TokenLoginRequest;
use roost_proto::accounts::accounts_client::AccountsClient;
use roost_sdk::GroupPatch;
use roost_test_harness::test_cluster::Setup;

use super::proxy::Proxy;
use super::{Fixture, User};
use crate::mock_app_backend::Backend;
use crate::sdk_devices::{App, Sdk};
use crate::unavailable_shard::choose_victims;

/// Longer than the server waits for one lookup of keys.
const BRIEF_OUTAGE: Duration = Duration::from_secs(5);

struct Site {
    fixture: Fixture,
    backend: Backend,
    _keys: tempfile::NamedTempFile,
}

impl Site {
    async fn start(setup: Setup) -> Result<Self> {
        let (backend, keys) = (Backend::new(1), tempfile::NamedTempFile::new()?);
        backend.publish(keys.path())?;
        let settings = format!("[app]\njwks = {:?}", keys.path());
        Ok(Self {
            fixture: Fixture::start(setup.toml(settings)).await?,
            backend,
            _keys: keys,
        })
    }

    async fn sign_in(&self, app: App, number: usize) -> Result<User> {
        let mut device = app.open(None).await?;
        let token = self.backend.token("EdDSA", &number.to_string(), 600);
        let id = device.sign_in(token, "app").await?;
        Ok(User { id, app, device })
    }

    /// Signs in this number of users. The second one has the TypeScript SDK.
    async fn users(&mut self, numbers: std::ops::Range<usize>) -> Result<Vec<User>> {
        let mut users = Vec::new();
        for number in numbers {
            let sdk = [Sdk::Native, Sdk::TypeScript][usize::from(number == 1)];
            let app = self.fixture.app(sdk);
            users.push(self.sign_in(app, number).await?);
        }
        Ok(users)
    }

    async fn add_bad_record(&self, number: usize) -> Result<()> {
        let request = TokenLoginRequest {
            token: self.backend.token("EdDSA", &number.to_string(), 600),
            device_name: "broken".into(),
            key: Credentials::generate_key(),
            record: vec![1; 169].into(),
        };
        let mut client = AccountsClient::connect(Sdk::Native.url(&self.fixture.cluster)).await?;
        Ok(client.token_login(request).await.map(drop)?)
    }
}

/// Everyone reads the group despite a bad record. A device that joins reads the next message, and a
/// removed member gets no key for it.
async fn chat(size: usize) -> Result<()> {
    let mut site = Site::start(Setup::nodes(1).shards(4)).await?;
    let mut app = site.fixture.app(Sdk::Native);
    let proxy = Proxy::start(app.sdk, &app.urls[0]).await?;
    app.urls = vec![proxy.url.clone()];
    let mut users = vec![site.sign_in(app, 0).await?];
    users.extend(site.users(1..size).await?);
    site.add_bad_record(2).await?;
    let ids: Vec<_> = users.iter().map(|user| user.id.clone()).collect();
    let members: Vec<_> = ids.iter().map(String::as_str).collect();
    let group = users[0].device.create_group(&members[1..]).await?;
    let lines = ["from 0", "from 1", "from 2"];
    for (index, line) in lines.into_iter().enumerate() {
        users[index].device.send(&group, line, None).await?;
        for user in &mut users {
            user.expect(&group, &lines[..=index]).await?;
        }
    }
    let extra = site.users(size..size + 1).await?.remove(0);
    let patch = |add, remove| GroupPatch {
        add,
        remove,
        ..GroupPatch::default()
    };
    let addition = users[0]
        .device
        .change_group(&group, patch(vec![extra.id], Vec::new()));
    ensure!(addition.await.is_ok() == (size < 256));

    let app = site.fixture.app(Sdk::Native);
    let mut laptop = site.sign_in(app, 1).await?;
    let removed = ids.last().context("the group is empty")?;
    (users[0]
        .device
        .change_group(&group, patch(Vec::new(), vec![removed.clone()])))
    .await?;
    let id = users[0].send(&group, "after", "delivered").await?.shown.id;
    laptop.find(&group, "after", |_| true).await?;
    {
        let state = proxy.state();
        let send = state
            .sends
            .iter()
            .rfind(|it| it.id == id)
            .context("it was not sent")?;
        ensure!(
            send.wrapped_keys.contains_key(&ids[1]) && !send.wrapped_keys.contains_key(removed)
        );
    }
    site.fixture.cluster.finish().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn only_the_current_devices_of_a_group_get_keys() -> Result<()> {
    chat(4).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn largest_group_chats_slow() -> Result<()> {
    chat(256).await
}

/// A member whose shard has no quorum blocks nobody, and reads the message later. If the outage is
/// brief, that includes the message of a sender who does not have their keys yet.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run with `cargo xtask test slow`"]
async fn stopped_shard_blocks_nobody_slow() -> Result<()> {
    let mut site = Site::start(Setup::nodes(5)).await?;
    let mut users = site.users(0..24).await?;
    let ids: Vec<_> = users.iter().map(|user| user.id.clone()).collect();
    let members: Vec<_> = ids.iter().map(String::as_str).collect();
    let group = users[0].device.create_group(&members[1..]).await?;
    for user in &mut users {
        user.find(&group, "", |_| true).await?;
    }
    let cluster = &mut site.fixture.cluster;
    let replicas = cluster.replica_nodes().await?;
    let (victims, _) = choose_victims(&replicas, cluster.shard_of(&group)).context("no victims")?;
    let (mut stopped, mut running): (Vec<_>, Vec<_>) = (users.into_iter())
        .partition(|user| victims.is_subset(&replicas[&cluster.shard_of(&user.id)]));
    ensure!(!stopped.is_empty());
    for node in &victims {
        cluster.kill(*node).await?;
    }
    running[0].device.send(&group, "before", None).await?;
    tokio::time::sleep(BRIEF_OUTAGE).await;
    for node in &victims {
        cluster.restart(*node).await?;
    }
    for user in stopped.iter_mut().chain(&mut running) {
        user.expect(&group, &["before"]).await?;
    }

    for node in &victims {
        cluster.kill(*node).await?;
    }
    // The removal makes the sender fetch everyone's keys.
    let mut leaver = running.pop().context("all shards are stopped")?;
    let patch = GroupPatch {
        remove: vec![leaver.id.clone()],
        ..GroupPatch::default()
    };
    leaver.device.change_group(&group, patch).await?;
    running[0].device.send(&group, "during", None).await?;
    for user in &mut running {
        user.expect(&group, &["before", "during"]).await?;
    }
    for node in &victims {
        cluster.restart(*node).await?;
    }
    for user in &mut stopped {
        user.expect(&group, &["before", "during"]).await?;
    }
    site.fixture.cluster.finish().await
}
