//! The parts of rows that a phone number's next owner inherits. Each function names what is kept,
//! so a new field is cleared.

use roost_proto::storage::{AccountSettings, MembershipRow, ReceiptInbox, User};

/// Keeps the queue and the counters that must not repeat. The registration replaces the devices.
pub(super) fn user(old: User) -> User {
    User {
        incarnation: old.incarnation,
        next_device: old.next_device,
        devices: old.devices,
        idle_device_job: old.idle_device_job,
        queue: old.queue,
        cleanup: old.cleanup,
        history: old.history,
        receipts: ReceiptInbox {
            next_revision: old.receipts.next_revision,
            ..ReceiptInbox::default()
        },
        ..User::default()
    }
}

/// Keeps the accounting of files and groups, and the budget that a registration must not refill.
pub(super) fn settings(old: AccountSettings) -> AccountSettings {
    AccountSettings {
        media_bytes: old.media_bytes,
        history_media_bytes: old.history_media_bytes,
        media_job: old.media_job,
        last_scanned_media_id: old.last_scanned_media_id,
        next_media_expiry_ms: old.next_media_expiry_ms,
        groups: old.groups,
        app_groups: old.app_groups,
        groups_added_by_strangers: old.groups_added_by_strangers,
        lookup_budget_refilled_ms: old.lookup_budget_refilled_ms,
        predecessor_erased_ms: old.predecessor_erased_ms,
        ..AccountSettings::default()
    }
}

/// Keeps the membership, but not how far the group was read.
pub(super) fn membership(old: MembershipRow) -> MembershipRow {
    MembershipRow {
        name: old.name,
        member_number: old.member_number,
        incarnation: old.incarnation,
        inviter_hash: old.inviter_hash,
        is_inviter_stranger: old.is_inviter_stranger,
        joined_at: old.joined_at,
        is_message_request: old.is_message_request,
        ..MembershipRow::default()
    }
}
