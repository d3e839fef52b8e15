//! Limits on what callers may have unanswered: a total, and a share of it for each conversation. Stalled conversations
//! have a limit of their own, so that they leave room for the other conversations.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use tokio::sync::{AcquireError, OwnedSemaphorePermit, Semaphore};

/// Finished conversations are removed only when at least this many conversations are known.
const SWEEP_MIN: usize = 64;

#[derive(Debug)]
pub(crate) struct Bound {
    all: Arc<Semaphore>,
    standing: Arc<Semaphore>,
    conversation_max: usize,
    conversations: Mutex<Conversations>,
}

#[derive(Debug)]
struct Conversations {
    /// Each semaphore lives while the conversation holds a permit or waits for one.
    room: HashMap<Box<str>, Weak<Semaphore>>,
    sweep_at: usize,
}

/// Room for one item. Dropping the permit gives the room back.
#[derive(Debug)]
pub(crate) struct Permit {
    room: OwnedSemaphorePermit,
    standing: Arc<Semaphore>,
    _share: OwnedSemaphorePermit,
}

impl Permit {
    /// Called when the conversation stalls. Moves the permit to the limit for stalled conversations, if that has room.
    pub(crate) fn stand_aside(&mut self) {
        if let Ok(aside) = Arc::clone(&self.standing).try_acquire_owned() {
            self.room = aside;
        }
    }
}

impl Bound {
    /// `standing_max` is the limit for stalled conversations, in addition to `max`.
    pub(crate) fn new(max: usize, conversation_max: usize, standing_max: usize) -> Self {
        let max = max.min(Semaphore::MAX_PERMITS);
        let standing_max = standing_max.min(Semaphore::MAX_PERMITS);
        Self {
            all: Arc::new(Semaphore::new(max)),
            standing: Arc::new(Semaphore::new(standing_max)),
            conversation_max: conversation_max.min(max),
            conversations: Mutex::new(Conversations {
                room: HashMap::new(),
                sweep_at: SWEEP_MIN,
            }),
        }
    }

    /// Waits for room, first in the conversation's own share: a caller that waits there takes no room from other conversations.
    pub(crate) async fn room(&self, conversation: &str) -> Result<Permit, AcquireError> {
        let share = self.share(conversation).acquire_owned().await?;
        let room = Arc::clone(&self.all).acquire_owned().await?;
        Ok(Permit {
            room,
            standing: Arc::clone(&self.standing),
            _share: share,
        })
    }

    fn share(&self, conversation: &str) -> Arc<Semaphore> {
        let mut conversations = self
            .conversations
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let known = conversations.room.get(conversation);
        if let Some(share) = known.and_then(Weak::upgrade) {
            return share;
        }
        conversations.sweep();
        let share = Arc::new(Semaphore::new(self.conversation_max));
        let weak = Arc::downgrade(&share);
        conversations.room.insert(conversation.into(), weak);
        share
    }
}

impl Conversations {
    /// Removes finished conversations whenever the number has doubled since the last time.
    fn sweep(&mut self) {
        if self.room.len() >= self.sweep_at {
            self.room.retain(|_, share| share.strong_count() > 0);
            self.sweep_at = SWEEP_MIN.max(2 * self.room.len());
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn now(bound: &Bound, conversation: &str) -> Option<Permit> {
        bound
            .room(conversation)
            .now_or_never()
            .map(|permit| permit.expect("never closed"))
    }

    /// A conversation that has used up its share waits; other conversations do not. Room that is given back can be used again.
    #[test]
    fn a_share_leaves_room_for_others() {
        let bound = Bound::new(5, 2, 0);
        let first = now(&bound, "bob");
        let second = now(&bound, "bob");
        assert!(first.is_some() && second.is_some());
        assert!(now(&bound, "bob").is_none(), "its share is taken");
        let others: Vec<_> = ["carol", "dave", "erin"].map(|to| now(&bound, to)).into();
        assert!(others.iter().all(Option::is_some));
        assert!(now(&bound, "frank").is_none(), "five in all");
        drop(first);
        assert!(now(&bound, "bob").is_some());
    }

    /// Stalled conversations leave their room to others, until the limit for stalled conversations is reached.
    #[test]
    fn stalled_conversations_have_a_bound_of_their_own() {
        let bound = Bound::new(2, 2, 3);
        let mut standing = Vec::new();
        for to in ["bob", "carol", "dave"] {
            let mut permit = now(&bound, to).expect("room");
            permit.stand_aside();
            permit.stand_aside();
            standing.push(permit);
        }
        let mut erin = now(&bound, "erin").expect("room");
        erin.stand_aside();
        let frank = now(&bound, "frank");
        assert!(frank.is_some());
        assert!(now(&bound, "grace").is_none(), "Erin found no room aside");
        standing.pop();
        erin.stand_aside();
        assert!(now(&bound, "grace").is_some());
    }

    #[test]
    fn conversations_that_are_over_are_forgotten() {
        let bound = Bound::new(10, 2, 0);
        let kept = now(&bound, "kept");
        for number in 0..10 * SWEEP_MIN {
            assert!(now(&bound, &number.to_string()).is_some());
        }
        let conversations = bound.conversations.lock().expect("not poisoned");
        assert!(conversations.room.len() <= SWEEP_MIN);
        assert!(conversations.room.contains_key("kept"));
        drop((conversations, kept));
    }
}
