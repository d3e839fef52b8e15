//! A fake SMS inbox for sign-up tests. Receives the SMS messages that a cluster sends and stores
//! them by phone number.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_dev_cluster::{Config, SmsMessage, SmsSink};
use tempfile::TempDir;
use tokio::sync::{Mutex, watch};

use crate::test_cluster::with_timeout;

/// Timeout for an SMS to arrive, including the time to recover from a fault.
const SMS_TIMEOUT: Duration = Duration::from_secs(180);

/// The inboxes of all phones. Messages arrive only while [`SmsInbox::receive`] is running.
#[derive(Debug)]
pub struct SmsInbox {
    sink: Mutex<SmsSink>,
    /// Distinct SMS messages by phone number. A resent SMS has the same id.
    inboxes: watch::Sender<BTreeMap<String, Vec<SmsMessage>>>,
    _secret: TempDir,
}

impl SmsInbox {
    /// Starts listening for SMS messages.
    ///
    /// # Errors
    /// Fails if there is no free port or a file cannot be created.
    pub async fn start() -> Result<Self> {
        let secret = tempfile::tempdir()?;
        Ok(Self {
            sink: Mutex::new(SmsSink::start(secret.path()).await?),
            inboxes: watch::Sender::default(),
            _secret: secret,
        })
    }

    /// Configures the nodes to send their SMS messages here.
    #[must_use]
    pub fn configure(&mut self, config: Config) -> Config {
        config.sms_sink(self.sink.get_mut())
    }

    /// Returns the listening address.
    ///
    /// # Errors
    /// Never fails in practice, because the URL always has the expected form.
    pub fn address(&mut self) -> Result<SocketAddr> {
        let url = self.sink.get_mut().url();
        let address = url.trim_start_matches("http://").trim_end_matches('/');
        address.parse().with_context(|| url.to_owned())
    }

    /// Receives SMS messages. Never returns.
    pub async fn receive(&self) {
        let mut sink = self.sink.lock().await;
        loop {
            let sms = sink.next().await;
            self.inboxes.send_modify(|inboxes| {
                let inbox = inboxes.entry(sms.to.clone()).or_default();
                if inbox.iter().all(|existing| existing.id != sms.id) {
                    inbox.push(sms);
                }
            });
        }
    }

    /// Waits for the SMS at `index` (zero-based) in the inbox of `phone`, and returns its PIN.
    ///
    /// # Errors
    /// Fails on timeout.
    pub async fn wait_for_pin(&self, phone: &str, index: usize) -> Result<String> {
        let mut inboxes = self.inboxes.subscribe();
        let sms = inboxes.wait_for(|inboxes| {
            let inbox = inboxes.get(phone);
            inbox.is_some_and(|messages| messages.len() > index)
        });
        let inboxes = with_timeout(SMS_TIMEOUT, "an SMS with a PIN", sms).await??;
        Ok(inboxes[phone][index].pin().to_owned())
    }

    /// Returns the highest number of distinct SMS messages received by any one phone.
    #[must_use]
    pub fn max_sms_per_phone(&self) -> usize {
        let inboxes = self.inboxes.borrow();
        inboxes.values().map(Vec::len).max().unwrap_or(0)
    }
}
