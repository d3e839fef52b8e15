//! The client library in TypeScript, under Node.js, in a chat with a friend who has the library in Rust. Both write all the time.
//!
//! Only what is in the SDK's store counts as written, received or ticked. Its process is killed now and then, but only after
//! progress: a restart must not rescue an SDK that does not reconnect by itself.

mod mirror;
mod subprocess;

use std::fmt;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use mirror::Mirror;
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use roost_client::{Credentials, SendResult, Status};
use subprocess::{SdkLauncher, SdkProcess};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::DELIVERY_TIMEOUT;
use crate::history::History;
use crate::recording_client::{RecordingClient, record_drained};
use crate::test_cluster::{Servers, TestCluster, device};

/// Pause between two turns, in each of which both users write one message.
const TURN_INTERVAL: Duration = Duration::from_millis(200);
/// Messages of both users that may wait for their last tick.
const WINDOW: usize = 200;
/// The chat goes on until it has this many turns, because a run with fewer proves nothing.
const TURNS_MIN: usize = 10;
/// The most messages that are read in the first life of the process. Lives get longer as the store grows.
const READS_BEFORE_KILL_MAX: usize = 20;
/// Longest time from a text to the kill: enough to hit the writes of the store and the send.
const KILL_DELAY_MAX_MS: u64 = 20;

/// The two users.
pub struct SdkWorkload {
    history: History,
    servers: Servers,
    launcher: SdkLauncher,
    device: Credentials,
    peer: Credentials,
    seed: u64,
}

/// What the SDK has done in a run.
#[derive(Debug)]
pub struct SdkStats {
    sent: usize,
    received: usize,
    kills: usize,
}

impl SdkWorkload {
    /// The user of the SDK, and the friend.
    pub const USERS: [&str; 2] = ["+15559401", "+15559402"];

    /// Adds the users to the cluster.
    ///
    /// # Errors
    /// When the cluster rejects, or has no certificate.
    pub async fn add(cluster: &TestCluster, seed: u64) -> Result<Self> {
        let [user, peer] = Self::USERS;
        let device = cluster.add_device(user, "program").await?;
        Ok(Self {
            history: cluster.history.clone(),
            servers: cluster.servers(),
            launcher: SdkLauncher::new(cluster, &device, peer)?,
            device,
            peer: cluster.add_device(peer, "phone").await?,
            seed,
        })
    }

    /// Chats until `stop` is set, and waits for all ticks.
    ///
    /// # Errors
    /// When a message is rejected, the store forgets one, or the ticks do not come in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<SdkStats> {
        let options = self.servers.options(&self.peer).watch();
        let peer = RecordingClient::listen(&self.history, options, None)?;
        let chat = Chat {
            sdk: self,
            peer: &peer,
            mirror: Mirror::new(&self.history, &device(&self.device), device(&self.peer)),
            rng: StdRng::seed_from_u64(self.seed),
            updates: FuturesUnordered::new(),
            turns: 0,
            kills: 0,
        };
        let stats = tokio::select! {
            stats = chat.run(stop) => stats?,
            Err(error) = self.read_forever(&peer) => return Err(error.context("the friend")),
        };
        peer.close().await;
        Ok(stats)
    }

    /// The friend reads everything at once. Returns only after a failure.
    async fn read_forever(&self, peer: &RecordingClient) -> Result<()> {
        loop {
            let mut last = peer.next().await.context("the client has ended")?;
            while let Some(Some(next)) = peer.next().now_or_never() {
                last = next;
            }
            let (from, cursor) = (&self.device.user, last.cursor());
            peer.ack(cursor, DELIVERY_TIMEOUT).await?;
            peer.mark_read(from, cursor, DELIVERY_TIMEOUT).await?;
        }
    }
}

struct Chat<'a> {
    sdk: &'a SdkWorkload,
    peer: &'a RecordingClient,
    mirror: Mirror,
    rng: StdRng,
    /// The next news about each message of the friend, until it is delivered.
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
        // Also after a time-out, so that the checker names what is missing.
        self.mirror.record_settled();
        record_drained(&self.sdk.history, &self.sdk.device);
        record_drained(&self.sdk.history, &self.sdk.peer);
        ensure!(
            outstanding == 0,
            "{outstanding} messages have no last tick after {DELIVERY_TIMEOUT:?}"
        );
        let (sent, received) = (self.mirror.written, self.mirror.received);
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

    /// Returns the number of messages whose ticks did not come in time.
    async fn exchange_messages(&mut self, stop: watch::Receiver<bool>) -> Result<usize> {
        let mut process = self.sdk.launcher.start()?;
        let (mut kill_at, mut written_at) = (self.next_kill(), Instant::now());
        loop {
            let is_stopped = *stop.borrow() && self.turns >= TURNS_MIN;
            let outstanding =
                self.updates.len() + self.mirror.written.saturating_sub(self.mirror.read);
            if is_stopped && outstanding == 0 || written_at.elapsed() > DELIVERY_TIMEOUT {
                // In the end the file counts, not the memory of a process.
                self.restart(process).await?;
                return Ok(outstanding);
            }
            if is_stopped || outstanding >= WINDOW {
                self.sync_store(&mut process, None).await?;
            } else if self.mirror.read < kill_at {
                self.run_turn(&mut process).await?;
                written_at = Instant::now();
            } else {
                process = self.kill_during_send(process).await?;
                kill_at = self.next_kill();
            }
            sleep(TURN_INTERVAL).await;
        }
    }

    fn next_kill(&mut self) -> usize {
        let read = self.mirror.read;
        read + self.rng.random_range(1..=READS_BEFORE_KILL_MAX + read / 4)
    }

    async fn run_turn(&mut self, process: &mut SdkProcess) -> Result<()> {
        let (to, id) = (&self.sdk.device.user, format!("friend-{}", self.turns));
        let pending = self
            .peer
            .send(to, &id, message_text(self.turns), None)
            .await?;
        let response = pending
            .handle
            .map(|response| response.map(SendUpdate::Response));
        self.updates.push(response.boxed_local());
        self.turns += 1;
        let before = self.mirror.written;
        self.sync_store(process, Some(message_text(before))).await?;
        let stored = self.mirror.written - before;
        ensure!(stored == 1, "a text was stored {stored} times");
        Ok(())
    }

    /// Kills the process while it sends a text. If the text is not stored, the next turn gives it again.
    async fn kill_during_send(&mut self, mut process: SdkProcess) -> Result<SdkProcess> {
        let (text, from) = (
            message_text(self.mirror.written),
            self.mirror.first_mutable_order(),
        );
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

    /// Records the store, and then the ticks that the friend had before. Each of them must have its cause in the store.
    async fn sync_store(&mut self, process: &mut SdkProcess, text: Option<String>) -> Result<()> {
        let mut updates = Vec::new();
        while let Some(Some(next)) = self.updates.next().now_or_never() {
            updates.push(next?);
        }
        process
            .send_request(text, self.mirror.first_mutable_order())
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

/// The text of a user's message with this number.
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
            "the SDK sent {sent} messages and received {received}, and was killed {kills} times"
        )
    }
}
