//! Integration for bots and backends that send and reply to messages. A node acts on behalf of each
//! application through an ordinary session of the application's service account, so the usual
//! session limits, ordering and guarantees apply.
//!
//! [`local_session`] implements that session. [`dispatcher`] delivers a service account's messages
//! to its webhook, in the order that [`backlog`] chooses. [`ssrf_guard`] decides which hosts a
//! webhook may point to. [`before_send`] asks a backend about users' messages.

mod backlog;
mod batch_reader;
pub mod before_send;
mod dispatcher;
mod events;
mod local_session;
mod payload;
mod proxy_tunnel;
mod ssrf_guard;

pub use dispatcher::Webhooks;
pub use local_session::{Content, LocalSession};
pub use payload::{Custom, WebhookRequest, WebhookResponse};
pub use ssrf_guard::validate_url;
