//! Commands that manage a running cluster through the admin API, and restore a backup.

pub(crate) mod account;
pub(crate) mod backup;
pub(crate) mod bucket_cleanup;
pub(crate) mod console;
pub(crate) mod node_admin;
pub(crate) mod service_account;
pub(crate) mod shard;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod upgrade;
