//! Does what other nodes, and this one, ask for with the files on this node's disk.

use std::io;
use std::sync::Arc;

use roost_base::types::ShardId;
use roost_proto::peer::media_request::Step;
use roost_proto::peer::{MediaRequest, MediaResponse};
use tokio::sync::Semaphore;

use super::{BlobId, Blobs};

/// Changes of files at the same time. They wait for the disk in threads that reads need, too.
const CONCURRENT_WRITES_MAX: usize = 64;
static WRITE_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_WRITES_MAX);

/// Answers a request about one file. The answer is empty if this node does not have the file, because another node may have it.
///
/// # Errors
/// I/O errors, and requests that are damaged or malformed.
pub async fn handle_request(
    blobs: &Arc<Blobs>,
    request: MediaRequest,
) -> io::Result<MediaResponse> {
    let permit = match request.step {
        Some(Step::Write(_) | Step::Seal(_)) => WRITE_PERMITS.acquire().await.ok(),
        _ => None,
    };
    let blobs = Arc::clone(blobs);
    let work = move || {
        // The thread continues after its caller has given up, and needs the permit until it ends.
        let _permit = permit;
        perform(&blobs, request)
    };
    match tokio::task::spawn_blocking(work).await? {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(MediaResponse::default()),
        result => result,
    }
}

fn perform(blobs: &Blobs, request: MediaRequest) -> io::Result<MediaResponse> {
    let invalid = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let id = BlobId::parse(&request.id).ok_or_else(|| invalid("not the id of a file"))?;
    let shard = ShardId(request.shard);
    match request.step.ok_or_else(|| invalid("an unknown step"))? {
        Step::Write(write) if crc32c::crc32c(&write.bytes) != write.checksum => {
            Err(invalid("bytes were damaged on their way"))
        }
        Step::Write(write) => Ok(MediaResponse {
            stored: blobs.write(shard, id, write.offset, &write.bytes)?,
            ..MediaResponse::default()
        }),
        Step::Seal(size) => Ok(MediaResponse {
            stored: size,
            is_complete: true,
            digest: blobs.seal(shard, id, size)?.into(),
            ..MediaResponse::default()
        }),
        Step::Read(number) => Ok(MediaResponse {
            is_complete: true,
            block: blobs.read(shard, id, number)?.into(),
            ..MediaResponse::default()
        }),
        Step::Delete(_) => {
            blobs.delete(shard, id)?;
            Ok(MediaResponse::default())
        }
        Step::Stat(_) => {
            let stat = blobs.stat(shard, id)?;
            Ok(MediaResponse {
                stored: stat.bytes,
                is_complete: stat.is_complete,
                ..MediaResponse::default()
            })
        }
    }
}
