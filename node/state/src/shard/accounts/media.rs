//! The files that users send. The shard knows them, and its nodes have their bytes apart from the state (`roost_cluster::blobs`).

use bytes::Bytes;
use prost::Message as _;
use roost_base::types::UserHash;
use roost_proto::storage::change_media::Step as Change;
use roost_proto::storage::{AccountRow, ChangeMedia, DeviceName, Media, Outcome, SentFile, job};
use roost_proto::v1::{Code, Envelope, File, Kind, Relation, Stanza};

use super::settings;
use crate::shard::engine::apply_context::{DAY_MS, Step, less};
use crate::shard::engine::rejection::{done, rejected};
use crate::shard::engine::timers;
use crate::shard::queue::message_index;
use crate::storage::keys::{self, Key};
use crate::storage::{Column, Error, value};

/// What a file counts for at least, because it takes a row and a block on each disk.
const FILE_BYTES_MIN: u64 = 64 << 10;

/// How long an upload may take.
const UPLOAD_MAX_MS: u64 = DAY_MS;

/// Maximum number of devices in the list of those that have released a file: eight for each member of a group of 1,024. Beyond
/// it, the file stays until its time is over.
const RELEASED_MAX: usize = 8_192;

/// Files that one job looks at.
const PASS_FILES_MAX: usize = 1_024;

/// The times at which files end are rounded up to seconds, and by one more second for each MiB of a user's files, up to ten minutes. So the
/// files of a user who has many are not looked at for each of them.
const ROUNDING_MS: u64 = 1_000;
const ROUNDING_SECONDS_MAX: u64 = 10 * 60;

/// One step in the life of a file.
pub(crate) fn change(step: &mut Step<'_, '_>, change: &ChangeMedia) -> Result<Outcome, Error> {
    let ChangeMedia { user, id, .. } = change;
    if let Err(rejected) = settings::member(step, user, change.by_device)? {
        return Ok(rejected);
    }
    let key = Key::Media(step.home(), user, id);
    let known: Option<Media> = step.txn.row(&key)?;
    match (&change.step, known) {
        (Some(Change::Begin(media)), None) => {
            let mut account = settings::row(step, user)?;
            account.media_bytes = account.media_bytes.saturating_add(counted(media));
            if account.media_bytes > step.limits.media_bytes_max {
                let why = "the files of this account take too much room: wait until some have expired, or delete them";
                return Ok(rejected(Code::QueueFull, why));
            }
            let media = Media {
                is_complete: false,
                expires_ms: step.now().saturating_add(UPLOAD_MAX_MS),
                released: vec![DeviceName {
                    user: user.clone(),
                    device: change.by_device,
                }],
                ..media.clone()
            };
            step.txn.put_row(&key, &media);
            end_by(step, user, &mut account, media.expires_ms);
            settings::put(step, user, &account);
        }
        (Some(Change::Complete(digest)), Some(known)) if !known.is_complete => {
            let media = Media {
                digest: digest.clone(),
                is_complete: true,
                expires_ms: step.now().saturating_add(known.ttl_ms),
                ..known
            };
            step.txn.put_row(&key, &media);
            let mut account = settings::row(step, user)?;
            end_by(step, user, &mut account, media.expires_ms);
            settings::put(step, user, &account);
        }
        (Some(Change::Complete(_)), None) => return Ok(rejected(Code::NotFound, "no such file")),
        (Some(Change::Share(reader)), Some(known)) => {
            if !known.reader.is_empty() && known.reader != *reader {
                return Ok(rejected(Code::Forbidden, "the file is for others"));
            }
            let media = Media {
                reader: reader.clone(),
                ..known
            };
            step.txn.put_row(&key, &media);
        }
        (Some(Change::Release(device)), Some(mut known))
            if !known.released.contains(device) && known.released.len() < RELEASED_MAX =>
        {
            known.released.push(device.clone());
            step.txn.put_row(&key, &known);
        }
        (Some(Change::Move(_)), Some(known)) if known.is_complete => {
            let media = Media {
                is_in_bucket: true,
                ..known
            };
            step.txn.put_row(&key, &media);
        }
        (Some(Change::Delete(_)), Some(known)) => {
            let mut account = settings::row(step, user)?;
            account.media_bytes = less(account.media_bytes, counted(&known));
            step.txn.delete_row(&key);
            forget_place(step, user, &known);
            settings::put(step, user, &account);
        }
        // The command was applied before.
        _ => {}
    }
    Ok(done(false))
}

/// Deletes the files of a user whose time is over: a bounded number, and then the next job continues. This is the work of the user's job,
/// which is deleted already.
pub(crate) fn end(step: &mut Step<'_, '_>, user: &str) -> Result<(), Error> {
    if step.account(user)?.is_none() {
        return Ok(());
    }
    let mut account = settings::row(step, user)?;
    account.media_job = None;
    if account.media_after.is_empty() {
        account.media_next_ms = 0;
    }
    let range = keys::media_of(step.home(), user, &account.media_after);
    let rows = step.txn.scan(range).take(PASS_FILES_MAX);
    let rows: Vec<_> = rows.collect::<Result<_, _>>()?;
    let is_over = rows.len() < PASS_FILES_MAX;
    for (key, bytes) in rows {
        let Key::Media(_, _, id) = Key::decode(Column::State, &key)? else {
            continue;
        };
        id.clone_into(&mut account.media_after);
        let media: Media = value::decode("file", &key, bytes)?;
        if media.expires_ms <= step.now() {
            account.media_bytes = less(account.media_bytes, counted(&media));
            step.txn.delete(key.clone());
            forget_place(step, user, &media);
        } else {
            note_end(&mut account, media.expires_ms);
        }
    }
    if is_over {
        account.media_after.clear();
        plan(step, user, &mut account);
    } else {
        let job = job::Job::ExpireFiles(user.to_owned());
        account.media_job = Some(timers::add(step, step.now(), job));
    }
    settings::put(step, user, &account);
    Ok(())
}

/// Whether a message has a file, or takes an earlier message back, which may have one.
pub(crate) fn concerns_file(envelope: &Envelope) -> bool {
    let about = envelope.relates_to.as_deref();
    about.is_some_and(|about| about.relation() == Relation::Deletion) || file_in(envelope).is_some()
}

/// Notes to which message a file belongs. `envelope` is the copy for its sender.
pub(crate) fn note_sent(
    step: &mut Step<'_, '_>,
    user: &str,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(id) = file_in(envelope) else {
        return Ok(());
    };
    let key = Key::Media(step.home(), user, &id);
    let Some(known) = step.txn.row::<Media>(&key)? else {
        return Ok(());
    };
    forget_place(step, user, &known);
    let conversation = message_index::conversation(step.secret, envelope);
    let media = Media {
        sent_in: Bytes::copy_from_slice(&conversation.0),
        sent_seq: envelope.message_ref.unwrap_or_default().seq,
        ..known
    };
    let place = Key::SentFile(step.home(), user, conversation, media.sent_seq);
    step.txn.put_row(&key, &media);
    step.txn.put_row(&place, &SentFile { id: id.clone() });
    Ok(())
}

/// Deletes the file of the user's message with this place, in the conversation of `envelope`.
pub(crate) fn take_back(
    step: &mut Step<'_, '_>,
    user: &str,
    envelope: &Envelope,
    place: u64,
) -> Result<(), Error> {
    let conversation = message_index::conversation(step.secret, envelope);
    let place = Key::SentFile(step.home(), user, conversation, place);
    let Some(SentFile { id }) = step.txn.row(&place)? else {
        return Ok(());
    };
    let key = Key::Media(step.home(), user, &id);
    if let Some(known) = step.txn.row::<Media>(&key)? {
        let mut account = settings::row(step, user)?;
        account.media_bytes = less(account.media_bytes, counted(&known));
        step.txn.delete_row(&key);
        settings::put(step, user, &account);
    }
    step.txn.delete_row(&place);
    Ok(())
}

fn forget_place(step: &mut Step<'_, '_>, user: &str, media: &Media) {
    if let Ok(conversation) = <[u8; 16]>::try_from(&media.sent_in[..]) {
        let place = Key::SentFile(step.home(), user, UserHash(conversation), media.sent_seq);
        step.txn.delete_row(&place);
    }
}

/// The id of the file that a message has. Ids are hexadecimal digits; another text may not be part of a key.
fn file_in(envelope: &Envelope) -> Option<String> {
    let body = envelope.body.clone();
    let file = match envelope.kind() {
        Kind::File => File::decode(body).ok(),
        Kind::Stanza => Stanza::decode(body).ok()?.file,
        _ => None,
    };
    let id = file?.id;
    (!id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric())).then_some(id)
}

/// Lets a file end at this time. The caller stores `account`.
fn end_by(step: &mut Step<'_, '_>, user: &str, account: &mut AccountRow, expires_ms: u64) {
    note_end(account, expires_ms);
    plan(step, user, account);
}

fn note_end(account: &mut AccountRow, expires_ms: u64) {
    account.media_next_ms = match account.media_next_ms {
        0 => expires_ms,
        known => known.min(expires_ms),
    };
}

/// Plans the job for the next file that ends, unless it is planned for earlier.
fn plan(step: &mut Step<'_, '_>, user: &str, account: &mut AccountRow) {
    if account.media_next_ms == 0 {
        return;
    }
    let rounding_ms = ROUNDING_MS * (1 + (account.media_bytes >> 20)).min(ROUNDING_SECONDS_MAX);
    let due_ms = account.media_next_ms.div_ceil(rounding_ms);
    let due_ms = due_ms.saturating_mul(rounding_ms);
    match account.media_job {
        Some(job) if job.due_ms <= due_ms => return,
        Some(later) => timers::remove(step, later),
        None => {}
    }
    let job = job::Job::ExpireFiles(user.to_owned());
    account.media_job = Some(timers::add(step, due_ms, job));
}

pub(crate) fn counted(media: &Media) -> u64 {
    media.size.max(FILE_BYTES_MIN)
}
