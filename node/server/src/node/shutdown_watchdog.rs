//! Listens for shutdown requests, and forces an exit if shutdown hangs.
//!
//! Both jobs run on a dedicated thread that never waits for the disk, because a hung disk can block
//! every runtime thread, prevent the replicas and the store from closing, and even stall startup.

use std::time::Duration;
use std::{io, thread};

use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Time allowed for a stopping node to redirect its sessions and transfer leadership of its shards.
/// Any remaining clients reconnect on their own. The service files in `deploy/` allow longer, 30 s,
/// before they kill the process.
pub(super) const DRAIN_MAX: Duration = Duration::from_secs(10);
/// Time allowed, after [`DRAIN_MAX`], for closing the replicas, listeners and store.
const CLOSE_MAX: Duration = Duration::from_secs(5);
/// Exit code for an internal error, the same as the CLI's.
const EXIT_CODE: i32 = 2;

/// Returns a token that is canceled when shutdown is requested by SIGTERM, Ctrl-C or, if
/// configured, EOF on standard input. The process then keeps serving clients for `drain_delay`, and
/// has a further [`DRAIN_MAX`] plus [`CLOSE_MAX`] to exit.
///
/// # Errors
/// Fails if the thread cannot be spawned or the signal handler cannot be installed.
pub(super) fn listen(
    exit_with_stdin: bool,
    drain_delay: Duration,
) -> io::Result<CancellationToken> {
    let deadline = drain_delay + DRAIN_MAX + CLOSE_MAX;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let stop = CancellationToken::new();
    let stop_token = stop.clone();
    let mut sigterm = {
        let _entered = runtime.enter();
        signal(SignalKind::terminate())?
    };
    let watchdog = async move {
        tokio::select! {
            _ = sigterm.recv() => {}
            _ = tokio::signal::ctrl_c() => {}
            () = stop_token.cancelled() => {}
        }
        stop_token.cancel();
        tokio::time::sleep(deadline).await;
    };
    let thread = thread::Builder::new().name("stop".to_owned());
    thread.spawn(move || {
        runtime.block_on(watchdog);
        force_exit(deadline);
    })?;
    if exit_with_stdin {
        let stop_token = stop.clone();
        // Standard input gets its own thread, because a read cannot be canceled and must not delay
        // the runtime's shutdown.
        thread::spawn(move || {
            let _ = io::copy(&mut io::stdin(), &mut io::sink());
            stop_token.cancel();
        });
    }
    Ok(stop)
}

/// Exits the process. No acknowledged data is lost, because requests that are still waiting for a
/// sync have not received a response.
fn force_exit(timeout: Duration) {
    tracing::error!(
        after_s = timeout.as_secs(),
        "shutdown timed out, most likely waiting for the disk; exiting now. All acknowledged \
         data is synced. Check the disk before the next start"
    );
    roost_base::stderr::flush();
    std::process::exit(EXIT_CODE);
}
