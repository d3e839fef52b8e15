//! Tracks each user's pending proposals on a shard's leader, so that a flooding user leaves
//! capacity for other users.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::rate_limiters::FairShare;

/// The usage of each user who has tracked proposals. The map never has more entries than there are
/// proposals.
#[derive(Debug, Default)]
pub(super) struct UserShares(Arc<Mutex<HashMap<u64, Usage>>>);

/// Number and total size of a user's pending commands.
#[derive(Clone, Copy, Debug, Default)]
struct Usage {
    commands: u64,
    bytes: u64,
}

/// The portion of a user's share that one proposal occupies. Released on drop.
#[derive(Debug)]
pub(super) struct SharePermit {
    users: Arc<Mutex<HashMap<u64, Usage>>>,
    user: u64,
    bytes: u64,
}

impl UserShares {
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Charges one more proposal to a user. Returns `None` if the user would then hold more
    /// capacity than remains free for other users.
    pub(super) fn try_acquire(
        &self,
        user: u64,
        bytes: u64,
        commands: FairShare,
        total_bytes: FairShare,
    ) -> Option<SharePermit> {
        let mut users = self.0.lock();
        let usage = users.get(&user).copied().unwrap_or_default();
        if !commands.allows(usage.commands, 1) || !total_bytes.allows(usage.bytes, bytes) {
            return None;
        }
        let new_usage = Usage {
            commands: usage.commands + 1,
            bytes: usage.bytes + bytes,
        };
        users.insert(user, new_usage);
        Some(SharePermit {
            users: Arc::clone(&self.0),
            user,
            bytes,
        })
    }
}

impl Drop for SharePermit {
    fn drop(&mut self) {
        let mut users = self.users.lock();
        let Some(usage) = users.get_mut(&self.user) else {
            return;
        };
        usage.commands -= 1;
        usage.bytes -= self.bytes;
        if usage.commands == 0 {
            users.remove(&self.user);
        }
    }
}
