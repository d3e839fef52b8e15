//! A group in which three users send messages while a fourth repeatedly joins and leaves. Every
//! user who is a member when a message is accepted must receive it exactly once, and all members
//! must receive messages in the same order.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use futures::future::{try_join, try_join_all};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use roost_client::wire::accounts::ChangeGroupRequest;
use roost_client::{AccountClient, AttachOptions, Client, Credentials, Incoming, SendOptions};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::DELIVERY_TIMEOUT;
use roost_checker::group::{Group, Log};
use roost_test_harness::test_cluster::Servers;

/// Delay between a writer's messages.
const SEND_INTERVAL: Duration = Duration::from_millis(50);
/// Delay between membership changes, in milliseconds.
const CHANGE_INTERVAL_MS: std::ops::Range<u64> = 200..3_000;
/// Delay before retrying a failed call.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Minimum activity for a run to be meaningful.
const MESSAGES_MIN: usize = 20;
const CHANGES_MIN: usize = 2;
/// Body of the final messages.
const END_MARKER: &[u8] = b"end";

/// The group and its users.
pub struct GroupWorkload<'a> {
    /// The nodes.
    pub servers: &'a Servers,
    /// Account of the group's owner, who is the first writer.
    pub owner: &'a AccountClient,
    /// The group's address.
    pub group: &'a str,
    /// The permanent members, who send the messages.
    pub writers: &'a [Credentials],
    /// The user who joins and leaves.
    pub guest: &'a Credentials,
    /// Seed for all random choices.
    pub seed: u64,
}

impl GroupWorkload<'_> {
    /// Sends until `stop` is set, then compares what each member received. Returns the number of
    /// messages.
    ///
    /// # Errors
    /// Fails if a member misses a message or receives one twice, out of order or too late, or if a
    /// non-member receives one.
    pub async fn run(&self, stop: watch::Receiver<bool>) -> Result<usize> {
        let attach = |device| {
            self.servers
                .options(device)
                .attach(AttachOptions::default())
        };
        let clients = self
            .writers
            .iter()
            .map(|writer| Client::connect(attach(writer)));
        let clients: Vec<Client> = clients.collect::<Result<_, _>>()?;
        let user = |device: &Credentials| device.user.clone();
        let group = Group {
            address: self.group.to_owned(),
            writers: self.writers.iter().map(user).collect(),
            guest: user(self.guest),
        };
        let guest = Client::connect(attach(self.guest))?;
        let writers_done = async {
            let writers_done = clients
                .iter()
                .map(|client| self.send_until_stopped(client, &stop));
            let (sent, ()) = try_join(try_join_all(writers_done), self.toggle_guest(&stop)).await?;
            // A sender does not receive its own message, so two members must send the end marker
            // for it to reach everyone.
            for client in &clients[..2] {
                self.send_one(client, END_MARKER).await?;
            }
            anyhow::Ok(
                sent.into_iter()
                    .flatten()
                    .collect::<BTreeMap<u64, String>>(),
            )
        };
        let end_markers = [1, 1].into_iter().chain(std::iter::repeat(2));
        let listeners = clients.iter().zip(end_markers);
        let listeners = listeners.map(|(client, end_markers)| listen(&group, client, end_markers));
        let listeners = try_join(try_join_all(listeners), listen(&group, &guest, 2));
        let (sent, (logs, guest_log)) = try_join(writers_done, listeners).await?;
        for client in clients.into_iter().chain([guest]) {
            client.close().await;
        }
        let changes = group.check(&sent, &logs, &guest_log)?;
        ensure!(
            sent.len() >= MESSAGES_MIN,
            "only {} messages were sent",
            sent.len()
        );
        ensure!(
            changes >= CHANGES_MIN,
            "only {changes} membership changes were made"
        );
        Ok(sent.len())
    }

    /// Sends messages one at a time. Returns their ids by seq.
    async fn send_until_stopped(
        &self,
        client: &Client,
        stop: &watch::Receiver<bool>,
    ) -> Result<BTreeMap<u64, String>> {
        let mut sent = BTreeMap::new();
        while !*stop.borrow() || sent.len() * self.writers.len() < MESSAGES_MIN {
            let (seq, id) = self.send_one(client, b"hello").await?;
            sent.insert(seq, id);
            sleep(SEND_INTERVAL).await;
        }
        Ok(sent)
    }

    async fn send_one(&self, client: &Client, body: &'static [u8]) -> Result<(u64, String)> {
        let request = client.send(self.group, body, SendOptions::default());
        let response = timeout(DELIVERY_TIMEOUT, async { request.await?.await }).await;
        let response = response.context("the group did not accept a message in time")??;
        let message_ref = response.message_ref;
        let message_ref = message_ref
            .with_context(|| format!("the group rejected a message: {:?}", response.error))?;
        Ok((message_ref.seq, response.id))
    }

    /// Repeatedly adds and removes the guest. The guest is a member when this returns.
    async fn toggle_guest(&self, stop: &watch::Receiver<bool>) -> Result<()> {
        let mut rng = StdRng::seed_from_u64(self.seed);
        let mut is_member = false;
        let mut changes = 0;
        while !(*stop.borrow() && is_member && changes >= CHANGES_MIN) {
            changes += 1;
            is_member = !is_member;
            let guest = vec![self.guest.user.clone()];
            let (add, remove) = if is_member {
                (guest, vec![])
            } else {
                (vec![], guest)
            };
            let change = ChangeGroupRequest {
                group: self.group.to_owned(),
                add,
                remove,
                ..ChangeGroupRequest::default()
            };
            let start = Instant::now();
            while let Err(error) = self.owner.change_group(change.clone()).await {
                ensure!(
                    start.elapsed() < DELIVERY_TIMEOUT,
                    "failed to change the group: {error}"
                );
                sleep(RETRY_DELAY).await;
            }
            sleep(Duration::from_millis(rng.random_range(CHANGE_INTERVAL_MS))).await;
        }
        Ok(())
    }
}

/// Receives until `end_markers` end markers have arrived.
async fn listen(group: &Group, client: &Client, mut end_markers: usize) -> Result<Log> {
    let mut entries = client.entries();
    let mut log = Log::default();
    while end_markers > 0 {
        let incoming = timeout(DELIVERY_TIMEOUT * 2, entries.next()).await;
        let incoming = incoming.context("a group message did not arrive in time")?;
        let incoming = incoming.context("a client stopped unexpectedly")?;
        client.ack(incoming.cursor());
        if let Incoming::Delivery(entry) | Incoming::Notice(entry) = incoming {
            end_markers -= usize::from(entry.envelope.body == END_MARKER);
            group.record(&mut log, entry.envelope)?;
        }
    }
    Ok(log)
}
