//! Replication and liveness tracking between replicas. [`Local`] is this replica and [`Remote`] is
//! another one. [`AppendSender`] sends entries, [`Follower`] receives them, and [`LastContact`]
//! tracks when each replica last responded.

mod append;
mod follower;
mod last_contact;
mod lease;
mod rpc_client;

pub(super) use self::append::{AppendSender, empty_append};
pub(crate) use self::follower::append_lag;
pub(super) use self::follower::{Follower, Local};
pub(super) use self::last_contact::{LastContact, is_majority};
pub(super) use self::lease::{LEASE_DURATION, Lease, NodeContact};
pub(super) use self::rpc_client::{CallError, Remote, Remotes};
