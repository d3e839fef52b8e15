//! Records who was sent a file through a group, because access follows the message rather than the
//! current membership. The record is written together with the fan-out, so it exists before any
//! member sees the message. It contains only keyed hashes, and outlives the group.

use bytes::Bytes;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::{FileRecipients, Recipient, job};
use roost_proto::v1::{Code, Envelope};

use crate::rows::{self, View as _};
use crate::shard::delivery::media::UPLOAD_MAX_MS;
use crate::shard::engine::context::Context;
use crate::shard::engine::rejection::{Handled, reject};
use crate::shard::engine::timers;
use crate::shard::queue::refs;

/// Maximum number of different members to whom one file can be sent through a group. Beyond it, the
/// message is rejected.
const RECIPIENTS_MAX: usize = 8_192;

/// Returns the value that stands for a user in [`FileRecipients`].
#[must_use]
pub fn recipient_hash(secret: &ClusterSecret, user: UserRef<'_>) -> u64 {
    refs::short_hash(secret.user_hash(user.as_str()))
}

/// Returns the hash in a record's key. It covers the sender, so referring to another user's file
/// grants nothing.
pub(crate) fn file_hash(
    secret: &ClusterSecret,
    group: UserRef<'_>,
    sender: UserRef<'_>,
    id: &str,
) -> UserHash {
    secret.user_hash(&format!("{group}/{sender}/{id}"))
}

/// Adds a message's recipients to the record of its file, if any. A rejection writes nothing.
pub(crate) fn record(
    ctx: &mut Context<'_>,
    group: UserRef<'_>,
    envelope: &Envelope,
    recipients: &[Recipient],
    ttl_ms: u64,
) -> Handled<()> {
    if envelope.file_id.is_empty() {
        return Ok(());
    }
    let file = file_hash(
        ctx.secret,
        group,
        UserRef::new(&envelope.from),
        &envelope.file_id,
    );
    let stored = ctx.txn.get(rows::FileRecipients, file)?;
    let is_new = stored.is_none();
    let mut row = FileRecipients {
        sent_ms: ctx.client_now(),
        ..stored.unwrap_or_default()
    };
    for member in recipients {
        let incarnation = member.joined_at.unwrap_or_default().incarnation;
        row.incarnations.insert(
            recipient_hash(ctx.secret, UserRef::new(&member.user)),
            incarnation,
        );
    }
    if row.incarnations.len() > RECIPIENTS_MAX {
        let reason = "the file has been sent to too many members; upload it again";
        return reject(Code::TooLarge, reason);
    }
    ctx.txn.put(rows::FileRecipients, file, row);
    if is_new {
        let life_ms = ctx
            .limits
            .media_ttl_ms
            .max(ttl_ms)
            .saturating_add(UPLOAD_MAX_MS);
        let job = job::Job::ExpireFileRecipients(Bytes::copy_from_slice(&file.0));
        timers::add(ctx, ctx.now().saturating_add(life_ms), job);
    }
    Ok(())
}

/// Deletes the record with this [`file_hash`].
pub(crate) fn expire(ctx: &mut Context<'_>, file: &[u8]) {
    if let Ok(file) = file.try_into() {
        ctx.txn.delete(rows::FileRecipients, UserHash(file));
    }
}
