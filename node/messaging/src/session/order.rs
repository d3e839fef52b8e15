//! Limits the influence of a client on the order of its messages. See "The order of a chat" in
//! `docs/reference/protocol.md`.

use roost_proto::v1::{RestoreInfo, Send};
use roost_state::shard::{CLOCK_AHEAD_MAX_MS, first_ref};
use tokio::time::Instant;

/// Maximum time by which a sender can move a message past the time of their own shard.
const LEAD_MAX_MS: u64 = 30_000;

/// An estimate of the time of the sender's shard. The messages that the sender receives have their
/// refs from that clock, so it must be the limit even if it is far ahead.
#[derive(Clone, Copy)]
pub(super) struct ShardTime {
    ms: u64,
    read_at: Instant,
}

impl ShardTime {
    pub(super) fn new(ms: u64) -> Self {
        let read_at = Instant::now();
        Self { ms, read_at }
    }

    pub(super) fn now_ms(self) -> u64 {
        self.ms + self.read_at.elapsed().as_millis() as u64
    }
}

/// Returns `SendItem.after_order`, which is 0 in the usual case that the send time implies it.
pub(super) fn after(send: &Send, shard_time_ms: u64) -> u64 {
    let implied = first_ref(send.sent_at_ms);
    let max = first_ref(shard_time_ms + LEAD_MAX_MS);
    if send.after_order < implied && implied <= max {
        0
    } else {
        send.after_order.max(implied).min(max)
    }
}

/// Returns the restores that may have lost the message, because it was written before them.
pub(super) fn later_restores<'a>(
    send: &Send,
    restores: &'a [RestoreInfo],
) -> impl Iterator<Item = &'a RestoreInfo> {
    let sent_at_ms = send.sent_at_ms;
    let is_later = move |it: &&RestoreInfo| sent_at_ms <= it.restored_ms + CLOCK_AHEAD_MAX_MS;
    restores.iter().filter(is_later)
}

/// Returns a direct message's `SendItem.original_order`, which is 0 unless a restore may have lost
/// it. A lost message is newer than the backup, so it cannot be placed before that.
pub(super) fn original(send: &Send, restores: &[RestoreInfo]) -> u64 {
    match later_restores(send, restores).map(|it| it.backup_ms).min() {
        Some(backup_ms) if send.original_order > 0 => send.original_order.max(first_ref(backup_ms)),
        Some(_) | None => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_800_000_000_000;

    #[test]
    fn sender_cannot_move_a_message_far_ahead() {
        let now = first_ref(NOW_MS);
        let max = first_ref(NOW_MS + LEAD_MAX_MS);
        for (sent_at_ms, after_order, expected) in [
            (NOW_MS, 0, 0),
            (NOW_MS, now - 1, 0),
            (NOW_MS, now, now),
            (NOW_MS - 60_000, now + 7, now + 7),
            (NOW_MS, u64::MAX, max),
            (NOW_MS + 60_000, 0, max),
        ] {
            let send = Send {
                sent_at_ms,
                after_order,
                ..Send::default()
            };
            assert_eq!(after(&send, NOW_MS), expected, "{send:?}");
        }
    }

    #[test]
    fn only_a_message_that_a_restore_may_have_lost_keeps_its_order() {
        let backup_ms = NOW_MS - 3_600_000;
        let restores = [RestoreInfo {
            backup_ms,
            restored_ms: NOW_MS,
            id: 1,
        }];
        let lost = first_ref(NOW_MS - 1_000);
        for (sent_at_ms, original_order, restores, expected) in [
            (NOW_MS - 1_000, lost, &restores[..], lost),
            (NOW_MS - 1_000, 0, &restores, 0),
            (NOW_MS - 1_000, 1, &restores, first_ref(backup_ms)),
            (NOW_MS - 1_000, lost, &[], 0),
            (NOW_MS + 3_600_000, lost, &restores, 0),
        ] {
            let send = Send {
                sent_at_ms,
                original_order,
                ..Send::default()
            };
            assert_eq!(original(&send, restores), expected, "{send:?}");
        }
    }
}
