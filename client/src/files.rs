//! File uploads and downloads, over HTTP to the same servers as all other calls. An interrupted
//! transfer resumes where it stopped, on any server.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::BodyExt as _;
use ring::digest::{Context, SHA256};
use roost_api::v1::{Code, File};
use tokio::fs::OpenOptions;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{Method, Response, header};

use crate::accounts::AccountClient;
use crate::display_names::sanitize_display_name;
use crate::error::{Error, ServerError};
use crate::media_connection::{AttemptError, retryable};
use crate::thumbnail;

/// Maximum number of bytes uploaded per request.
const CHUNK_BYTES: usize = 512 << 10;
/// Read timeout. If no data arrives for this long, the download resumes on another server.
const READ_TIMEOUT: Duration = Duration::from_secs(15);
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
        let create = |request: Builder| {
            let request = request.method(Method::POST).uri("/media");
            let request = request.header("upload-length", size);
            request.header("upload-metadata", metadata.join(","))
        };
        let mut source = tokio::fs::File::open(path).await.map_err(to_read_error)?;
        let (mut url_path, mut offset) = (String::new(), 0);
        let (mut retries, mut servers) = (RetryState::default(), self.rpc.servers());
        while url_path.is_empty() || offset < size {
            let attempt = async {
                let mut channel = self.rpc.open_channel(&mut servers).await?;
                if url_path.is_empty() {
                    let create_response = self
                        .rpc
                        .send_request(&mut channel, create, Bytes::new())
                        .await?;
                    let location = create_response.headers().get(header::LOCATION);
                    let location = location.and_then(|url_path| url_path.to_str().ok());
                    url_path = location
                        .ok_or_else(|| retryable("missing Location header in the response"))?
                        .to_owned();
                }
                let head = |request: Builder| request.method(Method::HEAD).uri(&url_path);
                let response = self
                    .rpc
                    .send_request(&mut channel, head, Bytes::new())
                    .await?;
                let previous_offset = std::mem::replace(&mut offset, parse_offset(&response)?);
                if offset > previous_offset {
                    retries.reset();
                }
                while offset < size {
                    let chunk = read_chunk(&mut source, offset, size).await;
                    let chunk = chunk.map_err(|error| AttemptError::Fatal(to_read_error(error)))?;
                    let patch = |request: Builder| {
                        let request = request.method(Method::PATCH).uri(&url_path);
                        let request = request.header("upload-offset", offset);
                        request.header(header::CONTENT_TYPE, "application/offset+octet-stream")
                    };
                    let response = self.rpc.send_request(&mut channel, patch, chunk).await?;
                    offset = parse_offset(&response)?;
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
    /// sanitized form of the name in the message.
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
        progress: impl FnMut(u64, u64),
    ) -> Result<PathBuf, Error> {
        validate_id(file)?;
        let partial_path = directory.join(format!(".{}.part", safe_file_name(&file.id)));
        if let Err(error) = self.download_to(&partial_path, from, file, progress).await {
            // Ignore the result: if the partial file does not exist, the directory is not writable,
            // which `error` already reports.
            let _ = tokio::fs::remove_file(&partial_path).await;
            return Err(error);
        }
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
        let (mut retries, mut servers) = (RetryState::default(), self.rpc.servers());
        loop {
            let attempt = async {
                let mut channel = self.rpc.open_channel(&mut servers).await?;
                let post = |request: Builder| request.method(Method::POST).uri(&url_path);
                self.rpc
                    .send_request(&mut channel, post, Bytes::new())
                    .await
                    .map(drop)
            };
            match attempt.await {
                // `NotFound` means that the file is already deleted.
                Ok(())
                | Err(AttemptError::Fatal(Error::Rejected(ServerError {
                    code: Code::NotFound,
                    ..
                }))) => return Ok(()),
                result => retries.handle_result(result).await?,
            }
        }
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
            .truncate(true)
            .open(partial_path)
            .await
            .map_err(to_write_error)?;
        let url_path = format!("/media/{from}/{}", file.id);
        let (mut received, mut digest) = (0, Context::new(&SHA256));
        let (mut retries, mut servers) = (RetryState::default(), self.rpc.servers());
        while received < file.size {
            let attempt = async {
                let mut channel = self.rpc.open_channel(&mut servers).await?;
                let get = |request: Builder| {
                    let request = request.method(Method::GET).uri(&url_path);
                    request.header(header::RANGE, format!("bytes={received}-"))
                };
                let mut body = self
                    .rpc
                    .send_request(&mut channel, get, Bytes::new())
                    .await?
                    .into_body();
                while received < file.size {
                    let frame = timeout(READ_TIMEOUT, body.frame()).await;
                    let frame = frame.map_err(|_| retryable("the download stalled"))?;
                    let frame = frame.ok_or_else(|| retryable("the response ended prematurely"))?;
                    let frame =
                        frame.map_err(|error| AttemptError::Retryable(error.to_string()))?;
                    let Ok(bytes) = frame.into_data() else {
                        continue;
                    };
                    target
                        .write_all(&bytes)
                        .await
                        .map_err(|error| AttemptError::Fatal(to_write_error(error)))?;
                    digest.update(&bytes);
                    received += bytes.len() as u64;
                    retries.reset();
                    progress(received, file.size);
                }
                Ok(())
            };
            let result = attempt.await;
            retries.handle_result(result).await?;
        }
        // Errors from the last write surface only on flush.
        target.flush().await.map_err(to_write_error)?;
        target.sync_all().await.map_err(to_write_error)?;
        if digest.finish().as_ref() != file.digest {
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
    async fn handle_result(&mut self, result: Result<(), AttemptError>) -> Result<(), Error> {
        match result {
            Ok(()) => Ok(()),
            Err(AttemptError::Fatal(error)) => Err(error),
            Err(AttemptError::Retryable(reason)) if self.failures == FAILURES_MAX => {
                Err(Error::Unreachable(reason))
            }
            Err(AttemptError::Retryable(reason)) => {
                tracing::debug!(reason, "retrying file transfer");
                self.failures += 1;
                tokio::time::sleep(RETRY_DELAY).await;
                Ok(())
            }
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

fn parse_offset(response: &Response<Body>) -> Result<u64, AttemptError> {
    let offset = response.headers().get("upload-offset");
    let offset = offset.and_then(|offset| offset.to_str().ok()?.parse().ok());
    offset.ok_or_else(|| retryable("missing or invalid Upload-Offset header in the response"))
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
    let (mut size, mut digest) = (0, Context::new(&SHA256));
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
