//! Redacts messages that were edited or deleted before all devices received them. The edit or
//! deletion itself follows as a separate message.

use bytes::Bytes;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use roost_base::ids::UserRef;
use roost_proto::storage::{GroupReceipts, SendItem, User};
use roost_proto::v1::{Code, Envelope, Error as Rejection, GroupRole, Kind, Reference, Relation};

use super::eviction::Share;
use super::{entries, message_index};
use crate::shard::accounts::media;
use crate::shard::engine::apply_context::ApplyContext;
use crate::shard::engine::rejection::rejection;
use crate::shard::engine::results::Verdict;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Field numbers of `File.caption` and `Stanza.file`.
const CAPTION_FIELD: u32 = 7;
const STANZA_FILE_FIELD: u32 = 5;

/// The name under which moderators' deletions count toward a queue's limits.
pub(crate) const MODERATOR: &str = "#moderator";

/// Returns the part of a queue that is reserved for moderators' deletions.
pub(crate) fn moderator_share(ctx: &ApplyContext<'_, '_>) -> Share {
    Share::Reserved(ctx.secret.user_hash(MODERATOR))
}

/// Rejects an edit or deletion of another user's message. For groups, see [`authorize_in_group`].
pub(crate) fn authorize(from: UserRef<'_>, item: &SendItem) -> Result<(), Rejection> {
    match &item.relates_to {
        Some(relates_to) if relates_to.redacts() && from != relates_to.author => {
            Err(not_author_error())
        }
        _ => Ok(()),
    }
}

/// Whether an item edits a direct message that went to an earlier owner of the recipient's id. Its
/// text is not meant for the current one.
pub(crate) fn is_edit_for_former_owner(recipient: &User, item: &SendItem) -> bool {
    let edit = item
        .relates_to
        .as_ref()
        .filter(|it| it.relation() == Relation::Edit);
    edit.and_then(|edit| edit.message_ref)
        .is_some_and(|target| {
            let is_former_account = (1..recipient.incarnation).contains(&target.incarnation);
            let is_former_entry = (1..=recipient.former_owner_seq).contains(&target.seq);
            !recipient.is_group && (is_former_account || is_former_entry)
        })
}

/// Like [`authorize`], but for a group message. The group records the sender of each message for 30
/// days.
pub(crate) fn authorize_in_group(
    ctx: &ApplyContext<'_, '_>,
    (group, incarnation): (UserRef<'_>, u64),
    (sender, role): (u64, GroupRole),
    relates_to: Option<&Reference>,
) -> Result<Verdict, Error> {
    let Some(relates_to) = relates_to.filter(|relates_to| relates_to.redacts()) else {
        return Ok(Verdict::Accepted(()));
    };
    let target = relates_to.message_ref.unwrap_or_default();
    // Devices would ignore such a deletion, although it would redact the queues.
    if ![0, incarnation].contains(&target.incarnation) {
        return Ok(Verdict::Rejected(not_author_error()));
    }
    let receipts: Option<GroupReceipts> =
        ctx.txn
            .row(&Key::GroupReceipts(ctx.prefix(), group, target.seq))?;
    let is_admin = role >= GroupRole::Admin;
    let is_allowed = receipts
        .is_some_and(|receipts| sender == receipts.sender && !receipts.is_deleted)
        || is_admin && relates_to.relation() == Relation::Deletion;
    Ok(if is_allowed {
        Verdict::Accepted(())
    } else {
        Verdict::Rejected(not_author_error())
    })
}

/// Redacts the message that `envelope` edits or deletes, and its earlier edits, in a user's queue.
/// If the user sent the message, deleting it also deletes its file. The caller stores `user`.
pub(crate) fn redact(
    ctx: &mut ApplyContext<'_, '_>,
    user_id: UserRef<'_>,
    user: &mut User,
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
    let mut seqs = message_index::find(ctx, user_id, envelope, message_ref.seq)?;
    // For a group message, the group's shard has already authorized the sender.
    let is_direct = envelope.group.is_empty() && envelope.to.is_empty();
    if is_direct {
        if ![0, user.incarnation].contains(&message_ref.incarnation) {
            return Ok(());
        }
        seqs.push(message_ref.seq);
    }
    if !is_direct && relates_to.relation() == Relation::Deletion {
        media::delete_for_message(ctx, user_id, envelope, message_ref.seq)?;
    }
    let author = is_direct.then_some(UserRef::new(&envelope.from));
    for seq in seqs {
        if seq > user.trimmable_seq {
            entries::redact_body(ctx, user_id, user, seq, author, |target| {
                if is_superseded(target, envelope, message_ref.seq) {
                    remove_content(target, relates_to.relation());
                }
            })?;
        }
    }
    Ok(())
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
    let is_by_former_owner =
        target.from == revision.from && target.sent_at_ms < revision.owner_since_ms;
    is_message_or_edit && !is_by_former_owner
}

/// Removes what an edit or deletion supersedes. An edit replaces only the caption of a file.
fn remove_content(message: &mut Envelope, relation: Relation) {
    let is_earlier_edit = message.relates_to.as_ref().is_some_and(|it| it.redacts());
    if relation == Relation::Deletion || message.file_id.is_empty() || is_earlier_edit {
        message.body = Bytes::new();
        message.file_id.clear();
        message.is_redacted = true;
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

fn not_author_error() -> Rejection {
    rejection(
        Code::Forbidden,
        "only the author or an administrator of the group may edit or delete a message",
    )
}
