//! A simple reference model of a shard, built from maps and sets. It does not model per-command
//! work limits, rows or watermarks.

use std::collections::{BTreeMap, BTreeSet};

use roost_proto::storage::{Limits, SendItem};
use roost_proto::v1::{Code, Cursor, Status};

use crate::shard::queue::expiry::EXPIRY_RETRY_DELAY_MS;
use crate::testing::shard_fixture::DAY_MS;

const CLOCK_SKEW_MAX_MS: u64 = 5 * 60 * 1000;

/// Distance by which counters advance after a recovery.
const LEAP_DISTANCE: u64 = 1 << 32;
const DEVICE_LEAP_DISTANCE: u32 = (1 << 16) + (1 << 12);

const REFS_PER_MS: u64 = 256;

#[derive(Clone, Default)]
pub(crate) struct Model {
    pub(crate) now_ms: u64,
    first_day: u64,
    pub(crate) users: BTreeMap<String, User>,
    pub(crate) pairs: BTreeMap<(String, String, u32), PairModel>,
    segment_ids_max: u64,
    usage: BTreeMap<(String, u32), UsageModel>,
    /// Every message ever accepted, except those lost in a recovery.
    pub(crate) messages: BTreeMap<EntryRef, Message>,
    /// Number of recoveries so far.
    recoveries: u32,
}

/// Identifies a queue entry as (recipient, incarnation, seq).
pub(crate) type EntryRef = (String, u64, u64);

#[derive(Clone, Default)]
pub(crate) struct User {
    pub(crate) incarnation: u64,
    pub(crate) removed: bool,
    pub(crate) next_device: u32,
    /// The time at which an earlier account with this id was removed, and its next device.
    predecessor: Option<(u64, u32)>,
    pub(crate) devices: Vec<Device>,
    pub(crate) next_seq: u64,
    /// Seqs of entries that at least one device still needs.
    pub(crate) queue: BTreeSet<u64>,
    pub(crate) trimmable_seq: u64,
    /// The highest seq that any device has acknowledged.
    acked_seq: u64,
    due_ms: Option<u64>,
    read_seqs: BTreeMap<String, u64>,
}

#[derive(Clone)]
pub(crate) struct Device {
    pub(crate) device: u32,
    pub(crate) name: String,
    pub(crate) cursor: u64,
}

#[derive(Clone, Default)]
pub(crate) struct PairModel {
    pub(crate) ids: BTreeMap<String, (u64, Result<EntryRef, Code>)>,
    pub(crate) producers: BTreeMap<u64, (u64, u64)>,
}

impl PairModel {
    fn advance(&mut self, limits: &Limits, item: &SendItem, now_ms: u64) {
        let is_full = self.producers.len() == limits.producers_max as usize;
        if is_full && !self.producers.contains_key(&item.producer_id) {
            let lru_producer = self
                .producers
                .iter()
                .min_by_key(|(producer_id, (_, used))| (*used, **producer_id));
            let lru_producer = *lru_producer.unwrap().0;
            self.producers.remove(&lru_producer);
        }
        self.producers
            .insert(item.producer_id, (item.position + 1, now_ms));
    }
}

/// A sender device's dedup entries, counted in segments that are evicted as a whole.
#[derive(Clone, Default)]
struct UsageModel {
    segments: Vec<SegmentModel>,
    next_number: u64,
    evicted_ms: u64,
}

#[derive(Clone)]
struct SegmentModel {
    number: u64,
    day: u64,
    ids: u64,
    newest_ms: u64,
}

impl UsageModel {
    fn has_segment(&self, number: u64) -> bool {
        self.segments.iter().any(|segment| segment.number == number)
    }

    /// Evicts the oldest segments until a new id fits. Returns false if the oldest segment has a
    /// send time in the future.
    fn evict_oldest(&mut self, limits: &Limits, now_ms: u64) -> bool {
        while self.segments.iter().map(|segment| segment.ids).sum::<u64>() >= limits.sender_ids_max
        {
            if self.segments[0].newest_ms > now_ms {
                return false;
            }
            let oldest = self.segments.remove(0);
            self.evicted_ms = self.evicted_ms.max(oldest.newest_ms);
        }
        true
    }

    /// Adds an id to the newest segment's count and subtracts it from the count of segment
    /// `previous`. Returns the newest segment's number.
    fn record_id(
        &mut self,
        ids_max: u64,
        now_ms: u64,
        sent_at_ms: u64,
        previous: Option<u64>,
    ) -> u64 {
        let mut segments = self.segments.iter_mut();
        if let Some(segment) = segments.find(|segment| Some(segment.number) == previous) {
            segment.ids -= 1;
        }
        let day = now_ms / DAY_MS;
        if let Some(last) = self.segments.last_mut().filter(|last| last.day < day) {
            last.newest_ms = (last.day + 1) * DAY_MS + CLOCK_SKEW_MAX_MS;
        }
        let last = self.segments.last();
        if last.is_none_or(|last| last.day < day || last.ids >= ids_max) {
            self.next_number += 1;
            self.segments.push(SegmentModel {
                number: self.next_number,
                day,
                ids: 0,
                newest_ms: 0,
            });
        }
        let newest = self.segments.last_mut().unwrap();
        newest.ids += 1;
        newest.newest_ms = newest.newest_ms.max(sent_at_ms);
        newest.number
    }
}

#[derive(Clone)]
pub(crate) struct Message {
    pub(crate) from: String,
    /// The seq of the ref, which is all that the sender learns.
    pub(crate) ref_seq: u64,
    pub(crate) order: u64,
    /// Whether the recipient was erased and created again in this millisecond, so refs restart.
    pub(crate) has_reused_ref: bool,
    device: u32,
    id: String,
    sent_at_ms: u64,
    expires_ms: u64,
    bytes: u64,
    /// Whether the message counts toward its sender's share, because the queue was more than one
    /// eighth full when it arrived.
    is_counted: bool,
    pub(crate) acked: bool,
    pub(crate) expired: bool,
}

impl Model {
    pub(crate) fn advance_to(&mut self, now_ms: u64, limits: &Limits) {
        self.now_ms = now_ms;
        let day = (now_ms - limits.dedup_window_ms - CLOCK_SKEW_MAX_MS) / DAY_MS;
        self.first_day = self.first_day.max(day);
        self.segment_ids_max = (limits.sender_ids_max / 8).max(1);
    }

    /// Advances all counters, as a recovery does.
    pub(crate) fn renumber(&mut self) {
        self.recoveries += 1;
        for user in self.users.values_mut().filter(|user| !user.removed) {
            if user.trimmable_seq == user.next_seq - 1 {
                user.trimmable_seq += LEAP_DISTANCE;
            }
            if user.acked_seq == user.next_seq - 1 {
                user.acked_seq += LEAP_DISTANCE;
            }
            user.next_seq += LEAP_DISTANCE;
            user.next_device += DEVICE_LEAP_DISTANCE;
        }
    }

    fn user(&mut self, user_id: &str) -> Option<&mut User> {
        self.users.get_mut(user_id).filter(|user| !user.removed)
    }

    pub(crate) fn send(
        &mut self,
        limits: &Limits,
        from: &str,
        device: u32,
        to: &str,
        item: &SendItem,
    ) -> Result<(Status, Cursor), Code> {
        let exists = self.user(to).is_some();
        let now_ms = self.now_ms;
        let first_day = self.first_day;
        let key = (to.to_owned(), from.to_owned(), device);
        let pair = self.pairs.entry(key).or_default();
        let usage = self.usage.entry((from.to_owned(), device)).or_default();
        usage.segments.retain(|segment| segment.day >= first_day);
        pair.ids
            .retain(|_, (segment, _)| usage.has_segment(*segment));
        let window_ms = limits.dedup_window_ms;
        pair.producers
            .retain(|_, (_, used_ms)| *used_ms + window_ms >= now_ms);
        let is_next_position = item.position
            == pair
                .producers
                .get(&item.producer_id)
                .map_or(1, |(next, _)| *next);
        let duplicate = pair.ids.get(&item.id).cloned();
        if let Some((_, response)) = &duplicate {
            // The message was rejected because the recipient had no account, but the account now
            // exists.
            let should_retry = is_next_position && exists && *response == Err(Code::NotFound);
            if !should_retry {
                if is_next_position {
                    pair.advance(limits, item, now_ms);
                }
                return response
                    .clone()
                    .map(|it| (self.status(&it), self.message_ref(&it)));
            }
        }
        match pair.producers.get(&item.producer_id) {
            Some((next, _)) if item.position < *next => return Err(Code::PositionTaken),
            Some((next, _)) if item.position > *next => return Err(Code::PositionGap),
            None if item.position > 1 => return Err(Code::UnknownProducer),
            _ => {}
        }
        if item.sent_at_ms > now_ms + CLOCK_SKEW_MAX_MS {
            return Err(Code::ClockAhead);
        }
        if !usage.evict_oldest(limits, now_ms) {
            return Err(Code::Overloaded);
        }
        let previous = duplicate.map(|(segment, _)| segment);
        let segment = usage.record_id(self.segment_ids_max, now_ms, item.sent_at_ms, previous);
        pair.advance(limits, item, now_ms);
        let response = self.accept(limits, from, device, to, item);
        let key = (to.to_owned(), from.to_owned(), device);
        let row = (segment, response.clone());
        let ids = &mut self.pairs.get_mut(&key).unwrap().ids;
        ids.insert(item.id.clone(), row);
        response.map(|it| (Status::Accepted, self.message_ref(&it)))
    }

    fn message_ref(&self, entry_ref: &EntryRef) -> Cursor {
        Cursor {
            incarnation: entry_ref.1,
            seq: self.messages[entry_ref].ref_seq,
        }
    }

    /// Whether a receipt is dropped: `to` has no account, or an earlier one sent the message.
    pub(crate) fn drops_receipt(&self, to: &str, device: Option<u32>, ref_seq: u64) -> bool {
        let Some(user) = self.users.get(to).filter(|user| !user.removed) else {
            return true;
        };
        user.predecessor
            .is_some_and(|(removed_ms, next_device)| match device {
                Some(device) => device < next_device,
                None => ref_seq < removed_ms * REFS_PER_MS,
            })
    }

    /// Returns the ref seq of a sender's last message up to `seq` in a queue, or 0.
    pub(crate) fn last_ref(&self, (to, incarnation, seq): EntryRef, from: &str) -> u64 {
        let mut messages = self
            .messages
            .range((to.clone(), incarnation, 0)..=(to, incarnation, seq));
        messages
            .rfind(|(_, it)| it.from == from)
            .map_or(0, |(_, it)| it.ref_seq)
    }

    fn accept(
        &mut self,
        limits: &Limits,
        from: &str,
        device: u32,
        to: &str,
        item: &SendItem,
    ) -> Result<EntryRef, Code> {
        let now_ms = self.now_ms;
        let retained_from_ms = self.first_day * DAY_MS + CLOCK_SKEW_MAX_MS;
        let evicted_ms = self.usage[&(from.to_owned(), device)].evicted_ms;
        if item.sent_at_ms < retained_from_ms.max(now_ms - limits.dedup_window_ms)
            || item.sent_at_ms <= evicted_ms
        {
            return Err(Code::IdTooOld);
        }
        if let Some(rejection) = &item.rejection {
            return Err(rejection.code());
        }
        let bytes = (item.body.len() + item.id.len() + from.len()) as u64;
        self.user(to).ok_or(Code::NotFound)?;
        let entries = self.users[to].queue.len() as u64;
        let queued_bytes = self.queued_bytes(to);
        let is_counted = entries + 1 > limits.queue_entries_max / 8
            || queued_bytes + bytes > limits.queue_bytes_max / 8;
        while let Some(code) = self
            .capacity_error(limits, from, to, bytes)
            .filter(|_| is_counted)
        {
            if !self.evict(to) {
                return Err(code);
            }
        }
        let user = self.user(to).ok_or(Code::NotFound)?;
        let entry_ref = (to.to_owned(), user.incarnation, user.next_seq);
        let expires_ms = now_ms + item.ttl_ms;
        user.queue.insert(user.next_seq);
        user.next_seq += 1;
        user.due_ms = Some(user.due_ms.unwrap_or(u64::MAX).min(expires_ms));
        let ref_seq = (now_ms * REFS_PER_MS).max(self.last_ref(entry_ref.clone(), from) + 1);
        let message = Message {
            from: from.to_owned(),
            ref_seq,
            order: self.next_order(from, device, to, item, ref_seq),
            has_reused_ref: self.users[to].predecessor.is_some_and(|it| it.0 == now_ms),
            device,
            id: item.id.clone(),
            sent_at_ms: item.sent_at_ms,
            expires_ms,
            bytes,
            is_counted,
            acked: false,
            expired: false,
        };
        self.messages.insert(entry_ref.clone(), message);
        Ok(entry_ref)
    }

    /// Returns the lowest order, from the ref on, that follows all the device has seen or sent.
    fn next_order(&self, from: &str, device: u32, to: &str, item: &SendItem, ref_seq: u64) -> u64 {
        let messages = self.messages.iter();
        let sent =
            messages.filter(|(key, it)| (&*key.0, &*it.from, it.device) == (to, from, device));
        let seen = match item.after_order {
            0 => item.sent_at_ms * REFS_PER_MS - 1,
            order => order,
        };
        let order = ref_seq.max(sent.map(|(_, it)| it.order).fold(seen, u64::max) + 1);
        match item.original_order {
            0 => order,
            original => original.min(order),
        }
    }

    /// Returns the error code if a sender's message of size `bytes` does not fit in a queue, or
    /// `None` if it fits.
    fn capacity_error(&self, limits: &Limits, from: &str, to: &str, bytes: u64) -> Option<Code> {
        let entries = self.users[to].queue.len() as u64;
        let queued_bytes = self.queued_bytes(to);
        if entries + 1 > limits.queue_entries_max || queued_bytes + bytes > limits.queue_bytes_max {
            return Some(Code::QueueFull);
        }
        let (own_entries, own_bytes) = self.sender_share(to, from);
        let exceeds_share = own_entries + 1 > limits.queue_entries_max - entries - 1
            || own_bytes + bytes > limits.queue_bytes_max - queued_bytes - bytes;
        (own_entries > 0 && exceeds_share).then_some(Code::SenderQuota)
    }

    /// Evicts the oldest entry that at least one device has acknowledged. Returns false if there is
    /// none.
    fn evict(&mut self, user_id: &str) -> bool {
        let first_unacked = self.first_unacked_seq(user_id);
        let incarnation = self.users[user_id].incarnation;
        let is_acked = |seq: &u64| self.messages[&(user_id.to_owned(), incarnation, *seq)].acked;
        let Some(oldest) = self.users[user_id].queue.iter().copied().find(is_acked) else {
            return false;
        };
        let user = self.users.get_mut(user_id).unwrap();
        user.queue.remove(&oldest);
        if oldest < first_unacked {
            user.trimmable_seq = oldest;
        }
        if user.queue.is_empty() {
            user.due_ms = None;
        }
        true
    }

    /// Returns a sender's share of a queue as (entries, bytes).
    pub(crate) fn sender_share(&self, user_id: &str, from: &str) -> (u64, u64) {
        let messages = self
            .queued_messages(user_id)
            .filter(|message| message.is_counted && message.from == from);
        messages.fold((0, 0), |(entries, bytes), message| {
            (entries + 1, bytes + message.bytes)
        })
    }

    fn queued_messages(&self, user_id: &str) -> impl Iterator<Item = &Message> {
        let entry_ref = |user: &User, seq: &u64| (user_id.to_owned(), user.incarnation, *seq);
        let users = self.users.get(user_id).into_iter();
        users.flat_map(move |user| {
            let seqs = user.queue.iter();
            seqs.map(move |seq| &self.messages[&entry_ref(user, seq)])
        })
    }

    pub(crate) fn queued_bytes(&self, user_id: &str) -> u64 {
        self.queued_messages(user_id)
            .map(|message| message.bytes)
            .sum()
    }

    fn status(&self, entry_ref: &EntryRef) -> Status {
        let message = &self.messages[entry_ref];
        let user = &self.users[&entry_ref.0];
        // A read mark takes effect only up to the delivered entries.
        let read_seq = user.read_seqs.get(&message.from).copied().unwrap_or(0);
        let read_seq = read_seq.min(self.first_unacked_seq(&entry_ref.0) - 1);
        if message.expired {
            Status::Expired
        } else if entry_ref.1 == user.incarnation && entry_ref.2 <= read_seq {
            Status::Read
        } else if message.acked {
            Status::Delivered
        } else {
            Status::Accepted
        }
    }

    pub(crate) fn ack(
        &mut self,
        user_id: &str,
        device: u32,
        incarnation: u64,
        seq: u64,
    ) -> Result<u64, Code> {
        let user = self.user(user_id).ok_or(Code::Unauthenticated)?;
        let trimmable_seq = user.trimmable_seq;
        let device_state = user
            .devices
            .iter_mut()
            .find(|candidate| candidate.device == device);
        let device_state = device_state.ok_or(Code::Unauthenticated)?;
        if incarnation != user.incarnation || seq >= user.next_seq {
            return Err(Code::BadCursor);
        }
        let old_cursor = device_state.cursor;
        device_state.cursor = old_cursor.max(seq);
        let new_cursor = device_state.cursor;
        user.acked_seq = user.acked_seq.max(new_cursor);
        let acked_seqs: Vec<u64> = user
            .queue
            .range(old_cursor + 1..new_cursor + 1)
            .copied()
            .collect();
        for seq in acked_seqs {
            let entry_ref = (user_id.to_owned(), incarnation, seq);
            self.messages.get_mut(&entry_ref).unwrap().acked = true;
        }
        self.trim(user_id);
        Ok(new_cursor
            .max(trimmable_seq)
            .max(self.users[user_id].trimmable_seq))
    }

    pub(crate) fn read(
        &mut self,
        user_id: &str,
        device: u32,
        from: &str,
        incarnation: u64,
        seq: u64,
    ) -> Result<(), Code> {
        let user = self.user(user_id).ok_or(Code::Unauthenticated)?;
        let device_state = user
            .devices
            .iter()
            .find(|candidate| candidate.device == device);
        let device_state = device_state.ok_or(Code::Unauthenticated)?;
        if incarnation != user.incarnation {
            return Err(Code::BadCursor);
        }
        if seq > device_state.cursor.max(user.trimmable_seq) {
            return Err(Code::NotDelivered);
        }
        let mark = user.read_seqs.entry(from.to_owned()).or_default();
        *mark = (*mark).max(seq);
        Ok(())
    }

    /// Returns the first queued seq that no device has acknowledged.
    fn first_unacked_seq(&self, user_id: &str) -> u64 {
        let Some(user) = self.users.get(user_id) else {
            return 1;
        };
        let is_acked =
            |seq: &u64| self.messages[&(user_id.to_owned(), user.incarnation, *seq)].acked;
        let first = user.queue.iter().copied().find(|seq| !is_acked(seq));
        first.unwrap_or(user.next_seq)
    }

    pub(crate) fn add_device(
        &mut self,
        limits: &Limits,
        user_id: &str,
        device: &str,
    ) -> Result<(u32, u64), Code> {
        let user = self.users.entry(user_id.to_owned()).or_insert(User {
            removed: true,
            next_device: 1,
            ..User::default()
        });
        if user.removed {
            let base_incarnation = u64::from(self.recoveries) * LEAP_DISTANCE;
            *user = User {
                incarnation: user.incarnation.max(base_incarnation) + 1,
                next_device: user.next_device.max(self.recoveries * DEVICE_LEAP_DISTANCE),
                next_seq: 1,
                predecessor: user.predecessor,
                ..User::default()
            };
            if let Some((_, next_device)) = &mut user.predecessor {
                *next_device = user.next_device;
            }
        }
        if let Some(device_state) = user
            .devices
            .iter()
            .find(|device_state| device_state.name == device)
        {
            return Ok((device_state.device, user.incarnation));
        }
        if user.devices.len() >= limits.devices_max as usize {
            return Err(Code::TooManyDevices);
        }
        let cursor = if user.devices.is_empty() {
            user.trimmable_seq
        } else {
            user.trimmable_seq.max(user.acked_seq)
        };
        user.devices.push(Device {
            device: user.next_device,
            name: device.to_owned(),
            cursor,
        });
        user.next_device += 1;
        Ok((user.next_device - 1, user.incarnation))
    }

    pub(crate) fn remove_device(&mut self, user_id: &str, device: &str) -> Result<(), Code> {
        let user = self.user(user_id).ok_or(Code::NotFound)?;
        let old_len = user.devices.len();
        user.devices
            .retain(|device_state| device_state.name != device);
        if user.devices.len() < old_len {
            self.trim(user_id);
        }
        Ok(())
    }

    pub(crate) fn remove_account(&mut self, user_id: &str) -> Result<(), Code> {
        let user = self.users.get_mut(user_id).ok_or(Code::NotFound)?;
        if user.removed {
            return Ok(());
        }
        user.removed = true;
        user.predecessor = Some((self.now_ms, user.next_device));
        user.devices.clear();
        user.read_seqs.clear();
        user.due_ms = None;
        let incarnation = user.incarnation;
        let removed_seqs = std::mem::take(&mut user.queue);
        user.trimmable_seq = user.next_seq - 1;
        for seq in removed_seqs {
            self.on_entry_removed((user_id.to_owned(), incarnation, seq));
        }
        Ok(())
    }

    pub(crate) fn expire(&mut self, user_id: &str) {
        let now_ms = self.now_ms;
        let first_unacked = self.first_unacked_seq(user_id);
        let Some(user) = self.users.get_mut(user_id).filter(|user| !user.removed) else {
            return;
        };
        if user.due_ms.is_none_or(|due_ms| due_ms > now_ms) {
            return;
        }
        let mut next_ms = u64::MAX;
        let mut removed_seqs = Vec::new();
        for seq in user.queue.clone() {
            let entry_ref = (user_id.to_owned(), user.incarnation, seq);
            let message = &self.messages[&entry_ref];
            if message.expires_ms > now_ms - now_ms % 1000 {
                next_ms = next_ms.min(message.expires_ms);
            } else if message.acked && seq > first_unacked {
                next_ms = next_ms.min(now_ms + EXPIRY_RETRY_DELAY_MS);
            } else {
                user.queue.remove(&seq);
                removed_seqs.push(entry_ref);
            }
        }
        user.due_ms = (!user.queue.is_empty()).then_some(next_ms);
        if !removed_seqs.is_empty() {
            user.trimmable_seq = match user.queue.first() {
                Some(first) => user.trimmable_seq.max(first - 1),
                None => user.next_seq - 1,
            };
            for entry_ref in removed_seqs {
                self.on_entry_removed(entry_ref);
            }
            self.trim(user_id);
        }
    }

    /// Handles the removal of a message from its queue. If no device has acknowledged the message,
    /// records it as expired and restarts its dedup window, unless its id has since been reused for
    /// another message.
    fn on_entry_removed(&mut self, entry_ref: EntryRef) {
        let message = self.messages.get_mut(&entry_ref).unwrap();
        message.expired = !message.acked;
        if !message.expired {
            return;
        }
        let key = (entry_ref.0.clone(), message.from.clone(), message.device);
        let ids = &mut self.pairs.get_mut(&key).unwrap().ids;
        let usage = self.usage.entry((message.from.clone(), message.device));
        let usage = usage.or_default();
        usage
            .segments
            .retain(|segment| segment.day >= self.first_day);
        let existing = ids
            .get(&message.id)
            .filter(|(segment, _)| usage.has_segment(*segment));
        let is_replaceable =
            |response| [Ok(entry_ref.clone()), Err(Code::IdTooOld)].contains(response);
        if existing.is_some_and(|(_, response)| !is_replaceable(response)) {
            return;
        }
        let previous = existing.map(|(segment, _)| *segment);
        let now_ms = self.now_ms;
        let sent_at_ms = message.sent_at_ms;
        let segment = usage.record_id(self.segment_ids_max, now_ms, sent_at_ms, previous);
        ids.insert(message.id.clone(), (segment, Ok(entry_ref)));
    }

    /// Deletes the entries that are no longer needed by any device.
    fn trim(&mut self, user_id: &str) {
        let Some(user) = self.users.get_mut(user_id) else {
            return;
        };
        if let Some(slowest_seq) = user.devices.iter().map(|device| device.cursor).min() {
            user.trimmable_seq = user.trimmable_seq.max(slowest_seq);
        }
        let retained_seqs = user.queue.split_off(&(user.trimmable_seq + 1));
        let incarnation = user.incarnation;
        let removed_seqs = std::mem::replace(&mut user.queue, retained_seqs);
        if user.queue.is_empty() {
            user.due_ms = None;
        }
        for seq in removed_seqs {
            self.on_entry_removed((user_id.to_owned(), incarnation, seq));
        }
    }
}
