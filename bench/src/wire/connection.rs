//! Code shared by the protocol clients: a buffered TCP connection, server events, and tracking of
//! in-flight messages.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use bytes::BytesMut;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Buffer space for one read.
const READ_BUFFER_BYTES: usize = 16 << 10;

pub(super) struct Connection {
    stream: TcpStream,
    pub(super) input: BytesMut,
    pub(super) output: BytesMut,
}

impl Connection {
    pub(super) async fn open(server: &str) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        stream.set_nodelay(true)?;
        Ok(Self {
            stream,
            input: BytesMut::new(),
            output: BytesMut::new(),
        })
    }

    /// Sends the contents of `output`.
    pub(super) async fn flush(&mut self) -> Result<()> {
        Ok(self.stream.write_all_buf(&mut self.output).await?)
    }

    /// Sends the contents of `output`, then waits for more input. Cancel-safe.
    pub(super) async fn flush_and_read(&mut self) -> Result<()> {
        self.flush().await?;
        self.input.reserve(READ_BUFFER_BYTES);
        let bytes = self.stream.read_buf(&mut self.input).await?;
        ensure!(bytes > 0, "the server closed the connection");
        Ok(())
    }
}

/// An event from the server.
pub(crate) enum ServerEvent {
    /// The server has accepted the message in this slot of the in-flight window.
    Accepted(usize),
    /// An event that the benchmark does not need.
    Ignored,
}

/// Tracks unacknowledged messages, for protocols that number messages from 1 and support cumulative
/// acks.
#[derive(Debug, Default)]
pub(super) struct InFlight {
    last_number: u64,
    slots: BTreeMap<u64, usize>,
    /// Slots that are acknowledged but not yet returned by `pop_acked`.
    acked: Vec<usize>,
}

impl InFlight {
    pub(super) fn record_sent(&mut self, slot: usize) {
        self.last_number += 1;
        self.slots.insert(self.last_number, slot);
    }

    /// Acknowledges one message.
    pub(super) fn ack(&mut self, number: u64) {
        self.acked.extend(self.slots.remove(&number));
    }

    /// Acknowledges this message and all earlier ones.
    pub(super) fn ack_up_to(&mut self, number: u64) {
        let later = self.slots.split_off(&(number + 1));
        let acked = std::mem::replace(&mut self.slots, later);
        self.acked.extend(acked.into_values());
    }

    /// Removes and returns the window slot of an acknowledged message, if any.
    pub(super) fn pop_acked(&mut self) -> Option<usize> {
        self.acked.pop()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn supports_single_and_cumulative_acks() {
        let mut in_flight = InFlight::default();
        [10, 11, 12, 13]
            .into_iter()
            .for_each(|slot| in_flight.record_sent(slot));
        in_flight.ack(2);
        assert_eq!(
            (in_flight.pop_acked(), in_flight.pop_acked()),
            (Some(11), None)
        );
        in_flight.ack_up_to(3);
        let mut free: Vec<usize> = std::iter::from_fn(|| in_flight.pop_acked()).collect();
        free.sort_unstable();
        assert_eq!(free, [10, 12]);
        in_flight.ack_up_to(4);
        assert_eq!(in_flight.pop_acked(), Some(13));
    }
}
