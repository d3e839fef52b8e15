//! Acks and read marks, and their effects on push notifications and the user's other devices.

use roost_base::ids::UserRef;
use roost_proto::storage::{Ack, AckOutcome, MarkRead, Outcome, outcome};
use roost_proto::v1::Cursor;

use crate::shard::delivery::{push_eligibility, sent_copies};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::{Handled, catch, done};
use crate::shard::engine::results::Progress;
use crate::shard::queue::acks;
use crate::shard::queue::read_marks::{self, Audience};

/// Advances a device's cursor, and then applies the read mark that came with it.
pub(crate) fn ack(ctx: &mut Context<'_>, ack: &Ack) -> Handled {
    let (mut user, index) = find_device(ctx, &ack.user, ack.device)?;
    let old_seq = user.devices[index].cursor_seq;
    let progress = acks::advance(ctx, &mut user, index, ack)?;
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

/// Sets a read mark, and notifies the user's other devices unless it is outdated.
pub(crate) fn mark_read(ctx: &mut Context<'_>, read: &MarkRead) -> Handled {
    let (mut user, index) = find_device(ctx, &read.user, read.device)?;
    let audience = read_marks::mark_read(ctx, &mut user, index, read)?;
    if audience == Audience::Nobody {
        return Ok(done());
    }
    if read.has_other_devices || ctx.limits.history_ms > 0 {
        sent_copies::notify_read(ctx, &mut user, index, read, audience)?;
    }
    let (chat, seq) = (UserRef::new(&read.from), read.up_to.unwrap_or_default().seq);
    push_eligibility::settle(ctx, &mut user, read.device, chat, seq);
    Ok(done())
}

fn find_device<'a>(ctx: &Context<'a>, user: &'a str, device: u32) -> Handled<(Account<'a>, usize)> {
    let user = UserRef::new(user);
    let found = ctx.device(user, device)?;
    found.map_or_else(|| ctx.reject_missing_device(user, device), Ok)
}
