//! Marks the files that an unfinished restore has written to the bucket. They have no running
//! cluster to expire or erase them, and the nodes that knew about them may have been emptied.
//!
//! The mark is the empty object `restoring/LINEAGE/CLUSTER`, where all clusters that descend from
//! the same one share a lineage. A restore deletes the marked files of its lineage before it writes
//! any. Should one of those restores still be running, it finds out before it creates its cluster.

use bytes::Bytes;
use futures::TryStreamExt as _;
use object_store::path::Path;
use object_store::{Error, ObjectStoreExt as _};
use roost_base::auth::ClusterSecret;

use super::Bucket;

/// One restore's mark.
pub struct RestoreClaim {
    root: Bucket,
    lineage: Path,
    cluster_id: String,
}

impl RestoreClaim {
    /// Returns a handle for the restore that creates this cluster. `root` must not be
    /// [scoped](Bucket::for_cluster).
    #[must_use]
    pub fn new(root: Bucket, secret: &ClusterSecret, cluster_id: &str) -> Self {
        let lineage = format!("{:016x}", secret.fingerprint());
        Self {
            lineage: root.prefix.clone().join("restoring").join(lineage),
            root,
            cluster_id: cluster_id.to_owned(),
        }
    }

    /// Writes the mark, and deletes the files of all other unfinished restores of the lineage.
    ///
    /// # Errors
    /// Fails if the bucket cannot be listed or written. Repeating the call completes it.
    pub async fn acquire(&self) -> Result<(), Error> {
        let store = &self.root.store;
        store
            .put(&self.mark(&self.cluster_id), Bytes::new().into())
            .await?;
        let marks: Vec<_> = store.list(Some(&self.lineage)).try_collect().await?;
        for id in marks.iter().filter_map(|mark| mark.location.filename()) {
            if id != self.cluster_id {
                self.discard(id).await?;
            }
        }
        Ok(())
    }

    /// Returns whether the mark is intact. If not, deletes what the restore has written since.
    ///
    /// # Errors
    /// Fails if the bucket cannot be read or written.
    pub async fn check(&self) -> Result<bool, Error> {
        match self.root.store.head(&self.mark(&self.cluster_id)).await {
            Ok(mark) if mark.size == 0 => Ok(true),
            Ok(_) | Err(Error::NotFound { .. }) => {
                self.discard(&self.cluster_id).await.map(|()| false)
            }
            Err(error) => Err(error),
        }
    }

    /// Removes the mark. This must succeed before the cluster is created.
    ///
    /// # Errors
    /// Fails if the bucket cannot be written.
    pub async fn release(&self) -> Result<(), Error> {
        self.remove_mark(&self.cluster_id).await
    }

    /// The mark is spoiled first and removed last, so that it neither vouches for incomplete files
    /// nor is lost if this is interrupted.
    async fn discard(&self, cluster_id: &str) -> Result<(), Error> {
        let mark = self.mark(cluster_id);
        self.root.store.put(&mark, "discarded".into()).await?;
        self.root
            .clone()
            .for_cluster(cluster_id)
            .delete_all()
            .await?;
        self.remove_mark(cluster_id).await
    }

    async fn remove_mark(&self, cluster_id: &str) -> Result<(), Error> {
        match self.root.store.delete(&self.mark(cluster_id)).await {
            Err(Error::NotFound { .. }) => Ok(()),
            result => result,
        }
    }

    fn mark(&self, cluster_id: &str) -> Path {
        self.lineage.clone().join(cluster_id)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use std::sync::Arc;

    use object_store::memory::InMemory;
    use roost_cluster::blobs::BlobId;

    use super::*;

    #[tokio::test]
    async fn restore_deletes_only_the_files_of_unfinished_restores_of_its_lineage() {
        let root = Bucket {
            store: Arc::new(InMemory::new()),
            prefix: "media".into(),
        };
        let id = BlobId::parse(&"a".repeat(32)).unwrap();
        let files = |cluster| root.clone().for_cluster(cluster);
        let write = async |cluster| {
            let mut writer = files(cluster).write(id, Default::default());
            writer.put("x".into()).await.unwrap();
            writer.finish().await.unwrap();
        };
        let restore = async |lineage, cluster| {
            let secret = ClusterSecret::new(&[lineage; 32]);
            let claim = RestoreClaim::new(root.clone(), &secret, cluster);
            claim.acquire().await.unwrap();
            write(cluster).await;
            claim
        };
        restore(1, "finished").await.release().await.unwrap();
        let unrelated = restore(2, "unrelated").await;
        restore(1, "abandoned").await;
        let overtaken = restore(1, "overtaken").await;
        let latest = restore(1, "latest").await;
        write("overtaken").await;
        assert!(!overtaken.check().await.unwrap());
        assert!(latest.check().await.unwrap() && unrelated.check().await.unwrap());
        for cluster in ["finished", "unrelated", "latest", "abandoned", "overtaken"] {
            let is_kept = !["abandoned", "overtaken"].contains(&cluster);
            assert_eq!(files(cluster).has(id, 1).await, Some(is_kept), "{cluster}");
        }
    }
}
