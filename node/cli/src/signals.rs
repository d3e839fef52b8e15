//! Combines Ctrl-C and SIGTERM into a single shutdown event.

use std::io;

use tokio::signal::unix::{Signal, SignalKind, signal};

/// Shutdown signal listener. It is active from creation, so a signal that arrives between two waits
/// is not lost.
#[derive(Debug)]
pub(crate) struct ShutdownSignal {
    interrupt: Signal,
    terminate: Signal,
}

impl ShutdownSignal {
    pub(crate) fn listen() -> io::Result<Self> {
        Ok(Self {
            interrupt: signal(SignalKind::interrupt())?,
            terminate: signal(SignalKind::terminate())?,
        })
    }

    /// Waits for either signal.
    pub(crate) async fn wait(&mut self) {
        tokio::select! {
            _ = self.interrupt.recv() => {}
            _ = self.terminate.recv() => {}
        }
    }
}
