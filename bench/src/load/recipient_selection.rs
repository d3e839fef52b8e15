//! Recipient selection.

use super::job::RecipientChoice;
use crate::users::Users;

/// Selects the recipients for one sender.
pub(super) struct RecipientSelector {
    users: Users,
    choice: RecipientChoice,
    pub(super) state: u64,
}

impl RecipientSelector {
    /// Creates the selector for the `n`th of `senders` senders.
    pub(super) fn new(users: Users, choice: RecipientChoice, n: u64, senders: u64) -> Self {
        let state = match choice {
            // Multiplying by an odd constant spreads the seeds, so that no two senders make the
            // same choices.
            RecipientChoice::Random => (n + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15),
            RecipientChoice::RoundRobin => n * u64::from(users.count) / senders,
        };
        Self {
            users,
            choice,
            state,
        }
    }

    pub(super) fn next(&mut self) -> u32 {
        match self.choice {
            // Marsaglia's xorshift: cheap, and random enough here.
            RecipientChoice::Random => {
                self.state ^= self.state << 13;
                self.state ^= self.state >> 7;
                self.state ^= self.state << 17;
            }
            RecipientChoice::RoundRobin => self.state += 1,
        }
        self.users.first + (self.state % u64::from(self.users.count)) as u32
    }
}
