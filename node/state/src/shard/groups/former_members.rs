//! The users who have recently left a group. The deletion of a message that they were sent must
//! still reach them: it may be in their queue or on their devices, and whoever reports a message
//! often leaves, or is removed by its author. An erasure deletes the record
//! (`accounts::departures`).

use roost_base::ids::UserRef;
use roost_proto::storage::{AccessList, AccessRow, MemberRow, Recipient};
use roost_proto::v1::Range;

use super::group_receipts::RETENTION_MS;
use super::group_state::{Group, MEMBERS_MAX};
use crate::rows::{self, View as _};
use crate::shard::engine::context::Context;
use crate::shard::queue::seq_gaps;
use crate::storage::Error;

const LIST: AccessList = AccessList::FormerMembers;

/// Maximum number of former members per group. Further ones are not recorded.
const FORMER_MEMBERS_MAX: u32 = 4 * MEMBERS_MAX as u32;

/// Maximum number of memberships recorded per former member. Beyond that, the oldest are merged.
const MEMBERSHIPS_MAX: usize = 8;

/// Records that a member has left.
pub(crate) fn add(
    ctx: &mut Context<'_>,
    group: &mut Group<'_>,
    member: &MemberRow,
) -> Result<(), Error> {
    let key = (group.id, LIST, UserRef::new(&member.user));
    let mut row = ctx.txn.modify_or_default(rows::Access, key)?;
    if row.existed() || group.row.former_member_count < FORMER_MEMBERS_MAX {
        group.row.former_member_count += u32::from(!row.existed());
        row.number = ctx.now();
        row.seqs.push(Range {
            first: member.added_at_seq,
            last: group.row.next_seq - 1,
        });
        if row.seqs.len() > MEMBERSHIPS_MAX {
            let oldest = row.seqs.remove(0);
            row.seqs[0].first = oldest.first;
        }
        group.schedule_maintenance(ctx, ctx.now().saturating_add(RETENTION_MS));
    }
    Ok(())
}

/// Handles the report of a user's shard that the user is not a member. In response to the
/// invitation with this seq, it cancels a membership that has ended meanwhile, because the user has
/// received nothing. With seq 0, their account has been erased, which cancels all.
pub(crate) fn forget(
    ctx: &Context<'_>,
    group: &mut Group<'_>,
    user: UserRef<'_>,
    seq: u64,
) -> Result<(), Error> {
    if let Some(mut row) = ctx.txn.modify(rows::Access, (group.id, LIST, user))? {
        row.seqs.retain(|it| seq != 0 && it.first != seq);
        if row.seqs.is_empty() {
            row.delete();
            group.row.former_member_count = group.row.former_member_count.saturating_sub(1);
        }
    }
    Ok(())
}

/// Returns those who were sent the message with this seq, and have left since. They may have
/// returned.
pub(crate) fn who_were_sent(
    ctx: &Context<'_>,
    group: &Group<'_>,
    seq: u64,
) -> Result<Vec<Recipient>, Error> {
    if seq > group.row.last_removal_seq {
        return Ok(Vec::new());
    }
    let mut rows = load(ctx, group)?;
    rows.retain(|(_, row)| seq_gaps::contains(&row.seqs, seq));
    let ahead_ms = ctx.now().saturating_sub(ctx.client_now());
    let recipients = rows.into_iter().map(|(user, row)| Recipient {
        user,
        left_ms: row.number.saturating_sub(ahead_ms),
        ..Recipient::default()
    });
    Ok(recipients.collect())
}

/// Whether a member who was added later may have been sent a message during an unrecorded
/// membership.
pub(crate) fn is_full(group: &Group<'_>) -> bool {
    group.row.former_member_count >= FORMER_MEMBERS_MAX
}

/// Forgets those who left long ago, and returns when the next one is due.
pub(crate) fn prune(ctx: &mut Context<'_>, group: &mut Group<'_>) -> Result<Option<u64>, Error> {
    let mut due_times = Vec::new();
    for (user, row) in load(ctx, group)? {
        match row.number.saturating_add(RETENTION_MS) {
            due_ms if due_ms > ctx.now() => due_times.push(due_ms),
            _ => ctx
                .txn
                .delete(rows::Access, (group.id, LIST, UserRef::new(&user))),
        }
    }
    group.row.former_member_count = due_times.len() as u32;
    Ok(due_times.into_iter().min())
}

fn load(ctx: &Context<'_>, group: &Group<'_>) -> Result<Vec<(String, AccessRow)>, Error> {
    if group.row.former_member_count == 0 {
        return Ok(Vec::new());
    }
    let rows = ctx.txn.scan(rows::Access, (group.id, LIST));
    rows.map(|row| row.map(|((_, _, user), row)| (user, row)))
        .collect()
}
