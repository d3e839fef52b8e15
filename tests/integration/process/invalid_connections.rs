//! Tests for misbehaving connections that send nothing, send too slowly, or send invalid data.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use roost_client::Credentials;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{Code, Hello, ServerFrame};
use roost_test_harness::recording_client::RecordingClient;
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::client::Grpc;
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::{ANN, BOB, STEP_TIMEOUT};

/// The first bytes that every HTTP/2 client sends: preface, settings, and settings acknowledgment.
pub(crate) const PREFACE: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\0\x04\x01\0\0\0\0";
/// The start of a request that is never completed.
const PARTIAL_REQUEST: &[u8] = b"GET /readyz HTTP/1.1\r\nhost: ";

/// Behavior of a misbehaving client until the node closes its connection.
#[derive(Clone, Copy, Debug)]
enum Behavior {
    /// Sends these bytes immediately, and then nothing.
    Sends(&'static [u8]),
    /// Sends these bytes one at a time, slower than allowed.
    Trickles(&'static [u8]),
}

/// Connects, and waits until the node closes the connection.
async fn wait_for_close(address: SocketAddr, behavior: Behavior) -> Result<()> {
    let (mut reader, mut writer) = TcpStream::connect(address).await?.into_split();
    let write = async {
        match behavior {
            Behavior::Sends(bytes) => writer.write_all(bytes).await?,
            Behavior::Trickles(bytes) => {
                for byte in bytes {
                    writer.write_u8(*byte).await?;
                    sleep(Duration::from_millis(500)).await;
                }
            }
        }
        // Keep the write half open, because a half-close would test something else.
        std::future::pending::<std::io::Result<()>>().await
    };
    let read = async {
        let mut response = [0; 1024];
        while reader.read(&mut response).await.is_ok_and(|read| read > 0) {}
    };
    let closed = async {
        tokio::select! {
            () = read => {}
            _ = write => {}
        }
    };
    with_timeout(
        STEP_TIMEOUT,
        &format!("{address} to close the connection for {behavior:?}"),
        closed,
    )
    .await
}

/// Every port closes connections that send nothing, stall midway, or send too slowly, while an
/// existing session keeps working.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn closes_connections_without_a_request_on_every_port() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let client = RecordingClient::connect(&cluster.history, cluster.client_options(&ann))?;
    client.client().ready().await?;
    let node = cluster.local.node(1);
    let ports = [
        (node.client_address(), PREFACE),
        (node.peer_address(), PREFACE),
        (node.http_address(), PARTIAL_REQUEST),
        (node.admin_address(), PREFACE),
    ];
    let connections = ports.into_iter().flat_map(|(address, prefix)| {
        let behaviors = [
            Behavior::Sends(b""),
            Behavior::Sends(prefix),
            Behavior::Trickles(prefix),
        ];
        behaviors.map(|behavior| wait_for_close(address, behavior))
    });
    futures::future::try_join_all(connections).await?;
    let pending = client.send(&bob.user, "m-1", "still here", None).await?;
    let response = client.wait_for_response(pending, STEP_TIMEOUT).await?;
    ensure!(response.is_accepted(), "{response:?}");
    cluster.finish().await
}

/// Opens a session on `channel`, sends a hello followed by `frame`, and returns the error in the
/// node's goodbye. The bytes of `frame` are encoded as field 1, the same field that holds the
/// hello.
pub(crate) async fn send_and_expect_goodbye(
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
        let response = with_timeout(STEP_TIMEOUT, "a goodbye frame", responses.message()).await??;
        let response = response.context("the session ended without a goodbye frame")?;
        if let Some(Frame::Goodbye(goodbye)) = response.frame {
            return goodbye.error.context("the goodbye frame has no error");
        }
    }
}

/// A client is notified if its frame is invalid or too large to decode. Otherwise, it would
/// reconnect and resend the same frame forever.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn reports_undecodable_frame_to_the_client() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let channel = cluster.servers().endpoints()?[0].connect().await?;
    for (frame, code) in [
        (vec![0xff; 4], Code::Invalid),
        (vec![0; 9 << 20], Code::TooLarge),
    ] {
        let error = send_and_expect_goodbye(channel.clone(), &ann, frame).await?;
        ensure!(error.code() == code && !error.retryable, "{error:?}");
    }
    poll_until(
        STEP_TIMEOUT,
        "the decoding error to be logged",
        async || Ok(cluster.log(1)?.contains("cannot be decoded").then_some(())),
    )
    .await?;
    cluster.finish().await
}
