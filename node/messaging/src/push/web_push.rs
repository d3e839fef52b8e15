//! Web Push (RFC 8030). The server authenticates with a signed token (VAPID, RFC 8292). The
//! messages have no payload, so they do not need to be encrypted.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use reqwest::{StatusCode, Url, header};
use roost_base::config::{Push, is_loopback};
use roost_proto::storage::PushKind;
use serde_json::json;

use super::circuit_breaker::CircuitBreaker;
use super::jwt::SigningKey;
use super::{Error, Notification, send_request};
use crate::jobs::http_client::{Client, SetupError, client};

/// Lifetime of a signed token. At most 24 hours (RFC 8292, section 2).
const TOKEN_TTL_SECONDS: u64 = 12 * 60 * 60;

pub(super) struct WebPush {
    http: Client,
    key: SigningKey,
    contact: String,
    hosts: Vec<String>,
    /// One for each of `hosts`. The browsers' vendors fail independently, but share a worker.
    breakers: Vec<CircuitBreaker>,
}

impl WebPush {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, SetupError> {
        if settings.web_key_file.as_os_str().is_empty() {
            return Ok(None);
        }
        let setting = "push.web_key_file";
        Ok(Some(Self {
            http: client("https:").map_err(|source| SetupError::Tls { setting, source })?,
            key: SigningKey::read_ec(setting, &settings.web_key_file)?,
            contact: settings.web_contact.clone(),
            hosts: settings.web_hosts.clone(),
            breakers: Vec::from_iter(settings.web_hosts.iter().map(|_| CircuitBreaker::new())),
        }))
    }

    pub(super) async fn deliver(&self, notification: &Notification<'_>) -> Result<(), Error> {
        // The client chose this URL. Only allowlisted hosts are accepted, because any other host
        // could be inside the cluster's own network.
        let endpoint = allowed_endpoint(&self.hosts, &notification.target.token);
        let (endpoint, vendor) = endpoint.ok_or(Error::NotConfigured)?;
        let urgency = match notification.kind {
            PushKind::Call => "high",
            PushKind::Alert => "normal",
            // Browsers require a visible notification for every push.
            PushKind::Silent => return Ok(()),
        };
        let request = self.http.post(endpoint.clone());
        let request = request
            .header(
                header::AUTHORIZATION,
                self.authorization(&endpoint, notification.now_ms),
            )
            .header(header::CONTENT_LENGTH, 0)
            .header("TTL", notification.ttl.as_secs())
            .header("Urgency", urgency)
            // A newer notification replaces one that has not been delivered yet.
            .header("Topic", "messages");
        match self.breakers[vendor]
            .run(send_request(&self.http, request))
            .await
        {
            Err(Error::Rejected { status }) if status == StatusCode::NOT_FOUND => {
                Err(Error::InvalidToken)
            }
            result => result.map(drop),
        }
    }

    pub(super) fn public_key(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.key.public_key())
    }

    fn authorization(&self, endpoint: &Url, now_ms: u64) -> String {
        let claims = json!({
            "aud": endpoint.origin().ascii_serialization(),
            "exp": now_ms / 1000 + TOKEN_TTL_SECONDS,
            "sub": self.contact,
        });
        let key = self.public_key();
        format!("vapid t={}, k={key}", self.key.sign("", &claims))
    }
}

/// Returns a subscription's endpoint URL if its host is one of `hosts`, and the index of that host.
/// `*.push.example` matches every host with that suffix.
pub(super) fn allowed_endpoint(hosts: &[String], token: &str) -> Option<(Url, usize)> {
    let url = Url::parse(token).ok()?;
    let host = url.host_str()?;
    let index = hosts
        .iter()
        .position(|allowed| match allowed.strip_prefix('*') {
            Some(suffix) => host.ends_with(suffix),
            None => host == allowed,
        })?;
    let is_encrypted = url.scheme() == "https" || is_loopback(&url);
    is_encrypted.then_some((url, index))
}
