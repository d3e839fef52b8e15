//! Converts a user's rows to the JSON objects of an export. Secrets are omitted.
//!
//! The patterns over the fields are exhaustive, so that new data does not compile until it is
//! exported or deliberately left out.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_base::ids::UserHash;
use roost_proto::accounts::Profile;
use roost_proto::admin::ExportedRow;
use roost_proto::content::{Body, Content};
use roost_proto::storage::{
    AccessList, AccountSettings, Entry, Media, Number, ReadMarkRow, ReceiptRow, User,
};
use roost_proto::v1::{ChatState, Contact, Kind};
use serde_json::{Value, json};

type Objects = Vec<ExportedRow>;

/// Returns a single object of this kind.
pub(super) fn object(kind: &str, json: Value) -> Objects {
    vec![ExportedRow {
        kind: kind.to_owned(),
        json: json.to_string(),
    }]
}

/// Converts a user's entry in a group's access list.
pub(crate) fn restriction(group: &str, list: AccessList, number: u64) -> Objects {
    match list {
        AccessList::Mutes => object("mute", json!({ "group": group, "ends_ms": number })),
        AccessList::Bans => object("ban", json!({ "group": group })),
        // A former membership is exported from the user's own `Departure` row.
        AccessList::Peers | AccessList::FormerMembers | AccessList::Unspecified => Vec::new(),
    }
}

/// Omits the groups that earlier owners have left.
pub(super) fn departure(user: &User, key: (String, u64, String), _: Number) -> Objects {
    let (_, left_ms, group) = key;
    if left_ms <= user.owner.since_ms {
        return Vec::new();
    }
    object(
        "former_membership",
        json!({ "group": group, "left_ms": left_ms }),
    )
}

pub(super) fn user(_: &User, user_id: String, user: User) -> Objects {
    let account = json!({
        "user": user_id,
        "incarnation": user.incarnation,
        "queued_entries": user.queue.entries,
        "queued_bytes": user.queue.bytes,
        "suspended": user.suspended,
    });
    let devices = user.devices.iter().flat_map(|device| {
        let json = json!({
            "device": device.device,
            "name": device.name,
            "cursor_seq": device.cursor_seq,
            "receipt_revision": device.receipt_revision,
            "last_seen_day": device.last_seen_day,
            "has_password": device.has_password,
        });
        object("device", json)
    });
    object("account", account)
        .into_iter()
        .chain(devices)
        .collect()
}

pub(super) fn read_mark(_: &User, (_, sender): (String, UserHash), mark: ReadMarkRow) -> Objects {
    let json = json!({ "sender_hash": hex::encode(sender.0), "up_to_seq": mark.up_to_seq });
    object("read_mark", json)
}

pub(super) fn receipt(_: &User, _: (String, u64), row: ReceiptRow) -> Objects {
    let receipt = row.receipt.unwrap_or_default();
    let ranges: Vec<_> = receipt
        .ranges
        .iter()
        .map(|it| [it.first, it.last])
        .collect();
    let json = json!({
        "status": receipt.status().as_str_name(),
        "peer": receipt.peer,
        "incarnation": receipt.incarnation,
        "up_to_seq": receipt.up_to_seq,
        "exactly": ranges,
        "written_ms": row.written_ms,
    });
    object("receipt", json)
}

pub(super) fn chat_state(_: &User, (_, chat): (String, String), state: ChatState) -> Objects {
    let json = json!({
        "chat": chat,
        "is_pinned": state.is_pinned(),
        "is_muted": state.is_muted(),
        "is_archived": state.is_archived(),
        "is_accepted": state.is_accepted(),
        "is_deleted": state.is_deleted(),
        "cleared_ms": state.deleted.map(|flag| flag.changed_ms),
    });
    object("chat", json)
}

pub(super) fn profile(_: &User, _: String, profile: Profile) -> Objects {
    let Profile {
        name,
        avatar,
        avatar_type,
        contacts_only,
        is_unlisted,
        // Derived from the avatar.
        avatar_id: _,
        // Stored in the settings.
        last_seen_ms: _,
    } = profile;
    let json = json!({
        "name": name,
        "avatar_type": avatar_type,
        "avatar_base64": STANDARD.encode(avatar),
        "contacts_only": contacts_only,
        "is_unlisted": is_unlisted,
    });
    object("profile", json)
}

/// Omits the files of earlier owners. An upload counts as its device's release.
pub(super) fn file(user: &User, (owner, id): (String, String), media: Media) -> Objects {
    let mut releases = media.released_by.iter().filter(|it| it.user == owner);
    if releases.any(|it| (1..user.owner.since_device).contains(&it.device)) {
        return Vec::new();
    }
    let json = json!({
        "id": id, "type": media.r#type, "size": media.size, "reader": media.reader,
        "expires_ms": media.expires_ms,
    });
    object("file", json)
}

pub(super) fn settings(_: &User, _: String, settings: AccountSettings) -> Objects {
    let AccountSettings {
        lock_hash,
        push_targets,
        last_seen_ms,
        used_tokens,
        service,
        device_records,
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
        report_hashes: _,
        moderated_hashes: _,
        predecessor_erased_ms: _,
    } = settings;
    let targets = push_targets.iter().map(|target| {
        let service = target.service().as_str_name();
        json!({ "device": target.device, "service": service, "token": target.token })
    });
    let records = device_records
        .iter()
        .map(|it| json!({ "device": it.device, "record_base64": STANDARD.encode(&it.record) }));
    let logins_ms: Vec<_> = used_tokens.iter().map(|token| token.used_ms).collect();
    object(
        "settings",
        json!({
            "has_registration_lock": !lock_hash.is_empty(),
            "push_targets": targets.collect::<Vec<_>>(),
            "device_records": records.collect::<Vec<_>>(),
            "last_seen_ms": last_seen_ms,
            "recent_logins_ms": logins_ms,
            "has_webhook": service.is_some_and(|service| service.webhook.is_some()),
        }),
    )
}

pub(super) fn contact(_: &User, (_, user): (String, String), contact: Contact) -> Objects {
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
    object(
        "contact",
        json!({
            "user": user,
            "name": name,
            "groups": groups,
            "is_subscribed": is_subscribed,
            "is_subscriber": is_subscriber,
            "is_pending_out": is_pending_out,
            "is_pending_in": is_pending_in,
            "is_listed": is_listed,
        }),
    )
}

pub(super) fn entry(user: &User, (user_id, seq): (String, u64), entry: Entry) -> Objects {
    let envelope = entry.envelope.unwrap_or_default();
    if seq <= user.queue.trimmable_seq || user.owner.discards(&user_id, seq, &envelope) {
        return Vec::new();
    }
    let mut fields = json!({
        "seq": seq,
        "id": envelope.id,
        "from": envelope.from,
        "device": envelope.device,
        "sent_at_ms": envelope.sent_at_ms,
        "accepted_ms": entry.accepted_ms,
        "expires_ms": entry.expires_ms,
    });
    if let Some(message_ref) = envelope.message_ref {
        fields["ref_seq"] = message_ref.seq.into();
    }
    if !envelope.to.is_empty() {
        fields["to"] = envelope.to.clone().into();
    }
    if !envelope.group.is_empty() {
        fields["group"] = envelope.group.clone().into();
    }
    let text = match envelope.kind() {
        Kind::Text | Kind::Unspecified => std::str::from_utf8(&envelope.body).ok(),
        Kind::Data | Kind::Notice | Kind::Stanza | Kind::File | Kind::Custom => None,
        Kind::Encrypted => {
            fields["wrapped_keys_base64"] = STANDARD.encode(&envelope.wrapped_keys).into();
            None
        }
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
            Body::Text(_) | Body::Data | Body::Redacted | Body::Encrypted | Body::Unsupported => {}
        }
    }
    object("message", fields)
}
