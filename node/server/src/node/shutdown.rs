//! Receives the order to stop, and ends a process whose stop hangs.
//!
//! One separate thread does both and never waits for the disk. A disk that hangs can block every thread of the runtime,
//! the closing of replicas and store, and even the node's start.

use std::time::Duration;
use std::{io, thread};

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Time limit for a stopping node to redirect its sessions and to transfer its leaderships. Clients that are left connect again
/// by themselves. The service files in `deploy/` kill the process later, after 30 s.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Time limit, after [`DRAIN_MAX`], for closing replicas, listeners and store.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// The exit code for an internal error, as on the command line.
const EXIT_CODE: i32 = 2;

/// Returns a token that is cancelled when the process is told to stop: by SIGTERM, Ctrl-C, or a closed standard input
/// if configured. The process then serves its clients for as long as `serves_on`, and has [`DRAIN_MAX`] plus [`CLOSE_MAX`] to end.
///
/// # Errors
/// If no thread can be started, or signals cannot be received.
pub(super) fn listen(
    exit_with_stdin: bool,
    drain_delay: Duration,
) -> io::Result<CancellationToken> {
    let deadline = drain_delay + DRAIN_MAX + CLOSE_MAX;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let stop = CancellationToken::new();
    let requested = stop.clone();
    let mut sigterm = {
        let _entered = runtime.enter();
        signal(SignalKind::terminate())?
    };
    let watchdog = async move {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
            () = requested.cancelled() => {}
        }
        requested.cancel();
        tokio::time::sleep(deadline).await;
    };
    let thread = thread::Builder::new().name("stop".to_owned());
    thread.spawn(move || {
        runtime.block_on(watchdog);
        force_exit(deadline);
    })?;
    if exit_with_stdin {
        let requested = stop.clone();
        // Standard input has its own thread, because a read cannot be cancelled and must not delay the runtime's end.
        thread::spawn(move || {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            requested.cancel();
        });
    }
    Ok(stop)
}

/// Ends the process. Nothing acknowledged is lost, because requests that still wait for a sync have not been answered.
fn force_exit(after: Duration) {
    tracing::error!(
        after_s = after.as_secs(),
        "the node was told to stop and still waits, most likely for its disk; the process ends now. Everything that it \
         acknowledged is synced. Check the disk before the next start"
    );
    roost_base::stderr::flush();
    std::process::exit(EXIT_CODE);
}
