//! Progress of a long-running command, for display by the CLI.

use std::fmt;

use parking_lot::Mutex;

/// The current phase of a command, and the number of repository bytes that it has read and written.
#[derive(Debug, Default)]
pub struct Progress(Mutex<Phase>);

#[derive(Debug, Default)]
struct Phase {
    name: &'static str,
    bytes: u64,
    total_bytes: Option<u64>,
}

impl Progress {
    /// Starts a phase. `total_bytes` is `None` if its size is unknown.
    pub fn start(&self, name: &'static str, total_bytes: Option<u64>) {
        *self.0.lock() = Phase {
            name,
            bytes: 0,
            total_bytes,
        };
    }

    pub(crate) fn add(&self, bytes: u64) {
        self.0.lock().bytes += bytes;
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.0.lock().bytes
    }
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let phase = self.0.lock();
        let megabytes = |bytes: u64| bytes as f64 / 1e6;
        match (phase.name, phase.bytes, phase.total_bytes) {
            ("", ..) => write!(f, "opening the repository"),
            (name, 0, None) => write!(f, "{name}"),
            (name, bytes, None) => write!(f, "{name}: {:.1} MB", megabytes(bytes)),
            (name, bytes, Some(total)) => {
                let done = megabytes(bytes.min(total));
                let total = megabytes(total);
                write!(f, "{name}: {done:.1} of {total:.1} MB")
            }
        }
    }
}
