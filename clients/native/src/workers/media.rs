//! The file API over HTTP: resumable uploads (the tus.io protocol) and ranged downloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use roost_api::v1::Code;
use roost_client::wire::{MediaConnection, uptime};
use tonic::codegen::http::Request;

use crate::body::is_file_id;
use crate::context::Login;
use crate::store::files::CHUNK_BYTES;
use crate::text::is_address;
use crate::{Error, Result, clamp};

/// A client for the files of one owner. Reuse it for retries, because it adapts to the link.
pub(super) struct Media {
    connection: MediaConnection,
    owner: String,
    attempt: usize,
    current_attempt: Arc<AtomicUsize>,
    transferred_at: Arc<Mutex<Option<Duration>>>,
    has_progressed: bool,
}

impl Media {
    pub(super) fn new(login: &Login, owner: &str) -> Self {
        let attempt = login.media_attempt.load(Ordering::Relaxed);
        Self {
            connection: MediaConnection::new(login.rpc.clone(), attempt),
            attempt,
            current_attempt: Arc::clone(&login.media_attempt),
            owner: owner.to_owned(),
            transferred_at: Arc::clone(&login.transferred_at),
            has_progressed: false,
        }
    }

    /// Starts an upload and returns its file id.
    pub(super) async fn create(&mut self, size: i64, metadata: &[(&str, &str)]) -> Result<String> {
        let fields: Vec<_> = metadata
            .iter()
            .map(|(name, value)| format!("{name} {}", STANDARD.encode(value)))
            .collect();
        let request = Request::post("/media")
            .header("upload-length", size)
            .header("upload-metadata", fields.join(","));
        let result = self.connection.request(request).await;
        let headers = self.check(result)?;
        let location = headers.get("location").and_then(|path| path.to_str().ok());
        Ok(location
            .ok_or_else(malformed)?
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns the number of bytes that the server has of one of the user's own files.
    pub(super) async fn offset(&mut self, id: &str) -> Result<i64> {
        let result = self.connection.query_offset(&self.path(id)?).await;
        self.check(result).map(clamp)
    }

    /// Returns the size of a complete file.
    pub(super) async fn size(&mut self, id: &str) -> Result<i64> {
        match self.offset(id).await {
            // A response to HEAD has no body, so only a GET shows whether a proxy sent it.
            Err(error) if error.final_code().is_some() => {
                self.download(id, 0, 1).await.and(Err(malformed()))
            }
            result => result,
        }
    }

    /// Uploads a prefix of `chunk` and returns the next offset, which is greater than `offset`.
    pub(super) async fn upload(&mut self, id: &str, offset: i64, chunk: Vec<u8>) -> Result<i64> {
        let path = self.path(id)?;
        let offset = offset as u64;
        let result = self
            .connection
            .upload_chunk(&path, offset, chunk.into())
            .await;
        let next = self.check(result)?;
        self.record_progress();
        Ok(clamp(next))
    }

    /// Downloads the chunk at `offset`, which is never empty.
    pub(super) async fn download(&mut self, id: &str, offset: i64, size: i64) -> Result<Vec<u8>> {
        let result = self
            .connection
            .download_chunk(&self.path(id)?, offset as u64, size as u64, CHUNK_BYTES)
            .await;
        self.check(result).inspect(|_| self.record_progress())
    }

    pub(super) async fn release(&mut self, id: &str) -> Result<()> {
        let request = Request::post(self.path(id)? + "/release");
        let result = self.connection.request(request).await;
        self.check(result).map(drop)
    }

    pub(super) async fn delete(&mut self, id: &str) -> Result<()> {
        let request = Request::delete(self.path(id)?);
        let result = self.connection.request(request).await;
        self.check(result).map(drop)
    }

    /// Returns whether a chunk has been transferred since the last call.
    pub(super) fn take_progress(&mut self) -> bool {
        std::mem::take(&mut self.has_progressed)
    }

    fn record_progress(&mut self) {
        self.has_progressed = true;
        *self.transferred_at.lock() = Some(uptime());
    }

    /// Makes new transfers avoid a server that has failed.
    fn check<T>(&mut self, result: std::result::Result<T, roost_client::Error>) -> Result<T> {
        if result
            .as_ref()
            .is_err_and(roost_client::Error::is_retryable)
        {
            self.attempt += 1;
            // Concurrent failures of one server count once.
            self.current_attempt
                .fetch_max(self.attempt, Ordering::Relaxed);
        }
        Ok(result?)
    }

    fn path(&self, id: &str) -> Result<String> {
        if !is_address(&self.owner) || !is_file_id(id) {
            return Err(Error::server(Code::NotFound, "the file id is malformed"));
        }
        Ok(format!("/media/{}/{id}", self.owner))
    }
}

/// Returns the code of an error after which a transfer must be given up. An upload that the server
/// has lost starts over, a removed device may sign in again, and a suspension may be lifted.
pub(super) fn permanent_code(error: &Error, is_upload: bool) -> Option<Code> {
    let temporary = if is_upload {
        Code::NotFound
    } else {
        Code::Forbidden
    };
    error
        .final_code()
        .filter(|code| !error.is_device_removed() && *code != temporary)
}

fn malformed() -> Error {
    Error::server(Code::Unavailable, "the response is malformed")
}
