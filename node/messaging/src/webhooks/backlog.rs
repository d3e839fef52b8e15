//! Tracks the entries that are pending for a webhook and schedules its calls. This module performs
//! no I/O.
//!
//! Each call carries messages from a single chat, and each chat has at most one call in progress,
//! which preserves per-chat order. Chats are served round-robin. The cursor advances only past
//! finished entries, so a stuck chat delays the other chats' receipts, but not their calls.
//!
//! The backlog holds only seqs, so it can cover the entire queue. Each call reads its messages from
//! the queue, and therefore sees any edits, deletions and expirations.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::ops::Range;
use std::time::Duration;

use roost_proto::v1::{Cursor, Entries, ReadMark};
use tokio::time::Instant;

use super::payload;

/// Maximum number of concurrent calls per webhook.
const CALLS_MAX: usize = 16;
/// Maximum number of concurrent retries per webhook, so that stuck chats leave capacity for other
/// chats.
const RETRIES_MAX: usize = CALLS_MAX / 2;
/// Maximum number of concurrent calls that begin with a message from the same sender. Without this
/// limit, one sender could use up all calls by posting in many groups.
const SENDER_CALLS_MAX: usize = 2;
/// Maximum number of messages in one webhook call. Each failure divides the batch size by four,
/// because the endpoint may be too slow for larger batches.
const BATCH_MESSAGES_MAX: usize = 100;
/// Maximum number of pending messages per webhook that are tracked individually. Beyond this limit,
/// a new message extends its chat's last range of seqs, which the chat's calls then have to scan.
const SPANS_MAX: usize = 1 << 17;
/// Delay after a chat's first failed call. It doubles with each failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum retry delay for a chat.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Backlog {
    /// Cursor of the last received entry.
    last_received: Cursor,
    /// The chats that have pending messages.
    chats: HashMap<String, Chat>,
    /// Total number of spans in `chats`.
    span_count: usize,
    /// The first unfinished seq of each chat.
    first_seqs: BTreeSet<(u64, String)>,
    /// Chats that are waiting for their turn. `retries` holds the chats that are waiting for a
    /// retry.
    ready: VecDeque<String>,
    retries: BTreeSet<(Instant, String)>,
    /// The sender of the first message in each call in progress, by chat.
    calls: HashMap<String, String>,
    /// Number of calls in progress that are retries.
    retries_in_progress: usize,
    /// The read mark of each chat's last finished message. It is kept until the message's ack is
    /// committed.
    read_marks: HashMap<String, ReadMark>,
}

/// A webhook call that may start.
pub(super) struct Call {
    pub(super) chat: String,
    /// Ascending ranges that contain the chat's next messages. They may also contain entries of
    /// other chats, and seqs that have expired.
    pub(super) seqs: Vec<Range<u64>>,
    pub(super) messages_max: usize,
}

/// The result of a successful call.
pub(super) struct Progress {
    /// All of the chat's messages below this seq are finished.
    pub(super) next_seq: u64,
    /// The seq and message ref of the last message in the call, if there was one.
    pub(super) last_message: Option<(u64, Option<Cursor>)>,
}

#[derive(Default)]
struct Chat {
    pending: VecDeque<Span>,
    failures: u32,
}

/// A range of seqs that contains pending messages of a chat, usually just one.
struct Span {
    seqs: Range<u64>,
    /// The sender of the first message.
    sender: String,
}

impl Backlog {
    /// Adds the next entries from the queue. Copies and account notices are not delivered, so they
    /// count as finished immediately.
    pub(super) fn add(&mut self, entries: Entries) {
        let seqs = entries.entries.iter().map(|entry| entry.seq);
        let seqs = seqs.chain(entries.skipped.iter().map(|range| range.last));
        self.last_received = Cursor {
            incarnation: entries.incarnation,
            seq: seqs.fold(self.last_received.seq, u64::max),
        };
        for entry in entries.entries {
            let seq = entry.seq;
            let envelope = entry.envelope.unwrap_or_default();
            let Some(name) = payload::chat_id(&envelope) else {
                continue;
            };
            let chat = self.chats.entry(name.to_string()).or_default();
            match chat.pending.back_mut() {
                Some(last) if self.span_count >= SPANS_MAX => {
                    last.seqs.end = seq + 1;
                    continue;
                }
                Some(_) => {}
                None => {
                    self.ready.push_back(name.to_string());
                    self.first_seqs.insert((seq, name.to_string()));
                }
            }
            self.span_count += 1;
            chat.pending.push_back(Span {
                seqs: seq..seq + 1,
                // Events and reports have no sender, and do not share a sender's limit.
                sender: if envelope.from.is_empty() {
                    name.into_owned()
                } else {
                    envelope.from
                },
            });
        }
    }

    /// Returns the next call that may start. The caller must pass its result to
    /// [`Backlog::finish_call`].
    pub(super) fn start_call(&mut self, now: Instant) -> Option<Call> {
        if self.calls.len() == CALLS_MAX {
            return None;
        }
        let name = self.take_due_retry(now).or_else(|| {
            let index = self.ready.iter().position(|name| self.can_start(name))?;
            self.ready.remove(index)
        })?;
        let chat = &self.chats[&name];
        self.calls
            .insert(name.clone(), chat.pending[0].sender.clone());
        self.retries_in_progress += usize::from(chat.failures > 0);
        let spans = chat.pending.iter().take(BATCH_MESSAGES_MAX);
        Some(Call {
            chat: name,
            seqs: spans.map(|span| span.seqs.clone()).collect(),
            messages_max: BATCH_MESSAGES_MAX >> (2 * chat.failures.min(3)),
        })
    }

    /// Records the result of a chat's call. `progress` is `None` if the call failed.
    pub(super) fn finish_call(&mut self, name: String, progress: Option<Progress>, now: Instant) {
        let chat = self.chats.get_mut(&name);
        let chat = chat.expect("a chat is retained while it has a call in progress");
        self.calls.remove(&name);
        self.retries_in_progress -= usize::from(chat.failures > 0);
        let Some(progress) = progress else {
            let delay = RETRY_DELAY * (1 << chat.failures.min(16));
            chat.failures += 1;
            self.retries
                .insert((now + delay.min(RETRY_DELAY_MAX), name));
            return;
        };
        chat.failures = 0;
        if let Some((seq, message_ref)) = progress.last_message {
            let mark = ReadMark {
                is_private: false,
                from: name.clone(),
                up_to: Some(Cursor {
                    seq,
                    ..self.last_received
                }),
                message_ref,
            };
            self.read_marks.insert(name.clone(), mark);
        }
        self.first_seqs
            .remove(&(chat.pending[0].seqs.start, name.clone()));
        let is_finished = |span: &Span| span.seqs.end <= progress.next_seq;
        let finished_count = chat.pending.partition_point(is_finished);
        chat.pending.drain(..finished_count);
        self.span_count -= finished_count;
        if let Some(first) = chat.pending.front_mut() {
            first.seqs.start = first.seqs.start.max(progress.next_seq);
            self.first_seqs.insert((first.seqs.start, name.clone()));
            self.ready.push_back(name);
        } else {
            self.chats.remove(&name);
        }
    }

    /// Returns when the next retry after `now` is due. Retries that are already due are waiting for
    /// another call to finish.
    pub(super) fn next_retry_at(&self, now: Instant) -> Option<Instant> {
        let mut later = self
            .retries
            .range((now + Duration::from_nanos(1), String::new())..);
        later.next().map(|(at, _)| *at)
    }

    /// Returns the cursor up to which all entries are finished.
    pub(super) fn finished_cursor(&self) -> Cursor {
        let first_seq = self.first_seqs.first();
        Cursor {
            seq: first_seq.map_or(self.last_received.seq, |(seq, _)| seq - 1),
            ..self.last_received
        }
    }

    /// Returns the read marks that are covered by a committed ack, at most one per chat.
    pub(super) fn take_read_marks(&mut self, acked_seq: u64) -> Vec<ReadMark> {
        let marks = self
            .read_marks
            .extract_if(|_, mark| mark.up_to.unwrap_or_default().seq <= acked_seq);
        marks.map(|(_, mark)| mark).collect()
    }

    /// Whether every message is finished and acknowledged.
    pub(super) fn is_empty(&self) -> bool {
        self.chats.is_empty() && self.read_marks.is_empty()
    }

    fn take_due_retry(&mut self, now: Instant) -> Option<String> {
        if self.retries_in_progress == RETRIES_MAX {
            return None;
        }
        let mut due = self.retries.iter().take_while(|(at, _)| *at <= now);
        let retry = due.find(|(_, name)| self.can_start(name))?.clone();
        self.retries.remove(&retry);
        Some(retry.1)
    }

    fn can_start(&self, name: &str) -> bool {
        let sender = &self.chats[name].pending[0].sender;
        self.calls.values().filter(|other| *other == sender).count() < SENDER_CALLS_MAX
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::v1::{Entry, Envelope};

    use super::*;

    fn backlog(senders: impl IntoIterator<Item = String>) -> Backlog {
        backlog_of(senders.into_iter().map(|from| message(&from, "")))
    }

    fn backlog_of(envelopes: impl IntoIterator<Item = Envelope>) -> Backlog {
        let entry = |(seq, envelope)| Entry {
            seq,
            envelope: Some(envelope),
        };
        let mut backlog = Backlog::default();
        backlog.add(Entries {
            entries: (1..).zip(envelopes).map(entry).collect(),
            ..Entries::default()
        });
        backlog
    }

    fn message(from: &str, group: &str) -> Envelope {
        Envelope {
            from: from.to_owned(),
            group: group.to_owned(),
            ..Envelope::default()
        }
    }

    /// Finishes a call as if it had delivered all of its seqs.
    fn succeed(backlog: &mut Backlog, call: Call) {
        let next_seq = call.seqs.last().unwrap().end;
        let progress = Progress {
            next_seq,
            last_message: Some((next_seq - 1, None)),
        };
        backlog.finish_call(call.chat, Some(progress), Instant::now());
    }

    #[test]
    fn sender_in_many_groups_does_not_starve_other_senders() {
        let groups = (0..2 * CALLS_MAX).map(|number| message("eve", &format!("group.{number}")));
        let mut backlog = backlog_of(groups.chain([message("ann", "")]));
        let calls = std::iter::from_fn(|| backlog.start_call(Instant::now()));
        let chats: Vec<_> = calls.map(|call| call.chat).collect();
        assert_eq!(chats, ["group.0", "group.1", "ann"]);
    }

    #[test]
    fn stuck_chat_blocks_cursor_but_not_other_chats() {
        let now = Instant::now();
        let mut backlog = backlog(["bob", "ann", "bob", "ann"].map(str::to_owned));
        let bob = backlog.start_call(now).unwrap();
        let ann = backlog.start_call(now).unwrap();
        assert!(backlog.start_call(now).is_none());
        backlog.finish_call(ann.chat, None, now);
        succeed(&mut backlog, bob);
        assert_eq!(backlog.finished_cursor().seq, 1);
        assert!(backlog.take_read_marks(1).is_empty());
        assert!(backlog.start_call(now).is_none());
        assert_eq!(backlog.next_retry_at(now), Some(now + RETRY_DELAY));
        let ann = backlog.start_call(now + RETRY_DELAY).unwrap();
        succeed(&mut backlog, ann);
        assert_eq!(backlog.finished_cursor().seq, 4);
        assert_eq!(backlog.take_read_marks(4).len(), 2);
        assert!(backlog.is_empty());
    }

    #[test]
    fn failing_chats_use_at_most_half_of_calls() {
        let now = Instant::now();
        let mut backlog = backlog((0..2 * CALLS_MAX).map(|number| number.to_string()));
        let first: Vec<_> = std::iter::from_fn(|| backlog.start_call(now)).collect();
        assert_eq!(first.len(), CALLS_MAX);
        for call in first {
            backlog.finish_call(call.chat, None, now);
        }
        while let Some(call) = backlog.start_call(now) {
            succeed(&mut backlog, call);
        }
        let later = now + RETRY_DELAY;
        let retries = std::iter::from_fn(|| backlog.start_call(later));
        assert_eq!(retries.count(), RETRIES_MAX);
        assert_eq!(backlog.next_retry_at(later), None);
    }

    #[test]
    fn messages_beyond_the_limit_share_a_span_and_hold_the_cursor() {
        let now = Instant::now();
        let count = SPANS_MAX as u64 + 10;
        let senders = (0..count).map(|_| "eve").chain(["ann", "eve", "ann"]);
        let mut backlog = backlog(senders.map(str::to_owned));
        assert_eq!(backlog.span_count, SPANS_MAX + 1);
        let eve = backlog.start_call(now);
        let ann = backlog.start_call(now).unwrap();
        assert_eq!(ann.seqs.first(), Some(&(count + 1..count + 4)));
        succeed(&mut backlog, eve.unwrap());
        while let Some(eve) = backlog.start_call(now) {
            succeed(&mut backlog, eve);
        }
        assert_eq!(backlog.finished_cursor().seq, count);
        let first_only = Progress {
            next_seq: count + 2,
            last_message: None,
        };
        backlog.finish_call(ann.chat, Some(first_only), now);
        assert_eq!(backlog.finished_cursor().seq, count + 1);
        let ann = backlog.start_call(now).unwrap();
        succeed(&mut backlog, ann);
        assert_eq!(backlog.finished_cursor().seq, count + 3);
        assert_eq!(backlog.span_count, 0);
    }
}
