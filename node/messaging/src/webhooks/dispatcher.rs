//! Delivers a service account's messages to its webhook.
//!
//! A *delivery* is a task that holds a session of the service account. It calls the webhook for
//! several chats concurrently, sends the replies, and only then acknowledges the entries. After any
//! failure the same messages are therefore redelivered, and replies that were already sent are not
//! duplicated.
//!
//! The account's webhook job starts the delivery, and successive attempts of that job monitor it
//! until the queue is empty. The delivery keeps running between attempts, so that a slow call does
//! not delay other calls. If another node starts a delivery, its session displaces this node's
//! session.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use roost_base::ids::{UserId, user_hash};
use roost_base::logging::Throttle;
use roost_base::problems::Code::WebhookFailing;
use roost_base::{metrics, problems};
use roost_cluster::raft::Role;
use roost_cluster::replica::{ExternalJob, reader};
use roost_proto::storage::job;
use roost_proto::v1::server_frame::Frame;
use roost_proto::v1::{Attach, Code, Error, ReadMark};
use serde_json::Value;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::backlog::{Backlog, Call, Progress};
use super::batch_reader::read_batch;
use super::local_session::{Content, LocalSession};
use super::payload::{Batch, Reply, WebhookRequest};
use super::ssrf_guard::{WebhookClients, validate_url};
use crate::jobs::egress_proxy_config::EgressProxy;
use crate::jobs::{AttemptOutcome, JobHandler, http_client};
use crate::session::Sessions;

/// Maximum size of a webhook's response, in bytes. A larger one counts as a failure.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// Timeout for a webhook call, including sending its replies.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);
/// Maximum time that one job attempt monitors a delivery. The attempt counts against the worker's
/// concurrency limit during this time.
const MONITOR_DURATION: Duration = Duration::from_secs(5);
/// Timeout for the first entries to arrive. There may not be any, if another node has acknowledged
/// them in the meantime.
const FIRST_ENTRIES_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time that one call's replies wait for the group fan-out rate limit. Any user can make a
/// reply expensive by adding the service account to a large group, and waiting for that reply would
/// keep the cursor from advancing.
const GROUP_WAIT_MAX: Duration = Duration::from_secs(5);
/// Delay before restarting a delivery that has lost its session. It doubles with each failed
/// attempt, up to eight times this value.
const RESTART_DELAY_MS: u64 = 1_000;

/// Calls the webhooks of the service accounts whose shards this node leads.
#[derive(Clone)]
pub struct Webhooks {
    dispatcher: Arc<Dispatcher>,
    /// Deliveries that no attempt is currently monitoring, by service account.
    deliveries: Arc<Mutex<HashMap<String, AbortOnDropHandle<anyhow::Result<()>>>>>,
    /// The metric label of this worker's attempts.
    metric_label: &'static str,
}

struct Dispatcher {
    sessions: Arc<Sessions>,
    clients: WebhookClients,
}

/// The service account no longer has a webhook.
#[derive(Debug, thiserror::Error)]
#[error("the webhook was removed")]
struct WebhookRemoved;

impl Webhooks {
    /// Creates one handler per worker, each with its own metric label. The handlers share one set
    /// of deliveries.
    #[must_use]
    pub fn new<const N: usize>(sessions: Arc<Sessions>, labels: [&'static str; N]) -> [Self; N] {
        // Initialize the counters, because Prometheus does not detect an increase in a counter
        // whose first sample is 1.
        for result in ["done", "retried"] {
            metrics::WEBHOOK_CALLS.of(result).increment(0);
        }
        let clients = WebhookClients::new(EgressProxy::from_env());
        let dispatcher = Arc::new(Dispatcher { sessions, clients });
        let deliveries = Arc::default();
        labels.map(|metric_label| Self {
            dispatcher: Arc::clone(&dispatcher),
            deliveries: Arc::clone(&deliveries),
            metric_label,
        })
    }
}

impl Dispatcher {
    /// Delivers a service account's queue until it is empty. Fails if the session ends.
    async fn deliver(self: Arc<Self>, name: String) -> anyhow::Result<()> {
        let service = UserId::parse(&name)?;
        let session = LocalSession::open(&self.sessions, &service, Some(Attach::default())).await;
        let mut session = session.map_err(to_anyhow)?;
        let mut calls = FuturesUnordered::new();
        let mut read_marks = FuturesUnordered::new();
        let mut backlog = Backlog::default();
        let mut acked_seq = 0;
        let mut is_acking = false;
        let mut entries_deadline = Some(Instant::now() + FIRST_ENTRIES_TIMEOUT);
        let mut next_retry_at = None;
        while entries_deadline.is_some()
            || is_acking
            || !backlog.is_empty()
            || !read_marks.is_empty()
        {
            tokio::select! {
                frame = session.next_frame() => match frame.map_err(to_anyhow)? {
                    Frame::Entries(entries) => {
                        entries_deadline = None;
                        backlog.add(entries);
                    }
                    Frame::Ack(response) => {
                        response.error.map_or(Ok(()), Err).map_err(to_anyhow)?;
                        is_acking = false;
                        read_marks
                            .push(self.mark_read(&service, backlog.take_read_marks(acked_seq)));
                    }
                    _ => {}
                },
                Some(result) = calls.next() => {
                    let (chat, progress) = result?;
                    backlog.finish_call(chat, progress, Instant::now());
                }
                Some(()) = read_marks.next() => {}
                () = sleep_until_or_forever(entries_deadline.or(next_retry_at)) => {
                    entries_deadline = None;
                }
            }
            let now = Instant::now();
            while let Some(call) = backlog.start_call(now) {
                calls.push(self.run_call(&service, call));
            }
            next_retry_at = backlog.next_retry_at(now);
            let finished_cursor = backlog.finished_cursor();
            if !is_acking && finished_cursor.seq > acked_seq {
                (acked_seq, is_acking) = (finished_cursor.seq, true);
                session.acknowledge(finished_cursor).await;
            }
        }
        Ok(())
    }

    /// Returns the call's chat and, if the call succeeded, its progress. Fails if no further call
    /// can succeed, because the webhook was removed or this node no longer leads the shard.
    async fn run_call(
        &self,
        service: &UserId,
        call: Call,
    ) -> anyhow::Result<(String, Option<Progress>)> {
        const NOT_LEADER: &str = "this node no longer leads the service account's shard";
        let router = &self.sessions.router;
        let replica = router.replicas.get(router.shard_of(service));
        let replica =
            replica.filter(|replica| replica.group().leader_info().borrow().role == Role::Leader);
        let replica = replica.context(NOT_LEADER)?;
        // The entries are known to be committed, so the read does not need a quorum.
        let view = replica.view();
        anyhow::ensure!(view.owns(user_hash(service.as_str())), NOT_LEADER);
        let read = read_batch(&reader(&view), service.as_str(), &call);
        drop(view);
        let read = read.map_err(|error| replica.handle_read_error(error))?;
        let (batch, progress) = read.context(NOT_LEADER)?;
        let result = timeout(CALL_TIMEOUT, self.call_and_reply(service, &batch)).await;
        let result = result.context("timed out calling the webhook and sending its replies");
        match result.flatten() {
            Ok(()) => {
                metrics::WEBHOOK_CALLS.of("done").increment(1);
                problems::record_success(WebhookFailing, service.as_str());
                Ok((call.chat, Some(progress)))
            }
            Err(error) if error.is::<WebhookRemoved>() => Err(error),
            Err(error) => {
                log_failure(service.as_str(), &error);
                Ok((call.chat, None))
            }
        }
    }

    async fn call_and_reply(&self, service: &UserId, batch: &Batch) -> anyhow::Result<()> {
        let request = WebhookRequest {
            service: service.to_string(),
            messages: batch.messages(),
            events: batch.events(),
        };
        if request.messages.is_empty() && request.events.is_empty() {
            return Ok(());
        }
        let body = serde_json::to_value(request)?;
        let (replies, mut failed_count) =
            batch.parse_replies(&self.call_webhook(service, &body).await?);
        if let Some(chat) = replies.first().map(|reply| &reply.to) {
            let session = LocalSession::for_replies(&self.sessions, service, chat).await;
            let mut session = session.map_err(to_anyhow)?;
            let mut wait_budget = GROUP_WAIT_MAX;
            let after_order = batch.last_order();
            for reply in &replies {
                let is_sent = send_reply(&mut session, reply, after_order, &mut wait_budget).await;
                failed_count += usize::from(!is_sent.map_err(to_anyhow)?);
            }
        }
        if failed_count > 0 {
            metrics::REJECTED_REPLIES
                .handle()
                .increment(failed_count as u64);
            let service = service.as_str();
            tracing::warn!(
                service,
                failed_count,
                "webhook replies were malformed or rejected"
            );
        }
        Ok(())
    }

    async fn mark_read(&self, service: &UserId, marks: Vec<ReadMark>) {
        if let Err(error) = self.sessions.accounts.mark_read(service, marks).await {
            // Not fatal: the messages were delivered, and the chat's next read mark will cover
            // them.
            tracing::debug!(
                code = error.code,
                "failed to record a read mark for a service account"
            );
        }
    }

    /// Calls the webhook, and returns the response body if the status is 2xx.
    async fn call_webhook(&self, service: &UserId, body: &Value) -> anyhow::Result<Vec<u8>> {
        let context = &self.sessions.router.context;
        let config = self
            .sessions
            .accounts
            .get_service_account(service)
            .await
            .map_err(to_anyhow)?;
        let webhook = config.service.and_then(|service| service.webhook);
        let url = webhook.ok_or(WebhookRemoved)?.url;
        let scope = validate_url(&context.config.app, &url).map_err(|reason| anyhow!(reason))?;
        let request = self.clients.client_for(scope)?.post(url);
        let request = http_client::sign_request(
            request,
            &config.webhook_secret,
            (context.wall_clock)() / 1000,
            body,
        );
        let request = request.build().map_err(reqwest::Error::without_url)?;
        let exchange = async {
            let response = self.clients.send(scope, request).await?;
            let status = response.status();
            ensure!(status.is_success(), "the webhook returned {status}");
            let response = http_client::read_body(response, RESPONSE_BYTES_MAX).await?;
            response.context("the webhook's response exceeds 1 MiB")
        };
        let response = timeout(http_client::REQUEST_TIMEOUT, exchange).await;
        response.context("the webhook call timed out")?
    }
}

impl JobHandler for Webhooks {
    async fn attempt(&self, job: &ExternalJob) -> AttemptOutcome {
        let Some(job::Job::CallWebhook(service)) = &job.job.job else {
            return AttemptOutcome::Finished;
        };
        // A job's first attempt means that the webhook has changed. In that case, restart the
        // delivery so that chats do not have to wait for their retries.
        let existing_delivery = self.deliveries.lock().remove(service);
        let mut delivery = existing_delivery
            .filter(|_| job.job.failures > 0)
            .unwrap_or_else(|| {
                let delivery = Arc::clone(&self.dispatcher).deliver(service.clone());
                AbortOnDropHandle::new(tokio::spawn(delivery))
            });
        let delay_ms = match timeout(MONITOR_DURATION, &mut delivery).await {
            Err(_) => {
                self.deliveries.lock().insert(service.clone(), delivery);
                0
            }
            Ok(result) => match result.context("the delivery was stopped").flatten() {
                Ok(()) => return AttemptOutcome::Finished,
                Err(error) => {
                    log_failure(service, &error);
                    RESTART_DELAY_MS << job.job.failures.min(3)
                }
            },
        };
        AttemptOutcome::RetryAt(job.now_ms().saturating_add(delay_ms + 1))
    }

    fn record_in_progress(&self, count: usize) {
        metrics::OPEN_WEBHOOK_CALLS
            .of(self.metric_label)
            .set(count as f64);
    }
}

fn log_failure(service: &str, error: &anyhow::Error) {
    static FAILURES: Throttle = Throttle::new();
    metrics::WEBHOOK_CALLS.of("retried").increment(1);
    let description = format_args!("the webhook of {service} keeps failing: {error:#}");
    problems::record_failure(WebhookFailing, service, description);
    if let Some(count) = FAILURES.record() {
        let error = format!("{error:#}");
        tracing::warn!(
            service,
            count,
            error,
            "webhook call failed; will retry later"
        );
    }
}

/// Sleeps until `deadline`, or forever if there is none.
async fn sleep_until_or_forever(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}

/// Sends a reply, waiting while the service account is rate limited. Returns false if the reply is
/// permanently rejected, or if it is for a group and would exceed the remaining `wait_budget`.
async fn send_reply(
    session: &mut LocalSession,
    reply: &Reply,
    after_order: u64,
    wait_budget: &mut Duration,
) -> Result<bool, Error> {
    let content = Content {
        after_order,
        ..Content::text(&reply.text)
    };
    loop {
        match session.send(&reply.to, &reply.id, &content).await {
            Ok(_) => return Ok(true),
            Err(error) if error.code() == Code::Overloaded && error.retry_after_ms > 0 => {
                let wait = Duration::from_millis(error.retry_after_ms);
                if UserId::is_group(reply.to.as_str()) {
                    let Some(remaining) = wait_budget.checked_sub(wait) else {
                        return Ok(false);
                    };
                    *wait_budget = remaining;
                }
                sleep(wait).await;
            }
            Err(error) if error.retryable || is_session_error(error.code()) => return Err(error),
            Err(_) => return Ok(false),
        }
    }
}

/// Whether a permanent error applies to the whole session rather than to one message.
fn is_session_error(code: Code) -> bool {
    use Code::{BadCursor, Displaced, Internal, Suspended, Unauthenticated};
    matches!(
        code,
        BadCursor | Displaced | Internal | Suspended | Unauthenticated
    )
}

fn to_anyhow(error: Error) -> anyhow::Error {
    anyhow!("{}: {}", error.code().as_str_name(), error.message)
}
