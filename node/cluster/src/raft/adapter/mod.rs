//! Implements openraft's storage and network interfaces on top of the lower layers, and configures
//! openraft.

mod config;
mod log;
mod network;
mod state_machine;

use openraft::{AnyError, ErrorSubject, ErrorVerb, StorageIOError};
use roost_state::storage::Error;

pub(super) use self::config::config;
pub(super) use self::network::LinkFactory;
pub(super) use self::state_machine::StateMachine;
use super::log::LogStore;
use super::types::StorageError;

/// Records a group's error and converts it to openraft's storage error, which makes openraft stop
/// the group.
fn to_storage_error(
    log: &LogStore,
    subject: ErrorSubject<u64>,
    verb: ErrorVerb,
    error: &Error,
) -> StorageError {
    log.first_error().record(error);
    StorageIOError::new(subject, verb, AnyError::new(error)).into()
}
