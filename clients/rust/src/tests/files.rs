//! File transfers over bad links, in virtual time.

#![allow(clippy::unwrap_used)]

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::extract::{Request, State};
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use futures::StreamExt as _;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::{AccountClient, Accounts, Credentials};

const FILE_BYTES: usize = 600_000;

/// Returns the action for a packet, given the bytes that its connection and the link have carried.
type Link = fn(usize, usize) -> Action;

enum Action {
    /// Forwards the packet at this rate, in bytes per second.
    Forward(u32),
    Reset,
    Freeze,
}

/// A server with one file, behind a link.
struct Server {
    link: Link,
    link_bytes: usize,
    file: Vec<u8>,
}

type Shared = Arc<Mutex<Server>>;

#[tokio::test(start_paused = true)]
async fn transfers_finish_on_bad_links_without_starting_over() {
    use Action::{Forward, Freeze, Reset};
    let links: [(&str, Link); 5] = [
        ("slow", |_, _| Forward(4_000)),
        ("very slow", |_, _| Forward(800)),
        ("slows down", |_, total| {
            Forward(if total < 50_000 { 100_000 } else { 4_000 })
        }),
        ("resets", |bytes, _| {
            if bytes < 90_000 {
                Forward(100_000)
            } else {
                Reset
            }
        }),
        ("freezes", |bytes, _| {
            if bytes < 90_000 {
                Forward(100_000)
            } else {
                Freeze
            }
        }),
    ];
    for (name, link) in links {
        let (server, account, directory) = start(link).await;
        let take_link_bytes = || std::mem::take(&mut server.lock().unwrap().link_bytes);
        let source = directory.path().join("file");
        let file = account.upload(&source, "bob", |_, _| ()).await.expect(name);
        assert!(take_link_bytes() < FILE_BYTES * 3 / 2, "{name}");
        // The download verifies the digest.
        let download = account.download("ann", &file, directory.path(), |_, _| ());
        download.await.expect(name);
        assert!(take_link_bytes() < FILE_BYTES * 3 / 2, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_leaves_a_frozen_node_within_seconds() {
    let (_, account, directory) = start(|_, total| match total {
        0 => Action::Freeze,
        _ => Action::Forward(1_000_000),
    })
    .await;
    let source = directory.path().join("file");
    let started_at = Instant::now();
    account.upload(&source, "bob", |_, _| ()).await.unwrap();
    assert!(started_at.elapsed() < Duration::from_secs(30));
}

#[tokio::test(start_paused = true)]
async fn next_call_resumes_a_download_unless_its_start_is_damaged() {
    let (server, account, directory) = start(|_, _| Action::Forward(1_000_000)).await;
    let source = directory.path().join("file");
    let file = account.upload(&source, "bob", |_, _| ()).await.unwrap();
    let download = || account.download("ann", &file, directory.path(), |_, _| ());
    server.lock().unwrap().link = |_, total| match total {
        ..400_000 => Action::Forward(1_000_000),
        _ => Action::Reset,
    };
    for is_finished in [false, true] {
        server.lock().unwrap().link_bytes = 0;
        assert_eq!(download().await.is_ok(), is_finished);
    }
    server.lock().unwrap().link = |_, _| Action::Forward(1_000_000);
    std::fs::write(directory.path().join(format!(".{}.part", file.id)), "bad").unwrap();
    download().await.unwrap();
}

/// Returns the server, its client, and a directory with a file to upload.
async fn start(link: Link) -> (Shared, AccountClient, tempfile::TempDir) {
    let server = Arc::new(Mutex::new(Server {
        link,
        link_bytes: 0,
        file: Vec::new(),
    }));
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let accounts = Accounts::new(vec![listener.local_addr().unwrap().to_string()]).unwrap();
    let shared = Arc::clone(&server);
    let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener).map(move |socket| {
        let (socket, (near, far)) = (socket?, tokio::io::duplex(1 << 20));
        socket.set_nodelay(true)?;
        let client = socket.into_split();
        let node = tokio::io::split(near);
        let up = Box::pin(forward(Arc::clone(&shared), client.0, node.1));
        let down = Box::pin(forward(Arc::clone(&shared), node.0, client.1));
        tokio::spawn(async { drop(futures::future::select(up, down).await) });
        std::io::Result::Ok(far)
    });
    let router = axum::Router::new()
        .fallback(respond)
        .with_state(Arc::clone(&server));
    let routes = tonic::transport::Server::builder().add_routes(router.into());
    tokio::spawn(routes.serve_with_incoming(incoming));
    // Without a near timer, the paused clock would jump to a timeout while bytes are in a socket.
    tokio::spawn(async {
        loop {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let content: Vec<u8> = (0..251).cycle().take(FILE_BYTES).collect();
    std::fs::write(directory.path().join("file"), content).unwrap();
    let credentials = Credentials {
        user: "ann".into(),
        device: 1,
        device_name: "phone".into(),
        key: vec![1; 32].into(),
    };
    (server, accounts.login(&credentials).unwrap(), directory)
}

async fn forward(
    server: Shared,
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
) -> std::io::Result<()> {
    let mut packet = [0; 1_400];
    let mut connection_bytes = 0;
    while let length @ 1.. = from.read(&mut packet).await? {
        let action = {
            let mut server = server.lock().unwrap();
            server.link_bytes += length;
            (server.link)(connection_bytes, server.link_bytes - length)
        };
        match action {
            Action::Forward(rate) => sleep(Duration::from_secs(length as u64) / rate).await,
            Action::Reset => break,
            Action::Freeze => std::future::pending().await,
        }
        connection_bytes += length;
        to.write_all(&packet[..length]).await?;
    }
    Ok(())
}

async fn respond(State(server): State<Shared>, request: Request) -> Response {
    let (head, body) = request.into_parts();
    let header = |name: &str| head.headers[name].to_str().unwrap();
    if head.method == Method::GET {
        let (first, last) = header("range")["bytes=".len()..].split_once('-').unwrap();
        let range = first.parse().unwrap()..=last.parse().unwrap_or(FILE_BYTES - 1);
        let bytes = server.lock().unwrap().file[range].to_vec();
        return (StatusCode::PARTIAL_CONTENT, bytes).into_response();
    }
    if head.method == Method::PATCH {
        let mut offset: usize = header("upload-offset").parse().unwrap();
        let mut body = body.into_data_stream();
        while let Some(Ok(bytes)) = body.next().await {
            let file = &mut server.lock().unwrap().file;
            file.extend(bytes.iter().skip(file.len() - offset));
            offset += bytes.len();
        }
    }
    let offset = server.lock().unwrap().file.len().to_string();
    let location = format!("/media/ann/{}", "a".repeat(32));
    [("upload-offset", offset), ("location", location)].into_response()
}
