//! A user who marks each message as read, and a sender who waits for the read receipt.

use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_client::{Credentials, Cursor, Incoming, Status};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::DELIVERY_TIMEOUT;
use roost_checker::history::History;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::Servers;

/// Delay between messages.
const SEND_INTERVAL: Duration = Duration::from_millis(100);

/// A workload that sends one message at a time. Each message is marked as read before the next is
/// sent.
#[derive(Debug)]
pub struct ReadReceiptWorkload<'a> {
    /// The history that the clients record to.
    pub history: &'a History,
    /// The nodes.
    pub servers: &'a Servers,
    /// The sender.
    pub sender: &'a Credentials,
    /// The recipient, who marks the messages as read.
    pub reader: &'a Credentials,
    /// Timeout for each step.
    pub timeout: Duration,
}

impl ReadReceiptWorkload<'_> {
    async fn next_incoming(&self, reader: &RecordingClient) -> Result<Option<Incoming>> {
        let next = timeout(DELIVERY_TIMEOUT, reader.next()).await;
        next.inspect_err(|_| record_drained(self.history, self.reader))
            .context("an accepted message did not arrive at the reader")
    }

    /// Repeats until `stop` is set.
    ///
    /// # Errors
    /// Fails if a message does not arrive, or the sender does not get the read receipt in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<()> {
        let sender =
            RecordingClient::connect(self.history, self.servers.options(self.sender).watch())?;
        let reader =
            RecordingClient::listen(self.history, self.servers.options(self.reader), None)?;
        let mut number = 0;
        while !*stop.borrow() {
            number += 1;
            let id = format!("read-{number}");
            let submission = sender.send(&self.reader.user, &id, vec![3; 32], None);
            let response = sender
                .wait_for_response(submission.await?, self.timeout)
                .await?;
            let message_ref = response
                .message_ref
                .with_context(|| format!("{id} was rejected"))?;
            while let Some(incoming) = self.next_incoming(&reader).await? {
                if let Incoming::Delivery(delivery) = incoming
                    && delivery.envelope.message_ref.map(Cursor::from) >= Some(message_ref)
                {
                    reader.ack(delivery.cursor(), self.timeout).await?;
                    reader.mark_read(&delivery, self.timeout).await?;
                    break;
                }
            }
            let receipt = sender.wait_for_status(&response, Status::Read, self.timeout);
            receipt.await?;
            sleep(SEND_INTERVAL).await;
        }
        sender.record_settled();
        sender.close().await;
        reader.close().await;
        record_drained(self.history, self.reader);
        Ok(())
    }
}
