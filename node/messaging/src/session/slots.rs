//! A node's session slots, and each user's share of them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::ids::{UserId, user_hash};
use roost_base::metrics;
use roost_base::rate_limits::FairShare;

/// Maximum number of sessions per regular user. Each session can buffer megabytes for a stalled
/// client.
const PER_USER_MAX: u64 = 64;

/// Maximum number of sessions per service account, which uses one for each HTTP API request.
const PER_SERVICE_MAX: u64 = 1024;

/// Maximum number of one user's sessions that count toward a node's load. Otherwise one user could
/// make the node redirect everyone else.
const LOAD_PER_USER_MAX: u64 = 4;

/// Guard for one of this node's `sessions_max` slots. Only authenticated clients get one.
#[derive(Debug)]
pub(super) struct Slot {
    open: Arc<Mutex<OpenSessions>>,
    user: u64,
    /// Number of sessions that the user had on this node before this one.
    pub(super) rank: u64,
}

/// This node's session counts.
#[derive(Debug, Default)]
pub(super) struct OpenSessions {
    count: u64,
    /// The session count used for rebalancing between nodes.
    pub(super) load: u64,
    /// Number of sessions per user, keyed by the hash of the user id.
    per_user: HashMap<u64, u64>,
}

impl Slot {
    /// Returns `None` if all slots are taken or the user has reached their share.
    pub(super) fn try_acquire(
        open: &Arc<Mutex<OpenSessions>>,
        sessions_max: usize,
        user: &UserId,
    ) -> Option<Self> {
        let user_sessions_max = if UserId::is_service(user.as_str()) {
            PER_SERVICE_MAX
        } else {
            PER_USER_MAX
        };
        let user = user_hash(user.as_str());
        let mut sessions = open.lock();
        let slots = FairShare {
            max: sessions_max as u64,
            used: sessions.count,
        };
        let user_sessions = sessions.per_user.get(&user).copied().unwrap_or_default();
        if user_sessions >= user_sessions_max
            || !slots.has_capacity(1)
            || !slots.allows(user_sessions, 1)
        {
            return None;
        }
        sessions.count += 1;
        sessions.load += u64::from(user_sessions < LOAD_PER_USER_MAX);
        sessions.per_user.insert(user, user_sessions + 1);
        metrics::SESSIONS.handle().increment(1.0);
        let open = Arc::clone(open);
        Some(Self {
            open,
            user,
            rank: user_sessions,
        })
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let sessions = &mut *self.open.lock();
        sessions.count -= 1;
        if let Entry::Occupied(mut user_sessions) = sessions.per_user.entry(self.user) {
            *user_sessions.get_mut() -= 1;
            sessions.load -= u64::from(*user_sessions.get() < LOAD_PER_USER_MAX);
            if *user_sessions.get() == 0 {
                user_sessions.remove();
            }
        }
        metrics::SESSIONS.handle().decrement(1.0);
    }
}
