//! Limits a node's concurrent uploads and downloads, and the number of blocks that they hold in
//! memory.
//!
//! Transfers have no deadline, because a phone may be slow. When the node is at its limit, a new
//! client instead takes the place of a transfer that has stalled, or of one of a client that has
//! many. The evicted client can resume its transfer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use roost_base::rate_limiters::FairShare;
use roost_cluster::blobs::BLOCK_BYTES;
use roost_cluster::listener::{Connection, EvictionGuard};
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::AbortHandle;
use tokio::time::Instant;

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

/// Time per block above which a transfer counts as stalled, and may be evicted.
const BLOCK_TIME_MAX: Duration = Duration::from_secs(10);
/// Maximum number of transfers that a client is sure to keep while they make progress.
const PROTECTED_TRANSFERS_MAX: usize = 4;

/// The active transfers.
#[derive(Clone)]
pub(super) struct Transfers {
    /// Oldest first.
    active: Arc<Mutex<Vec<Arc<Reservation>>>>,
    /// Maximum number of blocks that all transfers may hold in memory.
    blocks_max: u64,
}

/// The blocks that one transfer may hold in memory.
struct Reservation {
    client: String,
    blocks: u64,
    stalls_at: Mutex<Instant>,
    request: Option<AbortHandle>,
}

/// Guard for an upload or download, which counts as active until this is dropped.
pub struct Transfer {
    transfers: Transfers,
    reservation: Arc<Reservation>,
    blocks: Arc<Semaphore>,
    _eviction_guard: EvictionGuard,
}

/// Permit to hold one block of a download in memory.
pub struct BlockPermit {
    _permit: OwnedSemaphorePermit,
    /// A download counts as active while any of its blocks is in memory.
    transfer: Arc<Transfer>,
}

/// A block that holds its permit until the connection has written or dropped it.
struct Block {
    bytes: Bytes,
    permit: BlockPermit,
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
        let reject = |code, reason| Err(client_errors::retryable(code, reason, RETRY_AFTER_MS));
        if client_count >= CLIENT_TRANSFERS_MAX || !is_within_share {
            let reason = "too many concurrent file transfers from this client";
            return reject(Code::TooManyRequests, reason);
        }
        let is_full = active.len() >= TRANSFERS_MAX || !memory.has_capacity(1);
        if is_full && (client_count > 0 || !evict_one(&mut active)) {
            let reason = "too many concurrent file transfers on this node";
            return reject(Code::Overloaded, reason);
        }
        let reads_ahead = client_count < READ_AHEAD_TRANSFERS_MAX
            && memory.used + READ_AHEAD_BLOCKS_MAX <= memory.max / 4;
        let blocks = if reads_ahead {
            READ_AHEAD_BLOCKS_MAX
        } else {
            1
        };
        let eviction_guard = connection.pin();
        let reservation = Arc::new(Reservation {
            client,
            blocks,
            stalls_at: Mutex::new(Instant::now() + BLOCK_TIME_MAX),
            request: eviction_guard.request_task(),
        });
        active.push(Arc::clone(&reservation));
        Ok(Transfer {
            transfers: self.clone(),
            reservation,
            blocks: Arc::new(Semaphore::new(blocks as usize)),
            _eviction_guard: eviction_guard,
        })
    }
}

/// Ends the transfer that stalled first or, if none has, the newest of the client with the most.
/// Returns false if all transfers are protected.
fn evict_one(active: &mut Vec<Arc<Reservation>>) -> bool {
    let mut counts = BTreeMap::<&str, usize>::new();
    for reservation in active.iter() {
        *counts.entry(&reservation.client).or_default() += 1;
    }
    let stalls_at = |index: &usize| *active[*index].stalls_at.lock();
    let count = |index: &usize| counts[&*active[*index].client];
    let stalled = (0..active.len()).min_by_key(stalls_at);
    let excess = (0..active.len()).max_by_key(count);
    let stalled = stalled.filter(|it| stalls_at(it) <= Instant::now());
    let Some(index) = stalled.or(excess.filter(|it| count(it) > PROTECTED_TRANSFERS_MAX)) else {
        return false;
    };
    if let Some(request) = &active.remove(index).request {
        request.abort();
    }
    true
}

impl Transfer {
    /// Records that the client has sent or received `bytes`.
    pub fn record_progress(&self, bytes: usize) {
        let earned = BLOCK_TIME_MAX.mul_f64(bytes as f64 / BLOCK_BYTES as f64);
        let now = Instant::now();
        let mut stalls_at = self.reservation.stalls_at.lock();
        *stalls_at = (stalls_at.max(now) + earned).min(now + BLOCK_TIME_MAX);
    }

    /// Waits until the connection has written or dropped all blocks of the download. Its response
    /// must not end before that, or an eviction could no longer free them.
    pub async fn flush(&self) {
        // The semaphore is never closed.
        let _ = (self.blocks.acquire_many(self.reservation.blocks as u32)).await;
    }

    /// Waits until the download may hold another block in memory.
    ///
    /// # Panics
    /// Does not panic, because the semaphore is never closed.
    pub async fn reserve_block(self: Arc<Self>) -> BlockPermit {
        let permit = Arc::clone(&self.blocks).acquire_owned().await;
        BlockPermit {
            _permit: permit.expect("the semaphore is never closed"),
            transfer: self,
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
            permit: self,
        })
    }
}

impl AsRef<[u8]> for Block {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Block {
    fn drop(&mut self) {
        self.permit.transfer.record_progress(self.bytes.len());
    }
}

impl Drop for Transfer {
    fn drop(&mut self) {
        let mut active = self.transfers.active.lock();
        active.retain(|other| !Arc::ptr_eq(other, &self.reservation));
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
        let bob = begin("bob");
        assert!(bob.is_ok(), "Bob should take the place of one of Ann's");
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
        all.extend((0..BLOCKS / 2).flat_map(|number| begin(&number.to_string())));
        assert_eq!(blocks(&all), BLOCKS);
    }

    #[tokio::test(start_paused = true)]
    async fn new_client_evicts_only_a_transfer_that_is_too_slow() {
        let transfers = Transfers::new(2 * BLOCK_BYTES as u64);
        let begin = |client: &str| transfers.begin(client.to_owned(), &Connection::default());
        let [steady, dripping] = ["ann", "eve"].map(|it| begin(it).expect("there should be room"));
        dripping.record_progress(100 * BLOCK_BYTES);
        for _ in 0..3 {
            assert!(begin("bob").is_err());
            steady.record_progress(BLOCK_BYTES / 2);
            dripping.record_progress(1);
            tokio::time::advance(BLOCK_TIME_MAX * 2 / 5).await;
        }
        let bob = begin("bob");
        assert!(bob.is_ok() && begin("carol").is_err());
        assert_eq!(transfers.active.lock()[0].client, "ann");
    }
}
