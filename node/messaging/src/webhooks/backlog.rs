//! The entries pending for a webhook, and the scheduling of its calls. No I/O.
//!
//! A call carries messages from one chat, and a chat has one call at a time, which preserves
//! per-chat order. Chats are served round-robin. The cursor advances only over finished entries, so
//! a stuck chat delays the other chats' receipts, but not their calls.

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
/// Maximum number of concurrent calls that begin with a message from the same sender. Without it,
/// one sender could occupy every call by writing in many groups.
const SENDER_CALLS_MAX: usize = 2;
/// Maximum number of messages in one webhook call. Each failure divides the batch size by four,
/// because the endpoint may be too slow for larger batches.
const BATCH_MESSAGES_MAX: usize = 100;
/// Maximum total size of the message bodies in one webhook call, in bytes. A larger message gets a
/// call of its own.
const BATCH_BYTES_MAX: usize = 64 * 1024;
/// Delay after a chat's first failed call. It doubles with each failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Maximum delay between two calls for one chat.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Backlog {
    /// Cursor of the last received entry.
    end: Cursor,
    chats: HashMap<String, Chat>,
    /// Chats waiting for their turn, and chats waiting for a retry.
    ready: VecDeque<String>,
    retries: BTreeSet<(Instant, String)>,
    /// The sender of the first message in each call in progress, by chat.
    calls: HashMap<String, String>,
    /// Number of calls in progress that are retries.
    retries_in_progress: usize,
    unfinished: BTreeSet<u64>,
    /// The read mark of each message, by seq, until its ack is committed.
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

    /// Redacts the messages that `change` edits or deletes, as the queue has done with its entries.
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
    /// Adds the next entries from the queue. Notices and copies are finished immediately.
    pub(super) fn add(&mut self, entries: Entries) {
        let seqs = entries.entries.iter().map(|entry| entry.seq);
        let seqs = seqs.chain(entries.skipped.iter().map(|range| range.last));
        let incarnation = entries.incarnation;
        let seq = seqs.fold(self.end.seq, u64::max);
        self.end = Cursor { incarnation, seq };
        for entry in entries.entries {
            let is_received =
                |candidate: &Envelope| candidate.kind() != Kind::Notice && candidate.to.is_empty();
            let (seq, Some(envelope)) = (entry.seq, entry.envelope.filter(is_received)) else {
                continue;
            };
            let name = payload::chat(&envelope).to_owned();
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

    /// Returns the next call that may start. The caller reports its result to [`Backlog::finish`].
    pub(super) fn start(&mut self, now: Instant) -> Option<Batch> {
        while self.retry_at().is_some_and(|at| at <= now) {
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
    pub(super) fn finish(&mut self, batch: Batch, has_succeeded: bool, now: Instant) {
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
    pub(super) fn retry_at(&self) -> Option<Instant> {
        self.retries.first().map(|(at, _)| *at)
    }

    /// Returns the cursor up to which all entries are finished.
    pub(super) fn finished_cursor(&self) -> Cursor {
        let seq = self.unfinished.first().map_or(self.end.seq, |seq| seq - 1);
        Cursor { seq, ..self.end }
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
    fn one_senders_groups_do_not_starve_other_senders() {
        let groups =
            (0..2 * CALLS_MAX).map(|number| text_message("eve", &format!("group.{number}"), 1));
        let mut backlog = backlog_of(groups.chain([text_message("ann", "", 1)]));
        let calls = std::iter::from_fn(|| backlog.start(Instant::now()));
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
            let envelopes = backlog.start(Instant::now()).unwrap().envelopes;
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
        let (bob, ann) = (backlog.start(now).unwrap(), backlog.start(now).unwrap());
        assert!(backlog.start(now).is_none());
        backlog.finish(ann, false, now);
        backlog.finish(bob, true, now);
        assert_eq!(backlog.finished_cursor().seq, 1);
        assert_eq!(backlog.take_read_marks(1).len(), 1);
        assert!(backlog.start(now).is_none());
        let ann = backlog.start(now + RETRY_DELAY).unwrap();
        backlog.finish(ann, true, now);
        assert_eq!(backlog.finished_cursor().seq, 4);
        assert_eq!(backlog.take_read_marks(4).len(), 2);
        assert!(backlog.is_empty());
    }

    #[test]
    fn failing_chats_use_at_most_half_of_calls() {
        let now = Instant::now();
        let mut backlog = backlog((0..2 * CALLS_MAX).map(|number| number.to_string()));
        let first: Vec<_> = std::iter::from_fn(|| backlog.start(now)).collect();
        assert_eq!(first.len(), CALLS_MAX);
        for batch in first {
            backlog.finish(batch, false, now);
        }
        while let Some(new_batch) = backlog.start(now) {
            backlog.finish(new_batch, true, now);
        }
        let retries = std::iter::from_fn(|| backlog.start(now + RETRY_DELAY));
        assert_eq!(retries.count(), RETRIES_MAX);
    }
}
