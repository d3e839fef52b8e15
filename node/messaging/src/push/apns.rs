//! Apple Push Notification service, over HTTP/2 with token-based authentication.
//!
//! The text of an alert is the app's localized string for the key `ROOST_MESSAGE` or `ROOST_CALL`.
//! The app's notification service extension may replace it with the message that it fetches. Alerts
//! have no collapse id, because each would then replace the previous one on the screen.

use parking_lot::Mutex;
use reqwest::{ClientBuilder, StatusCode, header};
use roost_base::config::Push;
use roost_proto::storage::PushKind;
use serde_json::{Value, json};

use super::jwt::SigningKey;
use super::{Error, Notification};
use crate::jobs::http_client::{Client, SetupError, client_with};

/// Interval at which the provider token is refreshed. Apple rejects tokens that are older than one
/// hour or are refreshed more often than every 20 minutes.
const TOKEN_REFRESH_MS: u64 = 40 * 60 * 1000;

pub(super) struct Apns {
    http: Client,
    url: String,
    key: SigningKey,
    key_id: String,
    team: String,
    topic: String,
    /// The signed token and its issue time.
    token: Mutex<Option<(String, u64)>>,
}

impl Apns {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, SetupError> {
        if settings.apns_key_file.as_os_str().is_empty() {
            return Ok(None);
        }
        let url = settings.apns_url.trim_end_matches('/').to_owned();
        let client = client_with(&url, ClientBuilder::http2_prior_knowledge);
        Ok(Some(Self {
            http: client.map_err(|source| SetupError::Tls {
                setting: "push.apns_url",
                source,
            })?,
            url,
            key: SigningKey::read_ec("push.apns_key_file", &settings.apns_key_file)?,
            key_id: settings.apns_key_id.clone(),
            team: settings.apns_team.clone(),
            topic: settings.apns_topic.clone(),
            token: Mutex::default(),
        }))
    }

    pub(super) async fn deliver(&self, notification: &Notification<'_>) -> Result<(), Error> {
        let expires_at = (notification.now_ms / 1000).saturating_add(notification.ttl.as_secs());
        let alert = |text, level| {
            let aps = json!({
                "alert": { "loc-key": text },
                "interruption-level": level,
                "mutable-content": 1,
                "sound": "default",
            });
            (aps, "alert", 10)
        };
        let (aps, push_type, priority) = match notification.kind {
            PushKind::Alert => alert("ROOST_MESSAGE", "active"),
            PushKind::Call => alert("ROOST_CALL", "time-sensitive"),
            PushKind::Silent => (json!({ "content-available": 1 }), "background", 5),
        };
        let request = self.http.post(format!(
            "{}/3/device/{}",
            self.url, notification.target.token
        ));
        let request = request
            .header(
                header::AUTHORIZATION,
                format!("bearer {}", self.provider_token(notification.now_ms)),
            )
            .header("apns-topic", &self.topic)
            .header("apns-push-type", push_type)
            .header("apns-priority", priority)
            .header("apns-expiration", expires_at)
            .body(json!({ "aps": aps }).to_string());
        let response = self.http.send(request).await;
        let response = response.map_err(Error::NoResponse)?;
        match response.status() {
            status if status.is_success() => Ok(()),
            StatusCode::GONE => Err(Error::InvalidToken),
            status => {
                let reason = response.text().await.unwrap_or_default();
                let reason: Value = serde_json::from_str(&reason).unwrap_or_default();
                match reason["reason"].as_str() {
                    Some("BadDeviceToken" | "DeviceTokenNotForTopic") => Err(Error::InvalidToken),
                    _ => Err(Error::Rejected { status }),
                }
            }
        }
    }

    fn provider_token(&self, now_ms: u64) -> String {
        let mut cached = self.token.lock();
        match &*cached {
            Some((token, issued_ms)) if now_ms.abs_diff(*issued_ms) < TOKEN_REFRESH_MS => {
                token.clone()
            }
            _ => {
                let claims = json!({ "iss": self.team, "iat": now_ms / 1000 });
                let token = self.key.sign(&self.key_id, &claims);
                *cached = Some((token.clone(), now_ms));
                token
            }
        }
    }
}
