//! Tests for the abuse limits in `docs/operate/security.md`, and for the legitimate load that those
//! limits must allow.
//!
//! The tests derive their requests from the protocol descriptors and the node's source code, so
//! they automatically cover requests that are added later.

mod account_enumeration;
mod amplification;
mod connection_memory;
mod head_of_line_blocking;
mod limits_allow_bursts;
mod raw_clients;
mod request_generator;
mod shared_budget_exhaustion;

use std::time::SystemTime;

use anyhow::{Context as _, Result, ensure};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use prost::Message as _;
use raw_clients::{GrpcConnection, Session};
use roost_client::{Accounts, Credentials};
use roost_proto::accounts::{ChangeGroupRequest, CreateGroupRequest};
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{self, Attach, GroupNotice, Hello, client_frame};
use roost_test_harness::fake_sms_inbox::SmsInbox;
use roost_test_harness::test_cluster::{Setup, TestCluster};
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};

/// Starts one node that can send SMS. Unlike in other tests, message rate limits are enforced.
async fn start(setup: Setup) -> Result<(TestCluster, SmsInbox)> {
    let mut sms_inbox = SmsInbox::start().await?;
    let mut cluster = TestCluster::prepare(setup, |config| sms_inbox.configure(config))?;
    let env = &mut cluster.local.node_mut(1).overrides_mut().env;
    env.retain(|name, _| !name.to_string_lossy().ends_with("_PER_SECOND"));
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    Ok((cluster, sms_inbox))
}

/// Returns a valid phone number.
fn phone(number: usize) -> String {
    format!("+49151{number:08}")
}

/// Creates an account for each phone number in this range.
async fn add_users(
    cluster: &TestCluster,
    numbers: std::ops::Range<usize>,
) -> Result<Vec<Credentials>> {
    let add = async |number| cluster.add_device(&phone(number), "phone").await;
    stream::iter(numbers)
        .map(add)
        .buffered(16)
        .try_collect()
        .await
}

/// Returns an accounts client for the first node.
fn accounts(cluster: &TestCluster) -> Result<Accounts> {
    let server = cluster.local.node(1).client_url();
    Ok(Accounts::new(vec![server])?.trust(cluster.trust()))
}

fn hello(device: &Credentials, attach: bool) -> Hello {
    Hello {
        user: device.user.clone(),
        device: device.device,
        key: device.key.clone(),
        attach: attach.then(Attach::default),
        ..Hello::default()
    }
}

/// Returns a `Send` frame of kind `Text` at this producer position.
fn text_frame(to: String, position: u64, body: Vec<u8>) -> Result<v1::ClientFrame> {
    Ok(raw_clients::frame(client_frame::Frame::Send(v1::Send {
        id: format!("text-{position}"),
        to,
        producer_id: 1,
        position,
        kind: v1::Kind::Text.into(),
        body: body.into(),
        sent_at_ms: SystemTime::UNIX_EPOCH.elapsed()?.as_millis() as u64,
        ..v1::Send::default()
    })))
}

/// Sends `count` messages with this body, and fails unless all are accepted.
async fn send_texts(
    cluster: &TestCluster,
    from: &Credentials,
    to: &str,
    count: u64,
    body: &[u8],
) -> Result<()> {
    let grpc = GrpcConnection::connect(cluster).await?;
    let mut session = grpc.open_session(hello(from, false)).await?;
    for position in 1..=count {
        session.send(&text_frame(to.to_owned(), position, body.to_vec())?);
        let frame = session.expect_frame().await?;
        let is_accepted = matches!(&frame, Frame::Send(response) if response.error.is_none());
        ensure!(is_accepted, "{frame:?}");
    }
    Ok(())
}

/// Adds an XMPP device to the account, and logs it in.
async fn log_in_xmpp(cluster: &TestCluster, device: &Credentials) -> Result<XmppClient> {
    let account = Account::add(&accounts(cluster)?, device).await?;
    let mut client = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &account).await?;
    client.bind().await?;
    Ok(client)
}

/// Sends an `<iq>` with this id, and returns its response.
async fn query(client: &mut XmppClient, id: &str, iq: &str) -> Result<String> {
    client.send_raw(iq).await?;
    loop {
        let element = client.read_element().await.with_context(|| iq.to_owned())?;
        if attribute(&element, "id") == Some(id) {
            return Ok(element);
        }
    }
}

/// Waits for the asynchronous effects of earlier requests in a single-shard cluster.
struct Barrier {
    grpc: GrpcConnection,
    owner: Credentials,
    guest: String,
    session: Session,
    group: String,
}

impl Barrier {
    async fn new(cluster: &TestCluster) -> Result<Self> {
        // The canary prefix exempts the account from the message rate limits.
        let name = format!("canary-{:x}", rand::random::<u32>());
        let owner = cluster.add_device(&name, "phone").await?;
        let guest = format!("{name}-guest");
        cluster.add_device(&guest, "phone").await?;
        let grpc = GrpcConnection::connect(cluster).await?;
        let session = grpc.open_session(hello(&owner, true)).await?;
        let create = CreateGroupRequest {
            group: format!("group.{name}"),
            name: "barrier".to_owned(),
            members: Vec::new(),
        };
        grpc.call_ok(&owner, "CreateGroup", &create).await?;
        Ok(Self {
            grpc,
            owner,
            guest,
            session,
            group: create.group,
        })
    }

    /// Waits until the outboxes have processed all earlier rows, and the rows that those cause.
    ///
    /// Adding a member takes the longest path: the invitation, its response, and the notice to the
    /// other members. Responses have an outbox of their own, so the barrier adds a member too, and
    /// queues behind earlier rows at every step.
    async fn wait(&mut self) -> Result<()> {
        let group = self.group.clone();
        let add = ChangeGroupRequest {
            group: group.clone(),
            add: vec![self.guest.clone()],
            ..ChangeGroupRequest::default()
        };
        self.grpc.call_ok(&self.owner, "ChangeGroup", &add).await?;
        self.wait_for_notice(|notice| notice.added.contains(&add.add[0]))
            .await?;
        let remove = ChangeGroupRequest {
            group,
            remove: add.add,
            ..ChangeGroupRequest::default()
        };
        self.grpc
            .call_ok(&self.owner, "ChangeGroup", &remove)
            .await?;
        self.wait_for_notice(|notice| !notice.removed.is_empty())
            .await
    }

    async fn wait_for_notice(&mut self, is_expected: impl Fn(GroupNotice) -> bool) -> Result<()> {
        loop {
            let Frame::Entries(entries) = self.session.expect_frame().await? else {
                continue;
            };
            for envelope in entries.entries.into_iter().filter_map(|it| it.envelope) {
                let notice = v1::Notice::decode(envelope.body)?.notice;
                if let Some(v1::notice::Notice::GroupChanged(change)) = notice
                    && is_expected(change)
                {
                    return Ok(());
                }
            }
        }
    }
}
