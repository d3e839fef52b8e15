//! Cluster-wide rate limits, as tracked by a shard's leader.
//!
//! The leader tracks the limits in memory, so a new leader starts with full budgets. Users cannot
//! exploit this, because they cannot trigger a leader change. Only the lookup budget is part of the
//! replicated state.

use roost_base::ids::UserRef;
use roost_proto::peer::{ChargeBudget, ChargeBudgetResponse, LookupBudget, ReadLookupBudget};
use roost_state::shard::lookup_wait_ms;
use roost_state::shard::read::authorized_queries;

use super::{Error, Replica, reader};

impl Replica {
    /// Charges or refunds a budget.
    pub(super) fn charge(&self, request: &ChargeBudget) -> Result<ChargeBudgetResponse, Error> {
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        Ok(self.rate_limiter.handle_charge(request))
    }

    /// Reads a user's lookup budget without quorum confirmation. At worst, a stale result causes a
    /// retryable error or an overdrawn budget.
    pub(super) fn read_lookups(&self, request: ReadLookupBudget) -> Result<LookupBudget, Error> {
        if !self.is_serving() {
            return Err(Error::NotLeader { leader: None });
        }
        let view = self.view();
        let now_ms = self.clock.now_ms();
        let state = authorized_queries::lookups(&reader(&view), &self.secret, request, now_ms);
        state.map_err(|error| self.handle_read_error(error))
    }

    /// Whether a user's lookup budget is exhausted.
    pub(super) fn is_lookup_budget_exhausted(&self, user: &str) -> Result<bool, Error> {
        let account = reader(&self.view()).account(UserRef::new(user));
        let account = account.map_err(|error| self.handle_read_error(error))?;
        Ok(lookup_wait_ms(&account, self.clock.now_ms()) > 0)
    }

    /// Whether a user has an account.
    pub(super) fn has_account(&self, user: &str) -> Result<bool, Error> {
        let row = reader(&self.view()).user(UserRef::new(user));
        let row = row.map_err(|error| self.handle_read_error(error))?;
        Ok(row.is_some_and(|row| !row.removed))
    }
}
