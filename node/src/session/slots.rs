//! The places for sessions on a node, and each user's share of them.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use parking_lot::Mutex;

use crate::limits::Bound;
use crate::metrics;
use crate::types::{UserId, user_hash};

/// Most sessions of one user. Each may hold half a megabyte of messages.
const SESSIONS_OF_USER_MAX: u64 = 1024;

/// One of the `sessions_max` places of this node; dropping it frees the place. Only a client that has logged in takes a place, so
/// clients without valid credentials cannot use up all of them.
pub(super) struct Slot<'a> {
    open: &'a Mutex<OpenSessions>,
    user: u64,
}

/// The sessions of this node.
#[derive(Default)]
pub(super) struct OpenSessions {
    pub(super) count: u64,
    /// The sessions of each user, by the hash of the user id.
    of_users: HashMap<u64, u64>,
}

impl<'a> Slot<'a> {
    /// `None` if all places are taken, or if the user has as many as are still free for others.
    pub(super) fn take(
        open: &'a Mutex<OpenSessions>,
        sessions_max: usize,
        user: &UserId,
    ) -> Option<Self> {
        let user = user_hash(user.as_str());
        let mut sessions = open.lock();
        let places = Bound {
            max: sessions_max as u64,
            taken: sessions.count,
        };
        let held = sessions.of_users.get(&user).copied().unwrap_or_default();
        if held >= SESSIONS_OF_USER_MAX || !places.has_room(1) || !places.allows(held, 1) {
            return None;
        }
        sessions.count += 1;
        sessions.of_users.insert(user, held + 1);
        metrics::SESSIONS.handle().increment(1.0);
        Some(Self { open, user })
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut sessions = self.open.lock();
        sessions.count -= 1;
        if let Entry::Occupied(mut held) = sessions.of_users.entry(self.user) {
            *held.get_mut() -= 1;
            if *held.get() == 0 {
                held.remove();
            }
        }
        metrics::SESSIONS.handle().decrement(1.0);
    }
}
