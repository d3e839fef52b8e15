//! The invariants of rows, and the operations with which the parts of `User` keep theirs.

use crate::storage::{
    Alert, CleanupState, Device, GroupRow, History, OutboxHead, Ownership, PushState, Queue,
    ReceiptInbox, SilentRequest, User,
};
use crate::v1::{Envelope, Kind};

/// Returns the first of these rules that does not hold.
fn require<const N: usize>(rules: [(bool, &'static str); N]) -> Result<(), &'static str> {
    let broken = rules.into_iter().find(|(holds, _)| !holds);
    broken.map_or(Ok(()), |(_, rule)| Err(rule))
}

impl User {
    /// Whether all of the account's devices have keys for end-to-end encryption.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.keys_digest != 0
    }

    /// Checks the invariants of all parts, and those between them.
    ///
    /// # Errors
    /// Returns the first rule that does not hold.
    pub fn check(&self) -> Result<(), &'static str> {
        self.queue.check()?;
        self.receipts.check()?;
        self.history.check(&self.queue)?;
        self.push.check(&self.queue)?;
        self.devices.iter().try_for_each(|device| {
            require([
                (device.device < self.next_device, "device < next_device"),
                (
                    device.receipt_revision < self.receipts.next_revision,
                    "receipt_revision < next_revision",
                ),
            ])
        })
    }

    /// Returns the index in `devices` of the device with this number.
    #[must_use]
    pub fn device_index(&self, device: u32) -> Option<usize> {
        self.devices.iter().position(|it| it.device == device)
    }

    /// Returns the seq up to which a device has acknowledged the entries that still exist.
    #[must_use]
    pub fn acked_seq(&self, device: &Device) -> u64 {
        device.cursor_seq.max(self.queue.trimmable_seq)
    }

    /// Returns the seq up to which a device has nothing new to fetch.
    #[must_use]
    pub fn seen_seq(&self, device: &Device) -> u64 {
        self.acked_seq(device).max(device.history_seq)
    }

    /// Returns the alerts whose messages a device can still fetch.
    pub fn pending_alerts(&self, device: &Device, now_ms: u64) -> impl Iterator<Item = &Alert> {
        let seen_seq = self.seen_seq(device);
        let alerts = self.push.alerts.iter();
        alerts.filter(move |it| it.last_seq > seen_seq && now_ms < it.until_ms)
    }

    /// Whether a device has yet to fetch the entry for which a silent push was requested.
    #[must_use]
    pub fn is_pending(&self, device: &Device, request: Option<SilentRequest>) -> bool {
        request.is_some_and(|it| it.seq > self.seen_seq(device))
    }

    /// Whether entries are pending for this service account's webhook.
    #[must_use]
    pub fn has_pending_webhook(&self) -> bool {
        self.webhook.as_ref().is_some_and(|calls| {
            let index = self.device_index(calls.device);
            index.is_some_and(|index| calls.seq > self.acked_seq(&self.devices[index]))
        })
    }
}

impl Queue {
    fn check(&self) -> Result<(), &'static str> {
        let Self {
            next_seq,
            trimmable_seq,
            trimmed_seq,
            delivered_seq,
            receipts_issued_seq,
            entries,
            ..
        } = *self;
        require([
            (trimmed_seq <= trimmable_seq, "trimmed_seq <= trimmable_seq"),
            (trimmable_seq < next_seq, "trimmable_seq < next_seq"),
            (
                receipts_issued_seq <= delivered_seq,
                "receipts_issued_seq <= delivered_seq",
            ),
            (
                entries < next_seq.saturating_sub(trimmed_seq),
                "entries fit between trimmed_seq and next_seq",
            ),
            (
                entries > 0 || self.bytes == 0,
                "an empty queue has no bytes",
            ),
        ])
    }

    /// Returns the seq of the newest entry, which may no longer exist.
    #[must_use]
    pub fn last_seq(&self) -> u64 {
        self.next_seq - 1
    }

    /// Counts a new entry of `bytes`, and returns its seq.
    pub fn push(&mut self, bytes: u64) -> u64 {
        self.entries += 1;
        self.bytes += bytes;
        self.next_seq += 1;
        self.last_seq()
    }

    /// Whether any device has acknowledged an entry. Valid only for entries that still exist.
    #[must_use]
    pub fn is_delivered(&self, seq: u64) -> bool {
        seq <= self.delivered_seq
    }

    /// Returns the seq after which the entries are that no device has acknowledged.
    #[must_use]
    pub fn undelivered_after(&self) -> u64 {
        self.delivered_seq.max(self.trimmable_seq)
    }

    /// Advances the delivered mark past the newest entry if all earlier entries are delivered. The
    /// newest entry must not have a sender. Afterward, new devices skip the entry, and it can be
    /// evicted if the queue is full.
    pub fn mark_newest_delivered(&mut self) {
        if self.delivered_seq + 1 == self.last_seq() {
            self.receipts_issued_seq += u64::from(self.receipts_issued_seq == self.delivered_seq);
            self.delivered_seq += 1;
        }
    }

    /// Whether all entries that no device needs are deleted and all senders have been notified.
    #[must_use]
    pub fn is_trimmed_and_reported(&self) -> bool {
        self.trimmed_seq == self.trimmable_seq && self.receipts_issued_seq == self.delivered_seq
    }
}

impl CleanupState {
    /// Makes the next expiry pass due at `due_ms` or earlier.
    pub fn lower_next_pass(&mut self, due_ms: u64) {
        if self.expiry_next_ms == 0 || due_ms < self.expiry_next_ms {
            self.expiry_next_ms = due_ms;
        }
    }
}

impl ReceiptInbox {
    fn check(&self) -> Result<(), &'static str> {
        require([
            (
                self.dropped_revision.max(self.lost_revision) < self.next_revision,
                "missing revisions < next_revision",
            ),
            (
                self.bytes > 0 || self.since_ms == 0,
                "an empty inbox has no since_ms",
            ),
        ])
    }

    /// Returns the revision of the newest receipt, which may no longer exist.
    #[must_use]
    pub fn last_revision(&self) -> u64 {
        self.next_revision - 1
    }

    /// Counts a new row of `bytes` that is written at `now_ms`.
    pub fn add(&mut self, bytes: u64, now_ms: u64) {
        if self.bytes == 0 {
            self.since_ms = now_ms;
        }
        self.bytes += bytes;
    }

    /// Subtracts deleted rows of `bytes`.
    ///
    /// # Panics
    /// If they were never counted.
    pub fn remove(&mut self, bytes: u64) {
        self.bytes = (self.bytes.checked_sub(bytes)).expect("a deleted receipt was never counted");
        if self.bytes == 0 {
            self.since_ms = 0;
        }
    }
}

impl PushState {
    fn check(&self, queue: &Queue) -> Result<(), &'static str> {
        let is_valid = |it: &Alert| it.first_seq <= it.last_seq && it.last_seq < queue.next_seq;
        require([
            (self.urgent_seq < queue.next_seq, "urgent_seq < next_seq"),
            (self.alerts.iter().all(is_valid), "alerts are in the queue"),
        ])
    }
}

impl History {
    fn check(&self, queue: &Queue) -> Result<(), &'static str> {
        require([
            (
                self.seq <= queue.receipts_issued_seq,
                "history is delivered and reported",
            ),
            (
                self.entries > 0 || self.bytes == 0,
                "an empty history has no bytes",
            ),
        ])
    }

    /// Returns the highest seq that acks may delete.
    #[must_use]
    pub fn released_seq(&self) -> u64 {
        self.window.map_or(u64::MAX, |window| window.released_seq)
    }
}

impl Ownership {
    /// Whether entry `seq` of `user`'s queue is one of their own messages or account notices from
    /// before the last registration. Nobody may read those.
    #[must_use]
    pub fn discards(&self, user: &str, seq: u64, message: &Envelope) -> bool {
        let is_own = message.from == user || message.kind() == Kind::Notice;
        seq <= self.discarded_copies_seq
            && (!message.to.is_empty() || is_own && message.group.is_empty())
    }
}

impl GroupRow {
    /// Checks the row's invariants.
    ///
    /// # Errors
    /// Returns the first rule that does not hold.
    pub fn check(&self) -> Result<(), &'static str> {
        let newest = self.pruned_seq.max(self.last_removal_seq);
        require([(newest < self.next_seq, "recorded seqs < next_seq")])
    }
}

impl OutboxHead {
    /// Checks the row's invariants.
    ///
    /// # Errors
    /// Returns the first rule that does not hold.
    pub fn check(&self) -> Result<(), &'static str> {
        require([
            (
                self.rows < self.next_number.saturating_sub(self.trimmed_number),
                "rows fit between trimmed_number and next_number",
            ),
            (
                self.rows > 0 || self.copy_bytes == 0,
                "an empty outbox has no bytes",
            ),
        ])
    }
}
