//! `roost demo`: sends 1,000 messages, kills a node halfway through, and verifies that each message
//! arrives exactly once and in order.
//!
//! The three nodes run this same executable, on free ports and in a temporary directory. The
//! directory is kept only if the demo fails.

use std::io::{self, Write as _};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail, ensure};
use futures::future::try_join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use roost_admin_client::Admin;
use roost_base::config::Token;
use roost_base::ids::user_hash;
use roost_client::{
    AttachOptions, Client, Credentials, Delivery, Incoming, Options, SendOptions, SendResult,
    Status,
};
use roost_dev_cluster::{Cluster, Config, reserve_ports};
use tokio::time::{sleep, timeout};

use crate::exit_code::{Exit, Failure};
use crate::signals::ShutdownSignal;

const ANN: &str = "+15550001";
const BOB: &str = "+15550002";
pub(super) const DEVICE: &str = "phone";
const NODES: u16 = 3;
const SHARDS: u32 = 16;
const MESSAGES: usize = 1_000;
/// Number of messages that are accepted before the leader is killed.
const KILL_AFTER: usize = MESSAGES / 2;
/// Maximum number of messages in flight. Pipelining ensures that some are in flight when the leader
/// is killed.
const PIPELINE: usize = 64;
/// Disables the rate limit, because one user sends all messages.
const SETTINGS: &str = "session.messages_per_second = 0";
/// Timeout for the whole demo. It bounds every loop in this module.
const TIMEOUT: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn run() -> Result<Exit, Failure> {
    match run_in_temporary_directory().await {
        Ok(()) => Ok(Exit::Done),
        Err(error) => Err(Failure::internal(format!("the demo failed: {error:#}"))),
    }
}

async fn run_in_temporary_directory() -> Result<()> {
    let mut stop = ShutdownSignal::listen()?;
    let directory = tempfile::Builder::new().prefix("roost-demo-").tempdir();
    let directory = directory.context("failed to create a temporary directory; check TMPDIR")?;
    let ports = reserve_ports(NODES)?;
    let mut demo = Demo::prepare(directory.path(), ports.base_port())?;
    let result = tokio::select! {
        result = timeout(TIMEOUT, demo.run()) => Some(result),
        () = stop.wait() => None,
    };
    demo.cluster.kill_all().await?;
    let result = result.context("interrupted")?.context("timed out");
    if let Err(error) = result.flatten() {
        bail!("{error:#}; the logs are in {}", directory.keep().display());
    }
    Ok(())
}

struct Demo {
    cluster: Cluster,
    started_at: Instant,
}

impl Demo {
    fn prepare(directory: &Path, base_port: u16) -> Result<Self> {
        let config = Config::new(std::env::current_exe()?, directory)
            .nodes(NODES)
            .shards(SHARDS)
            .token(Token::generate().reveal())
            .base_port(base_port)
            .toml(SETTINGS);
        Ok(Self {
            cluster: Cluster::prepare(config)?,
            started_at: Instant::now(),
        })
    }

    async fn run(&mut self) -> Result<()> {
        self.cluster.start_all()?;
        self.cluster.wait_ready().await?;
        let urls = self.cluster.client_urls();
        self.print(&format!("three nodes are ready: {}", urls.join(" ")))?;
        let admin = Admin::new(self.cluster.admin_urls(), &self.cluster.admin_token()?)?;
        let ann = add_account(&admin, ANN).await?;
        let bob = add_account(&admin, BOB).await?;
        self.print("Ann and Bob have accounts; Bob is offline")?;

        let leader = self.leader_of(&admin, BOB).await?;
        self.print(&format!("node-{leader} leads Bob's shard"))?;
        let ann = Client::connect(Options::new(urls, ann).watch())?;
        let responses = self.send_during_failover(&ann, leader).await?;

        let survivor = self.cluster.node(1 + leader % NODES);
        let options = Options::new(vec![survivor.client_url()], bob);
        let bob = Client::connect(options.attach(AttachOptions::default()))?;
        let last = receive_in_order(&bob).await?;
        // A duplicate of the last message would still be in the queue.
        wait_for_empty_queue(&admin, BOB).await?;
        self.print(&format!(
            "Bob came online via {}: all {MESSAGES} arrived exactly once and in order",
            survivor.name()
        ))?;

        wait_for_status(&ann, &responses, Status::Delivered).await?;
        self.print(&format!("Ann sees two ticks on all {MESSAGES}: delivered"))?;
        bob.mark_read(&last).await?;
        wait_for_status(&ann, &responses, Status::Read).await?;
        self.print("Ann sees that Bob has read them")?;
        Ok(self.print("nothing was lost")?)
    }

    /// Waits until the user's shard has a leader, and returns that node's number.
    async fn leader_of(&self, admin: &Admin, user: &str) -> Result<u16> {
        let shard_id = (user_hash(user) % u64::from(SHARDS)) as u32;
        loop {
            let status = admin.status().await?;
            let nodes = self.cluster.nodes();
            if let Some(shard) = status.shards.iter().find(|shard| shard.id == shard_id)
                && let Some(leader) = status.nodes.iter().find(|node| node.id == shard.leader)
                && let Some(node) = nodes.iter().find(|node| node.name() == leader.name)
            {
                return Ok(node.number());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Sends Ann's messages and kills the leader of Bob's shard halfway through.
    async fn send_during_failover(&mut self, ann: &Client, leader: u16) -> Result<Vec<SendResult>> {
        let mut responses = Vec::with_capacity(MESSAGES);
        let mut in_flight = FuturesUnordered::new();
        let mut bodies = (1..=MESSAGES).map(body);
        let mut longest_pause = Duration::ZERO;
        let mut last_response_at = Instant::now();
        while responses.len() < MESSAGES {
            for body in bodies.by_ref().take(PIPELINE - in_flight.len()) {
                in_flight.push(ann.send(BOB, body, SendOptions::default()).await?);
            }
            let response = in_flight.next().await.context("nothing is in flight")??;
            ensure!(response.is_accepted(), "rejected: {:?}", response.error);
            if responses.len() >= KILL_AFTER {
                longest_pause = longest_pause.max(last_response_at.elapsed());
            }
            last_response_at = Instant::now();
            responses.push(response);
            if responses.len() == KILL_AFTER {
                self.cluster.node_mut(leader).kill().await?;
                self.print(&format!(
                    "{KILL_AFTER} messages accepted, {} in flight: killing node-{leader} with \
                     SIGKILL",
                    in_flight.len()
                ))?;
            }
        }
        self.print(&format!(
            "all {MESSAGES} accepted; the longest pause after the kill was {:.1} s",
            longest_pause.as_secs_f64()
        ))?;
        Ok(responses)
    }

    fn print(&self, message: &str) -> io::Result<()> {
        let seconds = self.started_at.elapsed().as_secs_f64();
        writeln!(io::stdout(), "{seconds:6.1} s  {message}")
    }
}

fn body(number: usize) -> String {
    format!("message {number} of {MESSAGES}")
}

pub(super) async fn add_account(admin: &Admin, user: &str) -> Result<Credentials> {
    let key = Credentials::generate_key();
    let response = admin.add_device(user, DEVICE, key.clone()).await?;
    Ok(Credentials {
        user: user.to_owned(),
        device: response.device,
        device_name: DEVICE.to_owned(),
        key,
    })
}

/// Receives and acknowledges all messages, and returns the last one's cursor. Fails if a message is
/// missing, repeated or out of order.
async fn receive_in_order(client: &Client) -> Result<Delivery> {
    let mut entries = client.entries();
    let mut last = None;
    for expected in (1..=MESSAGES).map(body) {
        let entry = match entries.next().await {
            Some(Incoming::Delivery(entry)) if entry.envelope.body == expected => entry,
            Some(other) => bail!("expected {expected}, but received {other:?}"),
            None => bail!(client.ended().await),
        };
        client.ack(entry.cursor());
        last = Some(entry);
    }
    last.context("no messages arrived")
}

async fn wait_for_status(client: &Client, responses: &[SendResult], status: Status) -> Result<()> {
    let wait = |response| client.wait_status(response, status);
    for response in try_join_all(responses.iter().map(wait)).await? {
        let actual = response.status;
        ensure!(actual == status, "a message is {actual:?}, not {status:?}");
    }
    Ok(())
}

async fn wait_for_empty_queue(admin: &Admin, user: &str) -> Result<()> {
    loop {
        let mut is_empty = false;
        let listing = admin.list_accounts(|account| {
            is_empty |= account.user == user && account.queued_entries == 0;
        });
        listing.await?;
        if is_empty {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}
