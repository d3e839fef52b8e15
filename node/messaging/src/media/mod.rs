//! The files that users send: uploads, downloads, and copies on several nodes.
//!
//! The row of a file is in its owner's shard, and its bytes are on the nodes that have replicas of this shard ([`roost_cluster::blobs`]). A
//! file counts as stored when a majority of these nodes has synced all of it; only then its row says *whole*. [`reconciler`] makes the
//! other copies, and deletes what no row needs any more. If the cluster has a [`bucket`], [`tiering`] moves whole files there.

mod bucket;
mod reconciler;
mod signed_urls;
mod tiering;
mod transfer_limits;
mod upload;

use std::sync::Arc;
use std::time::Duration;

pub use bucket::{Bucket, Usage, open_s3};
use bytes::Bytes;
use futures::future::join_all;
use roost_base::limits::{ByteThrottle, KeyedSemaphore};
use roost_base::types::{NodeId, ShardId, UserId};
use roost_cluster::blobs::BlobId;
use roost_cluster::context::NodeContext;
use roost_cluster::listener::Connection;
use roost_cluster::peer::Lane;
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{
    MediaRequest, MediaResponse, ReadAccount, ReadGroup, ReadMedia, Request, Response, request,
    response, shard_request, shard_response,
};
use roost_proto::storage::{self, ChangeMedia, DeviceName, change_media, command};
use roost_proto::v1::{Code, Error};
pub use signed_urls::Purpose;
use transfer_limits::Transfers;
pub use transfer_limits::{BlockPermit, Transfer};
pub use upload::Writer;

use crate::accounts::Identity;
use crate::limiter::{Caller, Limiter, Origin};

/// Time limit for a node to store or read one block.
const BLOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes of a media type.
const TYPE_BYTES_MAX: usize = 128;
const DIGEST_BYTES: usize = 32;

/// The files of all users, as one node serves them.
pub struct Media {
    router: Arc<Router>,
    limiter: Arc<Limiter>,
    bucket: Option<Bucket>,
    upload_throttle: ByteThrottle,
    /// Each user waits for `uploads` with one block at a time, so users get equal shares.
    upload_slots: KeyedSemaphore<1>,
    transfers: Transfers,
}

/// Names the bytes of a file: the shard of its owner, and its id.
type BlobKey = (ShardId, BlobId);

/// A file, and who owns it.
#[derive(Clone, Debug)]
pub struct File {
    shard: ShardId,
    id: BlobId,
    /// The row in the owner's shard.
    pub row: storage::Media,
}

/// What a client says about a file that it uploads.
#[derive(Clone, Debug, Default)]
pub struct NewFile {
    /// Bytes of the content.
    pub size: u64,
    /// The media type.
    pub media_type: String,
    /// The user or group that may read it.
    pub reader: String,
    /// SHA-256 of the content; empty if the client does not know it.
    pub digest: Bytes,
}

impl NewFile {
    /// Why it cannot be uploaded.
    fn validation_error(&self) -> Option<&'static str> {
        let is_valid_type =
            self.media_type.len() <= TYPE_BYTES_MAX && !self.media_type.contains(char::is_control);
        let is_valid_digest = [0, DIGEST_BYTES].contains(&self.digest.len());
        let is_valid_reader = self.reader.is_empty() || UserId::parse(&self.reader).is_ok();
        let problems = [
            (self.size == 0, "the file is empty"),
            (!is_valid_type, "this is no media type"),
            (!is_valid_digest, "this is no SHA-256"),
            (!is_valid_reader, "the file is for no user and no group"),
        ];
        let found = problems.into_iter().find(|(is_found, _)| *is_found);
        found.map(|(_, reason)| reason)
    }
}

impl Media {
    /// The files behind this limiter, and in the bucket if the cluster has one. Keeps their copies until the node stops.
    #[must_use]
    pub fn new(limiter: Arc<Limiter>, bucket: Option<Bucket>) -> Arc<Self> {
        let router = Arc::clone(limiter.router());
        let rate = router.context.config.media.upload_bytes_per_second;
        let cluster_id = router.placement().cluster_id.clone();
        let media = Arc::new(Self {
            router,
            limiter,
            bucket: bucket.map(|bucket| bucket.for_cluster(&cluster_id)),
            upload_throttle: ByteThrottle::new(rate),
            upload_slots: KeyedSemaphore::default(),
            transfers: Transfers::default(),
        });
        let context = media.context();
        let this = Arc::clone(&media);
        context.watch_settings(move |config| {
            this.upload_throttle
                .set_rate(config.media.upload_bytes_per_second)
        });
        context.spawn(reconciler::run(Arc::clone(&media)));
        if media.bucket.is_some() {
            context.spawn(tiering::run(Arc::clone(&media)));
        }
        media
    }

    fn context(&self) -> &NodeContext {
        &self.router.context
    }

    /// The largest file that may be uploaded, in bytes.
    #[must_use]
    pub fn bytes_max(&self) -> u64 {
        self.context().settings().media.file_bytes_max
    }

    /// Counts an upload or a download until its end, and pins its connection.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS` if the client has too many already. `OVERLOADED` if the node has.
    pub fn start_transfer(
        &self,
        client: String,
        connection: &Connection,
    ) -> Result<Transfer, Error> {
        self.transfers.begin(client, connection)
    }

    /// As [`Media::transfer`], for anybody who has a link to a file of `owner`. The client is the
    /// network, or the owner if the address does not identify one.
    ///
    /// # Errors
    /// As [`Media::transfer`].
    pub fn start_link_transfer(
        &self,
        owner: &str,
        connection: &Connection,
    ) -> Result<Transfer, Error> {
        let origin = Origin::from_connection(connection, &self.router.placement().secret);
        let client = if origin.is_limited {
            format!("links at {}", origin.network)
        } else {
            format!("links of {owner}")
        };
        self.start_transfer(client, connection)
    }

    /// Begins an upload. Returns the file's id.
    ///
    /// # Errors
    /// `TOO_LARGE`, `INVALID`, `QUEUE_FULL` if the user's files take too much room, and rejections of the shard.
    pub async fn begin_upload(&self, actor: &Identity, new_file: NewFile) -> Result<String, Error> {
        self.begin_upload_as(actor.caller(), actor, new_file).await
    }

    /// As [`Media::begin`], for a device that keeps no copy and reads the file by its link.
    ///
    /// # Errors
    /// As [`Media::begin`].
    pub async fn begin_link_upload(
        &self,
        actor: &Identity,
        new_file: NewFile,
    ) -> Result<String, Error> {
        self.begin_upload_as(actor.caller(), &actor.without_device(), new_file)
            .await
    }

    async fn begin_upload_as(
        &self,
        caller: Caller,
        actor: &Identity,
        new_file: NewFile,
    ) -> Result<String, Error> {
        if new_file.size > self.bytes_max() {
            let reason = format!("a file has at most {} bytes", self.bytes_max());
            return Err(client_errors::permanent(Code::TooLarge, &reason));
        }
        if let Some(reason) = new_file.validation_error() {
            return Err(client_errors::permanent(Code::Invalid, reason));
        }
        let id = BlobId::generate().to_string();
        let media = storage::Media {
            size: new_file.size,
            r#type: new_file.media_type,
            digest: new_file.digest,
            reader: new_file.reader,
            ttl_ms: self.context().config.media.ttl_ms,
            ..storage::Media::default()
        };
        self.change_as(caller, actor, &id, change_media::Step::Begin(media))
            .await?;
        Ok(id)
    }

    /// Deletes a file of this user.
    ///
    /// # Errors
    /// Rejections of the shard.
    pub async fn delete_file(&self, actor: &Identity, id: &str) -> Result<(), Error> {
        self.change(actor, id, change_media::Step::Delete(true))
            .await?;
        if let Some(blob) = BlobId::parse(id) {
            self.delete_blob((actor.shard, blob)).await;
        }
        Ok(())
    }

    /// Deletes the bytes of a file without a row. What cannot be deleted now is found later.
    async fn delete_blob(&self, key: BlobKey) {
        let nodes = self.holders(key.0);
        let calls = nodes
            .iter()
            .map(|node| self.call(*node, key, Step::Delete(true), BLOCK_TIMEOUT));
        join_all(calls).await;
        if let Some(bucket) = &self.bucket {
            bucket.delete(key).await;
        }
    }

    /// Lets another user, or a group, read a file of this user.
    ///
    /// # Errors
    /// `FORBIDDEN` if the file has another reader. Other rejections of the shard.
    pub async fn share(&self, actor: &Identity, id: &str, reader: &UserId) -> Result<(), Error> {
        let share = change_media::Step::Share(reader.to_string());
        self.change(actor, id, share).await
    }

    /// Notes that this device has a file, or does not want it. The file is deleted when all devices have said so that can get its
    /// message: those of its readers, and the other ones of its owner.
    ///
    /// # Errors
    /// As [`Media::find`].
    pub async fn release(&self, actor: &Identity, owner: &str, id: &str) -> Result<(), Error> {
        let owner = self.internal_identity(UserId::parse(owner).map_err(|_| file_not_found())?);
        let mut file = self.find(actor, owner.user.as_str(), id).await?;
        let device = DeviceName {
            user: actor.user.to_string(),
            device: actor.device,
        };
        if !file.row.released.contains(&device) {
            let release = change_media::Step::Release(device);
            self.change(&owner, id, release).await?;
            // Of two devices that release the file at the same time, the later one sees both.
            file = self.find(&owner, owner.user.as_str(), id).await?;
        }
        match self.is_released(actor, &owner.user, &file.row).await {
            Ok(true) => self.delete_file(&owner, id).await,
            Ok(false) => Ok(()),
            Err(error) => {
                tracing::debug!(
                    why = error.message,
                    "a released file may stay until it expires"
                );
                Ok(())
            }
        }
    }

    async fn is_released(
        &self,
        actor: &Identity,
        owner: &UserId,
        file: &storage::Media,
    ) -> Result<bool, Error> {
        let mut users = match self.group_members(actor, &file.reader).await? {
            members if members.is_empty() => vec![file.reader.clone()],
            members => members,
        };
        users.retain(|user_id| user_id != owner.as_str());
        users.push(owner.to_string());
        let has_released = |user_id: &str, device: Option<u32>| {
            let mut released = file.released.iter();
            released.any(|it| it.user == user_id && device.is_none_or(|device| it.device == device))
        };
        // In most cases a reader has not released the file yet, and no account has to be read.
        if !users.iter().all(|user_id| has_released(user_id, None)) {
            return Ok(false);
        }
        for user_id in users {
            let Ok(user) = UserId::parse(&user_id) else {
                continue;
            };
            let read = shard_request::Request::ReadAccount(ReadAccount {
                user: user_id.clone(),
            });
            let shard_response::Response::Account(account) =
                self.query(actor, self.router.shard_of(&user), read).await?
            else {
                return Ok(false);
            };
            let mut devices = account.devices.iter();
            if !devices.all(|registered| has_released(&user_id, Some(registered.device))) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Finds a file of any user, for a backup.
    ///
    /// # Errors
    /// As [`Media::find`].
    pub async fn find_any(&self, owner: &str, id: &str) -> Result<File, Error> {
        let actor = self.internal_identity(UserId::parse(owner).map_err(|_| file_not_found())?);
        self.find(&actor, owner, id).await
    }

    /// The identity by which the cluster acts for a user.
    fn internal_identity(&self, user: UserId) -> Identity {
        Identity {
            shard: self.router.shard_of(&user),
            user,
            device: 0,
            has_password: false,
        }
    }

    async fn change(
        &self,
        actor: &Identity,
        id: &str,
        step: change_media::Step,
    ) -> Result<(), Error> {
        self.change_as(actor.caller(), actor, id, step).await
    }

    async fn change_as(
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
        let changed = self.limiter.propose(caller, actor.shard, command);
        changed.await.map(drop)
    }

    /// Finds a file that this user may read.
    ///
    /// # Errors
    /// `NOT_FOUND`, also for files of others. `UNAVAILABLE` if a shard does not answer.
    pub async fn find(&self, actor: &Identity, owner: &str, id: &str) -> Result<File, Error> {
        let (Ok(owner), Some(blob)) = (UserId::parse(owner), BlobId::parse(id)) else {
            return Err(file_not_found());
        };
        let shard = self.router.shard_of(&owner);
        let request = shard_request::Request::ReadMedia(ReadMedia {
            user: owner.to_string(),
            id: id.to_owned(),
        });
        let found = match self.query(actor, shard, request).await? {
            shard_response::Response::Media(found) => found.media,
            _ => None,
        };
        let row = found.ok_or_else(file_not_found)?;
        let may_read = actor.user == owner
            || (row.is_complete && row.reader == actor.user.as_str())
            || (row.is_complete && !self.group_members(actor, &row.reader).await?.is_empty());
        let file = File {
            shard,
            id: blob,
            row,
        };
        may_read.then_some(file).ok_or_else(file_not_found)
    }

    /// The members of this group. Empty if it is none, or the user is not a member.
    async fn group_members(&self, actor: &Identity, group: &str) -> Result<Vec<String>, Error> {
        let Some(group) = UserId::parse(group)
            .ok()
            .filter(|_| UserId::is_group(group))
        else {
            return Ok(Vec::new());
        };
        let request = shard_request::Request::ReadGroup(ReadGroup {
            group: group.to_string(),
            by: actor.user.to_string(),
        });
        match self
            .query(actor, self.router.shard_of(&group), request)
            .await?
        {
            shard_response::Response::Group(group) => {
                let members = group.members.into_iter();
                Ok(members.map(|member| member.user).collect())
            }
            _ => Ok(Vec::new()),
        }
    }

    async fn query(
        &self,
        actor: &Identity,
        shard: ShardId,
        request: shard_request::Request,
    ) -> Result<shard_response::Response, Error> {
        self.limiter.query(&actor.caller(), shard, request).await
    }

    /// The nodes that have copies of a shard's files, this one first.
    fn holders(&self, shard: ShardId) -> Vec<NodeId> {
        let me = self.context().node_id;
        let placement = self.router.placement();
        let replicas = placement.replicas(shard).iter();
        let mut nodes: Vec<NodeId> = replicas.map(|(_, node)| *node).collect();
        nodes.sort_by_key(|node| *node != me);
        nodes
    }

    async fn call(
        &self,
        node: NodeId,
        (shard, id): BlobKey,
        step: Step,
        timeout: Duration,
    ) -> Option<MediaResponse> {
        let request = Request {
            request: Some(request::Request::Media(MediaRequest {
                shard: shard.0,
                id: id.to_string(),
                step: Some(step),
            })),
        };
        match self
            .router
            .peers
            .call(node, Lane::Bulk, timeout, request)
            .await
        {
            Ok(Response {
                response: Some(response::Response::Media(response)),
            }) => Some(response),
            Ok(_) => None,
            Err(error) => {
                tracing::debug!(%error, "a node does not answer for a file");
                None
            }
        }
    }

    /// Reads a block of a file, from the bucket or from whichever node has it.
    ///
    /// # Errors
    /// `UNAVAILABLE` if neither answers.
    pub async fn read_block(&self, file: &File, number: u64) -> Result<Bytes, Error> {
        let key = (file.shard, file.id);
        // The file may have moved since its row was read, so the other one is asked, too.
        for in_bucket in [file.row.is_in_bucket, !file.row.is_in_bucket] {
            let block = match &self.bucket {
                Some(bucket) if in_bucket => bucket.read(key, number).await,
                None if in_bucket => None,
                _ => self.read_from_nodes(key, number).await,
            };
            if let Some(block) = block {
                return Ok(block);
            }
        }
        let reason = "nothing that has this file answers";
        Err(client_errors::retryable(Code::Unavailable, reason, 0))
    }

    async fn read_from_nodes(&self, key: BlobKey, number: u64) -> Option<Bytes> {
        let holders = self.holders(key.0);
        // While replicas move, other nodes may have it.
        let placement = self.router.placement();
        let others = placement.nodes().keys();
        let others = others.filter(|node| !holders.contains(node));
        for node in holders.iter().chain(others) {
            let response = self.call(*node, key, Step::Read(number), BLOCK_TIMEOUT);
            if let Some(response) = response.await.filter(|response| response.is_complete) {
                return Some(response.block);
            }
        }
        None
    }
}

fn file_not_found() -> Error {
    client_errors::permanent(Code::NotFound, "there is no such file for you")
}
