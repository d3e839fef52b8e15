//! Acks and read marks, and their effects on push notifications and the user's other devices.

use roost_base::ids::UserRef;
use roost_proto::storage::{Ack, AckOutcome, MarkRead, Outcome, outcome};
use roost_proto::v1::{Code, Cursor};

use crate::shard::delivery::{push_eligibility, sent_copies};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, catch, done, reject};
use crate::shard::engine::results::{Progress, Update};
use crate::shard::queue::{acks, read_marks};

/// Advances a device's cursor, and then applies the read mark that came with it.
pub(crate) fn ack(ctx: &mut Context<'_>, ack: &Ack) -> Handled {
    let (mut user, index) = find_device(ctx, &ack.user, ack.device)?;
    let old_seq = user.devices[index].cursor_seq;
    let progress = acks::advance(ctx, &mut user, index, ack.cursor.unwrap_or_default())?;
    if user.devices[index].cursor_seq > old_seq {
        push_eligibility::reset(ctx, &mut user.devices[index]);
    }
    let cursor = Cursor {
        incarnation: user.incarnation,
        seq: user.acked_seq(&user.devices[index]),
    };
    drop(user);
    let read = ack.read.as_deref().filter(|read| read.user == ack.user);
    let read = read.map(|read| catch(mark_read(ctx, read))).transpose()?;
    Ok(Outcome::from(outcome::Outcome::Ack(AckOutcome {
        cursor: Some(cursor),
        more: progress == Progress::More,
        is_read: read.is_some_and(|result| result.is_ok()),
    })))
}

/// Sets a read mark, and notifies the user's other devices if it advanced.
pub(crate) fn mark_read(ctx: &mut Context<'_>, read: &MarkRead) -> Handled {
    let (mut user, index) = find_device(ctx, &read.user, read.device)?;
    let update = read_marks::mark_read(ctx, &mut user, index, read)?;
    let ref_seq = read.message_ref.unwrap_or_default().seq;
    push_eligibility::withdraw_alert(ctx, &mut user, UserRef::new(&read.from), ref_seq);
    if update == Update::Applied && (read.has_other_devices || ctx.limits.history_ms > 0) {
        sent_copies::notify_read(ctx, &mut user, read)?;
    }
    Ok(done())
}

fn find_device<'a>(ctx: &Context<'a>, user: &'a str, device: u32) -> Handled<(Account<'a>, usize)> {
    let found = ctx.device(UserRef::new(user), device)?;
    found.map_or_else(|| reject(Code::Unauthenticated, "no such device"), Ok)
}
