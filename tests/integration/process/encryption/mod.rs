//! Tests of end-to-end encryption with both SDKs. `chat_model` covers ordinary use.

mod files;
mod groups;
mod hostile_server;
mod marked_content;
mod proxy;
mod recovery;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU8, Ordering};

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_dev_cluster::SmsSink;
use roost_encryption::{Keyring, MemoryStorage};
use roost_proto::accounts::accounts_client::AccountsClient;
use roost_proto::accounts::{RequestPinRequest, VerifyPinRequest};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use tonic::transport::Endpoint;

use self::proxy::Proxy;
use crate::STEP_TIMEOUT;
use crate::sdk_devices::{App, Device, Sdk, Stored};

/// The SDKs of a pair of users, in both orders.
const PAIRS: [[Sdk; 2]; 2] = [
    [Sdk::Native, Sdk::TypeScript],
    [Sdk::TypeScript, Sdk::Native],
];

struct Fixture {
    cluster: TestCluster,
    sms: SmsSink,
    /// Has the devices' stores, which must not be among the nodes' files.
    directory: tempfile::TempDir,
    count: u32,
    proxies: Vec<Proxy>,
}

/// A user on one device.
struct User {
    id: String,
    app: App,
    device: Device,
}

impl Fixture {
    async fn start(setup: Setup) -> Result<Self> {
        Self::start_with(setup, |_| {}).await
    }

    async fn start_with(setup: Setup, configure: impl FnOnce(&mut TestCluster)) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let sms = SmsSink::start(directory.path()).await?;
        let mut cluster = TestCluster::prepare(setup, |config| config.sms_sink(&sms))?;
        configure(&mut cluster);
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        Ok(Self {
            cluster,
            sms,
            directory,
            count: 0,
            proxies: Vec::new(),
        })
    }

    /// Returns an app with an empty store.
    fn app(&mut self, sdk: Sdk) -> App {
        self.count += 1;
        App {
            sdk,
            store: self.directory.path().join(format!("{}.db", self.count)),
            urls: sdk.urls(&self.cluster),
            is_encrypted: true,
        }
    }

    /// Registers a new number.
    async fn user(&mut self, sdk: Sdk) -> Result<User> {
        let app = self.app(sdk);
        self.sign_up(app, format!("+49151{:08}", self.count)).await
    }

    /// Registers a new number on a device whose traffic passes through a proxy.
    async fn user_behind_proxy(&mut self, sdk: Sdk) -> Result<(User, Proxy)> {
        let mut app = self.app(sdk);
        let proxy = Proxy::start(sdk, &app.urls[0]).await?;
        app.urls = vec![proxy.url.clone()];
        let user = self.sign_up(app, format!("+49151{:08}", self.count));
        Ok((user.await?, proxy))
    }

    /// Registers a user's number on a new device, from another address.
    async fn replace(&mut self, user: User, is_encrypted: bool) -> Result<User> {
        let mut app = self.app(user.app.sdk);
        let proxy = Proxy::start(app.sdk, &app.urls[0]).await?;
        (app.urls, app.is_encrypted) = (vec![proxy.url.clone()], is_encrypted);
        self.proxies.push(proxy);
        self.sign_up(app, user.id).await
    }

    async fn sign_up(&mut self, app: App, id: String) -> Result<User> {
        let mut device = app.open(None).await?;
        device.sign_up(&mut self.sms, [&id, "phone", ""]).await?;
        Ok(User { id, app, device })
    }

    async fn link(&mut self, user: &mut User, sdk: Sdk) -> Result<User> {
        let (app, id) = (self.app(sdk), user.id.clone());
        let mut device = app.open(None).await?;
        (user
            .device
            .link(&mut device, &id, &format!("d{}", self.count)))
        .await?;
        Ok(User { id, app, device })
    }
}

impl User {
    async fn restart(&mut self) -> Result<()> {
        self.device.kill().await?;
        self.device = self.app.open(None).await?;
        Ok(())
    }

    /// Sends a text, and waits until it has this status.
    async fn send(&mut self, chat: &str, text: &str, status: &str) -> Result<Stored> {
        self.device.send(chat, text, None).await?;
        self.find(chat, text, |it| it.status == status).await
    }

    /// Waits for a message with this text that meets a condition.
    async fn find(
        &mut self,
        chat: &str,
        text: &str,
        condition: impl Fn(&Stored) -> bool,
    ) -> Result<Stored> {
        let mut found = None;
        let wait = poll_until(STEP_TIMEOUT, text, async || {
            let messages = self.device.stored(chat, 1_000).await?.into_iter();
            found = messages.rev().find(|it| it.shown.text == text);
            Ok(found.clone().filter(&condition))
        });
        let result = wait.await;
        result.with_context(|| format!("{:?} has {found:?}", self.app.sdk))
    }

    /// Waits until a chat ends with the last of these lines, and checks that it has exactly them. A
    /// line is a text, which is marked if it is not encrypted, or a kind of content in brackets.
    async fn expect(&mut self, chat: &str, expected: &[&str]) -> Result<()> {
        let mut lines = Vec::new();
        let wait = poll_until(STEP_TIMEOUT, "the last line", async || {
            let messages = self.device.stored(chat, 1_000).await?.into_iter();
            let messages = messages
                .filter(|it| it.shown.kind != "groupChanged" && it.shown.details != "newMember");
            lines = messages.map(describe).collect();
            Ok((lines.last().map(String::as_str) == expected.last().copied()).then_some(()))
        });
        let result = wait.await;
        ensure!(lines == expected, "{:?} shows {lines:?}", self.app.sdk);
        result
    }
}

fn describe(
    Stored {
        shown,
        is_encrypted,
        ..
    }: Stored,
) -> String {
    match shown.details.as_str() {
        Some(change) => format!("<{change}>"),
        None if shown.text.is_empty() => format!("<{}>", shown.kind),
        None if is_encrypted => shown.text,
        None => format!("plain {}", shown.text),
    }
}

/// Returns an unused loopback address. One address must wait between two PINs for a number.
fn new_source() -> SocketAddr {
    static COUNT: AtomicU8 = AtomicU8::new(1);
    ([127, 1, COUNT.fetch_add(1, Ordering::Relaxed), 1], 0).into()
}

/// Returns the record of a device that exists nowhere else.
fn new_record() -> Vec<u8> {
    let Ok(record) = Keyring::new(&mut MemoryStorage::default(), "", 0).record();
    record
}

/// Registers an encrypted account whose only device never decrypts anything.
pub(crate) async fn register(
    cluster: &TestCluster,
    sms: &mut SmsSink,
    user: &str,
) -> Result<Credentials> {
    let node = Endpoint::from_shared(Sdk::Native.url(cluster))?;
    let node = node.local_address(Some(new_source().ip()));
    let mut client = AccountsClient::new(node.connect().await?);
    let [secret, key] = [(); 2].map(|()| Credentials::generate_key());
    let request = RequestPinRequest {
        phone: user.into(),
        secret: secret.clone(),
        ..RequestPinRequest::default()
    };
    client.request_pin(request).await?;
    let sms = with_timeout(STEP_TIMEOUT, "the PIN", sms.next()).await?;
    let request = VerifyPinRequest {
        user: user.into(),
        secret,
        pin: sms.pin().into(),
        device_name: "first".into(),
        key: key.clone(),
        record: new_record().into(),
        ..VerifyPinRequest::default()
    };
    Ok(Credentials {
        user: user.into(),
        device: client.verify_pin(request).await?.into_inner().device,
        device_name: "first".into(),
        key,
    })
}
