//! SMS budgets. An SMS is reserved before its command is proposed, and refunded if it is not sent.
//!
//! The cluster's budget is `sms.per_day_max`. Each client network may use a tenth of that for
//! unverified PINs, and every verified PIN raises the network's allowance. No network may use more
//! than half of the budget in total, because SMS fraudsters also verify their PINs.
//!
//! The first shard keeps the ledger of sent SMS. While that shard has no leader, the second shard
//! takes over with a budget of its own, so a shard failure does not block sign-ups and at most
//! doubles the budget.

use std::time::Duration;

use roost_base::admission_policy::Budget;
use roost_base::ids::ShardId;
use roost_base::rate_limiters::Quota;
use roost_cluster::router::client_errors;
use roost_proto::peer::charge_budget::Mode;
use roost_proto::storage::command::Command;
use roost_proto::storage::{Outcome, ReserveSms};
use roost_proto::v1::{Code, Error};

use super::{Caller, Limiter, charge_request, too_many_requests};

/// Maximum number of SMS per network whose PINs have not been verified yet.
const UNVERIFIED_BURST: u64 = 30;

/// Number of unverified SMS refunded per verified PIN: the SMS that delivered the PIN, plus one for
/// an abandoned sign-up.
const VERIFIED_PIN_CREDIT: usize = 2;

/// Maximum suggested retry delay once a network reaches [`UNVERIFIED_BURST`]. It is short because
/// another user on the network may verify a PIN at any time.
const UNVERIFIED_RETRY_MAX: Duration = Duration::from_secs(10);

/// Timeout for a request to the shard that keeps the ledger. Long enough for a new leader to be
/// elected.
const LEDGER_TIMEOUT: Duration = Duration::from_secs(3);

/// The per-network budgets, in the order they are charged.
const NETWORK_BUDGETS: [Budget; 2] = [Budget::Sms, Budget::UnverifiedSms];

impl Limiter {
    /// Proposes a command that sends one SMS unless it is rejected.
    pub(super) async fn send_sms(
        &self,
        caller: &Caller,
        shard: ShardId,
        command: Command,
    ) -> Result<Outcome, Error> {
        let mut ledger = ShardId(0);
        let mut reservation = self.reserve_sms(caller, ledger).await;
        let is_down = matches!(&reservation, Err(error) if error.code() == Code::Unavailable);
        if is_down && self.router.placement().shards > 1 {
            ledger = ShardId(1);
            reservation = self.reserve_sms(caller, ledger).await;
        }
        reservation?;
        let timeout = self.router.context.request_timeout;
        let outcome = self.submit(shard, command, timeout).await;
        if outcome.is_err() {
            self.refund_network(caller, ledger, &NETWORK_BUDGETS, 1)
                .await;
            if let Err(error) = self.update_sms_ledger(ledger, true).await {
                tracing::debug!(reason = error.message, "failed to refund an unsent SMS");
            }
        }
        outcome
    }

    /// Raises the allowance of a network from which a PIN was verified.
    pub(super) async fn credit_verified_pin(&self, caller: &Caller) {
        self.refund(caller, Budget::PinRequests);
        self.refund(caller, Budget::PinAttempts);
        let ledger = ShardId(u32::from(self.router.is_unresponsive(ShardId(0))));
        let budgets = [Budget::UnverifiedSms];
        self.refund_network(caller, ledger, &budgets, VERIFIED_PIN_CREDIT)
            .await;
    }

    /// Reserves one SMS, charging either all budgets or none.
    async fn reserve_sms(&self, caller: &Caller, ledger: ShardId) -> Result<(), Error> {
        for (charged, budget) in NETWORK_BUDGETS.into_iter().enumerate() {
            let charge = self.charge_network(caller, ledger, budget, 1, Mode::Try);
            let wait = match (charge.await?, budget) {
                (Duration::ZERO, _) => continue,
                (wait, Budget::UnverifiedSms) => wait.min(UNVERIFIED_RETRY_MAX),
                (wait, _) => wait,
            };
            // Refund the PIN request: it was rate limited before anything was written to a Raft
            // log.
            self.refund(caller, Budget::PinRequests);
            let charged = &NETWORK_BUDGETS[..charged];
            self.refund_network(caller, ledger, charged, 1).await;
            return Err(too_many_requests(caller, budget, wait));
        }
        let result = self.update_sms_ledger(ledger, false).await;
        if matches!(&result, Err(error) if error.code() != Code::Unavailable) {
            self.refund_network(caller, ledger, &NETWORK_BUDGETS, 1)
                .await;
        }
        result
    }

    async fn update_sms_ledger(&self, ledger: ShardId, is_refund: bool) -> Result<(), Error> {
        let request = rand::random();
        let command = Command::ReserveSms(ReserveSms {
            request_id: request,
            is_refund,
        });
        self.submit(ledger, command, LEDGER_TIMEOUT).await.map(drop)
    }

    async fn refund_network(
        &self,
        caller: &Caller,
        ledger: ShardId,
        budgets: &[Budget],
        units: usize,
    ) {
        for &budget in budgets {
            let refund = self.charge_network(caller, ledger, budget, units, Mode::Refund);
            // Ignore errors. After a failure the ledger shard gets a new leader, which starts with
            // full budgets.
            drop(refund.await);
        }
    }

    async fn charge_network(
        &self,
        caller: &Caller,
        ledger: ShardId,
        budget: Budget,
        units: usize,
        mode: Mode,
    ) -> Result<Duration, Error> {
        let network = match caller {
            Caller::Network(network) if network.is_limited => network.hash,
            Caller::Network(_) | Caller::User(_) | Caller::Trusted => return Ok(Duration::ZERO),
        };
        let quota = quota(budget, self.router.context.settings().sms.per_day_max);
        let request = charge_request(network, budget, quota, units, mode);
        let wait = self.router.charge(ledger, request).await;
        wait.map_err(|error| client_errors::from_router(&error))
    }
}

/// Returns the quota of a per-network budget. Both budgets refill at a tenth of the cluster's daily
/// budget per day. With a burst of at most four tenths, a network never gets more than half of the
/// daily budget in one day.
fn quota(budget: Budget, per_day_max: u64) -> Quota {
    const DAY_US: u64 = 86_400_000_000;
    let tenth = (per_day_max / 10).max(1);
    let burst = if budget == Budget::UnverifiedSms {
        tenth.min(UNVERIFIED_BURST)
    } else {
        4 * tenth
    };
    let burst = u32::try_from(burst).unwrap_or(u32::MAX);
    Quota::with_period(Duration::from_micros(DAY_US / tenth), burst)
}
