//! Corrupts snapshots in transit between nodes: flips bits while keeping network checksums valid,
//! or stalls the connection in the middle of a snapshot.
//!
//! Snapshots use a dedicated connection, which is identified by its first request. All packets pass
//! through [`StreamState`], which decrypts that request and then corrupts chunks that are large
//! enough to contain rows, up to the limit in [`Corruptor`].

use std::sync::atomic::{AtomicUsize, Ordering};

use roost_test_harness::peer_tls_decryption::{Decryptor, KeyLog, Side, client_random};

/// The path `/roost.peer.v1.Peer/Bulk` in HPACK Huffman coding, as a node sends it at the start of
/// an HTTP/2 connection.
const BULK_PATH: &[u8] = &[
    0x62, 0xc3, 0x9d, 0x09, 0x5e, 0xb2, 0x96, 0xc5, 0xfb, 0x85, 0x7d, 0x65, 0x2d, 0x8c, 0x5d, 0xb6,
    0x8e, 0xbf,
];
/// Minimum size of a chunk to corrupt. Smaller chunks may contain data other than rows.
const CHUNK_BYTES_MIN: usize = 1_000;
/// Number of leading bytes of a connection to search for the first request, which follows the
/// handshake. The request is padded to 10 kB, and only a complete TLS record can be decrypted.
const HEAD_BYTES_MAX: usize = 32 << 10;

/// The kind of corruption.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CorruptionKind {
    /// Flips the lowest bit of a chunk's middle byte.
    BitFlip,
    /// Drops the rest of the connection.
    Truncate,
}

/// Applies one kind of corruption a limited number of times, and counts how often it was applied.
#[derive(Debug)]
pub struct Corruptor {
    kind: CorruptionKind,
    keys: KeyLog,
    remaining: AtomicUsize,
    applied: AtomicUsize,
}

/// The result of corrupting a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CorruptionOutcome {
    /// A bit was flipped in the byte at this offset.
    FlippedAt(usize),
    /// The chunk and everything after it must be dropped.
    Dropped,
}

impl Corruptor {
    /// Creates a corruptor that corrupts at most `remaining` chunks. `keys` holds the TLS keys of
    /// the peer connections.
    #[must_use]
    pub fn new(kind: CorruptionKind, remaining: usize, keys: KeyLog) -> Self {
        Self {
            kind,
            keys,
            remaining: AtomicUsize::new(remaining),
            applied: AtomicUsize::new(0),
        }
    }

    /// Returns the number of chunks corrupted so far.
    pub fn applied(&self) -> usize {
        self.applied.load(Ordering::SeqCst)
    }

    fn try_consume(&self) -> bool {
        let result = self
            .remaining
            .try_update(Ordering::SeqCst, Ordering::SeqCst, |remaining| {
                remaining.checked_sub(1)
            });
        result.is_ok()
    }
}

/// The state of one direction of a connection.
#[derive(Debug, Default)]
pub(super) struct StreamState {
    head: Vec<u8>,
    is_bulk: bool,
    /// Whether the first `HEAD_BYTES_MAX` bytes have been captured and do not contain a snapshot
    /// request.
    is_known_not_bulk: bool,
    is_truncated: bool,
}

impl StreamState {
    /// Captures the first bytes of a connection, which are later used to determine whether it
    /// carries snapshots.
    fn capture_head(&mut self, chunk: &[u8]) {
        let capacity = HEAD_BYTES_MAX - self.head.len();
        self.head.extend(&chunk[..chunk.len().min(capacity)]);
    }

    /// Corrupts the chunk if it belongs to a snapshot.
    pub(super) fn process(
        &mut self,
        chunk: &mut [u8],
        corruptor: &Corruptor,
    ) -> Option<CorruptionOutcome> {
        if self.is_truncated {
            return Some(CorruptionOutcome::Dropped);
        }
        let is_snapshot = chunk.len() >= CHUNK_BYTES_MIN && self.is_bulk(&corruptor.keys);
        self.capture_head(chunk);
        if !is_snapshot || !corruptor.try_consume() {
            return None;
        }
        corruptor.applied.fetch_add(1, Ordering::SeqCst);
        Some(match corruptor.kind {
            CorruptionKind::BitFlip => {
                let middle = chunk.len() / 2;
                chunk[middle] ^= 1;
                CorruptionOutcome::FlippedAt(middle)
            }
            CorruptionKind::Truncate => {
                self.is_truncated = true;
                CorruptionOutcome::Dropped
            }
        })
    }
}

impl StreamState {
    /// Whether the connection's first request is the snapshot request.
    fn is_bulk(&mut self, keys: &KeyLog) -> bool {
        if !self.is_bulk && !self.is_known_not_bulk {
            let head = client_random(&self.head).map(|random| {
                let keys = || keys.keys(&random, Side::Client);
                Decryptor::default().feed(&self.head, keys)
            });
            self.is_bulk = head.is_some_and(|head| has_bulk_request(&head));
            self.is_known_not_bulk = !self.is_bulk && self.head.len() == HEAD_BYTES_MAX;
        }
        self.is_bulk
    }
}

fn has_bulk_request(head: &[u8]) -> bool {
    head.windows(BULK_PATH.len())
        .any(|bytes| bytes == BULK_PATH)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Only the snapshot request is recognized. Real clients open each kind of connection to a
    /// listener that just records what they send.
    #[tokio::test]
    async fn identifies_snapshot_connection_by_first_request() {
        use roost_proto::peer::peer_client::PeerClient;
        use tokio::io::AsyncReadExt as _;
        for lane in ["control", "traffic", "bulk"] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let request = async move {
                let mut client = PeerClient::connect(url).await.unwrap();
                let no_messages = futures::stream::pending();
                let response = match lane {
                    "control" => client.control(no_messages).await,
                    "traffic" => client.traffic(no_messages).await,
                    _ => client.bulk(no_messages).await,
                };
                drop(response);
            };
            let request_task = tokio::spawn(request);
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut head = Vec::new();
            let mut chunk = [0; 1024];
            let idle_timeout = std::time::Duration::from_millis(500);
            while let Ok(read) = tokio::time::timeout(idle_timeout, stream.read(&mut chunk)).await {
                let read = read.unwrap();
                if read == 0 {
                    break;
                }
                head.extend(&chunk[..read]);
            }
            request_task.abort();
            assert_eq!(
                has_bulk_request(&head),
                lane == "bulk",
                "{lane}: {head:02x?}"
            );
        }
    }

    #[test]
    fn corrupts_only_large_snapshot_chunks_up_to_limit() {
        let corruptor = Corruptor::new(CorruptionKind::BitFlip, 1, KeyLog::default());
        let mut state = StreamState::default();
        let mut chunk = vec![0; 2 * CHUNK_BYTES_MIN];
        assert_eq!(state.process(&mut chunk, &corruptor), None);
        state.is_bulk = true;
        assert_eq!(state.process(&mut chunk[..10], &corruptor), None);
        let flipped = Some(CorruptionOutcome::FlippedAt(CHUNK_BYTES_MIN));
        assert_eq!(state.process(&mut chunk, &corruptor), flipped);
        assert_eq!(state.process(&mut chunk, &corruptor), None);
        assert_eq!(chunk.iter().filter(|byte| **byte != 0).count(), 1);
        assert_eq!(corruptor.applied(), 1);
    }

    #[test]
    fn drops_everything_after_truncation() {
        let corruptor = Corruptor::new(CorruptionKind::Truncate, 1, KeyLog::default());
        let mut state = StreamState {
            is_bulk: true,
            ..StreamState::default()
        };
        let mut chunk = vec![0; CHUNK_BYTES_MIN];
        assert_eq!(state.process(&mut chunk[..10], &corruptor), None);
        for length in [CHUNK_BYTES_MIN, 10] {
            assert_eq!(
                state.process(&mut chunk[..length], &corruptor),
                Some(CorruptionOutcome::Dropped)
            );
        }
        assert_eq!(StreamState::default().process(&mut chunk, &corruptor), None);
    }
}
