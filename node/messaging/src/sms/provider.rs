//! HTTP providers that send SMS: Twilio's messaging API, and a webhook that any backend can
//! implement. `docs/operate/configuration.md#sms` describes the webhook.
//!
//! Errors never contain a URL, phone number or message text.

use reqwest::{Response, StatusCode};
use roost_base::config::{Sms, SmsProvider};
use serde_json::{Value, json};

use crate::jobs::http_client::{Client, SetupError, client, read_secret, sign_request};

const TWILIO_URL: &str = "https://api.twilio.com";

/// The reason why an SMS was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// A provider may still be configured on other nodes, for example during a configuration
    /// change.
    #[error("no SMS provider is configured on this node: sms.provider is empty")]
    NoProvider,
    #[error("the PIN has expired")]
    Expired,
    /// The SMS may or may not have been sent.
    #[error("the provider did not respond")]
    NoResponse(#[source] reqwest::Error),
    #[error(
        "the provider returned {status}{}",
        code.map_or_else(String::new, |code| format!(", error code {code}"))
    )]
    Rejected {
        status: StatusCode,
        /// The provider's own error code.
        code: Option<u64>,
    },
}

impl Error {
    /// Whether a retry of the same SMS may succeed.
    /// Whether other messages are unaffected. Providers reject invalid numbers with 400.
    pub(super) fn concerns_only_this_sms(&self) -> bool {
        match self {
            Self::NoProvider | Self::NoResponse(_) => false,
            Self::Expired => true,
            Self::Rejected { status, .. } => *status == StatusCode::BAD_REQUEST,
        }
    }

    pub(super) fn is_retryable(&self) -> bool {
        match self {
            Self::NoProvider | Self::NoResponse(_) => true,
            Self::Expired => false,
            Self::Rejected { status, .. } => {
                status.is_server_error() || *status == StatusCode::TOO_MANY_REQUESTS
            }
        }
    }
}

/// An SMS to a phone.
pub(super) struct SmsMessage {
    /// The phone number, with `+` and country code.
    pub(super) to: String,
    pub(super) body: String,
    /// An id that is the same for every attempt to send this SMS.
    pub(super) id: String,
}

/// A client for an SMS provider.
pub struct Provider {
    http: Client,
    url: String,
    secret: String,
    api: Api,
}

enum Api {
    Twilio { account: String, sender: String },
    Webhook,
}

impl Provider {
    /// Creates the configured provider, if any, and reads its secret from `sms.secret_file`.
    ///
    /// # Errors
    /// See [`SetupError`].
    pub fn load(settings: &Sms) -> Result<Option<Self>, SetupError> {
        let (url, api) = match settings.provider {
            SmsProvider::Off => return Ok(None),
            SmsProvider::Twilio => twilio_endpoint(settings),
            SmsProvider::Webhook => (settings.url.clone(), Api::Webhook),
        };
        Ok(Some(Self {
            http: client(&url).map_err(|source| SetupError::Tls {
                setting: "sms.url",
                source,
            })?,
            url,
            secret: read_secret("sms.secret_file", &settings.secret_file)?,
            api,
        }))
    }

    /// Sends an SMS. `now_ms` is the wall-clock time, in milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// See [`Error`].
    pub(super) async fn send(&self, sms: &SmsMessage, now_ms: u64) -> Result<(), Error> {
        let request = self.http.post(&self.url);
        let request = match &self.api {
            Api::Twilio { account, sender } => {
                let form = [
                    ("To", sms.to.as_str()),
                    (sender_field(sender), sender),
                    ("Body", &sms.body),
                ];
                request.basic_auth(account, Some(&self.secret)).form(&form)
            }
            Api::Webhook => {
                let body = json!({"to": sms.to, "text": sms.body, "id": sms.id});
                sign_request(request, &self.secret, now_ms / 1000, &body)
            }
        };
        let response = self.http.send(request).await;
        let response = response.map_err(Error::NoResponse)?;
        match response.status() {
            status if status.is_success() => Ok(()),
            status => Err(Error::Rejected {
                status,
                code: error_code(response).await,
            }),
        }
    }
}

fn twilio_endpoint(settings: &Sms) -> (String, Api) {
    let account = settings.account.clone();
    let sender = settings.sender.clone();
    let base = match settings.url.trim_end_matches('/') {
        "" => TWILIO_URL,
        base => base,
    };
    let url = format!("{base}/2010-04-01/Accounts/{account}/Messages.json");
    (url, Api::Twilio { account, sender })
}

/// Returns the name of the form field for the sender. A messaging service SID is `MG` followed by
/// 32 hex digits, so it cannot be confused with a sender name, which has at most 11 characters.
fn sender_field(sender: &str) -> &'static str {
    if sender.starts_with("MG") && sender.len() == 34 {
        "MessagingServiceSid"
    } else {
        "From"
    }
}

/// Extracts the provider's error code for the log. The rest of the response is discarded, because
/// it may contain the phone number.
async fn error_code(mut response: Response) -> Option<u64> {
    let first_chunk = response.chunk().await.ok()??;
    let response: Value = serde_json::from_slice(&first_chunk).ok()?;
    response["code"].as_u64().filter(|code| *code < 100_000)
}
