//! Limits a node's concurrent uploads and downloads, and the number of blocks that they hold in
//! memory.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_base::rate_limiters::FairShare;
use roost_cluster::blobs::BLOCK_BYTES;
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
const READ_AHEAD_BLOCKS_MAX: u64 = 4;

/// The active transfers.
#[derive(Clone)]
pub(super) struct Transfers {
    active: Arc<Mutex<Vec<Reservation>>>,
    /// Maximum number of blocks that all transfers may hold in memory.
    blocks_max: u64,
}

/// The blocks that one transfer may hold in memory.
#[derive(Clone, PartialEq)]
struct Reservation {
    client: String,
    blocks: u64,
}

/// Guard for an upload or download, which counts as active until this is dropped.
pub struct Transfer {
    transfers: Transfers,
    reservation: Reservation,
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
    /// Creates the limits for transfers that share `bytes_max` of memory.
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            active: Arc::default(),
            blocks_max: bytes_max / BLOCK_BYTES as u64,
        }
    }

    /// Begins a transfer. `client` identifies a user, or a network that accesses files through
    /// signed URLs.
    pub(super) fn begin(&self, client: String, connection: &Connection) -> Result<Transfer, Error> {
        let mut active = self.active.lock();
        let own = || active.iter().filter(|other| other.client == client);
        let client_count = own().count();
        let memory = FairShare {
            max: self.blocks_max,
            used: active.iter().map(|it| it.blocks).sum(),
        };
        let is_within_share = memory.allows(own().map(|it| it.blocks).sum(), 1);
        let (code, reason) = if client_count >= CLIENT_TRANSFERS_MAX || !is_within_share {
            let reason = "too many concurrent file transfers from this client";
            (Code::TooManyRequests, reason)
        } else if active.len() >= TRANSFERS_MAX || !memory.has_capacity(1) {
            let reason = "too many concurrent file transfers on this node";
            (Code::Overloaded, reason)
        } else {
            let reads_ahead = client_count < READ_AHEAD_TRANSFERS_MAX
                && memory.used + READ_AHEAD_BLOCKS_MAX <= memory.max / 4;
            let blocks = if reads_ahead {
                READ_AHEAD_BLOCKS_MAX
            } else {
                1
            };
            let reservation = Reservation { client, blocks };
            active.push(reservation.clone());
            return Ok(Transfer {
                transfers: self.clone(),
                reservation,
                blocks: Arc::new(Semaphore::new(blocks as usize)),
                _eviction_guard: connection.pin(),
            });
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
        let mut active = self.transfers.active.lock();
        if let Some(index) = active.iter().position(|other| *other == self.reservation) {
            active.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_cannot_exhaust_transfer_limit() {
        let transfers = Transfers::new(u64::MAX);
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

    #[test]
    fn transfers_share_the_memory_fairly() {
        const BLOCKS: usize = 32;
        let transfers = Transfers::new((BLOCKS * BLOCK_BYTES) as u64);
        let begin = |client: &str| transfers.begin(client.to_owned(), &Connection::default());
        let blocks = |all: &[Transfer]| -> usize {
            all.iter().map(|it| it.blocks.available_permits()).sum()
        };
        let mut all: Vec<_> = (0..BLOCKS).flat_map(|_| begin("ann")).collect();
        assert_eq!(blocks(&all), BLOCKS / 2);
        all.extend((0..BLOCKS).flat_map(|number| begin(&number.to_string())));
        assert_eq!(blocks(&all), BLOCKS);
    }
}
