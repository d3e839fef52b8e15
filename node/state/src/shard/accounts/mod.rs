//! Accounts and their data: sign-up, devices, contacts, memberships and changes of owner.

pub(crate) mod app_users;
pub(crate) mod chat_states;
pub(crate) mod contacts;
pub(crate) mod departures;
pub(crate) mod devices;
pub(crate) mod erasure_tombstone;
pub(crate) mod former_devices;
pub(crate) mod keys;
pub(crate) mod lifecycle;
pub(crate) mod lockout;
pub(crate) mod lookup_budget;
pub(crate) mod memberships;
pub(crate) mod ownership;
pub(crate) mod peers;
pub(crate) mod profiles;
pub(crate) mod pubsub;
pub(crate) mod service_accounts;
pub(crate) mod settings;
pub(crate) mod sign_up;
pub(crate) mod sms_budget;
pub(crate) mod token_revocation;
