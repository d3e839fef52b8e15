//! Instruction-count benchmark (docs/internals/performance.md): a session sends to many users, and
//! the leader responds immediately.

use std::sync::Arc;

use futures::StreamExt as _;
use roost_cluster::listener::Connection;
use roost_cluster::testing::{MockPeers, accept_all, first_send, router};
use roost_messaging::session::{FrameReadError, Sessions};
use roost_proto::v1::client_frame::Frame as In;
use roost_proto::v1::server_frame::Frame as Out;
use roost_proto::v1::{ClientFrame, Hello};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::count_instructions;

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
        let peers = MockPeers::new(|_, request| accept_all(request)).with_attachments();
        let sessions = Sessions::new(router(&Arc::new(peers)), None);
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
    (0..MESSAGES).for_each(|number| send_frame(In::Send(first_send(number))));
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
