//! Tracks how long all nodes have been up, which gates the automatic feature level upgrade. A node
//! that is down or crash-looping may need the old binary again.

use std::time::Duration;

use tokio::time::Instant;

/// How long all nodes must have responded without interruption before the cluster counts as stable.
const STABLE_UPTIME: Duration = Duration::from_secs(60);

/// Start of the current period in which every node has responded to every probe.
#[derive(Default)]
pub(super) struct Uptime(Option<Instant>);

impl Uptime {
    /// Records the result of one round of probes.
    pub(super) fn record(&mut self, all_up: bool) {
        self.0 = all_up.then(|| self.0.unwrap_or_else(Instant::now));
    }

    /// Returns whether all nodes have been up for [`STABLE_UPTIME`].
    pub(super) fn is_stable(&self) -> bool {
        self.0.is_some_and(|since| since.elapsed() >= STABLE_UPTIME)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn down_or_crash_looping_node_is_not_stable() {
        let mut uptime = Uptime::default();
        for (all_up, is_stable) in [
            (true, false),
            (true, true),
            (false, false),
            (true, false),
            (false, false),
            (true, false),
            (true, true),
        ] {
            uptime.record(all_up);
            tokio::time::advance(STABLE_UPTIME / 2).await;
            assert_eq!(uptime.is_stable(), is_stable);
        }
    }
}
