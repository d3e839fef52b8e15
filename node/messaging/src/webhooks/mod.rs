//! Programs that write and answer. A node acts for a program in an ordinary session of its service, so the limits, the order and the
//! promises of all sessions hold for it.
//!
//! [`local_session`] is such a session. [`dispatcher`] brings the messages of a service to its program, in the order that [`backlog`] chooses.
//! [`ssrf_guard`] decides which hosts a webhook may call.

mod backlog;
mod dispatcher;
mod local_session;
mod payload;
mod proxy_tunnel;
mod ssrf_guard;

pub use dispatcher::Webhooks;
pub use local_session::LocalSession;
pub use ssrf_guard::check_url;
