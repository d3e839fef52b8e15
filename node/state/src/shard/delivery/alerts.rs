//! A user's alerts: the unread messages that deserve a notification.
//!
//! An alert lasts from its message's arrival until the message is read, deleted, muted or cleared,
//! even after every device has fetched it. The list is bounded by merging alerts, so it may cover
//! a message that is no longer unread, but never misses one.

use std::cmp::Reverse;

use roost_proto::storage::Alert;

/// Maximum number of alerts per chat. Beyond that, the oldest are merged, and a deletion no longer
/// withdraws them.
const CHAT_ALERTS_MAX: usize = 8;

/// Maximum number of alerts per user. Beyond that, the busiest chat's are merged. With more unread
/// chats than this, the oldest ones, strangers' first, can no longer be withdrawn or retracted.
const ALERTS_MAX: usize = 32;

/// `Alert.chat_hash` of the alert for the chats that did not fit.
const OTHER_CHATS: u64 = 0;

/// A change to the unread messages of a chat.
#[derive(Clone, Copy)]
pub(crate) enum Change {
    /// The entries up to this seq were read, cleared, muted or blocked.
    Settled(u64),
    /// The message with this ref was deleted.
    Deleted(u64),
    /// The message with this ref was edited.
    Edited(u64),
}

/// Adds the alert for a new message.
pub(super) fn add(alerts: &mut Vec<Alert>, alert: Alert) {
    alerts.push(alert);
    if in_chat(alerts, alert.chat_hash).count() > CHAT_ALERTS_MAX {
        merge_oldest(alerts, alert.chat_hash);
    }
    while alerts.len() > ALERTS_MAX {
        let rank = |index: &usize| {
            let alert = &alerts[*index];
            let count = in_chat(alerts, alert.chat_hash).count();
            let is_tracked = alert.chat_hash != OTHER_CHATS;
            (count, is_tracked, alert.is_from_stranger, Reverse(*index))
        };
        let index = (0..alerts.len()).max_by_key(rank).unwrap_or(0);
        if !merge_oldest(alerts, alerts[index].chat_hash) {
            alerts[index].chat_hash = OTHER_CHATS;
        }
    }
}

/// Applies a change to a chat's alerts. Returns the seqs of the entries that it may affect, from
/// the first to the last.
pub(super) fn apply(alerts: &mut Vec<Alert>, chat_hash: u64, change: Change) -> Option<(u64, u64)> {
    let mut affected = None;
    alerts.retain_mut(|alert| {
        let is_affected = match change {
            Change::Settled(seq) => alert.first_seq <= seq,
            Change::Deleted(it) | Change::Edited(it) => {
                (alert.first_ref..=alert.last_ref).contains(&it)
            }
        };
        if alert.chat_hash != chat_hash || !is_affected {
            return true;
        }
        affected.get_or_insert((alert.first_seq, 0)).1 = alert.last_seq;
        match change {
            Change::Settled(seq) => {
                alert.first_seq = seq.saturating_add(1);
                seq < alert.last_seq
            }
            Change::Deleted(_) => alert.first_ref < alert.last_ref,
            Change::Edited(_) => true,
        }
    });
    affected
}

/// Merges a chat's two oldest alerts. Returns false if it has fewer.
fn merge_oldest(alerts: &mut Vec<Alert>, chat_hash: u64) -> bool {
    let [first, second, ..] = in_chat(alerts, chat_hash).collect::<Vec<_>>()[..] else {
        return false;
    };
    let (older, newer) = (alerts[first], alerts[second]);
    alerts[second] = Alert {
        first_seq: older.first_seq.min(newer.first_seq),
        first_ref: older.first_ref.min(newer.first_ref),
        last_ref: older.last_ref.max(newer.last_ref),
        until_ms: older.until_ms.max(newer.until_ms),
        is_from_stranger: older.is_from_stranger && newer.is_from_stranger,
        ..newer
    };
    alerts.remove(first);
    true
}

/// Returns the indexes of a chat's alerts.
fn in_chat(alerts: &[Alert], chat_hash: u64) -> impl Iterator<Item = usize> {
    (0..alerts.len()).filter(move |index| alerts[*index].chat_hash == chat_hash)
}
