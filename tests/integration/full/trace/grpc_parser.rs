//! Extracts the gRPC messages sent in one direction of a connection from the bytes in the traced
//! system calls.
//!
//! Supports only the minimum needed for a decrypted HTTP/2 connection: DATA frames, grouped by
//! stream, and the gRPC length prefix.

use std::collections::HashMap;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
const DATA_FRAME: u8 = 0;
const MESSAGE_HEADER_BYTES: usize = 5;

/// Decodes one direction of one connection.
#[derive(Debug, Default)]
pub(super) struct GrpcDecoder {
    bytes: Vec<u8>,
    is_past_preface: bool,
    streams: HashMap<u32, Vec<u8>>,
}

impl GrpcDecoder {
    /// Appends the bytes of one system call and returns any messages that are now complete.
    pub(super) fn feed(&mut self, bytes: &[u8]) -> Vec<Vec<u8>> {
        self.bytes.extend_from_slice(bytes);
        if !self.is_past_preface {
            let len = self.bytes.len().min(PREFACE.len());
            if self.bytes[..len] == PREFACE[..len] {
                if len < PREFACE.len() {
                    return Vec::new();
                }
                self.bytes.drain(..len);
            }
            self.is_past_preface = true;
        }
        let mut messages = Vec::new();
        while let Some((kind, stream, payload)) = self.next_frame() {
            if kind == DATA_FRAME {
                let buffer = self.streams.entry(stream).or_default();
                buffer.extend_from_slice(&payload);
                while let Some(message) = next_message(buffer) {
                    messages.push(message);
                }
            }
        }
        messages
    }

    fn next_frame(&mut self) -> Option<(u8, u32, Vec<u8>)> {
        let header = self.bytes.get(..FRAME_HEADER_BYTES)?;
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize;
        let kind = header[3];
        let stream = u32::from_be_bytes([header[5], header[6], header[7], header[8]]);
        let payload = self
            .bytes
            .get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + length)?
            .to_vec();
        self.bytes.drain(..FRAME_HEADER_BYTES + length);
        Some((kind, stream, payload))
    }
}

fn next_message(buffer: &mut Vec<u8>) -> Option<Vec<u8>> {
    let header = buffer.get(..MESSAGE_HEADER_BYTES)?;
    let length = u32::from_be_bytes([header[1], header[2], header[3], header[4]]) as usize;
    let message = buffer
        .get(MESSAGE_HEADER_BYTES..MESSAGE_HEADER_BYTES + length)?
        .to_vec();
    buffer.drain(..MESSAGE_HEADER_BYTES + length);
    Some(message)
}
