//! The file API over HTTP: resumable uploads (the tus.io protocol) and ranged downloads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_api::v1::Code;
use roost_client::wire::MediaConnection;
use tonic::codegen::http::request::Builder;
use tonic::codegen::http::{Request, Response, StatusCode};

use crate::body::is_file_id;
use crate::context::Login;
use crate::store::files::CHUNK_BYTES;
use crate::text::is_address;
use crate::{Error, Result};

/// A client for the files of one owner.
pub(super) struct Media {
    connection: MediaConnection,
    owner: String,
    attempt: usize,
    current_attempt: Arc<AtomicUsize>,
}

impl Media {
    pub(super) fn new(login: &Login, owner: &str) -> Self {
        let attempt = login.media_attempt.load(Ordering::Relaxed);
        Self {
            connection: MediaConnection::new(login.rpc.clone(), attempt),
            attempt,
            current_attempt: Arc::clone(&login.media_attempt),
            owner: owner.to_owned(),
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
        let response = self.send(request, Vec::new()).await?;
        Ok(header(&response, "location")?
            .rsplit('/')
            .next()
            .unwrap_or_default()
            .to_owned())
    }

    /// Returns the number of bytes that the server has of one of the user's own files.
    pub(super) async fn offset(&mut self, id: &str) -> Result<i64> {
        upload_offset(&self.send(Request::head(self.path(id)?), Vec::new()).await?)
    }

    /// Uploads a chunk and returns the next offset, which is greater than `offset`.
    pub(super) async fn upload(&mut self, id: &str, offset: i64, chunk: Vec<u8>) -> Result<i64> {
        let request = Request::patch(self.path(id)?)
            .header("content-type", "application/offset+octet-stream")
            .header("upload-offset", offset);
        let next = upload_offset(&self.send(request, chunk).await?)?;
        if next > offset {
            Ok(next)
        } else {
            Err(malformed())
        }
    }

    /// Downloads the chunk at `offset`, which is never empty.
    pub(super) async fn download(&mut self, id: &str, offset: i64, size: i64) -> Result<Bytes> {
        let range = format!(
            "bytes={offset}-{}",
            size.min(offset + CHUNK_BYTES as i64) - 1
        );
        let response = self
            .send(
                Request::get(self.path(id)?).header("range", range),
                Vec::new(),
            )
            .await?;
        // A proxy may ignore the range or return its own page.
        let is_whole = offset == 0 && response.body().len() as i64 == size;
        if response.body().is_empty()
            || response.status() != StatusCode::PARTIAL_CONTENT && !is_whole
        {
            return Err(malformed());
        }
        Ok(response.into_body())
    }

    pub(super) async fn release(&mut self, id: &str) -> Result<()> {
        self.send(Request::post(self.path(id)? + "/release"), Vec::new())
            .await
            .map(drop)
    }

    pub(super) async fn delete(&mut self, id: &str) -> Result<()> {
        self.send(Request::delete(self.path(id)?), Vec::new())
            .await
            .map(drop)
    }

    async fn send(&mut self, request: Builder, body: Vec<u8>) -> Result<Response<Bytes>> {
        let result = self
            .connection
            .request(request, body.into(), CHUNK_BYTES)
            .await;
        if result
            .as_ref()
            .is_err_and(roost_client::Error::is_retryable)
        {
            // Concurrent failures of one server count once.
            self.current_attempt
                .fetch_max(self.attempt + 1, Ordering::Relaxed);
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
/// has lost starts over, and a removed device may sign in again.
pub(super) fn permanent_code(error: &Error, is_upload: bool) -> Option<Code> {
    error
        .final_code()
        .filter(|code| !(error.is_device_removed() || is_upload && *code == Code::NotFound))
}

fn upload_offset(response: &Response<Bytes>) -> Result<i64> {
    header(response, "upload-offset")?
        .parse()
        .map(crate::clamp)
        .map_err(|_| malformed())
}

fn header<'a>(response: &'a Response<Bytes>, name: &str) -> Result<&'a str> {
    response
        .headers()
        .get(name)
        .and_then(|value| value.to_str().ok())
        .ok_or_else(malformed)
}

fn malformed() -> Error {
    Error::server(Code::Unavailable, "the response is malformed")
}
