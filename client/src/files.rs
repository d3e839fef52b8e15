//! Pictures and other files: over HTTP at the same servers as everything else. An upload or download that breaks off continues where
//! it was, also at another server.

use std::io::SeekFrom;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use ring::digest::{Context, SHA256};
use roost_api::v1::{Code, File};
use tokio::fs::OpenOptions;
use tokio::io::{AsyncReadExt as _, AsyncSeekExt as _, AsyncWriteExt as _};
use tokio::time::timeout;
use tonic::body::Body;
use tonic::codegen::Service as _;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{Method, Request, Response, StatusCode, header};
use tonic::transport::Channel;

use crate::accounts::AccountClient;
use crate::display_names::clean_name;
use crate::error::{Error, ServerError};
use crate::rpc::CallError;
use crate::servers::Servers;
use crate::thumbnail;

/// Bytes of an upload in one request.
const PIECE_BYTES: usize = 512 << 10;
/// Time limit for the answer to a request, with its piece of the upload.
const ANSWER_WITHIN: Duration = Duration::from_secs(60);
/// A download that brings nothing for this long continues at another server.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// Attempts in a row without any progress.
const FAILURES_MAX: u32 = 10;
const PAUSE: Duration = Duration::from_millis(700);
/// Digits of an id.
const ID_DIGITS: usize = 32;
/// Letters of a name.
const NAME_LETTERS_MAX: usize = 60;

/// Why an attempt failed.
enum Failed {
    /// Another server may do it.
    Later(String),
    Never(Error),
}

impl AccountClient {
    /// Uploads a file that the user or group `to` may read. Returns what a message of [`Kind::File`](crate::Kind::File) says about it;
    /// send it as the encoded body. The file is then on the disks of a majority of its nodes. `progress` is told how many bytes are
    /// stored, of how many.
    ///
    /// # Errors
    /// When the file cannot be read, it is too large, or no server answers.
    pub async fn upload(
        &self,
        path: &Path,
        to: &str,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<File, Error> {
        let unreadable = |error| Error::Invalid(format!("cannot read {}: {error}", path.display()));
        let (size, digest) = measure(path).await.map_err(unreadable)?;
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let name = short(&clean_name(&name));
        let kind = thumbnail::media_type(path);
        let mut preview = thumbnail::of(path).await;
        if preview.jpeg.is_empty() && (kind.starts_with("image/") || kind.starts_with("video/")) {
            preview.jpeg = thumbnail::placeholder(&digest);
        }
        let mut file = File {
            name,
            r#type: kind.to_owned(),
            size,
            digest: digest.into(),
            thumbnail: preview.jpeg.into(),
            width: preview.width,
            height: preview.height,
            ..File::default()
        };
        let digits: String = file
            .digest
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let about = [
            ("filetype", &file.r#type[..]),
            ("to", to),
            ("sha256", &digits),
        ];
        let about = about.map(|(name, value)| format!("{name} {}", STANDARD.encode(value)));
        let begin = |request: Builder| {
            let request = request.method(Method::POST).uri("/media");
            let request = request.header("upload-length", size);
            request.header("upload-metadata", about.join(","))
        };
        let mut source = tokio::fs::File::open(path).await.map_err(unreadable)?;
        let (mut place, mut stored) = (String::new(), 0);
        let (mut attempts, mut servers) = (Attempts::default(), self.calls.servers());
        while place.is_empty() || stored < size {
            let attempt = async {
                let mut channel = self.channel(&mut servers).await?;
                if place.is_empty() {
                    let begun = self.ask(&mut channel, begin, Bytes::new()).await?;
                    let location = begun.headers().get(header::LOCATION);
                    let location = location.and_then(|place| place.to_str().ok());
                    place = location
                        .ok_or_else(|| later("no place for the file"))?
                        .to_owned();
                }
                let look = |request: Builder| request.method(Method::HEAD).uri(&place);
                let response = self.ask(&mut channel, look, Bytes::new()).await?;
                let before = std::mem::replace(&mut stored, offset(&response)?);
                if stored > before {
                    attempts.progress();
                }
                while stored < size {
                    let piece = piece(&mut source, stored, size).await;
                    let piece = piece.map_err(|error| Failed::Never(unreadable(error)))?;
                    let patch = |request: Builder| {
                        let request = request.method(Method::PATCH).uri(&place);
                        let request = request.header("upload-offset", stored);
                        request.header(header::CONTENT_TYPE, "application/offset+octet-stream")
                    };
                    let response = self.ask(&mut channel, patch, piece).await?;
                    stored = offset(&response)?;
                    attempts.progress();
                    progress(stored, size);
                }
                Ok(())
            };
            let result = attempt.await;
            attempts.judge(result).await?;
        }
        file.id = place.rsplit('/').next().unwrap_or_default().to_owned();
        Ok(file)
    }

    /// Downloads the file of a message from `from` into this directory, which must exist, and [releases](Self::release) it. Returns the
    /// new file's path; its name is that of the message, made safe. `progress` is told how many bytes are here, of how many.
    ///
    /// # Errors
    /// [`Error::Rejected`] if there is no such file any more, or it is not the one that the message is about. When the directory cannot be
    /// written, or no server answers.
    pub async fn download(
        &self,
        from: &str,
        file: &File,
        directory: &Path,
        progress: impl FnMut(u64, u64),
    ) -> Result<PathBuf, Error> {
        check_id(file)?;
        let part = directory.join(format!(".{}.part", safe(&file.id)));
        if let Err(error) = self.download_to(&part, from, file, progress).await {
            // If there is none, the directory cannot be written, and the error says so.
            let _ = tokio::fs::remove_file(&part).await;
            return Err(error);
        }
        let path = free_path(directory, &safe(&file.name)).await;
        let renamed = tokio::fs::rename(&part, &path).await;
        renamed.map_err(|error| unwritable(&path, &error))?;
        if cfg!(unix) {
            // The servers may have no copy after this. Elsewhere directories cannot be synced.
            let synced = async { tokio::fs::File::open(directory).await?.sync_all().await };
            synced.await.map_err(|error| unwritable(&path, &error))?;
        }
        if let Err(error) = self.release(from, file).await {
            // It expires.
            tracing::debug!(%error, "the servers keep a file that is here");
        }
        Ok(path)
    }

    /// Tells the servers that this device does not need the file of a message from `from` any more, or does not want it. When no device
    /// needs it, it is deleted.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the message names no file. When no server answers.
    pub async fn release(&self, from: &str, file: &File) -> Result<(), Error> {
        check_id(file)?;
        let place = format!("/media/{from}/{}/release", file.id);
        let (mut attempts, mut servers) = (Attempts::default(), self.calls.servers());
        loop {
            let attempt = async {
                let mut channel = self.channel(&mut servers).await?;
                let post = |request: Builder| request.method(Method::POST).uri(&place);
                self.ask(&mut channel, post, Bytes::new()).await.map(drop)
            };
            match attempt.await {
                // It is deleted already.
                Ok(())
                | Err(Failed::Never(Error::Rejected(ServerError {
                    code: Code::NotFound,
                    ..
                }))) => return Ok(()),
                failed => attempts.judge(failed).await?,
            }
        }
    }

    async fn download_to(
        &self,
        part: &Path,
        from: &str,
        file: &File,
        mut progress: impl FnMut(u64, u64),
    ) -> Result<(), Error> {
        let unwritable = |error| unwritable(part, &error);
        let mut target = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(true)
            .open(part)
            .await
            .map_err(unwritable)?;
        let place = format!("/media/{from}/{}", file.id);
        let (mut here, mut digest) = (0, Context::new(&SHA256));
        let (mut attempts, mut servers) = (Attempts::default(), self.calls.servers());
        while here < file.size {
            let attempt = async {
                let mut channel = self.channel(&mut servers).await?;
                let get = |request: Builder| {
                    let request = request.method(Method::GET).uri(&place);
                    request.header(header::RANGE, format!("bytes={here}-"))
                };
                let mut body = self.ask(&mut channel, get, Bytes::new()).await?.into_body();
                while here < file.size {
                    let frame = timeout(SILENCE_MAX, body.frame()).await;
                    let frame = frame.map_err(|_| later("the server has stopped to send"))?;
                    let frame = frame.ok_or_else(|| later("the server has ended too early"))?;
                    let frame = frame.map_err(|error| Failed::Later(error.to_string()))?;
                    let Ok(bytes) = frame.into_data() else {
                        continue;
                    };
                    target
                        .write_all(&bytes)
                        .await
                        .map_err(|error| Failed::Never(unwritable(error)))?;
                    digest.update(&bytes);
                    here += bytes.len() as u64;
                    attempts.progress();
                    progress(here, file.size);
                }
                Ok(())
            };
            let result = attempt.await;
            attempts.judge(result).await?;
        }
        // Only a flush tells whether the last bytes were written.
        target.flush().await.map_err(unwritable)?;
        target.sync_all().await.map_err(unwritable)?;
        if digest.finish().as_ref() != file.digest {
            let why = "the file is not the one that the message is about";
            return Err(ServerError::of(Code::Invalid, why).into());
        }
        Ok(())
    }

    async fn channel(&self, servers: &mut Servers) -> Result<Channel, Failed> {
        let channel = self.calls.connect(servers).await;
        channel.map_err(|error| match error {
            CallError::Rejected(rejection) => Failed::Later(rejection.message),
            error @ CallError::Invalid(_) => Failed::Never(error.into()),
        })
    }

    /// Sends a request. Answers other than success are failures.
    async fn ask(
        &self,
        channel: &mut Channel,
        request: impl FnOnce(Builder) -> Builder,
        body: Bytes,
    ) -> Result<Response<Body>, Failed> {
        let request = request(Request::builder()).header("tus-resumable", "1.0.0");
        let request = match self.calls.header() {
            Some(value) => request.header(header::AUTHORIZATION, value),
            None => request,
        };
        let request = request.body(Body::new(Full::new(body)));
        let request = request.map_err(|error| Failed::Never(Error::Invalid(error.to_string())))?;
        let unreachable = |error: &dyn std::error::Error| Failed::Later(error.to_string());
        let answering = async {
            let ready = std::future::poll_fn(|context| channel.poll_ready(context));
            ready.await.map_err(|error| unreachable(&error))?;
            channel
                .call(request)
                .await
                .map_err(|error| unreachable(&error))
        };
        let response = timeout(ANSWER_WITHIN, answering).await;
        let response = response.map_err(|_| later("the server does not answer"))??;
        let status = response.status();
        let code = match status {
            status if status.is_success() => return Ok(response),
            StatusCode::NOT_FOUND => Some(Code::NotFound),
            StatusCode::PAYLOAD_TOO_LARGE => Some(Code::TooLarge),
            StatusCode::INSUFFICIENT_STORAGE => Some(Code::QueueFull),
            StatusCode::UNAUTHORIZED => Some(Code::Unauthenticated),
            StatusCode::FORBIDDEN => Some(Code::Forbidden),
            StatusCode::BAD_REQUEST | StatusCode::RANGE_NOT_SATISFIABLE => Some(Code::Invalid),
            _ => None,
        };
        let text = response
            .into_body()
            .collect()
            .await
            .map(|body| body.to_bytes());
        let text = text
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());
        let text: serde_json::Value = text.unwrap_or_default();
        let why = text["message"].as_str().unwrap_or_default();
        Err(match code {
            Some(code) => Failed::Never(CallError::Rejected(ServerError::of(code, why)).into()),
            None => Failed::Later(format!("the server answers {status}: {why}")),
        })
    }
}

/// Counts the attempts without progress.
#[derive(Default)]
struct Attempts {
    failures: u32,
}

impl Attempts {
    fn progress(&mut self) {
        self.failures = 0;
    }

    /// Pauses after a failure that may pass.
    async fn judge(&mut self, result: Result<(), Failed>) -> Result<(), Error> {
        match result {
            Ok(()) => Ok(()),
            Err(Failed::Never(error)) => Err(error),
            Err(Failed::Later(why)) if self.failures == FAILURES_MAX => {
                Err(Error::Unreachable(why))
            }
            Err(Failed::Later(why)) => {
                tracing::debug!(why, "a file is continued");
                self.failures += 1;
                tokio::time::sleep(PAUSE).await;
                Ok(())
            }
        }
    }
}

/// The sender of a message chooses the id, and it becomes a part of URLs.
fn check_id(file: &File) -> Result<(), Error> {
    let is_id = file.id.len() == ID_DIGITS && file.id.bytes().all(|it| it.is_ascii_hexdigit());
    let rejected = || ServerError::of(Code::Invalid, "the message names no file").into();
    is_id.then_some(()).ok_or_else(rejected)
}

fn unwritable(path: &Path, error: &std::io::Error) -> Error {
    Error::Invalid(format!("cannot write {}: {error}", path.display()))
}

fn later(why: &str) -> Failed {
    Failed::Later(why.to_owned())
}

fn offset(response: &Response<Body>) -> Result<u64, Failed> {
    let offset = response.headers().get("upload-offset");
    let offset = offset.and_then(|offset| offset.to_str().ok()?.parse().ok());
    offset.ok_or_else(|| later("the server does not say how much it has"))
}

/// The next bytes of an upload.
async fn piece(source: &mut tokio::fs::File, from: u64, size: u64) -> std::io::Result<Bytes> {
    let left = usize::try_from(size - from).unwrap_or(PIECE_BYTES);
    let mut piece = vec![0; left.min(PIECE_BYTES)];
    source.seek(SeekFrom::Start(from)).await?;
    source.read_exact(&mut piece).await?;
    Ok(piece.into())
}

/// The size and SHA-256 of a file.
async fn measure(path: &Path) -> std::io::Result<(u64, Vec<u8>)> {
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

/// The end of a long name, because it says what the file is.
fn short(name: &str) -> String {
    let surplus = name.chars().count().saturating_sub(NAME_LETTERS_MAX);
    name.chars().skip(surplus).collect()
}

/// A name that stays within its directory and shows nothing false.
fn safe(name: &str) -> String {
    let last = name.rsplit(['/', '\\']).next().unwrap_or_default();
    let kept = short(&clean_name(last));
    match kept.trim_matches(['.', ' ']) {
        "" => "file".to_owned(),
        kept => kept.to_owned(),
    }
}

/// The first free path for this name, with a number if it is taken.
async fn free_path(directory: &Path, name: &str) -> PathBuf {
    let (stem, ending) = match name.rsplit_once('.') {
        Some((stem, ending)) => (stem, format!(".{ending}")),
        None => (name, String::new()),
    };
    let mut path = directory.join(name);
    for number in 2.. {
        if !tokio::fs::try_exists(&path).await.unwrap_or_default() {
            break;
        }
        path = directory.join(format!("{stem} ({number}){ending}"));
    }
    path
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_no_path() {
        for (name, expected) in [
            ("beach.jpg", "beach.jpg"),
            ("../../.bashrc", "bashrc"),
            ("C:\\temp\\a.txt", "a.txt"),
            ("..", "file"),
            ("a\nb\u{1b}", "ab"),
            ("photo_\u{202e}gpj.exe", "photo_gpj.exe"),
            ("/", "file"),
        ] {
            assert_eq!(safe(name), expected);
        }
    }
}
