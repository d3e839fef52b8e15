//! Applies queue entries to the store. Applying a frame again has no effect.

use roost_api::content::{Content, Target};
use roost_api::v1::{Entries, Envelope, Kind, Status};

use super::Transaction;
use super::device::JUMP_SEQS_MIN;
use super::revisions::{MODERATOR, Revision, target_of};
use super::unread::ReadPosition;
use crate::text::{is_group, needs_consent};
use crate::{Cursor, DeliveryStatus, Message, MessageKey, Quote, Result, Version, body, clamp};

/// The time of a dedup row that is never pruned. An encrypted message has one, because the server
/// can make its sender resend it at any time, and with another time.
const ANY_TIME: i64 = i64::MAX;

impl Transaction<'_> {
    /// Stores a frame's entries together with the new cursor. Returns the entries that are new to
    /// this device and are not history.
    pub(crate) fn apply_entries<'a>(&self, frame: &'a Entries) -> Result<Vec<&'a Envelope>> {
        let device = self.device()?;
        let incarnation = clamp(frame.incarnation);
        let seq_of = |cursor: Option<Cursor>| {
            cursor
                .filter(|cursor| cursor.incarnation == incarnation)
                .map_or(0, |cursor| cursor.seq)
        };
        let mut last_seq = seq_of(device.cursor);
        let stored_seq = last_seq.max(seq_of(device.previous_cursor));
        let mut new_entries = Vec::new();
        for entry in &frame.entries {
            let seq = clamp(entry.seq);
            let is_history = entry.seq <= frame.history_seq;
            // A message to oneself is also delivered to the device that sent it.
            if let Some(envelope) = &entry.envelope
                && seq > last_seq.max(stored_seq)
                && (&envelope.from, envelope.device) != (&self.me.user, self.me.device)
            {
                self.apply_entry(envelope, Cursor { incarnation, seq }, is_history)?;
                new_entries.extend((!is_history).then_some(envelope));
            }
            last_seq = last_seq.max(seq);
        }
        for range in &frame.skipped {
            last_seq = last_seq.max(clamp(range.last));
            let is_own = frame.own.iter().any(|own| own.first == range.first);
            if clamp(range.last) > stored_seq && !is_own && !frame.are_gaps_short_lived {
                self.handle_gap(range.last.saturating_sub(range.first) >= JUMP_SEQS_MIN)?;
            }
        }
        self.update_device(|device| {
            device.set_cursor(Cursor {
                incarnation,
                seq: last_seq,
            })
        })?;
        Ok(new_entries)
    }

    fn apply_entry(&self, envelope: &Envelope, position: Cursor, is_history: bool) -> Result<()> {
        let mut message = Message {
            id: envelope.id.clone(),
            // The sender controls the timestamp, so it must not be in the future.
            timestamp_ms: match clamp(envelope.sent_at_ms) {
                0 => self.now_ms,
                sent_at_ms => sent_at_ms.min(self.now_ms),
            },
            queue_position: Some(position),
            is_imported: is_history,
            ..Message::default()
        };
        if envelope.kind() == Kind::Notice {
            self.apply_notice(envelope, message)?;
            return self.observe_group(envelope);
        }
        let mut chats = [&envelope.group, &envelope.to, &envelope.from].into_iter();
        let chat = chats.find(|chat| !chat.is_empty());
        let (Some(chat), Some(message_ref)) = (chat, envelope.message_ref.map(Cursor::from)) else {
            return Ok(());
        };
        let (mut plaintext, mut target_id) = (None, None);
        if envelope.kind() == Kind::Encrypted && !envelope.is_redacted {
            message.is_encrypted = true;
            (plaintext, target_id) = self.decrypt(chat, envelope)?.unzip();
            match plaintext {
                Some(_) => {}
                // It was encrypted for the devices that the user had at the time.
                None if is_history => return Ok(()),
                None => {
                    self.record_unreadable(position)?;
                    plaintext = self.unreadable_edit(chat, envelope)?;
                }
            }
        }
        let envelope = plaintext.as_ref().unwrap_or(envelope);
        let content = Content::of(envelope);
        let Content::Post { body, reply_to } = content else {
            let Some((relation, target)) = content.relation() else {
                return Ok(());
            };
            let revision = Revision {
                relation,
                by: if envelope.is_moderation {
                    MODERATOR
                } else {
                    &envelope.from
                },
                text: content.text(),
                target: target_id.map(|id| target_of(&target.author, &id)),
                version: Some(Version {
                    seq: message_ref.seq,
                    sent_at_ms: clamp(envelope.sent_at_ms),
                }),
            };
            return self.handle_revision(chat, target, &revision, clamp(envelope.owner_since_ms));
        };
        let Some(decoded) = body::decode(body) else {
            return Ok(());
        };
        (message.content, message.text) = decoded;
        if let Some(Target {
            author,
            message_ref,
        }) = reply_to
        {
            let mut quote = Quote {
                author,
                message_ref: Some(message_ref.into()),
                id: target_id,
                ..Quote::default()
            };
            let quoted = self.find_referenced(chat, &quote.author, message_ref.into())?;
            // Prefer the stored author, because the sender can name anyone.
            if let Some(quoted) =
                quoted.filter(|quoted| quote.matches(quoted, message.is_encrypted))
            {
                (quote.local_id, quote.author) = (Some(quoted.local_id), quoted.author);
            }
            message.reply = Some(quote);
        }
        (message.chat, message.author) = (chat.clone(), envelope.from.clone());
        self.observe_group(envelope)?;
        message.is_own = message.author == self.me.user;
        message.sent_at_ms = Some(clamp(envelope.sent_at_ms));
        message.message_ref = Some(message_ref);
        message.set_order(message_ref, envelope.order);
        self.store_once(envelope, message)
    }

    /// Records the incarnation of the group that an entry comes from.
    fn observe_group(&self, envelope: &Envelope) -> Result<()> {
        let message_ref = envelope
            .message_ref
            .filter(|_| needs_consent(&envelope.group));
        let Some(incarnation) = message_ref.map(|it| clamp(it.incarnation)) else {
            return Ok(());
        };
        self.update_chat(&envelope.group, |chat| {
            if chat
                .incarnation
                .replace(incarnation)
                .is_some_and(|old| old != incarnation)
            {
                chat.recreated_at = chat.local_id_max;
            }
        })
    }

    fn store_once(&self, envelope: &Envelope, message: Message) -> Result<()> {
        const FIND: &str = "SELECT local_id FROM dedup
            WHERE sent_at_ms IN (?, ?) AND chat = ? AND author = ? AND device IN (0, ?) AND id = ?";
        const INSERT: &str = "INSERT INTO dedup VALUES (?, ?, ?, ?, ?, ?)";
        let Envelope {
            from, device, id, ..
        } = envelope;
        let sent_at_ms = clamp(envelope.sent_at_ms);
        let chat = message.chat.clone();
        if let Some(local_id) = self.value(FIND, (sent_at_ms, ANY_TIME, &chat, from, device, id))? {
            return self.handle_resent(local_id, &message);
        }
        let is_authentic = message.is_authentic();
        // An archive can overtake a message, and the server's history includes what was sent from
        // this store before it signed in again.
        let local_id = match self.find_copy(&message)? {
            Some(stored) if stored.is_imported || message.is_own => stored.local_id,
            Some(_) | None => self.store_new(message)?,
        };
        if is_authentic && sent_at_ms != ANY_TIME {
            self.execute(INSERT, (ANY_TIME, &chat, from, device, id, local_id))?;
        }
        self.execute(INSERT, (sent_at_ms, chat, from, device, id, local_id))
    }

    fn store_new(&self, mut message: Message) -> Result<i64> {
        let mut chat = self.chat_row(&message.chat)?;
        if chat.has_cleared(&message) {
            message.local_id = chat.next_local_id(self.now_ms);
            self.put_chat(&chat)?;
            // The server keeps a file until every device has declined or downloaded it.
            return self.delete_file(&message).map(|()| message.local_id);
        }
        if message.is_own {
            self.resolve_status(&mut message, Status::Accepted)?;
            self.infer_acceptance(&mut chat)?;
            chat.last_sent_ms = chat.last_sent_ms.max(message.sent_at_ms.unwrap_or(0));
            // The device that wrote the message reports how far the user had read.
            // History has no such reports.
            if message.is_imported {
                self.clear_unread(&chat.id, None)?;
            }
            chat.has_sent_message = true;
        } else {
            let is_first = chat.last_incoming.is_none() && !chat.has_sent_message;
            if is_first && !is_group(&chat.id) && self.is_stranger(&chat.id)? {
                chat.is_message_request = Some(true);
            }
            chat.require_consent();
            self.expire_author_profile(&message.author)?;
            let earlier_bytes = if self.has_unread(&chat.id)? {
                chat.unread_bytes
            } else {
                0
            };
            chat.unread_bytes =
                earlier_bytes.saturating_add(message.file().map_or(0, |file| file.size_bytes));
            message.is_unread = true;
            chat.last_incoming = ReadPosition::of(&message);
        }
        self.append(&mut chat, &mut message)?;
        // Unmuting must not alert the user of what has arrived in the meantime.
        if chat.state.is_muted() {
            chat.notified_id = message.local_id;
            self.put_chat(&chat)?;
        }
        if !message.is_own && !message.is_imported {
            self.received.borrow_mut().push(MessageKey {
                chat: chat.id.clone(),
                local_id: message.local_id,
            });
        }
        self.maybe_download(&chat, &message)?;
        self.index_message(&message, false)?;
        Ok(message.local_id)
    }

    /// Gives a message the new ref and order with which its author has resent it after a restore.
    /// The old ref stays in the index, so that existing references still resolve.
    fn handle_resent(&self, local_id: i64, resent: &Message) -> Result<()> {
        let mut chat = self.chat_row(&resent.chat)?;
        if !resent.is_own && chat.last_incoming.is_some() {
            let was_read = !self.has_unread(&chat.id)? && chat.read_position == chat.last_incoming;
            chat.last_incoming = ReadPosition::of(resent);
            if was_read {
                chat.advance_read_position();
            }
            self.put_chat(&chat)?;
        }
        // A message that was deleted locally stays deleted.
        let Some(mut message) = self.message(&chat.id, local_id)? else {
            return Ok(());
        };
        message.queue_position = resent.queue_position;
        // The server cannot move a message with a copy that it has made up. A deletion may still
        // refer to that copy's ref.
        let is_genuine = resent.is_authentic() || !message.is_authentic();
        let old_ref = std::mem::replace(&mut message.message_ref, resent.message_ref);
        if is_genuine {
            message.sort_key.clone_from(&resent.sort_key);
        }
        if message.is_own && old_ref != message.message_ref {
            message
                .status
                .take_if(|status| *status == DeliveryStatus::Expired);
            self.resolve_status(&mut message, Status::Accepted)?;
        }
        if self.fill_placeholder(&mut message, resent) {
            self.maybe_download(&chat, &message)?;
        }
        if is_genuine {
            self.apply_reupload(&chat, &mut message, resent)?;
        }
        self.put_message(&message)?;
        self.index_message(&message, false)
    }
}
