//! Short-lived accounts. A guest signs up by SMS, is sent files and a message that expires, and is
//! erased a few rounds later.

use std::collections::VecDeque;

use anyhow::{Context as _, Result, ensure};
use roost_client::wire::v1::Send;
use roost_client::{Accounts, Credentials, NewDevice};
use roost_dev_cluster::SmsSink;

use super::files::FileClient;
use super::single_send::{RESPONSE_TIMEOUT, send};
use crate::roost::Roost;
use crate::users::{FIRST_SENDER, Users};
use crate::workload::random_body;

/// The user who writes to the guests.
pub(super) const HOST: u32 = FIRST_SENDER;
/// Sign-ups per round. The total stays within the limit on PIN requests from one address.
const SIGN_UPS: usize = 2;
const GUESTS_MAX: usize = 4 * SIGN_UPS;
const FILE_BYTES: usize = 64 << 10;
const BODY_BYTES: usize = 256;
const SHORT_TTL_MS: u64 = 1_000;

pub(super) struct Guests<'a> {
    roost: &'a Roost,
    sms: SmsSink,
    /// Oldest first.
    current: VecDeque<Credentials>,
    sign_ups: u32,
}

impl<'a> Guests<'a> {
    pub(super) async fn new(roost: &'a Roost, sms: SmsSink) -> Result<Self> {
        roost.add_users(Users::new(HOST, 1)).await?;
        Ok(Self {
            roost,
            sms,
            current: VecDeque::new(),
            sign_ups: 0,
        })
    }

    /// Replaces the oldest guests with new ones, and sends `files` files to the guests.
    pub(super) async fn replace(&mut self, files: u64) -> Result<()> {
        let accounts = Accounts::new(self.roost.target().servers)?;
        for _ in 0..SIGN_UPS {
            let guest = self.sign_up(&accounts).await.context("failed to sign up")?;
            let expiring = Send {
                ttl_ms: SHORT_TTL_MS,
                ..message_to(&guest)
            };
            send(self.roost, HOST, expiring).await?;
            self.current.push_back(guest);
        }
        for guest in self
            .current
            .drain(..self.current.len().saturating_sub(GUESTS_MAX))
        {
            accounts
                .login(&guest)?
                .delete("")
                .await
                .context("failed to erase an account")?;
        }
        for (number, guest) in self.current.iter().cycle().take(files as usize).enumerate() {
            let result =
                tokio::time::timeout(RESPONSE_TIMEOUT, self.send_file(number, guest)).await;
            result.context("timed out sending a file")??;
        }
        Ok(())
    }

    async fn sign_up(&mut self, accounts: &Accounts) -> Result<Credentials> {
        self.sign_ups += 1;
        let sent_pin = accounts
            .request_pin(&format!("+491511{:07}", self.sign_ups))
            .await?;
        let sms = tokio::time::timeout(RESPONSE_TIMEOUT, async {
            // Skip repeated messages to earlier guests.
            loop {
                let sms = self.sms.next().await;
                if sms.to == sent_pin.user {
                    return sms;
                }
            }
        });
        let sms = sms.await.context("no SMS arrived")?;
        let directory = self.roost.directory.join("guests");
        let device = NewDevice::begin(&directory, &sent_pin.user, "bench")?;
        let registration = accounts
            .verify_pin(&sent_pin, sms.pin(), "", &device)
            .await?;
        Ok(device.finish(registration.device)?.0)
    }

    /// Uploads a file, sends it, and downloads it again.
    async fn send_file(&self, number: usize, guest: &Credentials) -> Result<()> {
        let nodes = self.roost.cluster.nodes();
        let mut files = FileClient::open(&nodes[number % nodes.len()].web_url(), HOST).await?;
        let content = random_body(FILE_BYTES);
        let path = files.upload(&content).await?;
        let file_id = path.rsplit('/').next().unwrap_or_default().to_owned();
        send(
            self.roost,
            HOST,
            Send {
                file_id,
                ..message_to(guest)
            },
        )
        .await?;
        ensure!(
            files.download(&path).await? == content,
            "{path} has changed"
        );
        Ok(())
    }
}

fn message_to(guest: &Credentials) -> Send {
    Send {
        to: guest.user.clone(),
        body: random_body(BODY_BYTES).into(),
        ..Send::default()
    }
}
