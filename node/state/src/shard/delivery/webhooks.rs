//! Webhook state of a service account: its job, and the ids of its recent messages.
//!
//! While entries are pending for a webhook, its service account has exactly one timer job.
//!
//! An edit, reaction or deletion identifies its target by message ref, but bots identify messages
//! by [`message_id`], which survives a restore. An index translates the message ref when the entry
//! is appended.

use bytes::Bytes;
use roost_base::ids::UserRef;
use roost_proto::storage::{Job, JobId, MessageId, User, job};
use roost_proto::v1::Envelope;
use sha2::{Digest as _, Sha256};

use crate::rows::{self, Row as _, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::timers;
use crate::shard::queue::message_index;
use crate::storage::Error;

/// Number of entries per index page. References are resolved in the current and the previous page.
const INDEX_PAGE_ENTRIES_MAX: u64 = 1 << 17;

/// Returns the 16-byte id under which a message is delivered to a webhook.
///
/// The id is a hash of the fields that identify a message in the protocol, so it is unchanged when
/// the sender resends the message after a restore. A sender may reuse an id with a later timestamp.
#[must_use]
pub fn message_id(envelope: &Envelope) -> Bytes {
    let Envelope {
        group,
        from,
        device,
        id,
        sent_at_ms,
        ..
    } = envelope;
    let hash = Sha256::digest(format!("{group}\n{from}\n{device}\n{sent_at_ms}\n{id}"));
    Bytes::copy_from_slice(&hash[..16])
}

/// Schedules a webhook call for a new entry and sets the entry's `relates_to_id`.
pub(crate) fn on_append(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    seq: u64,
    envelope: &mut Envelope,
) -> Result<(), Error> {
    let Some(calls) = &mut user.webhook else {
        return Ok(());
    };
    // A device does not receive copies of its own messages.
    if envelope.to.is_empty() || envelope.device != calls.device {
        calls.seq = seq;
        if calls.job.is_none() {
            schedule(ctx, user);
        }
    }
    update_index(ctx, user.id, seq, envelope)
}

fn update_index(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    seq: u64,
    envelope: &mut Envelope,
) -> Result<(), Error> {
    let page = seq / INDEX_PAGE_ENTRIES_MAX;
    let previous_page = page.saturating_sub(1);
    if seq.is_multiple_of(INDEX_PAGE_ENTRIES_MAX) {
        let start = |page: u64| {
            rows::MessageId
                .range(ctx.txn.prefix(), (user_id, page))
                .start
        };
        ctx.txn.delete_range(start(0)..start(previous_page));
    }
    if envelope.from.is_empty() || !envelope.to.is_empty() {
        return Ok(());
    }
    let conversation = message_index::conversation_hash(ctx.secret, envelope);
    let key = |page, message_seq| (user_id, page, conversation, message_seq);
    // Outside of groups, the message refs of the service account's own messages come from another
    // user's shard, so they cannot be resolved here.
    let relates_to = envelope.relates_to.as_deref();
    if let Some(relates_to) =
        relates_to.filter(|reference| !envelope.group.is_empty() || user_id != reference.author)
    {
        let message_seq = relates_to.message_ref.unwrap_or_default().seq;
        let indexed_id = ctx.txn.get(rows::MessageId, key(page, message_seq))?;
        let indexed_id = indexed_id.or(ctx
            .txn
            .get(rows::MessageId, key(previous_page, message_seq))?);
        envelope.relates_to_id = indexed_id.unwrap_or_default().id;
    }
    let message_seq = envelope.message_ref.unwrap_or_default().seq;
    let id = message_id(envelope);
    ctx.txn
        .put(rows::MessageId, key(page, message_seq), MessageId { id });
    Ok(())
}

/// Schedules an immediate call if entries are pending, replacing any call that was scheduled for
/// later.
pub(crate) fn schedule(ctx: &mut Context<'_>, user: &mut Account<'_>) {
    cancel(ctx, user);
    let call = job::Job::CallWebhook(user.id.to_owned());
    if user.has_pending_webhook()
        && let Some(calls) = &mut user.webhook
    {
        calls.job = Some(timers::add(ctx, ctx.now(), call));
    }
}

/// Cancels the scheduled call.
pub(crate) fn cancel(ctx: &mut Context<'_>, user: &mut User) {
    if let Some(job) = user.webhook.as_mut().and_then(|calls| calls.job.take()) {
        timers::remove(ctx, job);
    }
}

/// Resumes webhook delivery after job `id`, whose row has already been deleted. Schedules `retry`
/// after a failure, and otherwise moves on to the next entries.
pub(crate) fn resume(
    ctx: &mut Context<'_>,
    user_id: UserRef<'_>,
    id: JobId,
    retry: Option<(JobId, Job)>,
) -> Result<(), Error> {
    let Some(mut user) = ctx.account(user_id)? else {
        return Ok(());
    };
    let Some(calls) = user.webhook.as_mut().filter(|calls| calls.job == Some(id)) else {
        return Ok(());
    };
    calls.job = retry.as_ref().map(|(id, _)| *id);
    match retry {
        Some((id, job)) => timers::put(ctx, id, job),
        None => schedule(ctx, &mut user),
    }
    Ok(())
}
