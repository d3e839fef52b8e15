//! Exports the data that a shard stores about a user as JSON objects. Secrets are omitted.
//!
//! The match over rows and the patterns over their fields are exhaustive, so that new data does not
//! compile until it is exported or deliberately left out.

#![deny(clippy::wildcard_enum_match_arm)]

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_base::ids::UserRef;
use roost_proto::accounts::Profile;
use roost_proto::admin::ExportedRow;
use roost_proto::content::{Body, Content};
use roost_proto::peer::{ExportUser, UserExport};
use roost_proto::storage::{
    AccessList, AccountSettings, ChargedLookups, Device, Entry, ItemRow, Media, MembershipRow,
    Number, ReadMarkRow, ReceiptRow, User,
};
use roost_proto::v1::{ChatState, Contact, Kind, Range, Receipt};
use serde_json::{Value, json};

use super::{Reader, UserRow};
use crate::storage::keys::{self, Key};
use crate::storage::{self, Column, value};

/// Maximum number of rows per page of an export.
pub const EXPORT_ROWS_MAX: usize = 500;
/// Maximum number of bans and mutes that one query examines.
const SCANNED_RESTRICTIONS_MAX: usize = 16_384;
/// Maximum size of a page's JSON. A row that exceeds this size gets a page of its own.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Returns a page of the user's data. The page is empty if the account does not exist.
pub fn export(reader: &Reader<'_>, request: &ExportUser) -> Result<UserExport, storage::Error> {
    export_page(reader, UserRef::new(&request.user), &request.page_token)
}

/// Returns a page of the user's bans and mutes in this shard's groups. They have no index, because
/// they are few and exports are rare.
pub fn export_restrictions(
    reader: &Reader<'_>,
    request: &ExportUser,
) -> Result<UserExport, storage::Error> {
    let mut page = UserExport {
        shards: reader.applied()?.shards,
        ..UserExport::default()
    };
    let mut range = keys::group_access_lists(reader.prefix);
    let prefix_bytes = keys::generation_range(reader.prefix).start;
    let from = [&prefix_bytes[..], &request.page_token].concat();
    range.start = range.start.max(from.into());
    for (count, row) in reader.store.scan(Column::State, range).enumerate() {
        let (key, value) = row?;
        if count == SCANNED_RESTRICTIONS_MAX || page.rows.len() == EXPORT_ROWS_MAX / 2 {
            page.next_page_token = key.slice(prefix_bytes.len()..);
            break;
        }
        if let Key::Access(_, group, list, user) = Key::decode(Column::State, &key)?
            && user == request.user
        {
            let Number { number } = value::decode("restriction", &key, value)?;
            page.rows.push(match list {
                AccessList::Mutes => json_row(
                    "mute",
                    &json!({ "group": group.as_str(), "ends_ms": number }),
                ),
                AccessList::Bans => json_row("ban", &json!({ "group": group.as_str() })),
                AccessList::FormerMembers => json_row(
                    "former_membership",
                    &json!({ "group": group.as_str(), "left_ms": number }),
                ),
                AccessList::Peers | AccessList::Unspecified => continue,
            });
        }
    }
    Ok(page)
}

fn export_page(
    reader: &Reader<'_>,
    user_id: UserRef<'_>,
    from: &[u8],
) -> Result<UserExport, storage::Error> {
    let mut page = UserExport::default();
    let Some(user) = reader.user(user_id)?.filter(|user| !user.removed) else {
        return Ok(page);
    };
    let mut bytes = 0;
    for row in reader.rows_of_user(user_id, from) {
        let row = row?;
        let exported_rows = export_row(user_id, &user, &row)?;
        bytes += exported_rows
            .iter()
            .map(|row| row.json.len())
            .sum::<usize>();
        let rows = page.rows.len() + exported_rows.len();
        if !page.rows.is_empty() && (rows > EXPORT_ROWS_MAX || bytes > PAGE_BYTES_MAX) {
            page.next_page_token = row.position;
            break;
        }
        page.rows.extend(exported_rows);
    }
    Ok(page)
}

/// Converts a stored row to exported rows. Index rows are not exported.
fn export_row(
    user_id: UserRef<'_>,
    user: &User,
    row: &UserRow,
) -> Result<Vec<ExportedRow>, storage::Error> {
    let key = Key::decode(Column::State, &row.key)?;
    let row_kind = key.kind_name();
    let value = row.value.clone();
    Ok(match key {
        Key::User(..) => {
            let devices = user
                .devices
                .iter()
                .map(|device| ("device", device_json(device)));
            let rows = std::iter::once(("account", account_json(user_id, user))).chain(devices);
            rows.map(|(kind, json)| json_row(kind, &json)).collect()
        }
        // The entry is about to be deleted.
        Key::Entry(_, _, seq) if seq <= user.trimmable_seq => Vec::new(),
        Key::Entry(_, _, seq) => {
            let entry = value::decode(row_kind, &row.key, value)?;
            vec![json_row("message", &entry_json(seq, entry))]
        }
        Key::ReadMark(_, _, sender) => {
            let mark: ReadMarkRow = value::decode(row_kind, &row.key, value)?;
            // The shard stores only a hash of the sender's id here.
            let sender = u128::from_be_bytes(sender.0);
            let json =
                json!({ "sender_hash": format!("{sender:032x}"), "up_to_seq": mark.up_to_seq });
            vec![json_row("read_mark", &json)]
        }
        Key::Receipt(..) => {
            let row: ReceiptRow = value::decode(row_kind, &row.key, value)?;
            let json = receipt_json(&row.receipt.unwrap_or_default(), row.written_ms);
            vec![json_row("receipt", &json)]
        }
        Key::AccountSettings(..) => {
            let row: AccountSettings = value::decode(row_kind, &row.key, value)?;
            vec![json_row("settings", &settings_json(row))]
        }
        Key::Lookups(..) => {
            let row: ChargedLookups = value::decode(row_kind, &row.key, value)?;
            // The shard stores only hashes of these users' ids, so export just their count.
            let json = json!({ "users": row.recipient_hashes.len() });
            vec![json_row("lookups", &json)]
        }
        Key::Block(_, _, blocked) => {
            vec![json_row(
                "blocked_user",
                &json!({ "user": blocked.as_str() }),
            )]
        }
        Key::Access(_, _, _, peer) => vec![json_row("peer", &json!({ "user": peer.as_str() }))],
        Key::Contact(_, _, user) => {
            let contact: Contact = value::decode(row_kind, &row.key, value)?;
            vec![json_row("contact", &contact_json(user, &contact))]
        }
        Key::ChatState(_, _, chat) => {
            let state: ChatState = value::decode(row_kind, &row.key, value)?;
            let json = json!({
                "chat": chat.as_str(),
                "is_pinned": state.is_pinned(),
                "is_muted": state.is_muted(),
                "is_archived": state.is_archived(),
                "is_accepted": state.is_accepted(),
                "is_deleted": state.is_deleted(),
                "cleared_ms": state.deleted.map(|flag| flag.changed_ms),
            });
            vec![json_row("chat", &json)]
        }
        Key::Profile(..) => {
            let Profile {
                name,
                avatar,
                avatar_type,
                contacts_only,
                is_unlisted,
                // Stored in the settings.
                last_seen_ms: _,
            } = value::decode(row_kind, &row.key, value)?;
            let json = json!({
                "name": name,
                "avatar_type": avatar_type,
                "avatar_base64": STANDARD.encode(avatar),
                "contacts_only": contacts_only,
                "is_unlisted": is_unlisted,
            });
            vec![json_row("profile", &json)]
        }
        Key::Topic(_, _, topic) => vec![json_row("topic", &json!({ "topic": topic }))],
        Key::Item(_, _, topic, id) => {
            let item: ItemRow = value::decode(row_kind, &row.key, value)?;
            let json = json!({ "topic": topic, "item": id, "payload": item.payload });
            vec![json_row("published", &json)]
        }
        Key::Membership(_, _, group) => {
            let row: MembershipRow = value::decode(row_kind, &row.key, value)?;
            let json = json!({ "group": group.as_str(), "name": row.name });
            vec![json_row("group", &json)]
        }
        Key::Media(_, _, id) => {
            let media: Media = value::decode(row_kind, &row.key, value)?;
            let json = json!({
                "id": id, "type": media.r#type, "size": media.size, "reader": media.reader,
                "expires_ms": media.expires_ms,
            });
            vec![json_row("file", &json)]
        }
        Key::FormerDevice(_, _, device) => {
            vec![json_row("former_device", &json!({ "device": device.0 }))]
        }
        // Indexes and counters that only repeat the rows above.
        Key::ReceiptIndex(..)
        | Key::Trim(..)
        | Key::QueueShare(..)
        | Key::MessageIndex(..)
        | Key::InviterShare(..)
        | Key::SentFile(..)
        | Key::MessageId(..) => Vec::new(),
        // A group is not a user.
        Key::Group(..) | Key::Member(..) | Key::GroupReceipts(..) => Vec::new(),
        // These have no owner; see `Key::owner`.
        Key::Identity
        | Key::Plan
        | Key::Replica(_)
        | Key::ClusterCache
        | Key::SyncMark
        | Key::DeletedRange(..)
        | Key::Vote(_)
        | Key::Purged(_)
        | Key::LogEntry(..)
        | Key::AppliedState(_)
        | Key::RaftState(_)
        | Key::Expiry(..)
        | Key::DedupEntry(..)
        | Key::Sender(..)
        | Key::DedupUsage(..)
        | Key::Outbox(..)
        | Key::OutboxIndex(..)
        | Key::OutboxHead(..)
        | Key::InboundMark(..)
        | Key::Cluster(_)
        | Key::SignUp(..)
        | Key::Job(..)
        | Key::FormerAccount(..)
        | Key::FileRecipients(..) => Vec::new(),
    })
}

fn settings_json(settings: AccountSettings) -> Value {
    let AccountSettings {
        lock_hash,
        push_targets,
        last_seen_ms,
        used_tokens,
        service,
        // Secrets, and their state.
        link_hash: _,
        link_expires_ms: _,
        lock_since_ms: _,
        registration_attempts: _,
        change_attempts: _,
        revoked_tokens: _,
        // Counters of other rows.
        contacts: _,
        subscription_requests: _,
        topics: _,
        published_bytes: _,
        media_bytes: _,
        history_media_bytes: _,
        groups: _,
        app_groups: _,
        groups_added_by_strangers: _,
        chat_states: _,
        // The progress of the shard's own work.
        active_until: _,
        media_job: _,
        last_scanned_media_id: _,
        next_media_expiry_ms: _,
        lookup_budget_refilled_ms: _,
        history_first_device: _,
        report_hashes: _,
        last_deletion_hash: _,
        predecessor_erased_ms: _,
    } = settings;
    let targets = push_targets.iter().map(|target| {
        let service = target.service().as_str_name();
        json!({ "device": target.device, "service": service, "token": target.token })
    });
    let logins_ms: Vec<_> = used_tokens.iter().map(|token| token.used_ms).collect();
    json!({
        "has_registration_lock": !lock_hash.is_empty(),
        "push_targets": targets.collect::<Vec<_>>(),
        "last_seen_ms": last_seen_ms,
        "recent_logins_ms": logins_ms,
        "has_webhook": service.is_some_and(|service| service.webhook.is_some()),
    })
}

fn json_row(kind: &str, json: &Value) -> ExportedRow {
    ExportedRow {
        kind: kind.to_owned(),
        json: json.to_string(),
    }
}

fn account_json(user_id: UserRef<'_>, user: &User) -> Value {
    json!({
        "user": user_id.as_str(),
        "incarnation": user.incarnation,
        "queued_entries": user.entries,
        "queued_bytes": user.bytes,
        "suspended": user.suspended,
    })
}

fn device_json(device: &Device) -> Value {
    json!({
        "device": device.device,
        "name": device.name,
        "cursor_seq": device.cursor_seq,
        "receipt_revision": device.receipt_revision,
        "last_seen_day": device.last_seen_day,
        "has_password": device.has_password,
    })
}

fn contact_json(user: UserRef<'_>, contact: &Contact) -> Value {
    let Contact {
        user: _,
        name,
        groups,
        is_subscribed,
        is_subscriber,
        is_pending_out,
        is_pending_in,
        is_listed,
    } = contact;
    json!({
        "user": user.as_str(),
        "name": name,
        "groups": groups,
        "is_subscribed": is_subscribed,
        "is_subscriber": is_subscriber,
        "is_pending_out": is_pending_out,
        "is_pending_in": is_pending_in,
        "is_listed": is_listed,
    })
}

fn entry_json(seq: u64, entry: Entry) -> Value {
    let envelope = entry.envelope.unwrap_or_default();
    let mut fields = json!({
        "seq": seq,
        "id": envelope.id,
        "from": envelope.from,
        "device": envelope.device,
        "sent_at_ms": envelope.sent_at_ms,
        "accepted_ms": entry.accepted_ms,
        "expires_ms": entry.expires_ms,
    });
    if !envelope.to.is_empty() {
        fields["to"] = envelope.to.clone().into();
    }
    if !envelope.group.is_empty() {
        fields["group"] = envelope.group.clone().into();
    }
    let text = match envelope.kind() {
        Kind::Text | Kind::Unspecified => std::str::from_utf8(&envelope.body).ok(),
        Kind::Data | Kind::Notice | Kind::Stanza | Kind::File | Kind::Custom => None,
    };
    match text {
        Some(text) => fields["body"] = text.into(),
        None => fields["body_base64"] = STANDARD.encode(&envelope.body).into(),
    }
    let content = Content::of(&envelope);
    if text.is_none() && !content.text().is_empty() {
        fields["text"] = content.text().into();
    }
    if let Some((relation, target)) = content.relation() {
        let relation = relation.as_str_name();
        let seq = target.message_ref.seq;
        fields["relates_to"] = json!({ "relation": relation, "author": target.author, "seq": seq });
    }
    if let Content::Post { body, .. } = content {
        match body {
            Body::File(file) => {
                fields["file"] = json!({
                    "id": file.id, "name": file.name, "type": file.r#type, "size": file.size,
                });
            }
            Body::Custom(custom) => {
                fields["custom"] = json!({ "type": custom.r#type, "payload": custom.payload });
            }
            Body::Text(_) | Body::Data | Body::Redacted | Body::Unsupported => {}
        }
    }
    fields
}

fn receipt_json(receipt: &Receipt, written_ms: u64) -> Value {
    let pairs = |ranges: &[Range]| -> Vec<Value> {
        let pairs = ranges.iter().map(|range| json!([range.first, range.last]));
        pairs.collect()
    };
    json!({
        "status": receipt.status().as_str_name(),
        "peer": receipt.peer,
        "incarnation": receipt.incarnation,
        "up_to_seq": receipt.up_to_seq,
        "exactly": pairs(&receipt.ranges),
        "written_ms": written_ms,
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use prost::Message as _;
    use roost_base::auth::ClusterSecret;
    use roost_base::ids::{ReplicaId, UserHash};
    use roost_proto::storage::{Batch, Command, Limits, command};

    use super::*;
    use crate::shard::{Machine as _, Txn, UserShard};
    use crate::storage::keys::StatePrefix;
    use crate::storage::memory::MemoryStore;
    use crate::storage::{Batch as WriteBatch, Store as _};
    use crate::testing::{NOON_MS, SHARD, add, limits, messages};

    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(1),
        generation: 1,
    };

    /// Returns a store with these commands applied, plus one read mark for Bob.
    fn store_with(commands: Vec<command::Command>) -> MemoryStore {
        let store = MemoryStore::new();
        let machine = UserShard {
            shard: SHARD,
            shards: 1,
            secret: ClusterSecret::default(),
        };
        let batch = Batch {
            time_ms: NOON_MS,
            limits: Some(Limits {
                queue_entries_max: 10_000,
                sender_ids_max: 10_000,
                ..limits()
            }),
            commands: commands
                .into_iter()
                .map(|command| Command {
                    command: Some(command),
                })
                .collect(),
            ..Batch::default()
        };
        let mut txn = Txn::new(&store, STATE_PREFIX);
        machine.apply(&mut txn, &batch).unwrap();
        let mark = Key::ReadMark(STATE_PREFIX, UserRef::new("bob"), UserHash([0xab; 16]));
        txn.put_row(&mark, &ReadMarkRow { up_to_seq: 3 });
        store.write(WriteBatch(txn.into_ops())).unwrap();
        store
    }

    /// Returns all pages, and their rows as (kind, JSON).
    fn export(
        store: &MemoryStore,
        user_id: UserRef<'_>,
    ) -> (Vec<UserExport>, Vec<(String, Value)>) {
        let reader = Reader::new(store, STATE_PREFIX);
        let mut pages = vec![export_page(&reader, user_id, b"").unwrap()];
        while let Some(last) = pages.last().filter(|last| !last.next_page_token.is_empty()) {
            pages.push(export_page(&reader, user_id, &last.next_page_token).unwrap());
        }
        let rows = pages.iter().flat_map(|page| &page.rows);
        let rows = rows.map(|row| (row.kind.clone(), serde_json::from_str(&row.json).unwrap()));
        let rows = rows.collect();
        (pages, rows)
    }

    #[test]
    fn export_contains_everything_except_device_keys() {
        let store = store_with(vec![add("bob"), add("bobby"), messages("bob", 1..=2)]);
        let (_, rows) = export(&store, UserRef::new("bob"));
        let kinds: Vec<&str> = rows.iter().map(|(kind, _)| kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["account", "device", "message", "message", "read_mark"]
        );
        let (_, message) = &rows[2];
        assert_eq!(
            (&message["from"], &message["seq"]),
            (&json!("alice"), &json!(1))
        );
        assert_eq!(message["body_base64"], STANDARD.encode("ten bytes!"));
        assert_eq!(rows[4].1["sender_hash"], "ab".repeat(16));
        assert!(rows[1].1.get("key_hash").is_none());
        assert_eq!(export(&store, UserRef::new("carol")).1, []);
    }

    /// Pages are limited in size, and together they contain each row exactly once.
    #[test]
    fn each_page_resumes_after_the_previous_one() {
        let count = 2 * EXPORT_ROWS_MAX as u64;
        let sends = (1..=count).step_by(100);
        let sends = sends.map(|first| messages("bob", first..=first + 99));
        let store = store_with(std::iter::once(add("bob")).chain(sends).collect());
        let (pages, rows) = export(&store, UserRef::new("bob"));
        assert_eq!(pages.len(), 3);
        assert!(pages.iter().all(|page| page.rows.len() <= EXPORT_ROWS_MAX));
        assert!(
            pages
                .iter()
                .all(|page| page.encoded_len() < 2 * PAGE_BYTES_MAX)
        );
        let seqs = rows.iter().filter_map(|(_, row)| row["seq"].as_u64());
        assert!(seqs.eq(1..=count));
    }
}
