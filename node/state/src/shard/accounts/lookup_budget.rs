//! The lookup budget, which limits how many user ids a user can check for the existence of an
//! account.
//!
//! The user is charged only once per peer, so looking up the same address book again, or creating
//! groups from it, is free. The budget is part of the replicated state, because it would otherwise
//! be refilled on every leader change.

use std::collections::BTreeSet;
use std::time::Duration;

use roost_base::admission_policy::LOOKUPS;
use roost_base::auth::ClusterSecret;
use roost_base::ids::UserRef;
use roost_base::rate_limiters::Gcra;
use roost_proto::storage::{AccountSettings, ChargeLookups};
use roost_proto::v1::{Code, Error as Rejection};

use crate::rows;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, reject, rejection};

/// Maximum number of previously charged peers that are tracked per user, at 8 bytes each. Beyond
/// this limit, the oldest peers are dropped.
const CHARGED_PEERS_MAX: usize = 8_192;

/// Returns the hash under which `peer` is recorded for `user`.
#[must_use]
pub fn lookup_hash(secret: &ClusterSecret, user: UserRef<'_>, peer: UserRef<'_>) -> u64 {
    secret.hash_u64(
        "lookup",
        &[user.as_str().as_bytes(), peer.as_str().as_bytes()],
    )
}

/// Returns the time until the budget allows one more lookup; 0 if a lookup is allowed now.
#[must_use]
pub fn lookup_wait_ms(account: &AccountSettings, now_ms: u64) -> u64 {
    let now = Duration::from_millis(now_ms);
    let wait = budget(account).wait_time(now, LOOKUPS.unit_cost, LOOKUPS.burst);
    wait.as_millis() as u64
}

/// Returns the error for a request that exceeds the budget.
#[must_use]
pub fn too_many_lookups(wait_ms: u64) -> Rejection {
    let reason = "you have looked up too many phone numbers";
    Rejection {
        retry_after_ms: wait_ms,
        ..rejection(Code::TooManyRequests, reason)
    }
}

/// Charges the user for each peer that they have not been charged for yet.
pub(crate) fn charge_lookups(ctx: &mut Context<'_>, lookup: &ChargeLookups) -> Handled {
    let user_id = UserRef::new(&lookup.user);
    if ctx.account(user_id)?.is_none() {
        return reject(Code::NotFound, "no such account");
    }
    let mut row = ctx.txn.modify_or_default(rows::Lookups, user_id)?;
    let mut new_peers: BTreeSet<u64> = lookup.recipient_hashes.iter().copied().collect();
    for peer in &row.recipient_hashes {
        new_peers.remove(peer);
    }
    let mut account = ctx.settings(user_id)?;
    let wait_before_ms = lookup_wait_ms(&account, ctx.now());
    if !new_peers.is_empty() {
        let mut budget = budget(&account);
        let cost = LOOKUPS.cost(new_peers.len());
        let now = Duration::from_millis(ctx.now());
        if lookup.force {
            budget.charge(now, cost);
        } else if let Err(wait) = budget.try_charge(now, cost, LOOKUPS.burst) {
            return Err(too_many_lookups(wait.as_millis() as u64).into());
        }
        account.lookup_budget_refilled_ms = budget.0.as_millis() as u64;
        row.recipient_hashes.extend(new_peers);
        let excess = row.recipient_hashes.len().saturating_sub(CHARGED_PEERS_MAX);
        row.recipient_hashes.drain(..excess);
    }
    let wait_ms = lookup_wait_ms(&account, ctx.now());
    if wait_ms > 0 && wait_before_ms == 0 {
        // Make the user's sessions reattach, which is how they learn that they are restricted.
        ctx.reattach(user_id);
    }
    if wait_ms > 0 && lookup.force {
        return Err(too_many_lookups(wait_ms).into());
    }
    Ok(done())
}

fn budget(account: &AccountSettings) -> Gcra<Duration> {
    Gcra(Duration::from_millis(account.lookup_budget_refilled_ms))
}
