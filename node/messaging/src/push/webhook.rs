//! Push notifications through a webhook, which can be any HTTP server.

use roost_base::config::Push;
use roost_proto::storage::PushKind;
use serde_json::json;

use super::{Error, Notification, send_request};
use crate::jobs::http_client::{Client, SetupError, client, read_secret, sign_request};

pub(super) struct Webhook {
    http: Client,
    url: String,
    secret: String,
}

impl Webhook {
    pub(super) fn load(settings: &Push) -> Result<Option<Self>, SetupError> {
        let url = &settings.webhook_url;
        if url.is_empty() {
            return Ok(None);
        }
        Ok(Some(Self {
            http: client(url).map_err(|source| SetupError::Tls {
                setting: "push.webhook_url",
                source,
            })?,
            url: url.clone(),
            secret: read_secret("push.webhook_secret_file", &settings.webhook_secret_file)?,
        }))
    }

    pub(super) async fn deliver(&self, notification: &Notification<'_>) -> Result<(), Error> {
        let body = json!({
            "user": notification.user,
            "device": notification.target.device,
            "token": notification.target.token,
            "urgent": notification.kind == PushKind::Call,
            "silent": notification.kind == PushKind::Silent,
        });
        let request = self.http.post(&self.url);
        let request = sign_request(request, &self.secret, notification.now_ms / 1000, &body);
        send_request(&self.http, request).await.map(drop)
    }
}
