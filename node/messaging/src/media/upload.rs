//! Uploads: writes a new file's content to a majority of the nodes that host its shard.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use roost_base::ids::{NodeId, UserId, user_hash};
use roost_cluster::blobs::BLOCK_BYTES;
use roost_cluster::router::client_errors;
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{MediaResponse, WriteMedia};
use roost_proto::storage::change_media;
use roost_proto::v1::{Code, Error};

use super::quorum::gather;
use super::{BLOCK_TIMEOUT, DIGEST_BYTES, File, Media, file_not_found};
use crate::accounts::Identity;

/// Timeout for a node to sync and verify a complete file.
const SEAL_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of uploaded bytes between checks that the file still exists.
const EXISTENCE_CHECK_BYTES: u64 = 1 << 20;

impl File {
    /// Whether `nodes` include a majority of the voters of the file's shard.
    fn is_majority<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> bool {
        2 * nodes
            .into_iter()
            .filter(|node| self.voters.contains(node))
            .count()
            > self.voters.len()
    }
}

impl Media {
    /// Returns the number of bytes of an upload that a majority of its nodes have stored. The last
    /// byte is not counted until the file is complete, so that after a failed finalization the
    /// client resends that byte and thereby retries the finalization.
    ///
    /// # Errors
    /// `UNAVAILABLE` if fewer than a majority of the nodes respond.
    pub async fn stored_bytes(&self, file: &File) -> Result<u64, Error> {
        if file.row.is_complete {
            return Ok(file.row.size);
        }
        let nodes = &file.voters;
        let stat_calls = nodes
            .iter()
            .map(|node| self.call(*node, file.id, Step::Stat(true), BLOCK_TIMEOUT));
        let majority_index = nodes.len() / 2;
        let mut stored_sizes: Vec<u64> = gather(stat_calls, |stats| stats.len() > majority_index)
            .await
            .into_iter()
            .map(|response| response.stored_bytes.min(file.row.size - 1))
            .collect();
        stored_sizes.sort_unstable_by(|a, b| b.cmp(a));
        stored_sizes
            .get(majority_index)
            .copied()
            .ok_or_else(no_quorum_error)
    }

    /// Writes a part of a lost file to its nodes, at most [`BLOCK_BYTES`]. The last part makes the
    /// file available again. Does nothing unless the file is lost.
    ///
    /// # Errors
    /// Same as [`Writer::write`] and [`Writer::finish`]; `FORBIDDEN` if the content is not the
    /// original.
    pub async fn recover(
        self: &Arc<Self>,
        owner: UserId,
        id: &str,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), Error> {
        let file = self.find_any(owner.as_str(), id).await?;
        if !file.row.is_lost {
            return Ok(());
        }
        let offset = offset.min(file.row.size);
        let owner = self.internal_identity(owner);
        let mut writer = self.open_writer(owner.clone(), file, offset);
        writer.write(bytes).await?;
        if !writer.is_complete() {
            return Ok(());
        }
        writer.finish().await?;
        let found = change_media::Step::SetLost(false);
        self.propose_change(&owner, id, found).await
    }

    /// Resumes one of this user's uploads at the offset returned by [`Media::stored_bytes`].
    #[must_use]
    pub fn open_writer(self: &Arc<Self>, owner: Identity, file: File, offset: u64) -> Writer {
        Writer {
            media: Arc::clone(self),
            owner,
            nodes: file.nodes.iter().copied().collect(),
            file,
            offset,
        }
    }
}

/// Writes an upload's bytes to its nodes. A node is excluded once it fails or falls behind, and
/// fetches the file when it is complete.
pub struct Writer {
    media: Arc<Media>,
    owner: Identity,
    file: File,
    nodes: Vec<NodeId>,
    /// Offset of the next write.
    pub offset: u64,
}

impl Writer {
    /// Whether all bytes have been written.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.offset == self.file.row.size
    }

    /// Writes the next bytes, at most [`BLOCK_BYTES`], once the upload throttle allows it.
    ///
    /// # Errors
    /// `TOO_LARGE` if the upload exceeds its declared size; `NOT_FOUND` if the file has been
    /// deleted; `UNAVAILABLE` if fewer than a majority of the nodes store the bytes.
    pub async fn write(&mut self, bytes: Bytes) -> Result<(), Error> {
        debug_assert!(bytes.len() <= BLOCK_BYTES);
        let end = self.offset + bytes.len() as u64;
        if end > self.file.row.size {
            let reason = "the upload exceeds its declared size";
            return Err(client_errors::permanent(Code::TooLarge, reason));
        }
        let user = user_hash(self.owner.user.as_str());
        let permit = self.media.upload_permits.acquire(user).await;
        self.media.upload_throttle.wait(bytes.len()).await;
        drop(permit);
        if end / EXISTENCE_CHECK_BYTES > self.offset / EXISTENCE_CHECK_BYTES {
            self.reload().await?;
        }
        let step = Step::Write(WriteMedia {
            offset: self.offset,
            checksum: crc32c::crc32c(&bytes),
            bytes,
        });
        let responses = self.call_all(step, BLOCK_TIMEOUT, end).await;
        self.nodes = responses.into_iter().map(|(node, _)| node).collect();
        if !self.file.is_majority(&self.nodes) {
            return Err(no_quorum_error());
        }
        self.offset = end;
        Ok(())
    }

    /// Reads the file's row again. If it has been deleted in the meantime, also deletes the
    /// uploaded bytes, which would otherwise take up space without counting against the user's
    /// quota.
    async fn reload(&self) -> Result<File, Error> {
        let caller = self.owner.caller();
        let id = self.file.id.to_string();
        let file = self
            .media
            .load(&caller, self.owner.user.as_str(), &id)
            .await?;
        if file.is_none() {
            self.media.delete_blob(&self.file).await;
        }
        file.ok_or_else(file_not_found)
    }

    /// Runs a step on the upload's nodes, and returns the responses of those that then have at
    /// least `bytes`. Does not wait long for a node that a majority can do without.
    async fn call_all(
        &self,
        step: Step,
        timeout: Duration,
        bytes: u64,
    ) -> Vec<(NodeId, MediaResponse)> {
        let calls = self.nodes.iter().map(async |node| {
            let response = self
                .media
                .call(*node, self.file.id, step.clone(), timeout)
                .await;
            let response = response.filter(|response| response.stored_bytes >= bytes);
            response.map(|response| (*node, response))
        });
        let has_majority = |responses: &[(NodeId, MediaResponse)]| {
            let Some((_, latest)) = responses.last() else {
                return false;
            };
            let matching = responses
                .iter()
                .filter(|(_, it)| it.digest == latest.digest);
            self.file.is_majority(matching.map(|(node, _)| node))
        };
        gather(calls, has_majority).await
    }

    /// Finalizes the upload, after which the file is on a majority of disks and readable.
    /// Finalization continues even if the caller is canceled; otherwise a client could make the
    /// nodes verify the same file repeatedly.
    ///
    /// # Errors
    /// `INVALID` if the content does not match the declared digest, in which case the file is
    /// deleted; `UNAVAILABLE` if fewer than a majority of the nodes confirm the file.
    pub async fn finish(self) -> Result<(), Error> {
        let task = tokio::spawn(self.seal());
        task.await.unwrap_or_else(|_| Err(no_quorum_error()))
    }

    async fn seal(self) -> Result<(), Error> {
        let size = self.file.row.size;
        let responses = self
            .call_all(Step::FinishWrite(size), SEAL_TIMEOUT, size)
            .await;
        // The shard may have moved or grown since the upload began.
        let file = self.reload().await?;
        let majority_digest =
            responses
                .iter()
                .map(|(_, response)| &response.digest)
                .find(|digest| {
                    let matches = responses
                        .iter()
                        .filter(|(_, other)| other.digest == **digest);
                    digest.len() == DIGEST_BYTES && file.is_majority(matches.map(|(node, _)| node))
                });
        let digest = majority_digest.ok_or_else(no_quorum_error)?.clone();
        let id = self.file.id.to_string();
        let expected = &file.row.digest;
        if file.row.is_complete && *expected != digest {
            let reason = "another request has completed the upload with different content";
            return Err(client_errors::permanent(Code::Forbidden, reason));
        }
        if !expected.is_empty() && *expected != digest {
            self.media.delete_file(&self.owner, &id).await?;
            let reason =
                "the content does not match the declared SHA-256; the file has been deleted";
            return Err(client_errors::permanent(Code::Invalid, reason));
        }
        let complete = change_media::Step::Complete(digest);
        self.media.propose_change(&self.owner, &id, complete).await
    }
}

fn no_quorum_error() -> Error {
    let reason = "not enough storage nodes for this file are reachable and have free space; resume \
         the upload later";
    client_errors::retryable(Code::Unavailable, reason, 0)
}
