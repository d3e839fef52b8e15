//! Uploads to the bucket that leave nothing behind if they fail.
//!
//! The parts of an incomplete multipart upload are not listed, so no sweep would delete them with
//! their file. `object_store`'s `BufWriter` does not abort an upload whose last parts fail.

use std::sync::Arc;

use bytes::Bytes;
use object_store::path::Path;
use object_store::{Attributes, Error, MultipartUpload, ObjectStore, PutPayload, PutPayloadMut};

/// Part size for multipart uploads of larger files. S3 requires at least 5 MiB.
const PART_BYTES: usize = 8 << 20;

/// An upload in progress. It is aborted if it is dropped before [`Writer::finish`] has succeeded.
pub struct Writer {
    store: Arc<dyn ObjectStore>,
    path: Path,
    attributes: Attributes,
    buffer: PutPayloadMut,
    /// Present from the first part until the upload is complete.
    upload: Option<Box<dyn MultipartUpload>>,
}

impl Writer {
    pub(super) fn new(store: Arc<dyn ObjectStore>, path: Path, attributes: Attributes) -> Self {
        Self {
            store,
            path,
            attributes,
            buffer: PutPayloadMut::new(),
            upload: None,
        }
    }

    /// Appends a block.
    ///
    /// # Errors
    /// Fails if the bucket rejects a part or does not respond.
    pub async fn put(&mut self, block: Bytes) -> Result<(), Error> {
        if self.buffer.content_length() >= PART_BYTES {
            let part = self.take_buffer();
            let upload = match &mut self.upload {
                Some(upload) => upload,
                None => {
                    let options = self.attributes.clone().into();
                    let upload = self.store.put_multipart_opts(&self.path, options).await?;
                    self.upload.insert(upload)
                }
            };
            upload.put_part(part).await?;
        }
        self.buffer.push(block);
        Ok(())
    }

    /// Completes the upload, which makes the object visible.
    ///
    /// # Errors
    /// Fails if the bucket rejects the object or does not respond.
    pub async fn finish(mut self) -> Result<(), Error> {
        let rest = self.take_buffer();
        if let Some(upload) = &mut self.upload {
            upload.put_part(rest).await?;
            upload.complete().await?;
        } else {
            let options = self.attributes.clone().into();
            self.store.put_opts(&self.path, rest, options).await?;
        }
        self.upload = None;
        Ok(())
    }

    /// Aborts the upload. Unlike dropping it, this also works in a process that is about to exit.
    ///
    /// # Errors
    /// Fails if the bucket does not delete the parts.
    pub async fn abort(mut self) -> Result<(), Error> {
        match self.upload.take() {
            Some(mut upload) => upload.abort().await,
            None => Ok(()),
        }
    }

    fn take_buffer(&mut self) -> PutPayload {
        std::mem::take(&mut self.buffer).freeze()
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(mut upload) = self.upload.take() {
            tokio::spawn(async move {
                if let Err(error) = upload.abort().await {
                    tracing::warn!(%error, "failed to abort an upload to the media bucket");
                }
            });
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::future::BoxFuture;
    use object_store::memory::InMemory;
    use object_store::{ObjectStoreExt as _, PutResult, UploadPart};
    use tokio::sync::oneshot;

    use super::*;

    /// An upload to a full bucket, which reports when it is aborted.
    #[derive(Debug)]
    struct RejectedUpload(Option<oneshot::Sender<()>>);

    impl MultipartUpload for RejectedUpload {
        fn put_part(&mut self, _: PutPayload) -> UploadPart {
            let source = "quota exceeded".into();
            Box::pin(async { Err(Error::NotSupported { source }) })
        }

        fn complete<'a: 'b, 'b>(&'a mut self) -> BoxFuture<'b, Result<PutResult, Error>> {
            unreachable!("a part has failed")
        }

        fn abort<'a: 'b, 'b>(&'a mut self) -> BoxFuture<'b, Result<(), Error>> {
            self.0.take().unwrap().send(()).unwrap();
            Box::pin(async { Ok(()) })
        }
    }

    #[tokio::test]
    async fn upload_is_either_complete_or_aborted() {
        let store = Arc::new(InMemory::new());
        let path = Path::from("file");
        let writer = || Writer::new(store.clone(), path.clone(), Attributes::new());
        for parts in 1..=3 {
            let mut writer = writer();
            for _ in 0..parts {
                writer.put(vec![1; PART_BYTES].into()).await.unwrap();
            }
            writer.finish().await.unwrap();
            let size = store.head(&path).await.unwrap().size;
            assert_eq!(size, parts * PART_BYTES as u64);
        }
        let (sender, aborted) = oneshot::channel();
        let mut writer = writer();
        writer.upload = Some(Box::new(RejectedUpload(Some(sender))));
        assert!(writer.finish().await.is_err());
        aborted.await.unwrap();
    }
}
