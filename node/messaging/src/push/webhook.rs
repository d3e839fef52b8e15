//! A webhook: any program that answers HTTP requests.

use reqwest::Client;
use roost_base::config::Push;
use serde_json::json;

use super::{Call, Error, answer};
use crate::jobs::http_client::{Unusable, client, read_secret, signed};

pub(super) struct Webhook {
    http: Client,
    url: String,
    secret: String,
}

impl Webhook {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, Unusable> {
        let url = &settings.webhook_url;
        if url.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            http: client(url).map_err(|source| Unusable::Tls {
                setting: "push.webhook_url",
                source,
            })?,
            url: url.clone(),
            secret: read_secret("push.webhook_secret_file", &settings.webhook_secret_file)?,
        }))
    }

    pub(super) async fn call(&self, call: &Call<'_>) -> Result<(), Error> {
        let body = json!({
            "user": call.user,
            "device": call.target.device,
            "token": call.target.token,
            "urgent": call.urgent,
        });
        let request = self.http.post(&self.url);
        let request = signed(request, &self.secret, call.now_ms / 1000, &body);
        answer(request).await.map(drop)
    }
}
