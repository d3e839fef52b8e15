//! Enforces a node's session limit, and each user's fair share of it.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;

use parking_lot::Mutex;
use roost_base::ids::{UserId, user_hash};
use roost_base::metrics;
use roost_base::problems::{self, Code};
use roost_base::rate_limiters::FairShare;

/// Maximum number of sessions per regular user. Each session can buffer megabytes for a stalled
/// client.
const PER_USER_MAX: u64 = 64;

/// Maximum number of sessions per service account. Each of its HTTP API requests uses one session.
const PER_SERVICE_MAX: u64 = 1024;

/// Maximum number of sessions per user that count toward a node's load. Without this cap, one user
/// could make the node redirect everyone else.
const LOAD_PER_USER_MAX: u64 = 4;

/// Permit for one session, which counts against this node's `sessions_max` until it is dropped.
/// Only authenticated clients get a permit.
#[derive(Debug)]
pub(super) struct SessionPermit {
    open_sessions: Arc<Mutex<OpenSessions>>,
    user_hash: u64,
    /// Number of sessions that the user already had on this node when this one was opened.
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

impl SessionPermit {
    /// Acquires a permit. Returns `None` if the node is at its session limit or the user has used
    /// up their share.
    pub(super) fn try_acquire(
        open_sessions: &Arc<Mutex<OpenSessions>>,
        sessions_max: usize,
        user: &UserId,
    ) -> Option<Self> {
        let user_sessions_max = if UserId::is_service(user.as_str()) {
            PER_SERVICE_MAX
        } else {
            PER_USER_MAX
        };
        let user = user_hash(user.as_str());
        let mut sessions = open_sessions.lock();
        let fair_share = FairShare {
            max: sessions_max as u64,
            used: sessions.count,
        };
        let user_sessions = sessions.per_user.get(&user).copied().unwrap_or_default();
        if user_sessions == 0 && !fair_share.has_capacity(1) {
            let description = "sessions are refused at the limit session.sessions_max";
            problems::record_failure(Code::RequestsRefused, "sessions", description);
        }
        if user_sessions >= user_sessions_max
            || !fair_share.has_capacity(1)
            || !fair_share.allows(user_sessions, 1)
        {
            return None;
        }
        sessions.count += 1;
        sessions.load += u64::from(user_sessions < LOAD_PER_USER_MAX);
        sessions.per_user.insert(user, user_sessions + 1);
        metrics::SESSIONS.handle().increment(1.0);
        let open_sessions = Arc::clone(open_sessions);
        Some(Self {
            open_sessions,
            user_hash: user,
            rank: user_sessions,
        })
    }
}

impl Drop for SessionPermit {
    fn drop(&mut self) {
        let sessions = &mut *self.open_sessions.lock();
        sessions.count -= 1;
        if let Entry::Occupied(mut user_sessions) = sessions.per_user.entry(self.user_hash) {
            *user_sessions.get_mut() -= 1;
            sessions.load -= u64::from(*user_sessions.get() < LOAD_PER_USER_MAX);
            if *user_sessions.get() == 0 {
                user_sessions.remove();
            }
        }
        metrics::SESSIONS.handle().decrement(1.0);
    }
}
