//! Log events of the node, as text or JSON lines on standard error. Logging never blocks: see
//! [`stderr`].
//!
//! Levels: error needs a human, warn is degraded, info is lifecycle, debug is traffic. No event, at any level, holds a
//! message body, a key, a token or a phone number (so no user id, and no message id, which clients choose). Log the
//! shard, node, replica, device number or link instead. Types that hold a secret have no `Display` and a redacted
//! `Debug`.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};
use crate::stderr;

/// Why the log cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The filter is invalid.
    #[error("config: log.filter is not a filter like \"info,roost_cluster::peer=debug\": {0}")]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// Another subscriber is already installed.
    #[error("the events of this process already go to another subscriber: {0}")]
    Taken(#[from] TryInitError),
    /// The subscriber is gone.
    #[error("log.filter cannot be changed: {0}")]
    Gone(#[from] reload::Error),
}

/// Decides which events are logged.
pub struct Filter(reload::Handle<EnvFilter, Registry>);

impl Filter {
    /// Takes over `log.filter`.
    ///
    /// # Errors
    /// [`Error::Filter`] for a config error.
    pub fn set(&self, log: &Log) -> Result<(), Error> {
        Ok(self.0.reload(EnvFilter::try_new(&log.filter)?)?)
    }
}

/// Sends all events of this process to standard error from now on. Call it once, before anything else.
///
/// # Errors
/// [`Error::Filter`] for a config error, [`Error::Taken`] the second time.
pub fn init(log: &Log) -> Result<Filter, Error> {
    let (subscriber, filter) = subscriber(log, stderr::start)?;
    // Installs the panic hook now, also if the filter lets no event through.
    stderr::start();
    subscriber.try_init()?;
    Ok(filter)
}

/// Limits log lines about events that a client can cause at any rate. The first event is logged at once. After it there
/// is at most one line every [`Throttle::INTERVAL`], with the number of events since the last line.
#[derive(Debug)]
pub struct Throttle(Mutex<Unsaid>);

#[derive(Debug)]
struct Unsaid {
    times: u64,
    said_at: Option<Instant>,
}

impl Throttle {
    /// Minimum time between two lines.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// A throttle without events.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(Unsaid {
            times: 0,
            said_at: None,
        }))
    }

    /// Counts an event. When a line is due, returns the number of events for it.
    pub fn count(&self) -> Option<u64> {
        self.0.lock().times += 1;
        self.due()
    }

    /// The same without a new event, so that the last events are logged too.
    pub fn due(&self) -> Option<u64> {
        let mut unsaid = self.0.lock();
        let is_early = unsaid
            .said_at
            .is_some_and(|said_at| said_at.elapsed() < Self::INTERVAL);
        if unsaid.times == 0 || is_early {
            return None;
        }
        unsaid.said_at = Some(Instant::now());
        Some(std::mem::take(&mut unsaid.times))
    }
}

impl Default for Throttle {
    fn default() -> Self {
        Self::new()
    }
}

type Subscriber = Box<dyn tracing::Subscriber + Send + Sync>;

fn subscriber<W>(log: &Log, writer: W) -> Result<(Subscriber, Filter), Error>
where
    W: for<'a> MakeWriter<'a> + Send + Sync + 'static,
{
    let (filter, handle) = reload::Layer::new(EnvFilter::try_new(&log.filter)?);
    let filtered = Registry::default().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(writer);
    let subscriber: Subscriber = match log.format {
        LogFormat::Text => Box::new(filtered.with(lines.with_ansi(false))),
        LogFormat::Json => Box::new(filtered.with(lines.json().flatten_event(true))),
    };
    Ok((subscriber, Filter(handle)))
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::sync::Arc;

    use super::*;

    #[derive(Clone, Default)]
    struct Buffer(Arc<Mutex<Vec<u8>>>);

    impl Write for Buffer {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn written(filter: &str, format: LogFormat) -> String {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let log = Log {
            filter: filter.to_owned(),
            format,
        };
        let (subscriber, _) = subscriber(&log, move || writer.clone()).expect("a filter");
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(shard = 3, "leader elected");
            tracing::debug!("traffic");
        });
        let bytes = buffer.0.lock().clone();
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn text_and_json_hold_the_same_event() {
        let text = written("info", LogFormat::Text);
        assert!(
            text.contains("leader elected") && text.contains("shard=3"),
            "{text}"
        );
        let json: serde_json::Value =
            serde_json::from_str(&written("info", LogFormat::Json)).expect("one object");
        assert_eq!(json["message"], "leader elected");
        assert_eq!(json["shard"], 3);
    }

    #[tokio::test(start_paused = true)]
    async fn a_throttle_says_the_first_at_once_and_counts_the_others() {
        let throttle = Throttle::new();
        assert_eq!(throttle.due(), None);
        assert_eq!(throttle.count(), Some(1));
        assert_eq!((throttle.count(), throttle.count()), (None, None));
        tokio::time::advance(Throttle::INTERVAL).await;
        assert_eq!(throttle.due(), Some(2));
        assert_eq!((throttle.due(), throttle.count()), (None, None));
        tokio::time::advance(Throttle::INTERVAL).await;
        assert_eq!(throttle.count(), Some(2));
    }

    #[test]
    fn the_filter_decides() {
        assert!(!written("info", LogFormat::Text).contains("traffic"));
        assert!(written("debug", LogFormat::Text).contains("traffic"));
        let log = Log {
            filter: "a=b=c".to_owned(),
            ..Log::default()
        };
        assert!(matches!(init(&log), Err(Error::Filter(_))));
    }
}
