//! The groups that a user has recently left. Each of them keeps the user's id for a while
//! (`groups::former_members`), so an erasure must find them.

use roost_base::ids::UserRef;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::{GroupResponse, Number, Recipient};

use super::memberships::Member;
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::engine::outbox;
use crate::shard::engine::results::Progress;
use crate::storage::Error;
use crate::time::DAY_MS;

/// Minimum time for which a departure is kept. It is twice as long as the group's record of it,
/// because the two shards keep their own time.
const RETENTION_MS: u64 = 60 * DAY_MS;

/// Maximum number of departures that one command deletes.
pub(crate) const STEP_ROWS_MAX: usize = 512;

/// Records that a user has left a group, and deletes their expired departures.
pub(crate) fn add(ctx: &Context<'_>, user: UserRef<'_>, member: &Member<'_>) -> Result<(), Error> {
    let now_ms = ctx.client_now();
    for row in ctx.txn.scan(rows::Departure, user).take(STEP_ROWS_MAX) {
        let ((_, left_ms, group), _) = row?;
        if left_ms.saturating_add(RETENTION_MS) > now_ms {
            break;
        }
        (ctx.txn).delete(rows::Departure, (user, left_ms, UserRef::new(&group)));
    }
    let number = member.message_ref.incarnation;
    (ctx.txn).put(
        rows::Departure,
        (user, now_ms, member.group),
        Number { number },
    );
    Ok(())
}

/// Tells a bounded number of the groups that a removed account had left to forget it.
pub(crate) fn erase_step(ctx: &mut Context<'_>, user: UserRef<'_>) -> Result<Progress, Error> {
    for (count, row) in ctx.txn.scan(rows::Departure, user).enumerate() {
        let ((_, left_ms, group), incarnation) = row?;
        let response = Content::GroupResponse(GroupResponse {
            incarnation: incarnation.number,
            non_members: vec![Recipient {
                user: user.to_owned(),
                ..Recipient::default()
            }],
            ..GroupResponse::default()
        });
        if count == STEP_ROWS_MAX {
            return Ok(Progress::More);
        }
        // Group responses are exempt from the outbox limit.
        outbox::enqueue_receipts(ctx, vec![outbox::item(&group, response)]).map(drop)?;
        (ctx.txn).delete(rows::Departure, (user, left_ms, UserRef::new(&group)));
    }
    Ok(Progress::Done)
}
