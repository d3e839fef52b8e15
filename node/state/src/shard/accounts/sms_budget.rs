//! The cluster's budget of text messages to phones. Text messages cost money, and bots ask for many.
//!
//! One shard keeps the whole budget, wherever the phone numbers belong: a number's own shard can be computed by everybody, and a part for
//! each shard would be used up on purpose. `limiter/sms.rs` says which shard it is.

use roost_proto::storage::{Applied, Limits, Outcome, ReserveSms};
use roost_proto::v1::{Code, Error as Rejection};

use crate::shard::engine::apply_context::{DAY_MS, Step, day};
use crate::shard::engine::rejection::{done, rejected_for, rejection};

/// Reserves one SMS in today's budget (UTC, shard time), or refunds one. A repeated command counts
/// once, unless another one came between.
pub(crate) fn take_text(step: &mut Step<'_, '_>, text: &ReserveSms) -> Outcome {
    if step.sums.last_sms_request == text.request {
        return done(false);
    }
    if text.is_refund {
        if step.sums.sms_day == step.today() {
            step.sums.sms_count = step.sums.sms_count.saturating_sub(1);
        }
        step.sums.last_sms_request = text.request;
        return done(false);
    }
    match take(&mut step.sums, &step.limits, text.request) {
        Ok(()) => done(false),
        Err(wait_ms) => rejected_for(Rejection {
            retry_after_ms: wait_ms,
            ..rejection(Code::TooManyRequests, "no more PINs can be sent today")
        }),
    }
}

/// An error is the time until the next day's budget, milliseconds.
fn take(sums: &mut Applied, limits: &Limits, request: u64) -> Result<(), u64> {
    let today = day(sums.time_ms);
    let taken = if sums.sms_day == today {
        sums.sms_count
    } else {
        0
    };
    if taken >= limits.sms_per_day_max {
        return Err(DAY_MS - sums.time_ms % DAY_MS);
    }
    (sums.sms_day, sums.sms_count) = (today, taken + 1);
    sums.last_sms_request = request;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_day_has_its_budget() {
        let limits = Limits {
            sms_per_day_max: 2,
            ..Limits::default()
        };
        let mut sums = Applied {
            time_ms: 20_000 * DAY_MS + 1,
            ..Applied::default()
        };
        let take = |sums: &mut Applied| take(sums, &limits, 7);
        assert_eq!([take(&mut sums), take(&mut sums)], [Ok(()); 2]);
        assert_eq!(take(&mut sums), Err(DAY_MS - 1));
        sums.time_ms += DAY_MS - 1;
        assert_eq!(take(&mut sums), Ok(()), "the next day");
        assert_eq!((sums.sms_day, sums.sms_count), (20_001, 1));
    }
}
