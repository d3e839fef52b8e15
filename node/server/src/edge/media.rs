//! Files over HTTP: uploads by the protocol of tus.io (version 1.0), and downloads with ranges (RFC 9110, section 14).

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
use roost_messaging::media::{BlockPermit, File, Media, NewFile, Purpose, Transfer, Writer};
use roost_messaging::service_handle::Gate;
use roost_proto::v1::{Code, Error};
use serde::Deserialize;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::http_request::{Rejected, enter, files};

const VERSION: &str = "1.0.0";
const RESUMABLE: HeaderName = HeaderName::from_static("tus-resumable");
const OFFSET: HeaderName = HeaderName::from_static("upload-offset");
const LENGTH: HeaderName = HeaderName::from_static("upload-length");
const METHOD: HeaderName = HeaderName::from_static("x-http-method-override");
const METADATA: HeaderName = HeaderName::from_static("upload-metadata");
const OFFSET_STREAM: &str = "application/offset+octet-stream";

/// Bytes that are gathered before they go to the nodes.
const GATHERED_BYTES: usize = BLOCK_BYTES / 2;
/// Blocks of a download that are read at the same time.
const READ_AHEAD: usize = 2;
/// A client that sends nothing for this long has to continue its upload with a new request.
const SILENCE_MAX: Duration = Duration::from_secs(30);

/// What the requests need.
type Files = State<Arc<Gate>>;

/// The path below which clients reach this port. Empty at the root.
#[derive(Clone)]
struct BasePath(Arc<str>);

/// `/media`, for the ports of all clients. The locations of uploads start with `base_path`.
pub(crate) fn routes(gate: Arc<Gate>, base_path: &str) -> axum::Router {
    let create = post(create).layer(Extension(BasePath(base_path.into())));
    let file = get(download).head(look).patch(append).delete(forget);
    let file = file.post(do_as_header_says);
    axum::Router::new()
        .route("/media", create.options(describe))
        .route("/media/{owner}/{id}", file)
        .route("/media/{owner}/{id}/release", post(release))
        .route(
            "/files/{owner}/{id}/{until_ms}/{proof}/{name}",
            get(download_linked).put(upload_linked).options(allow),
        )
        .with_state(gate)
}

/// The path of a link, as [`Media::link`] makes it.
#[derive(Deserialize)]
struct Link {
    owner: String,
    id: String,
    until_ms: u64,
    proof: String,
}

impl Link {
    /// The file, on behalf of its owner. The proof in a valid link counts as a login of its connection, so that the transfer may take
    /// its time.
    async fn follow(
        &self,
        media: &Media,
        purpose: Purpose,
        connection: &Connection,
    ) -> Result<(File, Identity), Rejected> {
        let parts = (
            &self.owner[..],
            &self.id[..],
            self.until_ms,
            &self.proof[..],
        );
        let found = media.follow(purpose, parts).await?;
        connection.has_logged_in();
        Ok(found)
    }
}

/// Pages of other hosts may use links, because they contain their own proof.
const FOR_ALL: (HeaderName, &str) = (header::ACCESS_CONTROL_ALLOW_ORIGIN, "*");

async fn allow() -> impl IntoResponse {
    let headers = [
        FOR_ALL,
        (header::ACCESS_CONTROL_ALLOW_METHODS, "GET, PUT"),
        (header::ACCESS_CONTROL_ALLOW_HEADERS, "content-type"),
    ];
    (StatusCode::NO_CONTENT, headers)
}

async fn download_linked(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path(link): Path<Link>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Rejected> {
    let media = files(&gate)?;
    let (file, _) = link.follow(media, Purpose::Download, &connection).await?;
    let transfer = media.transfer_by_link(&link.owner, &connection)?;
    let content = content_of(media, file, transfer, &headers).await?;
    Ok(([FOR_ALL], content))
}

/// Takes a whole file in one request.
async fn upload_linked(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path(link): Path<Link>,
    body: Body,
) -> Result<impl IntoResponse, Rejected> {
    let media = files(&gate)?;
    let (file, by) = link.follow(media, Purpose::Upload, &connection).await?;
    if file.row.is_complete {
        return Ok((StatusCode::FORBIDDEN, [FOR_ALL]));
    }
    let _transfer = media.transfer_by_link(&link.owner, &connection)?;
    let mut writer = media.write(by, file, 0);
    take(&mut writer, body).await?;
    if !writer.is_complete() {
        return Err(invalid("there are fewer bytes than announced"));
    }
    writer.finish().await?;
    Ok((StatusCode::CREATED, [FOR_ALL]))
}

fn invalid(why: &str) -> Rejected {
    Rejected(client_errors::last(Code::Invalid, why))
}

async fn describe(State(gate): Files) -> impl IntoResponse {
    let bytes_max = gate.context.settings().media.file_bytes_max;
    let headers = [
        (RESUMABLE, VERSION.to_owned()),
        (HeaderName::from_static("tus-version"), VERSION.to_owned()),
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

/// Begins an upload. `Upload-Metadata` may have `filetype`, `to` (the user or group that may read the file) and `sha256` (in
/// hexadecimal digits).
async fn create(
    State(gate): Files,
    Extension(BasePath(base_path)): Extension<BasePath>,
    Extension(connection): Extension<Connection>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    let size = number(&headers, &LENGTH);
    let size = size.ok_or_else(|| invalid("an upload needs the header Upload-Length"))?;
    let about = metadata(&headers).ok_or_else(|| invalid("Upload-Metadata cannot be read"))?;
    let field = |name| about.get(name).cloned().unwrap_or_default();
    let digest = bytes_of(&field("sha256")).ok_or_else(|| invalid("sha256 has other digits"))?;
    let new = NewFile {
        size,
        kind: field("filetype"),
        reader: field("to"),
        digest: digest.into(),
    };
    let id = media.begin(&by, new).await?;
    let place = format!("{base_path}/media/{}/{id}", by.user);
    let headers = [(header::LOCATION, place), (RESUMABLE, VERSION.to_owned())];
    Ok((StatusCode::CREATED, headers))
}

/// Says how much of an upload is there.
async fn look(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    let file = media.find(&by, &owner, &id).await?;
    let headers = [
        (OFFSET, media.stored(&file).await?.to_string()),
        (LENGTH, file.row.size.to_string()),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (RESUMABLE, VERSION.to_owned()),
    ];
    Ok((StatusCode::OK, headers))
}

/// Continues an upload. The answer to the last bytes means that the file is on the disks of a majority.
async fn append(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    let kind = headers.get(header::CONTENT_TYPE);
    if kind.is_none_or(|kind| kind != OFFSET_STREAM) {
        return Ok(StatusCode::UNSUPPORTED_MEDIA_TYPE.into_response());
    }
    let file = media.find(&by, &owner, &id).await?;
    if by.user.as_str() != owner || file.row.is_complete {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    let stored = media.stored(&file).await?;
    if number(&headers, &OFFSET) != Some(stored) {
        return Ok((StatusCode::CONFLICT, [(OFFSET, stored.to_string())]).into_response());
    }
    let _transfer = media.transfer(by.user.to_string(), &connection)?;
    let mut writer = media.write(by, file, stored);
    take(&mut writer, body).await?;
    let offset = writer.offset;
    if writer.is_complete() {
        writer.finish().await?;
    }
    let headers = [
        (OFFSET, offset.to_string()),
        (RESUMABLE, VERSION.to_owned()),
    ];
    Ok((StatusCode::NO_CONTENT, headers).into_response())
}

/// For clients that can send no `PATCH` or `DELETE`, the header names the method.
async fn do_as_header_says(
    gate: Files,
    connection: Extension<Connection>,
    path: Path<(String, String)>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let method = headers.get(METHOD).cloned();
    match method.as_ref().map(HeaderValue::as_bytes) {
        Some(b"PATCH") => append(gate, connection, path, headers, body)
            .await
            .into_response(),
        Some(b"DELETE") => forget(gate, connection, path, headers)
            .await
            .into_response(),
        _ => StatusCode::METHOD_NOT_ALLOWED.into_response(),
    }
}

/// Stores what a request brings, until it ends or breaks.
async fn take(writer: &mut Writer, body: Body) -> Result<(), Rejected> {
    let (mut body, mut gathered) = (body.into_data_stream(), BytesMut::new());
    loop {
        // What came before an error is kept, so that the client need not send it again.
        let next = timeout(SILENCE_MAX, body.next()).await;
        let (bytes, is_over) = match next {
            Ok(Some(Ok(bytes))) => (bytes, false),
            Ok(Some(Err(_)) | None) | Err(_) => (Bytes::new(), true),
        };
        gathered.extend_from_slice(&bytes);
        while gathered.len() >= GATHERED_BYTES || (is_over && !gathered.is_empty()) {
            let length = gathered.len().min(GATHERED_BYTES);
            writer.write(gathered.split_to(length).freeze()).await?;
        }
        if is_over {
            return Ok(());
        }
    }
}

async fn forget(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    media.find(&by, &owner, &id).await?;
    if by.user.as_str() != owner {
        return Ok(StatusCode::FORBIDDEN.into_response());
    }
    media.forget(&by, &id).await?;
    Ok((StatusCode::NO_CONTENT, [(RESUMABLE, VERSION)]).into_response())
}

/// Notes that the device has the file, or does not want it.
async fn release(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<impl IntoResponse, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    media.release(&by, &owner, &id).await?;
    Ok(StatusCode::NO_CONTENT)
}

async fn download(
    State(gate): Files,
    Extension(connection): Extension<Connection>,
    Path((owner, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> Result<Response, Rejected> {
    let (by, media) = enter(&gate, &connection, &headers).await?;
    let file = media.find(&by, &owner, &id).await?;
    let transfer = media.transfer(by.user.to_string(), &connection)?;
    content_of(media, file, transfer, &headers).await
}

/// The answer with a file, or the wanted part of it.
async fn content_of(
    media: &Arc<Media>,
    file: File,
    transfer: Transfer,
    headers: &HeaderMap,
) -> Result<Response, Rejected> {
    if !file.row.is_complete {
        return Err(Rejected(client_errors::last(
            Code::NotFound,
            "the upload has not ended",
        )));
    }
    let size = file.row.size;
    let digits = file.row.digest.iter().map(|byte| format!("{byte:02x}"));
    let tag = format!("\"{}\"", digits.collect::<String>());
    let given = |name| {
        headers
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    if given(header::IF_NONE_MATCH) == Some(&tag) {
        return Ok((StatusCode::NOT_MODIFIED, [(header::ETAG, tag)]).into_response());
    }
    let range = given(header::RANGE).filter(|_| given(header::IF_RANGE).is_none_or(|it| it == tag));
    let (status, range) = match range.and_then(|range| part(range, size)) {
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
        .header(header::CONTENT_TYPE, shown_type(&file.row.r#type))
        .header(header::ACCEPT_RANGES, "bytes")
        .header(header::ETAG, tag)
        .header(header::CONTENT_DISPOSITION, "attachment")
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::CACHE_CONTROL, "private");
    if status == StatusCode::PARTIAL_CONTENT {
        let shown = format!("bytes {}-{}/{size}", range.start, range.end - 1);
        response = response.header(header::CONTENT_RANGE, shown);
    }
    let body = Body::from_stream(content(media, file, transfer, range).await?);
    response.body(body).map_err(|_| {
        Rejected(client_errors::last(
            Code::Internal,
            "the media type cannot be sent",
        ))
    })
}

/// The media type as a browser may know it. Links are on the origin of the chat, where no script of a user may run.
fn shown_type(given: &str) -> &str {
    // After a comma a browser would find another type.
    let is_shown = |kind: &&str| {
        let mut shown = ["image/", "audio/", "video/"].iter();
        shown.any(|of| kind.starts_with(of)) && !kind.contains(',')
    };
    Some(given)
        .filter(is_shown)
        .unwrap_or("application/octet-stream")
}

/// The bytes of this range, block by block. The first block is read at once, so that an error can still be the answer.
async fn content(
    media: &Arc<Media>,
    file: File,
    transfer: Transfer,
    range: Range<u64>,
) -> Result<impl futures::Stream<Item = std::io::Result<Bytes>> + use<>, Error> {
    let block = BLOCK_BYTES as u64;
    let (first, end) = (range.start / block, range.end.div_ceil(block));
    let (media, file, transfer) = (Arc::clone(media), Arc::new(file), Arc::new(transfer));
    let reserve = move |number| {
        let permit = Arc::clone(&transfer).reserve_block();
        permit.map(move |permit| (number, permit))
    };
    let read = move |(number, permit): (u64, BlockPermit)| {
        let (media, file, range) = (Arc::clone(&media), Arc::clone(&file), range.clone());
        async move {
            let bytes = media.read(&file, number).await?;
            let start = number * block;
            let within = |at: u64| usize::try_from(at.saturating_sub(start)).unwrap_or(usize::MAX);
            let end = within(range.end).min(bytes.len());
            Ok(permit.hold(bytes.slice(within(range.start).min(end)..end)))
        }
    };
    let begin = read(reserve(first).await).await?;
    let rest = stream::iter(first + 1..end).then(reserve);
    let rest = rest.map(read).buffered(READ_AHEAD);
    let all = stream::iter([Ok(begin)]).chain(rest);
    let all = all.map_err(|error| std::io::Error::other(error.message));
    // A task reads the blocks, because the server polls a body only while its client reads. The
    // task ends with the body, or when the connection drops the blocks that it waits for.
    let (sender, receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        let mut all = std::pin::pin!(all);
        while let Some(block) = all.next().await {
            if sender.send(block).await.is_err() {
                return;
            }
        }
    });
    Ok(ReceiverStream::new(receiver))
}

/// Reads a `Range` header with a single range. `None` for others, which are ignored; empty if nothing of the range exists.
fn part(range: &str, size: u64) -> Option<Range<u64>> {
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

fn number(headers: &HeaderMap, name: &HeaderName) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

/// Reads `Upload-Metadata`: names with values in base64, separated by commas.
fn metadata(headers: &HeaderMap) -> Option<BTreeMap<String, String>> {
    let Some(text) = headers.get(METADATA) else {
        return Some(BTreeMap::new());
    };
    let pairs = text.to_str().ok()?.split(',').map(|pair| {
        let (name, value) = pair.trim().split_once(' ').unwrap_or((pair.trim(), ""));
        let value = String::from_utf8(STANDARD.decode(value).ok()?).ok()?;
        Some((name.to_owned(), value))
    });
    pairs.collect()
}

/// The bytes that hexadecimal digits stand for.
fn bytes_of(digits: &str) -> Option<Vec<u8>> {
    let pairs = digits.as_bytes().chunks(2);
    let pairs = pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    pairs.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_is_cut_to_the_file() {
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
            assert_eq!(part(range, 10), expected, "{range}");
        }
    }

    #[test]
    fn metadata_is_base64() {
        let mut headers = HeaderMap::new();
        headers.insert(
            METADATA,
            HeaderValue::from_static("filetype aW1hZ2UvanBlZw==,is_private"),
        );
        let read = metadata(&headers).unwrap_or_default();
        assert_eq!(read.get("filetype").map(String::as_str), Some("image/jpeg"));
        assert_eq!(read.get("is_private").map(String::as_str), Some(""));
        headers.insert(METADATA, HeaderValue::from_static("filetype ?"));
        assert_eq!(metadata(&headers), None);
    }
}
