//! Handles local and remote requests for the files on this node's disk.

use std::io;
use std::sync::Arc;

use roost_proto::peer::media_request::Step;
use roost_proto::peer::{FindCopies, FoundCopies, MediaRequest, MediaResponse};
use tokio::sync::Semaphore;

use super::{BlobId, Blobs};

/// Maximum number of concurrent file writes. Writes block on the disk, and they share a thread pool
/// with reads.
const CONCURRENT_WRITES_MAX: usize = 64;
static WRITE_PERMITS: Semaphore = Semaphore::const_new(CONCURRENT_WRITES_MAX);

/// Handles a request for one file. If this node does not have the file, returns an empty response
/// instead of an error, because another node may have it.
///
/// # Errors
/// Fails on I/O errors and on corrupt or malformed requests.
pub async fn handle_request(
    blobs: &Arc<Blobs>,
    request: MediaRequest,
) -> io::Result<MediaResponse> {
    let permit = match request.step {
        Some(Step::Write(_) | Step::FinishWrite(_)) => WRITE_PERMITS.acquire().await.ok(),
        _ => None,
    };
    let work = move |blobs: &Blobs| {
        // The thread keeps running if the caller is canceled, so it must hold the permit until it
        // finishes.
        let _permit = permit;
        execute_request(blobs, request)
    };
    match blobs.run(work).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(MediaResponse::default()),
        result => result,
    }
}

/// Reports which of the requested files this node has.
///
/// # Errors
/// Fails on I/O errors, which must not be mistaken for proof that a copy is gone.
pub async fn find_copies(blobs: &Arc<Blobs>, request: FindCopies) -> io::Result<FoundCopies> {
    let work = move |blobs: &Blobs| {
        let has_copy = request.files.iter().map(|file| {
            BlobId::parse(&file.id).map_or(Ok(false), |id| blobs.has(id, &file.digest))
        });
        has_copy.collect()
    };
    Ok(FoundCopies {
        has_copy: blobs.run(work).await?,
    })
}

fn execute_request(blobs: &Blobs, request: MediaRequest) -> io::Result<MediaResponse> {
    let invalid_input = |reason| io::Error::new(io::ErrorKind::InvalidInput, reason);
    let id = BlobId::parse(&request.id).ok_or_else(|| invalid_input("invalid file id"))?;
    match request
        .step
        .ok_or_else(|| invalid_input("unknown file operation"))?
    {
        Step::Write(write) if crc32c::crc32c(&write.bytes) != write.checksum => {
            Err(invalid_input("data was corrupted in transit"))
        }
        Step::Write(write) => Ok(MediaResponse {
            stored_bytes: blobs.write(id, write.offset, &write.bytes)?,
            ..MediaResponse::default()
        }),
        Step::FinishWrite(size) => Ok(MediaResponse {
            stored_bytes: size,
            is_complete: true,
            digest: blobs.seal(id, size)?.into(),
            ..MediaResponse::default()
        }),
        Step::Read(_) if !blobs.has(id, &request.digest)? => Ok(MediaResponse::default()),
        Step::Read(block_index) => Ok(MediaResponse {
            is_complete: true,
            block: blobs.read(id, block_index)?.into(),
            ..MediaResponse::default()
        }),
        Step::Delete(_) => {
            blobs.delete(id)?;
            Ok(MediaResponse::default())
        }
        Step::Stat(_) => {
            let stat = blobs.stat(id)?;
            Ok(MediaResponse {
                stored_bytes: stat.bytes,
                is_complete: stat.is_complete,
                ..MediaResponse::default()
            })
        }
    }
}
