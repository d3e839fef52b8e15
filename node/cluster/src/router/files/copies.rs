//! Requests for the copies of files on any node.

use std::time::Duration;

use bytes::Bytes;
use roost_base::failure_detector::REPORT_AGE_MAX;
use roost_base::ids::NodeId;
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{
    FileDigest, FindCopies, MediaRequest, MediaResponse, Request, request, response,
};

use crate::blobs::BlobId;
use crate::peer::Lane;
use crate::router::Router;

/// Timeout for a node to store or read one block, or to look for a page of files.
pub const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends a request for one file. Returns `None` if the node fails or does not respond.
pub async fn call(
    router: &Router,
    node: NodeId,
    request: MediaRequest,
    timeout: Duration,
) -> Option<MediaResponse> {
    match send(router, node, request::Request::Media(request), timeout).await? {
        response::Response::Media(response) => Some(response),
        _ => None,
    }
}

/// Reads a block from the first of `nodes` that has it. `digest` is the SHA-256 of the completed
/// upload.
pub async fn read_block(
    router: &Router,
    nodes: &[NodeId],
    (id, digest): (BlobId, &Bytes),
    number: u64,
) -> Option<Bytes> {
    let request = MediaRequest {
        id: id.to_string(),
        digest: digest.clone(),
        step: Some(Step::Read(number)),
    };
    let mut nodes = nodes.to_vec();
    nodes.sort_by_cached_key(|node| is_down(router, *node));
    for node in nodes {
        let response = call(router, node, request.clone(), BLOCK_TIMEOUT).await;
        if let Some(response) = response.filter(|response| response.is_complete) {
            return Some(response.block);
        }
    }
    None
}

/// Returns whether a node has a complete copy of each file, or `None` if that is unknown.
pub async fn find(router: &Router, node: NodeId, files: Vec<FileDigest>) -> Option<Vec<bool>> {
    if is_down(router, node) {
        return None;
    }
    let count = files.len();
    let request = request::Request::FindCopies(FindCopies { files });
    match send(router, node, request, BLOCK_TIMEOUT).await? {
        response::Response::FoundCopies(found) if found.has_copy.len() == count => {
            Some(found.has_copy)
        }
        _ => None,
    }
}

/// Returns a query for a file's copy, whatever its content.
#[must_use]
pub fn any_content(id: BlobId) -> FileDigest {
    FileDigest {
        id: id.to_string(),
        digest: Bytes::new(),
    }
}

fn is_down(router: &Router, node: NodeId) -> bool {
    router.replicas.peer_health.time_since_report(node) >= REPORT_AGE_MAX
}

async fn send(
    router: &Router,
    node: NodeId,
    request: request::Request,
    timeout: Duration,
) -> Option<response::Response> {
    let request = Request {
        request: Some(request),
    };
    let result = router.peers.call(node, Lane::Bulk, timeout, request).await;
    let result =
        result.inspect_err(|error| tracing::debug!(%error, "file request to a node failed"));
    result.ok()?.response
}
