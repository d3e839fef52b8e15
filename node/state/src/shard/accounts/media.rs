//! Files sent by users. The shard stores the file metadata; the shard's nodes store the contents
//! outside the replicated state (`roost_cluster::blobs`).

use std::ops::ControlFlow;

use bytes::Bytes;
use roost_base::ids::{UserHash, UserRef};
use roost_proto::storage::change_media::Step as Change;
use roost_proto::storage::{
    AccountSettings, ChangeMedia, DeviceRef, FileMessage, Media, Outcome, SentFile, job,
};
use roost_proto::v1::{Code, Envelope, Relation};

use super::settings;
use crate::shard::engine::apply_context::{ApplyContext, DAY_MS, subtract};
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::timers;
use crate::shard::queue::message_index;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// The reader of a service account's file that every user who knows its id may download.
pub const ANY_READER: &str = "*";

/// Minimum size charged for a file, because each file takes up a row and a block on every disk.
const CHARGED_BYTES_MIN: u64 = 64 << 10;

/// Maximum duration of an upload.
pub(crate) const UPLOAD_MAX_MS: u64 = DAY_MS;

/// Maximum number of devices recorded as having released a file: eight per member of a 1,024-member
/// group. Beyond this limit, the file is kept until it expires.
const RELEASED_MAX: usize = 8_192;

/// Maximum number of messages that a file's row lists. Beyond this limit, deleting the messages no
/// longer deletes the file.
const MESSAGES_MAX: usize = 64;

/// Maximum number of files that one expiry job scans.
const PASS_FILES_MAX: usize = 1_024;

/// Maximum number of files that are considered for eviction: as many as the default quota holds.
const EVICT_SCAN_FILES_MAX: usize = 16_384;

/// File expiry times are rounded up to a granularity of one second, plus one second per MiB of the
/// user's files, up to ten minutes. This avoids rescanning a large set of files each time one of
/// them expires.
const ROUNDING_MS: u64 = 1_000;
const ROUNDING_SECONDS_MAX: u64 = 10 * 60;

/// Applies one state transition to a file.
pub(crate) fn change(
    ctx: &mut ApplyContext<'_, '_>,
    change: &ChangeMedia,
) -> Result<Outcome, Error> {
    let user = UserRef::new(&change.user);
    let id = &change.id;
    if let ControlFlow::Break(rejection) = settings::authorize_device(ctx, user, change.by_device)?
    {
        return Ok(rejection);
    }
    let key = Key::Media(ctx.prefix(), user, id);
    let stored_media: Option<Media> = ctx.txn.row(&key)?;
    match (&change.step, stored_media) {
        (Some(Change::Begin(media)), None) => {
            let mut account = settings::load(ctx, user)?;
            account.media_bytes = account.media_bytes.saturating_add(charged_bytes(media));
            evict_history(ctx, user, &mut account)?;
            if account.media_bytes > ctx.limits.media_bytes_max {
                let reason = "the account's file quota is exceeded: delete some files or wait for \
                     them to expire";
                return Ok(rejected(Code::QueueFull, reason));
            }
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
            ctx.txn.put_row(&key, &media);
            track_expiry(ctx, user, &mut account, media.expires_ms);
            settings::put(ctx, user, &account);
        }
        (Some(Change::Complete(digest)), Some(stored_media)) if !stored_media.is_complete => {
            let expires_ms = ctx.now().saturating_add(stored_media.ttl_ms);
            let record = job::Job::ForgetUpload(id.clone());
            let media = Media {
                digest: digest.clone(),
                is_complete: true,
                expires_ms,
                upload_record: Some(timers::add(ctx, expires_ms, record)),
                ..stored_media
            };
            ctx.txn.put_row(&key, &media);
            ctx.effects
                .completed_files
                .push((user.to_owned(), id.clone()));
            let mut account = settings::load(ctx, user)?;
            track_expiry(ctx, user, &mut account, media.expires_ms);
            settings::put(ctx, user, &account);
        }
        (Some(Change::Complete(_)), None) => return Ok(rejected(Code::NotFound, "no such file")),
        (Some(Change::Share(reader)), Some(stored_media)) => {
            if !stored_media.reader.is_empty() && stored_media.reader != *reader {
                return Ok(rejected(
                    Code::Forbidden,
                    "the file is shared with a different recipient",
                ));
            }
            let media = Media {
                reader: reader.clone(),
                shared_ms: ctx.client_now(),
                ..stored_media
            };
            ctx.txn.put_row(&key, &media);
        }
        (Some(Change::Release(device)), Some(mut stored_media))
            if !stored_media.released_by.contains(device)
                && stored_media.released_by.len() < RELEASED_MAX =>
        {
            stored_media.released_by.push(device.clone());
            ctx.txn.put_row(&key, &stored_media);
        }
        (Some(Change::MarkInBucket(checksums)), Some(mut media)) if media.is_complete => {
            media.is_in_bucket = !checksums.is_empty();
            if media.is_in_bucket {
                (media.block_checksums, media.is_lost) = (checksums.clone(), false);
            } else {
                ctx.effects
                    .completed_files
                    .push((user.to_owned(), id.clone()));
            }
            ctx.txn.put_row(&key, &media);
        }
        (Some(Change::SetLost(is_lost)), Some(mut media)) if media.is_complete => {
            media.is_lost = *is_lost && !media.is_in_bucket;
            ctx.txn.put_row(&key, &media);
        }
        (Some(Change::Delete(_)), Some(stored_media)) => {
            let mut account = settings::load(ctx, user)?;
            delete(ctx, user, &mut account, key.encode(), &stored_media);
            settings::put(ctx, user, &account);
        }
        (Some(Change::KeepAsHistory(_)), Some(media)) if media.is_complete && !media.is_history => {
            keep_as_history(ctx, user, &key, media)?;
        }
        // The command was already applied.
        _ => {}
    }
    Ok(done())
}

/// Deletes a bounded number of a user's expired files; the next job continues where this one
/// stopped. Runs as the user's file expiry job, whose row has already been deleted.
pub(crate) fn expire_files(ctx: &mut ApplyContext<'_, '_>, user: UserRef<'_>) -> Result<(), Error> {
    if ctx.account(user)?.is_none() {
        return Ok(());
    }
    let mut account = settings::load(ctx, user)?;
    account.media_job = None;
    if account.last_scanned_media_id.is_empty() {
        account.next_media_expiry_ms = 0;
    }
    let range = keys::media_of(ctx.prefix(), user, &account.last_scanned_media_id);
    let rows = ctx.txn.scan(range).take(PASS_FILES_MAX);
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let is_last_page = rows.len() < PASS_FILES_MAX;
    for (key, bytes) in rows {
        let Key::Media(_, _, id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        id.clone_into(&mut account.last_scanned_media_id);
        let media: Media = value::decode("file", &key, bytes)?;
        if media.expires_ms <= ctx.now() {
            delete(ctx, user, &mut account, key.clone(), &media);
        } else {
            update_next_expiry(&mut account, media.expires_ms);
        }
    }
    if is_last_page {
        account.last_scanned_media_id.clear();
        schedule_expiry(ctx, user, &mut account);
    } else {
        let job = job::Job::ExpireFiles(user.to_owned());
        account.media_job = Some(timers::add(ctx, ctx.now(), job));
    }
    settings::put(ctx, user, &account);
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
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(id) = file_id(envelope) else {
        return Ok(());
    };
    let key = Key::Media(ctx.prefix(), user, &id);
    let Some(mut media) = ctx.txn.row::<Media>(&key)? else {
        return Ok(());
    };
    // A message to anyone but the reader has no say over the file, and an edit is part of the
    // message that it edits.
    if media.reader != envelope.to || envelope.relates_to.as_ref().is_some_and(|it| it.redacts()) {
        return Ok(());
    }
    media.reader_incarnation = envelope.message_ref.unwrap_or_default().incarnation;
    if media.messages.len() < MESSAGES_MAX {
        let conversation = message_index::own_scope(ctx.secret, envelope);
        let seq = envelope.message_ref.unwrap_or_default().seq;
        media.messages.push(FileMessage {
            conversation_hash: Bytes::copy_from_slice(&conversation.0),
            seq,
        });
        let index_key = Key::SentFile(ctx.prefix(), user, conversation, seq);
        ctx.txn.put_row(&index_key, &SentFile { id: id.clone() });
    } else {
        media.has_unlisted_messages = true;
    }
    ctx.txn.put_row(&key, &media);
    Ok(())
}

/// Deletes the file attached to the user's message with the given message ref, in the conversation
/// of `envelope`, unless another message refers to it.
pub(crate) fn delete_for_message(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    envelope: &Envelope,
    sent_ref: u64,
) -> Result<(), Error> {
    let conversation = message_index::target_scope(ctx.secret, envelope);
    let index_key = Key::SentFile(ctx.prefix(), user, conversation, sent_ref);
    let Some(SentFile { id }) = ctx.txn.row(&index_key)? else {
        return Ok(());
    };
    ctx.txn.delete_row(&index_key);
    let key = Key::Media(ctx.prefix(), user, &id);
    let Some(mut media) = ctx.txn.row::<Media>(&key)? else {
        return Ok(());
    };
    media
        .messages
        .retain(|it| it.seq != sent_ref || it.conversation_hash != conversation.0[..]);
    if media.messages.is_empty() && !media.has_unlisted_messages {
        let mut account = settings::load(ctx, user)?;
        delete(ctx, user, &mut account, key.encode(), &media);
        settings::put(ctx, user, &account);
    } else {
        ctx.txn.put_row(&key, &media);
    }
    Ok(())
}

/// Shortens a file's life to the history window, and makes it eligible for eviction.
fn keep_as_history(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    key: &Key<'_>,
    mut media: Media,
) -> Result<(), Error> {
    media.is_history = true;
    let excess_ms = media.ttl_ms.saturating_sub(ctx.limits.history_ms);
    media.expires_ms = media.expires_ms.saturating_sub(excess_ms).max(ctx.now());
    ctx.txn.put_row(key, &media);
    let mut account = settings::load(ctx, user)?;
    account.history_media_bytes += charged_bytes(&media);
    track_expiry(ctx, user, &mut account, media.expires_ms);
    settings::put(ctx, user, &account);
    Ok(())
}

/// Deletes the oldest files that are kept only as history, if that brings `account` within its
/// quota. Otherwise, writes nothing. The caller stores `account`.
fn evict_history(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
) -> Result<(), Error> {
    let bytes_max = ctx.limits.media_bytes_max;
    let excess_bytes = account.media_bytes.saturating_sub(bytes_max);
    if !(1..=account.history_media_bytes).contains(&excess_bytes) {
        return Ok(());
    }
    let mut files = Vec::new();
    let mut evictable_bytes = 0;
    for row in ctx
        .txn
        .scan(keys::media_of(ctx.prefix(), user, ""))
        .take(EVICT_SCAN_FILES_MAX)
    {
        let (key, bytes) = row?;
        let mut media: Media = value::decode("file", &key, bytes)?;
        if media.is_history {
            evictable_bytes += charged_bytes(&media);
            media.released_by = Vec::new();
            files.push((key, media));
        }
    }
    if evictable_bytes < excess_bytes {
        return Ok(());
    }
    files.sort_by_key(|(_, media)| media.expires_ms);
    for (key, media) in files {
        // Free more than necessary, so that the next upload does not repeat the scan.
        if account.media_bytes <= bytes_max - bytes_max / 16 {
            break;
        }
        delete(ctx, user, account, key, &media);
    }
    Ok(())
}

/// Deletes a file's rows. The caller stores `account`.
fn delete(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
    key: Bytes,
    media: &Media,
) {
    account.media_bytes = subtract(account.media_bytes, charged_bytes(media));
    if media.is_history {
        account.history_media_bytes = subtract(account.history_media_bytes, charged_bytes(media));
    }
    ctx.txn.delete(key);
    for message in &media.messages {
        if let Ok(conversation) = message.conversation_hash[..].try_into() {
            let index_key = Key::SentFile(ctx.prefix(), user, UserHash(conversation), message.seq);
            ctx.txn.delete_row(&index_key);
        }
    }
}

/// Returns the id of a message's file. Ids are hexadecimal; arbitrary text must not become part of
/// a key.
fn file_id(envelope: &Envelope) -> Option<String> {
    let id = &envelope.file_id;
    (!id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric())).then(|| id.clone())
}

/// Records a file's expiry time and ensures that the expiry job is scheduled for it. The caller
/// stores `account`.
fn track_expiry(
    ctx: &mut ApplyContext<'_, '_>,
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
fn schedule_expiry(
    ctx: &mut ApplyContext<'_, '_>,
    user: UserRef<'_>,
    account: &mut AccountSettings,
) {
    if account.next_media_expiry_ms == 0 {
        return;
    }
    let rounding_ms = ROUNDING_MS * (1 + (account.media_bytes >> 20)).min(ROUNDING_SECONDS_MAX);
    let due_ms = account.next_media_expiry_ms.div_ceil(rounding_ms);
    let due_ms = due_ms.saturating_mul(rounding_ms);
    match account.media_job {
        Some(job) if job.due_ms <= due_ms => return,
        Some(later_job) => timers::remove(ctx, later_job),
        None => {}
    }
    let job = job::Job::ExpireFiles(user.to_owned());
    account.media_job = Some(timers::add(ctx, due_ms, job));
}

pub(crate) fn charged_bytes(media: &Media) -> u64 {
    media.size.max(CHARGED_BYTES_MIN)
}
