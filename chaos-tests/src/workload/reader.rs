//! A user who marks each message as read, and a sender who waits for the read receipt.

use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_client::{Credentials, Incoming, Status};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::PATIENCE;
use crate::history::History;
use crate::recording_client::{Witness, drained};
use crate::test_cluster::Servers;

/// Pause between two messages.
const PAUSE: Duration = Duration::from_millis(100);

/// One message after the other. Each is read before the next is sent.
#[derive(Debug)]
pub struct Reader<'a> {
    /// The history of the clients.
    pub history: &'a History,
    /// The nodes.
    pub servers: &'a Servers,
    /// The sender.
    pub writer: &'a Credentials,
    /// The user who reads.
    pub reader: &'a Credentials,
    /// Limit for each step.
    pub limit: Duration,
}

impl Reader<'_> {
    async fn next(&self, reader: &Witness) -> Result<Option<Incoming>> {
        let next = timeout(PATIENCE, reader.next()).await;
        next.inspect_err(|_| drained(self.history, self.reader))
            .context("an accepted message did not arrive at the reader")
    }

    /// Repeats until `stop` is set.
    ///
    /// # Errors
    /// When a message does not arrive, or the sender is not told in time that it was read.
    pub async fn play(&self, stop: watch::Receiver<bool>) -> Result<()> {
        let writer = Witness::connect(self.history, self.servers.options(self.writer).watch())?;
        let reader = Witness::listen(self.history, self.servers.options(self.reader), None)?;
        let mut number = 0;
        while !*stop.borrow() {
            number += 1;
            let id = format!("read-{number}");
            let sent = writer.send(&self.reader.user, &id, vec![3; 32], None);
            let response = writer.answer(sent.await?, self.limit).await?;
            let place = response
                .place
                .with_context(|| format!("{id} was rejected"))?;
            while let Some(incoming) = self.next(&reader).await? {
                let cursor = incoming.cursor();
                if matches!(incoming, Incoming::Delivery(_)) && cursor >= place {
                    reader.ack(cursor, self.limit).await?;
                    let from = &self.writer.user;
                    reader.mark_read(from, cursor, self.limit).await?;
                    break;
                }
            }
            let told = writer.wait_status(&response, Status::Read, self.limit);
            told.await?;
            sleep(PAUSE).await;
        }
        writer.settled();
        writer.close().await;
        reader.close().await;
        drained(self.history, self.reader);
        Ok(())
    }
}
