//! Fails an HTTP/2 connection on which nothing arrives, even while its writes are blocked.
//!
//! A timeout on reads alone is not enough. `h2` stops reading while a ping or another control frame
//! waits for room in the socket, and a peer that has vanished never makes room. A timeout on writes
//! would close narrow links, on which a full send buffer takes many seconds to drain. A blocked
//! write therefore reads ahead to learn whether the peer is still there.

use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_io_timeout::TimeoutReader;

/// Maximum number of bytes read ahead. Flow control stops a correct peer well before that.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 16 << 20;

/// The size of a full TLS record (RFC 8446, section 5.1).
const CHUNK_BYTES: usize = 16 << 10;

/// Stream wrapper whose pending reads and writes fail once nothing has arrived for a while. One
/// task must do both the reading and the writing.
pub(crate) struct ReadTimeout<S> {
    stream: Pin<Box<TimeoutReader<S>>>,
    /// Bytes that arrived while a write was blocked.
    read_ahead: BytesMut,
}

impl<S: AsyncRead> ReadTimeout<S> {
    /// Wraps `stream`. After `timeout` of silence, operations fail with [`ErrorKind::TimedOut`].
    pub(crate) fn new(stream: S, timeout: Duration) -> Self {
        let mut stream = TimeoutReader::new(stream);
        stream.set_timeout(Some(timeout));
        Self {
            stream: Box::pin(stream),
            read_ahead: BytesMut::new(),
        }
    }

    /// Returns the `result` of a write, unless it is blocked and the peer is silent or has closed.
    fn read_if_blocked<T>(
        &mut self,
        cx: &mut Context<'_>,
        result: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if result.is_ready() || self.read_ahead.len() >= READ_AHEAD_BYTES_MAX {
            return result;
        }
        let mut chunk = [MaybeUninit::uninit(); CHUNK_BYTES];
        let mut chunk = ReadBuf::uninit(&mut chunk);
        ready!(self.stream.as_mut().poll_read(cx, &mut chunk))?;
        if chunk.filled().is_empty() {
            return Poll::Ready(Err(ErrorKind::UnexpectedEof.into()));
        }
        self.read_ahead.extend_from_slice(chunk.filled());
        // The task may be waiting for these bytes, and its next poll restarts the timer.
        cx.waker().wake_by_ref();
        Poll::Pending
    }
}

impl<S: AsyncRead> AsyncRead for ReadTimeout<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read_ahead.is_empty() {
            return self.stream.as_mut().poll_read(cx, buffer);
        }
        let bytes = self.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.read_ahead[..bytes]);
        self.read_ahead.advance(bytes);
        if self.read_ahead.is_empty() {
            // Frees the allocation.
            self.read_ahead = BytesMut::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite> AsyncWrite for ReadTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &[u8],
    ) -> Poll<io::Result<usize>> {
        let result = self.stream.as_mut().poll_write(cx, buffer);
        self.read_if_blocked(cx, result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = self.stream.as_mut().poll_write_vectored(cx, buffers);
        self.read_if_blocked(cx, result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.as_mut().poll_flush(cx);
        self.read_if_blocked(cx, result)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = self.stream.as_mut().poll_shutdown(cx);
        self.read_if_blocked(cx, result)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::{Instant, sleep, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn blocked_write_waits_while_bytes_arrive_and_fails_when_they_stop() {
        const TIMEOUT: Duration = Duration::from_secs(2);
        let (stream, mut peer) = tokio::io::duplex(1);
        let mut stream = ReadTimeout::new(stream, TIMEOUT);
        let start = Instant::now();
        let trickle = async {
            for byte in 0..10 {
                sleep(TIMEOUT / 2).await;
                peer.write_u8(byte).await.expect("the stream is open");
            }
        };
        let both = futures::future::join(stream.write_all(b"blocked"), trickle);
        let (result, ()) = timeout(TIMEOUT * 10, both).await.expect("the write ends");
        assert_eq!(result.map_err(|e| e.kind()), Err(ErrorKind::TimedOut));
        assert_eq!(start.elapsed(), TIMEOUT * 6);
        for byte in 0..10 {
            assert_eq!(stream.read_u8().await.ok(), Some(byte));
        }
    }
}
