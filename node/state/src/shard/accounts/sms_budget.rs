//! The cluster-wide SMS budget. Each SMS costs money, and bots request them in large numbers.
//!
//! A single shard holds the entire budget, regardless of which shard a phone number belongs to.
//! Anyone can compute a number's shard, so an attacker could deliberately exhaust a per-shard
//! budget. `limiter/sms_budget.rs` selects the shard.

use roost_proto::storage::{AppliedState, Limits, ReserveSms};
use roost_proto::v1::{Code, Error as Rejection};

use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, done, rejection};
use crate::time::{DAY_MS, day};

/// Reserves or refunds one SMS in today's budget (UTC, shard time). A retried command counts once,
/// unless another command was applied in between.
pub(crate) fn reserve_sms(ctx: &mut Context<'_>, command: &ReserveSms) -> Handled {
    if ctx.applied.last_sms_request == command.request_id {
        return Ok(done());
    }
    if command.is_refund {
        if ctx.applied.sms_day == ctx.today() {
            ctx.applied.sms_count = ctx.applied.sms_count.saturating_sub(1);
        }
        ctx.applied.last_sms_request = command.request_id;
        return Ok(done());
    }
    match try_reserve(&mut ctx.applied, &ctx.limits, command.request_id) {
        Ok(()) => Ok(done()),
        Err(wait_ms) => Err(Rejection {
            retry_after_ms: wait_ms,
            ..rejection(Code::TooManyRequests, "no more PINs can be sent today")
        }
        .into()),
    }
}

/// Returns the number of SMS messages that were reserved on the day (UTC) of `time_ms`.
#[must_use]
pub fn sms_count(applied: &AppliedState, time_ms: u64) -> u64 {
    if applied.sms_day == day(time_ms) {
        applied.sms_count
    } else {
        0
    }
}

/// Reserves one SMS. On failure, returns the milliseconds until the budget resets.
fn try_reserve(applied: &mut AppliedState, limits: &Limits, request: u64) -> Result<(), u64> {
    let today = day(applied.time_ms);
    let used_count = sms_count(applied, applied.time_ms);
    if used_count >= limits.sms_per_day_max {
        return Err(DAY_MS - applied.time_ms % DAY_MS);
    }
    (applied.sms_day, applied.sms_count) = (today, used_count + 1);
    applied.last_sms_request = request;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_resets_daily() {
        let limits = Limits {
            sms_per_day_max: 2,
            ..Limits::default()
        };
        let mut applied = AppliedState {
            time_ms: 20_000 * DAY_MS + 1,
            ..AppliedState::default()
        };
        let reserve = |applied: &mut AppliedState| try_reserve(applied, &limits, 7);
        assert_eq!([reserve(&mut applied), reserve(&mut applied)], [Ok(()); 2]);
        assert_eq!(reserve(&mut applied), Err(DAY_MS - 1));
        applied.time_ms += DAY_MS - 1;
        assert_eq!(
            reserve(&mut applied),
            Ok(()),
            "the budget should reset on the next day"
        );
        assert_eq!((applied.sms_day, applied.sms_count), (20_001, 1));
    }
}
