//! File transfer over HTTP: resumable uploads with the tus.io protocol (version 1.0), and downloads
//! with range requests (RFC 9110, section 14).

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::{Bytes, BytesMut};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use roost_cluster::blobs::BLOCK_BYTES;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts::Identity;
use roost_messaging::media::{
    BlockPermit, File, Media, NewFile, Purpose, SignedUrl, Transfer, Writer,
};
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::v1::{Code, Error};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_stream::wrappers::ReceiverStream;

use super::http_auth_and_errors::{HttpError, authenticate, media_service};

const TUS_VERSION: &str = "1.0.0";
const TUS_RESUMABLE: HeaderName = HeaderName::from_static("tus-resumable");
const UPLOAD_OFFSET: HeaderName = HeaderName::from_static("upload-offset");
const UPLOAD_LENGTH: HeaderName = HeaderName::from_static("upload-length");
const METHOD_OVERRIDE: HeaderName = HeaderName::from_static("x-http-method-override");
const UPLOAD_METADATA: HeaderName = HeaderName::from_static("upload-metadata");
const UPLOAD_CONTENT_TYPE: &str = "application/offset+octet-stream";

/// Number of upload bytes buffered before they are sent to the nodes.
const UPLOAD_BUFFER_BYTES: usize = BLOCK_BYTES / 2;
/// Maximum time for which upload bytes are buffered. A canceled request loses its buffer.
const UPLOAD_FLUSH_INTERVAL: Duration = Duration::from_secs(1);
/// Number of blocks that a download reads concurrently.
const READ_AHEAD_BLOCKS: usize = 2;
/// Idle time after which a client must resume its upload with a new request.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The handlers' shared state.
type AppState = State<Arc<ServiceHandle>>;

/// The path prefix under which clients reach this port. Empty at the root.
#[derive(Clone)]
struct BasePath(Arc<str>);

/// Builds the `/media` routes for all client-facing ports. Upload locations start with `base_path`.
pub(crate) fn routes(services: Arc<ServiceHandle>, base_path: &str) -> axum::Router {
    let create = post(create_upload).layer(Extension(BasePath(base_path.into())));
    let file = get(download)
        .head(upload_status)
        .patch(append)
        .delete(delete_file);
    let file = file.post(override_method);
    axum::Router::new()
        .route("/media", create.options(tus_options))
        .route("/media/{owner}/{id}", file)
        .route("/media/{owner}/{id}/release", post(release))
        .route(
            "/files/{owner}/{id}/{holder}/{signature}/{name}",
            get(download_by_signed_url)
                .put(upload_by_signed_url)
                .options(preflight),
        )
        .with_state(services)
}

/// Returns a signed URL's file and holder. A valid signature authenticates the connection, so that
/// the transfer can take as long as it needs.
async fn resolve(
    media: &Media,
    url: &SignedUrl,
    purpose: Purpose,
    connection: &Connection,
) -> Result<(File, Identity), HttpError> {
    let file_and_holder = media.resolve_signed_url(purpose, url).await?;
    connection.record_login();
    Ok(file_and_holder)
}

/// Pages from any origin may use signed URLs, because a signed URL carries its own authorization.
const ALLOW_ANY_ORIGIN: (HeaderName, &str) = (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");

async fn preflight() -> impl IntoResponse {
    let headers = [
        ALLOW_ANY_ORIGIN,
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, PUT"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "content-type"),
    ];
    (StatusCode::NO_CONTENT, headers)
}

async fn download_by_signed_url(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path(signed_url): Path<SignedUrl>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let media = media_service(&services)?;
    let (file, _) = resolve(media, &signed_url, Purpose::Download, &connection).await?;
    let transfer = media.start_signed_url_transfer(&signed_url.owner, &connection)?;
    let content = file_response(media, file, transfer, &headers).await?;
    Ok(([ALLOW_ANY_ORIGIN], content))
}

/// Receives an entire file in one request.
async fn upload_by_signed_url(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path(signed_url): Path<SignedUrl>,
    body: Body,
) -> Result<impl IntoResponse, HttpError> {
    let media = media_service(&services)?;
    let (file, caller) = resolve(media, &signed_url, Purpose::Upload, &connection).await?;
    if file.row.is_complete {
        return Ok((StatusCode::FORBIDDEN, [ALLOW_ANY_ORIGIN]));
    }
    let transfer = media.start_signed_url_transfer(&signed_url.owner, &connection)?;
    store_file(media.open_writer(caller, file, 0), &transfer, body).await?;
    Ok((StatusCode::CREATED, [ALLOW_ANY_ORIGIN]))
}

/// Stores a request body that contains an entire file.
pub(super) async fn store_file(
    mut writer: Writer,
    transfer: &Transfer,
    body: Body,
) -> Result<(), HttpError> {
    store_body(&mut writer, transfer, body).await?;
    if !writer.is_complete() {
        return Err(invalid("the body is shorter than the declared size"));
    }
    writer.finish().await?;
    Ok(())
}

fn invalid(reason: &str) -> HttpError {
    HttpError(client_errors::permanent(Code::Invalid, reason))
}

async fn tus_options(State(services): AppState) -> impl IntoResponse {
    let bytes_max = services.context.settings().media.file_bytes_max;
    let headers = [
        (TUS_RESUMABLE, TUS_VERSION.to_owned()),
        (
            HeaderName::from_static("tus-version"),
            TUS_VERSION.to_owned(),
        ),
        (
            HeaderName::from_static("tus-extension"),
            "creation,termination".to_owned(),
        ),
        (
            HeaderName::from_static("tus-max-size"),
            bytes_max.to_string(),
        ),
    ];
    (StatusCode::NO_CONTENT, headers)
}

/// Creates an upload. `Upload-Metadata` may contain `filetype`, `to` (the user or group that may
/// read the file) and `sha256` (in hexadecimal).
async fn create_upload(
    State(services): AppState,
    Extension(BasePath(base_path)): Extension<BasePath>,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    let size = parse_number_header(&headers, &UPLOAD_LENGTH);
    let size = size.ok_or_else(|| invalid("an upload requires the Upload-Length header"))?;
    let upload_metadata =
        parse_metadata(&headers).ok_or_else(|| invalid("invalid Upload-Metadata header"))?;
    let field = |name| upload_metadata.get(name).cloned().unwrap_or_default();
    let digest =
        hex::decode(field("sha256")).map_err(|_| invalid("sha256 is not valid hexadecimal"))?;
    let new_file = NewFile {
        size,
        media_type: field("filetype"),
        reader: field("to"),
        digest: digest.into(),
    };
    let id = media.begin_upload(&caller, new_file).await?;
    let location = format!("{base_path}/media/{}/{id}", caller.user);
    let headers = [
        (header::LOCATION, location),
        (TUS_RESUMABLE, TUS_VERSION.to_owned()),
    ];
    Ok((StatusCode::CREATED, headers))
}

/// Reports how many bytes of an upload are stored.
async fn upload_status(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    let file = media.find(&caller, &owner, &id).await?;
    let headers = [
        (UPLOAD_OFFSET, media.stored_bytes(&file).await?.to_string()),
        (UPLOAD_LENGTH, file.row.size.to_string()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (TUS_RESUMABLE, TUS_VERSION.to_owned()),
    ];
    Ok((StatusCode::OK, headers))
}

/// Appends to an upload. The response to the request that completes the upload is sent only once
/// the file is on disk on a majority of replicas.
async fn append(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    let content_type = headers.get(header::CONTENT_TYPE);
    if content_type.is_none_or(|content_type| content_type != UPLOAD_CONTENT_TYPE) {
        return Ok(StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response());
    }
    let file = media.find(&caller, &owner, &id).await?;
    if caller.user.as_str() != owner || file.row.is_complete {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    let stored_bytes = media.stored_bytes(&file).await?;
    if parse_number_header(&headers, &UPLOAD_OFFSET) != Some(stored_bytes) {
        return Ok((
            StatusCode::CONFLICT,
            [(UPLOAD_OFFSET, stored_bytes.to_string())],
        )
            .into_response());
    }
    let transfer = media.start_transfer(caller.user.to_string(), &connection)?;
    let mut writer = media.open_writer(caller, file, stored_bytes);
    store_body(&mut writer, &transfer, body).await?;
    let offset = writer.offset;
    if writer.is_complete() {
        writer.finish().await?;
    }
    let headers = [
        (UPLOAD_OFFSET, offset.to_string()),
        (TUS_RESUMABLE, TUS_VERSION.to_owned()),
    ];
    Ok((StatusCode::NO_CONTENT, headers).into_response())
}

/// Dispatches on the method override header, for clients that cannot send `PATCH` or `DELETE`.
async fn override_method(
    services: AppState,
    connection: Extension<Connection>,
    path: Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let method = headers.get(METHOD_OVERRIDE).cloned();
    match method.as_ref().map(HeaderValue::as_bytes) {
        Some(b"PATCH") => append(services, connection, path, headers, body)
            .await
            .into_response(),
        Some(b"DELETE") => delete_file(services, connection, path, headers)
            .await
            .into_response(),
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

/// Stores the request body until it ends or fails.
async fn store_body(writer: &mut Writer, transfer: &Transfer, body: Body) -> Result<(), HttpError> {
    let mut body = body.into_data_stream();
    let mut buffer = BytesMut::new();
    let mut received_at = Instant::now();
    let mut flush_at = Instant::now() + UPLOAD_FLUSH_INTERVAL;
    loop {
        // Bytes received before an error are stored, so that the client need not resend them.
        let is_done = match timeout_at(flush_at, body.next()).await {
            Ok(Some(Ok(bytes))) => {
                transfer.record_progress(bytes.len());
                buffer.extend_from_slice(&bytes);
                received_at = Instant::now();
                false
            }
            Ok(Some(Err(_)) | None) => true,
            Err(_) => received_at.elapsed() >= UPLOAD_IDLE_TIMEOUT,
        };
        let must_flush = is_done || Instant::now() >= flush_at;
        while buffer.len() >= UPLOAD_BUFFER_BYTES || (must_flush && !buffer.is_empty()) {
            let length = buffer.len().min(UPLOAD_BUFFER_BYTES);
            writer.write(buffer.split_to(length).freeze()).await?;
        }
        if is_done {
            return Ok(());
        }
        if must_flush {
            flush_at = Instant::now() + UPLOAD_FLUSH_INTERVAL;
        }
    }
}

async fn delete_file(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    media.find(&caller, &owner, &id).await?;
    if caller.user.as_str() != owner {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    media.delete_file(&caller, &id).await?;
    Ok((StatusCode::NO_CONTENT, [(TUS_RESUMABLE, TUS_VERSION)]).into_response())
}

/// Records that the device has downloaded the file or no longer needs it.
async fn release(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    media.release(&caller, &owner, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn download(
    State(services): AppState,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let (caller, media) = authenticate(&services, &connection, &headers).await?;
    let file = media.find(&caller, &owner, &id).await?;
    let transfer = media.start_transfer(caller.user.to_string(), &connection)?;
    file_response(media, file, transfer, &headers).await
}

/// Builds the response with the file or the requested range.
pub(super) async fn file_response(
    media: &Arc<Media>,
    file: File,
    transfer: Transfer,
    headers: &HeaderMap,
) -> Result<Response, HttpError> {
    if !file.row.is_complete {
        return Err(HttpError(client_errors::permanent(
            Code::NotFound,
            "the upload is not complete",
        )));
    }
    let size = file.row.size;
    let etag = format!("\"{}\"", hex::encode(&file.row.digest));
    let header_value = |name| {
        headers
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    if header_value(header::IF_NONE_MATCH) == Some(&etag) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, etag)]).into_response());
    }
    let range = header_value(header::RANGE)
        .filter(|_| header_value(header::IF_RANGE).is_none_or(|if_range| if_range == etag));
    let (status, range) = match range.and_then(|range| parse_range(range, size)) {
        None => (StatusCode::OK, 0..size),
        Some(range) if range.is_empty() => {
            let headers = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return Ok((StatusCode::RANGE_NOT_SATISFIABLE, headers).into_response());
        }
        Some(range) => (StatusCode::PARTIAL_CONTENT, range),
    };
    let mut response = Response::builder()
        .status(status)
        .header(header::CONTENT_LENGTH, range.end - range.start)
        .header(header::CONTENT_TYPE, safe_content_type(&file.row.r#type))
        .header(header::ACCEPT_RANGES, "bytes")
        .header(header::ETAG, etag)
        .header(header::CONTENT_DISPOSITION, "attachment")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "private");
    if status == StatusCode::PARTIAL_CONTENT {
        let content_range = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        response = response.header(header::CONTENT_RANGE, content_range);
    }
    let body = Body::from_stream(stream_range(media, file, transfer, range).await?);
    response.body(body).map_err(|_| {
        HttpError(client_errors::permanent(
            Code::Internal,
            "the media type is not a valid header value",
        ))
    })
}

/// Returns a media type that is safe to serve to a browser. Signed URLs share the web app's origin,
/// where user-supplied scripts must not run.
fn safe_content_type(declared_type: &str) -> &str {
    // A browser would treat the text after a comma as a second media type.
    let is_safe = |kind: &&str| {
        let mut prefixes = ["image/", "audio/", "video/"].iter();
        prefixes.any(|prefix| kind.starts_with(prefix)) && !kind.contains(',')
    };
    Some(declared_type)
        .filter(is_safe)
        .unwrap_or("application/octet-stream")
}

/// Streams the bytes of this range, block by block. The first block is read up front, so that a
/// read failure can still be returned as an HTTP error.
async fn stream_range(
    media: &Arc<Media>,
    file: File,
    transfer: Transfer,
    range: Range<u64>,
) -> Result<impl futures::Stream<Item = std::io::Result<Bytes>> + use<>, Error> {
    let block_bytes = BLOCK_BYTES as u64;
    let first = range.start / block_bytes;
    let end = range.end.div_ceil(block_bytes);
    let media = Arc::clone(media);
    let file = Arc::new(file);
    let transfer = Arc::new(transfer);
    let reserve = {
        let transfer = Arc::clone(&transfer);
        move |number| {
            let permit = Arc::clone(&transfer).reserve_block();
            permit.map(move |permit| (number, permit))
        }
    };
    let read = move |(number, permit): (u64, BlockPermit)| {
        let media = Arc::clone(&media);
        let file = Arc::clone(&file);
        let range = range.clone();
        async move {
            let bytes = media.read_block(&file, number).await?;
            let start = number * block_bytes;
            let block_offset =
                |offset: u64| usize::try_from(offset.saturating_sub(start)).unwrap_or(usize::MAX);
            let end = block_offset(range.end).min(bytes.len());
            Ok(permit.hold(bytes.slice(block_offset(range.start).min(end)..end)))
        }
    };
    let first_block = read(reserve(first).await).await?;
    let rest = stream::iter(first + 1..end).then(reserve);
    let rest = rest.map(read).buffered(READ_AHEAD_BLOCKS);
    let blocks = stream::iter([Ok(first_block)]).chain(rest);
    let blocks = blocks.map_err(|error| std::io::Error::other(error.message));
    // Read the blocks in a separate task, because the server polls a body only while its client is
    // reading. The task exits when the body is dropped. If it is waiting for a block permit at that
    // point, it exits once the closed connection frees its buffered blocks.
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut blocks = std::pin::pin!(blocks);
        while let Some(block_bytes) = blocks.next().await {
            if sender.send(block_bytes).await.is_err() {
                return;
            }
        }
        transfer.flush().await;
    });
    Ok(ReceiverStream::new(receiver))
}

/// Parses a `Range` header that has a single range. Returns an empty range if the range is
/// unsatisfiable, and `None` for any other form of the header, which is then ignored.
fn parse_range(range: &str, size: u64) -> Option<Range<u64>> {
    let (first, last) = range.strip_prefix("bytes=")?.split_once('-')?;
    if first.is_empty() {
        let length: u64 = last.parse().ok()?;
        return Some(size.saturating_sub(length)..size);
    }
    let first: u64 = first.parse().ok()?;
    let end = match last {
        "" => size,
        last => last.parse::<u64>().ok()?.saturating_add(1).min(size),
    };
    Some(first.min(end)..end)
}

pub(super) fn parse_number_header(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Parses `Upload-Metadata`: comma-separated names with base64-encoded values.
fn parse_metadata(headers: &HeaderMap) -> Option<BTreeMap<String, String>> {
    let Some(text) = headers.get(UPLOAD_METADATA) else {
        return Some(BTreeMap::new());
    };
    let pairs = text.to_str().ok()?.split(',').map(|pair| {
        let (name, value) = pair.trim().split_once(' ').unwrap_or((pair.trim(), ""));
        let value = String::from_utf8(STANDARD.decode(value).ok()?).ok()?;
        Some((name.to_owned(), value))
    });
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_clamped_to_file_size() {
        for (range, expected) in [
            ("bytes=0-", Some(0..10)),
            ("bytes=3-5", Some(3..6)),
            ("bytes=3-99", Some(3..10)),
            ("bytes=-4", Some(6..10)),
            ("bytes=-99", Some(0..10)),
            ("bytes=10-", Some(10..10)),
            ("bytes=1-2,4-5", None),
            ("lines=1-2", None),
        ] {
            assert_eq!(parse_range(range, 10), expected, "{range}");
        }
    }

    #[test]
    fn metadata_is_base64() {
        let mut headers = HeaderMap::new();
        headers.insert(
            UPLOAD_METADATA,
            HeaderValue::from_static("filetype aW1hZ2UvanBlZw==,is_private"),
        );
        let parsed = parse_metadata(&headers).unwrap_or_default();
        assert_eq!(
            parsed.get("filetype").map(String::as_str),
            Some("image/jpeg")
        );
        assert_eq!(parsed.get("is_private").map(String::as_str), Some(""));
        headers.insert(UPLOAD_METADATA, HeaderValue::from_static("filetype ?"));
        assert_eq!(parse_metadata(&headers), None);
    }
}
