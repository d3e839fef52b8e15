//! Protocol-independent services for clients: sessions, accounts, media, push notifications, SMS
//! and webhooks.
//!
//! Listeners reach them through [`service_handle`]. They reach shards only through [`limiter`],
//! which charges the caller.

pub mod accounts;
pub mod jobs;
pub mod limiter;
pub mod media;
pub mod push;
pub mod service_handle;
pub mod session;
pub mod sms;
pub mod webhooks;

/// The same allocator as in the binary, so that instruction counts match.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;
