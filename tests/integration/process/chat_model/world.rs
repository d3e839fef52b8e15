//! A node and real devices, next to the model of what they should show.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use roost_client::wire::basic_auth_header;
use roost_client::{Client, Credentials, SendOptions, Status};
use roost_dev_cluster::SmsSink;
use roost_proto::accounts::accounts_client::AccountsClient;
use roost_proto::accounts::{CreateGroupRequest, UpdateProfileRequest};
use roost_test_harness::backups::Backups;
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use super::agreement;
use super::check::{compare, compare_files, compare_members};
use super::link::{Link, Mode};
use super::model::{ANN, Archive, BOB, CAROL, DeviceId, Model, UserId, profile_name};
use super::screen::Screen;
use super::steps::Plan;
use crate::STEP_TIMEOUT;
use crate::backups::account_client;
use crate::encryption::register;
use crate::sdk_devices::{App, Device, Sdk};

/// Sends each user a marker, which shows how far their devices have received.
const MARKER_SENDER: &str = "+15550009";
/// The users' registration lock.
pub(super) const LOCK: &str = "open sesame";
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub(super) struct World {
    pub(super) cluster: TestCluster,
    pub(super) model: Model,
    pub(super) phones: BTreeMap<DeviceId, Phone>,
    pub(super) archives: Vec<(UserId, PathBuf, Archive)>,
    pub(super) backups: Backups,
    pub(super) has_restored: bool,
    /// The users who have registered again. The server limits the PINs per number.
    pub(super) registered: Vec<UserId>,
    /// The actions so far, in words.
    pub(super) trace: Vec<String>,
    /// The time that devices get to agree with the model.
    timeout: Duration,
    pub(super) marker_credentials: Credentials,
    marker_client: Client,
    counter: usize,
    pub(super) sms: SmsSink,
    _sms_directory: tempfile::TempDir,
}

pub(super) struct Phone {
    pub(super) device: Device,
    pub(super) screen: Screen,
    pub(super) link: Link,
    pub(super) app: App,
}

impl World {
    /// Starts a node with a group of Ann and Bob.
    pub(super) async fn start(plan: &Plan, timeout: Duration) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let sms = SmsSink::start(directory.path()).await?;
        let history_ms = if plan.has_history { 3_600_000 } else { 0 };
        let settings = format!("[queue]\nhistory_ms = {history_ms}");
        let setup = Setup::nodes(1).shards(1).toml(settings);
        let mut cluster = TestCluster::prepare(setup, |config| config.sms_sink(&sms))?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let marker_credentials = cluster.add_device(MARKER_SENDER, "phone").await?;
        let mut world = Self {
            marker_client: connect_marker(&cluster, &marker_credentials)?,
            marker_credentials,
            backups: Backups::create(&cluster).await?,
            cluster,
            model: Model::default(),
            phones: BTreeMap::new(),
            archives: Vec::new(),
            has_restored: false,
            registered: Vec::new(),
            trace: vec![format!(
                "server history: {}, encrypted: {}",
                plan.has_history, plan.is_encrypted
            )],
            timeout,
            counter: 0,
            sms,
            _sms_directory: directory,
        };
        world.model.has_history = plan.has_history;
        world.model.is_encrypted = plan.is_encrypted;
        world.model.group = ["group.model", "group.e2e.model"][usize::from(plan.is_encrypted)];
        // These devices set the accounts up, and are then removed.
        let mut accounts = BTreeMap::new();
        for user in [ANN, BOB, CAROL] {
            let credentials = match plan.is_encrypted {
                true => register(&world.cluster, &mut world.sms, user).await?,
                false => world.cluster.add_device(user, "first").await?,
            };
            let profile = UpdateProfileRequest {
                name: Some(profile_name(user)),
                ..UpdateProfileRequest::default()
            };
            let account = account_client(&world.cluster, &credentials)?;
            account.update_profile(profile).await?;
            account.set_registration_lock(LOCK, "").await?;
            accounts.insert(user, (account, credentials));
        }
        for (user, sdk) in [ANN, ANN, BOB, BOB, CAROL].into_iter().zip(plan.sdks) {
            let id = world.next_number();
            let mut phone = world.open(id, sdk).await?;
            let code = accounts[user].0.create_link_code().await?.code;
            phone.device.redeem(code, user, &format!("d{id}")).await?;
            world.phones.insert(id, phone);
            world.model.link(id, user);
            world.trace.push(format!("{id} is {user} on {sdk:?}"));
        }
        create_group(&world.cluster, &accounts[ANN].1, world.model.group).await?;
        for (_, credentials) in accounts.values() {
            world.cluster.remove_device(credentials).await?;
        }
        world.model.members.insert(ANN);
        world.model.rename("Group");
        world.model.add_member(BOB);
        Ok(world)
    }

    /// Returns a number that is unique within the run.
    pub(super) fn next_number(&mut self) -> usize {
        self.counter += 1;
        self.counter
    }

    /// Starts a device with an empty store.
    pub(super) async fn open(&self, id: DeviceId, sdk: Sdk) -> Result<Phone> {
        let link = Link::start(&sdk.url(&self.cluster)).await?;
        let app = App {
            sdk,
            store: self.cluster.directory().join(format!("{id}.db")),
            urls: vec![link.url.clone()],
            is_encrypted: self.model.is_encrypted,
        };
        Ok(Phone {
            device: app.open(None).await?,
            screen: Screen::default(),
            link,
            app,
        })
    }

    pub(super) fn phone(&mut self, id: DeviceId) -> &mut Phone {
        self.phones.get_mut(&id).expect("the device exists")
    }

    pub(super) async fn go_offline(&mut self, id: DeviceId) -> Result<()> {
        self.model.go_offline(id);
        self.phone(id).link.set_mode(Mode::Cut);
        self.eventually(async |world| {
            let is_connected = world.phone(id).device.is_connected().await?;
            ensure!(!is_connected, "device {id} is still connected");
            Ok(())
        })
        .await
    }

    /// Connects a device, without waiting for its session.
    pub(super) async fn go_online(&mut self, id: DeviceId) -> Result<()> {
        self.model.go_online(id);
        self.phone(id).link.set_mode(Mode::Open);
        self.phone(id).device.reconnect().await
    }

    /// Replaces the marker's client, which does not know that a restore has lost its producer.
    pub(super) fn reconnect_marker(&mut self) -> Result<()> {
        self.marker_client = connect_marker(&self.cluster, &self.marker_credentials)?;
        Ok(())
    }

    /// Waits until the online devices have received and acknowledged what was queued for them, and
    /// have emptied their outboxes.
    pub(super) async fn settle(&mut self) -> Result<()> {
        // A device knows what to resend only once it has a session.
        self.pass_marker().await?;
        self.flush().await
    }

    /// Waits until the server has answered the online devices' outboxes.
    async fn flush(&mut self) -> Result<()> {
        for id in self.online_devices() {
            self.eventually(async |world| {
                let count = world.phone(id).device.pending_count().await?;
                ensure!(count == 0, "device {id} has {count} unsent messages");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }

    /// Waits until nothing is in flight, and the online devices agree with the model and with each
    /// other.
    pub(super) async fn check(&mut self, includes_files: bool) -> Result<()> {
        self.flush().await?;
        self.eventually(async |world| {
            let mut views = BTreeMap::new();
            for id in world.online_devices() {
                let phone = world.phones.get_mut(&id).context("no such device")?;
                let view = compare(&world.model, world.has_restored, id, phone).await;
                views.insert(id, view.with_context(|| format!("device {id}"))?);
                if includes_files {
                    compare_files(&world.model, id, &mut phone.device).await?;
                }
            }
            agreement::compare(&world.model, &views)
        })
        .await?;
        self.model.revising.clear();
        Ok(())
    }

    /// Checks that a device that has just gone offline still knows the group.
    pub(super) async fn check_offline(&mut self, id: DeviceId) -> Result<()> {
        let user = self.model.devices[&id].user;
        if self.model.members.contains(user) {
            let group = self.model.group;
            let members = self.phone(id).device.members(group).await?;
            compare_members(&self.model, &members)?;
        }
        Ok(())
    }

    /// Retries until `attempt` succeeds. At the timeout, returns its last error.
    pub(super) async fn eventually<T>(
        &mut self,
        mut attempt: impl AsyncFnMut(&mut Self) -> Result<T>,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        loop {
            let result = attempt(self).await;
            if result.is_ok() || Instant::now() > deadline {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) fn online_devices(&self) -> Vec<DeviceId> {
        let devices = self.model.devices.iter();
        let online = devices.filter(|(_, device)| device.is_online);
        online.map(|(id, _)| *id).collect()
    }

    async fn pass_marker(&mut self) -> Result<()> {
        let marker = format!("marker {}", self.next_number());
        let mut users: Vec<_> = (self.online_devices().iter())
            .map(|id| self.model.devices[id].user)
            .collect();
        users.sort_unstable();
        users.dedup();
        let client = &self.marker_client;
        let deliveries = users.into_iter().map(async |user| {
            let handle = client.send(user, marker.clone(), SendOptions::default());
            let response = handle.await?.await?;
            anyhow::Ok(client.wait_status(&response, Status::Delivered).await?)
        });
        let deliveries = futures::future::try_join_all(deliveries);
        with_timeout(STEP_TIMEOUT, "the marker's receipts", deliveries).await??;
        for id in self.online_devices() {
            self.eventually(async |world| {
                let last = world.phone(id).device.messages(MARKER_SENDER, 1).await?;
                let has_marker = last.iter().any(|message| message.text == marker);
                ensure!(has_marker, "device {id} does not receive messages");
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

fn connect_marker(cluster: &TestCluster, credentials: &Credentials) -> Result<Client> {
    let mut options = cluster.client_options(credentials);
    options.watch = true;
    Ok(Client::connect(options)?)
}

/// Creates the group at its fixed address. The clients would choose a random one.
async fn create_group(cluster: &TestCluster, owner: &Credentials, group: &str) -> Result<()> {
    let mut request = tonic::Request::new(CreateGroupRequest {
        group: group.into(),
        name: "Group".into(),
        members: vec![BOB.into()],
    });
    let authorization = basic_auth_header(owner).parse()?;
    request
        .metadata_mut()
        .insert("authorization", authorization);
    let mut client = AccountsClient::connect(Sdk::Native.url(cluster)).await?;
    client.create_group(request).await?;
    Ok(())
}
