//! Connections from programs that are no Roost clients: silent, slow, or with invalid data.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_chaos_tests::recording_client::Witness;
use roost_chaos_tests::test_cluster::{Setup, TestCluster, until, within};
use roost_client::Credentials;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{Code, Hello, ServerFrame};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::{ANN, BOB, LIMIT};

/// The first bytes of every HTTP/2 client: preface, settings and their acknowledgement.
pub(crate) const PREFACE: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0";
/// The beginning of a request that is never completed.
const REQUEST: &[u8] = b"GET /readyz HTTP/1.1\r\nhost: ";

/// What a stranger does until the node closes its connection.
#[derive(Clone, Copy, Debug)]
enum Manner {
    /// Sends these bytes at once, and then no more.
    Says(&'static [u8]),
    /// Sends these bytes one at a time, slower than allowed.
    Trickles(&'static [u8]),
}

/// Returns when the node has closed the connection.
async fn is_closed(address: SocketAddr, manner: Manner) -> Result<()> {
    let (mut from, mut to) = TcpStream::connect(address).await?.into_split();
    let say = async {
        match manner {
            Manner::Says(bytes) => to.write_all(bytes).await?,
            Manner::Trickles(bytes) => {
                for byte in bytes {
                    to.write_u8(*byte).await?;
                    sleep(Duration::from_millis(500)).await;
                }
            }
        }
        // Closing only one direction would be a different test.
        std::future::pending::<std::io::Result<()>>().await
    };
    let read = async {
        let mut response = [0; 1024];
        while from.read(&mut response).await.is_ok_and(|read| read > 0) {}
    };
    let closed = async {
        tokio::select! {
            () = read => {}
            _ = say => {}
        }
    };
    within(LIMIT, &format!("{address} closes on {manner:?}"), closed).await
}

/// Goal: a connection without a valid request is closed, on every port, and sessions continue. Method: connections that are
/// silent, stop after a beginning, or send slowly, beside a client whose session is older than all of them.
#[tokio::test]
async fn a_connection_that_asks_for_nothing_is_closed_on_every_port() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let (ann, bob) = (
        cluster.add_device(ANN, "phone").await?,
        cluster.add_device(BOB, "phone").await?,
    );
    let client = Witness::connect(&cluster.history, cluster.anywhere(&ann))?;
    client.client().ready().await?;
    let node = cluster.local.node(1);
    let ports = [
        (node.client_address(), PREFACE),
        (node.peer_address(), PREFACE),
        (node.http_address(), REQUEST),
        (node.admin_address(), PREFACE),
    ];
    let strangers = ports.into_iter().flat_map(|(address, beginning)| {
        let manners = [
            Manner::Says(b""),
            Manner::Says(beginning),
            Manner::Trickles(beginning),
        ];
        manners.map(|manner| is_closed(address, manner))
    });
    futures::future::try_join_all(strangers).await?;
    let pending = client.send(&bob.user, "m-1", "still here", None).await?;
    let response = client.answer(pending, LIMIT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    cluster.pass().await
}

/// Returns how a new session on this connection ends after the client sends these bytes as a frame after its hello. The bytes are
/// encoded as field 1, like the hello in its frame.
pub(crate) async fn end_after(
    channel: Channel,
    device: &Credentials,
    frame: Vec<u8>,
) -> Result<roost_proto::v1::Error> {
    use prost::Message as _;
    let hello = Hello {
        user: device.user.clone(),
        device: device.device,
        key: device.key.clone(),
        ..Hello::default()
    };
    let mut client = Grpc::new(channel);
    client.ready().await?;
    let frames = tokio_stream::iter([hello.encode_to_vec(), frame]);
    let method = PathAndQuery::from_static("/roost.v1.Messaging/Session");
    let codec = tonic_prost::ProstCodec::<Vec<u8>, ServerFrame>::default();
    let request = tonic::Request::new(frames);
    let mut responses = client.streaming(request, method, codec).await?.into_inner();
    loop {
        let response = within(LIMIT, "a goodbye", responses.message()).await??;
        let response = response.context("the session ended without a goodbye")?;
        if let Some(Frame::Goodbye(goodbye)) = response.frame {
            return goodbye.error.context("the goodbye has no reason");
        }
    }
}

/// Goal: a client whose frame cannot be decoded is told so. Otherwise it would reconnect and send the same frame again,
/// endlessly. Method: bytes that are no message, and a frame over the size limit.
#[tokio::test]
async fn a_client_is_told_that_its_frame_cannot_be_decoded() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let channel = cluster.servers().endpoints()?[0].connect().await?;
    for (frame, code) in [
        (vec![0xff; 4], Code::Invalid),
        (vec![0; 9 << 20], Code::TooLarge),
    ] {
        let error = end_after(channel.clone(), &ann, frame).await?;
        ensure!(error.code() == code && !error.retryable, "{error:?}");
    }
    until(LIMIT, "the log mentions it", async || {
        Ok(cluster.log(1)?.contains("cannot be decoded").then_some(()))
    })
    .await?;
    cluster.pass().await
}
