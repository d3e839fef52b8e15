//! Damage to snapshots in transit between nodes: flipped bits under valid network checksums, or a connection that stops in
//! the middle of a snapshot.
//!
//! Snapshots have their own connection, which is recognized by its first request. All packets pass through [`Seen`]. It
//! decrypts that request, then damages pieces that are large enough to hold rows, up to the number in [`Harms`].

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::peer_capture::{Direction, End, KeyLog, random};

/// The path `/roost.peer.v1.Peer/Bulk` in HPACK's Huffman code, as a node sends it at the start of an HTTP/2 connection.
const BULK: &[u8] = &[
    0x62, 0xc3, 0x9d, 0x09, 0x5e, 0xb2, 0x96, 0xc5, 0xfb, 0x85, 0x7d, 0x65, 0x2d, 0x8c, 0x5d, 0xb6,
    0x8e, 0xbf,
];
/// Smaller pieces may hold other data than rows.
const PIECE_BYTES_MIN: usize = 1_000;
/// The first request is searched in this many bytes of a connection. The handshake comes before it.
const HEAD_BYTES_MAX: usize = 8 << 10;

/// The kind of damage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Harm {
    /// Flips the lowest bit of the byte in the middle of a piece.
    Flip,
    /// Drops the rest of the connection.
    Cut,
}

/// The kind of damage, how many more times to do it, and how many times it was done.
#[derive(Debug)]
pub struct Harms {
    harm: Harm,
    keys: KeyLog,
    left: AtomicUsize,
    done: AtomicUsize,
}

/// The result for a damaged piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Harmed {
    /// The byte at this position has a flipped bit.
    At(usize),
    /// The piece and everything after it must be dropped.
    Gone,
}

impl Harms {
    /// Damage that is done `left` times. `keys` are those of the connections between the nodes.
    #[must_use]
    pub fn new(harm: Harm, left: usize, keys: KeyLog) -> Self {
        Self {
            harm,
            keys,
            left: AtomicUsize::new(left),
            done: AtomicUsize::new(0),
        }
    }

    /// How many times it was done.
    pub fn done(&self) -> usize {
        self.done.load(Ordering::SeqCst)
    }

    fn take(&self) -> bool {
        let took = self
            .left
            .fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
                left.checked_sub(1)
            });
        took.is_ok()
    }
}

/// The state of one direction of a connection.
#[derive(Debug, Default)]
pub(super) struct Seen {
    head: Vec<u8>,
    is_bulk: bool,
    /// The whole head holds no request for snapshots.
    is_other: bool,
    is_cut: bool,
}

impl Seen {
    /// Keeps the beginning of a connection, which shows later whether it is for snapshots.
    fn look(&mut self, piece: &[u8]) {
        let room = HEAD_BYTES_MAX - self.head.len();
        self.head.extend(&piece[..piece.len().min(room)]);
    }

    /// Damages the data if it belongs to a snapshot.
    pub(super) fn pass(&mut self, piece: &mut [u8], harms: &Harms) -> Option<Harmed> {
        if self.is_cut {
            return Some(Harmed::Gone);
        }
        let is_snapshot = piece.len() >= PIECE_BYTES_MIN && self.is_bulk(&harms.keys);
        self.look(piece);
        if !is_snapshot || !harms.take() {
            return None;
        }
        harms.done.fetch_add(1, Ordering::SeqCst);
        Some(match harms.harm {
            Harm::Flip => {
                let middle = piece.len() / 2;
                piece[middle] ^= 1;
                Harmed::At(middle)
            }
            Harm::Cut => {
                self.is_cut = true;
                Harmed::Gone
            }
        })
    }
}

impl Seen {
    /// Whether the connection's first request is that for snapshots.
    fn is_bulk(&mut self, keys: &KeyLog) -> bool {
        if !self.is_bulk && !self.is_other {
            let head = random(&self.head).map(|random| {
                let keys = || keys.keys(&random, End::Caller);
                Direction::default().take(&self.head, keys)
            });
            self.is_bulk = head.is_some_and(|head| asks_for_snapshots(&head));
            self.is_other = !self.is_bulk && self.head.len() == HEAD_BYTES_MAX;
        }
        self.is_bulk
    }
}

fn asks_for_snapshots(head: &[u8]) -> bool {
    head.windows(BULK.len()).any(|bytes| bytes == BULK)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    /// Goal: only the request for snapshots is recognized. Method: real clients open each kind of connection to a listener that
    /// only records what they send.
    #[tokio::test]
    async fn the_connection_of_snapshots_is_known_by_its_first_request() {
        use roost_proto::peer::peer_client::PeerClient;
        use tokio::io::AsyncReadExt as _;
        for lane in ["control", "traffic", "bulk"] {
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let ask = async move {
                let mut client = PeerClient::connect(url).await.unwrap();
                let nothing = futures::stream::pending();
                let response = match lane {
                    "control" => client.control(nothing).await,
                    "traffic" => client.traffic(nothing).await,
                    _ => client.bulk(nothing).await,
                };
                drop(response);
            };
            let asking = tokio::spawn(ask);
            let (mut stream, _) = listener.accept().await.unwrap();
            let (mut head, mut piece) = (Vec::new(), [0; 1024]);
            let limit = std::time::Duration::from_millis(500);
            while let Ok(read) = tokio::time::timeout(limit, stream.read(&mut piece)).await {
                let read = read.unwrap();
                if read == 0 {
                    break;
                }
                head.extend(&piece[..read]);
            }
            asking.abort();
            assert_eq!(
                asks_for_snapshots(&head),
                lane == "bulk",
                "{lane}: {head:02x?}"
            );
        }
    }

    #[test]
    fn only_large_pieces_of_snapshots_are_changed_and_only_so_many() {
        let harms = Harms::new(Harm::Flip, 1, KeyLog::default());
        let mut seen = Seen::default();
        let mut piece = vec![0; 2 * PIECE_BYTES_MIN];
        assert_eq!(seen.pass(&mut piece, &harms), None);
        seen.is_bulk = true;
        assert_eq!(seen.pass(&mut piece[..10], &harms), None);
        let flipped = Some(Harmed::At(PIECE_BYTES_MIN));
        assert_eq!(seen.pass(&mut piece, &harms), flipped);
        assert_eq!(seen.pass(&mut piece, &harms), None);
        assert_eq!(piece.iter().filter(|byte| **byte != 0).count(), 1);
        assert_eq!(harms.done(), 1);
    }

    #[test]
    fn nothing_comes_behind_a_cut() {
        let harms = Harms::new(Harm::Cut, 1, KeyLog::default());
        let mut seen = Seen {
            is_bulk: true,
            ..Seen::default()
        };
        let mut piece = vec![0; PIECE_BYTES_MIN];
        assert_eq!(seen.pass(&mut piece[..10], &harms), None);
        for length in [PIECE_BYTES_MIN, 10] {
            assert_eq!(seen.pass(&mut piece[..length], &harms), Some(Harmed::Gone));
        }
        assert_eq!(Seen::default().pass(&mut piece, &harms), None);
    }
}
