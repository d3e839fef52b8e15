//! Bounds the uploads and downloads of a node. Each has a few blocks in memory, also while its client does not go on.

use std::sync::Arc;

use parking_lot::Mutex;
use roost_proto::v1::{Code, Error};

use crate::listener::{Connection, Pinned};
use crate::router::refusal;

/// Uploads and downloads of a node at the same time. Further ones get `OVERLOADED`.
const TRANSFERS_MAX: usize = 1_024;
/// Those of one client. Further ones get `TOO_MANY_REQUESTS`.
const OF_ONE_MAX: usize = 64;
/// When a refused client may try again.
const RETRY_MS: u64 = 1_000;

/// The transfers that have not ended, each with its client.
#[derive(Clone, Default)]
pub(super) struct Transfers(Arc<Mutex<Vec<String>>>);

/// An upload or a download, until this is dropped.
pub struct Transfer {
    all: Transfers,
    client: String,
    _connection: Pinned,
}

impl Transfers {
    /// Begins a transfer. The client is a user, or a network that uses links.
    pub(super) fn begin(&self, client: String, connection: &Connection) -> Result<Transfer, Error> {
        let mut open = self.0.lock();
        let of_one = open.iter().filter(|other| **other == client).count();
        let (code, why) = match open.len() {
            _ if of_one >= OF_ONE_MAX => (Code::TooManyRequests, "too many of your files at once"),
            TRANSFERS_MAX.. => (Code::Overloaded, "this node is busy with files"),
            _ => {
                open.push(client.clone());
                return Ok(Transfer {
                    all: self.clone(),
                    client,
                    _connection: connection.pin(),
                });
            }
        };
        Err(refusal::retryable(code, why, RETRY_MS))
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut open = self.all.0.lock();
        if let Some(at) = open.iter().position(|other| *other == self.client) {
            open.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_take_all() {
        let transfers = Transfers::default();
        let begin = |client: &str| transfers.begin(client.to_owned(), &Connection::default());
        let code = |begun: Result<Transfer, Error>| begun.err().map(|error| error.code());
        let of_ann: Vec<_> = (0..OF_ONE_MAX).map(|_| begin("ann")).collect();
        assert_eq!(code(begin("ann")), Some(Code::TooManyRequests));
        let others = OF_ONE_MAX..TRANSFERS_MAX;
        let of_others: Vec<_> = others.map(|number| begin(&number.to_string())).collect();
        assert!(of_others.iter().all(Result::is_ok));
        assert_eq!(code(begin("bob")), Some(Code::Overloaded));
        drop(of_ann);
        assert_eq!(code(begin("ann")), None);
    }
}
