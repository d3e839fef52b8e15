//! Probe packets that measure loss, latency and reordering on a link.
//!
//! Each packet carries its sequence number and send time. Both ends of the link are in this
//! process, so they share a clock. A host can be the target of only one probe at a time.

use std::net::{SocketAddrV4, UdpSocket as StdUdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep, timeout_at};

use super::namespace;

/// Minimum packet size: nonce, sequence number and timestamp.
pub const PACKET_BYTES_MIN: usize = 24;
const PACKET_BYTES_MAX: usize = 1400;
const PORT: u16 = 9;
/// Number of packets sent back to back. Small enough to fit in the socket buffer.
const BURST_PACKETS: u64 = 50;
const BURST_DELAY: Duration = Duration::from_millis(1);

/// The probe packets that arrived, in order of arrival.
#[derive(Clone, Debug, Default)]
pub struct ProbeResult {
    /// Number of packets sent.
    pub sent: usize,
    /// Sequence number and latency of each packet that arrived.
    pub packets: Vec<(u64, Duration)>,
}

impl ProbeResult {
    /// Whether all packets were lost.
    #[must_use]
    pub fn all_lost(&self) -> bool {
        self.packets.is_empty()
    }

    /// Whether all packets arrived.
    #[must_use]
    pub fn all_received(&self) -> bool {
        self.packets.len() == self.sent
    }

    /// Returns the packet loss in percent.
    #[must_use]
    pub fn loss_percent(&self) -> f64 {
        100.0 * (self.sent - self.packets.len()) as f64 / self.sent.max(1) as f64
    }

    /// Returns the lowest latency.
    #[must_use]
    pub fn min_latency(&self) -> Option<Duration> {
        self.packets.iter().map(|(_, latency)| *latency).min()
    }

    /// Returns the highest latency.
    #[must_use]
    pub fn max_latency(&self) -> Option<Duration> {
        self.packets.iter().map(|(_, latency)| *latency).max()
    }

    /// Returns the number of packets that were overtaken by a later packet.
    #[must_use]
    pub fn reordered_count(&self) -> usize {
        let mut highest_number = 0;
        let mut reordered = 0;
        for (number, _) in &self.packets {
            reordered += usize::from(*number < highest_number);
            highest_number = highest_number.max(*number);
        }
        reordered
    }
}

/// Opens the probe socket on `host`.
pub(super) fn socket(host: u16) -> Result<UdpSocket> {
    let address = SocketAddrV4::new(namespace::address(host), PORT);
    let socket = namespace::open_socket(host, move || StdUdpSocket::bind(address))?;
    socket.set_nonblocking(true)?;
    Ok(UdpSocket::from_std(socket)?)
}

/// Sends `packets` packets of `bytes` bytes from one socket to the other. Waits for all of them to
/// arrive, up to `timeout` after the last one is sent.
///
/// # Errors
/// Fails if a packet cannot be sent.
pub async fn send(
    from: &UdpSocket,
    to: &UdpSocket,
    packets: usize,
    bytes: usize,
    timeout: Duration,
) -> Result<ProbeResult> {
    validate_size(bytes)?;
    let start = Instant::now();
    // A random nonce, so that late packets from an earlier probe are ignored.
    let nonce = rand::random::<u64>();
    let target = to
        .local_addr()
        .context("failed to get the address of the probe socket")?;
    let mut buffer = [0; PACKET_BYTES_MAX];
    while to.try_recv(&mut buffer).is_ok() {}
    let mut result = ProbeResult {
        sent: packets,
        ..ProbeResult::default()
    };
    for number in 0..packets as u64 {
        let packet = encode_packet(nonce, number, start, bytes);
        from.send_to(&packet, target)
            .await
            .context("failed to send a probe")?;
        if number % BURST_PACKETS == BURST_PACKETS - 1 {
            sleep(BURST_DELAY).await;
        }
        while to.try_recv(&mut buffer).is_ok_and(|len| len == bytes) {
            record_arrival(&mut result, &buffer, nonce, start);
        }
    }
    let deadline = Instant::now() + timeout;
    while !result.all_received() {
        match timeout_at(deadline, to.recv(&mut buffer)).await {
            Ok(received) => {
                if received.context("failed to receive a probe")? == bytes {
                    record_arrival(&mut result, &buffer, nonce, start);
                }
            }
            Err(_) => break,
        }
    }
    Ok(result)
}

fn validate_size(bytes: usize) -> Result<()> {
    ensure!(
        (PACKET_BYTES_MIN..=PACKET_BYTES_MAX).contains(&bytes),
        "a probe packet must be {PACKET_BYTES_MIN} to {PACKET_BYTES_MAX} bytes"
    );
    Ok(())
}

fn encode_packet(nonce: u64, number: u64, start: Instant, bytes: usize) -> Vec<u8> {
    let sent_us = start.elapsed().as_micros() as u64;
    let words = [nonce, number, sent_us].into_iter();
    let mut packet: Vec<u8> = words.flat_map(u64::to_be_bytes).collect();
    packet.resize(bytes, 0);
    packet
}

fn record_arrival(
    result: &mut ProbeResult,
    packet: &[u8; PACKET_BYTES_MAX],
    nonce: u64,
    start: Instant,
) {
    let word = |offset: usize| {
        let mut bytes = [0; 8];
        bytes.copy_from_slice(&packet[offset..offset + 8]);
        u64::from_be_bytes(bytes)
    };
    if word(0) == nonce {
        let now_us = start.elapsed().as_micros() as u64;
        let latency = Duration::from_micros(now_us.saturating_sub(word(16)));
        result.packets.push((word(8), latency));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[tokio::test]
    async fn sent_packets_arrive_and_are_counted() {
        let from = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let to = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let result = send(&from, &to, 20, PACKET_BYTES_MIN, Duration::from_secs(5))
            .await
            .unwrap();
        assert!(result.all_received() && !result.all_lost());
        assert!(result.min_latency() <= result.max_latency());
    }

    #[test]
    fn counts_reordered_packets() {
        let packets = [1, 3, 2, 4].map(|number| (number, Duration::ZERO)).to_vec();
        let result = ProbeResult { sent: 8, packets };
        assert_eq!(result.reordered_count(), 1);
        assert!((result.loss_percent() - 50.0).abs() < f64::EPSILON);
    }
}
