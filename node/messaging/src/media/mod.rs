//! Media storage: uploads, downloads and replication of the files that users send.
//!
//! A file's metadata row is stored in its owner's shard, and its content is stored on the nodes
//! that host that shard's replicas ([`roost_cluster::blobs`]). A file counts as stored once a
//! majority of those nodes have synced all of it; only then is its row marked *complete*.
//! [`roost_cluster::router::files`] creates the remaining copies, and [`cleaner`] deletes
//! obsolete ones. If the cluster has a [`bucket`], [`tiering`] moves complete files there.

mod access;
mod bucket;
mod bucket_client;
mod bucket_writer;
mod cleaner;
mod quorum;
mod restore_claim;
mod signed_urls;
mod tiering;
mod transfer_limits;
mod upload;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub use bucket::{Bucket, Usage, open_s3, s3_variables};
use bytes::Bytes;
pub use restore_claim::RestoreClaim;
use roost_base::ids::{NodeId, ShardId, UserId};
use roost_base::rate_limiters::{ByteThrottle, KeyedSemaphore};
use roost_cluster::blobs::{BlobId, DIGEST_BYTES};
use roost_cluster::context::NodeContext;
use roost_cluster::listener::Connection;
use roost_cluster::router::files::copies::{self, BLOCK_TIMEOUT};
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{MediaRequest, MediaResponse, ReadMedia, shard_request, shard_response};
use roost_proto::storage::{self, ChangeMedia, change_media, command};
use roost_proto::v1::{Code, Error};
use roost_state::shard::ANY_READER;
pub use signed_urls::{Purpose, SignedUrl};
use transfer_limits::Transfers;
pub use transfer_limits::{BlockPermit, Transfer};
pub use upload::Writer;

use crate::accounts::Identity;
use crate::limiter::{Caller, ClientNetwork, Limiter};

/// Maximum length of a media type, in bytes.
const TYPE_BYTES_MAX: usize = 128;

/// A node's media service, shared by all users.
pub struct Media {
    router: Arc<Router>,
    limiter: Arc<Limiter>,
    bucket: Option<Bucket>,
    upload_throttle: ByteThrottle,
    /// Allows only one block per user to wait on `upload_throttle` at a time, so that users get
    /// equal shares of the bandwidth.
    upload_permits: KeyedSemaphore<1>,
    transfers: Transfers,
}

/// A stored file.
#[derive(Clone, Debug)]
pub struct File {
    id: BlobId,
    owner: UserId,
    /// The file's metadata row in the owner's shard.
    pub row: storage::Media,
    /// The nodes with a member of the owner's shard, according to its leader.
    nodes: BTreeSet<NodeId>,
    /// Those of `nodes` that have a voter.
    voters: BTreeSet<NodeId>,
}

/// Client-supplied metadata of a file to upload.
#[derive(Clone, Debug, Default)]
pub struct NewFile {
    /// Size of the content, in bytes.
    pub size: u64,
    /// The media type.
    pub media_type: String,
    /// The user or group that may read the file.
    pub reader: String,
    /// SHA-256 of the content; empty if the client does not know it.
    pub digest: Bytes,
}

impl NewFile {
    /// Returns the reason why the file cannot be uploaded, if any.
    fn validation_error(&self, caller: &Caller) -> Option<&'static str> {
        let is_valid_type =
            self.media_type.len() <= TYPE_BYTES_MAX && !self.media_type.contains(char::is_control);
        let is_valid_digest = [0, DIGEST_BYTES].contains(&self.digest.len());
        let is_valid_reader = self.reader.is_empty()
            || UserId::is_valid(&self.reader)
            || self.reader == ANY_READER && matches!(caller, Caller::Trusted);
        let problems = [
            (self.size == 0, "the file is empty"),
            (!is_valid_type, "invalid media type"),
            (!is_valid_digest, "invalid SHA-256 digest"),
            (
                !is_valid_reader,
                "the file's recipient is not a valid user or group",
            ),
        ];
        let problem = problems.into_iter().find(|(is_present, _)| *is_present);
        problem.map(|(_, reason)| reason)
    }
}

impl Media {
    /// Creates the media service, which accesses shards through `limiter` and uses the cluster's
    /// bucket if it has one. Spawns background tasks that maintain the files' copies until the node
    /// stops.
    #[must_use]
    pub fn new(limiter: Arc<Limiter>, bucket: Option<Bucket>) -> Arc<Self> {
        let router = Arc::clone(limiter.router());
        let rate = router.context.config.media.upload_bytes_per_second;
        let transfers = Transfers::new(router.context.config.session.transfer_bytes_max());
        let cluster_id = router.placement().cluster_id.clone();
        let media = Arc::new(Self {
            router,
            limiter,
            bucket: bucket.map(|bucket| bucket.for_cluster(&cluster_id)),
            upload_throttle: ByteThrottle::new(rate),
            upload_permits: KeyedSemaphore::default(),
            transfers,
        });
        let context = media.context();
        let service = Arc::clone(&media);
        context.watch_settings(move |config| {
            service
                .upload_throttle
                .set_rate(config.media.upload_bytes_per_second)
        });
        context.spawn(cleaner::run(Arc::clone(&media)));
        if media.bucket.is_some() {
            context.spawn(tiering::run(Arc::clone(&media)));
        }
        media
    }

    fn context(&self) -> &NodeContext {
        &self.router.context
    }

    /// Returns the maximum upload size, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.context().settings().media.file_bytes_max
    }

    /// Registers an upload or download for as long as the returned guard lives, and pins its
    /// connection.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS` if the client has too many transfers; `OVERLOADED` if the node has too
    /// many.
    pub fn start_transfer(
        &self,
        client: String,
        connection: &Connection,
    ) -> Result<Transfer, Error> {
        self.transfers.begin(client, connection)
    }

    /// Like [`Media::start_transfer`], for a client that has a signed URL for one of `owner`'s
    /// files. The transfer is attributed to the client's network, or to the owner if the client's
    /// address is not public.
    ///
    /// # Errors
    /// Same as [`Media::start_transfer`].
    pub fn start_signed_url_transfer(
        &self,
        owner: &str,
        connection: &Connection,
    ) -> Result<Transfer, Error> {
        let network = ClientNetwork::from_connection(connection, &self.router.placement().secret);
        let client = if network.is_limited {
            format!("signed URLs from network {}", network.hash)
        } else {
            format!("signed URLs of {owner}")
        };
        self.start_transfer(client, connection)
    }

    /// Begins an upload. Returns the file's id.
    ///
    /// # Errors
    /// `TOO_LARGE`, `INVALID`, `QUEUE_FULL` if the user's files take up too much space, or a
    /// rejection by the shard.
    pub async fn begin_upload(&self, actor: &Identity, new_file: NewFile) -> Result<String, Error> {
        self.begin_upload_as(actor.caller(), actor, new_file).await
    }

    /// Like [`Media::begin_upload`], for a device that does not keep a local copy and reads the
    /// file through its signed URL.
    ///
    /// # Errors
    /// Same as [`Media::begin_upload`].
    pub async fn begin_signed_url_upload(
        &self,
        actor: &Identity,
        new_file: NewFile,
    ) -> Result<String, Error> {
        self.begin_upload_as(actor.caller(), &actor.as_trusted(), new_file)
            .await
    }

    /// Like [`Media::begin_upload`], for a service account's call that has already been charged.
    /// The reader may be [`ANY_READER`].
    ///
    /// # Errors
    /// Same as [`Media::begin_upload`].
    pub async fn begin_service_upload(
        &self,
        device: &Identity,
        new_file: NewFile,
    ) -> Result<String, Error> {
        self.begin_upload_as(Caller::Trusted, device, new_file)
            .await
    }

    async fn begin_upload_as(
        &self,
        caller: Caller,
        actor: &Identity,
        new_file: NewFile,
    ) -> Result<String, Error> {
        if new_file.size > self.bytes_max() {
            let reason = format!("a file must be at most {} bytes", self.bytes_max());
            return Err(client_errors::permanent(Code::TooLarge, &reason));
        }
        if let Some(reason) = new_file.validation_error(&caller) {
            return Err(client_errors::permanent(Code::Invalid, reason));
        }
        let id = BlobId::generate(&actor.user).to_string();
        let media = storage::Media {
            size: new_file.size,
            r#type: new_file.media_type,
            digest: new_file.digest,
            reader: new_file.reader,
            ttl_ms: self.context().config.media.ttl_ms,
            ..storage::Media::default()
        };
        self.propose_change_as(caller, actor, &id, change_media::Step::Begin(media))
            .await?;
        Ok(id)
    }

    /// Deletes one of this user's files.
    ///
    /// # Errors
    /// Fails if the shard rejects the command.
    pub async fn delete_file(&self, actor: &Identity, id: &str) -> Result<(), Error> {
        // Look up the row first, because the id may belong to another user's file.
        if let Some(file) = self.load(&Caller::Trusted, actor.user.as_str(), id).await? {
            self.propose_change(actor, id, change_media::Step::Delete(true))
                .await?;
            self.delete_blob(&file).await;
        }
        Ok(())
    }

    /// Deletes the content of a file whose row no longer exists. Copies that cannot be deleted now
    /// are cleaned up later.
    async fn delete_blob(&self, file: &File) {
        let id = file.id;
        let nodes = &file.nodes;
        let calls = nodes
            .iter()
            .map(|node| self.call(*node, id, Step::Delete(true), BLOCK_TIMEOUT));
        quorum::gather(calls, |deleted| 2 * deleted.len() > nodes.len()).await;
        if let Some(bucket) = self.bucket.clone() {
            let deletion = tokio::spawn(async move {
                if let Err(error) = bucket.delete(id).await {
                    tracing::debug!("leaving an object to the next sweep: {error:#}");
                }
            });
            // A slow deletion goes on without the caller.
            drop(tokio::time::timeout(BLOCK_TIMEOUT, deletion).await);
        }
    }

    /// Grants another user or a group read access to one of this user's files.
    ///
    /// # Errors
    /// `FORBIDDEN` if the file already has a different reader, or another rejection by the shard.
    pub async fn share(&self, actor: &Identity, id: &str, reader: &UserId) -> Result<(), Error> {
        let share = change_media::Step::Share(reader.to_string());
        self.propose_change(actor, id, share).await
    }

    /// Returns the identity with which the cluster acts on a user's behalf.
    fn internal_identity(&self, user: UserId) -> Identity {
        Identity {
            shard: self.router.shard_of(&user),
            user,
            device: 0,
            has_password: false,
        }
    }

    async fn propose_change(
        &self,
        actor: &Identity,
        id: &str,
        step: change_media::Step,
    ) -> Result<(), Error> {
        self.propose_change_as(actor.caller(), actor, id, step)
            .await
    }

    async fn propose_change_as(
        &self,
        caller: Caller,
        actor: &Identity,
        id: &str,
        step: change_media::Step,
    ) -> Result<(), Error> {
        let command = command::Command::ChangeMedia(ChangeMedia {
            user: actor.user.to_string(),
            by_device: actor.device,
            id: id.to_owned(),
            step: Some(step),
        });
        let proposal = self.limiter.propose(caller, actor.shard, command);
        proposal.await.map(drop)
    }

    /// Reads a file's row without an access check.
    async fn load(&self, caller: &Caller, owner: &str, id: &str) -> Result<Option<File>, Error> {
        let (Ok(owner), Some(blob)) = (UserId::parse(owner), BlobId::parse(id)) else {
            return Ok(None);
        };
        let request = shard_request::Request::ReadMedia(ReadMedia {
            user: owner.to_string(),
            id: id.to_owned(),
        });
        let response = self
            .limiter
            .query(caller, self.router.shard_of(&owner), request)
            .await?;
        let shard_response::Response::MediaLookupResponse(response) = response else {
            return Err(unexpected_response());
        };
        let parse = |ids: &[String]| ids.iter().filter_map(|id| NodeId::parse(id).ok()).collect();
        let nodes = parse(&response.members);
        let voters = parse(&response.voters);
        Ok(response.media.map(|row| File {
            id: blob,
            owner,
            row: *row,
            nodes,
            voters,
        }))
    }

    async fn call(
        &self,
        node: NodeId,
        id: BlobId,
        step: Step,
        timeout: Duration,
    ) -> Option<MediaResponse> {
        let request = MediaRequest {
            id: id.to_string(),
            step: Some(step),
            digest: Bytes::new(),
        };
        copies::call(&self.router, node, request, timeout).await
    }

    /// Reads one block of a file from the bucket or from any node that has it.
    ///
    /// # Errors
    /// `UNAVAILABLE` if neither the bucket nor any node returns the block.
    pub async fn read_block(&self, file: &File, number: u64) -> Result<Bytes, Error> {
        // The file may have moved since its row was read, so try the other tier too.
        for in_bucket in [file.row.is_in_bucket, !file.row.is_in_bucket] {
            let block = match &self.bucket {
                Some(bucket) if in_bucket => tiering::read_block(self, bucket, file, number).await,
                None if in_bucket => None,
                _ => self.read_from_nodes(file.id, &file.row, number).await,
            };
            if let Some(block) = block {
                return Ok(block);
            }
        }
        let reason = if file.row.is_lost {
            "the server has lost all copies of the file; ask its sender to send it again"
        } else {
            "the file is temporarily unavailable; none of its storage locations is responding"
        };
        Err(client_errors::retryable(Code::Unavailable, reason, 0))
    }

    async fn read_from_nodes(
        &self,
        id: BlobId,
        row: &storage::Media,
        number: u64,
    ) -> Option<Bytes> {
        let placement = self.router.placement();
        let shard = ShardId::of_hash(id.owner_hash(), placement.shards);
        // After a move, only the shard's former nodes may have the file.
        let mut nodes: Vec<NodeId> = placement.nodes().keys().copied().collect();
        nodes.retain(|node| !placement.has_left(*node));
        nodes.sort_by_cached_key(|node| {
            (
                placement.hosts(shard).all(|host| host != *node),
                *node != self.context().node_id,
            )
        });
        copies::read_block(&self.router, &nodes, (id, &row.digest), number).await
    }
}

fn unexpected_response() -> Error {
    client_errors::retryable(Code::Unavailable, "a shard sent an unexpected response", 0)
}

fn file_not_found() -> Error {
    client_errors::permanent(
        Code::NotFound,
        "no such file, or you do not have access to it",
    )
}
