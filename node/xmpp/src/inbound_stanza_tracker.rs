//! Tracks a client's stanzas until they complete.
//!
//! Stanzas are handled concurrently, because any of them may be waiting on an unresponsive shard.
//! However, the count of handled stanzas (XEP-0198) advances strictly in order, because after a
//! reconnect the client resends every stanza that follows the reported count.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

/// Maximum number of pending stanzas. At the limit, the server stops reading from the client.
pub(crate) const PENDING_STANZAS_MAX: usize = 256;

/// Maximum number of completed stanzas that cannot be counted yet because an earlier one is
/// pending. At the limit, the server stops reading from the client.
const OUT_OF_ORDER_MAX: usize = 4096;

pub(crate) struct PendingStanzas<O> {
    pending: FuturesUnordered<BoxFuture<'static, (u64, O)>>,
    /// The sequence number of the next stanza.
    next: u64,
    /// All stanzas with a lower number have been handled.
    handled_before: u64,
    /// Stanzas after `handled_before` that have already been handled.
    out_of_order: BTreeSet<u64>,
    /// The number of the first stanza that the client counts.
    counted_from: u64,
}

impl<O: 'static> PendingStanzas<O> {
    pub(crate) fn new() -> Self {
        Self {
            pending: FuturesUnordered::new(),
            next: 0,
            handled_before: 0,
            out_of_order: BTreeSet::new(),
            counted_from: 0,
        }
    }

    /// Adds the client's next stanza.
    pub(crate) fn push(&mut self, outcome: impl Future<Output = O> + Send + 'static) {
        let number = self.next;
        self.next += 1;
        self.pending
            .push(outcome.map(move |outcome| (number, outcome)).boxed());
    }

    /// Waits for the next outcome and returns it with the stanza's number, which the caller passes
    /// to [`PendingStanzas::mark_handled`]. Returns `None` if no stanza is pending. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<(u64, O)> {
        self.pending.next().await
    }

    /// Marks a stanza as handled, so that the client does not need to resend it.
    pub(crate) fn mark_handled(&mut self, number: u64) {
        if number >= self.handled_before {
            self.out_of_order.insert(number);
        }
        while self.out_of_order.remove(&self.handled_before) {
            self.handled_before += 1;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the server may read more stanzas from the client.
    pub(crate) fn has_capacity(&self) -> bool {
        self.pending.len() < PENDING_STANZAS_MAX && self.out_of_order.len() < OUT_OF_ORDER_MAX
    }

    /// Starts counting from the next stanza, to match the client's count.
    pub(crate) fn start_counting(&mut self) {
        self.counted_from = self.next;
    }

    /// Returns the number of handled stanzas since counting started. The client does not need to
    /// resend these. Wraps around at 2^32.
    pub(crate) fn handled_count(&self) -> u32 {
        self.handled_before.saturating_sub(self.counted_from) as u32
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// A stanza whose shard is unresponsive does not delay other responses, but it keeps the
    /// handled count from advancing.
    #[tokio::test]
    async fn pending_stanza_blocks_only_handled_count() {
        let mut stanzas = PendingStanzas::new();
        stanzas.push(ready("before the count"));
        stanzas.start_counting();
        stanzas.push(ready("first"));
        stanzas.push(pending());
        stanzas.push(ready("last"));
        let mut outcomes = Vec::new();
        while let Some(Some((number, outcome))) = stanzas.next().now_or_never() {
            stanzas.mark_handled(number);
            outcomes.push(outcome);
        }
        outcomes.sort_unstable();
        assert_eq!(outcomes, ["before the count", "first", "last"]);
        assert_eq!(stanzas.handled_count(), 1);
        stanzas.mark_handled(2);
        assert_eq!(stanzas.handled_count(), 3);
    }
}
