//! The HTTP services that send text messages: Twilio's message API, and a webhook that any program can serve.
//! `docs/OPERATIONS.md#text-messages` describes the webhook.
//!
//! No error contains a URL, a phone number or a text.

use reqwest::{Client, Response, StatusCode};
use roost_base::config::{Sms, SmsProvider};
use serde_json::{Value, json};

use crate::jobs::http_client::{SetupError, client, read_secret, sign_request};

const TWILIO_URL: &str = "https://api.twilio.com";

/// Why a text message was not sent.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    /// Other nodes may have a provider, for instance while the setting is changed.
    #[error("this node has no provider of text messages: sms.provider is empty")]
    NoProvider,
    #[error("the PIN has expired")]
    Expired,
    /// The text message may have been sent.
    #[error("the provider does not answer")]
    NoResponse(#[source] reqwest::Error),
    #[error("the provider answers {status}{}", code.map_or_else(String::new, |code| format!(", error code {code}")))]
    Rejected {
        status: StatusCode,
        /// The provider's own code.
        code: Option<u64>,
    },
}

impl Error {
    /// Whether the same text message may be sent later.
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

/// A text message to a phone.
pub(super) struct SmsMessage {
    /// The phone number, with `+` and country code.
    pub(super) to: String,
    pub(super) body: String,
    /// The same for each attempt to send this text message.
    pub(super) id: String,
}

/// A service that sends text messages.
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
    /// The provider in the settings, if there is one. Reads its secret from the file.
    ///
    /// # Errors
    /// See [`Unusable`].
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

    /// Sends a text message. `now_ms` is the wall clock's time, milliseconds since the Unix epoch.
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
        let response = request.send().await;
        let response = response.map_err(|error| Error::NoResponse(error.without_url()))?;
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
    let (account, sender) = (settings.account.clone(), settings.sender.clone());
    let base = match settings.url.trim_end_matches('/') {
        "" => TWILIO_URL,
        base => base,
    };
    let url = format!("{base}/2010-04-01/Accounts/{account}/Messages.json");
    (url, Api::Twilio { account, sender })
}

/// The form's field for the sender. The SID of a messaging service is `MG` and 32 digits; names have at most 11 characters.
fn sender_field(sender: &str) -> &'static str {
    if sender.starts_with("MG") && sender.len() == 34 {
        "MessagingServiceSid"
    } else {
        "From"
    }
}

/// The provider's own error code, for the log. Only the code is taken, because the rest may contain the phone number.
async fn error_code(mut response: Response) -> Option<u64> {
    let first_chunk = response.chunk().await.ok()??;
    let response: Value = serde_json::from_slice(&first_chunk).ok()?;
    response["code"].as_u64().filter(|code| *code < 100_000)
}
