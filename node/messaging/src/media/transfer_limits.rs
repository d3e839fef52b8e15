//! Limits a node's concurrent uploads and downloads, and the number of blocks that downloads hold
//! in memory.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_cluster::listener::{Connection, EvictionGuard};
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Maximum number of concurrent uploads and downloads per node. Additional ones get `OVERLOADED`.
const TRANSFERS_MAX: usize = 1_024;
/// Maximum number of concurrent uploads and downloads per client. Additional ones get
/// `TOO_MANY_REQUESTS`.
const CLIENT_TRANSFERS_MAX: usize = 64;
/// Retry delay suggested to a rejected client.
const RETRY_AFTER_MS: u64 = 1_000;

/// Maximum number of a client's transfers that may read ahead. Additional ones hold one block at a
/// time.
const READ_AHEAD_TRANSFERS_MAX: usize = 4;
/// Maximum number of blocks that a download holds in memory when it reads ahead.
const READ_AHEAD_BLOCKS_MAX: usize = 4;

/// The active transfers. The list holds the client's name once for each transfer.
#[derive(Clone, Default)]
pub(super) struct Transfers(Arc<Mutex<Vec<String>>>);

/// Guard for an upload or download, which counts as active until this is dropped.
pub struct Transfer {
    transfers: Transfers,
    client: String,
    blocks: Arc<Semaphore>,
    _eviction_guard: EvictionGuard,
}

/// Permit to hold one block of a download in memory.
pub struct BlockPermit {
    _permit: OwnedSemaphorePermit,
    /// A download counts as active while any of its blocks is in memory.
    _transfer: Arc<Transfer>,
}

/// A block that holds its permit until the connection has written or dropped it.
struct Block {
    bytes: Bytes,
    _permit: BlockPermit,
}

impl Transfers {
    /// Begins a transfer. `client` identifies a user, or a network that accesses files through
    /// signed URLs.
    pub(super) fn begin(&self, client: String, connection: &Connection) -> Result<Transfer, Error> {
        let mut active = self.0.lock();
        let client_count = active.iter().filter(|other| **other == client).count();
        let (code, reason) = match active.len() {
            _ if client_count >= CLIENT_TRANSFERS_MAX => (
                Code::TooManyRequests,
                "too many concurrent file transfers from this client",
            ),
            TRANSFERS_MAX.. => (
                Code::Overloaded,
                "too many concurrent file transfers on this node",
            ),
            _ => {
                active.push(client.clone());
                let reads_ahead = client_count < READ_AHEAD_TRANSFERS_MAX;
                let blocks = if reads_ahead {
                    READ_AHEAD_BLOCKS_MAX
                } else {
                    1
                };
                return Ok(Transfer {
                    transfers: self.clone(),
                    client,
                    blocks: Arc::new(Semaphore::new(blocks)),
                    _eviction_guard: connection.pin(),
                });
            }
        };
        Err(client_errors::retryable(code, reason, RETRY_AFTER_MS))
    }
}

impl Transfer {
    /// Waits until the download may hold another block in memory.
    ///
    /// # Panics
    /// Does not panic, because the semaphore is never closed.
    pub async fn reserve_block(self: Arc<Self>) -> BlockPermit {
        let permit = Arc::clone(&self.blocks).acquire_owned().await;
        BlockPermit {
            _permit: permit.expect("the semaphore is never closed"),
            _transfer: self,
        }
    }
}

impl BlockPermit {
    /// Wraps `bytes` so that this permit is released when the last clone of the returned buffer is
    /// dropped.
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
        let mut active = self.transfers.0.lock();
        if let Some(index) = active.iter().position(|other| *other == self.client) {
            active.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_exhaust_transfer_limit() {
        let transfers = Transfers::default();
        let begin = |client: &str| transfers.begin(client.to_owned(), &Connection::default());
        let code = |result: Result<Transfer, Error>| result.err().map(|error| error.code());
        let ann_transfers: Vec<_> = (0..CLIENT_TRANSFERS_MAX).map(|_| begin("ann")).collect();
        assert_eq!(code(begin("ann")), Some(Code::TooManyRequests));
        let others = CLIENT_TRANSFERS_MAX..TRANSFERS_MAX;
        let other_transfers: Vec<_> = others.map(|number| begin(&number.to_string())).collect();
        assert!(other_transfers.iter().all(Result::is_ok));
        assert_eq!(code(begin("bob")), Some(Code::Overloaded));
        drop(ann_transfers);
        assert_eq!(code(begin("ann")), None);
    }
}
