//! Stops reading from a client that is not reading its responses.
//!
//! The WebSocket library queues a pong for every ping, without a limit and without involving the
//! application. Applying backpressure to the connection itself limits that queue and any similar
//! ones.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Maximum number of bytes read while writes are blocked, minus the bytes written since. This
/// allowance lets a client on a slow connection keep sending acks and messages during a download.
const READ_AHEAD_BYTES_MAX: usize = 64 * 1024;

/// Stream wrapper that pauses reads while writes are blocked.
pub struct Backpressure<S> {
    stream: S,
    /// Whether the last write would have blocked.
    is_blocked: bool,
    /// Bytes read while blocked, minus the bytes written since.
    read_ahead_bytes: usize,
    read_waker: Option<Waker>,
}

impl<S> Backpressure<S> {
    /// Wraps `stream`.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            is_blocked: false,
            read_ahead_bytes: 0,
            read_waker: None,
        }
    }

    fn record_write(&mut self, write_result: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        self.is_blocked = write_result.is_pending();
        if let Poll::Ready(result) = &write_result {
            let bytes = result.as_ref().map_or(0, |bytes| *bytes);
            self.read_ahead_bytes = self.read_ahead_bytes.saturating_sub(bytes);
            if let Some(read_waker) = self.read_waker.take() {
                read_waker.wake();
            }
        }
        write_result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Backpressure<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.is_blocked && self.read_ahead_bytes >= READ_AHEAD_BYTES_MAX {
            self.read_waker = Some(cx.waker().clone());
            return Poll::Pending;
        }
        let old_len = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buffer))?;
        if self.is_blocked {
            self.read_ahead_bytes += buffer.filled().len() - old_len;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Backpressure<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.record_write(write_result)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let write_result = Pin::new(&mut self.stream).poll_write_vectored(cx, buffers);
        self.record_write(write_result)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn pauses_reads_until_client_reads() {
        const BUFFER_BYTES: usize = 4 * READ_AHEAD_BYTES_MAX;
        let (mut client, server) = tokio::io::duplex(BUFFER_BYTES);
        let mut server = Backpressure::new(server);
        client.write_all(&vec![0; BUFFER_BYTES]).await.unwrap();
        server.write_all(&vec![0; BUFFER_BYTES]).await.unwrap();
        assert!(server.write_u8(0).now_or_never().is_none());
        let mut chunk = vec![0; READ_AHEAD_BYTES_MAX];
        server.read_exact(&mut chunk).await.unwrap();
        assert!(server.read_u8().now_or_never().is_none());
        client.read_exact(&mut chunk).await.unwrap();
        server.write_u8(0).await.unwrap();
        assert!(server.read_u8().now_or_never().is_some());
    }
}
