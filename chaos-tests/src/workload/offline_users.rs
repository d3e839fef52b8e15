//! Users who stay offline until their messages expire, or until one sender has filled its share of
//! their queue.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _, TryStreamExt as _};
use roost_client::{Code, Credentials, Cursor, Incoming, Status};
use tokio::sync::watch;
use tokio::time::timeout;

use super::DELIVERY_TIMEOUT;
use crate::history::History;
use crate::recording_client::{RecordingClient, record_drained};
use crate::test_cluster::Servers;

/// Number of expiring messages, and their TTL.
const EXPIRING_MESSAGES: usize = 20;
const EXPIRING_TTL: Duration = Duration::from_secs(2);
/// Number of messages sent beyond a sender's share, which is between one half and five eighths of
/// the queue.
const EXCESS_MESSAGES: usize = 50;
/// Delay before a queue is refilled.
const REFILL_DELAY: Duration = Duration::from_secs(60);
/// Number of entries between acks.
const ACK_INTERVAL_ENTRIES: usize = 100;
/// Maximum number of messages in flight.
const PIPELINE: usize = 500;
/// Idle time after which no more entries are expected.
const IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// Two offline users and a sender who writes to them.
#[derive(Debug)]
pub struct OfflineUsers<'a> {
    /// The history that the clients record to.
    pub history: &'a History,
    /// The nodes.
    pub servers: &'a Servers,
    /// The sender.
    pub writer: &'a Credentials,
    /// The user whose messages expire.
    pub expiring_user: &'a Credentials,
    /// The user in whose queue the sender exhausts its share.
    pub full_queue_user: &'a Credentials,
    /// Queue limit, in entries.
    pub entries_max: usize,
    /// Timeout for each wait.
    pub timeout: Duration,
}

impl OfflineUsers<'_> {
    /// Until `stop` is set, repeatedly fills the sender's share of one user's queue, and lets
    /// messages in the other user's queue expire and waits for the expiry receipts. Finally, both
    /// users come online and receive the remaining messages.
    ///
    /// # Errors
    /// Fails if a response is wrong or does not arrive in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<()> {
        futures::try_join!(
            async {
                self.run_full_queue(stop.clone())
                    .await
                    .context("the user with the full queue")
            },
            async {
                self.run_expiry(stop.clone())
                    .await
                    .context("the user whose messages expire")
            }
        )?;
        Ok(())
    }

    async fn run_full_queue(&self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let mut round = 0;
        while !*stop.borrow() {
            let writer = self.connect_writer()?;
            let accepted = self.fill(&writer, round).await?;
            writer.close().await;
            self.drain(self.full_queue_user, accepted).await?;
            round += 1;
            // The sender of `stop` outlives this wait.
            let _ = timeout(REFILL_DELAY, stop.wait_for(|stop| *stop)).await;
        }
        Ok(())
    }

    async fn run_expiry(&self, stop: watch::Receiver<bool>) -> Result<()> {
        let writer = self.connect_writer()?;
        let mut round = 0;
        while !*stop.borrow() {
            self.expire(&writer, round).await?;
            round += 1;
        }
        writer.record_settled();
        writer.close().await;
        self.drain(self.expiring_user, 0).await
    }

    fn connect_writer(&self) -> Result<RecordingClient> {
        let options = self.servers.options(self.writer);
        RecordingClient::connect(self.history, options.watch())
    }

    async fn fill(&self, writer: &RecordingClient, round: usize) -> Result<usize> {
        let (mut pending, mut responses) = (FuturesUnordered::new(), Vec::new());
        for number in 0..self.entries_max * 5 / 8 + EXCESS_MESSAGES {
            let id = format!("full-{round}-{number}");
            let submission = writer.send(&self.full_queue_user.user, &id, vec![1; 32], None);
            pending.push(writer.wait_response(submission.await?, self.timeout));
            if pending.len() >= PIPELINE {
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

    async fn expire(&self, writer: &RecordingClient, round: usize) -> Result<()> {
        let mut responses = Vec::new();
        for number in 0..EXPIRING_MESSAGES {
            let id = format!("expiring-{round}-{number}");
            let ttl = Some(EXPIRING_TTL);
            let submission = writer
                .send(&self.expiring_user.user, &id, vec![2; 32], ttl)
                .await?;
            responses.push(writer.wait_response(submission, self.timeout).await?);
        }
        for response in &responses {
            let receipt = writer
                .wait_status(response, Status::Expired, self.timeout)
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
        let (mut received, mut last) = (0, None::<Cursor>);
        loop {
            // An expired range may be reported in any number of pieces, so only an idle period
            // shows that it is complete.
            let max_wait = if received < expected {
                DELIVERY_TIMEOUT
            } else {
                IDLE_TIMEOUT
            };
            let Ok(Some(incoming)) = timeout(max_wait, listener.next()).await else {
                break;
            };
            received += usize::from(matches!(incoming, Incoming::Delivery(_)));
            last = Some(incoming.cursor());
            if received.is_multiple_of(ACK_INTERVAL_ENTRIES) {
                listener.ack_no_wait(incoming.cursor());
            }
        }
        if let Some(last) = last {
            listener.ack(last, self.timeout).await?;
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
