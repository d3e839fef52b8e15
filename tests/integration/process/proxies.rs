//! Tests for a node behind real nginx and HAProxy processes, using the configurations in `deploy/`.
//!
//! Clients connect from different loopback addresses. A second PIN request for the same number is
//! rejected only if it comes from the same address, so the result shows which client address the
//! node sees.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use prost::Message as _;
use roost_client::{Accounts, Credentials, Options, Trust};
use roost_proto::accounts::RequestPinRequest;
use roost_test_harness::fake_sms_inbox::SmsInbox;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Certificate, Setup, TestCluster, poll_until, with_timeout};
use roost_test_harness::xmpp_client::{Account, HEADER, XmppClient};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, copy_bidirectional};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::process::{Child, Command};
use tokio_rustls::TlsConnector;

use crate::doc_examples::project_root;
use crate::media::SAMPLE_MEDIA_DIR;
use crate::{ANN, BOB, STEP_TIMEOUT};

const PUBLIC_URL: &str = "https://example.com/chat";

/// Source addresses of three PIN requests, and whether each is granted.
const PIN_REQUESTS: [([u8; 4], bool); 3] = [
    ([127, 0, 0, 2], true),
    ([127, 0, 0, 2], false),
    ([127, 0, 0, 3], true),
];

/// `deploy/nginx.conf` proxies every protocol that it lists, and preserves client addresses.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn nginx_terminates_tls_and_reports_client_addresses() -> Result<()> {
    let deployment = Deployment::start("nginx.conf", Setup::nodes(1)).await?;
    let directory = deployment.cluster.directory().display();
    // Without these paths, nginx creates its temporary directories in a location that only root can
    // write to.
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
    let temp_paths = temp_paths.map(|kind| format!("{kind}_temp_path {directory}/{kind};"));
    let config = deployment.write_config(&[
        ("/etc/roost/tls", &directory.to_string()),
        ("/run", &directory.to_string()),
        ("/var/log/nginx/error.log", "stderr"),
        ("\nhttp {", &format!("\nhttp {{ {}", temp_paths.concat())),
    ])?;
    let mut nginx = Command::new("/usr/sbin/nginx");
    nginx.args([
        "-e",
        "stderr",
        "-g",
        "daemon off; master_process off;",
        "-c",
    ]);
    let _nginx = deployment.spawn(nginx.arg(config)).await?;
    deployment.check_all_protocols().await?;
    deployment.cluster.finish().await
}

/// `deploy/haproxy.cfg` proxies every protocol, and preserves client addresses. The canary still
/// reaches its node, although the client port requires a PROXY protocol header from loopback.
#[tokio::test]
#[ignore = "run with `cargo xtask test smoke process`"]
async fn haproxy_forwards_tcp_and_reports_client_addresses() -> Result<()> {
    let deployment = Deployment::start("haproxy.cfg", Setup::nodes(1).tls()).await?;
    let health_port = format!(
        "port {}",
        deployment.cluster.local.node(1).http_address().port()
    );
    // Remove the `user` and `group` directives, because switching users requires root.
    let config = deployment.write_config(&[
        ("port 7600", &health_port),
        ("user haproxy", ""),
        ("group haproxy", ""),
    ])?;
    let mut haproxy = Command::new("/usr/sbin/haproxy");
    let _haproxy = deployment
        .spawn(haproxy.args(["-db", "-n", "100", "-f"]).arg(config))
        .await?;
    deployment.check_all_protocols().await?;

    let stream = TcpStream::connect(deployment.xmpp).await?;
    let features = exchange(stream, format!("{HEADER}</stream:stream>").as_bytes()).await?;
    ensure!(features.contains("<starttls"), "{features}");
    poll_until(STEP_TIMEOUT, "a canary message", async || {
        let canary_count = deployment
            .cluster
            .metric(1, "roost_canary_delay_seconds_count");
        Ok(canary_count.await?.filter(|count| *count > 0.0))
    })
    .await?;
    deployment.cluster.finish().await
}

/// A node, and the addresses of the proxy in front of it.
struct Deployment {
    cluster: TestCluster,
    /// The unmodified proxy configuration from `deploy/`.
    bundled_config: String,
    certificate: PathBuf,
    web: SocketAddr,
    xmpp: SocketAddr,
    xmpps: SocketAddr,
    _sms_inbox: SmsInbox,
}

impl Deployment {
    /// Starts a node with the `proxy` settings from the comment in `deploy/{file}`.
    async fn start(file: &str, setup: Setup) -> Result<Self> {
        let bundled_config = fs::read_to_string(project_root().join("deploy").join(file))?;
        let mut settings = format!("canary_interval_ms = 500\nweb.url = {PUBLIC_URL:?}\n");
        for setting in bundled_config
            .lines()
            .filter_map(|line| line.strip_prefix("#   proxy."))
        {
            settings += &format!("proxy.{}\n", setting.replace("10.0.0.10", "127.0.0.1"));
        }
        let mut sms_inbox = SmsInbox::start().await?;
        let has_certificate = setup.tls;
        let setup = setup.shards(1).toml(settings);
        let mut cluster = TestCluster::prepare(setup, |config| sms_inbox.configure(config))?;
        if !has_certificate {
            Certificate::generate(cluster.directory(), 90)?;
        }
        cluster.local.start_all()?;
        cluster.local.wait_ready().await?;
        let base_port = roost_dev_cluster::free_base_port(3)?;
        let [web, xmpp, xmpps] =
            [1, 2, 3].map(|offset| (Ipv4Addr::LOCALHOST, base_port + offset).into());
        Ok(Self {
            certificate: cluster.directory().join("tls.crt"),
            cluster,
            bundled_config,
            web,
            xmpp,
            xmpps,
            _sms_inbox: sms_inbox,
        })
    }

    /// Writes the bundled configuration with this test's addresses and the additional
    /// `replacements`.
    fn write_config(&self, replacements: &[(&str, &str)]) -> Result<PathBuf> {
        let node = self.cluster.local.node(1);
        let node_web = node
            .web_url()
            .rsplit('/')
            .next()
            .context("invalid URL")?
            .parse()?;
        let mut text = self.bundled_config.clone();
        for (public_port, proxy, node_port, node) in [
            (443, self.web, 7700, node_web),
            (443, self.web, 7400, node.client_address()),
            (5222, self.xmpp, 5222, node.xmpp_address()),
            (5223, self.xmpps, 5223, node.xmpps_address()),
        ] {
            for node_number in 1..=3 {
                text = text.replace(
                    &format!("10.0.0.{node_number}:{node_port}"),
                    &node.to_string(),
                );
            }
            // Give the IPv6 listener an IPv4 address too, because this host may not support IPv6.
            text = text
                .replace(
                    &format!("[::]:{public_port}"),
                    &format!("127.0.0.4:{}", proxy.port()),
                )
                .replace(&format!("listen {public_port}"), &format!("listen {proxy}"))
                .replace(&format!("bind :{public_port}"), &format!("bind {proxy}"));
        }
        for (original, replacement) in replacements {
            ensure!(
                text.contains(original),
                "the configuration does not contain {original}"
            );
            text = text.replace(original, replacement);
        }
        let file = self.cluster.directory().join("proxy.conf");
        fs::write(&file, text)?;
        Ok(file)
    }

    /// Starts the proxy and waits until it listens.
    async fn spawn(&self, command: &mut Command) -> Result<Child> {
        let proxy = command.kill_on_drop(true).spawn();
        let mut proxy =
            proxy.context("this test requires nginx and HAProxy; see CONTRIBUTING.md")?;
        poll_until(
            STEP_TIMEOUT,
            "the proxy to accept connections",
            async || {
                ensure!(proxy.try_wait()?.is_none(), "the proxy has exited");
                let web = self.web;
                let xmpps = self.xmpps;
                let connect = TcpStream::connect;
                Ok(tokio::try_join!(connect(web), connect(xmpps)).ok())
            },
        )
        .await?;
        Ok(proxy)
    }

    async fn check_all_protocols(&self) -> Result<()> {
        let ann = self.cluster.add_device(ANN, "phone").await?;
        let bob = self.cluster.add_device(BOB, "phone").await?;
        self.check_grpc_sessions(&ann, &bob).await?;
        let photo = std::path::Path::new(SAMPLE_MEDIA_DIR).join("coffee.jpg");
        let account = self.accounts_client(self.web)?.login(&ann)?;
        account.upload(&photo, BOB, |_, _| ()).await?;
        self.check_public_urls(&ann).await?;
        self.check_client_addresses().await?;
        let account = Account::add(&self.accounts_client(self.web)?, &ann).await?;
        let mut xmpp = XmppClient::log_in_tls(self.xmpps, &self.certificate, &account).await?;
        xmpp.bind().await
    }

    async fn check_grpc_sessions(&self, from: &Credentials, to: &Credentials) -> Result<()> {
        let options = |device: &Credentials| Options {
            trust: Trust::File(self.certificate.clone()),
            ..Options::new(vec![format!("https://{}", self.web)], device.clone())
        };
        let history = &self.cluster.history;
        let sender = RecordingClient::connect(history, options(from))?;
        let pending = sender.send(BOB, "m-1", "through the proxy", None).await?;
        let response = sender.wait_for_response(pending, STEP_TIMEOUT).await?;
        ensure!(response.is_accepted(), "{response:?}");
        let receiver = RecordingClient::listen(history, options(to), None)?;
        receiver.receive(1, STEP_TIMEOUT).await?;
        record_drained(history, to);
        Ok(())
    }

    async fn check_public_urls(&self, device: &Credentials) -> Result<()> {
        let key = STANDARD.encode(&device.key);
        let login = STANDARD.encode(format!("{}/{}:{key}", device.user, device.device));
        let upload = format!("Authorization: Basic {login}\r\nUpload-Length: 1\r\n");
        let origin = "Origin: https://example.com\r\n";
        for (request, headers, expected) in [
            (
                "GET /.well-known/host-meta",
                "",
                "'wss://example.com/chat/xmpp-websocket'",
            ),
            ("GET /chat/chat.json", "", PUBLIC_URL),
            (
                "HEAD /chat/client.js",
                origin,
                "access-control-allow-origin: *\r",
            ),
            (
                "GET /chat/chat.json",
                "",
                "connect-src 'self' https://example.com wss://example.com\r",
            ),
            (
                "GET /chat/chat.json",
                origin,
                "access-control-allow-origin: https://example.com\r",
            ),
            (
                "GET /chat/api/v1/openapi.json",
                "",
                r#""url": "/chat/api/v1""#,
            ),
            (
                "POST /chat/media",
                upload.as_str(),
                "location: /chat/media/",
            ),
        ] {
            let response = self
                .https_request([127, 0, 0, 2], request, headers, &[])
                .await?;
            ensure!(
                response.contains(expected),
                "{request}: {expected} not found in {response}"
            );
        }
        Ok(())
    }

    /// Checks that the node sees each client's real address. Each HTTP request also has a different
    /// forged `X-Forwarded-For` header.
    async fn check_client_addresses(&self) -> Result<()> {
        for (request_number, (source, is_granted)) in (1..).zip(PIN_REQUESTS) {
            let accounts = self.accounts_client(relay(source, self.web).await?)?;
            let result = accounts.request_pin("+4915100000001").await;
            ensure!(
                result.is_ok() == is_granted,
                "gRPC request {request_number}: {:?}",
                result.err()
            );

            let message = RequestPinRequest {
                phone: "+4915100000002".to_owned(),
                secret: vec![request_number; 32].into(),
                ..RequestPinRequest::default()
            };
            let length = u32::try_from(message.encoded_len())?.to_be_bytes();
            let body = [&[0][..], &length[..], &message.encode_to_vec()[..]].concat();
            let request = "POST /chat/roost.accounts.v1.Accounts/RequestPin";
            let headers = format!(
                "Content-Type: application/grpc-web\r\nX-Forwarded-For: \
                 192.0.2.{request_number}\r\n"
            );
            let response = self.https_request(source, request, &headers, &body).await?;
            let status = if is_granted {
                "grpc-status:0"
            } else {
                "grpc-status:8"
            };
            ensure!(
                response.replace(' ', "").contains(status),
                "HTTP request {request_number}: {response}"
            );
        }
        Ok(())
    }

    fn accounts_client(&self, server: SocketAddr) -> Result<Accounts> {
        let accounts = Accounts::new(vec![format!("https://{server}")])?;
        Ok(accounts.trust(Trust::File(self.certificate.clone())))
    }

    /// Sends a request from the address `source`, and returns the response in lowercase.
    async fn https_request(
        &self,
        source: [u8; 4],
        request: &str,
        headers: &str,
        body: &[u8],
    ) -> Result<String> {
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from_pem_file(&self.certificate)?)?;
        let config = ClientConfig::builder_with_provider(roost_client::wire::crypto_provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("localhost")?;
        let stream = connect_from(source, self.web).await?;
        let stream = TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await?;
        let length = body.len();
        let head = format!(
            "{request} HTTP/1.0\r\nHost: localhost\r\nContent-Length: {length}\r\n{headers}\r\n"
        );
        Ok(exchange(stream, &[head.as_bytes(), body].concat())
            .await?
            .to_lowercase())
    }
}

/// Sends `request`, and returns everything that arrives until the connection closes.
async fn exchange(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    request: &[u8],
) -> Result<String> {
    stream.write_all(request).await?;
    stream.flush().await?;
    let mut response = Vec::new();
    // A TLS connection may end without `close_notify`.
    drop(
        with_timeout(
            STEP_TIMEOUT,
            "a response",
            stream.read_to_end(&mut response),
        )
        .await?,
    );
    Ok(String::from_utf8_lossy(&response).into_owned())
}

async fn connect_from(source: [u8; 4], to: SocketAddr) -> Result<TcpStream> {
    let socket = TcpSocket::new_v4()?;
    socket.bind((source, 0).into())?;
    Ok(socket.connect(to).await?)
}

/// Starts a relay that forwards one connection to `to` from the address `source`, and returns the
/// relay's address.
async fn relay(source: [u8; 4], to: SocketAddr) -> Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    tokio::spawn(async move {
        let (mut client, _) = listener.accept().await?;
        copy_bidirectional(&mut client, &mut connect_from(source, to).await?).await?;
        anyhow::Ok(())
    });
    Ok(address)
}
