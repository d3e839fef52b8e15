//! A sink for the SMS messages and push notifications of a local cluster.
//!
//! It implements the webhook for `sms.url` and `push.webhook_url` described in
//! `docs/OPERATIONS.md`. It listens on loopback and accepts only requests signed with its secret.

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

/// Maximum number of SMS messages queued for [`SmsSink::next`], and of push notifications queued
/// for [`SmsSink::next_push`]. At the limit, nodes get a 503 and retry later.
const QUEUED_EVENTS_MAX: usize = 1024;
/// Maximum request size.
const REQUEST_BYTES_MAX: u64 = 64 << 10;
/// Timeout for one request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// An SMS sent by a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SmsMessage {
    /// The recipient's phone number.
    pub to: String,
    /// The message body.
    pub text: String,
    /// Idempotency key, identical for every attempt to send this SMS.
    pub id: String,
}

impl SmsMessage {
    /// Returns the PIN, which is the first word of the body.
    pub fn pin(&self) -> &str {
        self.text.split(' ').next().unwrap_or_default()
    }
}

/// A push notification sent by a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PushNotification {
    /// The device's user.
    pub user: String,
    /// The device number.
    pub device: u32,
    /// The push token that the device registered.
    pub token: String,
    /// Whether the message is urgent, such as a call.
    pub urgent: bool,
}

/// An SMS or push notification received from a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SinkEvent {
    /// An SMS.
    Sms(SmsMessage),
    /// A push notification.
    Push(PushNotification),
}

/// Receives the SMS messages and push notifications of a cluster. Pass it to
/// [`Config::sms_sink`](crate::Config::sms_sink). Dropping it closes its port.
#[derive(Debug)]
pub struct SmsSink {
    url: String,
    secret_file: PathBuf,
    sms_receiver: mpsc::Receiver<SmsMessage>,
    push_receiver: mpsc::Receiver<PushNotification>,
    rejections: Arc<Mutex<Rejections>>,
    _server: JoinSet<()>,
}

impl SmsSink {
    /// Listens on a free port of 127.0.0.1, and writes a new secret to a file in `directory`.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written or no port is free.
    pub async fn start(directory: &Path) -> Result<Self, Error> {
        let secret_file =
            std::path::absolute(directory.join("sms.secret")).map_err(Error::file(directory))?;
        let secret = write_secret(&secret_file).map_err(Error::file(&secret_file))?;
        let start_error = |error| Error::Invalid(format!("failed to start the SMS sink: {error}"));
        let listener = TcpListener::bind("127.0.0.1:0")
            .await
            .map_err(start_error)?;
        let url = format!("http://{}/", listener.local_addr().map_err(start_error)?);
        let (sms_sender, sms_receiver) = mpsc::channel(QUEUED_EVENTS_MAX);
        let (push_sender, push_receiver) = mpsc::channel(QUEUED_EVENTS_MAX);
        let rejections = Arc::default();
        let handler = WebhookHandler {
            key: hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()),
            rejections: Arc::clone(&rejections),
            sms_sender,
            push_sender,
        };
        let mut server = JoinSet::new();
        server.spawn(serve(listener, Arc::new(handler)));
        Ok(Self {
            url,
            secret_file,
            sms_receiver,
            push_receiver,
            rejections,
            _server: server,
        })
    }

    /// Returns the value for `sms.url` and `push.webhook_url`.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the value for `sms.secret_file` and `push.webhook_secret_file`.
    pub fn secret_file(&self) -> &Path {
        &self.secret_file
    }

    /// Waits for the next SMS. Cancel-safe.
    pub async fn next(&mut self) -> SmsMessage {
        let next = self.sms_receiver.recv().await;
        next.expect("the server runs as long as the sink exists")
    }

    /// Waits for the next push notification. Cancel-safe.
    pub async fn next_push(&mut self) -> PushNotification {
        let next = self.push_receiver.recv().await;
        next.expect("the server runs as long as the sink exists")
    }

    /// Waits for the next SMS or push notification. Cancel-safe.
    pub async fn next_event(&mut self) -> SinkEvent {
        let next = tokio::select! {
            sms = self.sms_receiver.recv() => sms.map(SinkEvent::Sms),
            push = self.push_receiver.recv() => push.map(SinkEvent::Push),
        };
        next.expect("the server runs as long as the sink exists")
    }

    /// Rejects the next request with this HTTP status. Repeated calls apply to successive requests.
    pub fn reject_next(&self, status: u16) {
        lock(&self.rejections).next.push_back(status);
    }

    /// Rejects every request with this HTTP status, until called with `None`.
    pub fn reject_all(&self, status: Option<u16>) {
        lock(&self.rejections).all = status;
    }

    /// Returns the number of requests rejected so far.
    pub fn rejected_count(&self) -> usize {
        lock(&self.rejections).count
    }
}

/// Injected HTTP error statuses.
#[derive(Debug, Default)]
struct Rejections {
    next: VecDeque<u16>,
    all: Option<u16>,
    count: usize,
}

/// State shared by all connections.
struct WebhookHandler {
    key: hmac::Key,
    rejections: Arc<Mutex<Rejections>>,
    sms_sender: mpsc::Sender<SmsMessage>,
    push_sender: mpsc::Sender<PushNotification>,
}

impl WebhookHandler {
    /// Handles an SMS or push notification request, and returns the HTTP status.
    fn handle(&self, request: &Request) -> u16 {
        if !self.has_valid_signature(request) {
            return 401;
        }
        let (sms, push) = (parse_sms(&request.body), parse_push(&request.body));
        if sms.is_none() && push.is_none() {
            return 400;
        }
        let mut rejections = lock(&self.rejections);
        if let Some(status) = rejections.next.pop_front().or(rejections.all) {
            rejections.count += 1;
            return status;
        }
        drop(rejections);
        let is_queued = sms.is_none_or(|sms| self.sms_sender.try_send(sms).is_ok())
            && push.is_none_or(|push| self.push_sender.try_send(push).is_ok());
        if is_queued { 200 } else { 503 }
    }

    fn has_valid_signature(&self, request: &Request) -> bool {
        let header = |name| request.headers.get(name).map_or("", String::as_str);
        let mut signed_payload = format!("{}.", header("roost-timestamp")).into_bytes();
        signed_payload.extend(&request.body);
        let signature = header("roost-signature").strip_prefix("sha256=");
        let tag = signature.and_then(|digits| hex::decode(digits).ok());
        tag.is_some_and(|tag| hmac::verify(&self.key, &signed_payload, &tag).is_ok())
    }
}

struct Request {
    /// Header values, keyed by lowercase name.
    headers: BTreeMap<String, String>,
    body: Vec<u8>,
}

async fn serve(listener: TcpListener, handler: Arc<WebhookHandler>) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accept_result = listener.accept() => {
                if let Ok((stream, _)) = accept_result {
                    let handler = Arc::clone(&handler);
                    connections.spawn(async move {
                        // Ignore errors, because the node retries failed requests.
                        drop(timeout(REQUEST_TIMEOUT, serve_connection(stream, &handler)).await);
                    });
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

async fn serve_connection(stream: TcpStream, handler: &WebhookHandler) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = read_request(&mut stream).await?;
    let status = handler.handle(&request);
    let response = format!("HTTP/1.1 {status} -\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Reads a request with a `Content-Length` (RFC 9112).
async fn read_request(stream: &mut BufReader<TcpStream>) -> io::Result<Request> {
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

fn parse_sms(body: &[u8]) -> Option<SmsMessage> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    let field = |name: &str| Some(body[name].as_str()?.to_owned());
    Some(SmsMessage {
        to: field("to")?,
        text: field("text")?,
        id: field("id")?,
    })
}

fn parse_push(body: &[u8]) -> Option<PushNotification> {
    let body: serde_json::Value = serde_json::from_slice(body).ok()?;
    Some(PushNotification {
        user: body["user"].as_str()?.to_owned(),
        device: body["device"].as_u64()?.try_into().ok()?,
        token: body["token"].as_str()?.to_owned(),
        urgent: body["urgent"].as_bool()?,
    })
}

/// Generates a secret and writes it to a file with mode 0600.
fn write_secret(path: &Path) -> io::Result<String> {
    let random = ring::rand::generate::<[u8; 32]>(&SystemRandom::new());
    let random = random.map_err(|_| io::Error::other("failed to generate random bytes"))?;
    let secret = hex::encode(random.expose());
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

    /// A signature is accepted only with the body that it was computed for.
    #[tokio::test]
    async fn rejects_invalid_signature() -> Result<(), Box<dyn std::error::Error>> {
        let directory = tempfile::tempdir()?;
        let sink = SmsSink::start(directory.path()).await?;
        let secret = std::fs::read_to_string(sink.secret_file())?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let tag = hmac::sign(&key, br#"1.{"to":"a","text":"b","id":"c"}"#);
        let tag = hex::encode(tag);
        for (body, status) in [
            (r#"{"to":"a","text":"b","id":"c"}"#, "200"),
            (r#"{"to":"a","text":"x","id":"c"}"#, "401"),
        ] {
            let address = sink.url().trim_start_matches("http://");
            let mut stream = TcpStream::connect(address.trim_end_matches('/')).await?;
            let request = format!(
                "POST / HTTP/1.1\r\nContent-Length: {}\r\nRoost-Timestamp: 1\r\nRoost-Signature: \
                 sha256={tag}\r\n\r\n{body}",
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
