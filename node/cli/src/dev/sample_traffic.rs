//! Sample traffic for the console of `roost dev`: pairs of ordinary clients that exchange messages.
//!
//! Loss is detected as the canary does it: an accepted message is lost if a later one arrives
//! first. Until then, it shows as the difference between the accepted and the received messages.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use futures::StreamExt as _;
use futures::future::try_join_all;
use futures::stream::FuturesUnordered;
use roost_admin_client::{Admin, AdminError};
use roost_client::{AttachOptions, Client, Code, Incoming, Options, SendOptions, Trust};
use roost_dev_cluster::Cluster;
use roost_server::canary::in_flight::InFlightTracker;
use serde::Serialize;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval};

use super::demo::{DEVICE, add_account};

/// Number of conversations, enough to involve every shard of a default cluster.
const CONVERSATIONS: u32 = 6;
/// Interval between the messages of one conversation.
const SEND_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct SampleTraffic {
    admin_urls: Vec<String>,
    client_urls: Vec<String>,
    token_file: PathBuf,
    trust: Trust,
    report: watch::Sender<Report>,
}

/// The state of the traffic, and its message counts since `roost dev` started.
#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Report {
    is_sending: bool,
    accepted: u64,
    received: u64,
    lost: u64,
    /// Reason why the clients have ended, such as a suspension; empty if they have not.
    error: String,
}

impl SampleTraffic {
    pub(super) fn new(cluster: &Cluster, token_file: PathBuf, trust: Trust) -> Self {
        Self {
            admin_urls: cluster.admin_urls(),
            client_urls: cluster.client_urls(),
            token_file,
            trust,
            report: watch::Sender::default(),
        }
    }

    pub(super) fn report(&self) -> Report {
        self.report.borrow().clone()
    }

    /// Starts or pauses the senders. The recipients stay connected, so the counts converge.
    pub(super) fn set_sending(&self, is_sending: bool) {
        self.report.send_modify(|it| it.is_sending = is_sending);
    }

    /// Runs until the future is dropped. No account is created before the traffic is first started.
    pub(super) async fn run(&self) {
        let mut reports = self.report.subscribe();
        while reports.wait_for(|it| it.is_sending).await.is_ok() {
            self.report.send_modify(|it| it.error.clear());
            let conversations = (1..=CONVERSATIONS).map(|number| self.converse(number));
            if let Err(error) = try_join_all(conversations).await {
                self.set_sending(false);
                self.report.send_modify(|it| it.error = error.to_string());
            }
        }
    }

    /// Sends and receives the messages of one conversation, until either client ends.
    async fn converse(&self, number: u32) -> Result<()> {
        let recipient = format!("sample-recipient-{number}");
        let sender = Client::connect(self.register(&format!("sample-sender-{number}")).await?)?;
        let options = self.register(&recipient).await?;
        let receiver = Client::connect(options.attach(AttachOptions::default()))?;
        let mut entries = receiver.entries();
        let mut responses = FuturesUnordered::new();
        let mut tracker = InFlightTracker::default();
        let mut ticker = interval(SEND_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                _ = ticker.tick() => {
                    let is_sending = self.report.borrow().is_sending;
                    if is_sending && let Some(id) = tracker.record_send(Instant::now()) {
                        let options = SendOptions::default().id(&id);
                        let response = sender.send(&recipient, "sample", options).await?;
                        responses.push(async move { (id, response.await) });
                    }
                }
                Some((id, response)) = responses.next() => {
                    let is_accepted = response?.is_accepted();
                    self.report.send_modify(|report| {
                        report.accepted += u64::from(is_accepted);
                        report.lost += tracker.record_response(&id, is_accepted);
                    });
                }
                incoming = entries.next() => {
                    let Some(incoming) = incoming else {
                        return Err(receiver.ended().await.into());
                    };
                    if let Incoming::Delivery(delivery) = &incoming
                        && let Some(arrival) = tracker.record_arrival(&delivery.envelope.id)
                    {
                        self.report.send_modify(|report| {
                            report.received += 1;
                            report.lost += arrival.lost;
                        });
                    }
                    receiver.ack(incoming.cursor());
                }
            }
        }
    }

    /// Gives the account a new device, in place of the one from an earlier run.
    async fn register(&self, user: &str) -> Result<Options> {
        let token = tokio::fs::read_to_string(&self.token_file).await?;
        let admin = Admin::new(self.admin_urls.clone(), token.trim())?;
        match admin.remove_device(user, DEVICE).await {
            Err(AdminError::Rejected(rejection)) if rejection.code == Code::NotFound => {}
            result => result?,
        }
        Ok(Options {
            trust: self.trust.clone(),
            ..Options::new(self.client_urls.clone(), add_account(&admin, user).await?)
        })
    }
}
