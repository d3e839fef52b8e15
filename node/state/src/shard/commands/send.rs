//! Accepts messages from one sender device to one recipient.
//!
//! A message is accepted at most once: its id is looked up first, and a duplicate gets the stored
//! response. Messages are accepted in order: only the producer's next position is accepted. A final
//! response (accepted or rejected) consumes the position and is stored under the id. A retryable
//! rejection leaves the sender's state unchanged, apart from pruning stale dedup entries and
//! producers. Dedup entries expire in one-day batches, once a message with their send time would be
//! rejected as too old anyway. They are evicted earlier if the device exceeds its quota
//! ([`dedup_quota`]).

use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{UserRef, validate_message_id};
use roost_proto::storage::{DedupEntry, Entry, Send, SendItem, SendOrigin, SendOutcome, outcome};
use roost_proto::v1::{Code, Cursor, Envelope, Error as Rejection, Relation, SendResponse, Status};

use crate::rows::{self, View as _};
use crate::shard::accounts::{keys, lookup_budget};
use crate::shard::delivery::{inbox, media};
use crate::shard::engine::context::{Account, Context};
use crate::shard::engine::effects::SenderUsage;
use crate::shard::engine::outbox::{self, entry_bytes};
use crate::shard::engine::rejection::{Handled, catch, reject, rejection, retry_later};
use crate::shard::groups::group_state::{Group, NOT_A_MEMBER};
use crate::shard::groups::{fan_out, group_receipts};
use crate::shard::queue::dedup::{Pair, PairId};
use crate::shard::queue::eviction::{self, Capacity};
use crate::shard::queue::{
    consent, dedup_quota, entries, order, producers, redaction, refs, seq_gaps, withheld,
};
use crate::storage::Error;
use crate::time::{CLOCK_AHEAD_MAX_MS, DAY_MS};

/// The borrowed row of a message's recipient.
enum Target<'a> {
    /// An account, which may be in the process of being erased.
    User(Account<'a>),
    Group(Group<'a>),
    Missing,
}

/// The messages of one command.
struct Sending<'a> {
    send: &'a Send,
    from: UserRef<'a>,
    to: UserRef<'a>,
    pair: PairId,
    target: Target<'a>,
}

/// Accepts messages from one sender device to one recipient, in order.
pub(crate) fn send(ctx: &mut Context<'_>, send: &Send) -> Handled {
    let (from, to) = (UserRef::new(&send.from), UserRef::new(&send.to));
    // No device has the number 0.
    let device = if send.origin() == SendOrigin::Reply {
        0
    } else {
        send.device
    };
    let pair = (ctx.user_hash(to), ctx.user_hash(from), device);
    // This must precede all other checks, so that none of them can reveal whether the account
    // exists.
    if send.hides_account_existence
        && !ctx
            .txn
            .get_or_default(rows::Sender, pair)?
            .has_accepted_message
    {
        return Err(lookup_budget::too_many_lookups(0).into());
    }
    let target = match to.is_group() {
        true => Some(Group::borrow(ctx, to)?)
            .filter(|it| it.row.existed())
            .map(Target::Group),
        false => ctx.user(to)?.map(Target::User),
    };
    let mut sending = Sending {
        send,
        from,
        to,
        pair,
        target: target.unwrap_or(Target::Missing),
    };
    let mut responses = Vec::with_capacity(send.items.len());
    for item in &send.items {
        let (status, row) = catch(sending.handle_item(ctx, item))?.unwrap_or_else(|error| {
            (
                Status::Rejected,
                DedupEntry {
                    error: Some(error),
                    ..DedupEntry::default()
                },
            )
        });
        let is_live = matches!(status, Status::Accepted | Status::Delivered | Status::Read);
        let group = sending.own_group().filter(|_| is_live);
        responses.push(SendResponse {
            id: item.id.clone(),
            to: send.to.clone(),
            status: status.into(),
            message_ref: row.message_ref,
            order: row.order,
            error: row.error,
            last_removal_seq: group.map_or(0, |group| group.row.last_removal_seq),
            is_blocked: row.is_blocked && send.origin() == SendOrigin::Backend,
        });
    }
    let has_no_account = !to.is_group() && !sending.recipient_exists();
    Ok(outcome::Outcome::Send(SendOutcome {
        responses,
        has_no_account,
    })
    .into())
}

impl Sending<'_> {
    /// Handles one message. A duplicate id gets its stored response. For a new id, validates the
    /// order and the send time, ensures capacity for the dedup entry, and then accepts or rejects
    /// the message. A rejection that this returns as an error is not stored.
    fn handle_item(
        &mut self,
        ctx: &mut Context<'_>,
        item: &SendItem,
    ) -> Handled<(Status, DedupEntry)> {
        if !self.from.is_valid() {
            return reject(Code::Invalid, "invalid sender");
        }
        let mut pair = Pair::borrow(ctx, self.pair)?;
        let is_searched =
            validate_message_id(&item.id).is_ok() && !failpoints::is_enabled(Failpoint::NoDedup);
        let duplicate = is_searched.then(|| pair.find(&item.id, ctx.today()));
        let (old_segment, duplicate) = duplicate.transpose()?.flatten().unzip();
        if let Some(&message_ref) = item.status_of.as_deref() {
            let row = duplicate
                .or_else(|| self.lost_response(ctx, message_ref))
                .ok_or_else(id_too_old)?;
            return Ok((self.status(ctx, &row)?, row));
        }
        if !is_valid(item) {
            return reject(
                Code::Invalid,
                "invalid id, producer id, position or time to live",
            );
        }
        if let Some(row) = duplicate {
            let is_next = item.position
                == producers::expected_position(&pair.row.producers, item).unwrap_or(1);
            let was_missing = row
                .error
                .as_ref()
                .is_some_and(|it| it.code() == Code::NotFound);
            if !(is_next && was_missing && self.recipient_exists()) {
                // The client resent this id under a new producer, or deliberately reused an old id.
                // Consume the position so that the producer's next message can follow.
                if is_next {
                    producers::advance(ctx, &mut pair.row.producers, item);
                }
                self.check_same_message(item, &row)?;
                return Ok((self.status(ctx, &row)?, row));
            }
        }
        check_order(ctx, &pair, item)?;
        if !pair.ensure_capacity(ctx) {
            let reason = "this device has too many dedup entries, and some have a send time in the \
                          future";
            return Err(retry_later(Code::Overloaded, reason).into());
        }
        // Making room in the queue may report on this sender's earlier messages, which needs the
        // pair.
        let evicted_ms = pair.usage.evicted_ms;
        drop(pair);
        let (status, row) = match catch(self.accept(ctx, item, evicted_ms))? {
            Ok(row) => (Status::Accepted, row),
            Err(error) if error.retryable => return Err(error.into()),
            Err(error) => (
                Status::Rejected,
                DedupEntry {
                    error: Some(error),
                    ..DedupEntry::default()
                },
            ),
        };
        self.consume(ctx, item, &row, old_segment)?;
        Ok((status, row))
    }

    fn recipient_exists(&self) -> bool {
        match &self.target {
            Target::User(user) => !user.removed,
            Target::Group(_) => true,
            Target::Missing => false,
        }
    }

    /// Returns the recipient if it is a group of which the sender is a member.
    fn own_group(&self) -> Option<&Group<'_>> {
        match &self.target {
            Target::Group(group) => group.member(self.from).map(|_| group),
            Target::User(_) | Target::Missing => None,
        }
    }

    /// Rejects a message with a content hash that is not a retry of the stored one.
    fn check_same_message(&self, item: &SendItem, row: &DedupEntry) -> Handled<()> {
        let incarnation = match &self.target {
            Target::User(user) => Some(user.incarnation),
            Target::Group(group) => Some(group.row.incarnation),
            Target::Missing => None,
        };
        let reason = if item.content_hash == 0 || row.content_hash == 0 {
            return Ok(());
        } else if item.content_hash != row.content_hash {
            "this id was already used for a message with different content"
        } else if incarnation
            .zip(row.message_ref)
            .is_some_and(|(now, then)| now != then.incarnation)
        {
            "this id was used before the recipient was erased and created again"
        } else {
            return Ok(());
        };
        reject(Code::AlreadyExists, reason)
    }

    /// Returns the response for a message that a recovery or restore has lost. A group's seqs count
    /// its messages, so only a member gets an answer (C16).
    fn lost_response(&self, ctx: &Context<'_>, message_ref: Cursor) -> Option<DedupEntry> {
        let is_lost = match &self.target {
            Target::User(user) if message_ref.incarnation == user.incarnation => {
                seq_gaps::contains(&refs::lost(ctx, user, self.from), message_ref.seq)
            }
            Target::User(user) => message_ref.incarnation > user.incarnation,
            Target::Group(_) | Target::Missing => self
                .own_group()
                .is_some_and(|group| group.has_lost(message_ref)),
        };
        is_lost.then(|| DedupEntry {
            message_ref: Some(message_ref),
            expired: true,
            ..DedupEntry::default()
        })
    }

    /// Accepts the message, and returns the response to store.
    fn accept(
        &mut self,
        ctx: &mut Context<'_>,
        item: &SendItem,
        evicted_ms: u64,
    ) -> Handled<DedupEntry> {
        // This comes first, because such a message may have been accepted.
        if item.sent_at_ms < oldest_accepted_ms(ctx) || item.sent_at_ms <= evicted_ms {
            return Err(id_too_old().into());
        }
        if let Some(rejection) = item.rejection.as_deref() {
            return Err(rejection.clone().into());
        }
        // A group checks its own rules.
        if !self.to.is_group() {
            if ctx.limits.restricts_app_users && !consent::may_contact(ctx.txn, self.from, self.to)?
            {
                return reject(
                    Code::Forbidden,
                    "the app does not allow you to write to this user",
                );
            }
            redaction::authorize(self.from, item)?;
        }
        let mut envelope = self.envelope(ctx, item);
        // A message that a user sends to themselves already reaches all of their devices. Files are
        // stored on their owner's shard, which needs a copy of the message to track who received
        // the file and when the message is deleted.
        let needs_copy = self.from != self.to
            && (self.send.has_other_devices
                || ctx.limits.history_ms > 0
                || media::may_affect_file(&envelope));
        if needs_copy && self.recipient_exists() && !outbox::has_capacity_for_copy(ctx, &envelope)?
        {
            let reason = "too many message copies are pending for the sender's shard";
            return Err(retry_later(Code::Overloaded, reason).into());
        }
        let copy = needs_copy.then(|| envelope.clone());
        let row = match &mut self.target {
            Target::User(user) if !user.removed => {
                keys::check_digest(item, || user.keys_digest)?;
                envelope.wrapped_keys = item.keys_for(self.to.as_str());
                enqueue(ctx, user, self.pair, envelope, item)?
            }
            Target::Group(group) => {
                let message_ref = Some(group.next_ref());
                let order = order::in_group(&group.row, item);
                fan_out::post(ctx, group, Envelope { order, ..envelope }, item)?;
                DedupEntry {
                    message_ref,
                    order,
                    ..DedupEntry::default()
                }
            }
            Target::Missing if self.to.is_group() => return reject(Code::NotFound, NOT_A_MEMBER),
            Target::User(_) | Target::Missing => {
                return reject(Code::NotFound, "no such user or group");
            }
        };
        if let Some(copy) = copy {
            let copy = Envelope {
                to: self.to.to_owned(),
                message_ref: row.message_ref,
                order: row.order,
                is_moderation: false,
                wrapped_keys: item.keys_for(self.from.as_str()),
                ..copy
            };
            outbox::enqueue_copy(ctx, copy, item.ttl_ms)?;
        }
        Ok(DedupEntry {
            content_hash: item.content_hash,
            ..row
        })
    }

    fn envelope(&self, ctx: &Context<'_>, item: &SendItem) -> Envelope {
        Envelope {
            id: item.id.clone(),
            from: self.from.to_owned(),
            device: self.send.device,
            kind: item.kind,
            body: item.body.clone(),
            file_id: item.file_id.clone(),
            sent_at_ms: item.sent_at_ms,
            accepted_ms: ctx.client_now(),
            urgent: item.urgent,
            is_hidden: item.is_hidden,
            owner_since_ms: item.owner_since_ms,
            relates_to: item.relates_to.clone(),
            // Neither a block nor a full queue keeps a backend from deleting what it sent to its
            // user.
            is_moderation: item
                .relates_to
                .as_ref()
                .is_some_and(|it| it.relation() == Relation::Deletion)
                && item.body.is_empty()
                && self.send.origin() == SendOrigin::Backend
                && self.to.is_app_user(),
            ..Envelope::default()
        }
    }

    /// Consumes the position and stores the response, replacing any response in `old_segment`.
    fn consume(
        &self,
        ctx: &mut Context<'_>,
        item: &SendItem,
        row: &DedupEntry,
        old_segment: Option<u64>,
    ) -> Result<(), Error> {
        let mut pair = Pair::borrow(ctx, self.pair)?;
        pair.row.has_accepted_message |= row.message_ref.is_some();
        let relation = item.relates_to.as_ref().map(|it| it.relation());
        if let Target::User(user) = &self.target
            && relation != Some(Relation::Edit)
        {
            pair.row.owner_since_ms = user.owner.since_ms;
        }
        pair.insert(ctx, (&item.id, item.sent_at_ms), row.clone(), old_segment);
        producers::advance(ctx, &mut pair.row.producers, item);
        let (queue_entries, queue_bytes) = match &self.target {
            Target::User(user) => (user.queue.entries, user.queue.bytes),
            Target::Group(_) | Target::Missing => (0, 0),
        };
        ctx.effects.senders.push(SenderUsage {
            dedup_entries: dedup_quota::id_count(&pair.usage),
            producers: pair.row.producers.len(),
            queue_entries,
            queue_bytes,
        });
        Ok(())
    }

    /// Returns the current status for a stored response.
    fn status(&self, ctx: &Context<'_>, row: &DedupEntry) -> Result<Status, Error> {
        let Some(Cursor { incarnation, seq }) = row.message_ref else {
            return Ok(Status::Rejected);
        };
        Ok(match &self.target {
            // A watermark may have advanced past an expired entry, but that does not mean that the
            // entry was delivered or read.
            _ if row.expired => Status::Expired,
            Target::Group(group) if group.row.incarnation == incarnation => {
                group_receipts::status(ctx, self.to, seq)?
            }
            Target::User(user) if user.incarnation == incarnation => {
                if seq
                    <= ctx
                        .txn
                        .get_or_default(rows::ReadMark, (self.to, self.pair.1))?
                        .up_to_seq
                {
                    Status::Read
                } else if row.entry_seq != 0 && user.queue.is_delivered(row.entry_seq) {
                    Status::Delivered
                } else {
                    Status::Accepted
                }
            }
            // An account is erased only after all its undelivered entries have been marked as
            // expired. A group's receipts are erased with it.
            _ if row.entry_seq != 0 => Status::Delivered,
            _ => Status::Accepted,
        })
    }
}

/// Appends a direct message to its recipient's queue, or drops it. Returns the response to store.
fn enqueue(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    pair: PairId,
    mut envelope: Envelope,
    item: &SendItem,
) -> Handled<DedupEntry> {
    let (sender, ttl_ms) = (pair.1, item.ttl_ms);
    let from = UserRef::new(&envelope.from);
    if redaction::is_edit_of_moderated(ctx, user.id, &envelope)? {
        return reject(Code::Forbidden, "a moderator has deleted this message");
    }
    let is_blocked = !envelope.is_moderation && consent::has_blocked(ctx, user, from)?;
    if is_blocked || redaction::is_edit_across_owners(ctx, user, &envelope)? {
        if !withheld::has_capacity(user) {
            return Err(queue_full(Code::SenderQuota).into());
        }
        let row = assign_ref_and_order(ctx, user, pair, &mut envelope, item)?;
        withheld::record(ctx, user, &envelope, ttl_ms, 0);
        return Ok(DedupEntry { is_blocked, ..row });
    }
    let is_withheld = !consent::is_visible(&envelope) && consent::is_stranger(ctx, user.id, from)?;
    let share = eviction::share_of(ctx, &envelope, sender);
    let holder = match eviction::ensure_capacity(ctx, user, share, entry_bytes(&envelope))? {
        Capacity::Available { holder } => holder,
        Capacity::RetryLater => {
            return Err(
                retry_later(Code::Overloaded, "queue entries are still being deleted").into(),
            );
        }
        Capacity::Exhausted(code) => return Err(queue_full(code).into()),
    };
    let row = assign_ref_and_order(ctx, user, pair, &mut envelope, item)?;
    let seq = user.queue.next_seq;
    redaction::redact(ctx, user, &envelope)?;
    if is_withheld {
        withheld::record(ctx, user, &envelope, ttl_ms, seq);
    }
    inbox::append(
        ctx,
        user,
        Entry {
            is_withheld,
            ..entries::new(ctx, envelope, ttl_ms, holder)
        },
    )?;
    Ok(DedupEntry {
        entry_seq: if is_withheld { 0 } else { seq },
        ..row
    })
}

/// Gives a direct message its ref and its order, and returns a response with both.
fn assign_ref_and_order(
    ctx: &mut Context<'_>,
    user: &mut Account<'_>,
    pair: PairId,
    envelope: &mut Envelope,
    item: &SendItem,
) -> Result<DedupEntry, Error> {
    let message_ref = refs::assign(ctx, user, pair.1);
    let mut sender = ctx.txn.modify_or_default(rows::Sender, pair)?;
    envelope.message_ref = Some(message_ref);
    envelope.order = order::assign(&mut sender, item, message_ref.seq);
    Ok(DedupEntry {
        message_ref: envelope.message_ref,
        order: envelope.order,
        ..DedupEntry::default()
    })
}

/// Rejects an item that is not at its producer's next position, or whose send time is too far in
/// the future.
fn check_order(ctx: &Context<'_>, pair: &Pair<'_>, item: &SendItem) -> Result<(), Rejection> {
    if failpoints::is_enabled(Failpoint::NoOrder) {
        return Ok(());
    }
    producers::check_position(&pair.row.producers, item)?;
    if item.sent_at_ms > ctx.client_now().saturating_add(CLOCK_AHEAD_MAX_MS) {
        let reason = "the send time is in the future: check the device's clock";
        return Err(retry_later(Code::ClockAhead, reason));
    }
    Ok(())
}

/// Returns the oldest send time that is still accepted. It must be within the dedup window, and no
/// older than the retained dedup entries.
fn oldest_accepted_ms(ctx: &Context<'_>) -> u64 {
    let window_start_ms = ctx.client_now().saturating_sub(ctx.limits.dedup_window_ms);
    let retention_start_ms = match ctx.applied.first_dedup_day {
        0 => 0,
        // A sender's clock may be ahead by up to `CLOCK_AHEAD_MAX_MS`, so a message's send time may
        // be later than its acceptance time.
        day => u64::from(day) * DAY_MS + CLOCK_AHEAD_MAX_MS,
    };
    window_start_ms.max(retention_start_ms)
}

fn is_valid(item: &SendItem) -> bool {
    validate_message_id(&item.id).is_ok()
        && item.producer_id > 0
        && item.position > 0
        && item.ttl_ms > 0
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
