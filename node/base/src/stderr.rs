//! Non-blocking standard error for long-running commands.
//!
//! After [`start`], a dedicated thread writes the log, panic messages and the final error message.
//! If the reader stalls, lines queue up to a limit; further lines are dropped and counted. Code
//! that runs in a node must not use `eprintln!` or `println!`: they block on a full pipe.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::{self, Write};
use std::panic::{self, PanicHookInfo};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};

/// Maximum number of log lines queued for standard error. Further lines are dropped and counted.
const LINES_MAX: usize = 8192;
/// Timeout for writing the remaining lines when the process exits.
const EXIT_FLUSH_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for writing a panic message. It is short because the process usually continues.
const PANIC_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);
/// Interval for polling whether a flush is complete.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(1);

static QUEUE: OnceLock<Queue> = OnceLock::new();

/// A bounded queue of lines in front of a writer that may block. Each write is one line.
pub struct Queue {
    sender: NonBlocking,
    submitted: AtomicU64,
    progress: Arc<Progress>,
    /// Keeps the writer thread alive. Dropping the guard is not a substitute for [`flush`]: it
    /// shuts down the log and, if the queue is full, prints to standard output, which may also be
    /// stalled.
    _worker: WorkerGuard,
}

/// Starts the writer thread and routes panic messages through it. Further calls return the same
/// queue.
pub fn start() -> &'static Queue {
    QUEUE.get_or_init(|| {
        let queue = Queue::new(io::stderr(), LINES_MAX);
        panic::set_hook(Box::new(report_panic));
        queue
    })
}

/// Returns the queue of this process, if it was started.
pub fn queue() -> Option<&'static Queue> {
    QUEUE.get()
}

/// Writes a line to standard error. Never blocks after [`start`].
pub fn write_line(line: &str) {
    let line = format!("{line}\n");
    match queue() {
        Some(queue) => queue.push(line.as_bytes()),
        // There is nowhere left to report a failure.
        None => drop(io::stderr().write_all(line.as_bytes())),
    }
}

/// Waits up to 2 s for the queued lines to be written. Call it before the process exits.
pub fn flush() {
    if let Some(queue) = queue() {
        queue.wait_until_written(EXIT_FLUSH_TIMEOUT);
    }
}

impl Queue {
    fn new(writer: impl Write + Send + 'static, lines_max: usize) -> Self {
        let progress = Arc::<Progress>::default();
        let (sender, worker) = NonBlockingBuilder::default()
            .lossy(true)
            .buffered_lines_limit(lines_max)
            .thread_name("stderr")
            .finish(CountingWriter(writer, Arc::clone(&progress)));
        Self {
            sender,
            submitted: AtomicU64::new(0),
            progress,
            _worker: worker,
        }
    }

    /// Returns the number of lines lost because the queue was full or the write failed.
    pub fn dropped_lines(&self) -> u64 {
        let overflow_count = self.sender.error_counter().dropped_lines() as u64;
        overflow_count + self.progress.failed.load(Ordering::SeqCst)
    }

    /// Returns the number of lines that have not yet been written or dropped.
    pub fn pending_lines(&self) -> u64 {
        let finished_count = self.progress.written.load(Ordering::SeqCst) + self.dropped_lines();
        self.submitted
            .load(Ordering::SeqCst)
            .saturating_sub(finished_count)
    }

    fn push(&self, line: &[u8]) {
        self.submitted.fetch_add(1, Ordering::SeqCst);
        // A lossy sender never fails: it counts the line as dropped.
        drop(self.sender.clone().write(line));
    }

    fn wait_until_written(&self, timeout: Duration) {
        let start_time = Instant::now();
        while self.pending_lines() > 0 && start_time.elapsed() < timeout {
            thread::sleep(FLUSH_POLL_INTERVAL);
        }
    }
}

impl Write for &Queue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Outcomes of the lines that the writer thread took from the queue.
#[derive(Default)]
struct Progress {
    written: AtomicU64,
    failed: AtomicU64,
}

/// Counts the outcome of each line, because `tracing-appender` ignores write errors.
struct CountingWriter<W>(W, Arc<Progress>);

impl<W: Write> Write for CountingWriter<W> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let Self(writer, progress) = self;
        let counter = match writer.write_all(line) {
            Ok(()) => &progress.written,
            Err(_) => &progress.failed,
        };
        counter.fetch_add(1, Ordering::SeqCst);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

/// Replaces the default panic hook, which blocks on a full pipe. Bypasses `log.filter`, and waits
/// briefly for the write because the panic may end the process.
fn report_panic(info: &PanicHookInfo<'_>) {
    let thread = thread::current();
    let mut text = format!("thread '{}' {info}", thread.name().unwrap_or("<unnamed>"));
    let backtrace = Backtrace::capture();
    if backtrace.status() == BacktraceStatus::Captured {
        text += &format!("\nstack backtrace:\n{backtrace}");
    }
    write_line(&text);
    if let Some(queue) = queue() {
        queue.wait_until_written(PANIC_FLUSH_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use super::*;

    const TEST_TIMEOUT: Duration = Duration::from_secs(60);

    #[test]
    fn stalled_reader_drops_and_counts_lines_without_blocking() -> io::Result<()> {
        /// Far more lines than the pipe and the queue can hold.
        const LINES: u64 = 4096;
        const LINE: [u8; 1024] = [b'\n'; 1024];
        let (mut reader, writer) = io::pipe()?;
        let queue = Queue::new(writer, 4);
        for _ in 0..LINES {
            queue.push(&LINE);
        }
        queue.wait_until_written(FLUSH_POLL_INTERVAL);
        let dropped_count = queue.dropped_lines();
        assert!(dropped_count > 0);

        let reader_thread = thread::spawn(move || {
            let mut bytes = Vec::new();
            reader.read_to_end(&mut bytes).map(|_| bytes)
        });
        queue.wait_until_written(TEST_TIMEOUT);
        queue.push(b"last");
        queue.wait_until_written(TEST_TIMEOUT);
        assert_eq!(queue.pending_lines(), 0);
        drop(queue);
        let bytes = reader_thread.join().expect("the reader thread panicked")?;
        assert!(bytes.ends_with(b"last"));
        assert_eq!((bytes.len() / LINE.len()) as u64 + dropped_count, LINES);
        Ok(())
    }

    #[test]
    fn failed_writes_count_as_dropped() -> io::Result<()> {
        let queue = Queue::new(std::fs::File::create("/dev/full")?, 4);
        queue.push(b"lost\n");
        queue.wait_until_written(TEST_TIMEOUT);
        assert_eq!((queue.pending_lines(), queue.dropped_lines()), (0, 1));
        Ok(())
    }
}
