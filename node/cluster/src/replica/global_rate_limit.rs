//! Budgets that hold on all nodes together, as the leader of a shard sees them.
//!
//! The leader keeps them in memory, so a new leader starts with full budgets. Users cannot cause
//! that. Only the lookup budget is in the replicated state.

use roost_proto::peer::{Charge, ChargeResponse, LookupState, ReadLookups};
use roost_state::shard::lookup_wait_ms;
use roost_state::shard::read::queries;

use super::{Error, Replica, reader};

impl Replica {
    /// Charges or refunds a budget.
    pub(super) fn charge(&self, request: &Charge) -> Result<ChargeResponse, Error> {
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        Ok(self.rate_limiter.handle_charge(request))
    }

    /// Reads a user's lookup budget. No quorum confirms this read: a stale result causes at most a
    /// retryable error, or a debt.
    pub(super) fn read_lookups(&self, request: ReadLookups) -> Result<LookupState, Error> {
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        let (view, now_ms) = (self.view(), self.clock.now_ms());
        let state = queries::lookups(&reader(&view), &self.secret, request, now_ms);
        state.map_err(|error| self.handle_read_error(error))
    }

    /// Whether the lookup budget of a user is spent.
    pub(super) fn is_restricted(&self, user: &str) -> Result<bool, Error> {
        let account = reader(&self.view()).account(user);
        let account = account.map_err(|error| self.handle_read_error(error))?;
        Ok(lookup_wait_ms(&account, self.clock.now_ms()) > 0)
    }

    /// Whether a user has an account.
    pub(super) fn has_account(&self, user: &str) -> Result<bool, Error> {
        let row = reader(&self.view()).user(user);
        let row = row.map_err(|error| self.handle_read_error(error))?;
        Ok(row.is_some_and(|row| !row.removed))
    }
}
