//! Files sent by users. The shard stores the file metadata; the shard's nodes store the contents
//! outside the replicated state (`roost_cluster::blobs`).

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::change_media::Step as Change;
use roost_proto::storage::{
    AccountSettings, ChangeMedia, DeviceRef, FileMessage, Media, SentFile, job,
};
use roost_proto::v1::{Code, Envelope, Relation};

use crate::rows::{self, RowMut, View as _};
use crate::shard::engine::context::{Context, subtract};
use crate::shard::engine::rejection::{Handled, done, reject};
use crate::shard::engine::timers;
use crate::shard::queue::message_index;
use crate::storage::Error;
use crate::time::DAY_MS;

/// The reader of a service account's file that every user who knows its id may download.
pub const ANY_READER: &str = "*";

/// Minimum size charged for a file, because each file takes up a row and a block on every disk.
const CHARGED_BYTES_MIN: u64 = 64 << 10;

/// Maximum duration of an upload.
pub(crate) const UPLOAD_MAX_MS: u64 = DAY_MS;

/// Maximum number of devices recorded as having released a file: eight per member of a 1,024-member
/// group. Beyond this limit, the file is kept until it expires.
const RELEASED_MAX: usize = 8_192;

/// Maximum number of messages that a file's row lists. Beyond this limit, only a moderator's
/// deletion of one of them deletes the file.
const MESSAGES_MAX: usize = 64;

/// Maximum number of files that one expiry job scans.
const PASS_FILES_MAX: usize = 1_024;

/// Maximum number of a user's files that an eviction or a moderator's deletion reads: as many as
/// the default quota holds.
const SCAN_FILES_MAX: usize = 16_384;

/// File expiry times are rounded up to a granularity of one second, plus one second per MiB of the
/// user's files, up to ten minutes. This avoids rescanning a large set of files each time one of
/// them expires.
const ROUNDING_MS: u64 = 1_000;
const ROUNDING_SECONDS_MAX: u64 = 10 * 60;

/// Applies one state transition to a file.
pub(crate) fn change(ctx: &mut Context<'_>, change: &ChangeMedia) -> Handled {
    let (user, id) = (UserRef::new(&change.user), &change.id[..]);
    ctx.authorize_device(user, change.by_device)?;
    let mut account = ctx.settings(user)?;
    let Some(mut media) = ctx.txn.modify(rows::Media, (user, id))? else {
        return match &change.step {
            Some(Change::Begin(media)) => begin(ctx, change, &mut account, media),
            Some(Change::Complete(_)) => reject(Code::NotFound, "no such file"),
            // The file was deleted.
            _ => Ok(done()),
        };
    };
    match &change.step {
        Some(Change::Complete(digest)) if !media.is_complete => {
            (media.digest, media.is_complete) = (digest.clone(), true);
            media.expires_ms = ctx.now().saturating_add(media.ttl_ms);
            let record = job::Job::ForgetUpload(id.to_owned());
            media.upload_record = Some(timers::add(ctx, media.expires_ms, record));
            ctx.effects
                .completed_files
                .push((user.to_owned(), id.to_owned()));
            track_expiry(ctx, user, &mut account, media.expires_ms);
        }
        Some(Change::Share(reader)) => {
            if !media.reader.is_empty() && media.reader != *reader {
                return reject(
                    Code::Forbidden,
                    "the file is shared with a different recipient",
                );
            }
            (media.reader, media.shared_ms) = (reader.clone(), ctx.client_now());
        }
        Some(Change::Release(device))
            if !media.released_by.contains(device) && media.released_by.len() < RELEASED_MAX =>
        {
            media.released_by.push(device.clone());
        }
        Some(Change::MarkInBucket(checksums)) if media.is_complete => {
            media.is_in_bucket = !checksums.is_empty();
            if media.is_in_bucket {
                (media.block_checksums, media.is_lost) = (checksums.clone(), false);
            } else {
                ctx.effects
                    .completed_files
                    .push((user.to_owned(), id.to_owned()));
            }
        }
        Some(Change::SetLost(is_lost)) if media.is_complete => {
            media.is_lost = *is_lost && !media.is_in_bucket
        }
        Some(Change::Delete(_)) => delete(ctx, user, &mut account, media),
        // The file's life is shortened to the history window, and it may be evicted.
        Some(Change::KeepAsHistory(_)) if media.is_complete && !media.is_history => {
            media.is_history = true;
            let excess_ms = media.ttl_ms.saturating_sub(ctx.limits.history_ms);
            media.expires_ms = media.expires_ms.saturating_sub(excess_ms).max(ctx.now());
            account.history_media_bytes += charged_bytes(&media);
            track_expiry(ctx, user, &mut account, media.expires_ms);
        }
        // The command was already applied.
        _ => {}
    }
    Ok(done())
}

/// Starts an upload.
fn begin(
    ctx: &mut Context<'_>,
    change: &ChangeMedia,
    account: &mut AccountSettings,
    media: &Media,
) -> Handled {
    let user = UserRef::new(&change.user);
    evict_history(ctx, user, account, charged_bytes(media))?;
    let bytes = account.media_bytes.saturating_add(charged_bytes(media));
    if bytes > ctx.limits.media_bytes_max {
        let reason = "the account's file quota is exceeded: delete some files or wait for them to \
                      expire";
        return reject(Code::QueueFull, reason);
    }
    account.media_bytes = bytes;
    let media = Media {
        is_complete: false,
        is_history: false,
        shared_ms: ctx.client_now(),
        expires_ms: ctx.now().saturating_add(UPLOAD_MAX_MS),
        released_by: vec![DeviceRef {
            user: user.to_owned(),
            device: change.by_device,
        }],
        ..media.clone()
    };
    track_expiry(ctx, user, account, media.expires_ms);
    ctx.txn.put(rows::Media, (user, &change.id), media);
    Ok(done())
}

/// Deletes a bounded number of a user's expired files; the next job continues where this one
/// stopped. Runs as the user's file expiry job, whose row has already been deleted.
pub(crate) fn expire_files(ctx: &mut Context<'_>, user: UserRef<'_>) -> Result<(), Error> {
    if ctx.account(user)?.is_none() {
        return Ok(());
    }
    let mut account = ctx.settings(user)?;
    account.media_job = None;
    if account.last_scanned_media_id.is_empty() {
        account.next_media_expiry_ms = 0;
    }
    let after = account.last_scanned_media_id.clone();
    let after = (!after.is_empty()).then_some((user, &after[..]));
    let mut count = 0;
    for row in ctx
        .txn
        .scan_after(rows::Media, user, after)
        .take(PASS_FILES_MAX)
    {
        let ((_, id), media) = row?;
        if media.expires_ms <= ctx.now() {
            delete(
                ctx,
                user,
                &mut account,
                ctx.txn.modify_or_default(rows::Media, (user, &id))?,
            );
        } else {
            update_next_expiry(&mut account, media.expires_ms);
        }
        (account.last_scanned_media_id, count) = (id, count + 1);
    }
    if count < PASS_FILES_MAX {
        account.last_scanned_media_id.clear();
        schedule_expiry(ctx, user, &mut account);
    } else {
        let job = job::Job::ExpireFiles(user.to_owned());
        account.media_job = Some(timers::add(ctx, ctx.now(), job));
    }
    Ok(())
}

/// Whether a message has a file, or redacts an earlier message that may have one.
pub(crate) fn may_affect_file(envelope: &Envelope) -> bool {
    let relates_to = envelope.relates_to.as_deref();
    relates_to.is_some_and(|relates_to| relates_to.relation() == Relation::Deletion)
        || file_id(envelope).is_some()
}

/// Records which message a file was sent in. `envelope` is the sender's copy.
pub(crate) fn record_sent(
    ctx: &mut Context<'_>,
    user: UserRef<'_>,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(id) = file_id(envelope) else {
        return Ok(());
    };
    let Some(mut media) = ctx.txn.modify(rows::Media, (user, &id))? else {
        return Ok(());
    };
    if media.reader == ANY_READER {
        return Ok(());
    }
    if media.reader == envelope.to {
        media.reader_incarnation = envelope.message_ref.unwrap_or_default().incarnation;
    }
    // The reader may be named later. A message to anyone else matters only to a moderator.
    let keeps_file = media.reader.is_empty() || media.reader == envelope.to;
    if media.messages.len() < MESSAGES_MAX {
        let conversation = message_index::own_scope(ctx.secret, envelope);
        let seq = envelope.message_ref.unwrap_or_default().seq;
        media.messages.push(FileMessage {
            conversation_hash: Bytes::copy_from_slice(&conversation.0),
            seq,
            keeps_file,
        });
        ctx.txn
            .put(rows::SentFile, (user, conversation, seq), SentFile { id });
    } else {
        media.has_unlisted_messages = true;
    }

    Ok(())
}

/// If `envelope` deletes one of the user's messages, deletes that message's file. Another message
/// that refers to the file keeps it, unless the deletion is a moderator's.
pub(crate) fn delete_for_message(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(target) = envelope
        .relates_to
        .as_ref()
        .filter(|it| it.relation() == Relation::Deletion)
    else {
        return Ok(());
    };
    let scope = message_index::target_scope(ctx.secret, envelope);
    let seq = target.message_ref.unwrap_or_default().seq;
    let may_be_author = target.author.is_empty() || user == target.author;
    let ids = match ctx.txn.get(rows::SentFile, (user, scope, seq))? {
        Some(SentFile { id }) => vec![id],
        None if envelope.is_moderation && may_be_author => {
            find_unindexed(ctx, user, envelope, (scope, seq))?
        }
        None => return Ok(()),
    };
    for id in ids {
        let Some(mut media) = ctx.txn.modify(rows::Media, (user, &id))? else {
            continue;
        };
        // The message stays listed, because a moderator may delete it after its author has.
        let is_it = |it: &&mut FileMessage| it.seq == seq && it.conversation_hash == scope.0[..];
        let message = media.messages.iter_mut().find(is_it);
        let was_keeping = message.is_some_and(|it| std::mem::take(&mut it.keeps_file));
        let is_kept = media.has_unlisted_messages || media.messages.iter().any(|it| it.keeps_file);
        if envelope.is_moderation || was_keeping && !is_kept {
            delete(ctx, user, &mut *ctx.settings(user)?, media);
        }
    }
    Ok(())
}

/// Returns the files that a message without a `SentFile` row may have. Its author can cause that by
/// registering again, or by sending the file more than [`MESSAGES_MAX`] times.
fn find_unindexed(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    deletion: &Envelope,
    (scope, seq): (UserHash, u64),
) -> Result<Vec<String>, Error> {
    // Only a named author loses a file that the message may not have had.
    let is_author = (deletion.relates_to.as_ref()).is_some_and(|it| user == it.author);
    let mut ids = Vec::new();
    for row in ctx.txn.scan(rows::Media, user).take(SCAN_FILES_MAX) {
        let ((_, id), media) = row?;
        let is_listed = |it: &FileMessage| it.conversation_hash == scope.0[..] && it.seq == seq;
        if media.messages.iter().any(is_listed) || media.has_unlisted_messages && is_author {
            ids.push(id);
        }
    }
    Ok(ids)
}

/// Deletes the oldest files that are kept only as history, if that makes room for `new_bytes`.
/// Otherwise, writes nothing.
fn evict_history(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
    new_bytes: u64,
) -> Result<(), Error> {
    let bytes_max = ctx.limits.media_bytes_max;
    let excess_bytes = account
        .media_bytes
        .saturating_add(new_bytes)
        .saturating_sub(bytes_max);
    if !(1..=account.history_media_bytes).contains(&excess_bytes) {
        return Ok(());
    }
    let mut files = Vec::new();
    let mut evictable_bytes = 0;
    for row in ctx.txn.scan(rows::Media, user).take(SCAN_FILES_MAX) {
        let ((_, id), media) = row?;
        if media.is_history {
            evictable_bytes += charged_bytes(&media);
            files.push((media.expires_ms, id));
        }
    }
    if evictable_bytes < excess_bytes {
        return Ok(());
    }
    files.sort();
    for (_, id) in files {
        // Free more than necessary, so that the next upload does not repeat the scan.
        if account.media_bytes + new_bytes <= bytes_max - bytes_max / 16 {
            break;
        }
        delete(
            ctx,
            user,
            account,
            ctx.txn.modify_or_default(rows::Media, (user, &id))?,
        );
    }
    Ok(())
}

/// Deletes a file's rows.
fn delete(
    ctx: &Context<'_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
    media: RowMut<'_, rows::Media>,
) {
    account.media_bytes = subtract(account.media_bytes, charged_bytes(&media));
    if media.is_history {
        account.history_media_bytes = subtract(account.history_media_bytes, charged_bytes(&media));
    }
    for message in &media.messages {
        if let Ok(scope) = message.conversation_hash[..].try_into() {
            ctx.txn
                .delete(rows::SentFile, (user, UserHash(scope), message.seq));
        }
    }
    media.delete();
}

/// Returns the id of a message's file. Ids are hexadecimal; arbitrary text must not become part of
/// a key.
fn file_id(envelope: &Envelope) -> Option<String> {
    let id = &envelope.file_id;
    (!id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric())).then(|| id.clone())
}

/// Records a file's expiry time and ensures that the expiry job is scheduled for it.
fn track_expiry(
    ctx: &mut Context<'_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
    expires_ms: u64,
) {
    update_next_expiry(account, expires_ms);
    schedule_expiry(ctx, user, account);
}

fn update_next_expiry(account: &mut AccountSettings, expires_ms: u64) {
    account.next_media_expiry_ms = match account.next_media_expiry_ms {
        0 => expires_ms,
        current_ms => current_ms.min(expires_ms),
    };
}

/// Schedules the job for the next file expiry, unless it is already scheduled earlier.
fn schedule_expiry(ctx: &mut Context<'_>, user: UserRef<'_>, account: &mut AccountSettings) {
    if account.next_media_expiry_ms == 0 {
        return;
    }
    let rounding_ms = ROUNDING_MS * (1 + (account.media_bytes >> 20)).min(ROUNDING_SECONDS_MAX);
    let due_ms = account.next_media_expiry_ms.div_ceil(rounding_ms);
    let due_ms = due_ms.saturating_mul(rounding_ms);
    timers::add_earliest(ctx, &mut account.media_job, due_ms, || {
        job::Job::ExpireFiles(user.to_owned())
    });
}

pub(crate) fn charged_bytes(media: &Media) -> u64 {
    media.size.max(CHARGED_BYTES_MIN)
}
