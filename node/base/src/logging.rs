//! Logging to standard error, as text or JSON lines. Logging never blocks; see [`stderr`].
//!
//! Levels: error requires operator action, warn means degraded, info covers lifecycle events, and
//! debug covers traffic. No event at any level may contain a message body, key, token or phone
//! number. That rules out user ids, and also message ids, which clients choose. Log the shard,
//! node, replica, device number or link instead. Types that hold a secret have a redacted `Debug`
//! and do not implement `Display`.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tracing_subscriber::fmt::MakeWriter;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::{SubscriberInitExt as _, TryInitError};
use tracing_subscriber::{EnvFilter, Registry, reload};

use crate::config::{Log, LogFormat};
use crate::stderr;

/// Error from configuring logging.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The filter is invalid.
    #[error(
        "config: log.filter is not a valid filter, such as \"info,roost_cluster::peer=debug\": {0}"
    )]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// Another subscriber is already installed.
    #[error("another log subscriber is already installed: {0}")]
    AlreadyInitialized(#[from] TryInitError),
    /// The subscriber has been dropped.
    #[error("failed to reload log.filter: {0}")]
    Reload(#[from] reload::Error),
}

/// Handle for changing the log filter at runtime.
pub struct Filter(reload::Handle<EnvFilter, Registry>);

impl Filter {
    /// Applies `log.filter`.
    ///
    /// # Errors
    /// [`Error::Filter`] if the filter is invalid.
    pub fn set(&self, log: &Log) -> Result<(), Error> {
        Ok(self.0.reload(EnvFilter::try_new(&log.filter)?)?)
    }
}

/// Installs the global subscriber, which logs to standard error. Call it once, before anything
/// else.
///
/// # Errors
/// [`Error::Filter`] if the filter is invalid; [`Error::AlreadyInitialized`] if called twice.
pub fn init(log: &Log) -> Result<Filter, Error> {
    let (subscriber, filter) = build_subscriber(log, stderr::start)?;
    // Install the panic hook now, even if the filter disables all events.
    stderr::start();
    subscriber.try_init()?;
    Ok(filter)
}

/// Rate-limits log lines for events that clients can trigger at will. The first event is logged
/// immediately. After that, at most one line is logged per [`Throttle::INTERVAL`], with the number
/// of events since the previous line.
#[derive(Debug)]
pub struct Throttle(Mutex<ThrottleState>);

#[derive(Debug)]
struct ThrottleState {
    pending: u64,
    last_logged: Option<Instant>,
}

impl Throttle {
    /// Minimum interval between log lines.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// Creates a throttle that has not recorded any events.
    #[must_use]
    pub const fn new() -> Self {
        Self(Mutex::new(ThrottleState {
            pending: 0,
            last_logged: None,
        }))
    }

    /// Records an event. If a log line is due, returns the number of events that it should report.
    pub fn record(&self) -> Option<u64> {
        self.0.lock().pending += 1;
        self.take_due()
    }

    /// Like [`Self::record`], but does not record an event. Used to log the events that are still
    /// pending at the end of a burst.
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
    let registry = Registry::default().with(filter);
    let fmt_layer = tracing_subscriber::fmt::layer().with_writer(writer);
    let subscriber: Subscriber = match log.format {
        LogFormat::Text => Box::new(registry.with(fmt_layer.with_ansi(false))),
        LogFormat::Json => Box::new(registry.with(fmt_layer.json().flatten_event(true))),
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
        let (subscriber, _) =
            build_subscriber(&log, move || writer.clone()).expect("the filter should be valid");
        tracing::subscriber::with_default(subscriber, || {
            tracing::info!(shard = 3, "leader elected");
            tracing::debug!("traffic");
        });
        let bytes = buffer.0.lock().clone();
        String::from_utf8(bytes).expect("the output should be UTF-8")
    }

    #[test]
    fn text_and_json_formats_contain_same_event() {
        let text = capture_logs("info", LogFormat::Text);
        assert!(
            text.contains("leader elected") && text.contains("shard=3"),
            "{text}"
        );
        let json: serde_json::Value = serde_json::from_str(&capture_logs("info", LogFormat::Json))
            .expect("the output should be a single JSON object");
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
