//! Takes messages of a sender device to a recipient.
//!
//! A message is accepted at most once: its id is looked up first, and a known id gets its stored answer. Messages are
//! accepted in order: only the chain's next position is taken. A final answer made here (accepted or rejected) consumes
//! the position and is stored under the id. A retryable rejection changes nothing of the sender's, except that forgotten
//! ids and chains are removed. Ids are forgotten by the day, when their sending time is too old to be accepted again.
//! They are forgotten earlier if the device has sent too many messages since ([`dedup_quota`]).

use roost_base::failpoints;
use roost_base::failpoints::Break;
use roost_base::types::{UserId, check_message_id};
use roost_proto::storage::{
    DedupEntry as StoredAnswer, DedupUsage, GroupRow, Outcome, Send, SendItem, SendOutcome, Sender,
    User, outcome,
};
use roost_proto::v1::{Code, Cursor, Envelope, Error as Rejection, SendResponse, Status};

use super::dedup::PairId;
use super::eviction::Vacancy;
use super::{
    dedup, dedup_quota, delivery_receipts, entries, eviction, producers, read_marks, redaction,
};
use crate::shard::accounts::{lookup_budget, media, settings};
use crate::shard::engine::apply_context::{CLOCK_AHEAD_MAX_MS, DAY_MS, Step};
use crate::shard::engine::effects::SenderFill;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{rejected_for, rejection, retry_later};
use crate::shard::engine::row_cache::RowIndex;
use crate::shard::groups::{fan_out, group_receipts};
use crate::shard::recovery::seq_gaps;
use crate::shard::recovery::seq_gaps::DROPPED_SEQ;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Takes messages of one sender device to one recipient, in order.
pub(crate) fn send(step: &mut Step<'_, '_>, send: &Send) -> Result<Outcome, Error> {
    let (mut responses, mut has_no_account) = (Vec::with_capacity(send.items.len()), false);
    if !UserId::is_valid(&send.from) {
        let invalid = || rejection(Code::Invalid, "no valid sender");
        responses.extend(
            send.items
                .iter()
                .map(|item| reject(item, &send.to, invalid())),
        );
    } else {
        let mut pair = PairRows::load(step, send)?;
        // This precedes every other check, so that none of them can reveal the account.
        if send.is_restricted && !pair.sender.has_accepted {
            pair.store(step);
            return Ok(rejected_for(lookup_budget::too_many_lookups(0)));
        }
        let is_missing = pair.recipient.as_ref().is_none_or(|user| user.removed);
        has_no_account = is_missing && !UserId::is_group(&send.to);
        for item in &send.items {
            responses.push(pair.take(step, item)?);
        }
        if pair.recipient.as_ref().is_some_and(|user| user.is_group) {
            let group: Option<GroupRow> = step.txn.row(&Key::Group(step.home(), &send.to))?;
            let last_removal_seq = group.map_or(0, |group| group.last_removal_seq);
            let is_accepted = |it: &&mut SendResponse| {
                matches!(
                    it.status(),
                    Status::Accepted | Status::Delivered | Status::Read
                )
            };
            for response in responses.iter_mut().filter(is_accepted) {
                response.last_removal_seq = last_removal_seq;
            }
        }
        pair.store(step);
    }
    Ok(Outcome::from(outcome::Outcome::Send(SendOutcome {
        responses,
        has_no_account,
    })))
}

/// The rows of one sender device and one recipient, while a command works on them. They are taken out of the batch: until
/// [`store`](Self::store) no other code may look them up.
struct PairRows<'a> {
    id: PairId,
    from: &'a str,
    to: &'a str,
    recipient: Option<User>,
    sender: Sender,
    usage: DedupUsage,
    places: (RowIndex<User>, RowIndex<Sender>, RowIndex<DedupUsage>),
    /// Set once a message to a group is taken.
    writer: Option<fan_out::Writer>,
    /// The sender's other devices get a copy of each accepted message.
    copies: bool,
    changed: bool,
}

impl<'a> PairRows<'a> {
    fn load(step: &mut Step<'_, '_>, send: &'a Send) -> Result<Self, Error> {
        let home = step.home();
        let id = PairId::new(step.secret, &send.to, &send.from, send.device);
        let (of_user, recipient) = step.txn.take_hot(&Key::User(home, &send.to))?;
        let (of_sender, sender) = step.txn.take_hot(&id.key(home))?;
        let (of_usage, usage) = step.txn.take_hot(&id.usage_key(home))?;
        let (mut sender, mut usage) = (sender.unwrap_or_default(), usage.unwrap_or_default());
        let mut changed = dedup_quota::prune(step, &mut usage);
        changed |= dedup::forget_before(&mut sender, dedup_quota::first_remembered(step, &usage));
        changed |= producers::prune(step, &mut sender.producers);
        Ok(Self {
            id,
            from: &send.from,
            to: &send.to,
            recipient,
            sender,
            usage,
            places: (of_user, of_sender, of_usage),
            writer: None,
            // A message to oneself reaches all devices anyway.
            copies: send.copies && send.from != send.to,
            changed,
        })
    }

    /// Puts the rows back. If all messages got a retryable rejection, at most forgotten or evicted data has been removed.
    fn store(self, step: &mut Step<'_, '_>) {
        if self.changed {
            let queue = self.recipient.as_ref();
            step.effects.senders.push(SenderFill {
                ids: dedup_quota::ids(&self.usage),
                chains: self.sender.producers.len(),
                queue_entries: queue.map_or(0, |user| user.entries),
                queue_bytes: queue.map_or(0, |user| user.bytes),
            });
        }
        let (of_user, of_sender, of_usage) = self.places;
        step.txn.put_back(of_sender, self.sender, self.changed);
        step.txn.put_back(of_usage, self.usage, self.changed);
        if let Some(user) = self.recipient {
            step.txn.put_back(of_user, user, self.changed);
        }
    }

    /// Answers one message. A known id gets its stored answer. Otherwise this checks the order and the sending time, makes room
    /// for the id, and accepts or rejects the message.
    fn take(&mut self, step: &mut Step<'_, '_>, item: &SendItem) -> Result<SendResponse, Error> {
        if let Some(place) = item.status_of {
            return self.tell_status(step, item, place);
        }
        if !is_valid(item) {
            let invalid = rejection(
                Code::Invalid,
                "no valid id, chain, position or time to live",
            );
            return Ok(reject(item, self.to, invalid));
        }
        let known = self.remembered(step, &item.id)?;
        let old_part = known.as_ref().map(|(part, _)| *part);
        if let Some((_, row)) = known {
            let expected = producers::expected(&self.sender.producers, item);
            let is_its_turn = item.position == expected.unwrap_or(1);
            if !is_its_turn || !self.recipient_exists_now(&row) {
                // The client has sent this id again in a new chain, or deliberately uses an old id. The position is
                // taken, so that the next message of the chain can follow.
                if is_its_turn {
                    producers::advance(step, &mut self.sender.producers, item);
                    self.changed = true;
                }
                return self.stored_answer(step, item, row);
            }
        }
        let ready = self.check_turn(step, item);
        if let Err(rejected) = ready.and_then(|()| self.make_room_for_id(step)) {
            return Ok(reject(item, self.to, rejected));
        }
        match self.accept(step, item)? {
            Err(rejected) if rejected.retryable => Ok(reject(item, self.to, rejected)),
            result => self.consume(step, item, result, old_part),
        }
    }

    /// Answers a question for the status of an accepted message. This changes nothing.
    fn tell_status(
        &self,
        step: &Step<'_, '_>,
        item: &SendItem,
        place: Cursor,
    ) -> Result<SendResponse, Error> {
        let known = match check_message_id(&item.id) {
            Ok(()) => self.remembered(step, &item.id)?,
            Err(_) => None,
        };
        let is_lost = |user: &User| seq_gaps::contains(user, place);
        match known {
            Some((_, row)) => self.stored_answer(step, item, row),
            None if self.recipient.as_ref().is_some_and(is_lost) => {
                let row = StoredAnswer {
                    message_ref: Some(place),
                    ..StoredAnswer::default()
                };
                Ok(answer(item, self.to, Status::Expired, row))
            }
            None => Ok(reject(item, self.to, forgotten())),
        }
    }

    fn remembered(
        &self,
        step: &Step<'_, '_>,
        id: &str,
    ) -> Result<Option<(u64, StoredAnswer)>, Error> {
        if failpoints::on(Break::NoDedup) {
            return Ok(None);
        }
        dedup::find(step.txn, self.id, &self.sender, id, step.today())
    }

    /// Whether a message was rejected only because its recipient had no account, and the account exists now.
    fn recipient_exists_now(&self, row: &StoredAnswer) -> bool {
        let error = row.error.as_ref();
        let exists = self.recipient.as_ref().is_some_and(|user| !user.removed);
        exists && error.is_some_and(|error| error.code() == Code::NotFound)
    }

    /// Rejects an item that is not at its chain's next position, or whose sending time is too far in the future.
    fn check_turn(&self, step: &Step<'_, '_>, item: &SendItem) -> Result<(), Rejection> {
        if failpoints::on(Break::NoOrder) {
            return Ok(());
        }
        producers::check(&self.sender.producers, item)?;
        if item.sent_at_ms > step.clients_now().saturating_add(CLOCK_AHEAD_MAX_MS) {
            return Err(retry_later(
                Code::ClockAhead,
                "the sending time is in the future: check the device's clock",
            ));
        }
        Ok(())
    }

    fn make_room_for_id(&mut self, step: &mut Step<'_, '_>) -> Result<(), Rejection> {
        let oldest = |usage: &DedupUsage| usage.segments.first().map(|part| part.segment);
        let before = oldest(&self.usage);
        let has_room =
            dedup_quota::forget_oldest_ids(step, self.id.sender, self.id.device, &mut self.usage);
        if oldest(&self.usage) != before {
            let first = dedup_quota::first_remembered(step, &self.usage);
            dedup::forget_before(&mut self.sender, first);
            self.changed = true;
        }
        has_room.then_some(()).ok_or_else(|| {
            retry_later(
                Code::Overloaded,
                "this device has too many remembered ids, and some have a sending time in the future",
            )
        })
    }

    /// Accepts the message into the queue, or gives the reason why not. The outer error is the store's, the inner one the
    /// rejection.
    fn accept(
        &mut self,
        step: &mut Step<'_, '_>,
        item: &SendItem,
    ) -> Result<Result<Cursor, Rejection>, Error> {
        if item.rejection() != Code::Unspecified {
            return Ok(Err(rejection(
                item.rejection(),
                "the message is out of the server's bounds",
            )));
        }
        if item.sent_at_ms < oldest_id_ms(step) || item.sent_at_ms <= self.usage.evicted_ms {
            return Ok(Err(forgotten()));
        }
        if !UserId::is_group(self.to)
            && let Err(rejected) = redaction::check(self.from, item)
        {
            return Ok(Err(rejected));
        }
        let Some(user) = self.recipient.as_ref().filter(|user| !user.removed) else {
            return Ok(Err(rejection(Code::NotFound, "no such user")));
        };
        let removal = item.last_removal.as_deref();
        if user.is_group && removal.is_some_and(|&removal| seq_gaps::contains(user, removal)) {
            let why = "a restore has brought back a member who was removed before this message";
            return Ok(Err(rejection(Code::Forbidden, why)));
        }
        let is_dropped = settings::has_blocked(step, self.to, user, self.from)?;
        let place = Cursor {
            incarnation: user.incarnation,
            seq: if is_dropped {
                DROPPED_SEQ
            } else {
                user.next_seq
            },
        };
        let envelope = Envelope {
            id: item.id.clone(),
            from: self.from.to_owned(),
            device: self.id.device.0,
            kind: item.kind,
            body: item.body.clone(),
            sent_at_ms: item.sent_at_ms,
            urgent: item.urgent,
            relates_to: item.relates_to.clone(),
            ..Envelope::default()
        };
        // The shard of a file's owner stores the file. It must learn where the file was sent, and that its message is deleted.
        let copies = self.copies || self.from != self.to && media::concerns_file(&envelope);
        if copies && !outbox::has_room_for_copy(step, &envelope)? {
            return Ok(Err(retry_later(
                Code::Overloaded,
                "too many copies of messages wait for the shard of their sender",
            )));
        }
        let copy = copies.then(|| Envelope {
            to: self.to.to_owned(),
            message_ref: Some(place),
            ..envelope.clone()
        });
        if !is_dropped && let Err(rejected) = self.append(step, envelope, item.ttl_ms)? {
            return Ok(Err(rejected));
        }
        if let Some(copy) = copy {
            outbox::copy(step, copy, item.ttl_ms)?;
        }
        Ok(Ok(place))
    }

    /// Adds an entry to the recipient's queue, or gives the reason why there is no room.
    fn append(
        &mut self,
        step: &mut Step<'_, '_>,
        envelope: Envelope,
        ttl_ms: u64,
    ) -> Result<Result<(), Rejection>, Error> {
        let user = self.recipient.as_mut().expect("the caller has found it");
        if user.is_group {
            let writer = match &mut self.writer {
                Some(writer) => writer,
                none => none.insert(fan_out::Writer::load(step, self.to, self.from)?),
            };
            return fan_out::post(step, self.to, user, writer, envelope, ttl_ms);
        }
        let bytes = entries::entry_bytes(&envelope);
        let before = user.entries;
        let room = eviction::make(step, self.to, user, self.id.sender, bytes)?;
        // Entries may have been evicted even if the message is rejected.
        self.changed |= user.entries != before;
        let counted = match room {
            Vacancy::Free { counted } => counted,
            Vacancy::Later => {
                return Ok(Err(retry_later(
                    Code::Overloaded,
                    "entries of the queue are being deleted",
                )));
            }
            Vacancy::None(code) => return Ok(Err(no_room(code))),
        };
        redaction::withdraw(step, self.to, user, &envelope)?;
        entries::append(
            step,
            self.to,
            user,
            envelope,
            ttl_ms,
            counted.then_some(self.id.sender),
        )?;
        Ok(Ok(()))
    }

    /// Takes the position and stores the answer. This replaces an answer that was stored under the part `old_part`.
    fn consume(
        &mut self,
        step: &mut Step<'_, '_>,
        item: &SendItem,
        result: Result<Cursor, Rejection>,
        old_part: Option<u64>,
    ) -> Result<SendResponse, Error> {
        let row = StoredAnswer {
            message_ref: result.as_ref().ok().copied(),
            error: result.err(),
            expired: false,
        };
        self.sender.has_accepted |= row.message_ref.is_some();
        let part = dedup_quota::count(step, &mut self.usage, item.sent_at_ms, old_part);
        let (id, answer_row) = ((part, &item.id[..]), row.clone());
        dedup::remember(step, self.id, &mut self.sender, id, answer_row, old_part);
        producers::advance(step, &mut self.sender.producers, item);
        self.changed = true;
        let status = match row.message_ref {
            // A new entry is neither delivered nor read.
            Some(_) => Status::Accepted,
            None => Status::Rejected,
        };
        Ok(answer(item, self.to, status, row))
    }

    /// The stored answer, with the current status.
    fn stored_answer(
        &self,
        step: &Step<'_, '_>,
        item: &SendItem,
        row: StoredAnswer,
    ) -> Result<SendResponse, Error> {
        let status = match row.message_ref {
            Some(place) => self.status(step, place, row.expired)?,
            None => Status::Rejected,
        };
        Ok(answer(item, self.to, status, row))
    }

    fn status(&self, step: &Step<'_, '_>, place: Cursor, expired: bool) -> Result<Status, Error> {
        // A watermark may lie beyond an expired entry, but it says nothing about that entry.
        if expired {
            return Ok(Status::Expired);
        }
        if place.seq == DROPPED_SEQ {
            return Ok(Status::Accepted);
        }
        let is_current = |user: &&User| user.incarnation == place.incarnation;
        let Some(user) = self.recipient.as_ref().filter(is_current) else {
            // An account is erased only after all its undelivered entries were marked as expired.
            return Ok(Status::Delivered);
        };
        if user.is_group {
            return group_receipts::status(step, self.to, place.seq);
        }
        let read_seq = read_marks::told_up_to(step, self.to, self.id.sender)?;
        Ok(if read_seq.is_some_and(|read_seq| place.seq <= read_seq) {
            Status::Read
        } else if delivery_receipts::covers(user, place.seq) {
            Status::Delivered
        } else {
            Status::Accepted
        })
    }
}

/// The oldest sending time that is still accepted: inside the window, and not older than the remembered ids.
fn oldest_id_ms(step: &Step<'_, '_>) -> u64 {
    let window = step
        .clients_now()
        .saturating_sub(step.limits.dedup_window_ms);
    let kept = match step.sums.first_id_day {
        0 => 0,
        // A sender's clock may be this far ahead, so a message may be dated after its acceptance.
        day => u64::from(day) * DAY_MS + CLOCK_AHEAD_MAX_MS,
    };
    window.max(kept)
}

fn is_valid(item: &SendItem) -> bool {
    check_message_id(&item.id).is_ok()
        && item.producer_id > 0
        && item.position > 0
        && item.ttl_ms > 0
}

fn answer(item: &SendItem, to: &str, status: Status, row: StoredAnswer) -> SendResponse {
    SendResponse {
        id: item.id.clone(),
        to: to.to_owned(),
        status: status.into(),
        message_ref: row.message_ref,
        error: row.error,
        last_removal_seq: 0,
    }
}

/// The answer for a rejection that is not remembered.
fn reject(item: &SendItem, to: &str, rejected: Rejection) -> SendResponse {
    let row = StoredAnswer {
        error: Some(rejected),
        ..StoredAnswer::default()
    };
    answer(item, to, Status::Rejected, row)
}

fn forgotten() -> Rejection {
    rejection(Code::IdTooOld, "the id may have been forgotten")
}

fn no_room(code: Code) -> Rejection {
    let why = match code {
        Code::SenderQuota => "you hold as much of the recipient's queue as is left for others",
        _ => "the recipient's queue is full, and none of its devices takes anything",
    };
    rejection(code, why)
}
