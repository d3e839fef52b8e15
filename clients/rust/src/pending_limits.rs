//! Limits on pending requests, in total and per conversation. Stalled conversations have a separate
//! limit, so that they do not starve the others.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Minimum number of tracked conversations before idle ones are swept.
const SWEEP_THRESHOLD_MIN: usize = 64;

#[derive(Debug)]
pub(crate) struct PendingLimiter {
    total: Arc<Semaphore>,
    stalled: Arc<Semaphore>,
    conversation_max: usize,
    conversations: Mutex<Conversations>,
}

#[derive(Debug)]
struct Conversations {
    /// Per-conversation semaphores. Each lives as long as its conversation holds or waits for a
    /// permit.
    semaphores: HashMap<Box<str>, Weak<Semaphore>>,
    sweep_threshold: usize,
}

/// Capacity for one request, released on drop.
#[derive(Debug)]
pub(crate) struct Permit {
    global_permit: OwnedSemaphorePermit,
    stalled: Arc<Semaphore>,
    _conversation_permit: OwnedSemaphorePermit,
}

impl Permit {
    /// Moves the permit from the total limit to the limit for stalled conversations, if that limit
    /// has capacity. Called when the conversation stalls.
    pub(crate) fn mark_stalled(&mut self) {
        if let Ok(global_permit) = Arc::clone(&self.stalled).try_acquire_owned() {
            self.global_permit = global_permit;
        }
    }
}

impl PendingLimiter {
    /// Creates a limiter. `stalled_max` is the limit for stalled conversations, in addition to
    /// `max`.
    pub(crate) fn new(max: usize, conversation_max: usize, stalled_max: usize) -> Self {
        let max = max.min(Semaphore::MAX_PERMITS);
        let stalled_max = stalled_max.min(Semaphore::MAX_PERMITS);
        Self {
            total: Arc::new(Semaphore::new(max)),
            stalled: Arc::new(Semaphore::new(stalled_max)),
            conversation_max: conversation_max.min(max),
            conversations: Mutex::new(Conversations {
                semaphores: HashMap::new(),
                sweep_threshold: SWEEP_THRESHOLD_MIN,
            }),
        }
    }

    /// Waits for a permit. The per-conversation permit is acquired first, so that a caller waiting
    /// for it does not take capacity from other conversations.
    pub(crate) async fn acquire(&self, conversation: &str) -> Result<Permit, AcquireError> {
        let conversation_permit = self
            .conversation_semaphore(conversation)
            .acquire_owned()
            .await?;
        let global_permit = Arc::clone(&self.total).acquire_owned().await?;
        Ok(Permit {
            global_permit,
            stalled: Arc::clone(&self.stalled),
            _conversation_permit: conversation_permit,
        })
    }

    fn conversation_semaphore(&self, conversation: &str) -> Arc<Semaphore> {
        let mut conversations = self
            .conversations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let existing = conversations.semaphores.get(conversation);
        if let Some(semaphore) = existing.and_then(Weak::upgrade) {
            return semaphore;
        }
        conversations.sweep();
        let semaphore = Arc::new(Semaphore::new(self.conversation_max));
        let weak = Arc::downgrade(&semaphore);
        conversations.semaphores.insert(conversation.into(), weak);
        semaphore
    }
}

impl Conversations {
    /// Removes idle conversations whenever the map has doubled in size since the last sweep.
    fn sweep(&mut self) {
        if self.semaphores.len() >= self.sweep_threshold {
            self.semaphores
                .retain(|_, semaphore| semaphore.strong_count() > 0);
            self.sweep_threshold = SWEEP_THRESHOLD_MIN.max(2 * self.semaphores.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn try_acquire(limiter: &PendingLimiter, conversation: &str) -> Option<Permit> {
        limiter
            .acquire(conversation)
            .now_or_never()
            .map(|permit| permit.expect("the semaphore is never closed"))
    }

    /// A conversation that has exhausted its share waits, while others proceed. Released capacity
    /// is reusable.
    #[test]
    fn full_conversation_does_not_block_others() {
        let limiter = PendingLimiter::new(5, 2, 0);
        let first = try_acquire(&limiter, "bob");
        let second = try_acquire(&limiter, "bob");
        assert!(first.is_some() && second.is_some());
        assert!(
            try_acquire(&limiter, "bob").is_none(),
            "the conversation's share should be exhausted"
        );
        let others: Vec<_> = ["carol", "dave", "erin"]
            .map(|to| try_acquire(&limiter, to))
            .into();
        assert!(others.iter().all(Option::is_some));
        assert!(
            try_acquire(&limiter, "frank").is_none(),
            "the total limit should be exhausted"
        );
        drop(first);
        assert!(try_acquire(&limiter, "bob").is_some());
    }

    /// Stalled conversations free their capacity for others, up to the limit for stalled
    /// conversations.
    #[test]
    fn stalled_conversations_have_separate_limit() {
        let limiter = PendingLimiter::new(2, 2, 3);
        let mut stalled = Vec::new();
        for to in ["bob", "carol", "dave"] {
            let mut permit = try_acquire(&limiter, to).expect("capacity should be available");
            permit.mark_stalled();
            permit.mark_stalled();
            stalled.push(permit);
        }
        let mut erin = try_acquire(&limiter, "erin").expect("capacity should be available");
        erin.mark_stalled();
        let frank = try_acquire(&limiter, "frank");
        assert!(frank.is_some());
        assert!(
            try_acquire(&limiter, "grace").is_none(),
            "Erin should keep a regular permit while the stalled limit is exhausted"
        );
        stalled.pop();
        erin.mark_stalled();
        assert!(try_acquire(&limiter, "grace").is_some());
    }

    #[test]
    fn sweeps_idle_conversations() {
        let limiter = PendingLimiter::new(10, 2, 0);
        let held_permit = try_acquire(&limiter, "kept");
        for number in 0..10 * SWEEP_THRESHOLD_MIN {
            assert!(try_acquire(&limiter, &number.to_string()).is_some());
        }
        let conversations = limiter
            .conversations
            .lock()
            .expect("the lock should not be poisoned");
        assert!(conversations.semaphores.len() <= SWEEP_THRESHOLD_MIN);
        assert!(conversations.semaphores.contains_key("kept"));
        drop((conversations, held_permit));
    }
}
