//! Runs long synchronous work without stalling the async runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs blocking work after handing this worker's other tasks to another thread. The simulation's
/// single-threaded runtime cannot do that, and runs the work directly.
pub(super) fn block_in_place<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn blocking_work_does_not_stall_other_tasks() {
        let blocked_task = tokio::spawn(async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            block_in_place(|| receiver.recv_timeout(Duration::from_secs(30)))
        });
        assert!(matches!(blocked_task.await, Ok(Ok(()))));
    }
}
