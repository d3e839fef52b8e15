//! Charges users for looking up whether other users have an account. The budget is stored in the
//! user's shard (`shard/accounts/lookup_budget.rs`).
//!
//! Service accounts are exempt. Otherwise a user could block a bot's replies by messaging the bot
//! and then deleting their own account.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use roost_base::ids::{UserId, UserRef};
use roost_base::metrics;
use roost_cluster::router::client_errors;
use roost_proto::peer::{LookupBudget, ReadLookupBudget, shard_request, shard_response};
use roost_proto::storage::ChargeLookups;
use roost_proto::storage::command::Command;
use roost_proto::v1::{Code, Error};
use roost_state::shard::{lookup_hash, too_many_lookups};

use super::{Caller, Limiter, unexpected_response};

/// Timeout for reading the budget. Long enough for a new leader to be elected.
const READ_TIMEOUT: Duration = Duration::from_secs(3);

/// The users that a caller is currently not allowed to look up.
#[derive(Default)]
pub(super) struct Restriction(LookupBudget);

impl Restriction {
    pub(super) fn check(&self, peer: &str) -> Result<(), Error> {
        if self
            .0
            .new_recipients
            .iter()
            .any(|unknown_peer| unknown_peer == peer)
        {
            return Err(too_many_lookups(self.0.wait_ms));
        }
        Ok(())
    }
}

impl Limiter {
    /// Charges the caller in advance for each of `peers` that is not already known to them.
    pub(super) async fn charge_lookups(
        &self,
        caller: &Caller,
        peers: Vec<String>,
    ) -> Result<(), Error> {
        let Some(user) = payer(caller).filter(|_| !peers.is_empty()) else {
            return Ok(());
        };
        let unknown_peers = self.read_lookups(user, peers, false).await?.new_recipients;
        self.record_lookups(user, &unknown_peers, false).await
    }

    /// Returns the `peers` that the caller may not look up because the budget is exhausted.
    pub(super) async fn load_restriction(
        &self,
        caller: &Caller,
        peers: Vec<String>,
    ) -> Result<Restriction, Error> {
        match payer(caller).filter(|_| !peers.is_empty()) {
            Some(user) => self.read_lookups(user, peers, true).await.map(Restriction),
            None => Ok(Restriction::default()),
        }
    }

    /// Checks whether a restricted session may look up `to`. Lifts the restriction once the budget
    /// has refilled.
    pub(super) async fn check_recipient(
        &self,
        user: &UserId,
        is_lookup_budget_exhausted: &AtomicBool,
        to: &UserId,
    ) -> Result<(), Error> {
        let caller = Caller::User(user.clone());
        let restriction = self.load_restriction(&caller, vec![to.to_string()]).await?;
        if restriction.0.wait_ms == 0 {
            is_lookup_budget_exhausted.store(false, Ordering::Relaxed);
        }
        restriction.check(to.as_str())
    }

    /// Charges for looking up a peer who does not have an account, even if that exceeds the budget.
    /// Returns whether the budget is now exhausted. If this call fails, the caller must not reveal
    /// anything about the peer to the user.
    pub(super) async fn charge_miss(&self, user: &UserId, peer: &str) -> Result<bool, Error> {
        if UserId::is_service(user.as_str()) {
            return Ok(false);
        }
        let state = self.read_lookups(user, vec![peer.into()], false).await?;
        match self.record_lookups(user, &state.new_recipients, true).await {
            Ok(()) => Ok(state.wait_ms > 0),
            Err(error) if error.code() == Code::TooManyRequests => Ok(true),
            Err(error) => Err(error),
        }
    }

    async fn read_lookups(
        &self,
        user: &UserId,
        peers: Vec<String>,
        only_if_spent: bool,
    ) -> Result<LookupBudget, Error> {
        let query = shard_request::Request::ReadLookupBudget(ReadLookupBudget {
            user: user.to_string(),
            recipients: peers,
            only_if_exhausted: only_if_spent,
        });
        let shard = self.router.shard_of(user);
        match self.router.request(shard, query, READ_TIMEOUT).await {
            Ok(shard_response::Response::LookupBudget(state)) => Ok(state),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    }

    async fn record_lookups(
        &self,
        user: &UserId,
        peers: &[String],
        has_happened: bool,
    ) -> Result<(), Error> {
        if peers.is_empty() {
            return Ok(());
        }
        let placement = self.router.placement();
        let hash =
            |peer: &String| lookup_hash(&placement.secret, user.to_ref(), UserRef::new(peer));
        let command = Command::ChargeLookups(ChargeLookups {
            user: user.to_string(),
            recipient_hashes: peers.iter().map(hash).collect(),
            force: has_happened,
        });
        let timeout = self.router.context.request_timeout;
        let outcome = self.submit(self.router.shard_of(user), command, timeout);
        outcome.await.map(drop).inspect_err(|error| {
            if error.code() == Code::TooManyRequests {
                metrics::LIMITED_CALLS.of("lookups").increment(1);
            }
        })
    }
}

fn payer(caller: &Caller) -> Option<&UserId> {
    match caller {
        Caller::User(user) if !UserId::is_service(user.as_str()) => Some(user),
        Caller::User(_) | Caller::Network(_) | Caller::Trusted => None,
    }
}
