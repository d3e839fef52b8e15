//! The before-send hook: a signed HTTP call that allows or rejects users' messages.
//!
//! A session calls it for each batch, just before it proposes the batch. A conversation has one
//! batch in flight, so the hook cannot reorder messages, and a slow answer delays no other
//! conversation. A verdict only marks an item. The recipient's shard looks up the item's id first,
//! so a retry keeps its stored response, whatever the hook says.

use std::time::Duration;

use roost_base::config::{BeforeSend, HookFailure};
use roost_base::ids::user_hash;
use roost_base::logging::Throttle;
use roost_base::rate_limiters::KeyedSemaphore;
use roost_base::{metrics, problems};
use roost_cluster::router::client_errors;
use roost_proto::storage::{Send, SendItem};
use roost_proto::v1::{Code, Envelope, Error, Relation};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use utoipa::ToSchema;

use super::payload::{self, Message};
use crate::jobs::http_client::{self, Client, SetupError};

/// Maximum number of concurrent calls to the before-send hook per node. Waiting for a free one
/// counts toward `before_send.timeout_ms`.
pub const CALLS_MAX: usize = 512;

/// Maximum number of concurrent calls to the before-send hook for one user per node. The user's
/// other conversations wait.
const USER_CALLS_MAX: usize = 64;

/// Maximum size of the messages in one call to the before-send hook, unless it has only one.
pub(crate) const BATCH_BYTES_MAX: usize = 64 << 10;

/// Maximum size of a response of the before-send hook. A larger one counts as a failure.
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Maximum length of the before-send hook's reason for a rejection, in bytes. The rest is cut off.
const REASON_BYTES_MAX: usize = 256;

/// Delay before a sender resends the messages of a failed call.
const RETRY_AFTER_MS: u64 = 1_000;

/// The subject under which failures are reported. No service account can have this name.
const SUBJECT: &str = "#before-send";

/// The client of the configured hook.
pub struct BeforeSendHook {
    settings: BeforeSend,
    secret: String,
    http: Client,
    calls: Semaphore,
    user_calls: KeyedSemaphore<USER_CALLS_MAX>,
}

/// Up to 128 messages from one user to one chat, in order.
#[derive(Serialize, ToSchema)]
pub struct BeforeSendRequest {
    /// Each message's `chat` is the address of its group or recipient. It has no `seq` yet.
    messages: Vec<Message>,
}

/// One result for each message of the request, in the same order.
#[derive(Deserialize, ToSchema)]
pub struct BeforeSendResponse {
    results: Vec<Verdict>,
}

#[derive(Deserialize, ToSchema)]
struct Verdict {
    allow: bool,
    /// For a rejection, the text that the sender's app shows. It is truncated to 256 bytes.
    reason: Option<String>,
}

/// The reason why a call has no verdicts. It contains neither the URL nor any message.
#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error("no response within before_send.timeout_ms")]
    Timeout,
    #[error("the request failed: {0}")]
    Request(#[from] reqwest::Error),
    #[error("it responded with status {0}")]
    Status(u16),
    #[error("its response does not have one valid result for each message")]
    Malformed,
}

/// Counts a call in the metrics until it ends or is abandoned.
struct OpenCall;

impl BeforeSendHook {
    /// Returns the configured hook, if there is one.
    ///
    /// # Errors
    /// Fails if the secret cannot be read or TLS cannot be set up.
    pub fn load(settings: &BeforeSend) -> Result<Option<Self>, SetupError> {
        if settings.url.is_empty() {
            return Ok(None);
        }
        let http = http_client::client(&settings.url).map_err(|source| SetupError::Tls {
            setting: "before_send.url",
            source,
        })?;
        Ok(Some(Self {
            secret: http_client::read_secret("before_send.secret_file", &settings.secret_file)?,
            settings: settings.clone(),
            http,
            calls: Semaphore::new(CALLS_MAX),
            user_calls: KeyedSemaphore::default(),
        }))
    }

    /// Asks the hook about a batch, and marks the items that must not be accepted. `clock` returns
    /// milliseconds since the Unix epoch.
    pub(crate) async fn check(&self, batch: &mut Send, clock: impl Fn() -> u64) {
        let now_ms = clock();
        let describe = |(index, item)| Some((index, to_message(batch, item, now_ms)?));
        let items = batch.items.iter().enumerate();
        let (indexes, messages): (Vec<usize>, Vec<_>) = items.filter_map(describe).unzip();
        if messages.is_empty() {
            return;
        }
        let started_at = Instant::now();
        let request = BeforeSendRequest { messages };
        let verdicts = self.call_as(&batch.from, request, clock).await;
        (metrics::BEFORE_SEND_LATENCY.handle()).record(started_at.elapsed());
        record_health(verdicts.as_ref().err());
        let mut verdicts = verdicts.into_iter().flatten();
        for index in indexes {
            let (result, rejection) = self.decide(verdicts.next());
            metrics::BEFORE_SEND_MESSAGES.of(result).increment(1);
            if let Some(rejection) = rejection {
                batch.items[index].reject(rejection);
            }
        }
    }

    /// Returns a message's metric label and its rejection, if any.
    fn decide(&self, verdict: Option<Verdict>) -> (&'static str, Option<Error>) {
        match (verdict, self.settings.on_failure) {
            (Some(Verdict { allow: true, .. }), _) => ("allowed", None),
            (Some(Verdict { reason, .. }), _) => {
                let reason = reason.unwrap_or_default();
                let reason = match &reason[..reason.floor_char_boundary(REASON_BYTES_MAX)] {
                    "" => "this message is not allowed",
                    reason => reason,
                };
                let error = client_errors::permanent(Code::PolicyViolation, reason);
                ("rejected", Some(error))
            }
            (None, HookFailure::Pass) => ("passed", None),
            (None, HookFailure::Wait) => {
                let reason = "the app's backend has not checked the message yet";
                let error = client_errors::retryable(Code::Unavailable, reason, RETRY_AFTER_MS);
                ("delayed", Some(error))
            }
        }
    }

    /// Waits for the user's share before the timeout starts. Otherwise, users could make their own
    /// calls time out by sending to many chats at once, and pass unchecked.
    async fn call_as(
        &self,
        user: &str,
        request: BeforeSendRequest,
        clock: impl Fn() -> u64,
    ) -> Result<Vec<Verdict>, Failure> {
        let _user_permit = self.user_calls.acquire(user_hash(user)).await;
        let call = async {
            let _permit = self.calls.acquire().await;
            self.call(request, clock() / 1000).await
        };
        let limit = Duration::from_millis(self.settings.timeout_ms);
        timeout(limit, call).await.map_err(|_| Failure::Timeout)?
    }

    async fn call(&self, body: BeforeSendRequest, now_s: u64) -> Result<Vec<Verdict>, Failure> {
        let _open_call = OpenCall::new();
        let request = self.http.post(&self.settings.url);
        let request = http_client::sign_request(request, &self.secret, now_s, &json!(body));
        let response = self.http.send(request).await?;
        if !response.status().is_success() {
            return Err(Failure::Status(response.status().as_u16()));
        }
        let response = http_client::read_body(response, RESPONSE_BYTES_MAX).await?;
        let response = response.and_then(|it| serde_json::from_slice(&it).ok());
        match response {
            Some(BeforeSendResponse { results }) if results.len() == body.messages.len() => {
                Ok(results)
            }
            Some(_) | None => Err(Failure::Malformed),
        }
    }
}

impl OpenCall {
    fn new() -> Self {
        metrics::OPEN_BEFORE_SEND_CALLS.handle().increment(1.0);
        Self
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        metrics::OPEN_BEFORE_SEND_CALLS.handle().decrement(1.0);
    }
}

/// Returns what the hook sees of an item, or `None` if the item shows nothing to anyone.
fn to_message(batch: &Send, item: &SendItem, now_ms: u64) -> Option<Message> {
    let relation = item.relates_to.as_ref().map(|it| it.relation());
    let is_plain_deletion = relation == Some(Relation::Deletion) && item.body.is_empty();
    let is_between_own_devices = item.is_hidden && batch.from == batch.to;
    let is_new = item.status_of.is_none() && item.rejection.is_none();
    if !is_new || is_plain_deletion || is_between_own_devices {
        return None;
    }
    let envelope = Envelope {
        id: item.id.clone(),
        from: batch.from.clone(),
        device: batch.device,
        // The chat is part of the message's id.
        group: batch.to.clone(),
        kind: item.kind,
        body: item.body.clone(),
        file_id: item.file_id.clone(),
        relates_to: item.relates_to.clone(),
        sent_at_ms: item.sent_at_ms,
        accepted_ms: now_ms,
        ..Envelope::default()
    };
    payload::to_message(&envelope)
}

fn record_health(failure: Option<&Failure>) {
    static FAILURES: Throttle = Throttle::new();
    let Some(failure) = failure else {
        return problems::record_success(problems::Code::WebhookFailing, SUBJECT);
    };
    let description = format_args!("the before-send hook fails: {failure}");
    problems::record_failure(problems::Code::WebhookFailing, SUBJECT, description);
    if let Some(count) = FAILURES.record() {
        tracing::warn!(count, reason = %failure, "failed to call before_send.url");
    }
}

#[cfg(test)]
#[path = "before_send_tests.rs"]
mod tests;
