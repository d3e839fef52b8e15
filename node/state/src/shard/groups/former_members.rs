//! The app users who have recently left a group. A moderator's deletion must reach them, because
//! whoever reports a message often leaves, or is removed by its author.

use roost_base::ids::UserRef;
use roost_proto::storage::{AccessList, Recipient};

use super::group_receipts::RETENTION_MS;
use super::group_state::{self, Group, MEMBERS_MAX};
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::storage::Error;

const LIST: AccessList = AccessList::FormerMembers;

/// Maximum number of former members per group. Further ones are not recorded.
const FORMER_MEMBERS_MAX: u32 = 4 * MEMBERS_MAX as u32;

/// Records that a user has left.
pub(crate) fn add(
    ctx: &mut Context<'_>,
    group: &mut Group<'_>,
    user: UserRef<'_>,
) -> Result<(), Error> {
    if !user.is_app_user() || !group_state::is_in_reach(group.id, &group.row) {
        return Ok(());
    }
    let mut row = ctx
        .txn
        .modify_or_default(rows::Access, (group.id, LIST, user))?;
    if row.existed() || group.row.former_member_count < FORMER_MEMBERS_MAX {
        group.row.former_member_count += u32::from(!row.existed());
        row.number = ctx.now();
        group.schedule_maintenance(ctx, ctx.now().saturating_add(RETENTION_MS));
    }
    Ok(())
}

/// Returns those who have left at or after `time_ms`, and have not returned.
pub(crate) fn since(
    ctx: &Context<'_>,
    group: &Group<'_>,
    time_ms: u64,
) -> Result<Vec<Recipient>, Error> {
    let mut rows = load(ctx, group)?;
    rows.retain(|(user, left_ms)| {
        *left_ms >= time_ms && group.member(UserRef::new(user)).is_none()
    });
    let recipients = rows.into_iter().map(|(user, left_ms)| Recipient {
        user,
        left_ms: left_ms.saturating_sub(ctx.now().saturating_sub(ctx.client_now())),
        ..Recipient::default()
    });
    Ok(recipients.collect())
}

/// Forgets those who left long ago, and returns when the next one is due.
pub(crate) fn prune(ctx: &mut Context<'_>, group: &mut Group<'_>) -> Result<Option<u64>, Error> {
    let mut due_times = Vec::new();
    for (user, left_ms) in load(ctx, group)? {
        match left_ms.saturating_add(RETENTION_MS) {
            due_ms if due_ms > ctx.now() => due_times.push(due_ms),
            _ => ctx
                .txn
                .delete(rows::Access, (group.id, LIST, UserRef::new(&user))),
        }
    }
    group.row.former_member_count = due_times.len() as u32;
    Ok(due_times.into_iter().min())
}

fn load(ctx: &Context<'_>, group: &Group<'_>) -> Result<Vec<(String, u64)>, Error> {
    if group.row.former_member_count == 0 {
        return Ok(Vec::new());
    }
    let rows = ctx.txn.scan(rows::Access, (group.id, LIST));
    rows.map(|row| row.map(|((_, _, user), left)| (user, left.number)))
        .collect()
}
