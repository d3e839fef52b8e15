//! A device that uses an SDK chats with a peer that uses the Rust client. Both send continuously.
//!
//! A message or receipt counts only once it is in the SDK's store. The SDK's process is killed
//! periodically, but only after it has made progress. Otherwise, a restart could hide the fact that
//! the SDK fails to reconnect on its own.

mod history_adapter;
mod subprocess;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use history_adapter::StoreMirror;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_client::{Credentials, Incoming, SendResult, Status};
use subprocess::{SdkLauncher, SdkProcess};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::DELIVERY_TIMEOUT;
use roost_checker::history::History;
use roost_test_harness::recording_client::{RecordingClient, record_drained};
use roost_test_harness::test_cluster::{Servers, TestCluster, device};

/// Delay between turns. In each turn, both users send one message.
const TURN_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of messages, across both users, that are waiting for their final receipt.
const OUTSTANDING_MESSAGES_MAX: usize = 200;
/// Minimum number of turns for a run to be meaningful. The chat continues until this number is
/// reached.
const TURNS_MIN: usize = 10;
/// Maximum number of the SDK's messages that the peer reads before the first kill. The interval
/// between kills increases as the store grows.
const READS_BEFORE_KILL_MAX: usize = 20;
/// Maximum delay between submitting a message and the kill, long enough for the kill to interrupt
/// the store writes or the send.
const KILL_DELAY_MAX_MS: u64 = 20;

/// The SDK under test.
#[derive(Clone, Copy, Debug)]
pub enum SdkKind {
    /// The SDK for browsers and Node.js.
    TypeScript,
    /// `roost-sdk`.
    Native,
}

/// The two users of the SDK workload.
pub struct SdkWorkload {
    history: History,
    servers: Servers,
    launcher: SdkLauncher,
    device: Credentials,
    peer: Credentials,
    seed: u64,
}

/// Statistics for the SDK in a run.
#[derive(Debug)]
pub struct SdkStats {
    sent: usize,
    received: usize,
    kills: usize,
}

impl SdkWorkload {
    /// The user of each kind of SDK, and its peer.
    pub const USERS: [[&str; 2]; 2] = [["+15559401", "+15559402"], ["+15559403", "+15559404"]];

    /// Adds the users to the cluster.
    ///
    /// # Errors
    /// Fails if the cluster rejects the request or has no certificate.
    pub async fn add(cluster: &TestCluster, kind: SdkKind, seed: u64) -> Result<Self> {
        let [user, peer] = Self::USERS[kind as usize];
        let device = cluster.add_device(user, "bot").await?;
        Ok(Self {
            history: cluster.history.clone(),
            servers: cluster.servers(),
            launcher: SdkLauncher::new(kind, cluster, &device, peer)?,
            device,
            peer: cluster.add_device(peer, "phone").await?,
            seed,
        })
    }

    /// Chats until `stop` is set, then waits for all receipts.
    ///
    /// # Errors
    /// Fails if a message is rejected, the store loses one, or the receipts do not arrive in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<SdkStats> {
        let options = self.servers.options(&self.peer).watch();
        let peer = RecordingClient::listen(&self.history, options, None)?;
        let chat = Chat {
            sdk: self,
            peer: &peer,
            mirror: StoreMirror::new(&self.history, &device(&self.device), device(&self.peer)),
            rng: StdRng::seed_from_u64(self.seed),
            updates: FuturesUnordered::new(),
            turns: 0,
            kills: 0,
        };
        let stats = tokio::select! {
            stats = chat.run(stop) => stats?,
            Err(error) = self.read_forever(&peer) => return Err(error.context("the peer failed")),
        };
        peer.close().await;
        Ok(stats)
    }

    /// Makes the peer ack each message and mark it as read immediately. Returns only on failure.
    async fn read_forever(&self, peer: &RecordingClient) -> Result<()> {
        loop {
            let first = peer.next().await.context("the client has stopped")?;
            let mut entries = vec![first];
            entries.extend(std::iter::from_fn(|| peer.next().now_or_never()?));
            peer.ack(entries[entries.len() - 1].cursor(), DELIVERY_TIMEOUT)
                .await?;
            let is_message = |entry: &&Incoming| matches!(entry, Incoming::Delivery(_));
            if let Some(Incoming::Delivery(last)) = entries.iter().rfind(is_message) {
                peer.mark_read(last, DELIVERY_TIMEOUT).await?;
            }
        }
    }
}

struct Chat<'a> {
    sdk: &'a SdkWorkload,
    peer: &'a RecordingClient,
    mirror: StoreMirror,
    rng: StdRng,
    /// Futures for the next status update of each of the peer's undelivered messages.
    updates: FuturesUnordered<LocalBoxFuture<'a, Result<SendUpdate, roost_client::Error>>>,
    turns: usize,
    kills: usize,
}

enum SendUpdate {
    Response(SendResult),
    Receipt(SendResult),
}

impl Chat<'_> {
    async fn run(mut self, stop: watch::Receiver<bool>) -> Result<SdkStats> {
        let outstanding = self.exchange_messages(stop).await?;
        // Record these events even after a timeout, so that the checker reports what is missing.
        self.mirror.record_settled();
        record_drained(&self.sdk.history, &self.sdk.device);
        record_drained(&self.sdk.history, &self.sdk.peer);
        ensure!(
            outstanding == 0,
            "{outstanding} messages are still waiting for their final receipt after \
             {DELIVERY_TIMEOUT:?}"
        );
        let sent = self.mirror.sent_count;
        let received = self.mirror.received_count;
        ensure!(
            sent > 0 && received > 0,
            "{sent} messages were sent and {received} received"
        );
        Ok(SdkStats {
            sent,
            received,
            kills: self.kills,
        })
    }

    /// Chats until `stop` is set and all receipts have arrived, or until a timeout. Returns the
    /// number of messages whose receipts did not arrive in time.
    async fn exchange_messages(&mut self, stop: watch::Receiver<bool>) -> Result<usize> {
        let mut process = self.sdk.launcher.start()?;
        let mut kill_at_read_count = self.next_kill_threshold();
        let mut last_sent_at = Instant::now();
        loop {
            let is_stopped = *stop.borrow() && self.turns >= TURNS_MIN;
            let outstanding = self.updates.len()
                + self
                    .mirror
                    .sent_count
                    .saturating_sub(self.mirror.read_count);
            if is_stopped && outstanding == 0 || last_sent_at.elapsed() > DELIVERY_TIMEOUT {
                // Restart once more, so that the final state comes from the store file rather than
                // from the process's memory.
                self.restart(process).await?;
                return Ok(outstanding);
            }
            if is_stopped || outstanding >= OUTSTANDING_MESSAGES_MAX {
                self.sync_store(&mut process, None).await?;
            } else if self.mirror.read_count < kill_at_read_count {
                self.run_turn(&mut process).await?;
                last_sent_at = Instant::now();
            } else {
                process = self.kill_during_send(process).await?;
                kill_at_read_count = self.next_kill_threshold();
            }
            sleep(TURN_INTERVAL).await;
        }
    }

    fn next_kill_threshold(&mut self) -> usize {
        let read_count = self.mirror.read_count;
        read_count
            + self
                .rng
                .random_range(1..=READS_BEFORE_KILL_MAX + read_count / 4)
    }

    async fn run_turn(&mut self, process: &mut SdkProcess) -> Result<()> {
        let to = &self.sdk.device.user;
        let id = format!("friend-{}", self.turns);
        let pending = self
            .peer
            .send(to, &id, message_text(self.turns), None)
            .await?;
        let response = pending
            .handle
            .map(|response| response.map(SendUpdate::Response));
        self.updates.push(response.boxed_local());
        self.turns += 1;
        let sent_before = self.mirror.sent_count;
        self.sync_store(process, Some(message_text(sent_before)))
            .await?;
        let stored_count = self.mirror.sent_count - sent_before;
        ensure!(
            stored_count == 1,
            "a message was stored {stored_count} times"
        );
        Ok(())
    }

    /// Kills the process while it sends a message. If the message was not stored, the next turn
    /// resubmits it.
    async fn kill_during_send(&mut self, mut process: SdkProcess) -> Result<SdkProcess> {
        let text = message_text(self.mirror.sent_count);
        let from = self.mirror.first_mutable_local_id();
        process.send_request(Some(text), from).await?;
        let delay_ms = self.rng.random_range(0..=KILL_DELAY_MAX_MS);
        sleep(Duration::from_millis(delay_ms)).await;
        self.restart(process).await
    }

    async fn restart(&mut self, process: SdkProcess) -> Result<SdkProcess> {
        process.kill().await?;
        self.kills += 1;
        self.mirror.recheck_all();
        let mut process = self.sdk.launcher.start()?;
        self.sync_store(&mut process, None).await?;
        Ok(process)
    }

    /// Records the changes in the SDK's store, followed by the receipts that the peer received
    /// before the store was read. The event that caused each of those receipts must already be in
    /// the store.
    async fn sync_store(&mut self, process: &mut SdkProcess, text: Option<String>) -> Result<()> {
        let mut updates = Vec::new();
        while let Some(Some(next)) = self.updates.next().now_or_never() {
            updates.push(next?);
        }
        process
            .send_request(text, self.mirror.first_mutable_local_id())
            .await?;
        self.mirror.apply(process.read_snapshot().await?)?;
        updates
            .into_iter()
            .try_for_each(|updates| self.handle_update(updates))
    }

    fn handle_update(&mut self, update: SendUpdate) -> Result<()> {
        let peer = self.peer;
        match update {
            SendUpdate::Receipt(response) => peer.record_receipt(&response),
            SendUpdate::Response(response) => {
                peer.record_response(&response);
                if !response.is_accepted() {
                    bail!("{} was rejected: {:?}", response.id, response.error);
                }
                self.updates.push(Box::pin(async move {
                    let receipt = peer.client().wait_status(&response, Status::Delivered);
                    receipt.await.map(SendUpdate::Receipt)
                }));
            }
        }
        Ok(())
    }
}

/// Returns the text of the message with the given number.
fn message_text(number: usize) -> String {
    format!("message {number}")
}

impl fmt::Display for SdkStats {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            sent,
            received,
            kills,
        } = self;
        write!(
            f,
            "sent {sent} messages, received {received}, and was killed {kills} times"
        )
    }
}
