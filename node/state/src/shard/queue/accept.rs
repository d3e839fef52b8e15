//! Accepts messages from one sender device to one recipient.
//!
//! A message is accepted at most once: its id is looked up first, and a duplicate gets the stored
//! response. Messages are accepted in order: only the producer's next position is accepted. A final
//! response (accepted or rejected) consumes the position and is stored under the id. A retryable
//! rejection leaves the sender's state unchanged, apart from pruning stale dedup entries and
//! producers. Dedup entries expire in one-day batches, once a message with their send time would be
//! rejected as too old anyway. They are evicted earlier if the device exceeds its quota
//! ([`dedup_quota`]).

use roost_base::failpoints;
use roost_base::failpoints::Failpoint;
use roost_base::ids::{UserId, UserRef, validate_message_id};
use roost_proto::storage::{
    DedupEntry as StoredResponse, DedupUsage, GroupRow, Outcome, Send, SendItem, SendOrigin,
    SendOutcome, Sender, User, outcome,
};
use roost_proto::v1::{Code, Cursor, Envelope, Error as Rejection, Relation, SendResponse, Status};

use super::dedup::PairId;
use super::eviction::{Capacity, Share};
use super::{
    dedup, dedup_quota, delivery_tracking, entries, eviction, producers, read_marks, redaction,
};
use crate::shard::accounts::{lookup_budget, media, peers, settings};
use crate::shard::engine::apply_context::{ApplyContext, CLOCK_AHEAD_MAX_MS, DAY_MS};
use crate::shard::engine::effects::SenderUsage;
use crate::shard::engine::outbox;
use crate::shard::engine::rejection::{rejected_with, rejection, retry_later};
use crate::shard::engine::results::Verdict;
use crate::shard::engine::row_cache::RowIndex;
use crate::shard::groups::{fan_out, group_receipts};
use crate::shard::recovery::seq_gaps;
use crate::shard::recovery::seq_gaps::DROPPED_SEQ_MIN;
use crate::storage::Error;
use crate::storage::keys::Key;

/// Accepts messages from one sender device to one recipient, in order.
pub(crate) fn send(ctx: &mut ApplyContext<'_, '_>, send: &Send) -> Result<Outcome, Error> {
    let to = UserRef::new(&send.to);
    let mut responses = Vec::with_capacity(send.items.len());
    let mut has_no_account = false;
    if !UserId::is_valid(&send.from) {
        let invalid_error = || rejection(Code::Invalid, "invalid sender");
        responses.extend(
            send.items
                .iter()
                .map(|item| reject(item, to, invalid_error())),
        );
    } else {
        let mut pair = PairRows::load(ctx, send)?;
        // This must precede all other checks, so that none of them can reveal whether the account
        // exists.
        if send.hides_account_existence && !pair.sender.has_accepted_message {
            pair.store(ctx);
            return Ok(rejected_with(lookup_budget::too_many_lookups(0)));
        }
        let is_missing = pair.recipient.as_ref().is_none_or(|user| user.removed);
        has_no_account = is_missing && !to.is_group();
        for item in &send.items {
            responses.push(pair.handle_item(ctx, item)?);
        }
        if pair.recipient.as_ref().is_some_and(|user| user.is_group) {
            let group: Option<GroupRow> = ctx.txn.row(&Key::Group(ctx.prefix(), to))?;
            let last_removal_seq = group.map_or(0, |group| group.last_removal_seq);
            let is_accepted = |candidate: &&mut SendResponse| {
                matches!(
                    candidate.status(),
                    Status::Accepted | Status::Delivered | Status::Read
                )
            };
            for response in responses.iter_mut().filter(is_accepted) {
                response.last_removal_seq = last_removal_seq;
            }
        }
        pair.store(ctx);
    }
    Ok(Outcome::from(outcome::Outcome::Send(SendOutcome {
        responses,
        has_no_account,
    })))
}

/// The rows of one sender device and one recipient, held for the duration of a command. They are
/// taken out of the row cache, so other code must not look them up until [`store`](Self::store) is
/// called.
struct PairRows<'a> {
    id: PairId,
    from: UserRef<'a>,
    device: u32,
    origin: SendOrigin,
    to: UserRef<'a>,
    recipient: Option<User>,
    sender: Sender,
    usage: DedupUsage,
    cache_indexes: (RowIndex<User>, RowIndex<Sender>, RowIndex<DedupUsage>),
    /// Loaded on the first message to a group.
    group_sender: Option<fan_out::GroupSender>,
    /// Whether the sender's other devices get a copy of each accepted message.
    sends_copies: bool,
    is_dirty: bool,
}

impl<'a> PairRows<'a> {
    fn load(ctx: &mut ApplyContext<'_, '_>, send: &'a Send) -> Result<Self, Error> {
        let to = UserRef::new(&send.to);
        let from = UserRef::new(&send.from);
        let prefix = ctx.prefix();
        // No device has the number 0.
        let device = if send.origin() == SendOrigin::Reply {
            0
        } else {
            send.device
        };
        let id = PairId::new(ctx.secret, to, from, device);
        let (user_index, recipient) = ctx.txn.take_hot(&Key::User(prefix, to))?;
        let (sender_index, sender) = ctx.txn.take_hot(&id.key(prefix))?;
        let (usage_index, usage) = ctx.txn.take_hot(&id.usage_key(prefix))?;
        let mut sender = sender.unwrap_or_default();
        let mut usage = usage.unwrap_or_default();
        let mut is_dirty = dedup_quota::prune(ctx, &mut usage);
        is_dirty |= dedup::prune_before(&mut sender, dedup_quota::first_retained(ctx, &usage));
        is_dirty |= producers::prune(ctx, &mut sender.producers);
        Ok(Self {
            id,
            from,
            device: send.device,
            origin: send.origin(),
            to,
            recipient,
            sender,
            usage,
            cache_indexes: (user_index, sender_index, usage_index),
            group_sender: None,
            // A message that a user sends to themselves already reaches all of their devices.
            sends_copies: (send.has_other_devices || ctx.limits.history_ms > 0)
                && send.from != send.to,
            is_dirty,
        })
    }

    /// Returns the rows to the row cache. If every message got a retryable rejection, the only
    /// change is the removal of expired or evicted data.
    fn store(self, ctx: &mut ApplyContext<'_, '_>) {
        if self.is_dirty {
            let queue = self.recipient.as_ref();
            ctx.effects.senders.push(SenderUsage {
                dedup_entries: dedup_quota::id_count(&self.usage),
                producers: self.sender.producers.len(),
                queue_entries: queue.map_or(0, |user| user.entries),
                queue_bytes: queue.map_or(0, |user| user.bytes),
            });
        }
        let (user_index, sender_index, usage_index) = self.cache_indexes;
        ctx.txn.put_back(sender_index, self.sender, self.is_dirty);
        ctx.txn.put_back(usage_index, self.usage, self.is_dirty);
        if let Some(user) = self.recipient {
            ctx.txn.put_back(user_index, user, self.is_dirty);
        }
    }

    /// Handles one message. A duplicate id gets its stored response. For a new id, validates the
    /// order and the send time, ensures capacity for the dedup entry, and then accepts or rejects
    /// the message.
    fn handle_item(
        &mut self,
        ctx: &mut ApplyContext<'_, '_>,
        item: &SendItem,
    ) -> Result<SendResponse, Error> {
        if let Some(message_ref) = item.status_of {
            return self.query_status(ctx, item, message_ref);
        }
        if !is_valid(item) {
            let invalid_error = rejection(
                Code::Invalid,
                "invalid id, producer id, position or time to live",
            );
            return Ok(reject(item, self.to, invalid_error));
        }
        let duplicate = self.find_duplicate(ctx, &item.id)?;
        let old_segment = duplicate.as_ref().map(|(segment, _)| *segment);
        if let Some((_, row)) = duplicate {
            let expected_position = producers::expected_position(&self.sender.producers, item);
            let is_next = item.position == expected_position.unwrap_or(1);
            if !is_next || !self.recipient_exists_now(&row) {
                // The client resent this id under a new producer, or deliberately reused an old id.
                // Consume the position so that the producer's next message can follow.
                if is_next {
                    producers::advance(ctx, &mut self.sender.producers, item);
                    self.is_dirty = true;
                }
                if let Some(reason) = self.conflict(item, &row) {
                    return Ok(reject(
                        item,
                        self.to,
                        rejection(Code::AlreadyExists, reason),
                    ));
                }
                return self.stored_response(ctx, item, row);
            }
        }
        let order_check = self.check_order(ctx, item);
        if let Err(error) = order_check.and_then(|()| self.ensure_dedup_capacity(ctx)) {
            return Ok(reject(item, self.to, error));
        }
        match self.accept(ctx, item)? {
            Verdict::Rejected(error) if error.retryable => Ok(reject(item, self.to, error)),
            verdict => self.consume(ctx, item, verdict, old_segment),
        }
    }

    /// Returns the reason why a message with a content hash is not a retry of the stored one.
    fn conflict(&self, item: &SendItem, row: &StoredResponse) -> Option<&'static str> {
        if item.content_hash == 0 || row.content_hash == 0 {
            return None;
        }
        if item.content_hash != row.content_hash {
            return Some("this id was already used for a message with different content");
        }
        let is_recreated = self.recipient.as_ref()?.incarnation != row.message_ref?.incarnation;
        is_recreated.then_some("this id was used before the recipient was erased and created again")
    }

    /// Handles a status query for an accepted message. Read-only.
    fn query_status(
        &self,
        ctx: &ApplyContext<'_, '_>,
        item: &SendItem,
        message_ref: Cursor,
    ) -> Result<SendResponse, Error> {
        let duplicate = match validate_message_id(&item.id) {
            Ok(()) => self.find_duplicate(ctx, &item.id)?,
            Err(_) => None,
        };
        let is_lost = |user: &User| seq_gaps::is_lost(user, message_ref);
        match duplicate {
            Some((_, row)) => self.stored_response(ctx, item, row),
            None if self.recipient.as_ref().is_some_and(is_lost) => {
                let row = StoredResponse {
                    message_ref: Some(message_ref),
                    ..StoredResponse::default()
                };
                Ok(build_response(item, self.to, Status::Expired, row))
            }
            None => Ok(reject(item, self.to, id_too_old())),
        }
    }

    fn find_duplicate(
        &self,
        ctx: &ApplyContext<'_, '_>,
        id: &str,
    ) -> Result<Option<(u64, StoredResponse)>, Error> {
        if failpoints::is_enabled(Failpoint::NoDedup) {
            return Ok(None);
        }
        dedup::find(ctx.txn, self.id, &self.sender, id, ctx.today())
    }

    /// Whether a message was rejected only because its recipient had no account, and the account
    /// now exists.
    fn recipient_exists_now(&self, row: &StoredResponse) -> bool {
        let error = row.error.as_ref();
        let exists = self.recipient.as_ref().is_some_and(|user| !user.removed);
        exists && error.is_some_and(|error| error.code() == Code::NotFound)
    }

    /// Rejects an item that is not at its producer's next position, or whose send time is too far
    /// in the future.
    fn check_order(&self, ctx: &ApplyContext<'_, '_>, item: &SendItem) -> Result<(), Rejection> {
        if failpoints::is_enabled(Failpoint::NoOrder) {
            return Ok(());
        }
        producers::check_position(&self.sender.producers, item)?;
        if item.sent_at_ms > ctx.client_now().saturating_add(CLOCK_AHEAD_MAX_MS) {
            return Err(retry_later(
                Code::ClockAhead,
                "the send time is in the future: check the device's clock",
            ));
        }
        Ok(())
    }

    fn ensure_dedup_capacity(&mut self, ctx: &mut ApplyContext<'_, '_>) -> Result<(), Rejection> {
        let oldest = |usage: &DedupUsage| usage.segments.first().map(|segment| segment.segment);
        let oldest_before = oldest(&self.usage);
        let has_capacity =
            dedup_quota::evict_oldest(ctx, self.id.sender, self.id.device, &mut self.usage);
        if oldest(&self.usage) != oldest_before {
            let first_retained = dedup_quota::first_retained(ctx, &self.usage);
            dedup::prune_before(&mut self.sender, first_retained);
            self.is_dirty = true;
        }
        has_capacity.then_some(()).ok_or_else(|| {
            retry_later(
                Code::Overloaded,
                "this device has too many dedup entries, and some have a send time in the future",
            )
        })
    }

    /// Accepts the message into the queue, or returns the rejection.
    fn accept(
        &mut self,
        ctx: &mut ApplyContext<'_, '_>,
        item: &SendItem,
    ) -> Result<Verdict<Cursor>, Error> {
        if item.rejection() != Code::Unspecified {
            return Ok(Verdict::Rejected(rejection(
                item.rejection(),
                "the message exceeds the server's limits",
            )));
        }
        if item.sent_at_ms < oldest_accepted_ms(ctx) || item.sent_at_ms <= self.usage.evicted_ms {
            return Ok(Verdict::Rejected(id_too_old()));
        }
        if let Verdict::Rejected(error) = self.authorize(ctx, item)? {
            return Ok(Verdict::Rejected(error));
        }
        let Some(user) = self.recipient.as_ref().filter(|user| !user.removed) else {
            return Ok(Verdict::Rejected(rejection(
                Code::NotFound,
                "no such user or group",
            )));
        };
        // Neither a block nor a full queue keeps a backend from deleting what it sent to its user.
        let is_moderation = (item.relates_to.as_ref())
            .is_some_and(|it| it.relation() == Relation::Deletion)
            && item.body.is_empty()
            && self.origin == SendOrigin::Backend
            && self.to.is_app_user();
        let is_dropped = !is_moderation && settings::has_blocked(ctx, self.to, user, self.from)?
            || redaction::is_edit_for_former_owner(user, item);
        let message_ref = Cursor {
            incarnation: user.incarnation,
            seq: if is_dropped {
                next_dropped_seq(ctx)
            } else {
                user.next_seq
            },
        };
        let envelope = Envelope {
            id: item.id.clone(),
            from: self.from.to_owned(),
            device: self.device,
            kind: item.kind,
            body: item.body.clone(),
            file_id: item.file_id.clone(),
            sent_at_ms: item.sent_at_ms,
            urgent: item.urgent,
            is_hidden: item.is_hidden,
            owner_since_ms: item.owner_since_ms,
            relates_to: item.relates_to.clone(),
            is_moderation,
            ..Envelope::default()
        };
        // Files are stored on their owner's shard, which needs a copy of the message to track who
        // received the file and when the message is deleted.
        let needs_copy =
            self.sends_copies || self.from != self.to && media::may_affect_file(&envelope);
        if needs_copy && !outbox::has_capacity_for_copy(ctx, &envelope)? {
            return Ok(Verdict::Rejected(retry_later(
                Code::Overloaded,
                "too many message copies are pending for the sender's shard",
            )));
        }
        let copy = needs_copy.then(|| Envelope {
            to: self.to.to_owned(),
            message_ref: Some(message_ref),
            is_moderation: false,
            ..envelope.clone()
        });
        if !is_dropped && let Verdict::Rejected(error) = self.append(ctx, envelope, item)? {
            return Ok(Verdict::Rejected(error));
        }
        if let Some(copy) = copy {
            outbox::enqueue_copy(ctx, copy, item.ttl_ms)?;
        }
        Ok(Verdict::Accepted(message_ref))
    }

    /// Checks that the sender may send a direct message. A group checks its own rules.
    fn authorize(&self, ctx: &ApplyContext<'_, '_>, item: &SendItem) -> Result<Verdict, Error> {
        Ok(if self.to.is_group() {
            Verdict::Accepted(())
        } else if peers::may_contact(ctx, self.from, self.to)? {
            redaction::authorize(self.from, item).into()
        } else {
            Verdict::Rejected(rejection(
                Code::Forbidden,
                "the app does not allow you to write to this user",
            ))
        })
    }

    /// Appends an entry to the recipient's queue, or returns the reason why it does not fit.
    fn append(
        &mut self,
        ctx: &mut ApplyContext<'_, '_>,
        envelope: Envelope,
        item: &SendItem,
    ) -> Result<Verdict, Error> {
        let ttl_ms = item.ttl_ms;
        let user = self
            .recipient
            .as_mut()
            .expect("the caller checked that the recipient exists");
        if user.is_group {
            let group_sender = match &mut self.group_sender {
                Some(group_sender) => group_sender,
                none => none.insert(fan_out::GroupSender::load(ctx, self.to, self.from)?),
            };
            return fan_out::post(ctx, self.to, user, group_sender, envelope, item);
        }
        let bytes = entries::entry_bytes(&envelope);
        let before = (user.entries, user.history_seq);
        let share = match envelope.is_moderation {
            true => redaction::moderator_share(ctx),
            false => Share::Sender(self.id.sender),
        };
        let capacity = eviction::ensure_capacity(ctx, self.to, user, share, bytes)?;
        // Entries may have been evicted or moved to the history even if the message is rejected.
        self.is_dirty |= (user.entries, user.history_seq) != before;
        let is_counted = match capacity {
            Capacity::Available { is_counted } => is_counted,
            Capacity::RetryLater => {
                return Ok(Verdict::Rejected(retry_later(
                    Code::Overloaded,
                    "queue entries are still being deleted",
                )));
            }
            Capacity::Exhausted(code) => return Ok(Verdict::Rejected(queue_full(code))),
        };
        redaction::redact(ctx, self.to, user, &envelope)?;
        entries::append(
            ctx,
            self.to,
            user,
            envelope,
            ttl_ms,
            is_counted.then_some(share.holder()),
        )?;
        Ok(Verdict::Accepted(()))
    }

    /// Consumes the position and stores the response, replacing any response stored in
    /// `old_segment`.
    fn consume(
        &mut self,
        ctx: &mut ApplyContext<'_, '_>,
        item: &SendItem,
        verdict: Verdict<Cursor>,
        old_segment: Option<u64>,
    ) -> Result<SendResponse, Error> {
        let row = match verdict {
            Verdict::Accepted(message_ref) => StoredResponse {
                message_ref: Some(message_ref),
                content_hash: item.content_hash,
                ..StoredResponse::default()
            },
            Verdict::Rejected(error) => StoredResponse {
                error: Some(error),
                ..StoredResponse::default()
            },
        };
        self.sender.has_accepted_message |= row.message_ref.is_some();
        let segment = dedup_quota::record_id(ctx, &mut self.usage, item.sent_at_ms, old_segment);
        let id = (segment, &item.id[..]);
        let stored_row = row.clone();
        dedup::insert(ctx, self.id, &mut self.sender, id, stored_row, old_segment);
        producers::advance(ctx, &mut self.sender.producers, item);
        self.is_dirty = true;
        let status = match row.message_ref {
            // A new entry is neither delivered nor read.
            Some(_) => Status::Accepted,
            None => Status::Rejected,
        };
        Ok(build_response(item, self.to, status, row))
    }

    /// Returns the stored response with the current status.
    fn stored_response(
        &self,
        ctx: &ApplyContext<'_, '_>,
        item: &SendItem,
        row: StoredResponse,
    ) -> Result<SendResponse, Error> {
        let status = match row.message_ref {
            Some(message_ref) => self.status(ctx, message_ref, row.expired)?,
            None => Status::Rejected,
        };
        Ok(build_response(item, self.to, status, row))
    }

    fn status(
        &self,
        ctx: &ApplyContext<'_, '_>,
        message_ref: Cursor,
        expired: bool,
    ) -> Result<Status, Error> {
        // Check expiry first: a watermark may have advanced past an expired entry, but that does
        // not mean that the entry was delivered or read.
        if expired {
            return Ok(Status::Expired);
        }
        if message_ref.seq >= DROPPED_SEQ_MIN {
            return Ok(Status::Accepted);
        }
        let is_current = |user: &&User| user.incarnation == message_ref.incarnation;
        let Some(user) = self.recipient.as_ref().filter(is_current) else {
            // An account is erased only after all its undelivered entries have been marked as
            // expired. A group's receipts are erased with it.
            return Ok(if self.to.is_group() {
                Status::Accepted
            } else {
                Status::Delivered
            });
        };
        if user.is_group {
            return group_receipts::status(ctx, self.to, message_ref.seq);
        }
        let read_seq = read_marks::read_up_to(ctx, self.to, self.id.sender)?;
        Ok(
            if read_seq.is_some_and(|read_seq| message_ref.seq <= read_seq) {
                Status::Read
            } else if delivery_tracking::is_delivered(user, message_ref.seq) {
                Status::Delivered
            } else {
                Status::Accepted
            },
        )
    }
}

/// Returns the oldest send time that is still accepted. It must be within the dedup window, and no
/// older than the retained dedup entries.
fn oldest_accepted_ms(ctx: &ApplyContext<'_, '_>) -> u64 {
    let window_start_ms = ctx.client_now().saturating_sub(ctx.limits.dedup_window_ms);
    let retention_start_ms = match ctx.applied.first_dedup_day {
        0 => 0,
        // A sender's clock may be ahead by up to `CLOCK_AHEAD_MAX_MS`, so a message's send time may
        // be later than its acceptance time.
        day => u64::from(day) * DAY_MS + CLOCK_AHEAD_MAX_MS,
    };
    window_start_ms.max(retention_start_ms)
}

/// Returns the seq for a dropped message. The sender's devices need distinct, ascending seqs to
/// edit such messages. They follow the time, so that a restore does not repeat them, and stay below
/// 2^53 for JavaScript clients.
fn next_dropped_seq(ctx: &mut ApplyContext<'_, '_>) -> u64 {
    const SEQS_PER_MS: u64 = 256;
    let first = DROPPED_SEQ_MIN.saturating_add(ctx.now().saturating_mul(SEQS_PER_MS));
    ctx.applied.last_dropped_seq = first.max(ctx.applied.last_dropped_seq.saturating_add(1));
    ctx.applied.last_dropped_seq
}

fn is_valid(item: &SendItem) -> bool {
    validate_message_id(&item.id).is_ok()
        && item.producer_id > 0
        && item.position > 0
        && item.ttl_ms > 0
}

fn build_response(
    item: &SendItem,
    to: UserRef<'_>,
    status: Status,
    row: StoredResponse,
) -> SendResponse {
    SendResponse {
        id: item.id.clone(),
        to: to.to_owned(),
        status: status.into(),
        message_ref: row.message_ref,
        error: row.error,
        last_removal_seq: 0,
    }
}

/// Builds the response for a rejection that is not stored.
fn reject(item: &SendItem, to: UserRef<'_>, error: Rejection) -> SendResponse {
    let row = StoredResponse {
        error: Some(error),
        ..StoredResponse::default()
    };
    build_response(item, to, Status::Rejected, row)
}

fn id_too_old() -> Rejection {
    rejection(Code::IdTooOld, "the id is too old to be deduplicated")
}

fn queue_full(code: Code) -> Rejection {
    let reason = match code {
        Code::SenderQuota => "you have used your fair share of the recipient's queue",
        _ => "the recipient's queue is full, and none of their devices is receiving messages",
    };
    rejection(code, reason)
}
