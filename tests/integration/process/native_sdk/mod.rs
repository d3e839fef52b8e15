//! Tests for `roost-sdk` against real nodes.

mod examples;
mod features;
mod history;
mod lifecycle;
mod moderation;

use anyhow::{Context as _, Result};
use roost_dev_cluster::SmsSink;
use roost_sdk::{Attachment, Content, DeliveryStatus, Message, Options, Roost};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};

use crate::STEP_TIMEOUT;

const ANN: &str = "+4915100000001";
const BOB: &str = "+4915100000002";

/// A node, and a directory for the devices' files.
struct Fixture {
    cluster: TestCluster,
    sms: SmsSink,
    directory: tempfile::TempDir,
}

impl Fixture {
    /// Starts a node with additional settings.
    async fn start_node(settings: &str) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let sms = SmsSink::start(directory.path()).await?;
        let mut cluster =
            TestCluster::prepare(Setup::nodes(1).shards(2).toml(settings), |config| {
                config.sms_sink(&sms)
            })?;
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        Ok(Self {
            cluster,
            sms,
            directory,
        })
    }

    /// Starts a node with additional settings, and signs up Ann and Bob.
    async fn start(settings: &str) -> Result<(Self, Roost, Roost)> {
        let mut fixture = Self::start_node(settings).await?;
        let ann = fixture.open(ANN).await?;
        let bob = fixture.open(BOB).await?;
        for (roost, phone) in [(&ann, ANN), (&bob, BOB)] {
            let request = roost.request_pin(phone.into(), None).await?;
            let sms = with_timeout(STEP_TIMEOUT, "the PIN", fixture.sms.next()).await?;
            roost
                .sign_up(request, sms.pin().into(), "My phone".into(), None)
                .await?;
        }
        Ok((fixture, ann, bob))
    }

    fn path(&self, name: &str) -> String {
        self.directory.path().join(name).display().to_string()
    }

    fn options(&self, name: &str) -> Options {
        Options {
            path: self.path(name),
            servers: self.cluster.local.client_urls(),
            storage_key: vec![7; 32],
            ..Options::default()
        }
    }

    async fn open(&self, name: &str) -> Result<Roost> {
        Ok(Roost::open(self.options(name)).await?)
    }

    /// Adds a device to Ann's account.
    async fn link(&self, ann: &Roost, name: &str) -> Result<Roost> {
        let device = self.open(name).await?;
        device
            .link_device(
                ANN.into(),
                ann.create_link_code().await?.code,
                name.into(),
                None,
            )
            .await?;
        Ok(device)
    }

    /// Sends Bob a random file with the caption `file`, and returns its content.
    async fn send_file(&self, ann: &Roost, size: usize) -> Result<Vec<u8>> {
        let path = self.path("random.bin");
        let mut bytes = vec![0; size];
        rand::fill(&mut bytes[..]);
        std::fs::write(&path, &bytes)?;
        let attachment = Attachment {
            path,
            mime_type: "application/zip".into(),
            text: "file".into(),
            ..Attachment::default()
        };
        ann.send_file(BOB.into(), attachment, None).await?;
        Ok(bytes)
    }
}

/// Repeats a query after each event until it has a result. A change without an event times out.
async fn until<T>(
    roost: &Roost,
    description: &str,
    query: impl AsyncFn() -> Result<Option<T>>,
) -> Result<T> {
    let events = roost.subscribe();
    let wait = async {
        loop {
            match query().await? {
                Some(value) => return Ok(value),
                None => events.next().await.context("the client is closed")?,
            };
        }
    };
    with_timeout(STEP_TIMEOUT, description, wait).await?
}

async fn messages(roost: &Roost, chat: &str) -> Result<Vec<Message>> {
    Ok(roost.get_messages(chat.into(), u32::MAX, None).await?)
}

async fn texts(roost: &Roost, chat: &str) -> Result<Vec<String>> {
    Ok(messages(roost, chat)
        .await?
        .into_iter()
        .filter(|message| !matches!(message.content, Content::KeysChanged { .. }))
        .map(|message| message.text)
        .collect())
}

/// Waits for a message with this text that meets a condition.
async fn find(
    roost: &Roost,
    chat: &str,
    text: &str,
    condition: fn(&Message) -> bool,
) -> Result<Message> {
    until(roost, text, async || {
        Ok(messages(roost, chat)
            .await?
            .into_iter()
            .find(|message| message.text == text && condition(message)))
    })
    .await
}

/// Sends a text and waits until it is delivered.
async fn deliver(roost: &Roost, chat: &str, text: &str) -> Result<Message> {
    roost.send(chat.into(), text.into(), None).await?;
    find(roost, chat, text, is_delivered).await
}

/// Downloads the file that [`Fixture::send_file`] has sent.
async fn download(bob: &Roost) -> Result<Vec<u8>> {
    bob.download(find(bob, ANN, "file", |_| true).await?)
        .await?;
    let message = find(bob, ANN, "file", is_downloaded).await?;
    Ok(bob
        .get_file(message)
        .await?
        .context("the file is missing")?
        .bytes)
}

fn is_delivered(message: &Message) -> bool {
    matches!(
        message.status,
        Some(DeliveryStatus::Delivered | DeliveryStatus::Read)
    )
}

fn is_downloaded(message: &Message) -> bool {
    matches!(&message.content, Content::File { metadata } if metadata.is_downloaded)
}
