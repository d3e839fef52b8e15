//! Firebase Cloud Messaging, HTTP v1 API. The node authenticates by exchanging a signed JWT for an
//! access token (RFC 7523, section 2.1).

use reqwest::{StatusCode, header};
use roost_base::config::Push;
use roost_proto::storage::PushKind;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::jwt::SigningKey;
use super::{Error, Notification, send_request};
use crate::jobs::http_client::{Client, SetupError, client, read_secret};

const SCOPE: &str = "https://www.googleapis.com/auth/firebase.messaging";
/// Lifetime of the signed JWT. At most one hour.
const TOKEN_TTL_SECONDS: u64 = 60 * 60;
/// An access token is refreshed this long before it expires.
const REFRESH_MARGIN_MS: u64 = 5 * 60 * 1000;

pub(super) struct Fcm {
    http: Client,
    url: String,
    email: String,
    token_url: String,
    key: SigningKey,
    /// The access token and its refresh time. Locked during a refresh, so that only one refresh
    /// runs at a time.
    access_token: Mutex<Option<(String, u64)>>,
}

impl Fcm {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, SetupError> {
        let setting = "push.fcm_account_file";
        let path = &settings.fcm_account_file;
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let account = read_secret(setting, path)?;
        let account: Value = serde_json::from_str(&account).unwrap_or_default();
        let field = |name: &str| account[name].as_str().map(str::to_owned);
        let fcm = || {
            let base = settings.fcm_url.trim_end_matches('/');
            Some(Self {
                http: client(base).ok()?,
                url: format!("{base}/v1/projects/{}/messages:send", field("project_id")?),
                email: field("client_email")?,
                token_url: field("token_uri")?,
                key: SigningKey::from_rsa_pem(&field("private_key")?)?,
                access_token: Mutex::default(),
            })
        };
        let fcm = fcm().ok_or_else(|| SetupError::Content {
            setting,
            path: path.clone(),
            reason: "is not a service account key (JSON) from the Google Cloud console",
        });
        fcm.map(Some)
    }

    pub(super) async fn deliver(&self, notification: &Notification<'_>) -> Result<(), Error> {
        let token = self.access_token(notification.now_ms).await?;
        // Android delays normal-priority messages while the phone is asleep, and downgrades an app
        // whose high-priority messages show nothing.
        let (reason, priority) = match notification.kind {
            PushKind::Alert => ("message", "HIGH"),
            PushKind::Call => ("call", "HIGH"),
            PushKind::Silent => ("data", "NORMAL"),
        };
        let body = json!({"message": {
            "token": notification.target.token,
            "data": { "wake": reason },
            "android": {
                "priority": priority,
                "ttl": format!("{}s", notification.ttl.as_secs()),
                "collapse_key": reason,
            },
        }});
        let request = self.http.post(&self.url).bearer_auth(token);
        let request = request.header(header::CONTENT_TYPE, "application/json");
        let response = self.http.send(request.body(body.to_string())).await;
        let response = response.map_err(Error::NoResponse)?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => {
                if status == StatusCode::UNAUTHORIZED {
                    *self.access_token.lock().await = None;
                }
                // The status alone is ambiguous, because a wrong project also yields "not found".
                let reason = response.text().await.unwrap_or_default();
                // A bad request also implies an invalid token, because the token is the only part
                // of the request that comes from a client.
                if reason.contains("UNREGISTERED") || status == StatusCode::BAD_REQUEST {
                    Err(Error::InvalidToken)
                } else {
                    Err(Error::Rejected { status })
                }
            }
        }
    }

    /// Returns the access token, refreshing it if necessary.
    async fn access_token(&self, now_ms: u64) -> Result<String, Error> {
        let mut cached = self.access_token.lock().await;
        if let Some((token, refresh_at_ms)) = &*cached
            && now_ms < *refresh_at_ms
        {
            return Ok(token.clone());
        }
        let now = now_ms / 1000;
        let claims = json!({
            "iss": self.email,
            "scope": SCOPE,
            "aud": self.token_url,
            "iat": now,
            "exp": now + TOKEN_TTL_SECONDS,
        });
        let form = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
            ("assertion", &self.key.sign("", &claims)),
        ];
        let response = send_request(&self.http, self.http.post(&self.token_url).form(&form)).await;
        let response = response.map_err(|error| match error {
            Error::NoResponse(_) => error,
            Error::Rejected { status }
                if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS =>
            {
                Error::Authentication("the token endpoint is temporarily unavailable")
            }
            _ => Error::Authentication("the service account key was rejected"),
        })?;
        let text = response.text().await;
        let text = text.map_err(Error::NoResponse)?;
        let text: Value = serde_json::from_str(&text).unwrap_or_default();
        let token = text["access_token"].as_str();
        let token = token.ok_or(Error::Authentication(
            "the response does not contain an access token",
        ))?;
        let valid_ms = text["expires_in"].as_u64().unwrap_or_default() * 1000;
        let refresh_at_ms = now_ms.saturating_add(valid_ms.saturating_sub(REFRESH_MARGIN_MS));
        *cached = Some((token.to_owned(), refresh_at_ms));
        Ok(token.to_owned())
    }
}
