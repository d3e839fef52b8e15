//! Closes connections before the process runs out of memory (contract C7).
//!
//! The budgets for messages and files do not cover what a connection's libraries buffer: incomplete
//! frames, and buffers that keep the size of the largest frame. None of that can exceed the bytes
//! that the connection has transferred, whatever its protocol. While the process is above its limit,
//! a connection is therefore closed as soon as it transfers another [`STEP_BYTES`], and those that
//! have transferred the most are closed in batches. Envoy's overload manager works similarly.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use roost_base::logging::Throttle;
use roost_base::metrics;
use roost_base::problems::{self, Code};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::{Admission, ConnectionPermit};

/// Bytes that a connection may transfer between two checks. That is enough to log in and chat.
const STEP_BYTES: usize = 32 * 1024;

/// Maximum age of the measurement that a check uses.
const MEASUREMENT_AGE_MAX: Duration = Duration::from_millis(5);

/// A batch closes one in this many of the connections that have transferred at least one step. The
/// allocator takes a second to return their memory.
pub(super) const BATCH_DIVISOR: usize = 16;

/// A limit on the process's anonymous resident memory.
pub(super) struct MemoryLimit {
    bytes_max: u64,
    /// The time of the last measurement, and whether it exceeded the limit.
    last_check: Mutex<Option<(Instant, bool)>>,
    log: Throttle,
}

impl MemoryLimit {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            last_check: Mutex::default(),
            log: Throttle::new(),
        }
    }

    pub(super) fn is_exceeded(&self) -> bool {
        let mut last_check = self.last_check.lock();
        last_check.take_if(|(at, _)| at.elapsed() > MEASUREMENT_AGE_MAX);
        let measure = || (Instant::now(), resident_bytes() > Some(self.bytes_max));
        last_check.get_or_insert_with(measure).1
    }

    pub(super) fn record_closed(&self) {
        metrics::CLOSED_CONNECTIONS.of("memory").increment(1);
        let description = "connections are closed, because memory exceeds \
             session.resident_bytes_max";
        problems::record_failure(Code::RequestsRefused, "memory", description);
        if let Some(closed) = self.log.record() {
            tracing::warn!(
                closed,
                "memory exceeds session.resident_bytes_max: closing the busiest connections"
            );
        }
    }
}

/// Returns `RssAnon` (see `proc_pid_status(5)`), or `None` if the kernel does not report it.
fn resident_bytes() -> Option<u64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let kib = status.split_once("RssAnon:")?.1.split_whitespace().next()?;
    Some(kib.parse::<u64>().ok()? << 10)
}

/// An accepted socket. Reads and writes fail with [`io::ErrorKind::OutOfMemory`] if its port sheds
/// the connection.
pub struct Socket {
    stream: TcpStream,
    admission: Arc<Admission>,
    id: u64,
    /// Bytes read and written since the last check.
    unchecked_bytes: usize,
    is_shed: bool,
}

impl Socket {
    pub(super) fn new(stream: TcpStream, permit: &ConnectionPermit) -> Self {
        Self {
            stream,
            admission: Arc::clone(&permit.admission),
            id: permit.id,
            unchecked_bytes: 0,
            is_shed: false,
        }
    }

    /// See [`TcpStream::peek`].
    pub(super) async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.peek(buffer).await
    }

    /// Runs a read or write, which returns its number of bytes, unless the connection is shed.
    fn transfer(
        &mut self,
        poll: impl FnOnce(Pin<&mut TcpStream>) -> Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if self.is_shed {
            return Poll::Ready(Err(io::ErrorKind::OutOfMemory.into()));
        }
        let bytes = ready!(poll(Pin::new(&mut self.stream)))?;
        self.unchecked_bytes += bytes;
        if self.unchecked_bytes >= STEP_BYTES {
            self.check();
        }
        Poll::Ready(Ok(bytes))
    }

    fn check(&mut self) {
        let bytes = std::mem::take(&mut self.unchecked_bytes) as u64;
        let task = (self.admission.connections.lock().tracker).record_transfer(self.id, bytes);
        if let Some(limit) = self.admission.exceeded_memory_limit() {
            self.is_shed = true;
            limit.record_closed();
            // The connection might not read or write again for a long time.
            task.inspect(AbortHandle::abort);
        }
    }
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let result = self.transfer(|stream| {
            let old_len = buffer.filled().len();
            ready!(stream.poll_read(cx, buffer))?;
            Poll::Ready(Ok(buffer.filled().len() - old_len))
        });
        result.map_ok(drop)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.transfer(|stream| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.transfer(|stream| stream.poll_write_vectored(cx, buffers))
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
