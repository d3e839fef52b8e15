//! Fuzz target for frames that peers send over their links.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use roost_base::ids::NodeId;
use roost_cluster::peer::{LinkId, LinkPushes, Service};
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::{
    AttachRequest, Call, Detach, Frame, GrantCredits, Introduction, Message, Push, RaftRequest,
    Reply, Request, Response, push, raft_request, request,
};
use roost_proto::storage::SyncCount;

use crate::{assert_round_trip, block_on};

pub(crate) fn frames(input: &[u8]) {
    assert_round_trip::<Introduction>(input);
    assert_round_trip::<SyncCount>(input);
    assert_round_trip::<Frame>(input);
    if let Ok(frame) = Frame::decode(input) {
        block_on(roost_cluster::peer::fuzzing::peer_frame(
            frame,
            Arc::new(NoopService),
        ));
    }
}

pub(crate) fn frames_seeds() -> Vec<Vec<u8>> {
    let raft = RaftRequest {
        replica: 3,
        body: Some(raft_request::Body::Append(Bytes::from_static(b"x"))),
        min_retained_index: 4,
    };
    let call = |request| Call {
        id: 1,
        timeout_ms: 100,
        request: Some(Request {
            request: Some(request),
        }),
    };
    let attach = AttachRequest {
        attachment: 1,
        ..AttachRequest::default()
    };
    let push = Push {
        attachment: 1,
        push: Some(push::Push::AttachmentEnded(Default::default())),
    };
    let reply = Reply {
        id: 1,
        response: Some(Response::default()),
    };
    let grant = GrantCredits {
        attachment: 1,
        ..GrantCredits::default()
    };
    let messages = [
        Kind::Call(call(request::Request::Raft(raft))),
        Kind::Call(call(request::Request::Attach(attach))),
        Kind::Push(push),
        Kind::Reply(reply),
        Kind::GrantCredits(grant),
        Kind::Detach(Detach {
            attachment: 1,
            shard: 0,
        }),
    ];
    let messages = messages.map(|message| Message {
        message: Some(message),
    });
    let single_message_frames = messages.iter().map(|message| Frame {
        messages: vec![message.clone()],
    });
    let combined_frame = Frame {
        messages: messages.to_vec(),
    };
    single_message_frames
        .chain([combined_frame])
        .map(|frame| frame.encode_to_vec())
        .collect()
}

/// Returns an empty response to every call.
struct NoopService;

impl Service for NoopService {
    fn call(&self, _: NodeId, _: Request) -> BoxFuture<'static, Response> {
        async { Response::default() }.boxed()
    }

    fn attach(
        &self,
        _: NodeId,
        _: LinkId,
        _: LinkPushes,
        _: AttachRequest,
    ) -> BoxFuture<'static, Response> {
        async { Response::default() }.boxed()
    }

    fn grant(&self, _: LinkId, _: GrantCredits) {}

    fn detach(&self, _: LinkId, _: Detach) {}

    fn link_closed(&self, _: LinkId) {}
}
