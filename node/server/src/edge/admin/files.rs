//! Lists the cluster's files, and takes back the content of lost ones.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use prost::Message as _;
use roost_base::audit_log::Action;
use roost_base::ids::ShardId;
use roost_cluster::router::{Router, client_errors};
use roost_proto::admin::{CurrentFiles, RecoverFileRequest};
use roost_proto::peer::{ListFiles, ReadMedia, shard_request, shard_response};
use roost_proto::storage::FileList;
use roost_proto::v1::{Code, Error};
use tonic::Status;

use super::backup::{Chunks, STEP_TIMEOUT};
use super::{AdminService, outcome_error, parse_user};
use crate::edge::to_status;

/// A scan of one shard and of all that have split from it. A child has a higher number than its
/// parent, so the scan also reaches the users who move while it runs.
struct Scan {
    router: Arc<Router>,
    selection: CurrentFiles,
    shard: u32,
    /// The highest count of user shards that any page has reported.
    shards: u32,
    after: Option<ReadMedia>,
}

impl AdminService {
    pub(super) async fn write_lost_file(&self, request: RecoverFileRequest) -> Result<(), Status> {
        let file = request.file.unwrap_or_default();
        let owner = parse_user(&file.owner)?;
        if request.offset == 0 {
            self.audit(Action::RecoverFile, Some(&owner), "").await?;
        }
        let starting = || client_errors::retryable(Code::Unavailable, "the node is starting", 0);
        let media = self.services.media();
        let media = media.ok_or_else(|| to_status(&starting()))?;
        let write = media.recover(owner, &file.id, request.offset, request.bytes);
        write.await.map_err(|error| to_status(&error))
    }
}

/// Streams one `FileList` for each page of rows, even if it is empty.
pub(super) fn stream_list(router: Arc<Router>, selection: CurrentFiles) -> Chunks {
    let scan = Scan {
        router,
        selection,
        shard: selection.shard,
        shards: selection.shards,
        after: None,
    };
    stream::try_unfold(scan, Scan::next).boxed()
}

impl Scan {
    async fn next(mut self) -> Result<Option<(Bytes, Self)>, Error> {
        let CurrentFiles { shard, shards, .. } = self.selection;
        let is_selected = |it: &u32| ShardId(*it).or_ancestor(shards.max(1)).0 == shard;
        let Some(current) = (self.shard..self.shards).find(is_selected) else {
            return Ok(None);
        };
        let request = shard_request::Request::ListFiles(ListFiles {
            after: self.after.take(),
            only_lost: self.selection.only_lost,
        });
        let page = match self
            .router
            .request(ShardId(current), request, STEP_TIMEOUT)
            .await
        {
            Ok(shard_response::Response::Files(page)) => page,
            Ok(_) => return Err(outcome_error(None)),
            Err(error) => return Err(client_errors::from_router(&error)),
        };
        self.router.replicas.learn_shard_count(page.shards);
        self.shards = self.shards.max(page.shards);
        self.shard = current + u32::from(page.last.is_none());
        self.after = page.last;
        let files = FileList { files: page.files };
        Ok(Some((files.encode_to_vec().into(), self)))
    }
}
