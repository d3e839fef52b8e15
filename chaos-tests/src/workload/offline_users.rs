//! Users who stay offline until their messages expire, or until one sender has filled its share of
//! their queue.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _, TryStreamExt as _};
use roost_client::{Code, Credentials, Cursor, Incoming, Status};
use tokio::sync::watch;
use tokio::time::timeout;

use super::DELIVERY_TIMEOUT;
use roost_checker::history::History;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::Servers;

/// Number of expiring messages, and their TTL.
const EXPIRING_MESSAGES: usize = 20;
const EXPIRING_TTL: Duration = Duration::from_secs(2);
/// Number of messages sent in excess of a sender's share of the queue. The share is between 1/2 and
/// 5/8 of the queue limit.
const EXCESS_MESSAGES: usize = 50;
/// Delay before a queue is refilled.
const REFILL_DELAY: Duration = Duration::from_secs(60);
/// Maximum number of messages in flight.
const PIPELINE_DEPTH: usize = 500;
/// Idle time after which no more entries are expected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Two offline users, and a third user who sends messages to them.
#[derive(Debug)]
pub struct OfflineUsers<'a> {
    /// The history that the clients record to.
    pub history: &'a History,
    /// The nodes.
    pub servers: &'a Servers,
    /// The sender.
    pub sender: &'a Credentials,
    /// The user whose messages expire.
    pub expiring_user: &'a Credentials,
    /// The user whose queue is filled until the sender's share is exhausted.
    pub full_queue_user: &'a Credentials,
    /// Queue limit, in entries.
    pub entries_max: usize,
    /// Timeout for each step.
    pub timeout: Duration,
}

impl OfflineUsers<'_> {
    /// Runs two loops until `stop` is set. One repeatedly fills the sender's share of the first
    /// user's queue. The other sends messages that expire in the second user's queue, and waits for
    /// the expiry receipts. At the end, both users come online and receive the remaining messages.
    ///
    /// # Errors
    /// Fails if a response is wrong or does not arrive in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<()> {
        futures::try_join!(
            async {
                self.run_full_queue(stop.clone())
                    .await
                    .context("full-queue workload")
            },
            async {
                self.run_expiry(stop.clone())
                    .await
                    .context("expiry workload")
            }
        )?;
        Ok(())
    }

    async fn run_full_queue(&self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let mut round = 0;
        while !*stop.borrow() {
            let sender = self.connect_sender()?;
            let accepted = self.fill_queue(&sender, round).await?;
            sender.close().await;
            self.drain(self.full_queue_user, accepted).await?;
            round += 1;
            // The sending half of the `stop` channel outlives this wait, so the result can be
            // ignored.
            let _ = timeout(REFILL_DELAY, stop.wait_for(|stop| *stop)).await;
        }
        Ok(())
    }

    async fn run_expiry(&self, stop: watch::Receiver<bool>) -> Result<()> {
        let sender = self.connect_sender()?;
        let mut round = 0;
        while !*stop.borrow() {
            self.send_and_wait_for_expiry(&sender, round).await?;
            round += 1;
        }
        sender.record_settled();
        sender.close().await;
        self.drain(self.expiring_user, 0).await
    }

    fn connect_sender(&self) -> Result<RecordingClient> {
        let options = self.servers.options(self.sender);
        RecordingClient::connect(self.history, options.watch())
    }

    async fn fill_queue(&self, sender: &RecordingClient, round: usize) -> Result<usize> {
        let mut pending = FuturesUnordered::new();
        let mut responses = Vec::new();
        for number in 0..self.entries_max * 5 / 8 + EXCESS_MESSAGES {
            let id = format!("full-{round}-{number}");
            let submission = sender.send(&self.full_queue_user.user, &id, vec![1; 32], None);
            pending.push(sender.wait_for_response(submission.await?, self.timeout));
            if pending.len() >= PIPELINE_DEPTH {
                responses.extend(pending.next().await.transpose()?);
            }
        }
        responses.extend(pending.try_collect::<Vec<_>>().await?);
        let accepted = responses
            .iter()
            .filter(|response| response.is_accepted())
            .count();
        let rejections = responses.iter().filter(|response| {
            let error = response.error.as_ref();
            error.is_some_and(|error| error.code == Code::SenderQuota)
        });
        let share = self.entries_max / 2..self.entries_max * 5 / 8;
        ensure!(
            share.contains(&accepted) && accepted + rejections.count() == responses.len(),
            "a queue limited to {} entries accepted {accepted} of {} messages from one sender",
            self.entries_max,
            responses.len()
        );
        Ok(accepted)
    }

    async fn send_and_wait_for_expiry(&self, sender: &RecordingClient, round: usize) -> Result<()> {
        let mut responses = Vec::new();
        for number in 0..EXPIRING_MESSAGES {
            let id = format!("expiring-{round}-{number}");
            let ttl = Some(EXPIRING_TTL);
            let submission = sender
                .send(&self.expiring_user.user, &id, vec![2; 32], ttl)
                .await?;
            responses.push(sender.wait_for_response(submission, self.timeout).await?);
        }
        for response in &responses {
            let receipt = sender
                .wait_for_status(response, Status::Expired, self.timeout)
                .await?;
            ensure!(
                receipt.status == Status::Expired,
                "{} is {:?}, not expired",
                receipt.id,
                receipt.status
            );
        }
        Ok(())
    }

    /// Receives and acks everything in the queue.
    async fn drain(&self, device: &Credentials, expected: usize) -> Result<()> {
        let listener = RecordingClient::listen(self.history, self.servers.options(device), None)?;
        let mut received = 0;
        let mut last_cursor = None::<Cursor>;
        let mut entries = listener.auto_acked_entries();
        loop {
            // An expired range may be reported in any number of pieces, so an idle period is the
            // only sign that all of them have arrived.
            let max_wait = if received < expected {
                DELIVERY_TIMEOUT
            } else {
                IDLE_TIMEOUT
            };
            let Ok(Some(incoming)) = timeout(max_wait, entries.next()).await else {
                break;
            };
            received += usize::from(matches!(incoming, Incoming::Delivery(_)));
            last_cursor = Some(incoming.cursor());
        }
        drop(entries);
        if let Some(last_cursor) = last_cursor {
            listener.ack(last_cursor, self.timeout).await?;
        }
        listener.close().await;
        record_drained(self.history, device);
        ensure!(
            received >= expected,
            "only {received} of {expected} entries arrived"
        );
        Ok(())
    }
}
