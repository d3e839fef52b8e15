//! Programs that write and answer. A node acts for a program in an ordinary session of its service, so the limits, the order and the
//! promises of all sessions hold for it.
//!
//! [`line`] is such a session. [`webhook`] brings the messages of a service to its program, in the order that [`backlog`] chooses.
//! [`reach`] decides which hosts a webhook may call.

mod backlog;
mod line;
mod payload;
mod reach;
mod tunnel;
mod webhook;

pub(crate) use line::Line;
pub(crate) use reach::check_url;
pub use webhook::Webhooks;
