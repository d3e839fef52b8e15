//! Lists a shard's files for backups and for the recovery of lost files.

use bytes::Bytes;
use roost_proto::peer::{FilePage, ListFiles, ReadMedia};
use roost_proto::storage::{FileStatus, ManifestFile, Media, Upload};

use super::reader::Reader;
use crate::storage::Error;

/// Returns a page of the shard's completely uploaded files.
///
/// # Errors
/// Fails if the store fails or a row is corrupt.
pub fn files(reader: &Reader<'_>, request: ListFiles) -> Result<FilePage, Error> {
    let mut after = request.after.map(|file| (file.user, file.id));
    let rows = reader.media_page(&mut after)?.into_iter();
    let rows = rows.filter(|(.., row)| row.is_lost || !request.only_lost);
    let files = rows.filter_map(|(owner, id, row)| describe_file(owner, id, row));
    Ok(FilePage {
        files: files.collect(),
        last: after.map(|(user, id)| ReadMedia { user, id }),
        shards: reader.applied()?.shards,
    })
}

/// Returns a file's entry in a list, or `None` if its upload is incomplete.
#[must_use]
pub fn describe_file(owner: String, id: String, row: Media) -> Option<ManifestFile> {
    // An upload counts as its device's release. A restore records one for device 0 before it.
    let releases = row.released_by.iter().filter(|it| it.user == owner);
    let device = releases.map(|it| it.device).find(|device| *device != 0);
    row.is_complete.then(|| ManifestFile {
        owner,
        id,
        size: row.size,
        // A slice would keep the row's whole buffer in memory.
        digest: Bytes::copy_from_slice(&row.digest),
        is_in_bucket: row.is_in_bucket,
        is_lost: row.is_lost,
        status: FileStatus::Stored.into(),
        upload: Some(Upload {
            r#type: row.r#type,
            reader: row.reader,
            ttl_ms: row.ttl_ms,
            device: device.unwrap_or(0),
        }),
    })
}
