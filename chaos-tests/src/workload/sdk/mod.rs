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
use roost_client::{Answer, Credentials, Status};
use subprocess::{Process, Program};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::PATIENCE;
use crate::history::History;
use crate::recording_client::{Witness, drained};
use crate::test_cluster::{Servers, TestCluster, device};

/// Pause between two turns, in each of which both users write one message.
const PAUSE: Duration = Duration::from_millis(200);
/// Messages of both users that may wait for their last tick.
const WINDOW: usize = 200;
/// The chat goes on until it has this many turns, because a run with fewer proves nothing.
const TURNS_MIN: usize = 10;
/// The most messages that are read in the first life of the process. Lives get longer as the store grows.
const LIFE_MAX: usize = 20;
/// Longest time from a text to the kill: enough to hit the writes of the store and the send.
const KILL_AFTER_MS: u64 = 20;

/// The two users.
pub struct Sdk {
    history: History,
    servers: Servers,
    program: Program,
    device: Credentials,
    friend: Credentials,
    seed: u64,
}

/// What the SDK has done in a run.
#[derive(Debug)]
pub struct Tally {
    sent: usize,
    received: usize,
    kills: usize,
}

impl Sdk {
    /// The user of the SDK, and the friend.
    pub const USERS: [&str; 2] = ["+15559401", "+15559402"];

    /// Adds the users to the cluster.
    ///
    /// # Errors
    /// When the cluster rejects, or has no certificate.
    pub async fn add(cluster: &TestCluster, seed: u64) -> Result<Self> {
        let [user, friend] = Self::USERS;
        let device = cluster.add_device(user, "program").await?;
        Ok(Self {
            history: cluster.history.clone(),
            servers: cluster.servers(),
            program: Program::new(cluster, &device, friend)?,
            device,
            friend: cluster.add_device(friend, "phone").await?,
            seed,
        })
    }

    /// Chats until `stop` is set, and waits for all ticks.
    ///
    /// # Errors
    /// When a message is rejected, the store forgets one, or the ticks do not come in time.
    pub async fn play(&self, stop: watch::Receiver<bool>) -> Result<Tally> {
        let options = self.servers.options(&self.friend).watch();
        let friend = Witness::listen(&self.history, options, None)?;
        let chat = Chat {
            sdk: self,
            friend: &friend,
            mirror: Mirror::new(&self.history, &device(&self.device), device(&self.friend)),
            chance: StdRng::seed_from_u64(self.seed),
            answers: FuturesUnordered::new(),
            turns: 0,
            kills: 0,
        };
        let tally = tokio::select! {
            tally = chat.play(stop) => tally?,
            Err(error) = self.read(&friend) => return Err(error.context("the friend")),
        };
        friend.close().await;
        Ok(tally)
    }

    /// The friend reads everything at once. Returns only after a failure.
    async fn read(&self, friend: &Witness) -> Result<()> {
        loop {
            let mut last = friend.next().await.context("the client has ended")?;
            while let Some(Some(next)) = friend.next().now_or_never() {
                last = next;
            }
            let (from, cursor) = (&self.device.user, last.cursor());
            friend.ack(cursor, PATIENCE).await?;
            friend.mark_read(from, cursor, PATIENCE).await?;
        }
    }
}

struct Chat<'a> {
    sdk: &'a Sdk,
    friend: &'a Witness,
    mirror: Mirror,
    chance: StdRng,
    /// The next news about each message of the friend, until it is delivered.
    answers: FuturesUnordered<LocalBoxFuture<'a, Result<News, roost_client::Error>>>,
    turns: usize,
    kills: usize,
}

enum News {
    Answer(Answer),
    Tick(Answer),
}

impl Chat<'_> {
    async fn play(mut self, stop: watch::Receiver<bool>) -> Result<Tally> {
        let open = self.talk(stop).await?;
        // Also after a time-out, so that the checker names what is missing.
        self.mirror.settled();
        drained(&self.sdk.history, &self.sdk.device);
        drained(&self.sdk.history, &self.sdk.friend);
        ensure!(
            open == 0,
            "{open} messages have no last tick after {PATIENCE:?}"
        );
        let (sent, received) = (self.mirror.written, self.mirror.received);
        ensure!(
            sent > 0 && received > 0,
            "{sent} messages were sent and {received} received"
        );
        Ok(Tally {
            sent,
            received,
            kills: self.kills,
        })
    }

    /// Returns the number of messages whose ticks did not come in time.
    async fn talk(&mut self, stop: watch::Receiver<bool>) -> Result<usize> {
        let mut process = self.sdk.program.start()?;
        let (mut kill_at, mut written_at) = (self.next_kill(), Instant::now());
        loop {
            let is_over = *stop.borrow() && self.turns >= TURNS_MIN;
            let open = self.answers.len() + self.mirror.written.saturating_sub(self.mirror.read);
            if is_over && open == 0 || written_at.elapsed() > PATIENCE {
                // In the end the file counts, not the memory of a process.
                self.restart(process).await?;
                return Ok(open);
            }
            if is_over || open >= WINDOW {
                self.look(&mut process, None).await?;
            } else if self.mirror.read < kill_at {
                self.turn(&mut process).await?;
                written_at = Instant::now();
            } else {
                process = self.interrupt(process).await?;
                kill_at = self.next_kill();
            }
            sleep(PAUSE).await;
        }
    }

    fn next_kill(&mut self) -> usize {
        let read = self.mirror.read;
        read + self.chance.random_range(1..=LIFE_MAX + read / 4)
    }

    async fn turn(&mut self, process: &mut Process) -> Result<()> {
        let (to, id) = (&self.sdk.device.user, format!("friend-{}", self.turns));
        let pending = self.friend.send(to, &id, text(self.turns), None).await?;
        let response = pending.handle.map(|response| response.map(News::Answer));
        self.answers.push(response.boxed_local());
        self.turns += 1;
        let before = self.mirror.written;
        self.look(process, Some(text(before))).await?;
        let stored = self.mirror.written - before;
        ensure!(stored == 1, "a text was stored {stored} times");
        Ok(())
    }

    /// Kills the process while it sends a text. If the text is not stored, the next turn gives it again.
    async fn interrupt(&mut self, mut process: Process) -> Result<Process> {
        let (text, from) = (text(self.mirror.written), self.mirror.open_from());
        process.ask(Some(text), from).await?;
        let pause_ms = self.chance.random_range(0..=KILL_AFTER_MS);
        sleep(Duration::from_millis(pause_ms)).await;
        self.restart(process).await
    }

    async fn restart(&mut self, process: Process) -> Result<Process> {
        process.kill().await?;
        self.kills += 1;
        self.mirror.reopen();
        let mut process = self.sdk.program.start()?;
        self.look(&mut process, None).await?;
        Ok(process)
    }

    /// Records the store, and then the ticks that the friend had before. Each of them must have its cause in the store.
    async fn look(&mut self, process: &mut Process, text: Option<String>) -> Result<()> {
        let mut news = Vec::new();
        while let Some(Some(next)) = self.answers.next().now_or_never() {
            news.push(next?);
        }
        process.ask(text, self.mirror.open_from()).await?;
        self.mirror.take(process.stored().await?)?;
        news.into_iter().try_for_each(|news| self.hear(news))
    }

    fn hear(&mut self, news: News) -> Result<()> {
        let friend = self.friend;
        match news {
            News::Tick(response) => friend.record_tick(&response),
            News::Answer(response) => {
                friend.record_answer(&response);
                if !response.is_accepted() {
                    bail!("{} was rejected: {:?}", response.id, response.error);
                }
                self.answers.push(Box::pin(async move {
                    let tick = friend.client().wait_status(&response, Status::Delivered);
                    tick.await.map(News::Tick)
                }));
            }
        }
        Ok(())
    }
}

/// The text of a user's message with this number.
fn text(number: usize) -> String {
    format!("message {number}")
}

impl fmt::Display for Tally {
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
