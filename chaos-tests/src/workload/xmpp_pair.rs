//! One user sends messages to another, and both use only XMPP. Their connections drop, they
//! reconnect to other nodes, and the sender resends unacked messages. Every acked message must
//! arrive, in order.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::DELIVERY_TIMEOUT;
use roost_test_harness::xmpp_client::{Account, XmppClient, attribute};

/// Interval between messages.
const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of unacked messages.
const UNACKED_MESSAGES_MAX: u64 = 100;
/// Delay before reconnecting.
const RECONNECT_DELAY: Duration = Duration::from_millis(200);
/// Maximum time that a client stays connected to one node.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(40);
/// Maximum number of messages that the receiver reads before it drops its connection.
const CONNECTION_MESSAGES_MAX: u64 = 1_000;
/// Minimum number of messages for a run to be meaningful.
const MESSAGES_MIN: u64 = 100;
/// Prefix of message ids. It makes the ids long enough for the server to adopt them as its own.
const ID_PREFIX: &str = "talk-0123456789-";

/// The two XMPP users.
pub struct XmppPair {
    /// The nodes' XMPP addresses for direct TLS.
    pub nodes: Vec<SocketAddr>,
    /// The nodes' certificate.
    pub certificate: PathBuf,
    /// The sending user.
    pub sender: Account,
    /// The receiving user.
    pub receiver: Account,
    /// Seed for all random choices.
    pub seed: u64,
}

/// The sender's progress. Messages are numbered from 0.
#[derive(Default)]
struct SendProgress {
    next: u64,
    /// The server has acked all messages before this one.
    acked: u64,
}

#[derive(Default)]
struct ReceiveProgress {
    next: u64,
    /// A message that arrived ahead of its predecessors.
    out_of_order: Option<u64>,
}

impl XmppPair {
    /// Sends until `stop` is set and receives until everything has arrived. Returns the number of
    /// messages.
    ///
    /// # Errors
    /// Fails if a message is lost, arrives out of order, or does not arrive in time.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<u64> {
        let total = watch::Sender::new(None);
        let send_task = async {
            let sent_count = self.send(stop).await.context("the sender failed")?;
            total.send_replace(Some(sent_count));
            Ok(())
        };
        let receive_task = async { self.receive(&total).await.context("the receiver failed") };
        let ((), received) = futures::try_join!(send_task, receive_task)?;
        ensure!(
            received >= MESSAGES_MIN,
            "only {received} messages were received"
        );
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
        let mut progress = SendProgress::default();
        let mut stopped_at = None;
        for attempt in 0.. {
            let result = timeout(
                CONNECTION_LIFETIME,
                self.send_session(attempt, &mut progress, &stop),
            )
            .await;
            if let Ok(Ok(())) = result {
                break;
            }
            if *stop.borrow() {
                let stopped_at = stopped_at.get_or_insert_with(Instant::now);
                let unacked = progress.next - progress.acked;
                ensure!(
                    stopped_at.elapsed() < DELIVERY_TIMEOUT,
                    "{unacked} messages are still unacked: {result:?}"
                );
            }
            sleep(RECONNECT_DELAY).await;
        }
        Ok(progress.next)
    }

    /// Sends over one connection. Returns once `stop` is set and everything is acked.
    async fn send_session(
        &self,
        attempt: usize,
        progress: &mut SendProgress,
        stop: &watch::Receiver<bool>,
    ) -> Result<()> {
        let mut client = self.connect(attempt, &self.sender).await?;
        let first = progress.acked;
        for number in first..progress.next {
            client.send_raw(&self.format_message(number)).await?;
        }
        let mut next_at = Instant::now();
        loop {
            let is_stopped = *stop.borrow() && progress.next >= MESSAGES_MIN;
            if is_stopped && progress.acked == progress.next {
                return client.send_raw("</stream:stream>").await;
            }
            let may_send = !is_stopped && progress.next - progress.acked < UNACKED_MESSAGES_MAX;
            tokio::select! {
                element = client.read_element() => {
                    let element = element?;
                    if element.starts_with("<a ") {
                        let count: u64 = attribute(&element, "h")
                            .context("the ack is missing its `h` attribute")?
                            .parse()?;
                        progress.acked = progress.acked.max(first + count);
                    } else if element.starts_with("<message") && element.contains("type='error'") {
                        bail!("rejected: {element}");
                    }
                }
                () = sleep_until(next_at), if may_send => {
                    client.send_raw(&self.format_message(progress.next)).await?;
                    progress.next += 1;
                    next_at = Instant::now() + SEND_INTERVAL;
                }
            }
        }
    }

    fn format_message(&self, number: u64) -> String {
        let to = &self.receiver.user;
        format!(
            "<message type='chat' id='{ID_PREFIX}{number}' \
             to='{to}@localhost'><body>{number}</body></message>"
        )
    }

    async fn receive(&self, total: &watch::Sender<Option<u64>>) -> Result<u64> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut progress = ReceiveProgress::default();
        let mut stopped_at = None;
        for attempt in 1.. {
            let quota = rng.random_range(1..=CONNECTION_MESSAGES_MAX);
            // Broken connections are expected.
            let result = timeout(
                CONNECTION_LIFETIME,
                self.receive_session(attempt, &mut progress, quota, total),
            )
            .await;
            drop(result);
            sleep(RECONNECT_DELAY).await;
            if let Some(out_of_order) = progress.out_of_order {
                bail!(
                    "message {out_of_order} arrived before message {}",
                    progress.next
                );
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
                "only {received} of {total} messages arrived"
            );
        }
        Ok(progress.next)
    }

    /// Receives over one connection, and drops it without acking the last messages.
    async fn receive_session(
        &self,
        attempt: usize,
        progress: &mut ReceiveProgress,
        quota: u64,
        total: &watch::Sender<Option<u64>>,
    ) -> Result<()> {
        let mut client = self.connect(attempt, &self.receiver).await?;
        client.send_raw("<presence/>").await?;
        let mut stanzas = 0_u64;
        let end = progress.next + quota;
        let mut total = total.subscribe();
        while progress.next < end && *total.borrow_and_update() != Some(progress.next) {
            let element = tokio::select! {
                element = client.read_element() => element?,
                // The last message may arrive before the sender knows the total.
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
