//! The way from the listeners to the sessions and the files of a node.

use std::sync::{Arc, OnceLock};

use roost_base::metrics;
use roost_cluster::context::NodeContext;
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};

use crate::media::Media;
use crate::session::Sessions;

/// The listeners answer from the start of the process, and the gate opens when the node belongs to its cluster. Until then
/// the answer is that the node is not ready.
pub struct ServiceHandle {
    /// What all parts of this node share.
    pub context: Arc<NodeContext>,
    sessions: OnceLock<Arc<Sessions>>,
    media: OnceLock<Arc<Media>>,
}

impl ServiceHandle {
    /// A closed gate.
    #[must_use]
    pub fn new(context: Arc<NodeContext>) -> Self {
        Self {
            context,
            sessions: OnceLock::new(),
            media: OnceLock::new(),
        }
    }

    /// Lets clients in from now on. Only the first call has an effect.
    pub fn initialize(&self, sessions: Arc<Sessions>, media: Arc<Media>) {
        drop(self.media.set(media));
        drop(self.sessions.set(sessions));
    }

    /// The files that users send. `None` while the node waits for its cluster.
    #[must_use]
    pub fn media(&self) -> Option<&Arc<Media>> {
        self.media.get()
    }

    /// The sessions of this node.
    ///
    /// # Errors
    /// `UNAVAILABLE` while the node waits for its cluster.
    pub fn sessions(&self) -> Result<&Arc<Sessions>, Error> {
        const NOT_READY: &str = "the node waits for its cluster; see /readyz";
        let not_ready = || client_errors::retryable(Code::Unavailable, NOT_READY, 0);
        self.sessions.get().ok_or_else(not_ready)
    }

    /// Checks that clients may be sent to this node, and sets the metric that says so.
    ///
    /// # Errors
    /// What the node waits for, as a text for the operator.
    pub fn readiness(&self) -> Result<(), String> {
        let ready = match self.sessions.get() {
            Some(sessions) => sessions.router.readiness(),
            None => self.context.health.readiness(),
        };
        metrics::READY
            .handle()
            .set(f64::from(u8::from(ready.is_ok())));
        ready
    }
}
