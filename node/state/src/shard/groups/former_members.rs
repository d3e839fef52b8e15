//! The app users who have recently left a group. A moderator's deletion must reach them, because
//! whoever reports a message often leaves, or is removed by its author.

use roost_base::ids::UserRef;
use roost_proto::storage::{AccessList, Number, Recipient};

use super::group_receipts::{MEMBERS_MAX, RETENTION_MS};
use super::group_state::GroupState;
use super::moderation;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::timers;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

const LIST: AccessList = AccessList::FormerMembers;

/// Maximum number of former members per group. Further ones are not recorded.
const FORMER_MEMBERS_MAX: u32 = 4 * MEMBERS_MAX as u32;

/// Records that a user has left. The caller stores `group`.
pub(crate) fn add(
    ctx: &mut ApplyContext<'_, '_>,
    group: &mut GroupState,
    user: UserRef<'_>,
) -> Result<(), Error> {
    if !user.is_app_user() || !moderation::is_in_reach(group.id(), &group.row) {
        return Ok(());
    }
    let group_id = UserRef::new(&group.name);
    let key = Key::Access(ctx.prefix(), group_id, LIST, user);
    let is_new = ctx.txn.row::<Number>(&key)?.is_none();
    if !is_new || group.row.former_member_count < FORMER_MEMBERS_MAX {
        group.row.former_member_count += u32::from(is_new);
        let number = ctx.now();
        ctx.txn.put_row(&key, &Number { number });
        let due_ms = number.saturating_add(RETENTION_MS);
        timers::schedule_group_maintenance(ctx, group_id, &mut group.user, due_ms);
    }
    Ok(())
}

/// Returns those who have left at or after `time_ms`, and have not returned.
pub(crate) fn since(
    ctx: &ApplyContext<'_, '_>,
    group: &GroupState,
    time_ms: u64,
) -> Result<Vec<Recipient>, Error> {
    let mut rows = load(ctx, group)?;
    rows.retain(|(user, left_ms)| *left_ms >= time_ms && group.role(UserRef::new(user)).is_none());
    let recipients = rows.into_iter().map(|(user, left_ms)| Recipient {
        user,
        left_ms: left_ms.saturating_sub(ctx.now().saturating_sub(ctx.client_now())),
        ..Recipient::default()
    });
    Ok(recipients.collect())
}

/// Forgets those who left long ago, and returns when the next one is due. The caller stores
/// `group`.
pub(crate) fn prune(
    ctx: &mut ApplyContext<'_, '_>,
    group: &mut GroupState,
) -> Result<Option<u64>, Error> {
    let mut due_times = Vec::new();
    for (user, left_ms) in load(ctx, group)? {
        match left_ms.saturating_add(RETENTION_MS) {
            due_ms if due_ms > ctx.now() => due_times.push(due_ms),
            _ => (ctx.txn).delete_row(&Key::Access(
                ctx.prefix(),
                group.id(),
                LIST,
                UserRef::new(&user),
            )),
        }
    }
    group.row.former_member_count = due_times.len() as u32;
    Ok(due_times.into_iter().min())
}

fn load(ctx: &ApplyContext<'_, '_>, group: &GroupState) -> Result<Vec<(String, u64)>, Error> {
    let mut users = Vec::new();
    if group.row.former_member_count > 0 {
        for row in (ctx.txn).scan(keys::access_list_of(ctx.prefix(), group.id(), LIST, "")) {
            let (key, bytes) = row?;
            if let Key::Access(_, _, _, user) = Key::decode(Column::State, &key)? {
                let Number { number } = value::decode("former member", &key, bytes)?;
                users.push((user.to_owned(), number));
            }
        }
    }
    Ok(users)
}
