//! Instruction-count benchmark (docs/PERFORMANCE.md): a session sends to many users, and the leader
//! responds immediately.

use roost_cluster::listener::Connection;
use roost_cluster::testing::{count_instructions, outcome_response, router};
use roost_proto::peer::{
    AuthenticateResponse, Request, Response, ShardRequest, ShardResponse, request, response,
    shard_request, shard_response,
};
use roost_proto::storage::{SendOutcome, outcome};
use roost_proto::v1::{Hello, Kind, Send, SendResponse};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::*;

/// Number of recipients; each gets one message.
const MESSAGES: usize = 256;

#[test]
fn handle_sends() {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .unwrap();
    let (client, incoming) = mpsc::channel(MESSAGES);
    let send_frame = |frame| {
        let frame = Ok::<_, FrameReadError>(ClientFrame { frame: Some(frame) });
        assert!(
            client.try_send(frame).is_ok(),
            "the channel should have capacity for every frame"
        );
    };
    let mut frames = runtime.block_on(async {
        let peers = MockPeers::new(|_, request| respond(request)).with_attachments();
        let sessions = Sessions::new(router(&Arc::new(peers)));
        let mut frames = sessions.spawn(ReceiverStream::new(incoming), Connection::default());
        let hello = Hello {
            user: "alice".to_owned(),
            key: vec![7; 32].into(),
            ..Hello::default()
        };
        send_frame(In::Hello(hello));
        let welcome = frames.next().await.unwrap().frame;
        assert!(matches!(welcome, Some(Out::Welcome(_))), "{welcome:?}");
        frames
    });
    (0..MESSAGES).for_each(|number| send_frame(In::Send(send(number))));
    let responses =
        count_instructions(|| runtime.block_on(frames.by_ref().take(MESSAGES).collect::<Vec<_>>()));
    let is_accepted =
        |response: &Option<Out>| matches!(response, Some(Out::Send(a)) if a.error.is_none());
    assert!(
        responses
            .iter()
            .all(|response| is_accepted(&response.frame))
    );
}

pub(super) fn send(number: usize) -> Send {
    Send {
        id: format!("m{number}"),
        to: format!("+49151{number:08}"),
        producer_id: 1,
        position: 1,
        kind: Kind::Text.into(),
        body: bytes::Bytes::from_static(&[7; 256]),
        ..Send::default()
    }
}

/// Authenticates every device and accepts every message without any checks.
pub(super) fn respond(request: &Request) -> Option<Response> {
    match &request.request {
        Some(request::Request::Shard(ShardRequest {
            request: Some(shard_request::Request::Propose(_)),
            ..
        })) => outcome_response(outcome::Outcome::Send(SendOutcome {
            responses: vec![SendResponse::default()],
            ..SendOutcome::default()
        })),
        _ => Some(Response {
            response: Some(response::Response::Shard(ShardResponse {
                response: Some(shard_response::Response::AuthenticateResponse(
                    AuthenticateResponse::default(),
                )),
            })),
        }),
    }
}
