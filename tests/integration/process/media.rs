//! Tests for uploading and downloading images and other files.

use std::collections::BTreeMap;
use std::fs;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::StreamExt as _;
use prost::Message as _;
use roost_client::{
    Accounts, AttachOptions, Client, Code, Credentials, Error, File, Incoming, Kind, SendOptions,
    message_file,
};
use roost_test_harness::test_cluster::{Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, XmppClient};
use roost_test_harness::{cli_runner, test_cluster};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::process::Child;
use tokio::sync::Notify;

use crate::command_line::{column, start_with_users};
use crate::doc_examples::Python;
use crate::{ANN, BOB, CAROL, STEP_TIMEOUT};

/// Returns file content that does not repeat within a block.
pub(crate) fn file_content(bytes: usize) -> Vec<u8> {
    (0..bytes as u64)
        .map(|n| (n.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 56) as u8)
        .collect()
}

/// Directory with sample media: a photo and a video.
pub(crate) const SAMPLE_MEDIA_DIR: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../sample-media/");

/// Counts the user files on these nodes' disks, including every copy.
pub(crate) fn count_copies(cluster: &TestCluster, nodes: &[u16]) -> Result<usize> {
    let mut count = 0;
    for node_number in nodes {
        let media = cluster.local.node(*node_number).data_dir().join("media");
        if media.exists() {
            count += test_cluster::list_files(&media)?.len();
        }
    }
    Ok(count)
}

/// The file commands in the README work as described, and a file is deleted from the nodes once all
/// recipients have saved it.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn cli_sends_and_saves_files() -> Result<()> {
    let (cluster, cli) = start_with_users().await?;
    let save_dir = cluster.directory().join("saved");
    for (name, text) in [("coffee.jpg", "Look!"), ("coffee.mp4", "")] {
        let path = format!("{SAMPLE_MEDIA_DIR}{name}");
        let send = ["send", "--as", ANN, "--to", BOB, "--file", &path, text];
        cli.run(&send).await?.expect(cli_runner::OK)?;
    }
    ensure!(
        count_copies(&cluster, &[1])? == 2,
        "expected two files on the node"
    );
    let directory = save_dir.to_str().context("the path is not valid UTF-8")?;
    let listen = [
        "listen", "--as", BOB, "--count", "2", "--save", directory, "--json",
    ];
    let received = cli.run(&listen).await?.expect(cli_runner::OK)?.json()?;
    ensure!(
        column(&received, "body") == ["coffee.jpg (48 kB): Look!", "coffee.mp4 (47 kB)"]
            && column(&received, "kind") == ["file", "file"],
        "{received:?}"
    );
    for name in ["coffee.jpg", "coffee.mp4"] {
        let is_identical =
            fs::read(save_dir.join(name))? == fs::read(format!("{SAMPLE_MEDIA_DIR}{name}"))?;
        ensure!(
            is_identical,
            "the saved copy of {name} differs from the original"
        );
    }
    ensure!(
        count_copies(&cluster, &[1])? == 0,
        "the node still stores files"
    );
    cluster.finish().await
}

/// A file arrives intact even if nodes are killed during its upload and download, and only the
/// conversation's participants can download it.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn file_arrives_intact_while_nodes_are_killed() -> Result<()> {
    const BYTES: usize = 12 << 20;
    let mut cluster = TestCluster::start(Setup::nodes(3)).await?;
    let mut users = Vec::new();
    for user in [ANN, BOB, CAROL] {
        users.push(cluster.add_device(user, "phone").await?);
    }
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let directory = tempfile::tempdir()?;
    let path = directory.path().join("video.mp4");
    fs::write(&path, file_content(BYTES))?;

    let started = Notify::new();
    let ann = accounts.login(&users[0])?;
    let on_progress = |_, _| started.notify_one();
    let upload = with_timeout(
        STEP_TIMEOUT * 2,
        "the upload to finish",
        ann.upload(&path, BOB, on_progress),
    );
    let (file, ()) = tokio::try_join!(
        async { Ok(upload.await??) },
        kill_during_transfer(&mut cluster, 1, &started)
    )?;
    ensure!(
        file.size == BYTES as u64 && file.r#type == "video/mp4",
        "{file:?}"
    );

    let carol = accounts.login(&users[2])?;
    let unauthorized_download = carol
        .download(ANN, &file, directory.path(), |_, _| ())
        .await;
    let is_not_found = |error: &Error| {
        matches!(
            error,
            Error::Rejected(rejection) if rejection.code == Code::NotFound
        )
    };
    ensure!(
        unauthorized_download.as_ref().is_err_and(is_not_found),
        "{unauthorized_download:?}"
    );

    let started = Notify::new();
    let on_progress = |_, _| started.notify_one();
    let bob = accounts.login(&users[1])?;
    let download = bob.download(ANN, &file, directory.path(), on_progress);
    let download = with_timeout(STEP_TIMEOUT * 2, "the download to finish", download);
    let (saved_path, ()) = tokio::try_join!(
        async { Ok(download.await??) },
        kill_during_transfer(&mut cluster, 2, &started)
    )?;
    ensure!(
        saved_path.ends_with("video (2).mp4"),
        "{}",
        saved_path.display()
    );
    ensure!(
        fs::read(saved_path)? == file_content(BYTES),
        "the file differs from the original"
    );

    let remaining = fs::read_dir(directory.path())?.count();
    ensure!(
        remaining == 2,
        "expected two videos, found {remaining} files"
    );
    cluster.finish().await
}

/// Kills a node once a transfer has started, and restarts it.
async fn kill_during_transfer(
    cluster: &mut TestCluster,
    node: u16,
    started: &Notify,
) -> Result<()> {
    started.notified().await;
    cluster.kill(node).await?;
    cluster.restart(node).await
}

/// An HTTP response: status, headers with lowercase names, and body.
type HttpResponse = (u16, BTreeMap<String, String>, Vec<u8>);

/// Sends a request to the first node's web port, and returns the response.
pub(crate) async fn web_request(
    cluster: &TestCluster,
    device: Option<&Credentials>,
    head: &str,
    body: &[u8],
) -> Result<HttpResponse> {
    http_request(&web_address(cluster), device, head, body).await
}

fn web_address(cluster: &TestCluster) -> String {
    let url = cluster.local.node(1).web_url();
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    address.to_owned()
}

async fn http_request(
    address: &str,
    device: Option<&Credentials>,
    head: &str,
    body: &[u8],
) -> Result<HttpResponse> {
    let stream = send_request(address, device, head, body).await?;
    read_response(stream).await.with_context(|| head.to_owned())
}

/// Sends a request, possibly with only the start of its body.
async fn send_request(
    address: &str,
    device: Option<&Credentials>,
    head: &str,
    body: &[u8],
) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let authorization = device.map_or_else(String::new, |device| {
        let pair = format!(
            "{}/{}:{}",
            device.user,
            device.device,
            STANDARD.encode(&device.key)
        );
        format!("Authorization: Basic {}\r\n", STANDARD.encode(pair))
    });
    let length = if head.contains("Content-Length") {
        String::new()
    } else {
        format!("Content-Length: {}\r\n", body.len())
    };
    let text = format!("{head}\r\nHost: x\r\nConnection: close\r\n{authorization}{length}\r\n");
    stream.write_all(text.as_bytes()).await?;
    stream.write_all(body).await?;
    Ok(stream)
}

async fn read_response(mut stream: TcpStream) -> Result<HttpResponse> {
    let mut response = Vec::new();
    with_timeout(
        STEP_TIMEOUT,
        "a response",
        stream.read_to_end(&mut response),
    )
    .await??;
    let end = response.windows(4).position(|window| window == b"\r\n\r\n");
    let end = end.context("incomplete HTTP response")?;
    let text = String::from_utf8_lossy(&response[..end]).into_owned();
    let status = text
        .split(' ')
        .nth(1)
        .and_then(|status| status.parse().ok());
    let headers = text
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(": "));
    let headers = headers.map(|(name, value)| (name.to_ascii_lowercase(), value.to_owned()));
    Ok((
        status.context("the HTTP response has no status code")?,
        headers.collect(),
        response[end + 4..].to_vec(),
    ))
}

/// Invalid requests get the correct status and leave nothing behind, and any tus.io client can
/// upload.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn rejects_hostile_uploads() -> Result<()> {
    const CONTENT_TYPE: &str = "Content-Type: application/offset+octet-stream";
    let (cluster, _) = start_with_users().await?;
    let ann = cluster.add_device(CAROL, "phone").await?;
    let device = Some(&ann);
    for (head, device, expected) in [
        ("POST /media HTTP/1.1\r\nUpload-Length: 5", None, 401),
        ("POST /media HTTP/1.1", device, 400),
        ("POST /media HTTP/1.1\r\nUpload-Length: 0", device, 400),
        (
            "POST /media HTTP/1.1\r\nUpload-Length: 99999999999999",
            device,
            413,
        ),
        (
            "POST /media HTTP/1.1\r\nUpload-Length: 5\r\nUpload-Metadata: sha256 YQ==",
            device,
            400,
        ),
        (
            "GET /media/%2B15550003/..%2F..%2Fidentity HTTP/1.1",
            device,
            404,
        ),
        (
            "GET /media/%2B15550003/00000000000000000000000000000000 HTTP/1.1",
            device,
            404,
        ),
    ] {
        let (status, _, _) = web_request(&cluster, device, head, b"").await?;
        ensure!(status == expected, "{head}: unexpected status {status}");
    }
    let create =
        "POST /media HTTP/1.1\r\nUpload-Length: 5\r\nUpload-Metadata: filetype dGV4dC9odG1s";
    let (status, headers, _) = web_request(&cluster, device, create, b"").await?;
    let location = headers
        .get("location")
        .context("missing Location header")?
        .clone();
    ensure!(status == 201, "{status}");
    let patch = |offset: u64| {
        format!("PATCH {location} HTTP/1.1\r\n{CONTENT_TYPE}\r\nUpload-Offset: {offset}")
    };
    for (offset, body, expected) in [
        (3, &b"lo"[..], 409),
        (0, b"far too many", 413),
        (0, b"hel", 204),
        (0, b"hello", 409),
        (3, b"lo", 204),
        (5, b"", 403),
    ] {
        let (status, _, _) = web_request(&cluster, device, &patch(offset), body).await?;
        ensure!(
            status == expected,
            "offset {offset}, body {body:?}: unexpected status {status}"
        );
    }
    // A range request returns only the requested bytes.
    let range = format!("GET {location} HTTP/1.1\r\nRange: bytes=1-3");
    let (status, headers, body) = web_request(&cluster, device, &range, b"").await?;
    ensure!((status, &body[..]) == (206, b"ell"), "{status} {body:?}");
    ensure!(
        headers
            .get("content-disposition")
            .is_some_and(|value| value == "attachment")
    );
    let (status, _, _) = web_request(
        &cluster,
        device,
        &format!("DELETE {location} HTTP/1.1"),
        b"",
    )
    .await?;
    ensure!(status == 204, "{status}");
    let (status, _, _) =
        web_request(&cluster, device, &format!("GET {location} HTTP/1.1"), b"").await?;
    ensure!(status == 404, "{status}");
    // An upload that continues after its file was deleted must not leave data on disk, because that
    // data would not count against any user's quota.
    let create_large = "POST /media HTTP/1.1\r\nUpload-Length: 3000000";
    let (_, headers, _) = web_request(&cluster, device, create_large, b"").await?;
    let location = headers.get("location").context("missing Location header")?;
    let patch = format!(
        "PATCH {location} HTTP/1.1\r\n{CONTENT_TYPE}\r\nUpload-Offset: 0\r\nContent-Length: 3000000"
    );
    let mut upload = send_request(&web_address(&cluster), device, &patch, &[1; 300_000]).await?;
    poll_until(
        STEP_TIMEOUT,
        "two parts of the upload to be stored",
        async || {
            let (_, headers, _) =
                web_request(&cluster, device, &format!("HEAD {location} HTTP/1.1"), b"").await?;
            let stored_bytes = headers.get("upload-offset");
            Ok(stored_bytes
                .filter(|stored_bytes| *stored_bytes == "262144")
                .map(drop))
        },
    )
    .await?;
    let (status, _, _) = web_request(
        &cluster,
        device,
        &format!("DELETE {location} HTTP/1.1"),
        b"",
    )
    .await?;
    ensure!(status == 204, "{status}");
    // The node may respond and close the connection before it has received everything.
    let _ = upload.write_all(&[1; 2_700_000]).await;
    drop(upload);
    poll_until(
        STEP_TIMEOUT,
        "the partial upload to be deleted",
        async || Ok((count_copies(&cluster, &[1])? == 0).then_some(())),
    )
    .await?;

    let forged_file = File {
        id: "../../identity".to_owned(),
        size: 1,
        ..File::default()
    };
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let account = accounts.login(&ann)?;
    let read = account.download(CAROL, &forged_file, cluster.directory(), |_, _| ());
    ensure!(
        with_timeout(STEP_TIMEOUT, "a rejection", read)
            .await?
            .is_err()
    );
    cluster.finish().await
}

/// XMPP-only apps can exchange images with native clients: they request an upload slot (XEP-0363),
/// and receive a native client's file as a URL.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn xmpp_clients_exchange_files() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(1)).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let app = Account::add(&accounts, &bob).await?;
    let mut app = XmppClient::log_in(cluster.local.node(1).xmpp_address(), &app).await?;
    app.bind().await?;
    app.send_raw("<presence/>").await?;
    let path = |url: &str| url.splitn(4, '/').nth(3).map(|path| format!("/{path}"));

    let disco = |to: &str, kind: &str| {
        format!(
            "<iq type='get' id='{kind}' to='{to}'><query \
             xmlns='http://jabber.org/protocol/disco#{kind}'/></iq>"
        )
    };
    app.send_raw(&disco("localhost", "items")).await?;
    app.read_until("jid='upload.localhost'").await?;
    app.send_raw(&disco("upload.localhost", "info")).await?;
    let service = app.read_until("max-file-size").await?;
    ensure!(service.contains("category='store'"), "{service}");

    let slot_request = "<iq type='get' id='slot' to='upload.localhost'><request \
         xmlns='urn:xmpp:http:upload:0' filename='caf&#xe9; 1.png' size='5' \
         content-type='image/png'/></iq>";
    app.send_raw(slot_request).await?;
    let slot = app.read_until("</slot>").await?;
    let urls: Vec<&str> = slot
        .split('\'')
        .filter(|text| text.starts_with("http"))
        .collect();
    let [put, get] = urls[..] else {
        anyhow::bail!("expected PUT and GET URLs in the upload slot: {slot}");
    };
    let link = get;
    let put = path(put).context("invalid URL")?;
    let get = path(get).context("invalid URL")?;
    ensure!(get.ends_with("/caf%C3%A9%201.png"), "{get}");
    for (head, body, expected) in [
        (format!("GET {get} HTTP/1.1"), &b""[..], 404),
        (format!("PUT {get} HTTP/1.1"), b"hello", 404),
        (format!("PUT {put} HTTP/1.1"), b"hel", 400),
        (format!("PUT {put} HTTP/1.1"), b"hello", 201),
        (format!("PUT {put} HTTP/1.1"), b"HELLO", 403),
    ] {
        let (status, _, _) = web_request(&cluster, None, &head, body).await?;
        ensure!(status == expected, "{head}: unexpected status {status}");
    }
    let (status, headers, body) =
        web_request(&cluster, None, &format!("GET {get} HTTP/1.1"), b"").await?;
    ensure!((status, &body[..]) == (200, b"hello"), "{status} {body:?}");
    ensure!(
        headers
            .get("content-type")
            .is_some_and(|value| value == "image/png")
    );

    let image = cluster.directory().join("beach.jpg");
    fs::write(&image, b"a beach")?;
    let mut file = accounts.login(&ann)?.upload(&image, BOB, |_, _| ()).await?;
    file.caption = String::new();
    let client = Client::connect(
        cluster
            .client_options(&ann)
            .attach(AttachOptions::default()),
    )?;
    let mut entries = client.entries();
    let options = SendOptions::default().kind(Kind::File);
    let send_future = client.send(BOB, file.encode_to_vec(), options);
    with_timeout(STEP_TIMEOUT, "capacity to send the message", send_future)
        .await??
        .await?;
    let received = app.read_until("</url>").await?;
    let url = received
        .split(['<', '>'])
        .find(|text| text.starts_with("http"));
    let url = url
        .and_then(path)
        .context("the message does not contain a URL")?;
    let (status, _, body) =
        web_request(&cluster, None, &format!("GET {url} HTTP/1.1"), b"").await?;
    ensure!(
        (status, &body[..]) == (200, b"a beach"),
        "{status} {body:?}"
    );

    // Ann's client saves the app's file. The file must remain available, because the app may have
    // kept only the URL.
    app.send_raw(&format!(
        "<message type='chat' to='{ANN}@localhost'><body>{link}</body>\
         <x xmlns='jabber:x:oob'><url>{link}</url></x></message>"
    ))
    .await?;
    let incoming = with_timeout(STEP_TIMEOUT, "a message with a link", entries.next()).await?;
    let Some(Incoming::Delivery(delivery)) = incoming else {
        anyhow::bail!("expected a message, got {incoming:?}");
    };
    let file = message_file(&delivery.envelope).context("the message does not contain a file")?;
    let account = accounts.login(&ann)?;
    let saved_path = account.download(BOB, &file, cluster.directory(), |_, _| ());
    ensure!(
        fs::read(with_timeout(STEP_TIMEOUT, "the download to finish", saved_path).await??)?
            == b"hello"
    );
    let (status, _, _) = web_request(&cluster, None, &format!("GET {get} HTTP/1.1"), b"").await?;
    ensure!(status == 200, "the app's image is missing: status {status}");

    // A reference to a file for someone else grants nothing.
    let file = account.upload(&image, CAROL, |_, _| ()).await?;
    client
        .send(
            BOB,
            file.encode_to_vec(),
            SendOptions::default().kind(Kind::File),
        )
        .await?
        .await?;
    let received = app.read_until("</url>").await?;
    let foreign_url = received
        .split(['<', '>'])
        .rfind(|text| text.starts_with("http"));
    let foreign_url = foreign_url
        .and_then(path)
        .context("the message does not contain a URL")?;
    // A suspension ends the links that the user holds, and no others.
    for (user, is_suspended, expected) in [
        (ANN, true, [200, 200, 403, 404]),
        (BOB, true, [404; 4]),
        (BOB, false, [200, 200, 403, 404]),
    ] {
        cluster.admin()?.suspend_account(user, is_suspended).await?;
        let requests = [
            ("GET", &url),
            ("GET", &get),
            ("PUT", &put),
            ("GET", &foreign_url),
        ];
        for ((method, path), expected) in requests.into_iter().zip(expected) {
            let head = format!("{method} {path} HTTP/1.1");
            let (status, ..) = web_request(&cluster, None, &head, b"").await?;
            ensure!(status == expected, "{head}: unexpected status {status}");
        }
    }
    client.close().await;
    cluster.finish().await
}

/// A local S3 server with one bucket.
pub(crate) struct Bucket {
    server: Child,
    address: String,
    clock_offset: tempfile::NamedTempFile,
}

impl Bucket {
    const NAME: &str = "pictures";

    pub(crate) async fn start() -> Result<Self> {
        let python = Python::prepare().await?;
        let port = (roost_dev_cluster::free_base_port(1)? + 1).to_string();
        let clock_offset = tempfile::NamedTempFile::new()?;
        let server = python
            .command("-c")
            .args([include_str!("s3_server.py"), &port])
            .arg(clock_offset.path())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let bucket = Self {
            server,
            address: format!("127.0.0.1:{port}"),
            clock_offset,
        };
        let create = format!("PUT /{} HTTP/1.1", Self::NAME);
        poll_until(STEP_TIMEOUT, "the S3 server to start", async || {
            let response = http_request(&bucket.address, None, &create, b"").await;
            Ok(response
                .is_ok_and(|(status, ..)| status == 200)
                .then_some(()))
        })
        .await?;
        Ok(bucket)
    }

    /// Returns the environment variables that point a process at the server.
    pub(crate) fn env(&self) -> Vec<(String, String)> {
        let variables = [
            ("AWS_ENDPOINT_URL", &*format!("http://{}", self.address)),
            ("AWS_ALLOW_HTTP", "true"),
            ("AWS_REGION", "us-east-1"),
            ("AWS_ACCESS_KEY_ID", "test"),
            ("AWS_SECRET_ACCESS_KEY", "test"),
        ];
        variables
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .to_vec()
    }

    /// Sets the variables from [`Self::env`] on all nodes.
    pub(crate) fn configure(&self, cluster: &mut TestCluster) {
        for node_number in 1..=cluster.local.nodes().len() as u16 {
            let variables = self
                .env()
                .into_iter()
                .map(|(name, value)| (name.into(), value.into()));
            cluster
                .local
                .node_mut(node_number)
                .overrides_mut()
                .env
                .extend(variables);
        }
    }

    /// Returns the number of files in the bucket.
    pub(crate) async fn file_count(&self) -> Result<usize> {
        let list = format!("GET /{}?list-type=2&prefix=roost/ HTTP/1.1", Self::NAME);
        let (status, _, listing) = http_request(&self.address, None, &list, b"").await?;
        ensure!(status == 200, "failed to list the bucket: status {status}");
        let listing = String::from_utf8_lossy(&listing);
        Ok(listing.matches("<Key>").count() - listing.matches("/heartbeat</Key>").count())
    }

    /// Returns the listing of the bucket, followed by the content of all its objects.
    pub(crate) async fn dump(&self) -> Result<Vec<u8>> {
        let list = format!("GET /{}?list-type=2 HTTP/1.1", Self::NAME);
        let (.., mut dump) = http_request(&self.address, None, &list, b"").await?;
        for rest in String::from_utf8(dump.clone())?.split("<Key>").skip(1) {
            let get = format!(
                "GET /{}/{} HTTP/1.1\r\n\
                 Authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request",
                Self::NAME,
                rest.split('<').next().unwrap_or_default()
            );
            dump.extend(http_request(&self.address, None, &get, b"").await?.2);
        }
        Ok(dump)
    }

    /// Sets the server's clock to `hours` ahead of this host's.
    pub(crate) fn set_clock_offset(&self, hours: i32) -> Result<()> {
        Ok(fs::write(&self.clock_offset, hours.to_string())?)
    }

    /// Deletes the heartbeat of a cluster, as if it had never written one.
    pub(crate) async fn delete_heartbeat(&self, cluster_id: &str) -> Result<()> {
        let delete = format!(
            "DELETE /{}/roost/{cluster_id}/heartbeat HTTP/1.1\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request",
            Self::NAME
        );
        let (status, ..) = http_request(&self.address, None, &delete, b"").await?;
        ensure!(
            status == 204,
            "failed to delete the heartbeat: status {status}"
        );
        Ok(())
    }

    /// Writes the object of a file.
    async fn put(&self, cluster_id: &str, id: &str, content: &[u8]) -> Result<()> {
        let put = format!(
            "PUT /{}/roost/{cluster_id}/{}/{id} HTTP/1.1\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/s3/aws4_request",
            Self::NAME,
            u8::from_str_radix(&id[2..4], 16)?
        );
        let (status, ..) = http_request(&self.address, None, &put, content).await?;
        ensure!(status == 200, "failed to write an object: status {status}");
        Ok(())
    }

    /// Pauses or resumes the server process.
    fn set_running(&self, is_running: bool) -> Result<()> {
        let pid = self.server.id().and_then(|pid| Pid::from_raw(pid as i32));
        let signal = if is_running {
            Signal::CONT
        } else {
            Signal::STOP
        };
        Ok(kill_process(pid.context("the server has exited")?, signal)?)
    }
}

/// Uploads never wait for the bucket, and a message never refers to a lost file. While the bucket
/// is down, requests for files that exist only in the bucket get status 503.
///
/// A file uploaded during an outage is readable. Once the bucket is back up, the file moves from
/// the disks to the bucket. It is served from there until Bob saves it, and is then deleted.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn files_are_tiered_to_a_bucket() -> Result<()> {
    const BYTES: usize = 9 << 20;
    let bucket = Bucket::start().await?;
    // Clock skew must not delay the deletion of orphans.
    bucket.set_clock_offset(4)?;
    // Files move to the bucket every second, and are then deleted from the disks.
    let settings = "[storage]\npurge_deadline_ms = 60000\n[media]\nbucket = 's3://pictures/roost'";
    let mut cluster = TestCluster::prepare(Setup::nodes(3).toml(settings), |config| config)?;
    bucket.configure(&mut cluster);
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let bob = cluster.add_device(BOB, "phone").await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let video = cluster.directory().join("video.mp4");
    fs::write(&video, file_content(BYTES))?;

    bucket.set_running(false)?;
    let ann = accounts.login(&ann)?;
    let file = with_timeout(
        STEP_TIMEOUT,
        "the upload to finish",
        ann.upload(&video, BOB, |_, _| ()),
    )
    .await??;
    let get = format!("GET /media/{ANN}/{} HTTP/1.1", file.id);
    let is_readable = async || {
        let (status, _, body) = web_request(&cluster, Some(&bob), &get, b"").await?;
        anyhow::Ok(status == 200 && body == file_content(BYTES))
    };
    ensure!(
        is_readable().await?,
        "the file cannot be read while the bucket is down"
    );
    bucket.set_running(true)?;
    poll_until(
        STEP_TIMEOUT,
        "the file to exist only in the bucket",
        async || {
            let is_moved =
                bucket.file_count().await? == 1 && count_copies(&cluster, &[1, 2, 3])? == 0;
            Ok(is_moved.then_some(()))
        },
    )
    .await?;
    ensure!(
        is_readable().await?,
        "the file cannot be read from the bucket"
    );

    bucket.set_running(false)?;
    let (status, _, _) = web_request(&cluster, Some(&bob), &get, b"").await?;
    ensure!(
        status == 503,
        "got status {status} while the bucket is down"
    );
    bucket.set_running(true)?;
    let bob = accounts.login(&bob)?;
    let download = bob.download(ANN, &file, cluster.directory(), |_, _| ());
    let saved_path = with_timeout(STEP_TIMEOUT, "the download to finish", download).await??;
    ensure!(
        fs::read(saved_path)? == file_content(BYTES),
        "the file differs from the original"
    );
    let is_empty = async || Ok((bucket.file_count().await? == 0).then_some(()));
    poll_until(STEP_TIMEOUT, "the bucket to be empty", &is_empty).await?;

    let cluster_id = cluster.admin()?.status().await?.cluster_id;
    bucket
        .put(&cluster_id, &format!("{:032x}", 1), b"orphan")
        .await?;
    poll_until(STEP_TIMEOUT, "the orphan to be deleted", &is_empty).await?;
    cluster.finish().await
}

/// A file stays on the disks while one node has the wrong bucket. Once it has moved, a damaged
/// object is never served, and counts as lost until it is intact again. Neither a full bucket nor
/// a modification time in the future keeps a file without a row from being deleted.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn mistakes_with_the_bucket_are_reported_and_reversible() -> Result<()> {
    let bucket = Bucket::start().await?;
    let settings = "[storage]\npurge_deadline_ms = 12000\n[media]\nbucket = 's3://pictures/roost'";
    let mut cluster = TestCluster::prepare(Setup::nodes(3).shards(1).toml(settings), |it| it)?;
    bucket.configure(&mut cluster);
    cluster.local.node_mut(3).overrides_mut().toml =
        "[media]\nbucket = 's3://pictures/typo'".into();
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    let admin = cluster.admin()?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let path = cluster.directory().join("note.txt");
    fs::write(&path, "intact")?;
    let file = accounts.login(&ann)?.upload(&path, BOB, |_, _| ()).await?;
    let status = admin.status().await?;
    ensure!(
        status
            .problems
            .iter()
            .any(|problem| problem.message.contains("pictures/typo"))
    );
    poll_until(STEP_TIMEOUT, "tiering to be refused", async || {
        Ok(cluster
            .log(3)?
            .contains("media.bucket differs")
            .then_some(()))
    })
    .await?;

    cluster.local.node_mut(3).overrides_mut().toml.clear();
    cluster.kill(3).await?;
    cluster.restart(3).await?;
    poll_until(STEP_TIMEOUT, "the file to move", async || {
        Ok((count_copies(&cluster, &[1, 2, 3])? == 0).then_some(()))
    })
    .await?;
    let get = format!("GET /media/{ANN}/{} HTTP/1.1", file.id);
    for (content, expected, lost) in [("broken", 503, 1), ("intact", 200, 0), ("", 503, 1)] {
        bucket
            .put(&status.cluster_id, &file.id, content.as_bytes())
            .await?;
        ensure!(
            web_request(&cluster, Some(&ann), &get, b"").await?.0 == expected,
            "{content}"
        );
        poll_until(
            STEP_TIMEOUT,
            "the count of lost files to change",
            async || Ok((admin.status().await?.lost_files == lost).then_some(())),
        )
        .await?;
    }

    fs::write(&bucket.clock_offset, "0 full")?;
    accounts.login(&ann)?.upload(&path, BOB, |_, _| ()).await?;
    let orphan = format!("{:032x}", 1);
    bucket.put(&status.cluster_id, &orphan, b"orphan").await?;
    let directory = cluster.local.node(1).data_dir().join("media/0");
    fs::create_dir_all(&directory)?;
    let next_year = SystemTime::now() + Duration::from_secs(365 * 86_400);
    let local_orphan = cluster.directory().join("orphan");
    fs::File::create(&local_orphan)?.set_modified(next_year)?;
    fs::rename(local_orphan, directory.join(&orphan))?;
    poll_until(STEP_TIMEOUT, "both orphans to be deleted", async || {
        let is_clean = bucket.file_count().await? == 1 && !directory.join(&orphan).exists();
        Ok(is_clean.then_some(()))
    })
    .await?;
    cluster.finish().await
}

#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn node_with_an_outdated_disk_spares_newer_objects() -> Result<()> {
    let bucket = Bucket::start().await?;
    let settings = "[storage]\npurge_deadline_ms = 12000\n[media]\nbucket = 's3://pictures/roost'";
    let mut cluster = TestCluster::prepare(Setup::nodes(1).shards(1).toml(settings), |it| it)?;
    bucket.configure(&mut cluster);
    cluster.restart(1).await?;
    let ann = cluster.add_device(ANN, "phone").await?;
    cluster.kill(1).await?;
    let disk = cluster.local.node(1).data_dir();
    let snapshot = cluster.directory().join("snapshot");
    ensure!(
        std::process::Command::new("cp")
            .arg("-a")
            .args([&disk, &snapshot])
            .status()?
            .success()
    );
    cluster.restart(1).await?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let photo = std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg");
    accounts.login(&ann)?.upload(&photo, BOB, |_, _| ()).await?;
    let has_moved = async || Ok((bucket.file_count().await? == 1).then_some(()));
    poll_until(STEP_TIMEOUT, "the file to move", has_moved).await?;

    cluster.kill(1).await?;
    fs::remove_dir_all(&disk)?;
    fs::rename(snapshot, disk)?;
    cluster.restart(1).await?;
    // The outdated node gets ahead of its former self.
    for _ in 0..2 {
        accounts.login(&ann)?.upload(&photo, BOB, |_, _| ()).await?;
    }
    let has_count = async |count| Ok((bucket.file_count().await? == count).then_some(()));
    poll_until(STEP_TIMEOUT, "the files to move", async || {
        has_count(3).await
    })
    .await?;
    // An erasure deletes only rows, so its objects are left to the sweep.
    cluster.admin()?.remove_account(ANN).await?;
    poll_until(STEP_TIMEOUT, "the erasure", async || has_count(1).await).await?;
    let sweeps = || anyhow::Ok(cluster.log(1)?.matches("an object is newer").count());
    let earlier_sweeps = sweeps()?;
    let has_swept = async || Ok((sweeps()? > earlier_sweeps).then_some(()));
    poll_until(STEP_TIMEOUT, "another sweep", has_swept).await?;
    ensure!(bucket.file_count().await? == 1);
    cluster.tear_down().await
}

/// After a SIM swap, the files in the history are readable only by the other user.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn registering_again_revokes_access_to_earlier_files() -> Result<()> {
    const PHONE: &str = "+4915100000001";
    let directory = tempfile::tempdir()?;
    let mut sms_sink = roost_dev_cluster::SmsSink::start(directory.path()).await?;
    let mut cluster = TestCluster::prepare(Setup::nodes(1), |config| {
        config
            .sms_sink(&sms_sink)
            .toml("[queue]\nhistory_ms = 3600000")
    })?;
    cluster.local.start_all()?;
    cluster.local.wait_ready().await?;
    let accounts = Accounts::new(cluster.local.client_urls())?;
    let old_phone = accounts.login(&cluster.add_device(PHONE, "old").await?)?;
    let bob_device = cluster.add_device(BOB, "phone").await?;
    let bob = accounts.login(&bob_device)?;
    let client = Client::connect(cluster.client_options(&bob_device))?;
    client
        .send(PHONE, "Hello", SendOptions::default())
        .await?
        .await?;
    let path = std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg");
    let sent = old_phone.upload(&path, BOB, |_, _| ()).await?;
    let received = bob.upload(&path, PHONE, |_, _| ()).await?;
    let waiting = bob.upload(&path, PHONE, |_, _| ()).await?;
    old_phone.release(BOB, &received).await?;

    let request = accounts.request_pin(PHONE).await?;
    let sms = with_timeout(STEP_TIMEOUT, "the PIN", sms_sink.next()).await?;
    let device = roost_client::NewDevice::begin(directory.path(), PHONE, "new")?;
    let new_phone = Credentials {
        user: PHONE.to_owned(),
        device: accounts
            .verify_pin(&request, sms.pin(), "", &device)
            .await?
            .device,
        device_name: "new".to_owned(),
        key: device.key(),
    };
    for (owner, file, status) in [
        (PHONE, sent, 404),
        (BOB, received, 404),
        (BOB, waiting, 200),
    ] {
        let get = format!("GET /media/{owner}/{} HTTP/1.1", file.id);
        ensure!(
            web_request(&cluster, Some(&new_phone), &get, b"").await?.0 == status,
            "{get}"
        );
        ensure!(
            web_request(&cluster, Some(&bob_device), &get, b"").await?.0 == 200,
            "{get}"
        );
    }
    cluster.finish().await
}

/// All operator commands agree on whether files are safe, from a file's last copy through its loss
/// to its return.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn operator_commands_account_for_files() -> Result<()> {
    let cluster = TestCluster::start(Setup::nodes(3).shards(1)).await?;
    let cli = cli_runner::Cli::new(&cluster.local, cluster.directory())?;
    let accounts = Accounts::new(cluster.local.client_urls())?.trust(cluster.trust());
    let ann = accounts.login(&cluster.add_device(ANN, "phone").await?)?;
    ann.upload(
        &std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg"),
        BOB,
        |_, _| (),
    )
    .await?;
    let media = |node| cluster.local.node(node).data_dir().join("media");
    let expect_output = async |command: &[&str], text: &str| {
        poll_until(STEP_TIMEOUT, text, async || {
            Ok(cli.run(command).await?.stdout.contains(text).then_some(()))
        })
        .await
    };
    let dry_run = ["node", "remove", "node-1", "--lost", "--dry-run"];
    expect_output(&["status"], "\nhealthy").await?;

    // A regular file in place of the directory prevents the repair.
    for node in [2, 3] {
        fs::remove_dir_all(media(node))?;
        fs::write(media(node), "")?;
    }
    expect_output(
        &["status"],
        "files_missing: node-3 has yet to copy user files: 1",
    )
    .await?;
    expect_output(&dry_run, "no other responding node has: 1").await?;
    for (path, status) in [("/readyz", 200), ("/caughtup", 503)] {
        ensure!(
            cluster.local.node(2).get(path).await?.status == status,
            "{path}"
        );
    }
    let drain = async {
        cli.run(&["node", "drain", "node-1"])
            .await?
            .expect(cli_runner::OK)?;
        ensure!(
            count_copies(&cluster, &[2, 3])? == 2,
            "the drain did not wait for the file"
        );
        Ok(())
    };
    let allow_repair = async {
        expect_output(&["node", "list"], "drained").await?;
        anyhow::Ok([2, 3].map(media).iter().try_for_each(fs::remove_file)?)
    };
    tokio::try_join!(drain, allow_repair)?;
    expect_output(&dry_run, "shard 0: loses nothing").await?;

    let saved = |node| cluster.directory().join(format!("media-{node}"));
    (1..=3).try_for_each(|node| fs::rename(media(node), saved(node)))?;
    expect_output(&["status"], "files_lost: 1 user file lost").await?;
    fs::rename(saved(1), media(1))?;
    expect_output(&["status", "--json"], r#"{"lost":0,"missing_copies":0}"#).await?;
    ensure!(count_copies(&cluster, &[1, 2, 3])? == 3);
    cluster.finish().await
}
