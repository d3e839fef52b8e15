//! Compares file rows with this node's disk, and locates the other copies of each missing file.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use roost_base::ids::{NodeId, ShardId};
use roost_base::problems::Code;
use roost_proto::peer::{FileDigest, FileReport, FindRequiredMedia, shard_request, shard_response};
use roost_proto::storage::{ChangeMedia, change_media, command};
use roost_state::shard::read::MediaPage;

use super::copies;
use crate::blobs::{BlobId, Blobs};
use crate::context::Placement;
use crate::router::Router;

/// Maximum number of files per replica that are queued for repair. The others are only counted, and
/// are queued by a later scan.
const QUEUED_FILES_MAX: usize = 4_096;

/// Timeout for a request to a shard's leader.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// A file that this node must store.
#[derive(Clone)]
pub(super) struct RequiredFile {
    pub(super) id: BlobId,
    pub(super) size: u64,
    pub(super) digest: Bytes,
    /// The other nodes that are known to have a copy.
    pub(super) holders: Vec<NodeId>,
    owner: String,
    is_lost: bool,
}

/// The position of a file in the repair order: files with fewer copies come first.
pub(super) type Priority = (usize, BlobId);

/// The result of checking some of a shard's files.
#[derive(Default)]
pub(super) struct Findings {
    /// Number of rows that were examined.
    pub(super) rows: u64,
    pub(super) report: FileReport,
    /// The most urgent of the missing files that another node can provide.
    pub(super) queue: BTreeMap<Priority, RequiredFile>,
}

impl Findings {
    pub(super) fn merge(&mut self, other: Self) {
        self.rows += other.rows;
        self.report.missing += other.report.missing;
        self.report.lost += other.report.lost;
        for (node, count) in other.report.sole_copies {
            *self.report.sole_copies.entry(node).or_default() += count;
        }
        self.queue.extend(other.queue);
        while self.queue.len() > QUEUED_FILES_MAX {
            self.queue.pop_last();
        }
    }

    /// Records a missing file. Any of `silent_nodes` may have a copy.
    fn add_missing(&mut self, file: RequiredFile, silent_nodes: &[NodeId]) {
        self.report.missing += 1;
        let sole_holders = match file.holders.len() {
            0 => silent_nodes,
            1 => &file.holders,
            _ => &[],
        };
        for node in sole_holders {
            *self.report.sole_copies.entry(node.to_string()).or_default() += 1;
        }
        if !file.holders.is_empty() {
            self.queue.insert((file.holders.len(), file.id), file);
        }
    }
}

/// One round of scans. A node or shard that fails to respond is not asked again in the round.
pub(super) struct Scanner<'r> {
    router: &'r Router,
    silent_nodes: BTreeSet<NodeId>,
    silent_shards: BTreeSet<ShardId>,
}

impl<'r> Scanner<'r> {
    pub(super) fn new(router: &'r Router) -> Self {
        Self {
            router,
            silent_nodes: BTreeSet::new(),
            silent_shards: BTreeSet::new(),
        }
    }

    /// Checks a page of a shard's files. Returns `None` if the node is shutting down.
    pub(super) async fn check(&mut self, shard: ShardId, page: MediaPage) -> Option<Findings> {
        let mut findings = Findings {
            rows: page.len() as u64,
            ..Findings::default()
        };
        let context = &self.router.context;
        if context.config.media.bucket.is_empty() && page.iter().any(|(.., row)| row.is_in_bucket) {
            let description = "some user files are in a bucket, but media.bucket is not set";
            (context.health).set_problem(Code::BucketFailing, Some(description));
        }
        let (present, mut missing) = self.partition_by_presence(page).await?;
        self.set_lost(shard, &present, false).await;
        self.retain_required(shard, &mut missing).await;
        if missing.is_empty() {
            return Some(findings);
        }
        let placement = self.router.placement();
        let silent_nodes = self.locate(&placement, shard, &mut missing).await;
        let is_conclusive = missing
            .iter()
            .any(|file| file.holders.is_empty() && !file.is_lost)
            && silent_nodes.is_empty()
            && !self.silent_shards.contains(&shard)
            && self.has_all_nodes(&placement).await;
        let is_lost =
            |file: &RequiredFile| file.holders.is_empty() && (file.is_lost || is_conclusive);
        let (lost, missing): (Vec<_>, Vec<_>) = missing.into_iter().partition(is_lost);
        self.set_lost(shard, &lost, true).await;
        findings.report.lost = lost.len() as u64;
        for file in missing {
            findings.add_missing(file, &silent_nodes);
        }
        Some(findings)
    }

    /// Returns the required files that are on the local disk, and those that are not.
    async fn partition_by_presence(
        &self,
        page: MediaPage,
    ) -> Option<(Vec<RequiredFile>, Vec<RequiredFile>)> {
        let rows = page
            .into_iter()
            .filter(|(.., row)| row.is_complete && !row.is_in_bucket);
        let files = rows.filter_map(|(owner, id, row)| {
            Some(RequiredFile {
                id: BlobId::parse(&id)?,
                size: row.size,
                // A slice would keep the whole row in memory.
                digest: Bytes::copy_from_slice(&row.digest),
                holders: Vec::new(),
                owner,
                is_lost: row.is_lost,
            })
        });
        // An unreadable copy counts as missing. Its repair logs the error.
        let work = move |blobs: &Blobs| {
            Ok(files.partition(|file| blobs.has(file.id, &file.digest).unwrap_or(false)))
        };
        self.router.context.blobs.run(work).await.ok()
    }

    /// Drops the files that were deleted by commands which the local replica has yet to apply.
    async fn retain_required(&mut self, shard: ShardId, files: &mut Vec<RequiredFile>) {
        if files.is_empty() || self.silent_shards.contains(&shard) {
            return;
        }
        let (ids, owners) = files
            .iter()
            .map(|file| (file.id.to_string(), file.owner.clone()))
            .unzip();
        let request = shard_request::Request::FindRequiredMedia(FindRequiredMedia { ids, owners });
        match self.router.request(shard, request, LEADER_TIMEOUT).await {
            Ok(shard_response::Response::MediaLookupResponse(response)) => {
                let required_ids = BTreeSet::from_iter(response.ids);
                files.retain(|file| required_ids.contains(&file.id.to_string()));
            }
            _ => drop(self.silent_shards.insert(shard)),
        }
    }

    /// Fills in the files' holders, and returns the nodes that did not respond. Nodes that do not
    /// host the shard are asked only if some file is down to its last copy.
    async fn locate(
        &mut self,
        placement: &Placement,
        shard: ShardId,
        files: &mut [RequiredFile],
    ) -> Vec<NodeId> {
        let nodes = placement
            .nodes()
            .keys()
            .filter(|node| !placement.has_left(**node));
        let (hosts, others): (Vec<NodeId>, _) =
            nodes.partition(|node| placement.hosts(shard).any(|host| host == **node));
        self.find_holders(hosts, files).await;
        if files.iter().any(|file| file.holders.len() < 2) {
            self.find_holders(others, files).await;
        }
        self.silent_nodes.iter().copied().collect()
    }

    async fn find_holders(&mut self, mut nodes: Vec<NodeId>, files: &mut [RequiredFile]) {
        nodes.retain(|node| !self.silent_nodes.contains(node));
        let query = |file: &RequiredFile| FileDigest {
            id: file.id.to_string(),
            digest: file.digest.clone(),
        };
        let query: Vec<_> = files.iter().map(query).collect();
        let responses = nodes
            .iter()
            .map(|node| copies::find(self.router, *node, query.clone()));
        for (node, response) in nodes.iter().zip(join_all(responses).await) {
            self.silent_nodes.extend(response.is_none().then_some(node));
            for (file, has_copy) in files.iter_mut().zip(response.unwrap_or_default()) {
                file.holders.extend(has_copy.then_some(node));
            }
        }
    }

    /// Whether the meta shard confirms that the cluster has no nodes beyond those in `placement`.
    async fn has_all_nodes(&self, placement: &Placement) -> bool {
        let latest = self.router.refresh_placement(LEADER_TIMEOUT).await;
        latest.is_ok_and(|it| {
            it.nodes()
                .keys()
                .all(|node| placement.nodes().contains_key(node))
        })
    }

    /// Records a loss in the files' rows, so that it remains confirmed while a node is down.
    async fn set_lost(&self, shard: ShardId, files: &[RequiredFile], is_lost: bool) {
        let proposals = files
            .iter()
            .filter(|file| file.is_lost != is_lost)
            .map(|file| {
                if is_lost {
                    tracing::error!(%shard, file = %file.id, "no node has a copy of a user file");
                }
                let command = command::Command::ChangeMedia(ChangeMedia {
                    user: file.owner.clone(),
                    by_device: 0,
                    id: file.id.to_string(),
                    step: Some(change_media::Step::SetLost(is_lost)),
                });
                self.router.propose(shard, command, LEADER_TIMEOUT)
            });
        // The next scan repeats any proposal that fails.
        join_all(proposals).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    #[test]
    fn full_queue_keeps_the_files_with_the_fewest_copies() {
        let mut findings = Findings::default();
        for number in 0..=QUEUED_FILES_MAX {
            let holder_count = if number == QUEUED_FILES_MAX { 1 } else { 2 };
            let file = RequiredFile {
                id: BlobId::parse(&format!("{number:032x}")).expect("the id is canonical"),
                size: 1,
                digest: Bytes::new(),
                holders: (1..=holder_count).map(node).collect(),
                owner: String::new(),
                is_lost: false,
            };
            let mut page = Findings::default();
            page.add_missing(file, &[]);
            findings.merge(page);
        }
        assert_eq!(findings.queue.len(), QUEUED_FILES_MAX);
        assert_eq!(findings.report.missing, QUEUED_FILES_MAX as u64 + 1);
        assert_eq!(
            findings
                .queue
                .values()
                .next()
                .map(|file| file.holders.len()),
            Some(1)
        );
    }
}
