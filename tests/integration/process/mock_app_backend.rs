//! Test doubles for the service account tests: an application backend, an HTTP API client, and a
//! webhook.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use roost_test_harness::test_cluster::{TestCluster, poll_until, with_timeout};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};

use crate::STEP_TIMEOUT;
use crate::doc_examples::project_root;

pub(crate) const BOT_FILE: &str = "docs/examples/bot.py";

/// An application backend that signs user tokens.
pub(crate) struct Backend(Ed25519KeyPair);

impl Backend {
    pub(crate) fn new(seed: u8) -> Self {
        Self(
            Ed25519KeyPair::from_seed_unchecked(&[seed; 32])
                .expect("the seed should be 32 bytes long"),
        )
    }

    /// Writes this backend's public key as the only key in the JWKS file.
    pub(crate) fn publish(&self, file: &Path) -> Result<()> {
        let x = URL_SAFE_NO_PAD.encode(self.0.public_key());
        let keys = json!({"keys": [{"kty": "OKP", "crv": "Ed25519", "x": x}]});
        Ok(std::fs::write(file, keys.to_string())?)
    }

    /// Returns a token that expires in `ttl_seconds`.
    pub(crate) fn token(&self, algorithm: &str, user: &str, ttl_seconds: i64) -> String {
        let jti = rand::random::<u32>().to_string();
        let exp = now_seconds() + ttl_seconds;
        let claims = json!({"sub": user, "aud": "roost", "exp": exp, "jti": jti, "name": "Ann"});
        self.sign(algorithm, claims)
    }

    /// Returns a token in the style of an identity provider, issued `age_seconds` ago and valid for
    /// an hour.
    pub(crate) fn provider_token(&self, user: &str, age_seconds: i64) -> String {
        let iat = now_seconds() - age_seconds;
        let claims = json!({"sub": user, "aud": "roost", "iat": iat, "exp": iat + 3_600});
        self.sign("EdDSA", claims)
    }

    fn sign(&self, algorithm: &str, claims: Value) -> String {
        let parts = [json!({"alg": algorithm}), claims];
        let signing_input = parts.map(|part| URL_SAFE_NO_PAD.encode(part.to_string()));
        let signing_input = signing_input.join(".");
        let signature = match algorithm {
            "none" => String::new(),
            _ => URL_SAFE_NO_PAD.encode(self.0.sign(signing_input.as_bytes())),
        };
        format!("{signing_input}.{signature}")
    }
}

fn now_seconds() -> i64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs().cast_signed()
}

/// An HTTP API client that authenticates with a service account token.
pub(crate) struct ApiClient<'a>(pub(crate) &'a TestCluster, pub(crate) String);

impl ApiClient<'_> {
    /// Sends a request such as `PUT users/42` to the given node, retrying on status 503. Fails
    /// unless the response has the given `status`.
    pub(crate) async fn call(
        &self,
        node_number: u16,
        call: &str,
        body: Value,
        status: u16,
    ) -> Result<Value> {
        let Self(cluster, token) = self;
        let url = cluster.local.node(node_number).web_url();
        let (actual, response) = api_request(&url, token, call, &body).await?;
        ensure!(
            actual == status,
            "{call}: expected {status}, got {actual}: {response}"
        );
        Ok(response)
    }
}

/// Like [`ApiClient::call`], for the node at `url`. Returns the status and the body, if any.
pub(crate) async fn api_request(
    url: &str,
    token: &str,
    call: &str,
    body: &Value,
) -> Result<(u16, Value)> {
    let address = url.trim_start_matches("http://").parse()?;
    let line = call.replace(' ', " /api/v1/");
    let body = (!body.is_null()).then(|| body.to_string());
    let body = body.unwrap_or_default();
    let request = format!(
        "{line} HTTP/1.0\r\nauthorization: Bearer {token}\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let (actual, response) =
        poll_until(STEP_TIMEOUT, &format!("a response to {call}"), async || {
            Ok(Some(exchange(address, &request).await?).filter(|(actual, _)| *actual != 503))
        })
        .await?;
    Ok((
        actual,
        if actual == 204 {
            Value::Null
        } else {
            serde_json::from_str(&response)?
        },
    ))
}

/// A webhook endpoint whose calls the test handles one at a time.
pub(crate) struct Webhook(TcpListener);

/// A webhook call. Dropping it without a response makes it fail.
pub(crate) struct WebhookCall {
    pub(crate) request: String,
    pub(crate) messages: Vec<Value>,
    stream: TcpStream,
}

impl Webhook {
    pub(crate) async fn bind() -> Result<Self> {
        Ok(Self(TcpListener::bind("127.0.0.1:0").await?))
    }

    /// Returns the webhook's URL with this scheme and host.
    pub(crate) fn url(&self, scheme_and_host: &str) -> Result<String> {
        Ok(format!(
            "{scheme_and_host}:{}/",
            self.0.local_addr()?.port()
        ))
    }

    pub(crate) async fn next(&self) -> Result<WebhookCall> {
        loop {
            let (stream, _) =
                with_timeout(STEP_TIMEOUT, "a webhook call", self.0.accept()).await??;
            // A killed node can leave a call incomplete.
            if let Ok(call) = WebhookCall::read(stream).await {
                return Ok(call);
            }
        }
    }

    pub(crate) fn has_pending_connection(self) -> Result<bool> {
        Ok(self.0.into_std()?.accept().is_ok())
    }
}

impl WebhookCall {
    async fn read(mut stream: TcpStream) -> Result<Self> {
        let mut reader = BufReader::new(&mut stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            ensure!(
                reader.read_line(&mut head).await? > 0,
                "incomplete webhook call"
            );
        }
        let mut lines = head.lines();
        let length = lines.find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.context("missing Content-Length header")?.parse()?];
        reader.read_exact(&mut body).await?;
        let mut call: Value = serde_json::from_slice(&body)?;
        Ok(Self {
            request: head + std::str::from_utf8(&body)?,
            messages: serde_json::from_value(call["messages"].take())?,
            stream,
        })
    }

    /// Sends the response. `status` may be followed by headers.
    pub(crate) async fn respond(mut self, status: &str, body: &str) {
        let length = body.len();
        let response = format!("HTTP/1.0 {status}\r\ncontent-length: {length}\r\n\r\n{body}");
        // If the node has disconnected in the meantime, it retries the call.
        drop(self.stream.write_all(response.as_bytes()).await);
    }
}

/// The example bot from the README, running as a process.
pub(crate) struct Bot {
    pub(crate) process: Child,
    address: SocketAddr,
}

impl Bot {
    pub(crate) async fn start(secret: &str) -> Result<Self> {
        let address = SocketAddr::from(([127, 0, 0, 1], roost_dev_cluster::free_base_port(1)? + 1));
        let process = Command::new("python3")
            .arg(project_root().join(BOT_FILE))
            .env("SECRET", secret)
            .env("PORT", address.port().to_string())
            .stderr(Stdio::null())
            .kill_on_drop(true)
            .spawn()
            .context("this test requires python3")?;
        let is_open = async || Ok(TcpStream::connect(address).await.ok());
        poll_until(STEP_TIMEOUT, "the bot to accept connections", is_open).await?;
        Ok(Self { process, address })
    }

    /// Sends a request to the bot, and returns the response body. Fails unless the status is 200.
    pub(crate) async fn request(&self, request: &str) -> Result<String> {
        let (status, body) = exchange(self.address, request).await?;
        ensure!(status == 200, "the bot responded with status {status}");
        Ok(body)
    }
}

/// Sends a request, reads until the connection closes, and returns the response's status and body.
async fn exchange(address: SocketAddr, request: &str) -> Result<(u16, String)> {
    let mut stream = TcpStream::connect(address).await?;
    let mut response = String::new();
    stream.write_all(request.as_bytes()).await?;
    with_timeout(
        STEP_TIMEOUT,
        "a response",
        stream.read_to_string(&mut response),
    )
    .await??;
    let (head, body) = response
        .split_once("\r\n\r\n")
        .context("incomplete HTTP response")?;
    let status = head
        .split(' ')
        .nth(1)
        .context("the HTTP response has no status code")?;
    Ok((status.parse()?, body.to_owned()))
}
