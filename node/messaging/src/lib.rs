//! Protocol-independent services for clients: sessions, accounts, media, push notifications, SMS
//! and webhooks.
//!
//! Listeners access these services through [`service_handle`]. The services access shards only
//! through [`limiter`], which charges each request to the caller's rate limits.

pub mod accounts;
pub mod audit;
pub mod calls;
pub mod jobs;
pub mod limiter;
pub mod media;
pub mod push;
pub mod service_handle;
pub mod session;
pub mod sms;
pub mod webhooks;
