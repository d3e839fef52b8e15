//! Tracks messages whose delivery status a caller is waiting for. Incoming receipts complete these
//! waits. If receipts may have been missed, the client queries the status by message id and message
//! ref (`Send.status_of`).
//!
//! The server pushes receipts from the time it sends a `Watching` frame until the connection ends.
//! This period is called a *watch*. A receipt can arrive before the response to its message, so the
//! client retains the receipts of the current watch, up to a limit. A message sent during the
//! current watch therefore does not need a query. The status of every other message is queried.
//! Until the response to that query arrives, receipts are not applied to the message, because a
//! receipt does not cover messages that were already reported as expired.

use std::collections::HashMap;

use roost_api::v1::{self, Status};
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::backoff::Backoff;
use crate::error::{Error, ServerError};
use crate::message::{Cursor, Receipt, SendResult};
use crate::pending_limits::Permit;
use crate::send_window::Window;
use crate::status_queries::StatusQueries;

/// Maximum number of conversations whose receipts are retained. At the limit, all retained receipts
/// are discarded and the client queries every tracked message.
const WATERMARKS_MAX: usize = 4096;
/// Maximum number of ranges retained per conversation. Exceeding it discards all retained receipts,
/// and the client queries every tracked message.
const RANGES_MAX: usize = 1024;

pub(crate) type Reply = oneshot::Sender<Result<SendResult, Error>>;

#[derive(Debug)]
pub(crate) struct ReceiptTracker {
    /// Tracked messages, by (recipient, id).
    tracked_messages: HashMap<(String, String), TrackedMessage>,
    queries: StatusQueries,
    /// Receipts of the current watch, by (peer, incarnation).
    watermarks: HashMap<(String, u64), Watermarks>,
    /// Number of the latest watch. It is still active if `watching` is set.
    watch: u64,
    watching: bool,
}

#[derive(Debug)]
struct TrackedMessage {
    result: SendResult,
    waiters: Vec<(Status, Reply, Permit)>,
    /// Whether the message's status was known at some point during the current watch. Receipts
    /// apply to the message only if this is set.
    is_covered: bool,
}

#[derive(Debug, Default)]
struct Watermarks {
    delivered: u64,
    read: u64,
    /// Statuses reported for explicit seq ranges.
    ranges: Vec<((u64, u64), Status)>,
}

impl Watermarks {
    fn status(&self, seq: u64) -> Status {
        let ranges = self.ranges.iter();
        let reported = ranges.filter(|((first, last), _)| (*first..=*last).contains(&seq));
        // Statuses only advance, so the highest one is the most recent.
        match reported.map(|(_, status)| *status).max() {
            Some(Status::Expired) => Status::Expired,
            reported if seq <= self.read || reported == Some(Status::Read) => Status::Read,
            reported if seq <= self.delivered || reported.is_some() => Status::Delivered,
            _ => Status::Accepted,
        }
    }
}

impl ReceiptTracker {
    pub(crate) fn new(backoff: Backoff) -> Self {
        Self {
            tracked_messages: HashMap::new(),
            queries: StatusQueries::new(backoff),
            watermarks: HashMap::new(),
            watch: 0,
            watching: false,
        }
    }

    /// Returns the number of the current watch, or 0 if no watch is active.
    pub(crate) fn watch(&self) -> u64 {
        if self.watching { self.watch } else { 0 }
    }

    /// Registers a waiter that resolves once the message has reached `status` or can no longer
    /// reach it.
    pub(crate) fn wait(
        &mut self,
        result: SendResult,
        status: Status,
        reply: Reply,
        permit: Permit,
    ) {
        let key = (result.to.clone(), result.id.clone());
        let is_covered = self.watching && result.watch == self.watch;
        let tracked = self
            .tracked_messages
            .entry(key.clone())
            .or_insert_with(|| TrackedMessage {
                result: result.clone(),
                waiters: Vec::new(),
                is_covered: false,
            });
        tracked.is_covered |= is_covered;
        let is_covered = tracked.is_covered;
        if result.status as i32 > tracked.result.status as i32 {
            tracked.result = result;
        }
        tracked.waiters.push((status, reply, permit));
        let status = status_from_receipts(&self.watermarks, tracked);
        advance_status(tracked, status);
        if tracked.waiters.is_empty() {
            self.remove(&key);
        } else if !is_covered {
            self.queries.push(&key.0, &key.1);
        }
    }

    /// Starts a new watch, and queries the status of every tracked message.
    pub(crate) fn on_watching(&mut self) {
        self.watch += 1;
        self.watching = true;
        self.reset_watermarks();
    }

    /// Handles missed or discarded receipts in the same way as the start of a new watch.
    pub(crate) fn on_receipts_missed(&mut self) {
        self.watch += 1;
        self.reset_watermarks();
    }

    pub(crate) fn handle_receipt(&mut self, receipt: &Receipt) {
        let key = (receipt.peer.clone(), receipt.incarnation);
        if self.watermarks.len() >= WATERMARKS_MAX && !self.watermarks.contains_key(&key) {
            self.on_receipts_missed();
        }
        let watermarks = self.watermarks.entry(key).or_default();
        let delivered = watermarks.delivered.max(watermarks.read);
        let lost = receipt.lost.iter().filter(|(_, last)| *last > delivered);
        let lost =
            lost.map(|(first, last)| (((*first).max(delivered + 1), *last), Status::Expired));
        watermarks.ranges.extend(lost);
        match receipt.status {
            Status::Delivered => watermarks.delivered = watermarks.delivered.max(receipt.up_to_seq),
            Status::Read => watermarks.read = watermarks.read.max(receipt.up_to_seq),
            Status::Expired => {}
            _ => return,
        }
        let ranges = receipt.ranges.iter();
        watermarks
            .ranges
            .extend(ranges.map(|range| (*range, receipt.status)));
        let is_over_limit = watermarks.ranges.len() > RANGES_MAX;
        self.resolve_waiters(receipt);
        if is_over_limit {
            self.on_receipts_missed();
        }
    }

    fn resolve_waiters(&mut self, receipt: &Receipt) {
        let mut resolved_keys = Vec::new();
        for (key, tracked) in &mut self.tracked_messages {
            if key.0 != receipt.peer {
                continue;
            }
            advance_status(tracked, status_from_receipts(&self.watermarks, tracked));
            if tracked.waiters.is_empty() {
                resolved_keys.push(key.clone());
            }
        }
        for key in resolved_keys {
            self.remove(&key);
        }
    }

    pub(crate) fn has_next(&mut self, now: Instant, window: &Window) -> bool {
        self.watching && self.queries.has_next(now, window)
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.queries.next_deadline()
    }

    /// Returns the next status query, if any, and counts it against `window`.
    pub(crate) fn next(
        &mut self,
        now: Instant,
        window: &mut Window,
        is_being_sent: impl Fn(&str, &str) -> bool,
    ) -> Option<v1::Send> {
        if !self.watching {
            return None;
        }
        let (to, id) = self.queries.next(now, self.watch, window, is_being_sent)?;
        let key = (to.to_string(), id);
        let message_ref = self
            .tracked_messages
            .get(&key)?
            .result
            .message_ref
            .unwrap_or_default();
        let (to, id) = key;
        Some(v1::Send {
            id,
            to,
            status_of: Some(message_ref.into()),
            ..v1::Send::default()
        })
    }

    /// Returns whether a status query for this message is in flight.
    pub(crate) fn is_query_in_flight(&self, to: &str, id: &str) -> bool {
        self.queries.is_in_flight(to, id)
    }

    /// Handles the response to a status query. Returns the rejection if the query must be retried.
    pub(crate) fn handle_response(
        &mut self,
        response: v1::SendResponse,
        now: Instant,
    ) -> Option<ServerError> {
        let key = (response.to.clone(), response.id.clone());
        let watch = self.queries.take_in_flight(&key.0, &key.1)?;
        let Some(tracked) = self.tracked_messages.get_mut(&key) else {
            // A receipt has already resolved the message.
            self.queries.reset_backoff(&key.0);
            return None;
        };
        let is_current = watch == self.watch;
        let status = response.status();
        match response.error.map(ServerError::from) {
            Some(rejection) if rejection.retryable => {
                self.queries.retry(&key.0, &key.1, &rejection, now);
                return Some(rejection);
            }
            Some(rejection) => {
                for (_, reply, _) in tracked.waiters.drain(..) {
                    let _ = reply.send(Err(Error::Rejected(rejection.clone())));
                }
            }
            None => {
                tracked.result.message_ref = response
                    .message_ref
                    .map(Cursor::from)
                    .or(tracked.result.message_ref);
                advance_status(tracked, status);
                tracked.is_covered = is_current;
                advance_status(tracked, status_from_receipts(&self.watermarks, tracked));
            }
        }
        let is_resolved = tracked.waiters.is_empty();
        self.queries.reset_backoff(&key.0);
        if is_resolved {
            self.remove(&key);
        } else if !is_current {
            self.queries.push(&key.0, &key.1);
        }
        None
    }

    /// Reschedules a conversation once the window has capacity for it again.
    pub(crate) fn resume(&mut self, to: &str) {
        self.queries.resume(to);
    }

    pub(crate) fn on_disconnected(&mut self) {
        self.watching = false;
        self.queries.clear();
        self.watermarks.clear();
        for tracked in self.tracked_messages.values_mut() {
            tracked.is_covered = false;
        }
    }

    pub(crate) fn fail(&mut self, error: &Error) {
        for (_, tracked) in self.tracked_messages.drain() {
            for (_, reply, _) in tracked.waiters {
                let _ = reply.send(Err(error.clone()));
            }
        }
        self.queries.clear();
    }

    fn reset_watermarks(&mut self) {
        self.watermarks.clear();
        for ((to, id), tracked) in &mut self.tracked_messages {
            tracked.is_covered = false;
            self.queries.push(to, id);
        }
    }

    fn remove(&mut self, key: &(String, String)) {
        self.tracked_messages.remove(key);
        self.queries.cancel(&key.0, &key.1);
    }
}

/// Returns the message's status according to the receipts of the current watch.
fn status_from_receipts(
    watermarks: &HashMap<(String, u64), Watermarks>,
    tracked: &TrackedMessage,
) -> Status {
    tracked
        .result
        .message_ref
        .filter(|_| tracked.is_covered)
        .and_then(|message_ref| {
            let watermarks =
                watermarks.get(&(tracked.result.to.clone(), message_ref.incarnation))?;
            Some(watermarks.status(message_ref.seq))
        })
        .unwrap_or(Status::Accepted)
}

/// Advances the status and resolves waiters. The status only moves forward, from accepted to
/// delivered to read. Expired is final.
fn advance_status(tracked: &mut TrackedMessage, status: Status) {
    // A message that was delivered before the server lost it stays delivered.
    let is_delivered = matches!(tracked.result.status, Status::Delivered | Status::Read);
    let is_regression = is_delivered && status == Status::Expired;
    if status as i32 > tracked.result.status as i32 && !is_regression {
        tracked.result.status = status;
    }
    for (target, reply, permit) in std::mem::take(&mut tracked.waiters) {
        if tracked.result.has_reached(target) {
            let _ = reply.send(Ok(tracked.result.clone()));
        } else {
            tracked.waiters.push((target, reply, permit));
        }
    }
}
