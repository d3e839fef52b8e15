//! The frames that this module reads from other nodes, for the package `fuzz`.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_base::types::NodeId;
use roost_proto::peer::{Frame, Message};
use tokio_util::sync::CancellationToken;

use super::callee::Callee;
use super::caller::Caller;
use super::frames::encoded_len;
use super::{Lane, LinkId, LinkLimits, Service};

/// Receives a frame at both ends of a link, where one attachment is open, and returns the answers that are ready at once.
///
/// # Panics
/// When a message is larger in a frame than the sender of frames assumes.
pub async fn peer_frame(frame: Frame, service: Arc<dyn Service>) -> Vec<Frame> {
    for Message { message } in frame.messages.iter().cloned() {
        let estimated_len = message.as_ref().map_or(usize::MAX, encoded_len);
        let single = Frame {
            messages: vec![Message { message }],
        };
        assert!(
            single.encoded_len() <= estimated_len,
            "the frame is too large"
        );
    }
    let (node, limits, closed) = (
        NodeId::default(),
        LinkLimits::default(),
        CancellationToken::new(),
    );
    let (caller, _calls) = Caller::new(node, &limits, closed.clone());
    // Bounded by the messages of the frame.
    let (pushes, _pushed) = futures::channel::mpsc::unbounded();
    let attachment = caller.open_attachment(1, pushes);
    caller.handle_frame(frame.clone());
    drop(attachment);

    let link = LinkId(LinkId::FIRST_REMOTE);
    let (callee, responses) = Callee::new(node, Lane::Traffic, link, service, &limits, closed);
    // The link stays open after the frame, until every task has had a turn.
    let (close, close_signal) = futures::channel::oneshot::channel::<()>();
    let frames = stream::iter([frame]).chain(stream::once(close_signal).filter_map(async |_| None));
    let running = tokio::spawn(callee.run(Box::pin(frames)));
    let collecting = tokio::spawn(responses.collect::<Vec<Frame>>());
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
    drop(close);
    running.await.expect("no frame may end the task of a link");
    collecting.await.expect("no answer may end this task")
}
