//! Firebase Cloud Messaging, version 1 of its API. Google exchanges a signed token for an access token (RFC 7523, section 2.1).

use reqwest::{Client, StatusCode, header};
use roost_base::config::Push;
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::jwt::Key;
use super::{Call, Error, answer};
use crate::jobs::http_client::{Unusable, client, read_secret};

const SCOPE: &str = "https://www.googleapis.com/auth/firebase.messaging";
/// Validity of the signed token. At most an hour.
const TOKEN_SECONDS: u64 = 60 * 60;
/// An access token is renewed so long before it expires.
const EARLY_MS: u64 = 5 * 60 * 1000;

pub(super) struct Fcm {
    http: Client,
    url: String,
    email: String,
    token_url: String,
    key: Key,
    /// The access token, and until when it is used. Locked while it is renewed, so that it is renewed once.
    access: Mutex<Option<(String, u64)>>,
}

impl Fcm {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, Unusable> {
        let (setting, path) = ("push.fcm_account_file", &settings.fcm_account_file);
        if path.as_os_str().is_empty() {
            return Ok(None);
        }
        let account = read_secret(setting, path)?;
        let account: Value = serde_json::from_str(&account).unwrap_or_default();
        let field = |name: &str| account[name].as_str().map(str::to_owned);
        let made = || {
            let base = settings.fcm_url.trim_end_matches('/');
            Some(Self {
                http: client(base).ok()?,
                url: format!("{base}/v1/projects/{}/messages:send", field("project_id")?),
                email: field("client_email")?,
                token_url: field("token_uri")?,
                key: Key::rsa(&field("private_key")?)?,
                access: Mutex::default(),
            })
        };
        let made = made().ok_or_else(|| Unusable::Content {
            setting,
            path: path.clone(),
            why: "is no key of a service account, as the Google Cloud console creates it (JSON)",
        });
        made.map(Some)
    }

    pub(super) async fn call(&self, call: &Call<'_>) -> Result<(), Error> {
        let access = self.access(call.now_ms).await?;
        let body = json!({"message": {
            "token": call.target.token,
            "data": { "wake": if call.urgent { "call" } else { "message" } },
            "android": {
                // Android delays others while the phone sleeps.
                "priority": "HIGH",
                "ttl": format!("{}s", call.valid_for.as_secs()),
                "collapse_key": "messages",
            },
        }});
        let request = self.http.post(&self.url).bearer_auth(access);
        let request = request.header(header::CONTENT_TYPE, "application/json");
        let answered = request.body(body.to_string()).send().await;
        let answered = answered.map_err(|error| Error::NoAnswer(error.without_url()))?;
        match answered.status() {
            status if status.is_success() => Ok(()),
            status => {
                if status == StatusCode::UNAUTHORIZED {
                    *self.access.lock().await = None;
                }
                // A wrong project is not found, either.
                let reason = answered.text().await.unwrap_or_default();
                // Nothing else in the call comes from a client.
                if reason.contains("UNREGISTERED") || status == StatusCode::BAD_REQUEST {
                    Err(Error::InvalidToken)
                } else {
                    Err(Error::Rejected { status })
                }
            }
        }
    }

    /// The access token, which is renewed if necessary.
    async fn access(&self, now_ms: u64) -> Result<String, Error> {
        let mut access = self.access.lock().await;
        if let Some((token, until_ms)) = &*access
            && now_ms < *until_ms
        {
            return Ok(token.clone());
        }
        let now = now_ms / 1000;
        let claims = json!({
            "iss": self.email,
            "scope": SCOPE,
            "aud": self.token_url,
            "iat": now,
            "exp": now + TOKEN_SECONDS,
        });
        let form = [
            ("grant_type", "urn:ietf:params:oauth:grant-type:jwt-bearer"),
            ("assertion", &self.key.sign("", &claims)),
        ];
        let answered = answer(self.http.post(&self.token_url).form(&form)).await;
        let answered = answered.map_err(|error| match error {
            Error::NoAnswer(_) => error,
            _ => Error::Login("the account's key is rejected"),
        })?;
        let text = answered.text().await;
        let text = text.map_err(|error| Error::NoAnswer(error.without_url()))?;
        let text: Value = serde_json::from_str(&text).unwrap_or_default();
        let token = text["access_token"].as_str();
        let token = token.ok_or(Error::Login("the answer has no access token"))?;
        let valid_ms = text["expires_in"].as_u64().unwrap_or_default() * 1000;
        let until_ms = now_ms.saturating_add(valid_ms.saturating_sub(EARLY_MS));
        *access = Some((token.to_owned(), until_ms));
        Ok(token.to_owned())
    }
}
