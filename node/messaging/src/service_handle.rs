//! Gives the listeners access to a node's sessions and media.

use std::sync::{Arc, OnceLock};

use roost_base::metrics;
use roost_cluster::context::NodeContext;
use roost_cluster::router::client_errors;
use roost_proto::accounts::CallServers;
use roost_proto::v1::{Code, Error};

use crate::accounts::Identity;
use crate::calls::IceServers;
use crate::media::Media;
use crate::session::Sessions;

/// Handle to a node's services. Listeners accept requests as soon as the process starts, but the
/// handle is initialized only once the node has joined its cluster. Until then, the listeners
/// respond that the node is not ready.
pub struct ServiceHandle {
    /// State shared by all components of this node.
    pub context: Arc<NodeContext>,
    ice_servers: IceServers,
    sessions: OnceLock<Arc<Sessions>>,
    media: OnceLock<Arc<Media>>,
}

impl ServiceHandle {
    /// Creates an uninitialized handle.
    #[must_use]
    pub fn new(context: Arc<NodeContext>, ice_servers: IceServers) -> Self {
        Self {
            context,
            ice_servers,
            sessions: OnceLock::new(),
            media: OnceLock::new(),
        }
    }

    /// Makes the services available to clients. Only the first call has an effect.
    pub fn initialize(&self, sessions: Arc<Sessions>, media: Arc<Media>) {
        drop(self.media.set(media));
        drop(self.sessions.set(sessions));
    }

    /// Returns the media service, or `None` if the node has not joined its cluster yet.
    #[must_use]
    pub fn media(&self) -> Option<&Arc<Media>> {
        self.media.get()
    }

    /// Returns this node's sessions.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the node has not joined its cluster yet.
    pub fn sessions(&self) -> Result<&Arc<Sessions>, Error> {
        const NOT_READY: &str = "the node is waiting for its cluster; see /readyz";
        let not_ready = || client_errors::throttled(Code::Unavailable, NOT_READY, 0);
        self.sessions.get().ok_or_else(not_ready)
    }

    /// Returns the STUN and TURN servers for a user's call.
    ///
    /// # Errors
    /// See [`Self::sessions`] and [`IceServers::get`].
    pub async fn call_servers(&self, identity: &Identity) -> Result<CallServers, Error> {
        let limiter = &self.sessions()?.limiter;
        self.ice_servers.get(limiter, identity).await
    }

    /// Checks whether clients may be routed to this node, and updates the readiness metric.
    ///
    /// # Errors
    /// Returns a message that explains to the operator what the node is waiting for.
    pub fn readiness(&self) -> Result<(), String> {
        let result = match self.sessions.get() {
            Some(sessions) => sessions.router.readiness(),
            None => self.context.health.readiness(),
        };
        metrics::READY
            .handle()
            .set(f64::from(u8::from(result.is_ok())));
        result
    }
}
