//! A single attachment or watch: its queue and receipt positions, its credits, and the pushes sent
//! to it.

use roost_base::ids::{DeviceId, NodeId, UserRef};
use roost_base::metrics;
use roost_proto::peer::{
    AttachRequest, AttachmentEnded, EphemeralRequest, GrantCredits, MemoryReturned, Push, push,
};
use roost_proto::storage::{Entry, User};
use roost_proto::v1::{self, Code, Epoch};
use roost_state::shard::read::Reader;
use roost_state::storage;

use super::DeliveryTarget;
use crate::peer::{LinkId, LinkPushes};
use crate::replica::clock::ShardClock;

/// Maximum number of entries per push.
const ENTRIES_PER_PAGE: usize = 128;
/// Maximum bytes of bodies or receipts per push, unless a single entry or receipt is larger. A
/// WebSocket keeps a buffer of the size of its largest frame, so this counts against the memory of
/// an idle session.
const BYTES_PER_PAGE: u64 = 32 * 1024;
/// Memory that an entry in flight needs in addition to its body, in bytes.
pub const ENTRY_OVERHEAD_BYTES: u64 = 512;
/// Maximum number of receipts per push.
const RECEIPTS_PER_PAGE: usize = 256;

/// A session's attachment on the leader.
pub(super) struct Attachment {
    pub(super) link: LinkId,
    pub(super) id: u64,
    pub(super) device: DeviceId,
    pub(super) rank: Rank,
    pushes: LinkPushes,
    queue: Option<QueueState>,
    /// The last receipt revision that was pushed. `None` if the session did not request receipts.
    receipts_after: Option<u64>,
    /// Credits for receipts, ephemeral events, and pushes that only list expired entries. These do
    /// not count against the entry window.
    notice_credits: i64,
}

struct QueueState {
    incarnation: u64,
    next_seq: u64,
    /// Seq ranges immediately before `next_seq` that hold copies of the device's own messages. They
    /// are reported with the next push, but do not trigger a push, because the client would then
    /// have to acknowledge every message that it sends.
    own_ranges: Vec<v1::Range>,
    /// Whether the session has yet to reach the end of the queue. When it does, `own_ranges` is
    /// reported immediately, so that the client knows it has caught up.
    is_catching_up: bool,
    entry_credits: i64,
    byte_credits: i64,
    /// See [`AttachRequest::memory_bytes`].
    memory_credits: u64,
    /// Whether the next entry did not fit, and the session has not granted memory since.
    needs_memory: bool,
}

/// Orders a device's attachments by age: first by when the client started, then by when the session
/// started. The arrival order of the attach requests is irrelevant.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    client: (u64, u64, u64),
    session: (u64, u64, u64),
}

impl Rank {
    fn from_request(request: &AttachRequest) -> Self {
        /// Two replicas may be leader in the same term, one after the other. The replica with the
        /// lower id comes first.
        fn sort_key(epoch: Epoch) -> (u64, u64, u64) {
            (epoch.term, epoch.replica, epoch.counter)
        }
        let session = request.epoch.unwrap_or_default();
        Self {
            client: sort_key(request.client_epoch.unwrap_or(session)),
            session: sort_key(session),
        }
    }
}

impl Attachment {
    /// Creates an attachment from a session's request.
    pub(super) fn new(
        request: &AttachRequest,
        receipts_after: u64,
        target: DeliveryTarget,
    ) -> Self {
        let queue = request.cursor.map(|cursor| QueueState {
            incarnation: cursor.incarnation,
            next_seq: cursor.seq + 1,
            own_ranges: Vec::new(),
            is_catching_up: true,
            entry_credits: i64::from(request.window_entries),
            byte_credits: i64::try_from(request.window_bytes).unwrap_or(i64::MAX),
            memory_credits: request.memory_bytes,
            needs_memory: false,
        });
        Self {
            link: target.link,
            id: request.attachment,
            device: DeviceId(request.device),
            rank: Rank::from_request(request),
            pushes: target.pushes,
            queue,
            receipts_after: request.wants_receipts.then_some(receipts_after),
            notice_credits: i64::from(request.window_notifications),
        }
    }

    pub(super) fn has_id(&self, link: LinkId, id: u64) -> bool {
        self.link == link && self.id == id
    }

    /// Whether this is a watch, which does not receive the queue and does not displace other
    /// sessions.
    pub(super) fn is_watch(&self) -> bool {
        self.queue.is_none()
    }

    /// Whether entries or receipts are pushed to this session. A send-only session gets only one
    /// push, when its attachment closes.
    pub(super) fn receives_pushes(&self) -> bool {
        self.queue.is_some() || self.receipts_after.is_some()
    }

    /// Whether the two attachments conflict. A device has at most one attachment, plus any number
    /// of watches.
    pub(super) fn conflicts_with(&self, other: &Self) -> bool {
        !self.is_watch() && !other.is_watch() && self.device == other.device
    }

    pub(super) fn grant(&mut self, grant: &GrantCredits) {
        self.notice_credits += i64::from(grant.notifications);
        if let Some(queue) = &mut self.queue {
            queue.entry_credits += i64::from(grant.entries);
            queue.byte_credits += i64::try_from(grant.bytes).unwrap_or(i64::MAX);
            queue.memory_credits = queue.memory_credits.saturating_add(grant.memory_bytes);
            queue.needs_memory &= grant.memory_bytes == 0;
        }
        if grant.reclaims_memory {
            self.return_memory(0);
        }
    }

    /// Returns all memory credits to the session, and asks for `needed_bytes` unless that is 0.
    fn return_memory(&mut self, needed_bytes: u64) {
        if let Some(queue) = &mut self.queue {
            queue.needs_memory |= needed_bytes > 0;
            let bytes = std::mem::take(&mut queue.memory_credits);
            self.push(push::Push::MemoryReturned(MemoryReturned {
                bytes,
                needed_bytes,
            }));
        }
    }

    /// Sends the final push. If there is no error, the session reattaches.
    pub(super) fn close(&self, error: Option<v1::Error>, leader: Option<NodeId>) {
        let leader = leader.map(|node| node.to_string()).unwrap_or_default();
        self.push(push::Push::AttachmentEnded(AttachmentEnded {
            error,
            leader,
        }));
    }

    /// Pushes one page of entries. Returns true if there may be more.
    pub(super) fn push_entries(
        &mut self,
        reader: &Reader<'_>,
        clock: &ShardClock,
        user: (UserRef<'_>, &User),
    ) -> Result<bool, storage::Error> {
        let Some(queue) = &mut self.queue else {
            return Ok(false);
        };
        let is_up_to_date = queue.next_seq >= user.1.queue.next_seq && !queue.is_catching_up;
        if is_up_to_date
            || queue.entry_credits <= 0
            || queue.byte_credits <= 0
            || queue.needs_memory
        {
            return Ok(false);
        }
        let mut max_entries =
            ENTRIES_PER_PAGE.min(usize::try_from(queue.entry_credits).unwrap_or(ENTRIES_PER_PAGE));
        let max_bytes = BYTES_PER_PAGE.min(queue.byte_credits.unsigned_abs());
        let max_bytes = max_bytes.min(queue.memory_credits);
        // Each repetition reads fewer entries.
        let (page, own_ranges) = loop {
            let mut page = reader.entries_of(user, queue.next_seq, max_entries, max_bytes)?;
            let mut own_ranges = queue.own_ranges.clone();
            page.remove_own_copies(self.device, &mut own_ranges);
            match count_fitting(&page.entries, queue.memory_credits) {
                all if all == page.entries.len() => break (page, own_ranges),
                0 => {
                    self.return_memory(memory_bytes(&page.entries[0].1));
                    return Ok(false);
                }
                count => max_entries = count,
            }
        };
        let should_report_own = queue.is_catching_up && !page.hit_limit && !own_ranges.is_empty();
        if page.entries.is_empty() && page.skipped.is_empty() && !should_report_own {
            (queue.next_seq, queue.own_ranges) = (page.next_seq, own_ranges);
            queue.is_catching_up &= page.hit_limit;
            return Ok(page.hit_limit);
        }
        if page.entries.is_empty() {
            if self.notice_credits <= 0 {
                return Ok(false);
            }
            self.notice_credits -= 1;
        }
        let are_gaps_short_lived = page.are_gaps_short_lived();
        let history_seq = page.history_seq(self.device);
        let entries = prepare_entries(page.entries, history_seq, clock.now_ms());
        let bytes: usize = entries.iter().map(body_bytes).sum();
        (queue.next_seq, queue.own_ranges) = (page.next_seq, Vec::new());
        queue.is_catching_up &= page.hit_limit;
        queue.entry_credits -= entries.len() as i64;
        queue.byte_credits -= bytes as i64;
        queue.memory_credits -= bytes as u64 + entries.len() as u64 * ENTRY_OVERHEAD_BYTES;
        let mut skipped = [&own_ranges[..], &page.skipped].concat();
        skipped.sort_unstable_by_key(|range| range.first);
        let entries = v1::Entries {
            incarnation: queue.incarnation,
            entries,
            skipped,
            own: own_ranges,
            are_gaps_short_lived,
            history_seq,
        };
        self.push(push::Push::Entries(entries));
        Ok(page.hit_limit)
    }

    /// Like [`Attachment::push_entries`], but for receipts.
    pub(super) fn push_receipts(
        &mut self,
        reader: &Reader<'_>,
        user: (UserRef<'_>, &User),
    ) -> Result<bool, storage::Error> {
        let Some(after) = self.receipts_after else {
            return Ok(false);
        };
        let receipts_max = RECEIPTS_PER_PAGE.min(usize::try_from(self.notice_credits).unwrap_or(0));
        if receipts_max == 0 {
            return Ok(false);
        }
        let page = reader.receipts_of(user, after, receipts_max, BYTES_PER_PAGE)?;
        let last = page.receipts.last().map(|receipt| receipt.revision);
        let revision_reached = last.unwrap_or(page.missed_up_to);
        if revision_reached <= after {
            return Ok(false);
        }
        self.receipts_after = Some(revision_reached);
        self.notice_credits -= notice_cost(&page);
        self.push(push::Push::Receipts(page));
        Ok(revision_reached + 1 < user.1.receipts.next_revision)
    }

    /// Pushes an ephemeral event if the session has a credit for it.
    pub(super) fn push_ephemeral(&mut self, event: &EphemeralRequest) -> bool {
        let has_credit = !self.is_watch() && self.notice_credits > 0;
        if has_credit {
            self.notice_credits -= 1;
            self.push(push::Push::Ephemeral(Box::new(event.clone())));
        }
        has_credit
    }

    fn push(&self, push: push::Push) {
        // Sending fails if the link is closed. `link_closed` then removes the attachment.
        drop(self.pushes.send(Push {
            attachment: self.id,
            push: Some(push),
        }));
    }
}

/// Converts stored entries to their wire form and records the delivery latency of those that are
/// not history.
fn prepare_entries(entries: Vec<(u64, Entry)>, history_seq: u64, now_ms: u64) -> Vec<v1::Entry> {
    let latency = metrics::DELIVERY_LATENCY.handle();
    let entries = entries.into_iter().map(|(seq, entry)| {
        if seq > history_seq {
            latency.record(now_ms.saturating_sub(entry.accepted_ms) as f64 / 1_000.0);
        }
        let envelope = entry.envelope;
        v1::Entry { seq, envelope }
    });
    entries.collect()
}

/// Returns the bytes that an entry consumes in a session's window.
#[must_use]
pub fn body_bytes(entry: &v1::Entry) -> usize {
    entry
        .envelope
        .as_ref()
        .map_or(0, v1::Envelope::content_bytes)
}

/// Returns the memory credits that an entry consumes.
fn memory_bytes(entry: &Entry) -> u64 {
    let body_bytes = entry.envelope.as_ref().map_or(0, |it| it.content_bytes());
    body_bytes as u64 + ENTRY_OVERHEAD_BYTES
}

/// Returns how many of the first entries fit into `memory_credits`.
fn count_fitting(entries: &[(u64, Entry)], memory_credits: u64) -> usize {
    let remainders = entries.iter().scan(memory_credits, |left, (_, entry)| {
        *left = left.checked_sub(memory_bytes(entry))?;
        Some(())
    });
    remainders.count()
}

/// Returns the notice credits that a push of receipts consumes.
fn notice_cost(receipts: &v1::Receipts) -> i64 {
    receipts.receipts.len().max(1) as i64
}

pub(super) fn rejection(code: Code, message: &str, retryable: bool) -> v1::Error {
    v1::Error {
        code: code.into(),
        message: message.to_owned(),
        retryable,
        ..v1::Error::default()
    }
}
