//! Drops packets, or modifies them and fixes their checksums so that no layer below the node
//! detects the change.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use nfq::{Queue, Verdict};

use super::snapshot_corruption::{CorruptionOutcome, Corruptor, StreamState};

const POLL_INTERVAL: Duration = Duration::from_micros(500);
const TCP: u8 = 6;
/// Offset of the checksum in a TCP header.
const CHECKSUM_OFFSET: usize = 16;
const SYN: u8 = 2;

/// Forwards packets until `stop` is set, corrupting those that carry snapshots.
pub(super) fn corrupt_snapshots(mut queue: Queue, corruptor: Arc<Corruptor>, stop: &AtomicBool) {
    let mut connections: BTreeMap<[u8; 8], StreamState> = BTreeMap::new();
    while !stop.load(Ordering::SeqCst) {
        while let Ok(mut packet) = queue.recv() {
            let mut bytes = packet.get_payload().to_vec();
            let outcome = process_packet(&mut bytes, &mut connections, &corruptor);
            if let Some(CorruptionOutcome::FlippedAt(_)) = outcome {
                packet.set_payload(bytes);
            }
            packet.set_verdict(match outcome {
                Some(CorruptionOutcome::Dropped) => Verdict::Drop,
                _ => Verdict::Accept,
            });
            // An error means that the packet was dropped along with its connection.
            let _ = queue.verdict(packet);
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn process_packet(
    packet: &mut [u8],
    connections: &mut BTreeMap<[u8; 8], StreamState>,
    corruptor: &Corruptor,
) -> Option<CorruptionOutcome> {
    let segment = Segment::parse(packet)?;
    if segment.is_syn {
        connections.remove(&segment.connection);
    }
    let connections = connections.entry(segment.connection).or_default();
    let outcome = connections.process(
        &mut packet[segment.data_offset..segment.end_offset],
        corruptor,
    );
    if let Some(CorruptionOutcome::FlippedAt(offset)) = outcome {
        fix_checksum(
            &mut packet[segment.header_offset..segment.end_offset],
            segment.data_offset - segment.header_offset + offset,
        );
    }
    outcome
}

/// Offsets of a TCP segment within its packet.
struct Segment {
    /// Source address and both ports.
    connection: [u8; 8],
    is_syn: bool,
    header_offset: usize,
    data_offset: usize,
    end_offset: usize,
}

impl Segment {
    fn parse(packet: &[u8]) -> Option<Self> {
        let header = usize::from(packet.first()? & 0xf) * 4;
        let end = usize::from(u16::from_be_bytes([*packet.get(2)?, *packet.get(3)?]));
        if packet[0] >> 4 != 4 || *packet.get(9)? != TCP || end > packet.len() {
            return None;
        }
        let tcp = packet.get(header..end)?;
        let data = header + usize::from(tcp.get(12)? >> 4) * 4;
        let mut connection = [0; 8];
        connection[..4].copy_from_slice(packet.get(12..16)?);
        connection[4..].copy_from_slice(tcp.get(..4)?);
        (data <= end).then_some(Self {
            connection,
            is_syn: *tcp.get(13)? & SYN != 0,
            header_offset: header,
            data_offset: data,
            end_offset: end,
        })
    }
}

/// Updates a segment's checksum after the lowest bit of the byte at `offset` was flipped (RFC
/// 1624).
fn fix_checksum(segment: &mut [u8], offset: usize) {
    let word = |segment: &[u8], offset: usize| {
        let low = segment.get(offset + 1).copied().unwrap_or(0);
        u32::from(u16::from_be_bytes([segment[offset], low]))
    };
    let new = word(segment, offset & !1);
    let old = new ^ if offset.is_multiple_of(2) { 0x100 } else { 1 };
    let sum = (!word(segment, CHECKSUM_OFFSET) & 0xffff) + (!old & 0xffff) + new;
    let folded = (sum & 0xffff) + (sum >> 16);
    let checksum = !(folded + (folded >> 16)) as u16;
    segment[CHECKSUM_OFFSET..CHECKSUM_OFFSET + 2].copy_from_slice(&checksum.to_be_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the one's complement sum of the segment. Omits the pseudo-header, which does not
    /// change.
    fn sum(segment: &[u8]) -> u32 {
        let words = segment
            .chunks(2)
            .map(|word| u32::from(word[0]) << 8 | u32::from(word.get(1).copied().unwrap_or(0)));
        let mut sum: u32 = words.sum();
        while sum >> 16 != 0 {
            sum = (sum & 0xffff) + (sum >> 16);
        }
        sum
    }

    #[test]
    fn checksum_stays_valid_after_bit_flip() {
        for length in [61, 64] {
            for offset in 20..length {
                let mut segment: Vec<u8> = (0..length as u8)
                    .map(|byte| byte.wrapping_mul(37))
                    .collect();
                let before = sum(&segment);
                segment[offset] ^= 1;
                assert_ne!(sum(&segment), before);
                fix_checksum(&mut segment, offset);
                assert_eq!(sum(&segment), before, "offset {offset}, length {length}");
            }
        }
    }

    #[test]
    fn ignores_non_tcp_packets() {
        assert!(Segment::parse(&[]).is_none());
        assert!(Segment::parse(&[0x45; 40]).is_none());
    }
}
