//! Minimal NATS client for publishing to JetStream.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, Bytes, BytesMut};

use super::connection::{Connection, ServerEvent};

/// A NATS connection.
pub(crate) struct NatsClient {
    connection: Connection,
    inbox: String,
}

impl NatsClient {
    pub(crate) async fn open(server: &str, user: u32) -> Result<Self> {
        let mut nats = Self {
            connection: Connection::open(server).await?,
            inbox: format!("_INBOX.{user}"),
        };
        let (line, _) = nats.read_operation().await?;
        ensure!(
            line.starts_with("INFO "),
            "expected an INFO message from the NATS server"
        );
        let subscribe = format!("SUB {}.* 1\r\n", nats.inbox);
        nats.write(b"CONNECT {\"verbose\":false,\"pedantic\":false}\r\n");
        nats.write(subscribe.as_bytes());
        Ok(nats)
    }

    /// Sends a request and returns its response.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub(crate) async fn request(&mut self, subject: &str, body: &[u8]) -> Result<Bytes> {
        self.publish_to(subject, 0, body);
        loop {
            if let Some((_, response)) = self.read_response().await? {
                return Ok(response);
            }
        }
    }

    pub(super) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        self.publish_to(&format!("q.{to}"), slot, body);
    }

    fn publish_to(&mut self, subject: &str, slot: usize, body: &[u8]) {
        let head = format!("PUB {subject} {}.{slot} {}\r\n", self.inbox, body.len());
        self.write(head.as_bytes());
        self.write(body);
        self.write(b"\r\n");
    }

    pub(super) async fn next(&mut self) -> Result<ServerEvent> {
        let Some((slot, response)) = self.read_response().await? else {
            return Ok(ServerEvent::Ignored);
        };
        let is_rejected = response.windows(7).any(|part| part == b"\"error\"");
        let response = String::from_utf8_lossy(&response);
        ensure!(!is_rejected, "JetStream rejected a message: {response}");
        Ok(ServerEvent::Accepted(slot))
    }

    /// Reads a response and its slot. Returns `None` for any other operation.
    async fn read_response(&mut self) -> Result<Option<(usize, Bytes)>> {
        let (line, payload) = self.read_operation().await?;
        let mut tokens = line.split_ascii_whitespace();
        match tokens.next() {
            Some("MSG") => {}
            Some("PING") => {
                self.write(b"PONG\r\n");
                return Ok(None);
            }
            Some("-ERR") => bail!("server error: {line}"),
            _ => return Ok(None),
        }
        let subject = tokens.next().context("message has no subject")?;
        let slot = subject.rsplit('.').next();
        let slot = slot
            .context("the subject does not end with a window slot index")?
            .parse()?;
        Ok(Some((slot, payload)))
    }

    async fn read_operation(&mut self) -> Result<(String, Bytes)> {
        loop {
            if let Some(operation) = parse_operation(&mut self.connection.input)? {
                return Ok(operation);
            }
            self.connection.flush_and_read().await?;
        }
    }

    fn write(&mut self, bytes: &[u8]) {
        self.connection.output.extend_from_slice(bytes);
    }
}

/// Returns the control line and message payload of the first operation, if it is complete.
fn parse_operation(input: &mut BytesMut) -> Result<Option<(String, Bytes)>> {
    const END: &[u8] = b"\r\n";
    let Some(end) = input.windows(END.len()).position(|part| part == END) else {
        return Ok(None);
    };
    let line = std::str::from_utf8(&input[..end])?.to_owned();
    let is_message = line.starts_with("MSG ");
    let bytes = if is_message {
        line.rsplit(' ').next().unwrap_or_default().parse()?
    } else {
        0
    };
    let head = end + END.len();
    let trailer = if is_message { END.len() } else { 0 };
    if input.len() < head + bytes + trailer {
        return Ok(None);
    }
    input.advance(head);
    let payload = input.split_to(bytes).freeze();
    input.advance(trailer);
    Ok(Some((line, payload)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_operation_only_when_complete() -> Result<()> {
        let complete = b"MSG _INBOX.1.7 1 4\r\na\r\nb\r\nPING\r\n";
        for part in [0, 5, 20, 25] {
            assert_eq!(
                parse_operation(&mut BytesMut::from(&complete[..part]))?,
                None
            );
        }
        let mut input = BytesMut::from(&complete[..]);
        let (line, payload) = parse_operation(&mut input)?.context("expected a message")?;
        assert_eq!(
            (&line[..], &payload[..]),
            ("MSG _INBOX.1.7 1 4", &b"a\r\nb"[..])
        );
        let (line, _) = parse_operation(&mut input)?.context("expected a ping")?;
        assert!(line == "PING" && input.is_empty());
        Ok(())
    }
}
