//! What other nodes send over their links.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use prost::Message as _;
use roost_base::types::NodeId;
use roost_cluster::peer::{LinkId, LinkPushes, Service};
use roost_proto::peer::message::Message as Kind;
use roost_proto::peer::{
    AttachRequest, Call, Detach, Frame, Grant, Introduction, Message, Push, RaftRequest, Reply,
    Request, Response, push, raft_request, request,
};
use roost_proto::storage::SyncCount;

use crate::{block_on, returns};

pub(crate) fn frames(input: &[u8]) {
    returns::<Introduction>(input);
    returns::<SyncCount>(input);
    returns::<Frame>(input);
    if let Ok(frame) = Frame::decode(input) {
        block_on(roost_cluster::peer::fuzzing::peer_frame(
            frame,
            Arc::new(Silent),
        ));
    }
}

pub(crate) fn frames_seeds() -> Vec<Vec<u8>> {
    let raft = RaftRequest {
        replica: 3,
        body: Some(raft_request::Body::Append(Bytes::from_static(b"x"))),
        needed_from: 4,
    };
    let call = |request| Call {
        id: 1,
        deadline_ms: 100,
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
        push: Some(push::Push::Ended(Default::default())),
    };
    let reply = Reply {
        id: 1,
        response: Some(Response::default()),
    };
    let grant = Grant {
        attachment: 1,
        ..Grant::default()
    };
    let messages = [
        Kind::Call(call(request::Request::Raft(raft))),
        Kind::Call(call(request::Request::Attach(attach))),
        Kind::Push(push),
        Kind::Reply(reply),
        Kind::Grant(grant),
        Kind::Detach(Detach { attachment: 1 }),
    ];
    let messages = messages.map(|message| Message {
        message: Some(message),
    });
    let alone = messages.iter().map(|message| Frame {
        messages: vec![message.clone()],
    });
    let together = Frame {
        messages: messages.to_vec(),
    };
    alone
        .chain([together])
        .map(|frame| frame.encode_to_vec())
        .collect()
}

/// Answers each call with an empty response.
struct Silent;

impl Service for Silent {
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

    fn grant(&self, _: LinkId, _: Grant) {}

    fn detach(&self, _: LinkId, _: Detach) {}

    fn link_closed(&self, _: LinkId) {}
}
