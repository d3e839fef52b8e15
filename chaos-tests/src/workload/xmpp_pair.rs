//! One person writes to another, and both have only XMPP. Their connections break, they come back at other nodes, and the sender
//! sends again what was not acknowledged. Every acknowledged message must arrive, in order.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{Rng as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::PATIENCE;
use crate::xmpp::{Account, XmppClient, attribute};

/// Interval between two messages.
const EVERY: Duration = Duration::from_millis(20);
/// Messages that may be unacknowledged.
const WINDOW: u64 = 100;
/// Pause before the next connection.
const PAUSE: Duration = Duration::from_millis(200);
/// The longest time that a client stays at one node.
const STAY: Duration = Duration::from_secs(40);
/// Messages that the receiver takes before its connection breaks.
const TURN_MAX: u64 = 1_000;
/// A run with fewer messages proves nothing.
const MESSAGES_MIN: u64 = 100;
/// Message ids begin like this. They are long enough to be used as ids by the server.
const ID: &str = "talk-0123456789-";

/// The two people.
pub struct Talkers {
    /// The nodes' ports for XMPP that begin with TLS.
    pub nodes: Vec<SocketAddr>,
    /// The nodes' certificate.
    pub certificate: PathBuf,
    /// Who writes.
    pub sender: Account,
    /// Who reads.
    pub receiver: Account,
    /// Seed of all random choices.
    pub seed: u64,
}

/// The sender's messages have the numbers 0, 1, 2, ...
#[derive(Default)]
struct Sent {
    next: u64,
    /// The server has acknowledged all before this one.
    acked: u64,
}

#[derive(Default)]
struct Heard {
    next: u64,
    /// A message that came too early.
    beyond: Option<u64>,
}

impl Talkers {
    /// Writes until `stop` is set, and reads until everything has arrived. Returns the number of messages.
    ///
    /// # Errors
    /// When a message is lost or comes too early, or does not arrive in time.
    pub async fn play(&self, stop: watch::Receiver<bool>) -> Result<u64> {
        let total = watch::Sender::new(None);
        let sending = async {
            let sent = self.send(stop).await.context("the sender")?;
            total.send_replace(Some(sent));
            Ok(())
        };
        let receiving = async { self.receive(&total).await.context("the receiver") };
        let ((), received) = futures::try_join!(sending, receiving)?;
        ensure!(received >= MESSAGES_MIN, "only {received} messages");
        Ok(received)
    }

    async fn connect(&self, turn: usize, account: &Account) -> Result<XmppClient> {
        let node = self.nodes[turn % self.nodes.len()];
        let mut client = XmppClient::log_in_tls(node, &self.certificate, account).await?;
        client.bind().await?;
        client.say("<enable xmlns='urn:xmpp:sm:3'/>").await?;
        client.until("<enabled").await?;
        client.until("/>").await?;
        Ok(client)
    }

    async fn send(&self, stop: watch::Receiver<bool>) -> Result<u64> {
        let (mut sent, mut stopped_at) = (Sent::default(), None);
        for turn in 0.. {
            let talk = timeout(STAY, self.talk(turn, &mut sent, &stop)).await;
            if let Ok(Ok(())) = talk {
                break;
            }
            if *stop.borrow() {
                let stopped_at = stopped_at.get_or_insert_with(Instant::now);
                let left = sent.next - sent.acked;
                ensure!(
                    stopped_at.elapsed() < PATIENCE,
                    "{left} messages are open: {talk:?}"
                );
            }
            sleep(PAUSE).await;
        }
        Ok(sent.next)
    }

    /// Sends over one connection. Returns when `stop` is set and everything is acknowledged.
    async fn talk(&self, turn: usize, sent: &mut Sent, stop: &watch::Receiver<bool>) -> Result<()> {
        let mut client = self.connect(turn, &self.sender).await?;
        let first = sent.acked;
        for number in first..sent.next {
            client.say(&self.message(number)).await?;
        }
        let mut next_at = Instant::now();
        loop {
            let is_stopped = *stop.borrow();
            if is_stopped && sent.acked == sent.next {
                return client.say("</stream:stream>").await;
            }
            let may_send = !is_stopped && sent.next - sent.acked < WINDOW;
            tokio::select! {
                element = client.element() => {
                    let element = element?;
                    if element.starts_with("<a ") {
                        let count: u64 = attribute(&element, "h").context("no count")?.parse()?;
                        sent.acked = sent.acked.max(first + count);
                    } else if element.starts_with("<message") && element.contains("type='error'") {
                        bail!("rejected: {element}");
                    }
                }
                () = sleep_until(next_at), if may_send => {
                    client.say(&self.message(sent.next)).await?;
                    sent.next += 1;
                    next_at = Instant::now() + EVERY;
                }
            }
        }
    }

    fn message(&self, number: u64) -> String {
        let to = &self.receiver.user;
        format!(
            "<message type='chat' id='{ID}{number}' to='{to}@localhost'><body>{number}</body></message>"
        )
    }

    async fn receive(&self, total: &watch::Sender<Option<u64>>) -> Result<u64> {
        let mut chance = StdRng::seed_from_u64(self.seed);
        let (mut heard, mut stopped_at) = (Heard::default(), None);
        for turn in 1.. {
            let quota = chance.random_range(1..=TURN_MAX);
            // A connection that breaks is usual.
            let listened = timeout(STAY, self.listen(turn, &mut heard, quota, total)).await;
            drop(listened);
            sleep(PAUSE).await;
            if let Some(beyond) = heard.beyond {
                bail!("message {beyond} came, but {} did not", heard.next);
            }
            let Some(total) = *total.borrow() else {
                continue;
            };
            if heard.next >= total {
                break;
            }
            let stopped_at = stopped_at.get_or_insert_with(Instant::now);
            let came = heard.next;
            ensure!(stopped_at.elapsed() < PATIENCE, "{came} of {total} came");
        }
        Ok(heard.next)
    }

    /// Receives over one connection, which breaks before the last messages are acknowledged.
    async fn listen(
        &self,
        turn: usize,
        heard: &mut Heard,
        quota: u64,
        total: &watch::Sender<Option<u64>>,
    ) -> Result<()> {
        let mut client = self.connect(turn, &self.receiver).await?;
        client.say("<presence/>").await?;
        let (mut stanzas, end) = (0_u64, heard.next + quota);
        let mut total = total.subscribe();
        while heard.next < end && *total.borrow_and_update() != Some(heard.next) {
            let element = tokio::select! {
                element = client.element() => element?,
                // The last message may come before its sender knows the total.
                Ok(_) = total.changed() => continue,
            };
            if element.starts_with("<r ") {
                let response = format!("<a xmlns='urn:xmpp:sm:3' h='{stanzas}'/>");
                client.say(&response).await?;
                continue;
            }
            stanzas += 1;
            let id = attribute(&element, "id").and_then(|id| id.strip_prefix(ID));
            let Some(id) = id.filter(|_| element.starts_with("<message")) else {
                continue;
            };
            match id.parse::<u64>()? {
                number if number == heard.next => heard.next += 1,
                number if number < heard.next => {}
                number => {
                    heard.beyond = Some(number);
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
