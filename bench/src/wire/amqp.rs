//! Minimal AMQP 0-9-1 client for publishing to queues, with RabbitMQ's publisher confirms.

use anyhow::{Context as _, Result, bail, ensure};
use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};

use super::connection::{Connection, InFlight, ServerEvent};

const PROTOCOL_HEADER: &[u8] = b"AMQP\0\0\x09\x01";
const FRAME_END: u8 = 0xce;
/// Size of a frame's type, channel, size and end fields.
const FRAME_OVERHEAD_BYTES: usize = 8;
const METHOD: u8 = 1;
const CONTENT_HEADER: u8 = 2;
const CONTENT_BODY: u8 = 3;
/// The channel that this client opens, and the connection's control channel.
const CHANNEL: u16 = 1;
const CONTROL_CHANNEL: u16 = 0;
const BASIC: u16 = 60;
/// Property flag for the delivery mode, and the mode for persistent messages.
const HAS_DELIVERY_MODE: u16 = 1 << 12;
const PERSISTENT: u8 = 2;
/// Queue declaration flag.
const DURABLE: u8 = 2;
/// Publish flag: RabbitMQ returns the message if the queue does not exist.
const MANDATORY: u8 = 1;

/// A method's class ID and method ID.
type Method = (u16, u16);
const START: Method = (10, 10);
const START_OK: Method = (10, 11);
const TUNE: Method = (10, 30);
const TUNE_OK: Method = (10, 31);
const OPEN: Method = (10, 40);
const OPEN_OK: Method = (10, 41);
const CHANNEL_OPEN: Method = (20, 10);
const CHANNEL_OPEN_OK: Method = (20, 11);
const DECLARE: Method = (50, 10);
const DECLARE_OK: Method = (50, 11);
const PUBLISH: Method = (BASIC, 40);
const ACK: Method = (BASIC, 80);
const CONFIRM: Method = (85, 10);
const CONFIRM_OK: Method = (85, 11);

/// A connection with a single channel in confirm mode.
pub(crate) struct AmqpClient {
    connection: Connection,
    in_flight: InFlight,
}

impl AmqpClient {
    /// Connects as RabbitMQ's default user, which is restricted to localhost.
    pub(crate) async fn open(server: &str) -> Result<Self> {
        let mut amqp = Self {
            connection: Connection::open(server).await?,
            in_flight: InFlight::default(),
        };
        amqp.connection.output.extend_from_slice(PROTOCOL_HEADER);
        amqp.expect(START).await?;
        let login = [
            &long_string(b"")[..],
            &short_string("PLAIN"),
            &long_string(b"\0guest\0guest"),
            &short_string("en_US"),
        ];
        amqp.write_method(CONTROL_CHANNEL, START_OK, &login);
        let tune = amqp.expect(TUNE).await?;
        // Accept the server's channel and frame size limits, and disable heartbeats.
        let limits = tune
            .get(..6)
            .context("the connection.tune arguments are truncated")?;
        amqp.write_method(CONTROL_CHANNEL, TUNE_OK, &[limits, &[0, 0]]);
        amqp.write_method(CONTROL_CHANNEL, OPEN, &[&short_string("/"), &[0, 0]]);
        amqp.expect(OPEN_OK).await?;
        amqp.write_method(CHANNEL, CHANNEL_OPEN, &[&[0]]);
        amqp.expect(CHANNEL_OPEN_OK).await?;
        amqp.write_method(CHANNEL, CONFIRM, &[&[0]]);
        amqp.expect(CONFIRM_OK).await?;
        Ok(amqp)
    }

    /// Declares a queue that is persisted on a majority of the nodes.
    pub(crate) async fn declare_quorum_queue(&mut self, number: u32) -> Result<()> {
        let kind = [
            &short_string("x-queue-type")[..],
            b"S",
            &long_string(b"quorum"),
        ]
        .concat();
        let name = short_string(&queue_name(number));
        self.write_method(
            CHANNEL,
            DECLARE,
            &[&[0, 0], &name, &[DURABLE], &long_string(&kind)],
        );
        self.expect(DECLARE_OK).await.map(drop)
    }

    pub(super) fn publish(&mut self, slot: usize, to: u32, body: &[u8]) {
        self.in_flight.record_sent(slot);
        let address = [&[0, 0, 0], &short_string(&queue_name(to))[..], &[MANDATORY]];
        self.write_method(CHANNEL, PUBLISH, &address);
        let mut header = Vec::with_capacity(15);
        header.put_u16(BASIC);
        header.put_u16(0);
        header.put_u64(body.len() as u64);
        header.put_u16(HAS_DELIVERY_MODE);
        header.put_u8(PERSISTENT);
        self.write_frame(CONTENT_HEADER, CHANNEL, &[&header]);
        self.write_frame(CONTENT_BODY, CHANNEL, &[body]);
    }

    pub(super) async fn next(&mut self) -> Result<ServerEvent> {
        loop {
            if let Some(slot) = self.in_flight.pop_acked() {
                return Ok(ServerEvent::Accepted(slot));
            }
            let (method, mut arguments) = self.read_method().await?;
            ensure!(method == ACK, "{}", describe_unexpected(method, &arguments));
            let number = arguments
                .try_get_u64()
                .context("the publisher confirm has no delivery tag")?;
            match arguments.first() {
                Some(0) => self.in_flight.ack(number),
                _ => self.in_flight.ack_up_to(number),
            }
        }
    }

    async fn expect(&mut self, expected: Method) -> Result<Bytes> {
        let (method, arguments) = self.read_method().await?;
        ensure!(
            method == expected,
            "{}",
            describe_unexpected(method, &arguments)
        );
        Ok(arguments)
    }

    async fn read_method(&mut self) -> Result<(Method, Bytes)> {
        loop {
            match parse_frame(&mut self.connection.input)? {
                None => self.connection.flush_and_read().await?,
                Some((METHOD, mut payload)) => {
                    let class = payload.try_get_u16()?;
                    return Ok(((class, payload.try_get_u16()?), payload));
                }
                // This can only be the content of a returned message, whose method frame has
                // already caused an error.
                Some((kind, _)) => bail!("unexpected frame of type {kind}"),
            }
        }
    }

    fn write_method(&mut self, channel: u16, method: Method, arguments: &[&[u8]]) {
        let class = method.0.to_be_bytes();
        let number = method.1.to_be_bytes();
        let parts = [&[&class[..], &number], arguments].concat();
        self.write_frame(METHOD, channel, &parts);
    }

    fn write_frame(&mut self, kind: u8, channel: u16, parts: &[&[u8]]) {
        let output = &mut self.connection.output;
        let bytes: usize = parts.iter().map(|part| part.len()).sum();
        output.put_u8(kind);
        output.put_u16(channel);
        output.put_u32(u32::try_from(bytes).expect("the frame size should fit in u32"));
        parts.iter().for_each(|part| output.extend_from_slice(part));
        output.put_u8(FRAME_END);
    }
}

/// Returns the type and payload of the first frame, if it is complete.
fn parse_frame(input: &mut BytesMut) -> Result<Option<(u8, Bytes)>> {
    let Some(size) = input.get(3..7) else {
        return Ok(None);
    };
    let bytes = size
        .iter()
        .fold(0, |size, byte| size << 8 | usize::from(*byte));
    if input.len() < bytes + FRAME_OVERHEAD_BYTES {
        return Ok(None);
    }
    let mut frame = input.split_to(bytes + FRAME_OVERHEAD_BYTES).freeze();
    ensure!(frame.last() == Some(&FRAME_END), "missing frame end marker");
    let kind = frame.get_u8();
    Ok(Some((kind, frame.slice(6..6 + bytes))))
}

/// Describes an unexpected method. The arguments of a rejection contain the reason as text.
fn describe_unexpected(method: Method, arguments: &[u8]) -> String {
    let text = String::from_utf8_lossy(arguments);
    format!("unexpected method {method:?} from RabbitMQ: {text:?}")
}

fn queue_name(number: u32) -> String {
    format!("q{number}")
}

fn short_string(text: &str) -> Vec<u8> {
    let length = u8::try_from(text.len()).expect("the short string length should fit in u8");
    [&[length], text.as_bytes()].concat()
}

fn long_string(bytes: &[u8]) -> Vec<u8> {
    let length = u32::try_from(bytes.len()).expect("the long string length should fit in u32");
    [&length.to_be_bytes(), bytes].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_frame_only_when_complete() -> Result<()> {
        let complete = [METHOD, 0, 1, 0, 0, 0, 2, 7, 8, FRAME_END];
        for part in [0, 6, 7, 9] {
            assert_eq!(parse_frame(&mut BytesMut::from(&complete[..part]))?, None);
        }
        let mut input = BytesMut::from(&[&complete[..], &[METHOD]].concat()[..]);
        let frame = parse_frame(&mut input)?;
        assert_eq!(frame, Some((METHOD, Bytes::from_static(&[7, 8]))));
        assert_eq!(input[..], [METHOD]);
        let malformed = &mut BytesMut::from(&[METHOD, 0, 1, 0, 0, 0, 1, 7, 8][..]);
        assert!(parse_frame(malformed).is_err());
        Ok(())
    }
}
