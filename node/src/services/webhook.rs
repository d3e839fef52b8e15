//! Brings the messages of a service to its program.
//!
//! One attempt takes the first entries of the queue, calls the program, sends its replies, and only then acknowledges the entries. So
//! after any failure the next attempt begins with the same message, and a reply that was sent before is not sent again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use roost_proto::storage::job;
use roost_proto::v1::{Attach, Code, Error};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::line::Line;
use super::payload::{Batch, Reply};
use super::reach::{Clients, check_url};
use crate::jobs::egress::Egress;
use crate::jobs::{Attempt, Service, calls};
use crate::metrics;
use crate::replica::ExternalJob;
use crate::session::Sessions;
use crate::types::UserId;

/// Messages in one call of a webhook. After each failure a call has a quarter as many, because the program may be too slow for more.
const BATCH_MESSAGES_MAX: u32 = 100;
/// Bytes of their bodies. A single larger message is a call of its own.
const BATCH_BYTES_MAX: u64 = 64 * 1024;
/// Bytes of a webhook's answer. A larger one counts as a failure.
const ANSWER_BYTES_MAX: usize = 1 << 20;
/// Time limit for an attempt to call a webhook, with its replies. The timetable hands a job out again after a minute.
const ATTEMPT_MAX: Duration = Duration::from_secs(45);
/// How long an attempt waits for entries. It gets none if another node has acknowledged them meanwhile.
const ENTRIES_WITHIN: Duration = Duration::from_secs(5);
/// How long the replies of one call wait for the rates of groups. Any user can make a reply expensive, by adding the service to a large
/// group, and all other chats would wait behind it.
const GROUPS_WAIT_MAX: Duration = Duration::from_secs(5);
/// Pause after the first failed attempt. It doubles with each further one.
const RETRY_PAUSE_MS: u64 = 1_000;
/// The longest pause between two attempts to call a webhook.
const RETRY_PAUSE_MAX_MS: u64 = 60_000;

/// Calls the webhooks of the services whose shards this node leads.
pub struct Webhooks {
    sessions: Arc<Sessions>,
    clients: Clients,
    /// Which attempts this worker makes, as a metric label.
    attempts: &'static str,
}

impl Webhooks {
    /// Acts for services in these sessions.
    #[must_use]
    pub fn new(sessions: Arc<Sessions>, attempts: &'static str) -> Self {
        // Prometheus sees no increase in a counter that first appears as 1.
        for result in ["done", "retried"] {
            metrics::WEBHOOK_CALLS.of(result).increment(0);
        }
        let clients = Clients::new(Egress::from_env());
        Self {
            sessions,
            clients,
            attempts,
        }
    }

    async fn deliver(&self, name: &str, failures: u32) -> anyhow::Result<()> {
        let service = UserId::parse(name)?;
        let attach = Attach {
            window_entries: BATCH_MESSAGES_MAX >> (2 * failures.min(3)),
            window_bytes: BATCH_BYTES_MAX,
            ..Attach::default()
        };
        let line = Line::open(&self.sessions, &service, Some(attach)).await;
        let mut line = line.map_err(refused)?;
        let entries = timeout(ENTRIES_WITHIN, line.entries()).await;
        let batch = Batch(entries.context("no entries came")?.map_err(refused)?);
        let messages = batch.messages();
        if !messages.is_empty() {
            let call = json!({"service": name, "messages": messages});
            let (replies, mut failed) = batch.replies(&self.call(&service, &call).await?);
            let mut patience = GROUPS_WAIT_MAX;
            for reply in &replies {
                let is_sent = send(&mut line, reply, &mut patience).await;
                failed += usize::from(!is_sent.map_err(refused)?);
            }
            if failed > 0 {
                metrics::REFUSED_REPLIES.handle().increment(failed as u64);
                tracing::warn!(
                    service = name,
                    failed,
                    "replies of a webhook are malformed or refused"
                );
            }
        }
        line.acknowledge(batch.end()).await.map_err(refused)?;
        let marked = self
            .sessions
            .accounts
            .mark_read(&service, batch.read_marks());
        if let Err(error) = marked.await {
            // The messages are delivered, and the next mark of their chat covers them.
            tracing::debug!(code = error.code, "a read mark of a service is refused");
        }
        Ok(())
    }

    /// Returns the program's answer if its status is 2xx.
    async fn call(&self, service: &UserId, body: &Value) -> anyhow::Result<Vec<u8>> {
        let context = &self.sessions.router.context;
        let known = self
            .sessions
            .accounts
            .service(service)
            .await
            .map_err(refused)?;
        let webhook = known.service.and_then(|service| service.webhook);
        let url = webhook.context("the webhook was removed")?.url;
        let reach = check_url(&context.config.app, &url).map_err(|why| anyhow!(why))?;
        let call = self.clients.get(reach)?.post(url);
        let call = calls::signed(call, &known.webhook_secret, (context.wall)() / 1000, body);
        let call = call.build().map_err(reqwest::Error::without_url)?;
        let exchange = async {
            let answer = self.clients.send(reach, call).await?;
            let status = answer.status();
            ensure!(status.is_success(), "the program has answered {status}");
            let answer = calls::body(answer, ANSWER_BYTES_MAX).await?;
            answer.context("the program's answer has more than 1 MiB")
        };
        let answer = timeout(calls::ANSWER_TIMEOUT, exchange).await;
        answer.context("the call timed out")?
    }
}

impl Service for Webhooks {
    async fn attempt(&self, job: &ExternalJob) -> Attempt {
        let Some(job::Job::CallWebhook(service)) = &job.job.job else {
            return Attempt::Ended;
        };
        let delivered = timeout(ATTEMPT_MAX, self.deliver(service, job.job.failures)).await;
        let Err(error) = delivered.context("the attempt took too long").flatten() else {
            metrics::WEBHOOK_CALLS.of("done").increment(1);
            return Attempt::Ended;
        };
        metrics::WEBHOOK_CALLS.of("retried").increment(1);
        let error = format!("{error:#}");
        tracing::warn!(service, error, "a webhook is called again later");
        let pause_ms = RETRY_PAUSE_MS << job.job.failures.min(16);
        // Shard time may be ahead of the wall clock.
        let now_ms = (self.sessions.router.context.wall)().max(job.id.due_ms);
        Attempt::Again(now_ms.saturating_add(pause_ms.min(RETRY_PAUSE_MAX_MS)))
    }

    fn measure(&self, working: usize) {
        metrics::CALLING_WEBHOOKS
            .of(self.attempts)
            .set(working as f64);
    }
}

/// Sends a reply, and waits while the service is over its rate. False if the reply is refused for good, or if it is for a group and
/// would wait for longer than the `patience` that is left.
async fn send(line: &mut Line, reply: &Reply, patience: &mut Duration) -> Result<bool, Error> {
    loop {
        match line.send(&reply.to, &reply.id, &reply.text, 0).await {
            Ok(_) => return Ok(true),
            Err(error) if error.code() == Code::Overloaded && error.retry_after_ms > 0 => {
                let wait = Duration::from_millis(error.retry_after_ms);
                if UserId::is_group(reply.to.as_str()) {
                    let Some(left) = patience.checked_sub(wait) else {
                        return Ok(false);
                    };
                    *patience = left;
                }
                sleep(wait).await;
            }
            Err(error) if error.retryable || ends_session(error.code()) => return Err(error),
            Err(_) => return Ok(false),
        }
    }
}

/// Whether a final refusal is about the session, and says nothing about a message.
fn ends_session(code: Code) -> bool {
    use Code::{BadCursor, Displaced, Internal, Suspended, Unauthenticated};
    matches!(
        code,
        BadCursor | Displaced | Internal | Suspended | Unauthenticated
    )
}

fn refused(error: Error) -> anyhow::Error {
    anyhow!("{}: {}", error.code().as_str_name(), error.message)
}
