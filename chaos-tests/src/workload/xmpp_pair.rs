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

use super::DELIVERY_TIMEOUT;
use crate::xmpp::{Account, XmppClient, attribute};

/// Interval between two messages.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Messages that may be unacknowledged.
const WINDOW: u64 = 100;
/// Pause before the next connection.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// The longest time that a client stays at one node.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(40);
/// Messages that the receiver takes before its connection breaks.
const CONNECTION_MESSAGES_MAX: u64 = 1_000;
/// A run with fewer messages proves nothing.
const MESSAGES_MIN: u64 = 100;
/// Message ids begin like this. They are long enough to be used as ids by the server.
const ID_PREFIX: &str = "talk-0123456789-";

/// The two people.
pub struct XmppPair {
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
struct SendProgress {
    next: u64,
    /// The server has acknowledged all before this one.
    acked: u64,
}

#[derive(Default)]
struct ReceiveProgress {
    next: u64,
    /// A message that came too early.
    out_of_order: Option<u64>,
}

impl XmppPair {
    /// Writes until `stop` is set, and reads until everything has arrived. Returns the number of messages.
    ///
    /// # Errors
    /// When a message is lost or comes too early, or does not arrive in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<u64> {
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

    async fn connect(&self, attempt: usize, account: &Account) -> Result<XmppClient> {
        let node = self.nodes[attempt % self.nodes.len()];
        let mut client = XmppClient::log_in_tls(node, &self.certificate, account).await?;
        client.bind().await?;
        client.send_raw("<enable xmlns='urn:xmpp:sm:3'/>").await?;
        client.read_until("<enabled").await?;
        client.read_until("/>").await?;
        Ok(client)
    }

    async fn send(&self, stop: watch::Receiver<bool>) -> Result<u64> {
        let (mut sent, mut stopped_at) = (SendProgress::default(), None);
        for attempt in 0.. {
            let result = timeout(
                CONNECTION_LIFETIME,
                self.send_session(attempt, &mut sent, &stop),
            )
            .await;
            if let Ok(Ok(())) = result {
                break;
            }
            if *stop.borrow() {
                let stopped_at = stopped_at.get_or_insert_with(Instant::now);
                let unacked = sent.next - sent.acked;
                ensure!(
                    stopped_at.elapsed() < DELIVERY_TIMEOUT,
                    "{unacked} messages are open: {result:?}"
                );
            }
            sleep(RECONNECT_DELAY).await;
        }
        Ok(sent.next)
    }

    /// Sends over one connection. Returns when `stop` is set and everything is acknowledged.
    async fn send_session(
        &self,
        attempt: usize,
        sent: &mut SendProgress,
        stop: &watch::Receiver<bool>,
    ) -> Result<()> {
        let mut client = self.connect(attempt, &self.sender).await?;
        let first = sent.acked;
        for number in first..sent.next {
            client.send_raw(&self.format_message(number)).await?;
        }
        let mut next_at = Instant::now();
        loop {
            let is_stopped = *stop.borrow();
            if is_stopped && sent.acked == sent.next {
                return client.send_raw("</stream:stream>").await;
            }
            let may_send = !is_stopped && sent.next - sent.acked < WINDOW;
            tokio::select! {
                element = client.read_element() => {
                    let element = element?;
                    if element.starts_with("<a ") {
                        let count: u64 = attribute(&element, "h").context("no count")?.parse()?;
                        sent.acked = sent.acked.max(first + count);
                    } else if element.starts_with("<message") && element.contains("type='error'") {
                        bail!("rejected: {element}");
                    }
                }
                () = sleep_until(next_at), if may_send => {
                    client.send_raw(&self.format_message(sent.next)).await?;
                    sent.next += 1;
                    next_at = Instant::now() + SEND_INTERVAL;
                }
            }
        }
    }

    fn format_message(&self, number: u64) -> String {
        let to = &self.receiver.user;
        format!(
            "<message type='chat' id='{ID_PREFIX}{number}' to='{to}@localhost'><body>{number}</body></message>"
        )
    }

    async fn receive(&self, total: &watch::Sender<Option<u64>>) -> Result<u64> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let (mut progress, mut stopped_at) = (ReceiveProgress::default(), None);
        for attempt in 1.. {
            let quota = rng.random_range(1..=CONNECTION_MESSAGES_MAX);
            // A connection that breaks is usual.
            let result = timeout(
                CONNECTION_LIFETIME,
                self.receive_session(attempt, &mut progress, quota, total),
            )
            .await;
            drop(result);
            sleep(RECONNECT_DELAY).await;
            if let Some(out_of_order) = progress.out_of_order {
                bail!("message {out_of_order} came, but {} did not", progress.next);
            }
            let Some(total) = *total.borrow() else {
                continue;
            };
            if progress.next >= total {
                break;
            }
            let stopped_at = stopped_at.get_or_insert_with(Instant::now);
            let received = progress.next;
            ensure!(
                stopped_at.elapsed() < DELIVERY_TIMEOUT,
                "{received} of {total} came"
            );
        }
        Ok(progress.next)
    }

    /// Receives over one connection, which breaks before the last messages are acknowledged.
    async fn receive_session(
        &self,
        attempt: usize,
        progress: &mut ReceiveProgress,
        quota: u64,
        total: &watch::Sender<Option<u64>>,
    ) -> Result<()> {
        let mut client = self.connect(attempt, &self.receiver).await?;
        client.send_raw("<presence/>").await?;
        let (mut stanzas, end) = (0_u64, progress.next + quota);
        let mut total = total.subscribe();
        while progress.next < end && *total.borrow_and_update() != Some(progress.next) {
            let element = tokio::select! {
                element = client.read_element() => element?,
                // The last message may come before its sender knows the total.
                Ok(_) = total.changed() => continue,
            };
            if element.starts_with("<r ") {
                let response = format!("<a xmlns='urn:xmpp:sm:3' h='{stanzas}'/>");
                client.send_raw(&response).await?;
                continue;
            }
            stanzas += 1;
            let id = attribute(&element, "id").and_then(|id| id.strip_prefix(ID_PREFIX));
            let Some(id) = id.filter(|_| element.starts_with("<message")) else {
                continue;
            };
            match id.parse::<u64>()? {
                number if number == progress.next => progress.next += 1,
                number if number < progress.next => {}
                number => {
                    progress.out_of_order = Some(number);
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}
