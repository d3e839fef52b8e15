//! Users who stay offline until their messages have expired, or until one sender has filled its share of their queue.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::stream::{FuturesUnordered, StreamExt as _, TryStreamExt as _};
use roost_client::{Code, Credentials, Cursor, Incoming, Status};
use tokio::sync::watch;
use tokio::time::timeout;

use super::PATIENCE;
use crate::history::History;
use crate::recording_client::{Witness, drained};
use crate::test_cluster::Servers;

/// Number of expiring messages, and their time to live.
const EXPIRING: usize = 20;
const EXPIRING_TTL: Duration = Duration::from_secs(2);
/// Messages beyond a sender's share of a queue. The share is between a half and five eighths of the queue.
const BEYOND: usize = 50;
/// Pause before a queue is filled again.
const HOARDING_PAUSE: Duration = Duration::from_secs(60);
/// Number of entries between two acknowledgements.
const ACK_EVERY: usize = 100;
/// Maximum number of messages in flight.
const PIPELINE: usize = 500;
/// After a silence of this length, no more entries are expected.
const SILENCE: Duration = Duration::from_secs(2);

/// Two offline users, and a sender who writes to them.
#[derive(Debug)]
pub struct Absent<'a> {
    /// The history of the clients.
    pub history: &'a History,
    /// The nodes.
    pub servers: &'a Servers,
    /// The sender.
    pub writer: &'a Credentials,
    /// The user whose messages expire.
    pub forgetful: &'a Credentials,
    /// The user whose queue one sender fills as far as allowed.
    pub hoarder: &'a Credentials,
    /// Bound of a queue, in entries.
    pub entries_max: usize,
    /// Limit for each wait.
    pub limit: Duration,
}

impl Absent<'_> {
    /// Repeats until `stop` is set: fills the sender's share of one queue, and lets messages in the other queue expire until
    /// the sender is told. At the end both users come online and receive the rest.
    ///
    /// # Errors
    /// When an answer is wrong, or does not arrive in time.
    pub async fn play(&self, stop: watch::Receiver<bool>) -> Result<()> {
        futures::try_join!(
            async {
                self.hoard(stop.clone())
                    .await
                    .context("the user with the full queue")
            },
            async {
                self.forget(stop.clone())
                    .await
                    .context("the user whose messages expire")
            }
        )?;
        Ok(())
    }

    async fn hoard(&self, mut stop: watch::Receiver<bool>) -> Result<()> {
        let mut round = 0;
        while !*stop.borrow() {
            let writer = self.write()?;
            let accepted = self.fill(&writer, round).await?;
            writer.close().await;
            self.collect(self.hoarder, accepted).await?;
            round += 1;
            // The sender of `stop` lives longer than this wait.
            let _ = timeout(HOARDING_PAUSE, stop.wait_for(|stop| *stop)).await;
        }
        Ok(())
    }

    async fn forget(&self, stop: watch::Receiver<bool>) -> Result<()> {
        let writer = self.write()?;
        let mut round = 0;
        while !*stop.borrow() {
            self.expire(&writer, round).await?;
            round += 1;
        }
        writer.settled();
        writer.close().await;
        self.collect(self.forgetful, 0).await
    }

    fn write(&self) -> Result<Witness> {
        let options = self.servers.options(self.writer);
        Witness::connect(self.history, options.watch())
    }

    async fn fill(&self, writer: &Witness, round: usize) -> Result<usize> {
        let (mut pending, mut responses) = (FuturesUnordered::new(), Vec::new());
        for number in 0..self.entries_max * 5 / 8 + BEYOND {
            let id = format!("full-{round}-{number}");
            let sent = writer.send(&self.hoarder.user, &id, vec![1; 32], None);
            pending.push(writer.answer(sent.await?, self.limit));
            if pending.len() >= PIPELINE {
                responses.extend(pending.next().await.transpose()?);
            }
        }
        responses.extend(pending.try_collect::<Vec<_>>().await?);
        let accepted = responses
            .iter()
            .filter(|response| response.is_accepted())
            .count();
        let rejected = responses.iter().filter(|response| {
            let error = response.error.as_ref();
            error.is_some_and(|error| error.code == Code::SenderQuota)
        });
        let share = self.entries_max / 2..self.entries_max * 5 / 8;
        ensure!(
            share.contains(&accepted) && accepted + rejected.count() == responses.len(),
            "a queue with a bound of {} entries accepted {accepted} of {} messages from one sender",
            self.entries_max,
            responses.len()
        );
        Ok(accepted)
    }

    async fn expire(&self, writer: &Witness, round: usize) -> Result<()> {
        let mut responses = Vec::new();
        for number in 0..EXPIRING {
            let id = format!("expiring-{round}-{number}");
            let ttl = Some(EXPIRING_TTL);
            let sent = writer
                .send(&self.forgetful.user, &id, vec![2; 32], ttl)
                .await?;
            responses.push(writer.answer(sent, self.limit).await?);
        }
        for response in &responses {
            let told = writer
                .wait_status(response, Status::Expired, self.limit)
                .await?;
            ensure!(
                told.status == Status::Expired,
                "{} is {:?}, not expired",
                told.id,
                told.status
            );
        }
        Ok(())
    }

    /// Receives and acknowledges everything in the queue.
    async fn collect(&self, device: &Credentials, wanted: usize) -> Result<()> {
        let listener = Witness::listen(self.history, self.servers.options(device), None)?;
        let (mut came, mut last) = (0, None::<Cursor>);
        loop {
            // An expired range is reported in any number of pieces, so only a silence shows that it is complete.
            let patience = if came < wanted { PATIENCE } else { SILENCE };
            let Ok(Some(incoming)) = timeout(patience, listener.next()).await else {
                break;
            };
            came += usize::from(matches!(incoming, Incoming::Delivery(_)));
            last = Some(incoming.cursor());
            if came.is_multiple_of(ACK_EVERY) {
                listener.ack_soon(incoming.cursor());
            }
        }
        if let Some(last) = last {
            listener.ack(last, self.limit).await?;
        }
        listener.close().await;
        drained(self.history, device);
        ensure!(came >= wanted, "only {came} of {wanted} entries arrived");
        Ok(())
    }
}
