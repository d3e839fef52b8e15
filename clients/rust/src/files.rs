//! File uploads and downloads, over HTTP to the same servers as all other calls. An interrupted
//! transfer resumes where it stopped, on any server.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use ring::digest::{Context, SHA256};
use roost_api::v1::{Code, File};
use tokio::fs::OpenOptions;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tonic::codegen::http::{Request, header};

use crate::accounts::AccountClient;
use crate::display_names::sanitize_display_name;
use crate::error::{Error, ServerError};
use crate::media_connection::{MediaConnection, retryable};
use crate::thumbnail;

/// Maximum number of bytes uploaded per request.
const CHUNK_BYTES: usize = 512 << 10;
/// Maximum number of bytes downloaded per request.
const DOWNLOAD_CHUNK_BYTES: usize = 4 << 20;
/// Maximum number of consecutive retries without progress.
const FAILURES_MAX: u32 = 10;
const RETRY_DELAY: Duration = Duration::from_millis(700);
/// Number of hexadecimal digits in a file id.
const FILE_ID_HEX_DIGITS: usize = 32;
/// Maximum length of a file name, in characters.
const NAME_CHARS_MAX: usize = 60;

impl AccountClient {
    /// Uploads a file that the user or group `to` may read, and returns its descriptor. Send the
    /// encoded descriptor as the body of a [`Kind::File`](crate::Kind::File) message.
    ///
    /// On success, the file is fsynced on a majority of the nodes that store it. `progress` is
    /// called with the number of bytes stored and the total size in bytes.
    ///
    /// # Errors
    /// - [`Error::Rejected`] with `TOO_LARGE` if the file exceeds the server's size limit,
    ///   `QUEUE_FULL` if the user's files have reached `media.user_bytes_max`, `INVALID` if the
    ///   file is empty or changed during the upload, `NOT_FOUND` if the upload expired or was
    ///   deleted, or `FORBIDDEN` if the account is suspended.
    /// - [`Error::Unauthenticated`] if the server rejects the credentials.
    /// - [`Error::Unreachable`] if 10 consecutive retries make no progress.
    /// - [`Error::Invalid`] if the file cannot be read or the trusted certificates cannot be
    ///   loaded.
    pub async fn upload(
        &self,
        path: &Path,
        to: &str,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<File, Error> {
        let to_read_error =
            |error| Error::Invalid(format!("failed to read {}: {error}", path.display()));
        let (size, digest) = hash_file(path).await.map_err(to_read_error)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = truncate_name(&sanitize_display_name(&name));
        let mime_type = thumbnail::media_type(path);
        let mut thumb = thumbnail::generate(path).await;
        if thumb.jpeg.is_empty()
            && (mime_type.starts_with("image/") || mime_type.starts_with("video/"))
        {
            thumb.jpeg = thumbnail::placeholder(&digest);
        }
        let mut file = File {
            name,
            r#type: mime_type.to_owned(),
            size,
            digest: digest.into(),
            thumbnail: thumb.jpeg.into(),
            width: thumb.width,
            height: thumb.height,
            ..File::default()
        };
        let hex_digest = hex::encode(&file.digest);
        let metadata = [
            ("filetype", &file.r#type[..]),
            ("to", to),
            ("sha256", &hex_digest),
        ];
        let metadata = metadata.map(|(name, value)| format!("{name} {}", STANDARD.encode(value)));
        let mut source = tokio::fs::File::open(path).await.map_err(to_read_error)?;
        let mut url_path = String::new();
        let mut offset = 0;
        let mut retries = RetryState::default();
        let mut media = self.media_connection();
        while url_path.is_empty() || offset < size {
            let attempt = async {
                if url_path.is_empty() {
                    let create = Request::post("/media")
                        .header("upload-length", size)
                        .header("upload-metadata", metadata.join(","));
                    let headers = media.request(create).await?;
                    let location = headers.get(header::LOCATION);
                    let location = location.and_then(|url_path| url_path.to_str().ok());
                    url_path = location
                        .ok_or_else(|| retryable("missing Location header in the response"))?
                        .to_owned();
                }
                let stored = media.query_offset(&url_path).await?;
                if stored > std::mem::replace(&mut offset, stored) {
                    retries.reset();
                    progress(offset, size);
                }
                while offset < size {
                    let chunk = read_chunk(&mut source, offset, size).await;
                    let chunk = chunk.map_err(to_read_error)?;
                    offset = media.upload_chunk(&url_path, offset, chunk).await?;
                    retries.reset();
                    progress(offset, size);
                }
                Ok(())
            };
            let result = attempt.await;
            retries.handle_result(result).await?;
        }
        file.id = url_path.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(file)
    }

    /// Downloads the file attached to a message from `from` into `directory`, which must exist, and
    /// then [releases](Self::release) it. Returns the path of the new file, whose name is a
    /// sanitized form of the name in the message. An interrupted download leaves a hidden file in
    /// `directory`, from which the next call resumes.
    ///
    /// `progress` is called with the number of bytes received and the total size in bytes.
    ///
    /// # Errors
    /// - [`Error::Rejected`] with `NOT_FOUND` if the file no longer exists or this user may not
    ///   read it, `INVALID` if the file id is malformed or the content does not match the message,
    ///   or `FORBIDDEN` if the account is suspended.
    /// - [`Error::Unauthenticated`] if the server rejects the credentials.
    /// - [`Error::Unreachable`] if 10 consecutive retries make no progress.
    /// - [`Error::Invalid`] if `directory` is not writable or the trusted certificates cannot be
    ///   loaded.
    pub async fn download(
        &self,
        from: &str,
        file: &File,
        directory: &Path,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<PathBuf, Error> {
        validate_id(file)?;
        let partial_path = directory.join(format!(".{}.part", safe_file_name(&file.id)));
        let is_resumed = tokio::fs::try_exists(&partial_path).await.unwrap_or(false);
        let mut result = self
            .download_to(&partial_path, from, file, &mut progress)
            .await;
        if is_resumed && has_code(&result, Code::Invalid) {
            // A crash may have damaged the partial file.
            let _ = tokio::fs::remove_file(&partial_path).await;
            result = self.download_to(&partial_path, from, file, progress).await;
        }
        if has_code(&result, Code::Invalid) || has_code(&result, Code::NotFound) {
            // The download's error is the one to report.
            let _ = tokio::fs::remove_file(&partial_path).await;
        }
        result?;
        let path = unique_path(directory, &safe_file_name(&file.name)).await;
        let rename_result = tokio::fs::rename(&partial_path, &path).await;
        rename_result.map_err(|error| write_error(&path, &error))?;
        if cfg!(unix) {
            // Make the rename durable first, because the servers may delete their copies after the
            // release. Directories can be synced only on Unix.
            let sync_directory = async { tokio::fs::File::open(directory).await?.sync_all().await };
            sync_directory
                .await
                .map_err(|error| write_error(&path, &error))?;
        }
        if let Err(error) = self.release(from, file).await {
            // Not fatal: the file expires eventually anyway.
            tracing::debug!(%error, "failed to release the downloaded file");
        }
        Ok(path)
    }

    /// Notifies the servers that this device no longer needs, or does not want, the file attached
    /// to a message from `from`. The file is deleted once no device needs it. Succeeds if it is
    /// already deleted.
    ///
    /// # Errors
    /// - [`Error::Rejected`] with `INVALID` if the file id is malformed, or `FORBIDDEN` if the
    ///   account is suspended.
    /// - [`Error::Unauthenticated`] if the server rejects the credentials.
    /// - [`Error::Unreachable`] if the request still fails after 10 retries.
    /// - [`Error::Invalid`] if the trusted certificates cannot be loaded.
    pub async fn release(&self, from: &str, file: &File) -> Result<(), Error> {
        validate_id(file)?;
        let url_path = format!("/media/{from}/{}/release", file.id);
        let mut retries = RetryState::default();
        let mut media = self.media_connection();
        loop {
            let result = media.request(Request::post(&url_path)).await.map(drop);
            // `NotFound` means that the file is already deleted.
            if result.is_ok() || has_code(&result, Code::NotFound) {
                return Ok(());
            }
            retries.handle_result(result).await?;
        }
    }

    fn media_connection(&self) -> MediaConnection {
        MediaConnection::new(self.rpc.clone(), 0)
    }

    async fn download_to(
        &self,
        partial_path: &Path,
        from: &str,
        file: &File,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), Error> {
        let to_write_error = |error| write_error(partial_path, &error);
        let mut target = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .open(partial_path)
            .await
            .map_err(to_write_error)?;
        let url_path = format!("/media/{from}/{}", file.id);
        let mut received = target
            .seek(SeekFrom::End(0))
            .await
            .map_err(to_write_error)?;
        let mut retries = RetryState::default();
        let mut media = self.media_connection();
        while received < file.size {
            let chunk = media.download_chunk(&url_path, received, file.size, DOWNLOAD_CHUNK_BYTES);
            match chunk.await {
                Ok(bytes) => {
                    target.write_all(&bytes).await.map_err(to_write_error)?;
                    target.flush().await.map_err(to_write_error)?;
                    received += bytes.len() as u64;
                    retries.reset();
                    progress(received, file.size);
                }
                Err(error) => retries.handle_result(Err(error)).await?,
            }
        }
        target.sync_all().await.map_err(to_write_error)?;
        let (_, digest) = hash_file(partial_path).await.map_err(to_write_error)?;
        if digest != file.digest {
            let reason = "the downloaded file does not match the digest in the message";
            return Err(ServerError::new(Code::Invalid, reason).into());
        }
        Ok(())
    }
}

/// Counts consecutive failed attempts without progress.
#[derive(Default)]
struct RetryState {
    failures: u32,
}

impl RetryState {
    fn reset(&mut self) {
        self.failures = 0;
    }

    /// Sleeps after a retryable failure. Returns an error if the failure is fatal or the retries
    /// are exhausted.
    async fn handle_result(&mut self, result: Result<(), Error>) -> Result<(), Error> {
        match result {
            Err(Error::Unreachable(reason)) if self.failures < FAILURES_MAX => {
                tracing::debug!(reason, "retrying file transfer");
                self.failures += 1;
                tokio::time::sleep(RETRY_DELAY).await;
                Ok(())
            }
            result => result,
        }
    }
}

/// Validates the file id, because it is controlled by the message's sender and becomes part of
/// URLs.
fn validate_id(file: &File) -> Result<(), Error> {
    let is_valid =
        file.id.len() == FILE_ID_HEX_DIGITS && file.id.bytes().all(|byte| byte.is_ascii_hexdigit());
    let invalid_id =
        || ServerError::new(Code::Invalid, "missing or invalid file id in the message").into();
    is_valid.then_some(()).ok_or_else(invalid_id)
}

fn write_error(path: &Path, error: &std::io::Error) -> Error {
    Error::Invalid(format!("failed to write {}: {error}", path.display()))
}

fn has_code(result: &Result<(), Error>, code: Code) -> bool {
    matches!(result, Err(Error::Rejected(rejection)) if rejection.code == code)
}

/// Reads the next chunk of an upload.
async fn read_chunk(
    source: &mut tokio::fs::File,
    offset: u64,
    size: u64,
) -> std::io::Result<Bytes> {
    let remaining = usize::try_from(size - offset).unwrap_or(CHUNK_BYTES);
    let mut chunk = vec![0; remaining.min(CHUNK_BYTES)];
    source.seek(SeekFrom::Start(offset)).await?;
    source.read_exact(&mut chunk).await?;
    Ok(chunk.into())
}

/// Returns the size in bytes and the SHA-256 of a file.
async fn hash_file(path: &Path) -> std::io::Result<(u64, Vec<u8>)> {
    let mut file = tokio::fs::File::open(path).await?;
    let mut size = 0;
    let mut digest = Context::new(&SHA256);
    let mut bytes = vec![0; 256 << 10];
    loop {
        let count = file.read(&mut bytes).await?;
        if count == 0 {
            return Ok((size, digest.finish().as_ref().to_vec()));
        }
        digest.update(&bytes[..count]);
        size += count as u64;
    }
}

/// Truncates a long name from the front, to preserve its extension.
fn truncate_name(name: &str) -> String {
    let excess = name.chars().count().saturating_sub(NAME_CHARS_MAX);
    name.chars().skip(excess).collect()
}

/// Returns a file name that cannot escape its directory or disguise its type.
fn safe_file_name(name: &str) -> String {
    let base_name = name.rsplit(['/', '\\']).next().unwrap_or_default();
    let safe_name = truncate_name(&sanitize_display_name(base_name));
    match safe_name.trim_matches(['.', ' ']) {
        "" => "file".to_owned(),
        safe_name => safe_name.to_owned(),
    }
}

/// Returns the first unused path for this name, appending a number if necessary.
async fn unique_path(directory: &Path, name: &str) -> PathBuf {
    let (stem, extension) = match name.rsplit_once('.') {
        Some((stem, extension)) => (stem, format!(".{extension}")),
        None => (name, String::new()),
    };
    let mut path = directory.join(name);
    for number in 2.. {
        if !tokio::fs::try_exists(&path).await.unwrap_or_default() {
            break;
        }
        path = directory.join(format!("{stem} ({number}){extension}"));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn safe_file_name_strips_paths_and_hidden_characters() {
        for (name, expected) in [
            ("beach.jpg", "beach.jpg"),
            ("../../.bashrc", "bashrc"),
            ("C:\\temp\\a.txt", "a.txt"),
            ("..", "file"),
            ("a\nb\u{1b}", "ab"),
            ("photo_\u{202e}gpj.exe", "photo_gpj.exe"),
            ("/", "file"),
        ] {
            assert_eq!(safe_file_name(name), expected);
        }
    }
}
