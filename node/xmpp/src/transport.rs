//! XMPP transports: a single XML document over TCP (RFC 6120, section 4), or frames over WebSocket
//! (RFC 7395).
//!
//! Both send keepalives, so that proxies do not close an idle connection: a space over TCP (RFC
//! 6120, section 4.6.1), and a ping frame over WebSocket (RFC 7395, section 3.8).

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::extract::ws::{Message, Utf8Bytes, WebSocket};
use bytes::{Buf as _, Bytes, BytesMut};
use futures::{Sink as _, Stream as _};
use roost_cluster::listener::KEEP_ALIVE_INTERVAL;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout, timeout_at};

use crate::xml::{Element, Item, Reader};
use crate::{ns, xml};

/// Maximum size of an element before login, when elements carry only names and a password.
pub(crate) const PRE_AUTH_BYTES_MAX: usize = 8 * 1024;

/// Maximum number of bytes buffered for a client that is not reading. At the limit, the server
/// stops reading the client's requests and stops queuing messages for it.
const OUTPUT_BYTES_MAX: usize = 256 * 1024;

/// Timeout for flushing the final bytes to a client.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// An error that prevents further reads.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ReadError {
    /// The connection was lost.
    Connection,
    /// The client sent something that is not XMPP.
    Xml(xml::Error),
}

impl From<io::Error> for ReadError {
    fn from(_: io::Error) -> Self {
        Self::Connection
    }
}

impl From<xml::Error> for ReadError {
    fn from(error: xml::Error) -> Self {
        Self::Xml(error)
    }
}

/// A client's connection.
pub(crate) trait Transport: Send {
    /// Returns the next item from the client, writing buffered output while it waits. If
    /// `should_read` is false, it only writes and never returns an item. Cancel-safe.
    fn next(&mut self, should_read: bool) -> impl Future<Output = Result<Item, ReadError>> + Send;

    /// Queues the server's stream header with the attributes of `header`.
    fn write_header(&mut self, header: Element);

    /// Whether the server's stream header has been queued.
    fn has_sent_header(&self) -> bool;

    /// Queues an element. Returns its size in bytes.
    fn write_element(&mut self, element: &Element) -> usize;

    /// Whether the output buffer is below its limit. If not, nothing is read from the client.
    fn has_capacity(&self) -> bool;

    /// Prepares to read a new stream on the same connection, with elements of at most `bytes_max`
    /// bytes.
    fn restart(&mut self, bytes_max: usize);

    /// Queues the stream's closing tag.
    fn write_close(&mut self);

    /// Writes all buffered output.
    fn flush(&mut self) -> impl Future<Output = io::Result<()>> + Send;
}

/// A TCP connection, with or without TLS.
pub(crate) struct TcpTransport<S> {
    stream: S,
    reader: Reader,
    input: BytesMut,
    output: BytesMut,
    has_sent_header: bool,
    /// Whether all written bytes have been flushed.
    is_flushed: bool,
    keep_alive_at: Instant,
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> TcpTransport<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self {
            stream,
            reader: Reader::for_stream(PRE_AUTH_BYTES_MAX),
            input: BytesMut::new(),
            output: BytesMut::new(),
            has_sent_header: false,
            is_flushed: true,
            keep_alive_at: Instant::now() + KEEP_ALIVE_INTERVAL,
        }
    }

    /// Returns the underlying connection, or `None` if any unread input other than whitespace
    /// remains.
    pub(crate) fn into_stream(self) -> Option<S> {
        let is_drained = self.input.iter().all(u8::is_ascii_whitespace);
        is_drained.then_some(self.stream)
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(cx, &self.output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(written);
            self.is_flushed = false;
        }
        if !self.is_flushed {
            ready!(Pin::new(&mut self.stream).poll_flush(cx))?;
            self.is_flushed = true;
            // Free the buffer, so that an idle stream does not hold on to memory.
            self.output = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }

    /// Reads some bytes into `input`.
    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; 4096];
        let mut buffer = ReadBuf::new(&mut bytes);
        ready!(Pin::new(&mut self.stream).poll_read(cx, &mut buffer))?;
        if buffer.filled().is_empty() {
            return Poll::Ready(Err(io::ErrorKind::UnexpectedEof.into()));
        }
        self.input.extend_from_slice(buffer.filled());
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Transport for TcpTransport<S> {
    async fn next(&mut self, should_read: bool) -> Result<Item, ReadError> {
        loop {
            if should_read && self.has_capacity() && !self.input.is_empty() {
                if let Some(item) = self.reader.next(&mut self.input)? {
                    return Ok(item);
                }
                self.input = BytesMut::new();
            }
            let keep_alive_at = self.keep_alive_at;
            let read_future = poll_fn(|cx| {
                if let Poll::Ready(Err(error)) = self.poll_flush(cx) {
                    return Poll::Ready(Err(error));
                }
                match should_read && self.has_capacity() {
                    true if self.input.is_empty() => self.poll_read(cx),
                    true => Poll::Ready(Ok(())),
                    false => Poll::Pending,
                }
            });
            match timeout_at(keep_alive_at, read_future).await {
                Ok(read) => read?,
                Err(_) => {
                    self.keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
                    if self.has_sent_header && self.output.is_empty() {
                        self.output.extend_from_slice(b" ");
                    }
                }
            }
        }
    }

    fn write_header(&mut self, header: Element) {
        self.has_sent_header = true;
        let mut text = String::from("<?xml version='1.0'?>");
        header.write("", &mut text);
        // The header is only a start tag. The element's content follows later.
        let start_tag = text.trim_end_matches("/>");
        self.output.extend_from_slice(start_tag.as_bytes());
        self.output.extend_from_slice(b" xmlns='jabber:client'>");
    }

    fn has_sent_header(&self) -> bool {
        self.has_sent_header
    }

    fn write_element(&mut self, element: &Element) -> usize {
        let mut text = String::new();
        element.write(ns::CLIENT, &mut text);
        self.output.extend_from_slice(text.as_bytes());
        text.len()
    }

    fn has_capacity(&self) -> bool {
        self.output.len() < OUTPUT_BYTES_MAX
    }

    fn restart(&mut self, bytes_max: usize) {
        self.reader.restart(bytes_max);
    }

    fn write_close(&mut self) {
        self.output.extend_from_slice(b"</stream:stream>");
    }

    async fn flush(&mut self) -> io::Result<()> {
        timeout(FLUSH_TIMEOUT, poll_fn(|cx| self.poll_flush(cx))).await?
    }
}

/// A WebSocket. Each frame holds one element.
pub(crate) struct WebSocketTransport {
    socket: WebSocket,
    bytes_max: usize,
    output: VecDeque<Utf8Bytes>,
    output_bytes: usize,
    has_sent_header: bool,
    is_flushed: bool,
    keep_alive_at: Instant,
    is_ping_due: bool,
}

impl WebSocketTransport {
    pub(crate) fn new(socket: WebSocket) -> Self {
        Self {
            socket,
            bytes_max: PRE_AUTH_BYTES_MAX,
            output: VecDeque::new(),
            output_bytes: 0,
            has_sent_header: false,
            is_flushed: true,
            keep_alive_at: Instant::now() + KEEP_ALIVE_INTERVAL,
            is_ping_due: false,
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut socket = Pin::new(&mut self.socket);
        if self.is_ping_due {
            ready!(socket.as_mut().poll_ready(cx)).map_err(io::Error::other)?;
            let sent = socket.as_mut().start_send(Message::Ping(Bytes::new()));
            sent.map_err(io::Error::other)?;
            self.is_ping_due = false;
            self.is_flushed = false;
        }
        while !self.output.is_empty() {
            ready!(socket.as_mut().poll_ready(cx)).map_err(io::Error::other)?;
            if let Some(text) = self.output.pop_front() {
                self.output_bytes -= text.len();
                let sent = socket.as_mut().start_send(Message::Text(text));
                sent.map_err(io::Error::other)?;
                self.is_flushed = false;
            }
        }
        if !self.is_flushed {
            ready!(socket.poll_flush(cx)).map_err(io::Error::other)?;
            self.is_flushed = true;
        }
        Poll::Ready(Ok(()))
    }

    fn parse_frame(&self, text: &str) -> Result<Item, xml::Error> {
        let element = xml::parse(text, self.bytes_max)?;
        Ok(if element.is(ns::FRAMING, "open") {
            Item::Header(element)
        } else if element.is(ns::FRAMING, "close") {
            Item::End
        } else {
            Item::Element(element)
        })
    }
}

impl Transport for WebSocketTransport {
    async fn next(&mut self, should_read: bool) -> Result<Item, ReadError> {
        loop {
            let keep_alive_at = self.keep_alive_at;
            let message = poll_fn(|cx| {
                if let Poll::Ready(Err(error)) = self.poll_flush(cx) {
                    return Poll::Ready(Err(error));
                }
                if should_read && self.has_capacity() {
                    let message = ready!(Pin::new(&mut self.socket).poll_next(cx));
                    Poll::Ready(message.transpose().map_err(io::Error::other))
                } else {
                    Poll::Pending
                }
            });
            let Ok(message) = timeout_at(keep_alive_at, message).await else {
                self.keep_alive_at = Instant::now() + KEEP_ALIVE_INTERVAL;
                self.is_ping_due = true;
                continue;
            };
            match message? {
                Some(Message::Text(text)) => return Ok(self.parse_frame(&text)?),
                Some(Message::Binary(_)) => return Err(xml::Error::Malformed.into()),
                // The WebSocket library responds to pings itself.
                Some(Message::Ping(_) | Message::Pong(_)) => {}
                Some(Message::Close(_)) | None => return Err(ReadError::Connection),
            }
        }
    }

    fn write_header(&mut self, header: Element) {
        self.has_sent_header = true;
        self.write_element(&header.renamed(ns::FRAMING, "open"));
    }

    fn has_sent_header(&self) -> bool {
        self.has_sent_header
    }

    fn write_element(&mut self, element: &Element) -> usize {
        let text = element.to_xml();
        let bytes = text.len();
        self.output_bytes += bytes;
        self.output.push_back(text.into());
        bytes
    }

    fn has_capacity(&self) -> bool {
        self.output_bytes < OUTPUT_BYTES_MAX
    }

    fn restart(&mut self, bytes_max: usize) {
        self.bytes_max = bytes_max;
    }

    fn write_close(&mut self) {
        self.write_element(&Element::new(ns::FRAMING, "close"));
    }

    async fn flush(&mut self) -> io::Result<()> {
        timeout(FLUSH_TIMEOUT, poll_fn(|cx| self.poll_flush(cx))).await?
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use axum::extract::ws::WebSocketUpgrade;
    use hyper::server::conn::http1::Builder;
    use hyper_util::rt::TokioIo;
    use hyper_util::service::TowerToHyperService;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;

    /// The idle timeout in Debian's HAProxy configuration.
    const PROXY_TIMEOUT: Duration = Duration::from_secs(50);

    /// Skips the initial output, then asserts that `keepalive` arrives repeatedly, each time before
    /// a proxy would time out.
    async fn expect_keepalives(mut client: DuplexStream, keepalive: &[u8]) {
        let mut buffer = [0; 1024];
        assert!(client.read(&mut buffer).await.unwrap() > 0);
        for _ in 0..3 {
            let read = timeout(PROXY_TIMEOUT, client.read(&mut buffer)).await;
            let length = read.expect("timed out waiting for a keepalive").unwrap();
            assert_eq!(&buffer[..length], keepalive);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn idle_tcp_stream_sends_whitespace() {
        let (client, server) = duplex(1024);
        let mut transport = TcpTransport::new(server);
        transport.write_header(Element::new(ns::STREAMS, "stream"));
        tokio::spawn(async move { drop(transport.next(true).await) });
        expect_keepalives(client, b" ").await;
    }

    #[tokio::test(start_paused = true)]
    async fn idle_websocket_sends_pings() {
        const PING_FRAME: [u8; 2] = [0x89, 0];
        let (mut client, server) = duplex(1024);
        let routes = axum::Router::new().fallback(async |upgrade: WebSocketUpgrade| {
            upgrade
                .on_upgrade(async |socket| drop(WebSocketTransport::new(socket).next(true).await))
        });
        let service = TowerToHyperService::new(routes);
        let connection = Builder::new().serve_connection(TokioIo::new(server), service);
        tokio::spawn(connection.with_upgrades());
        let request = "GET / HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\
                       Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: a2V5\r\n\r\n";
        client.write_all(request.as_bytes()).await.unwrap();
        expect_keepalives(client, &PING_FRAME).await;
    }
}
