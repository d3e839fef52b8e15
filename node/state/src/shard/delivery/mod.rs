//! What surrounds an entry: notices, copies for other devices, files, push and webhooks.

pub(crate) mod alerts;
pub(crate) mod inbox;
pub(crate) mod media;
pub(crate) mod notices;
pub(crate) mod push_eligibility;
pub(crate) mod push_jobs;
pub(crate) mod sent_copies;
pub(crate) mod service_events;
pub(crate) mod webhooks;
pub(crate) mod withdrawal;
