//! Tests for forward compatibility: how this server handles newer clients.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{self, ClientFrame, Code, ServerFrame, client_frame};
use roost_test_harness::test_cluster::{Setup, TestCluster, with_timeout};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::transport::Channel;

use crate::{ANN, STEP_TIMEOUT};

/// A value that is not defined in any enum.
const UNKNOWN_ENUM_VALUE: i32 = 1_000;

/// A `ClientFrame` that can carry fields unknown to this version.
#[derive(prost::Message)]
struct NewerFrame {
    #[prost(bytes = "bytes", optional, tag = "1")]
    hello: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    send: Option<Bytes>,
    #[prost(bool, tag = "1000")]
    unknown: bool,
}

/// Adds an unknown field to the frame's content.
fn with_unknown_field(frame: client_frame::Frame) -> Result<NewerFrame> {
    let encoded = ClientFrame { frame: Some(frame) }.encode_to_vec();
    let mut frame = NewerFrame::decode(&encoded[..])?;
    let unknown = NewerFrame {
        unknown: true,
        ..NewerFrame::default()
    }
    .encode_to_vec();
    for content in [&mut frame.hello, &mut frame.send].into_iter().flatten() {
        *content = [&content[..], &unknown].concat().into();
    }
    Ok(frame)
}

/// Unknown fields are ignored, a message of an unknown kind is rejected without blocking later
/// ones, and an unknown frame closes the session with a reason. Nothing is dropped silently.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn ignores_unknown_fields_and_rejects_unknown_kinds_and_frames() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1).shards(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let hello = with_unknown_field(client_frame::Frame::Hello(v1::Hello {
        user: ann.user,
        device: ann.device,
        key: ann.key,
        ..v1::Hello::default()
    }))?;
    let (frames, outgoing_frames) = futures::channel::mpsc::unbounded();
    let channel = Channel::from_shared(cluster.local.node(1).client_url())?
        .connect()
        .await?;
    let mut grpc = tonic::client::Grpc::new(channel);
    grpc.ready().await?;
    let request = tonic::Request::new(stream::iter([hello]).chain(outgoing_frames));
    let path = PathAndQuery::from_static("/roost.v1.Messaging/Session");
    let responses = grpc.streaming(
        request,
        path,
        tonic_prost::ProstCodec::<NewerFrame, ServerFrame>::default(),
    );
    let mut responses = responses.await?.into_inner();
    let mut next_frame = async || {
        with_timeout(STEP_TIMEOUT, "a frame", responses.message())
            .await??
            .and_then(|payload| payload.frame)
            .context("the session is closed")
    };
    let Frame::Welcome(welcome) = next_frame().await? else {
        bail!("expected a welcome frame");
    };

    for (position, kind, code) in [
        (1, UNKNOWN_ENUM_VALUE, Some(Code::Invalid)),
        (2, v1::Kind::Text.into(), None),
    ] {
        frames.unbounded_send(with_unknown_field(client_frame::Frame::Send(v1::Send {
            id: format!("m{position}"),
            to: ANN.to_owned(),
            producer_id: 1,
            position,
            kind,
            sent_at_ms: welcome.server_time_ms,
            ..v1::Send::default()
        }))?)?;
        let response = next_frame().await?;
        ensure!(
            matches!(
                &response,
                Frame::Send(payload) if payload.error.as_ref().map(v1::Error::code) == code
            ),
            "{response:?}"
        );
    }
    frames.unbounded_send(NewerFrame {
        unknown: true,
        ..NewerFrame::default()
    })?;
    let goodbye = next_frame().await?;
    ensure!(
        matches!(
            &goodbye,
            Frame::Goodbye(payload)
                if payload.error.as_ref().map(v1::Error::code) == Some(Code::Invalid)
        ),
        "{goodbye:?}"
    );
    cluster.finish().await
}
