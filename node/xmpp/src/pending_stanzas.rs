//! The stanzas of a client until they have an outcome.
//!
//! None waits for another one: one may need a shard that does not answer. But they are counted in their order (XEP-0198), because the
//! client sends again what is not counted.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};

/// Stanzas without an outcome. Beyond it nothing more is read from the client.
pub(crate) const PENDING_STANZAS_MAX: usize = 256;

/// Stanzas that are not counted although they have an outcome, because one before them has none. Beyond it nothing more is read.
const OUT_OF_ORDER_MAX: usize = 4096;

pub(crate) struct PendingStanzas<O> {
    pending: FuturesUnordered<BoxFuture<'static, (u64, O)>>,
    /// The number of the next stanza.
    next: u64,
    /// All stanzas before this one are settled.
    settled_before: u64,
    /// Later ones that are settled, too.
    out_of_order: BTreeSet<u64>,
    /// The first stanza that the client counts.
    counted_from: u64,
}

impl<O: 'static> PendingStanzas<O> {
    pub(crate) fn new() -> Self {
        Self {
            pending: FuturesUnordered::new(),
            next: 0,
            settled_before: 0,
            out_of_order: BTreeSet::new(),
            counted_from: 0,
        }
    }

    /// Adds the next stanza of the client.
    pub(crate) fn push(&mut self, outcome: impl Future<Output = O> + Send + 'static) {
        let number = self.next;
        self.next += 1;
        self.pending
            .push(outcome.map(move |outcome| (number, outcome)).boxed());
    }

    /// The next outcome, with the stanza's number for [`Stanzas::settle`]. `None` if no stanza is open. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<(u64, O)> {
        self.pending.next().await
    }

    /// The client need not send this stanza again.
    pub(crate) fn settle(&mut self, number: u64) {
        if number >= self.settled_before {
            self.out_of_order.insert(number);
        }
        while self.out_of_order.remove(&self.settled_before) {
            self.settled_before += 1;
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Whether the client may send more.
    pub(crate) fn has_capacity(&self) -> bool {
        self.pending.len() < PENDING_STANZAS_MAX && self.out_of_order.len() < OUT_OF_ORDER_MAX
    }

    /// The client counts its stanzas from the next one on.
    pub(crate) fn start_counting(&mut self) {
        self.counted_from = self.next;
    }

    /// How many of the counted stanzas the client need not send again. Begins again at 0 after 2^32.
    pub(crate) fn handled_count(&self) -> u32 {
        self.settled_before.saturating_sub(self.counted_from) as u32
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    /// Goal: a stanza whose shard does not answer delays no answer to others, and is not counted as handled.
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
            stanzas.settle(number);
            outcomes.push(outcome);
        }
        outcomes.sort_unstable();
        assert_eq!(outcomes, ["before the count", "first", "last"]);
        assert_eq!(stanzas.handled_count(), 1);
        stanzas.settle(2);
        assert_eq!(stanzas.handled_count(), 3);
    }
}
