//! Limits the uploads and downloads of a node, and the blocks that downloads hold in memory.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_cluster::listener::{Connection, Pinned};
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Uploads and downloads of a node at the same time. Further ones get `OVERLOADED`.
const TRANSFERS_MAX: usize = 1_024;
/// Those of one client. Further ones get `TOO_MANY_REQUESTS`.
const OF_ONE_MAX: usize = 64;
/// When a rejected client may try again.
const RETRY_MS: u64 = 1_000;

/// Number of a client's transfers that may read ahead. Further ones hold one block at a time.
const READING_AHEAD_MAX: usize = 4;
/// Maximum number of blocks in memory of a download that reads ahead.
const BLOCKS_MAX: usize = 4;

/// The transfers that have not ended, each with its client.
#[derive(Clone, Default)]
pub(super) struct Transfers(Arc<Mutex<Vec<String>>>);

/// An upload or a download, until this is dropped.
pub struct Transfer {
    all: Transfers,
    client: String,
    blocks: Arc<Semaphore>,
    _connection: Pinned,
}

/// Memory for one block of a download.
pub struct BlockPermit {
    _permit: OwnedSemaphorePermit,
    /// A download counts for as long as any of its blocks is in memory.
    _transfer: Arc<Transfer>,
}

/// A block that holds its permit until the connection has written or dropped it.
struct Block {
    bytes: Bytes,
    _permit: BlockPermit,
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
                let reads_ahead = of_one < READING_AHEAD_MAX;
                let blocks = if reads_ahead { BLOCKS_MAX } else { 1 };
                return Ok(Transfer {
                    all: self.clone(),
                    client,
                    blocks: Arc::new(Semaphore::new(blocks)),
                    _connection: connection.pin(),
                });
            }
        };
        Err(client_errors::retryable(code, why, RETRY_MS))
    }
}

impl Transfer {
    /// Waits until the download may hold another block in memory.
    ///
    /// # Panics
    /// Never: the semaphore is not closed.
    pub async fn reserve_block(self: Arc<Self>) -> BlockPermit {
        let permit = Arc::clone(&self.blocks).acquire_owned().await;
        BlockPermit {
            _permit: permit.expect("the semaphore is never closed"),
            _transfer: self,
        }
    }
}

impl BlockPermit {
    /// Returns `bytes`, which release this permit when their last copy is dropped.
    #[must_use]
    pub fn hold(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Block {
            bytes,
            _permit: self,
        })
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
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
