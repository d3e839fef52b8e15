//! Entry point for the `fuzz` package, which fuzzes the handling of frames from other nodes.

use std::sync::Arc;

use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_base::ids::NodeId;
use roost_proto::peer::{Detach, Frame, Message};
use tokio_util::sync::CancellationToken;

use super::callee::Callee;
use super::caller::Caller;
use super::frame_queue::encoded_len;
use super::{Lane, LinkId, LinkLimits, Service};

/// Feeds a frame to both ends of a link that has one open attachment, and returns the responses
/// that are immediately ready.
///
/// # Panics
/// Panics if a framed message is larger than the sender's size estimate.
pub async fn peer_frame(frame: Frame, service: Arc<dyn Service>) -> Vec<Frame> {
    for Message { message } in frame.messages.iter().cloned() {
        let estimated_len = message.as_ref().map_or(usize::MAX, encoded_len);
        let single_message_frame = Frame {
            messages: vec![Message { message }],
        };
        assert!(
            single_message_frame.encoded_len() <= estimated_len,
            "the frame is larger than estimated"
        );
    }
    let node = NodeId::default();
    let limits = LinkLimits::default();
    let closed = CancellationToken::new();
    let (caller, _calls) = Caller::new(node, &limits, closed.clone());
    // Bounded by the number of messages in the frame.
    let (pushes, _push_receiver) = futures::channel::mpsc::unbounded();
    let attachment = caller.open_attachment(
        Detach {
            attachment: 1,
            shard: 0,
        },
        pushes,
    );
    caller.handle_frame(frame.clone());
    drop(attachment);

    let link = LinkId(LinkId::FIRST_REMOTE);
    let (callee, responses) = Callee::new(node, Lane::Traffic, link, service, &limits, closed);
    // Keep the link open after the frame until every task has had a chance to run.
    let (close, close_signal) = futures::channel::oneshot::channel::<()>();
    let frames = stream::iter([frame]).chain(stream::once(close_signal).filter_map(async |_| None));
    let callee_task = tokio::spawn(callee.run(Box::pin(frames)));
    let collector_task = tokio::spawn(responses.collect::<Vec<Frame>>());
    for _ in 0..4 {
        tokio::task::yield_now().await;
    }
    drop(close);
    callee_task
        .await
        .expect("the link's task should not panic on any frame");
    collector_task
        .await
        .expect("the collector task should not panic on any response")
}
