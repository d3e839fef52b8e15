//! The phones of people who sign up: receives a cluster's text messages and keeps them by number.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_local::{Config, SmsMessage, SmsSink};
use tempfile::TempDir;
use tokio::sync::{Mutex, watch};

use crate::test_cluster::with_timeout;

/// Limit for a text message, including the recovery from a fault.
const SMS_TIMEOUT: Duration = Duration::from_secs(180);

/// All phones. They receive while [`Phones::receive`] runs.
#[derive(Debug)]
pub struct SmsInbox {
    sink: Mutex<SmsSink>,
    /// The different text messages to each number. One that was sent again has the same id.
    received: watch::Sender<BTreeMap<String, Vec<SmsMessage>>>,
    _secret: TempDir,
}

impl SmsInbox {
    /// Opens the port for text messages.
    ///
    /// # Errors
    /// When there is no free port or no room for a file.
    pub async fn start() -> Result<Self> {
        let secret = tempfile::tempdir()?;
        Ok(Self {
            sink: Mutex::new(SmsSink::start(secret.path()).await?),
            received: watch::Sender::default(),
            _secret: secret,
        })
    }

    /// Lets the nodes send their text messages here.
    #[must_use]
    pub fn configure(&mut self, config: Config) -> Config {
        config.sms_sink(self.sink.get_mut())
    }

    /// The port for text messages.
    ///
    /// # Errors
    /// Never: its URL has this form.
    pub fn address(&mut self) -> Result<SocketAddr> {
        let url = self.sink.get_mut().url();
        let address = url.trim_start_matches("http://").trim_end_matches('/');
        address.parse().with_context(|| url.to_owned())
    }

    /// Receives text messages. Never returns.
    pub async fn receive(&self) {
        let mut sink = self.sink.lock().await;
        loop {
            let sms = sink.next().await;
            self.received.send_modify(|received| {
                let inbox = received.entry(sms.to.clone()).or_default();
                if inbox.iter().all(|existing| existing.id != sms.id) {
                    inbox.push(sms);
                }
            });
        }
    }

    /// Waits for a text message to this phone, after `earlier` others, and returns its PIN.
    ///
    /// # Errors
    /// When it does not come in time.
    pub async fn wait_for_pin(&self, phone: &str, index: usize) -> Result<String> {
        let mut received = self.received.subscribe();
        let sms = received.wait_for(|received| {
            let inbox = received.get(phone);
            inbox.is_some_and(|messages| messages.len() > index)
        });
        let received = with_timeout(SMS_TIMEOUT, "a text message with a PIN", sms).await??;
        Ok(received[phone][index].pin().to_owned())
    }

    /// The highest number of different text messages that one phone has received.
    #[must_use]
    pub fn max_sms_per_phone(&self) -> usize {
        let received = self.received.borrow();
        received.values().map(Vec::len).max().unwrap_or(0)
    }
}
