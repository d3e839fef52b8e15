//! Accounts and their data: sign-up, devices, contacts, files, push targets and webhooks.

pub(crate) mod app_users;
pub(crate) mod chat_states;
pub(crate) mod contacts;
pub(crate) mod devices;
pub(crate) mod erasure_tombstone;
pub(crate) mod lifecycle;
pub(crate) mod lookup_budget;
pub(crate) mod media;
pub(crate) mod peers;
pub(crate) mod pubsub;
pub(crate) mod push_eligibility;
pub(crate) mod push_targets_and_jobs;
pub(crate) mod service_accounts;
pub(crate) mod service_events;
pub(crate) mod settings;
pub(crate) mod sign_up;
pub(crate) mod sms_budget;
pub(crate) mod token_revocation;
pub(crate) mod webhooks;
