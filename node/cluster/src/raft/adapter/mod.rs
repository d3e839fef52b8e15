//! openraft's storage and network interfaces over the other rooms, and its settings.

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

/// Notes an error of the group, and converts it for openraft, which stops the group when it gets the error.
fn to_storage_error(
    log: &LogStore,
    subject: ErrorSubject<u64>,
    verb: ErrorVerb,
    error: &Error,
) -> StorageError {
    log.first_error().record(error);
    StorageIOError::new(subject, verb, AnyError::new(error)).into()
}
