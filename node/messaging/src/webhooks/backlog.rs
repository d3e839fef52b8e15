//! Holds the entries that are pending for a webhook and schedules its calls. This module performs
//! no I/O.
//!
//! Each call carries messages from a single chat, and each chat has at most one call in progress,
//! which preserves per-chat order. Chats are served round-robin. The cursor advances only past
//! finished entries, so a stuck chat delays the other chats' receipts, but not their calls.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::Duration;

use roost_proto::v1::{Cursor, Entries, Envelope, Kind, ReadMark, Relation};
use tokio::time::Instant;

use super::payload::{self, Batch};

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
/// Maximum total size of the message bodies in one webhook call, in bytes. A larger message gets a
/// call of its own.
const BATCH_BYTES_MAX: usize = 64 * 1024;
/// Delay after a chat's first failed call. It doubles with each failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum retry delay for a chat.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Backlog {
    /// Cursor of the last received entry.
    last_received: Cursor,
    chats: HashMap<String, Chat>,
    /// Chats that are waiting for their turn. `retries` holds the chats that are waiting for a
    /// retry.
    ready: VecDeque<String>,
    retries: BTreeSet<(Instant, String)>,
    /// The sender of the first message in each call in progress, by chat.
    calls: HashMap<String, String>,
    /// Number of calls in progress that are retries.
    retries_in_progress: usize,
    unfinished: BTreeSet<u64>,
    /// The read mark for each message, by seq. It is kept until the message's ack is committed.
    unread: BTreeMap<u64, ReadMark>,
}

#[derive(Default)]
struct Chat {
    pending: VecDeque<(u64, Envelope)>,
    failures: u32,
}

impl Chat {
    /// Returns the sender of the first pending message.
    fn sender(&self) -> &str {
        self.pending.front().map_or("", |(_, first)| &first.from)
    }

    /// Redacts the pending messages that `change` edits or deletes, just as the queue has already
    /// redacted its own entries.
    fn redact(&mut self, change: &Envelope, incarnation: u64) {
        let Some(reference) = change
            .relates_to
            .as_deref()
            .filter(|reference| reference.redacts())
        else {
            return;
        };
        let target = reference.message_ref.unwrap_or_default();
        for (seq, envelope) in &mut self.pending {
            let is_target = if envelope.group.is_empty() {
                *seq == target.seq && [0, incarnation].contains(&target.incarnation)
            } else {
                envelope
                    .message_ref
                    .is_some_and(|message_ref| message_ref.seq == target.seq)
            };
            let is_earlier_edit = envelope.relates_to.as_deref().is_some_and(|reference| {
                reference.relation() == Relation::Edit
                    && reference.message_ref.unwrap_or_default().seq == target.seq
            });
            if is_target || is_earlier_edit {
                envelope.body.clear();
                envelope.is_redacted = true;
            }
        }
    }
}

impl Backlog {
    /// Adds the next entries from the queue. Notices and copies are not delivered, so they count as
    /// finished immediately.
    pub(super) fn add(&mut self, entries: Entries) {
        let seqs = entries.entries.iter().map(|entry| entry.seq);
        let seqs = seqs.chain(entries.skipped.iter().map(|range| range.last));
        let incarnation = entries.incarnation;
        let seq = seqs.fold(self.last_received.seq, u64::max);
        self.last_received = Cursor { incarnation, seq };
        for entry in entries.entries {
            let is_received =
                |candidate: &Envelope| candidate.kind() != Kind::Notice && candidate.to.is_empty();
            let (seq, Some(envelope)) = (entry.seq, entry.envelope.filter(is_received)) else {
                continue;
            };
            let name = payload::chat_id(&envelope).to_owned();
            let mark = ReadMark {
                from: name.clone(),
                up_to: Some(Cursor { incarnation, seq }),
                message_ref: envelope.message_ref,
            };
            self.unread.insert(seq, mark);
            self.unfinished.insert(seq);
            let chat = self.chats.entry(name.clone()).or_default();
            if chat.pending.is_empty() {
                self.ready.push_back(name);
            }
            chat.redact(&envelope, incarnation);
            chat.pending.push_back((seq, envelope));
        }
    }

    /// Returns the batch for the next call that may start. The caller must pass the call's result
    /// to [`Backlog::finish_call`].
    pub(super) fn start_call(&mut self, now: Instant) -> Option<Batch> {
        while self.next_retry_at().is_some_and(|at| at <= now) {
            self.ready
                .extend(self.retries.pop_first().map(|retry| retry.1));
        }
        if self.calls.len() == CALLS_MAX {
            return None;
        }
        let index = self.ready.iter().position(|name| self.can_start(name))?;
        let name = self.ready.remove(index)?;
        let (chat, mut bytes) = (&self.chats[&name], 0);
        self.calls.insert(name.clone(), chat.sender().to_owned());
        self.retries_in_progress += usize::from(chat.failures > 0);
        let next = chat.pending.iter().map(|(_, envelope)| envelope);
        let next = next.take(BATCH_MESSAGES_MAX >> (2 * chat.failures.min(3)));
        let next = next.enumerate().take_while(|(index, envelope)| {
            bytes += envelope.body.len();
            *index == 0 || bytes <= BATCH_BYTES_MAX
        });
        let envelopes = next.map(|(_, envelope)| envelope.clone()).collect();
        Some(Batch {
            chat: name,
            envelopes,
        })
    }

    fn can_start(&self, name: &str) -> bool {
        let chat = &self.chats[name];
        let sender_calls = self
            .calls
            .values()
            .filter(|sender| *sender == chat.sender());
        sender_calls.count() < SENDER_CALLS_MAX
            && (chat.failures == 0 || self.retries_in_progress < RETRIES_MAX)
    }

    /// Records the result of a call.
    pub(super) fn finish_call(&mut self, batch: Batch, has_succeeded: bool, now: Instant) {
        let chat = self.chats.get_mut(&batch.chat);
        let chat = chat.expect("a chat is retained while it has a call in progress");
        self.calls.remove(&batch.chat);
        self.retries_in_progress -= usize::from(chat.failures > 0);
        if !has_succeeded {
            let delay = RETRY_DELAY * (1 << chat.failures.min(16));
            chat.failures += 1;
            self.retries
                .insert((now + delay.min(RETRY_DELAY_MAX), batch.chat));
            return;
        }
        chat.failures = 0;
        for (seq, _) in chat.pending.drain(..batch.envelopes.len()) {
            self.unfinished.remove(&seq);
        }
        if chat.pending.is_empty() {
            self.chats.remove(&batch.chat);
        } else {
            self.ready.push_back(batch.chat);
        }
    }

    /// Returns when the next retry is due.
    pub(super) fn next_retry_at(&self) -> Option<Instant> {
        self.retries.first().map(|(at, _)| *at)
    }

    /// Returns the cursor up to which all entries are finished.
    pub(super) fn finished_cursor(&self) -> Cursor {
        let seq = self
            .unfinished
            .first()
            .map_or(self.last_received.seq, |seq| seq - 1);
        Cursor {
            seq,
            ..self.last_received
        }
    }

    /// Returns a read mark for each chat that has messages covered by a committed ack.
    pub(super) fn take_read_marks(&mut self, acked_seq: u64) -> Vec<ReadMark> {
        let rest = self.unread.split_off(&(acked_seq + 1));
        let marks = std::mem::replace(&mut self.unread, rest).into_values();
        let last: HashMap<_, _> = marks.map(|mark| (mark.from.clone(), mark)).collect();
        last.into_values().collect()
    }

    /// Whether every message is finished and acknowledged.
    pub(super) fn is_empty(&self) -> bool {
        self.unfinished.is_empty() && self.unread.is_empty()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use roost_proto::v1::{Entry, Reference};

    use super::*;

    fn backlog(senders: impl IntoIterator<Item = String>) -> Backlog {
        backlog_of(senders.into_iter().map(|from| Envelope {
            from,
            ..Envelope::default()
        }))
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

    fn text_message(from: &str, group: &str, seq: u64) -> Envelope {
        Envelope {
            from: from.to_owned(),
            group: group.to_owned(),
            message_ref: Some(Cursor {
                seq,
                ..Cursor::default()
            }),
            body: "secret".into(),
            ..Envelope::default()
        }
    }

    #[test]
    fn sender_in_many_groups_does_not_starve_other_senders() {
        let groups =
            (0..2 * CALLS_MAX).map(|number| text_message("eve", &format!("group.{number}"), 1));
        let mut backlog = backlog_of(groups.chain([text_message("ann", "", 1)]));
        let calls = std::iter::from_fn(|| backlog.start_call(Instant::now()));
        let chats: Vec<_> = calls.map(|batch| batch.chat).collect();
        assert_eq!(chats, ["group.0", "group.1", "ann"]);
    }

    #[test]
    fn redacts_edited_and_deleted_messages() {
        for (group, first_seq) in [("", 1), ("group.team", 71)] {
            let message = |offset: u64| text_message("ann", group, first_seq + offset);
            let change = |offset, relation: Relation| Envelope {
                relates_to: Some(Box::new(Reference {
                    relation: relation.into(),
                    message_ref: message(0).message_ref,
                    ..Reference::default()
                })),
                ..message(offset)
            };
            let (edit, deletion) = (change(2, Relation::Edit), change(3, Relation::Deletion));
            let mut backlog = backlog_of([message(0), message(1), edit, deletion]);
            let envelopes = backlog.start_call(Instant::now()).unwrap().envelopes;
            let redacted_flags = envelopes
                .iter()
                .map(|envelope| envelope.is_redacted && envelope.body.is_empty());
            assert_eq!(
                redacted_flags.collect::<Vec<_>>(),
                [true, false, true, false]
            );
        }
    }

    #[test]
    fn stuck_chat_blocks_cursor_but_not_other_chats() {
        let now = Instant::now();
        let mut backlog = backlog(["bob", "ann", "bob", "ann"].map(str::to_owned));
        let (bob, ann) = (
            backlog.start_call(now).unwrap(),
            backlog.start_call(now).unwrap(),
        );
        assert!(backlog.start_call(now).is_none());
        backlog.finish_call(ann, false, now);
        backlog.finish_call(bob, true, now);
        assert_eq!(backlog.finished_cursor().seq, 1);
        assert_eq!(backlog.take_read_marks(1).len(), 1);
        assert!(backlog.start_call(now).is_none());
        let ann = backlog.start_call(now + RETRY_DELAY).unwrap();
        backlog.finish_call(ann, true, now);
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
        for batch in first {
            backlog.finish_call(batch, false, now);
        }
        while let Some(new_batch) = backlog.start_call(now) {
            backlog.finish_call(new_batch, true, now);
        }
        let retries = std::iter::from_fn(|| backlog.start_call(now + RETRY_DELAY));
        assert_eq!(retries.count(), RETRIES_MAX);
    }
}
