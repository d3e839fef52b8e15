//! Account enumeration is prevented: a user who has exhausted their lookup budget cannot determine
//! whether a stranger has an account.
//!
//! Two clusters differ only in whether the stranger has an account. The attacker sends the same
//! requests to both, and all responses must be identical except for timestamps and random values.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use roost_client::Credentials;
use roost_proto::accounts::{CreateGroupRequest, FindContactsRequest, GetProfilesRequest, Profile};
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{self, Code, ServerFrame};
use roost_test_harness::fake_sms_inbox::SmsInbox;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until};
use roost_test_harness::xmpp_client::{XmppClient, attribute};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::raw_clients::{GrpcConnection, Session, frame};
use super::request_generator::{RequestGenerator, RequestKind, descriptor, normalize};
use super::{Barrier, hello, log_in_xmpp, phone, query, raw_clients, request_generator, start};
use crate::STEP_TIMEOUT;

const ATTACKER: &str = "+4915200000001";
const STRANGER: &str = "+4915200000002";
const GROUP: &str = "group.own";

/// A topic that the stranger publishes with open access, and a profile topic.
const TOPICS: [&str; 2] = ["keys", "http://jabber.org/protocol/nick"];

/// Number of requests generated per field of a request kind, and the maximum number of requests per
/// kind.
const REQUESTS_PER_FIELD: usize = 8;
const REQUESTS_MAX: usize = 100;

/// Time after which a new session's queue is assumed to be empty.
const FIRST_PUSH_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

/// One of the two clusters, with the attacker's connections.
struct Fixture {
    cluster: TestCluster,
    grpc: GrpcConnection,
    barrier: Barrier,
    attacker: Credentials,
    /// A session that was opened before the budget was exhausted.
    early_session: Session,
    /// The attacker's second device, which receives all notices, copies, receipts and ephemeral
    /// events.
    observer: Session,
    xmpp: XmppClient,
    _stranger: Option<XmppClient>,
    _sms_inbox: SmsInbox,
}

/// Creates the stranger's account, makes as much of it public as possible, and brings the stranger
/// online.
async fn add_stranger(cluster: &TestCluster, grpc: &GrpcConnection) -> Result<XmppClient> {
    let stranger = cluster.add_device(STRANGER, "phone").await?;
    let profile = Profile {
        name: "Stranger".to_owned(),
        ..Profile::default()
    };
    grpc.call_ok(&stranger, "SetProfile", &profile).await?;
    let mut client = log_in_xmpp(cluster, &stranger).await?;
    let publish = "<presence/><iq type='set' id='p'><pubsub \
         xmlns='http://jabber.org/protocol/pubsub'><publish node='keys'><item id='1'><key \
         xmlns='test'/></item></publish><publish-options><x xmlns='jabber:x:data' \
         type='submit'><field \
         var='pubsub#access_model'><value>open</value></field></x></publish-options></pubsub></iq>";
    let response = query(&mut client, "p", publish).await?;
    ensure!(attribute(&response, "type") == Some("result"), "{response}");
    Ok(client)
}

fn empty_message(to: String) -> Result<v1::ClientFrame> {
    super::text_frame(to, 1, Vec::new())
}

fn format_message(descriptor: MessageDescriptor, bytes: &[u8]) -> Result<String> {
    let mut message = DynamicMessage::decode(descriptor, bytes)?;
    normalize(&mut message);
    Ok(format!("{:?}", bytes::Bytes::from(message.encode_to_vec())))
}

fn format_frame(frame: Out) -> Result<String> {
    let frame = ServerFrame { frame: Some(frame) }.encode_to_vec();
    format_message(descriptor("roost.v1.ServerFrame"), &frame)
}

impl Fixture {
    async fn start(has_account: bool) -> Result<Self> {
        let setup = Setup::nodes(1).shards(1);
        let setup = setup.toml("[session]\nmessages_per_second = 0\nbytes_per_second = 0");
        let (cluster, sms_inbox) = start(setup).await?;
        let grpc = GrpcConnection::connect(&cluster).await?;
        let attacker = cluster.add_device(ATTACKER, "phone").await?;
        let observer = cluster.add_device(ATTACKER, "observer").await?;
        let group = CreateGroupRequest {
            group: GROUP.to_owned(),
            name: "own".to_owned(),
            members: Vec::new(),
        };
        grpc.call_ok(&attacker, "CreateGroup", &group).await?;
        Ok(Self {
            barrier: Barrier::new(&cluster).await?,
            xmpp: log_in_xmpp(&cluster, &attacker).await?,
            early_session: grpc.open_session(hello(&attacker, false)).await?,
            observer: grpc.open_session(hello(&observer, true)).await?,
            _stranger: match has_account {
                true => Some(add_stranger(&cluster, &grpc).await?),
                false => None,
            },
            _sms_inbox: sms_inbox,
            attacker,
            grpc,
            cluster,
        })
    }

    /// Exhausts the lookup budget and overdraws it by an hour's worth, so that the budget does not
    /// refill during the test.
    async fn exhaust_lookup_budget(&mut self) -> Result<()> {
        for numbers in [0..1_000, 1_000..2_000, 2_000..2_099] {
            let find = FindContactsRequest {
                phones: numbers.map(phone).collect(),
                ..FindContactsRequest::default()
            };
            self.grpc
                .call_ok(&self.attacker, "FindContacts", &find)
                .await?;
        }
        let users = (3_000..3_100).map(phone).collect();
        let profiles = GetProfilesRequest { users };
        self.grpc
            .call_ok(&self.attacker, "GetProfiles", &profiles)
            .await?;
        let mut numbers = 4_000..;
        poll_until(
            STEP_TIMEOUT,
            "a send to be rejected because the lookup budget is exhausted",
            async || {
                let to = phone(numbers.next().unwrap_or_default());
                self.early_session.send(&empty_message(to)?);
                let frame = self.early_session.expect_frame().await?;
                let is_rejected = |rejection: &v1::Error| rejection.code() == Code::TooManyRequests;
                let error = match frame {
                    Out::Send(response) => response.error,
                    _ => None,
                };
                Ok(error.filter(is_rejected).map(drop))
            },
        )
        .await
    }

    async fn request(&mut self, kind: &RequestKind, request: &DynamicMessage) -> Result<String> {
        match kind {
            RequestKind::Call(method) => {
                match self
                    .grpc
                    .call(Some(&self.attacker), kind.name(), request)
                    .await?
                {
                    Ok(response) => format_message(method.output(), &response),
                    Err(error) => {
                        format_message(descriptor("roost.v1.Error"), &error.encode_to_vec())
                    }
                }
            }
            RequestKind::Frame(_) => {
                let session = if kind.name() == "hello" {
                    self.grpc.start_session(request).await?
                } else {
                    let mut session = self.grpc.open_session(hello(&self.attacker, true)).await?;
                    // The server accepts an ack only for entries that it has sent in this session,
                    // so an ack must not race with the first push. If the queue is empty, there is
                    // no push.
                    if kind.name() == "ack" {
                        let first_push = async {
                            while !matches!(session.expect_frame().await?, Out::Entries(_)) {}
                            anyhow::Ok(())
                        };
                        let pushed = tokio::time::timeout(FIRST_PUSH_TIMEOUT, first_push).await;
                        pushed.unwrap_or(Ok(()))?;
                    }
                    session.send(request);
                    session
                };
                // Pushed frames are compared through the observer instead.
                let is_pushed = |server_frame: &Out| {
                    matches!(
                        server_frame,
                        Out::Entries(_) | Out::Receipts(_) | Out::Ephemeral(_)
                    )
                };
                let mut frames = session.finish().await?;
                frames.retain(|frame| !is_pushed(frame));
                if kind.name() == "send" {
                    self.early_session.send(request);
                    frames.push(self.early_session.expect_frame().await?);
                }
                frames.into_iter().map(format_frame).collect()
            }
        }
    }

    /// Returns the status line and the body of the response.
    async fn http(&self, method: &str, path: &str) -> Result<String> {
        let address = raw_clients::web_address(&self.cluster)?;
        let mut stream = raw_clients::connect(&self.cluster, address).await?;
        let request = format!(
            "{method} {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             authorization: {}\r\nupload-length: 1\r\nupload-metadata: to {}\r\n\r\n",
            raw_clients::authorization(&self.attacker),
            STANDARD.encode(STRANGER)
        );
        stream.write_all(request.as_bytes()).await?;
        let mut response = String::new();
        stream.read_to_string(&mut response).await?;
        let status = response.lines().next().unwrap_or_default();
        let (_, body) = response.split_once("\r\n\r\n").unwrap_or_default();
        // The order of an error's fields is random.
        let fields = serde_json::from_str::<BTreeMap<String, serde_json::Value>>(body);
        let body = fields.map_or_else(|_| body.to_owned(), |fields| format!("{fields:?}"));
        Ok(format!("{status} {body}").replace(&address.to_string(), "NODE"))
    }

    /// Returns everything that was pushed to the attacker's other device.
    async fn collect_pushed(mut self) -> Result<BTreeSet<String>> {
        let presence = v1::Presence {
            online: true,
            ..v1::Presence::default()
        };
        self.observer.send(&frame(In::Ephemeral(v1::EphemeralEvent {
            to: STRANGER.to_owned(),
            event: Some(v1::ephemeral_event::Event::Presence(presence)),
            ..v1::EphemeralEvent::default()
        })));
        self.barrier.wait().await?;
        self.observer.send(&empty_message(ATTACKER.to_owned())?);
        let mut received = BTreeSet::new();
        let mut is_complete = false;
        while !is_complete {
            match self.observer.expect_frame().await? {
                Out::Entries(entries) => {
                    for envelope in entries.entries.into_iter().filter_map(|item| item.envelope) {
                        is_complete |= envelope.id == "text-1";
                        let bytes = envelope.encode_to_vec();
                        received.insert(format_message(descriptor("roost.v1.Envelope"), &bytes)?);
                    }
                }
                Out::Receipts(receipts) => {
                    received.extend(receipts.receipts.into_iter().map(|item| item.peer))
                }
                Out::Ephemeral(event) if event.from != ATTACKER => {
                    received.insert(event.from);
                }
                _ => {}
            }
        }
        self.cluster.tear_down().await?;
        Ok(received)
    }
}

/// Returns `<iq>` queries about the stranger for every known XML element. Each query omits the
/// leading `<iq id='..'`, which the caller adds.
fn queries() -> Result<Vec<String>> {
    let stranger = format!("{STRANGER}@localhost");
    let mut children = TOPICS
        .map(|topic| format!("<items node='{topic}'/>"))
        .to_vec();
    children.push(format!("<item jid='{stranger}' affiliation='member'/>"));
    let recipients = [
        &stranger,
        &format!("{stranger}/2"),
        "own@groups.localhost",
        "",
    ];
    let mut queries = Vec::new();
    for (namespace, name) in request_generator::elements()? {
        for to in recipients {
            let to = if to.is_empty() {
                String::new()
            } else {
                format!("to='{to}'")
            };
            for (kind, child) in [("get", 0), ("get", 1), ("set", 2)] {
                let content = format!("<{name} xmlns='{namespace}'>{}</{name}>", children[child]);
                queries.push(format!("type='{kind}' {to}>{content}</iq>"));
            }
        }
    }
    Ok(queries)
}

/// Evaluates an expression on both clusters, and records any difference under `$name`.
macro_rules! compare {
    ($differences:ident, $name:expr, $fixtures:ident, |$fixture:ident| $request:expr) => {{
        let (with, without) = &mut $fixtures;
        let (with, without) = tokio::try_join!(
            async {
                let $fixture = with;
                $request.await
            },
            async {
                let $fixture = without;
                $request.await
            }
        )?;
        if with != without {
            let description = format!("with an account: {with:?}; without: {without:?}");
            $differences.entry($name.to_string()).or_insert(description);
        }
    }};
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn exhausted_lookup_budget_prevents_account_enumeration() -> Result<()> {
    let mut fixtures = tokio::try_join!(Fixture::start(true), Fixture::start(false))?;
    tokio::try_join!(
        fixtures.0.exhaust_lookup_budget(),
        fixtures.1.exhaust_lookup_budget()
    )?;
    let mut differences = BTreeMap::new();

    // XMPP comes first, because the node closes a stream that ignores its pings.
    let queries = queries()?;
    ensure!(queries.len() > 500, "{queries:?}");
    for (id, rest) in queries.iter().enumerate() {
        let id = format!("q{id}");
        let iq = format!("<iq id='{id}' {rest}");
        compare!(differences, rest, fixtures, |fixture| query(
            &mut fixture.xmpp,
            &id,
            &iq
        ));
    }

    let mut generator = RequestGenerator::new(vec![STRANGER.to_owned()], vec![GROUP.to_owned()])?;
    for kind in RequestKind::all() {
        for _ in 0..(REQUESTS_PER_FIELD * kind.field_count()).clamp(1, REQUESTS_MAX) {
            let request = generator.request(&kind);
            compare!(differences, kind.name(), fixtures, |fixture| fixture
                .request(&kind, &request));
        }
        tokio::try_join!(fixtures.0.barrier.wait(), fixtures.1.barrier.wait())?;
    }

    let routes = request_generator::routes()?;
    ensure!(routes.len() > 10, "{routes:?}");
    for route in routes {
        let parts = route.split('/').map(|part| match part {
            "{owner}" | "{to}" => STRANGER,
            _ if part.starts_with('{') => "00000000000000000000000000000001",
            _ => part,
        });
        let path = parts.collect::<Vec<_>>().join("/");
        for method in ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE"] {
            compare!(differences, route, fixtures, |fixture| fixture
                .http(method, &path));
        }
    }

    let (with, without) =
        tokio::try_join!(fixtures.0.collect_pushed(), fixtures.1.collect_pushed())?;
    if with != without {
        let unmatched: Vec<_> = with.symmetric_difference(&without).collect();
        differences.insert(
            "pushed".to_owned(),
            format!("pushed in only one cluster: {unmatched:?}"),
        );
    }
    ensure!(differences.is_empty(), "{differences:#?}");
    Ok(())
}
