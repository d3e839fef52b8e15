//! Enforces the [admission table](roost_base::admission_policy). Every query and command issued on
//! behalf of a client passes through the [`Limiter`], which first charges the caller and then calls
//! the router.
//!
//! Session frames are charged to [`message_rates`] instead, because admitting a message must not
//! wait for another node. A test checks that no other client-facing code calls the router.

mod client_network;
mod lookup_budget;
mod message_rates;
mod sms_budget;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use client_network::ClientNetwork;
pub(crate) use client_network::is_public;
pub(crate) use message_rates::{DeviceRate, SendRates};
use roost_base::admission_policy::{Budget, BudgetScope, ExtraWork, Reveals};
use roost_base::ids::{ShardId, UserId, user_hash};
use roost_base::rate_limiters::{KeyedRateLimiter, KeyedSemaphore, Quota};
use roost_base::{admission_policy, config, metrics};
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::charge_budget::Mode;
use roost_proto::peer::{ChargeBudget, shard_request, shard_response};
use roost_proto::storage::command::Command;
use roost_proto::storage::{FanOut, Outcome, Send, outcome};
use roost_proto::v1::{Code, Error};
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of concurrent calls with large responses, per user and node.
const LARGE_CALLS_MAX: usize = 4;

/// The party that is charged for a request.
#[derive(Clone, Debug)]
pub enum Caller {
    /// An authenticated user.
    User(UserId),
    /// An unauthenticated client.
    Network(ClientNetwork),
    /// The cluster itself, an administrator, or the app's backend, whose entire call has already
    /// been charged to [`Budget::ApiCalls`]. Never charged.
    Trusted,
}

/// Enforces all callers' budgets on one node.
pub struct Limiter {
    router: Arc<Router>,
    /// Per-user message rate limits.
    pub(crate) rates: SendRates,
    /// Budgets that each node tracks separately.
    local_budgets: KeyedRateLimiter<(u64, u32)>,
    large_calls: KeyedSemaphore<LARGE_CALLS_MAX>,
}

/// A query that has been admitted and charged.
pub struct AdmittedQuery<'a> {
    limiter: &'a Limiter,
    caller: &'a Caller,
    shard: ShardId,
    query: shard_request::Request,
    /// An error if the caller is currently not allowed to look up the queried user.
    lookup_check: Result<(), Error>,
    _permit: Option<Arc<OwnedSemaphorePermit>>,
}

impl Limiter {
    /// Creates a limiter with full budgets.
    #[must_use]
    pub fn new(router: Arc<Router>, settings: &config::Session) -> Arc<Self> {
        Arc::new(Self {
            rates: SendRates::new(settings, Arc::clone(&router)),
            router,
            local_budgets: KeyedRateLimiter::default(),
            large_calls: KeyedSemaphore::default(),
        })
    }

    /// Returns the underlying router.
    #[must_use]
    pub fn router(&self) -> &Arc<Router> {
        &self.router
    }

    /// Charges the caller for a query and sends it to the leader of `shard`.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS` if a budget is exhausted; `UNAVAILABLE` if a shard does not respond.
    pub async fn query(
        &self,
        caller: &Caller,
        shard: ShardId,
        query: shard_request::Request,
    ) -> Result<shard_response::Response, Error> {
        let admitted = self.admit(caller, vec![(shard, query)]).await?.pop();
        admitted.expect("one query was admitted").send().await
    }

    /// Charges the caller for a batch of queries. Send each returned query with
    /// [`AdmittedQuery::send`].
    ///
    /// # Errors
    /// Same as [`Limiter::query`].
    pub async fn admit<'a>(
        &'a self,
        caller: &'a Caller,
        queries: Vec<(ShardId, shard_request::Request)>,
    ) -> Result<Vec<AdmittedQuery<'a>>, Error> {
        let costs = queries
            .iter()
            .map(|(_, query)| admission_policy::query_cost(query));
        let mut budgets = Vec::new();
        let mut users_to_charge = Vec::new();
        let mut users_to_check = Vec::new();
        let mut is_large = false;
        for cost in costs {
            is_large |= cost.is_large;
            budgets.extend(cost.budget);
            match cost.reveals {
                Reveals::Nothing => {}
                Reveals::Account(user) => users_to_check.push(user.to_owned()),
                Reveals::Accounts(users) => users_to_charge.extend_from_slice(users),
            }
        }
        budgets.sort_unstable_by_key(|budget| *budget as u32);
        for units in budgets.chunk_by(PartialEq::eq) {
            self.charge(caller, units[0], units.len()).await?;
        }
        self.charge_lookups(caller, users_to_charge).await?;
        let restriction = self.load_restriction(caller, users_to_check).await?;
        let permit = match caller.key().filter(|_| is_large) {
            Some(payer) => Some(Arc::new(self.large_calls.acquire(payer).await)),
            None => None,
        };
        let admitted = queries.into_iter().map(|(shard, query)| AdmittedQuery {
            _permit: permit.clone(),
            limiter: self,
            caller,
            shard,
            lookup_check: match admission_policy::query_cost(&query).reveals {
                Reveals::Account(user) => restriction.check(user),
                Reveals::Nothing | Reveals::Accounts(_) => Ok(()),
            },
            query,
        });
        Ok(admitted.collect())
    }

    /// Runs `send_events`, which sends ephemeral events to the contacts of `user`, and charges
    /// `user` for the fan-out.
    ///
    /// # Errors
    /// `OVERLOADED` while the user is over budget, in which case nothing is sent.
    pub(crate) async fn broadcast(
        &self,
        user: &UserId,
        send_events: impl Future<Output = FanOut>,
    ) -> Result<(), Error> {
        let send = async {
            Ok(Outcome {
                outcome: None,
                fan_out: Some(send_events.await),
            })
        };
        // A contact list can be twice as large as the largest group.
        let worst_case = 2 * self.rates.worst_case_fan_out_cost(0);
        self.rates
            .run_with_fan_out(user, Some(worst_case), send)
            .await
            .map(drop)
    }

    /// Charges the caller for a command and proposes it to `shard`.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS` or `OVERLOADED` if a budget is exhausted; `UNAVAILABLE` if a shard does
    /// not respond; the shard's own error if it rejects the command.
    pub async fn propose(
        self: &Arc<Self>,
        caller: Caller,
        shard: ShardId,
        command: Command,
    ) -> Result<outcome::Outcome, Error> {
        let cost = admission_policy::command_policy(&command).cost;
        if let Some(budget) = cost.budget {
            self.charge(&caller, budget, 1).await?;
        }
        let looked_up_users = match cost.reveals {
            Reveals::Nothing => Vec::new(),
            Reveals::Account(user) => vec![user.to_owned()],
            Reveals::Accounts(users) => users.to_vec(),
        };
        self.charge_lookups(&caller, looked_up_users).await?;
        let limiter = Arc::clone(self);
        let extra_work = cost.extra_work;
        // Run the proposal in its own task, so that a client cannot avoid being charged for its
        // side effect by disconnecting.
        let task = tokio::spawn(async move {
            limiter
                .propose_and_settle(&caller, extra_work, shard, command)
                .await
        });
        let on_shutdown = |_| {
            Err(client_errors::retryable(
                Code::Unavailable,
                "the node is shutting down",
                0,
            ))
        };
        task.await.unwrap_or_else(on_shutdown)
    }

    /// Proposes a command, and charges or refunds the caller for its side effect.
    async fn propose_and_settle(
        self: &Arc<Self>,
        caller: &Caller,
        extra_work: ExtraWork,
        shard: ShardId,
        command: Command,
    ) -> Result<outcome::Outcome, Error> {
        let timeout = self.router.context.request_timeout;
        let outcome = match (extra_work, caller) {
            (ExtraWork::FanOut, Caller::User(user)) => {
                let submit = self.submit(shard, command, timeout);
                self.rates.run_with_fan_out(user, None, submit).await
            }
            (ExtraWork::Sms, _) => self.send_sms(caller, shard, command).await,
            (ExtraWork::None, _) | (ExtraWork::FanOut, Caller::Network(_) | Caller::Trusted) => {
                self.submit(shard, command, timeout).await
            }
        };
        let outcome = outcome?.outcome.ok_or_else(unexpected_response)?;
        if matches!(outcome, outcome::Outcome::Device(device) if device.is_pin_verified) {
            self.credit_verified_pin(caller).await;
        }
        Ok(outcome)
    }

    /// Proposes a session's batch of messages from `user` to `to`. The session has already charged
    /// for the frames. `is_lookup_budget_exhausted` is set while the user's lookup budget may be
    /// exhausted.
    ///
    /// The caller must await the result, because fan-out and lookups are charged after the proposal
    /// completes.
    ///
    /// # Errors
    /// Same as [`Limiter::propose`].
    pub(crate) async fn send(
        &self,
        (user, is_lookup_budget_exhausted): (&UserId, &AtomicBool),
        (to, shard): (&UserId, ShardId),
        mut batch: Send,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        // Box the rare paths to keep this future small, because one is allocated for every batch in
        // flight.
        if UserId::is_group(to.as_str()) {
            let bodies = batch.items.iter().map(|item| item.body.len());
            let worst_case = bodies
                .map(|bytes| self.rates.worst_case_fan_out_cost(bytes))
                .sum();
            let submit = self.submit(shard, Command::Send(batch), timeout);
            return Box::pin(self.rates.run_with_fan_out(user, Some(worst_case), submit)).await;
        }
        let mut lookup_check = Ok(());
        if is_lookup_budget_exhausted.load(Ordering::Relaxed) {
            lookup_check =
                Box::pin(self.check_recipient(user, is_lookup_budget_exhausted, to)).await;
            batch.hides_account_existence = lookup_check.is_err();
        }
        let outcome = self.submit(shard, Command::Send(batch), timeout).await;
        match &outcome {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Send(send_outcome)),
                ..
            }) if send_outcome.has_no_account => {
                if Box::pin(self.charge_miss(user, to.as_str())).await? {
                    is_lookup_budget_exhausted.store(true, Ordering::Relaxed);
                }
            }
            // Prefer the error from the lookup check, because only the sender's shard knows the
            // retry delay.
            Err(error) if error.code() == Code::TooManyRequests => lookup_check?,
            Ok(_) | Err(_) => {}
        }
        outcome
    }

    /// Proposes a command, and converts a rejection by the shard into an error.
    async fn submit(
        &self,
        shard: ShardId,
        command: Command,
        timeout: Duration,
    ) -> Result<Outcome, Error> {
        match self.router.propose(shard, command, timeout).await {
            Ok(Outcome {
                outcome: Some(outcome::Outcome::Rejected(error)),
                ..
            }) => Err(error),
            Ok(outcome) => Ok(outcome),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    }

    /// Charges `units` to a fixed-size budget.
    ///
    /// # Errors
    /// `TOO_MANY_REQUESTS`, in which case nothing is charged; `UNAVAILABLE` if the user's shard
    /// does not respond.
    pub(crate) async fn charge(
        &self,
        caller: &Caller,
        budget: Budget,
        units: usize,
    ) -> Result<(), Error> {
        let Some(payer) = caller.key() else {
            return Ok(());
        };
        let request = |quota| charge_request(payer, budget, quota, units, Mode::Try);
        let wait = match (budget.scope(), caller) {
            (BudgetScope::PerCluster(quota), Caller::User(user)) => {
                let shard = self.router.shard_of(user);
                let wait = self.router.charge(shard, request(quota)).await;
                wait.map_err(|error| client_errors::from_router(&error))?
            }
            (BudgetScope::PerNode(quota) | BudgetScope::PerCluster(quota), _) => {
                Duration::from_micros(self.local_budgets.handle_charge(&request(quota)).wait_us)
            }
            (BudgetScope::Configured, _) => {
                unreachable!("no admission table entry uses a configured budget")
            }
        };
        match wait {
            Duration::ZERO => Ok(()),
            wait => Err(too_many_requests(caller, budget, wait)),
        }
    }

    /// Checks that a per-node budget has at least one unit left, without charging it.
    ///
    /// # Errors
    /// Returns the time until a unit is available.
    pub(crate) fn check(&self, caller: &Caller, budget: Budget) -> Result<(), Duration> {
        let (Some(payer), BudgetScope::PerNode(quota)) = (caller.key(), budget.scope()) else {
            return Ok(());
        };
        let wait = self
            .local_budgets
            .with((payer, budget as u32), |gcra, now| {
                gcra.wait_time(now, quota.unit_cost, quota.burst)
            });
        wait.is_zero().then_some(()).ok_or(wait)
    }

    /// Refunds one unit to a per-node budget.
    fn refund(&self, caller: &Caller, budget: Budget) {
        if let (Some(payer), BudgetScope::PerNode(quota)) = (caller.key(), budget.scope()) {
            let refund = charge_request(payer, budget, quota, 1, Mode::Refund);
            self.local_budgets.handle_charge(&refund);
        }
    }
}

impl AdmittedQuery<'_> {
    /// Sends the query to its shard's leader.
    ///
    /// # Errors
    /// Same as [`Limiter::query`].
    pub async fn send(self) -> Result<shard_response::Response, Error> {
        self.lookup_check?;
        let looked_up_user = match admission_policy::query_cost(&self.query).reveals {
            Reveals::Account(user) => Some(user.to_owned()),
            Reveals::Nothing | Reveals::Accounts(_) => None,
        };
        let router = &self.limiter.router;
        let timeout = router.context.request_timeout;
        let response = router.request(self.shard, self.query, timeout).await;
        let response = response.map_err(|error| client_errors::from_router(&error))?;
        if let (shard_response::Response::NoAccount(_), Some(peer), Caller::User(user)) =
            (&response, looked_up_user, self.caller)
        {
            self.limiter.charge_miss(user, &peer).await?;
        }
        Ok(response)
    }
}

impl Caller {
    /// Returns the key of the caller's budgets, or `None` if the caller is not limited.
    fn key(&self) -> Option<u64> {
        match self {
            Self::User(user) => Some(user_hash(user.as_str())),
            Self::Network(network) => network.bucket(),
            Self::Trusted => None,
        }
    }
}

fn charge_request(
    payer: u64,
    budget: Budget,
    quota: Quota,
    units: usize,
    mode: Mode,
) -> ChargeBudget {
    ChargeBudget {
        payer_hash: payer,
        budget: budget as u32,
        cost_us: quota.cost(units).as_micros() as u64,
        burst_us: quota.burst.as_micros() as u64,
        mode: mode.into(),
    }
}

/// Returns the error for an exhausted budget and counts it in the metrics.
pub(crate) fn too_many_requests(caller: &Caller, budget: Budget, wait: Duration) -> Error {
    metrics::LIMITED_CALLS.of(budget.label()).increment(1);
    let reason = match caller {
        Caller::Network(_) => "too many requests from this network address",
        Caller::User(_) | Caller::Trusted => "too many requests of this kind",
    };
    let wait_ms = u64::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u64::MAX);
    client_errors::retryable(Code::TooManyRequests, reason, wait_ms)
}

fn unexpected_response() -> Error {
    client_errors::permanent(Code::Internal, "unexpected response from the leader")
}
