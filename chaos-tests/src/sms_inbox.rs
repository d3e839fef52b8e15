//! The phones of people who sign up: receives a cluster's text messages and keeps them by number.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use roost_local::{Config, Text, Texts};
use tempfile::TempDir;
use tokio::sync::{Mutex, watch};

use crate::test_cluster::within;

/// Limit for a text message, including the recovery from a fault.
const TEXT_LIMIT: Duration = Duration::from_secs(180);

/// All phones. They receive while [`Phones::receive`] runs.
#[derive(Debug)]
pub struct Phones {
    texts: Mutex<Texts>,
    /// The different text messages to each number. One that was sent again has the same id.
    received: watch::Sender<BTreeMap<String, Vec<Text>>>,
    _secret: TempDir,
}

impl Phones {
    /// Opens the port for text messages.
    ///
    /// # Errors
    /// When there is no free port or no room for a file.
    pub async fn start() -> Result<Self> {
        let secret = tempfile::tempdir()?;
        Ok(Self {
            texts: Mutex::new(Texts::start(secret.path()).await?),
            received: watch::Sender::default(),
            _secret: secret,
        })
    }

    /// Lets the nodes send their text messages here.
    #[must_use]
    pub fn adapt(&mut self, config: Config) -> Config {
        config.texts(self.texts.get_mut())
    }

    /// The port for text messages.
    ///
    /// # Errors
    /// Never: its URL has this form.
    pub fn port(&mut self) -> Result<SocketAddr> {
        let url = self.texts.get_mut().url();
        let port = url.trim_start_matches("http://").trim_end_matches('/');
        port.parse().with_context(|| url.to_owned())
    }

    /// Receives text messages. Never returns.
    pub async fn receive(&self) {
        let mut texts = self.texts.lock().await;
        loop {
            let text = texts.next().await;
            self.received.send_modify(|received| {
                let of_phone = received.entry(text.to.clone()).or_default();
                if of_phone.iter().all(|known| known.id != text.id) {
                    of_phone.push(text);
                }
            });
        }
    }

    /// Waits for a text message to this phone, after `earlier` others, and returns its PIN.
    ///
    /// # Errors
    /// When it does not come in time.
    pub async fn pin(&self, phone: &str, earlier: usize) -> Result<String> {
        let mut received = self.received.subscribe();
        let text = received.wait_for(|received| {
            let of_phone = received.get(phone);
            of_phone.is_some_and(|texts| texts.len() > earlier)
        });
        let received = within(TEXT_LIMIT, "a text message with a PIN", text).await??;
        Ok(received[phone][earlier].pin().to_owned())
    }

    /// The highest number of different text messages that one phone has received.
    #[must_use]
    pub fn texts_max(&self) -> usize {
        let received = self.received.borrow();
        received.values().map(Vec::len).max().unwrap_or(0)
    }
}
