//! The phones of a cluster on this host: receives its text messages and wake-ups.
//!
//! This is a webhook for `sms.url` and `push.webhook_url`, as `docs/OPERATIONS.md` describes them. It listens on loopback, and
//! accepts only what is signed with its secret.

use std::collections::{BTreeMap, VecDeque};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use ring::hmac;
use ring::rand::SystemRandom;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::Error;

/// Text messages that wait for [`Texts::next`], and wake-ups that wait for [`Texts::next_wake`]. Beyond it, nodes are told to try
/// again later.
const WAITING_MAX: usize = 1024;
/// Maximum size of a request.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// How long one request may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// A text message that a node has sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Text {
    /// The phone number.
    pub to: String,
    /// The text itself.
    pub text: String,
    /// The same for each attempt to send this text message.
    pub id: String,
}

impl Text {
    /// The PIN in the text: its first word.
    pub fn pin(&self) -> &str {
        self.text.split(' ').next().unwrap_or_default()
    }
}

/// A device that a node has woken.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wake {
    /// The device's user.
    pub user: String,
    /// The device's number.
    pub device: u32,
    /// What the device has given as its token.
    pub token: String,
    /// Whether the message is urgent, such as a call.
    pub urgent: bool,
}

/// What phones get from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Received {
    /// A text message.
    Text(Text),
    /// A wake-up.
    Wake(Wake),
}

/// Receives the text messages and wake-ups of a cluster. Pass it to [`Config::texts`](crate::Config::texts). Dropping it closes its port.
#[derive(Debug)]
pub struct Texts {
    url: String,
    secret_file: PathBuf,
    received: mpsc::Receiver<Text>,
    woken: mpsc::Receiver<Wake>,
    rejections: Arc<Mutex<Rejections>>,
    _server: JoinSet<()>,
}

impl Texts {
    /// Listens on a free port of 127.0.0.1, and writes a new secret to a file in this directory.
    ///
    /// # Errors
    ///
    /// When the file cannot be written or no port is free.
    pub async fn start(directory: &Path) -> Result<Self, Error> {
        let secret_file =
            std::path::absolute(directory.join("texts.secret")).map_err(Error::file(directory))?;
        let secret = write_secret(&secret_file).map_err(Error::file(&secret_file))?;
        let failed = |error| Error::Invalid(format!("cannot receive text messages: {error}"));
        let listener = TcpListener::bind("127.0.0.1:0").await.map_err(failed)?;
        let url = format!("http://{}/", listener.local_addr().map_err(failed)?);
        let (sender, received) = mpsc::channel(WAITING_MAX);
        let (waker, woken) = mpsc::channel(WAITING_MAX);
        let rejections = Arc::default();
        let desk = Desk {
            key: hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
            rejections: Arc::clone(&rejections),
            sender,
            waker,
        };
        let mut server = JoinSet::new();
        server.spawn(serve(listener, Arc::new(desk)));
        Ok(Self {
            url,
            secret_file,
            received,
            woken,
            rejections,
            _server: server,
        })
    }

    /// The value of `sms.url` and of `push.webhook_url`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// The value of `sms.secret_file` and of `push.webhook_secret_file`.
    pub fn secret_file(&self) -> &Path {
        &self.secret_file
    }

    /// Waits for the next text message. The call may be dropped and repeated, as those below.
    pub async fn next(&mut self) -> Text {
        let next = self.received.recv().await;
        next.expect("the server runs as long as this value exists")
    }

    /// Waits for the next wake-up.
    pub async fn next_wake(&mut self) -> Wake {
        let next = self.woken.recv().await;
        next.expect("the server runs as long as this value exists")
    }

    /// Waits for the next text message or wake-up.
    pub async fn next_of_both(&mut self) -> Received {
        let next = tokio::select! {
            text = self.received.recv() => text.map(Received::Text),
            wake = self.woken.recv() => wake.map(Received::Wake),
        };
        next.expect("the server runs as long as this value exists")
    }

    /// Answers the next call that has no other answer yet with this HTTP status, instead of receiving it.
    pub fn reject_next(&self, status: u16) {
        lock(&self.rejections).next.push_back(status);
    }

    /// From now on every call gets this HTTP status, until `None` is given.
    pub fn reject_all(&self, status: Option<u16>) {
        lock(&self.rejections).all = status;
    }

    /// How many calls were rejected so far.
    pub fn rejected(&self) -> usize {
        lock(&self.rejections).count
    }
}

/// HTTP statuses for calls that are not received.
#[derive(Debug, Default)]
struct Rejections {
    next: VecDeque<u16>,
    all: Option<u16>,
    count: usize,
}

/// What each connection needs.
struct Desk {
    key: hmac::Key,
    rejections: Arc<Mutex<Rejections>>,
    sender: mpsc::Sender<Text>,
    waker: mpsc::Sender<Wake>,
}

impl Desk {
    /// Takes a text message or a wake-up. Returns the HTTP status.
    fn take(&self, request: &Request) -> u16 {
        if !self.is_signed(request) {
            return 401;
        }
        let (text, wake) = (text(&request.body), wake(&request.body));
        if text.is_none() && wake.is_none() {
            return 400;
        }
        let mut rejections = lock(&self.rejections);
        if let Some(status) = rejections.next.pop_front().or(rejections.all) {
            rejections.count += 1;
            return status;
        }
        drop(rejections);
        let is_taken = text.is_none_or(|text| self.sender.try_send(text).is_ok())
            && wake.is_none_or(|wake| self.waker.try_send(wake).is_ok());
        if is_taken { 200 } else { 503 }
    }

    fn is_signed(&self, request: &Request) -> bool {
        let header = |name| request.headers.get(name).map_or("", String::as_str);
        let mut signed = format!("{}.", header("roost-timestamp")).into_bytes();
        signed.extend(&request.body);
        let signature = header("roost-signature").strip_prefix("sha256=");
        let tag = signature.and_then(bytes);
        tag.is_some_and(|tag| hmac::verify(&self.key, &signed, &tag).is_ok())
    }
}

struct Request {
    /// By name, in lower case.
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

async fn serve(listener: TcpListener, desk: Arc<Desk>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted {
                    let desk = Arc::clone(&desk);
                    connections.spawn(async move {
                        // The node notices a failure, and tries again.
                        drop(timeout(REQUEST_TIMEOUT, answer(stream, &desk)).await);
                    });
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn answer(stream: TcpStream, desk: &Desk) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = read(&mut stream).await?;
    let status = desk.take(&request);
    let response = format!("HTTP/1.1 {status} -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Reads a request with a `Content-Length` (RFC 9112).
async fn read(stream: &mut BufReader<TcpStream>) -> io::Result<Request> {
    let mut stream = stream.take(REQUEST_BYTES_MAX);
    let mut headers = BTreeMap::new();
    let mut line = String::new();
    while stream.read_line(&mut line).await? > 2 {
        if let Some((name, value)) = line.split_once(':') {
            headers.insert(name.to_ascii_lowercase(), value.trim().to_owned());
        }
        line.clear();
    }
    let length = headers.get("content-length");
    let length = length.and_then(|length| length.parse().ok()).unwrap_or(0);
    let mut body = Vec::new();
    stream.take(length).read_to_end(&mut body).await?;
    Ok(Request { headers, body })
}

fn text(body: &[u8]) -> Option<Text> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    let field = |name: &str| Some(body[name].as_str()?.to_owned());
    Some(Text {
        to: field("to")?,
        text: field("text")?,
        id: field("id")?,
    })
}

fn wake(body: &[u8]) -> Option<Wake> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    Some(Wake {
        user: body["user"].as_str()?.to_owned(),
        device: body["device"].as_u64()?.try_into().ok()?,
        token: body["token"].as_str()?.to_owned(),
        urgent: body["urgent"].as_bool()?,
    })
}

/// The bytes that hexadecimal digits stand for.
fn bytes(digits: &str) -> Option<Vec<u8>> {
    let pairs = digits.as_bytes().chunks(2);
    let pairs = pairs.map(|pair| u8::from_str_radix(std::str::from_utf8(pair).ok()?, 16).ok());
    pairs.collect()
}

/// Draws a secret and writes it to a file that only its owner may read.
fn write_secret(path: &Path) -> io::Result<String> {
    let random = ring::rand::generate::<[u8; 32]>(&SystemRandom::new());
    let random = random.map_err(|_| io::Error::other("the system has no random numbers"))?;
    let digits = random.expose().map(|byte| format!("{byte:02x}"));
    let secret = digits.concat();
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(secret.as_bytes())?;
    Ok(secret)
}

fn lock<T>(mutex: &Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends this body with a signature for another one.
    #[tokio::test]
    async fn a_wrong_signature_is_rejected() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let texts = Texts::start(directory.path()).await?;
        let secret = std::fs::read_to_string(texts.secret_file())?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let tag = hmac::sign(&key, br#"1.{"to":"a","text":"b","id":"c"}"#);
        let tag: String = tag.as_ref().iter().map(|b| format!("{b:02x}")).collect();
        for (body, status) in [
            (r#"{"to":"a","text":"b","id":"c"}"#, "200"),
            (r#"{"to":"a","text":"x","id":"c"}"#, "401"),
        ] {
            let address = texts.url().trim_start_matches("http://");
            let mut stream = TcpStream::connect(address.trim_end_matches('/')).await?;
            let request = format!(
                "POST / HTTP/1.1\r\nContent-Length: {}\r\nRoost-Timestamp: 1\r\nRoost-Signature: sha256={tag}\r\n\r\n{body}",
                body.len()
            );
            stream.write_all(request.as_bytes()).await?;
            let mut response = String::new();
            stream.read_to_string(&mut response).await?;
            assert!(
                response.starts_with(&format!("HTTP/1.1 {status} ")),
                "{response}"
            );
        }
        Ok(())
    }
}
