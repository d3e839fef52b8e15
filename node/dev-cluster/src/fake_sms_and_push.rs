//! A sink for the SMS messages and push notifications of a local cluster.
//!
//! It implements the webhook for `sms.url` and `push.webhook_url` described in
//! `docs/operate/configuration.md`. It listens on loopback and accepts only requests signed with
//! its secret.

use std::collections::VecDeque;
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use axum::body::Bytes;
use axum::http::{HeaderMap, StatusCode};
use ring::hmac;
use ring::rand::SystemRandom;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::Error;

/// Maximum number of SMS messages queued for [`SmsSink::next`], and of push notifications queued
/// for [`SmsSink::next_push`]. At the limit, nodes get a 503 and retry later.
const QUEUED_EVENTS_MAX: usize = 1024;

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
    _server: JoinSet<io::Result<()>>,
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
        let handler = Arc::new(handler);
        let router = axum::Router::new().fallback(async move |headers: HeaderMap, body: Bytes| {
            let status = StatusCode::from_u16(handler.handle(&headers, &body));
            let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
            // An open connection would outlive the sink.
            (status, [("connection", "close")])
        });
        let mut server = JoinSet::new();
        server.spawn(axum::serve(listener, router).into_future());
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
    fn handle(&self, headers: &HeaderMap, body: &[u8]) -> u16 {
        if !self.has_valid_signature(headers, body) {
            return 401;
        }
        let sms = parse_sms(body);
        let push = parse_push(body);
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

    fn has_valid_signature(&self, headers: &HeaderMap, body: &[u8]) -> bool {
        let header = |name: &str| headers.get(name)?.to_str().ok();
        let header = |name| header(name).unwrap_or_default();
        let mut signed_payload = format!("{}.", header("roost-timestamp")).into_bytes();
        signed_payload.extend(body);
        let signature = header("roost-signature").strip_prefix("sha256=");
        let tag = signature.and_then(|digits| hex::decode(digits).ok());
        tag.is_some_and(|tag| hmac::verify(&self.key, &signed_payload, &tag).is_ok())
    }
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
#[allow(
    clippy::disallowed_methods,
    reason = "connects to the server under test"
)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpStream;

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
