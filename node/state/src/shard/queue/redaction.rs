//! Redacts messages that were edited or deleted before all devices received them. The edit or
//! deletion itself follows as a separate message.

use prost::encoding::{DecodeContext, decode_key, skip_field};
use roost_base::ids::UserRef;
use roost_proto::storage::SendItem;
use roost_proto::v1::{Code, Envelope, Error as Rejection, Kind, Relation};

use super::{entries, message_index};
use crate::rows::{self, View as _};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::rejection::rejection;
use crate::storage::Error;
use crate::time::REFS_PER_MS;

/// Field numbers of `File.caption` and `Stanza.file`.
const CAPTION_FIELD: u32 = 7;
const STANZA_FILE_FIELD: u32 = 5;

/// Rejects an edit or deletion of another user's message.  A group checks this itself.
pub(crate) fn authorize(from: UserRef<'_>, item: &SendItem) -> Result<(), Rejection> {
    match &item.relates_to {
        Some(relates_to) if relates_to.redacts() && from != relates_to.author => {
            Err(not_author_error())
        }
        _ => Ok(()),
    }
}

/// Whether `message` edits a direct message that went to another owner of the recipient's id, or
/// that an earlier owner of the sender's id has edited. Such an edit is dropped, because its text
/// is not meant for the recipient, or devices would ignore it. Any other edit supersedes the
/// previous one, so a deletion has only one edit to find.
pub(crate) fn is_edit_across_owners(
    ctx: &Context<'_>,
    user: &Account<'_>,
    message: &Envelope,
) -> Result<bool, Error> {
    let Some(target) = message_index::edited_ref(message) else {
        return Ok(false);
    };
    if ![0, user.incarnation].contains(&target.incarnation) {
        return Ok(true);
    }
    if target.seq < user.owner.first_ref {
        let sender = ctx.secret.user_hash(&message.from);
        let first_inherited = ctx.txn.get(rows::Inherited, (user.id, sender))?;
        if first_inherited.is_none_or(|first| target.seq < first.number) {
            return Ok(true);
        }
    }
    let previous = message_index::last_edit(ctx, user, message, target.seq)?;
    Ok(previous.is_some_and(|previous| is_by_former_owner(&previous, message)))
}

/// Redacts the message that `envelope` edits or deletes, and its earlier edits, in a user's queue.
pub(crate) fn redact(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    envelope: &Envelope,
) -> Result<(), Error> {
    let Some(relates_to) = envelope
        .relates_to
        .as_deref()
        .filter(|relates_to| relates_to.redacts())
    else {
        return Ok(());
    };
    let message_ref = relates_to.message_ref.unwrap_or_default();
    let mut seqs = message_index::find(ctx, user.id, envelope, message_ref.seq)?;
    // For a group message, the group's shard has already authorized the sender.
    let is_direct = envelope.group.is_empty() && envelope.to.is_empty();
    if is_direct {
        if ![0, user.incarnation].contains(&message_ref.incarnation) {
            return Ok(());
        }
        seqs.extend(find_direct(ctx, user, &envelope.from, message_ref.seq)?);
    }
    for seq in seqs {
        let mut is_streamed = false;
        if seq > user.queue.trimmable_seq {
            entries::redact_body(ctx, user, seq, |target| {
                if is_superseded(target, envelope, message_ref.seq) {
                    remove_content(target, relates_to.relation());
                    is_streamed = is_streamed_edit(target);
                }
            })?;
        }
        if is_streamed {
            let entry = entries::load_headers(ctx, user.id, seq, seq, 1)?;
            entries::remove(ctx, user, &entry)?;
        }
    }
    Ok(())
}

/// Whether a message is a bot's edit. A bot streams its answer as a series of edits, so a
/// superseded one leaves no placeholder, or a long answer would fill an offline user's queue.
fn is_streamed_edit(message: &Envelope) -> bool {
    message_index::edited_ref(message).is_some() && UserRef::new(&message.from).is_service()
}

/// Returns the value that stands for a direct message in `AccountSettings.moderated_hashes`.
pub(crate) fn moderated_hash(ctx: &Context<'_>, author: UserRef<'_>, ref_seq: u64) -> u64 {
    let parts = [author.as_str().as_bytes(), &ref_seq.to_be_bytes()];
    ctx.secret.hash_u64("deletion", &parts)
}

/// Whether `message` edits a direct message that a moderator has deleted. A client without a
/// record of the deletion would show its text.
pub(crate) fn is_edit_of_moderated(
    ctx: &Context<'_>,
    user_id: UserRef<'_>,
    message: &Envelope,
) -> Result<bool, Error> {
    let Some(target) = message_index::edited_ref(message) else {
        return Ok(false);
    };
    let hash = moderated_hash(ctx, UserRef::new(&message.from), target.seq);
    Ok(ctx.settings(user_id)?.moderated_hashes.contains(&hash))
}

/// Finds the entry of a direct message among those that were accepted at the time of its ref.
fn find_direct(
    ctx: &Context<'_>,
    user: &Account<'_>,
    author: &str,
    ref_seq: u64,
) -> Result<Option<u64>, Error> {
    let (time_ms, last) = (ref_seq / REFS_PER_MS, user.queue.last_seq());
    let before = entries::last_before(ctx, user.id, (user.queue.trimmable_seq, last), time_ms)?;
    for entry in entries::headers(ctx, user.id, before + 1, last) {
        match entry? {
            it if it.accepted_ms > time_ms => break,
            it if it.is_direct() && it.from == author && it.message_ref.seq == ref_seq => {
                return Ok(Some(it.seq));
            }
            _ => {}
        }
    }
    Ok(None)
}

/// Whether `target` is the message with the seq `message_seq` or an edit of it, and devices would
/// apply `revision` to it. Otherwise, a sender could make a late device differ from an early one.
fn is_superseded(target: &Envelope, revision: &Envelope, message_seq: u64) -> bool {
    let is_message_or_edit = target
        .relates_to
        .as_ref()
        .is_none_or(|it| match it.relation() {
            Relation::Unspecified | Relation::Reply => true,
            Relation::Edit => it
                .message_ref
                .is_some_and(|edited| edited.seq == message_seq),
            Relation::Reaction | Relation::Deletion => false,
        });
    let own_seq = target.message_ref.unwrap_or_default().seq;
    is_message_or_edit && !is_by_former_owner(target, revision)
        || revision.is_moderation && own_seq == message_seq
}

/// Whether an earlier owner of the id that has sent `revision` has written `target`. Between two
/// edits, the server's times decide, because a sender could backdate the first.
fn is_by_former_owner(target: &Envelope, revision: &Envelope) -> bool {
    let written_ms = match message_index::edited_ref(target) {
        // A group accepts only the edits of a message's author.
        Some(_) if !target.group.is_empty() => return false,
        Some(_) => target.owner_since_ms,
        None => target.sent_at_ms,
    };
    target.from == revision.from && written_ms < revision.owner_since_ms
}

/// Removes what an edit or deletion supersedes. An edit replaces only the caption of a file. It
/// leaves an encrypted message, without which a device could not tell what is being edited.
fn remove_content(message: &mut Envelope, relation: Relation) {
    let is_earlier_edit = message.relates_to.as_ref().is_some_and(|it| it.redacts());
    let is_replaced = message.file_id.is_empty() && message.kind() != Kind::Encrypted;
    if relation == Relation::Deletion || is_replaced || is_earlier_edit {
        entries::redact_all(message);
    } else if let Some(file) = file_without_caption(message) {
        (message.kind, message.body) = (Kind::File.into(), file.into());
    }
}

/// Returns a message's encoded `File` without its caption, or `None` if the body is opaque.
fn file_without_caption(message: &Envelope) -> Option<Vec<u8>> {
    match message.kind() {
        Kind::File => filter_fields(&message.body, |number| number != CAPTION_FIELD),
        Kind::Stanza => {
            let field = filter_fields(&message.body, |number| number == STANZA_FILE_FIELD)?;
            let mut value = &field[..];
            decode_key(&mut value).ok()?;
            let length = prost::decode_length_delimiter(&mut value).ok()?;
            filter_fields(value.get(..length)?, |number| number != CAPTION_FIELD)
        }
        Kind::Unspecified | Kind::Text | Kind::Data | Kind::Notice | Kind::Custom => None,
        Kind::Encrypted => None,
    }
}

/// Copies some fields of an encoded protobuf message. Decoding it instead would drop unknown
/// fields, so replicas that run different versions would diverge.
fn filter_fields(mut message: &[u8], is_kept: fn(u32) -> bool) -> Option<Vec<u8>> {
    let mut kept = Vec::new();
    while !message.is_empty() {
        let field = message;
        let (number, wire_type) = decode_key(&mut message).ok()?;
        skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
        if is_kept(number) {
            kept.extend_from_slice(&field[..field.len() - message.len()]);
        }
    }
    Some(kept)
}

pub(crate) fn not_author_error() -> Rejection {
    rejection(
        Code::Forbidden,
        "only the author or an administrator of the group may edit or delete a message",
    )
}
