//! Counts what each user has waiting at a shard's leader, so that a user that floods the leader leaves room for the
//! others.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::limits::Bound;

/// The users with counted proposals. There are never more users than proposals.
#[derive(Debug, Default)]
pub(super) struct Shares(Arc<Mutex<HashMap<u64, Held>>>);

/// A user's waiting commands and their bytes.
#[derive(Clone, Copy, Debug, Default)]
struct Held {
    commands: u64,
    bytes: u64,
}

/// What one proposal uses of its user's share. Dropping this value returns it.
#[derive(Debug)]
pub(super) struct Share {
    users: Arc<Mutex<HashMap<u64, Held>>>,
    user: u64,
    bytes: u64,
}

impl Shares {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Counts one more proposal of a user. `None` if the user would then hold more than remains free for the others.
    pub(super) fn take(
        &self,
        user: u64,
        bytes: u64,
        commands: Bound,
        all_bytes: Bound,
    ) -> Option<Share> {
        let mut users = self.0.lock();
        let held = users.get(&user).copied().unwrap_or_default();
        if !commands.allows(held.commands, 1) || !all_bytes.allows(held.bytes, bytes) {
            return None;
        }
        let more = Held {
            commands: held.commands + 1,
            bytes: held.bytes + bytes,
        };
        users.insert(user, more);
        Some(Share {
            users: Arc::clone(&self.0),
            user,
            bytes,
        })
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut users = self.users.lock();
        let Some(held) = users.get_mut(&self.user) else {
            return;
        };
        held.commands -= 1;
        held.bytes -= self.bytes;
        if held.commands == 0 {
            users.remove(&self.user);
        }
    }
}
