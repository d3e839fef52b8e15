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
    AlreadyInitialized(#[from] TryInitError),
    /// The subscriber is gone.
    #[error("log.filter cannot be changed: {0}")]
    Reload(#[from] reload::Error),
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
    let (subscriber, filter) = build_subscriber(log, stderr::start)?;
    // Installs the panic hook now, also if the filter lets no event through.
    stderr::start();
    subscriber.try_init()?;
    Ok(filter)
}

/// Limits log lines about events that a client can cause at any rate. The first event is logged at once. After it there
/// is at most one line every [`Throttle::INTERVAL`], with the number of events since the last line.
#[derive(Debug)]
pub struct Throttle(Mutex<ThrottleState>);

#[derive(Debug)]
struct ThrottleState {
    pending: u64,
    last_logged: Option<Instant>,
}

impl Throttle {
    /// Minimum time between two lines.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// A throttle without events.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(ThrottleState {
            pending: 0,
            last_logged: None,
        }))
    }

    /// Counts an event. When a line is due, returns the number of events for it.
    pub fn record(&self) -> Option<u64> {
        self.0.lock().pending += 1;
        self.take_due()
    }

    /// The same without a new event, so that the last events are logged too.
    pub fn take_due(&self) -> Option<u64> {
        let mut state = self.0.lock();
        let is_too_soon = state
            .last_logged
            .is_some_and(|last_logged| last_logged.elapsed() < Self::INTERVAL);
        if state.pending == 0 || is_too_soon {
            return None;
        }
        state.last_logged = Some(Instant::now());
        Some(std::mem::take(&mut state.pending))
    }
}

impl Default for Throttle {
    fn default() -> Self {
        Self::new()
    }
}

type Subscriber = Box<dyn tracing::Subscriber + Send + Sync>;

fn build_subscriber<W>(log: &Log, writer: W) -> Result<(Subscriber, Filter), Error>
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

    fn capture_logs(filter: &str, format: LogFormat) -> String {
        let buffer = Buffer::default();
        let writer = buffer.clone();
        let log = Log {
            filter: filter.to_owned(),
            format,
        };
        let (subscriber, _) = build_subscriber(&log, move || writer.clone()).expect("a filter");
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(shard = 3, "leader elected");
            tracing::debug!("traffic");
        });
        let bytes = buffer.0.lock().clone();
        String::from_utf8(bytes).expect("text")
    }

    #[test]
    fn text_and_json_formats_contain_same_event() {
        let text = capture_logs("info", LogFormat::Text);
        assert!(
            text.contains("leader elected") && text.contains("shard=3"),
            "{text}"
        );
        let json: serde_json::Value =
            serde_json::from_str(&capture_logs("info", LogFormat::Json)).expect("one object");
        assert_eq!(json["message"], "leader elected");
        assert_eq!(json["shard"], 3);
    }

    #[tokio::test(start_paused = true)]
    async fn throttle_logs_first_event_and_aggregates_the_rest() {
        let throttle = Throttle::new();
        assert_eq!(throttle.take_due(), None);
        assert_eq!(throttle.record(), Some(1));
        assert_eq!((throttle.record(), throttle.record()), (None, None));
        tokio::time::advance(Throttle::INTERVAL).await;
        assert_eq!(throttle.take_due(), Some(2));
        assert_eq!((throttle.take_due(), throttle.record()), (None, None));
        tokio::time::advance(Throttle::INTERVAL).await;
        assert_eq!(throttle.record(), Some(2));
    }

    #[test]
    fn filter_selects_events() {
        assert!(!capture_logs("info", LogFormat::Text).contains("traffic"));
        assert!(capture_logs("debug", LogFormat::Text).contains("traffic"));
        let log = Log {
            filter: "a=b=c".to_owned(),
            ..Log::default()
        };
        assert!(matches!(init(&log), Err(Error::Filter(_))));
    }
}
