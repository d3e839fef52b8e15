//! Calls to all nodes of a file, which a minority of slow nodes cannot hold up (contract C8).

use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, timeout};

/// Minimum time that the remaining nodes get once enough have responded. A node that is left behind
/// has to fetch the whole file later, so a hiccup should not be enough.
const STRAGGLER_TIMEOUT_MIN: Duration = Duration::from_millis(500);

/// Runs `calls`, which return `None` if they fail, and returns their responses. Once those are
/// enough, the other calls get twice as long as that took, and are then canceled.
pub(super) async fn gather<T>(
    calls: impl IntoIterator<Item = impl Future<Output = Option<T>>>,
    is_enough: impl Fn(&[T]) -> bool,
) -> Vec<T> {
    let started_at = Instant::now();
    let mut calls: FuturesUnordered<_> = calls.into_iter().collect();
    let mut responses = Vec::new();
    while !is_enough(&responses)
        && let Some(response) = calls.next().await
    {
        responses.extend(response);
    }
    let stragglers = async {
        while let Some(response) = calls.next().await {
            responses.extend(response);
        }
    };
    let time_left = STRAGGLER_TIMEOUT_MIN.max(started_at.elapsed() * 2);
    // The caller finds out from the responses which nodes are missing.
    let _ = timeout(time_left, stragglers).await;
    responses
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn waits_for_a_slow_node_only_if_it_is_needed_or_nearly_as_fast() {
        const FAILS: u64 = 0;
        for (delays_ms, responses, elapsed_ms) in [
            ([10, 20, 400], 3, 400),
            ([10, 20, 60_000], 2, 520),
            ([9_000, 10_000, 20_000], 3, 20_000),
            ([FAILS, 20, 60_000], 2, 60_000),
            ([FAILS, FAILS, 20], 1, 20),
        ] {
            let started_at = Instant::now();
            let calls = delays_ms.map(async |delay_ms| {
                tokio::time::sleep(Duration::from_millis(delay_ms)).await;
                (delay_ms != FAILS).then_some(())
            });
            let count = gather(calls, |all| all.len() >= 2).await.len();
            let outcome = (count, started_at.elapsed().as_millis());
            assert_eq!(outcome, (responses, elapsed_ms), "{delays_ms:?}");
        }
    }
}
