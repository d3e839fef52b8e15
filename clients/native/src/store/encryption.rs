//! Connects the store to `roost-encryption`, which has the format and the trust rules. Its rows are
//! committed together with the messages and the cursor.

use roost_api::v1::{self, Code, Envelope, Kind, Relation, Welcome};
use roost_encryption::{
    Announcement, GROUP_PREFIX, Header, Incoming, Keyring, Outgoing, Sealed, SessionStart, Storage,
};

use super::Transaction;
use super::chats::ChatRow;
use super::outbox::{OutboxRow, Payload};
use crate::text::is_group;
use crate::{Content, Cursor, Encryption, Error, Message, Result, SYSTEM_CHAT};

/// The `keyring` table.
pub(crate) struct Rows<'a>(&'a Transaction<'a>);

/// The result of [`Transaction::prepare_send`].
#[derive(PartialEq)]
pub(crate) enum Prepared {
    Ready,
    /// The chat's keys must be fetched first.
    NeedsKeys,
    /// The chat waits for the user.
    Paused,
    Rejected,
}

impl Storage for Rows<'_> {
    type Error = Error;

    fn get(&mut self, chat: &str, name: &str) -> Result<Option<String>> {
        const SQL: &str = "SELECT sealed FROM keyring WHERE chat = ? AND name = ?";
        let sealed = self.0.value(SQL, (chat, name))?;
        let row = sealed.and_then(|sealed| self.0.key.unseal("keyring", sealed));
        Ok(row.and_then(|row| String::from_utf8(row).ok()))
    }

    fn put(&mut self, chat: &str, name: &str, row: String) -> Result<()> {
        let sealed = self.0.key.seal("keyring", row.into_bytes());
        (self.0).execute(
            "REPLACE INTO keyring VALUES (?, ?, ?)",
            (chat, name, sealed),
        )
    }
}

impl Transaction<'_> {
    /// Runs operations of the keyring, and applies their effects to the chats.
    pub(crate) fn keyring<T>(
        &self,
        work: impl FnOnce(&mut Keyring<'_, Rows<'_>>) -> Result<T>,
    ) -> Result<T> {
        let mut rows = Rows(self);
        let mut keyring = Keyring::new(&mut rows, &self.me.user, self.now_ms as u64);
        let value = work(&mut keyring)?;
        let effects = keyring.effects;
        for (id, status) in effects.statuses {
            let mut chat = self.chat_row(&id)?;
            if std::mem::replace(&mut chat.encryption, status.into()) != chat.encryption {
                self.put_chat(&chat)?;
            }
        }
        (effects.announcements.into_iter()).try_for_each(|it| self.announce(it))?;
        self.wanted_keys.borrow_mut().extend(effects.wanted_keys);
        Ok(value)
    }

    /// Whether a chat's messages pass through the keyring.
    pub(crate) fn can_encrypt(&self, chat: &str) -> bool {
        let is_plain_group = is_group(chat) && !chat.starts_with(GROUP_PREFIX);
        self.me.is_encrypted && !is_plain_group && chat != SYSTEM_CHAT
    }

    pub(crate) fn encryption(&self, chat: &ChatRow) -> Encryption {
        match chat.encryption {
            _ if !self.can_encrypt(&chat.id) => Encryption::Off,
            Encryption::Unknown if is_group(&chat.id) => Encryption::On,
            known => known,
        }
    }

    /// Updates the status of the paused chats, after the user has accepted keys.
    pub(crate) fn resume_chats(&self) -> Result<()> {
        const CLAUSE: &str = "WHERE json_valid(data) AND data ->> 'encryption' = 'NewKey'";
        for chat in self.select_chats(CLAUSE, [])? {
            self.keyring(|keyring| keyring.status(&chat.id))?;
        }
        Ok(())
    }

    /// Passes a group's stored members to the keyring, after they may have changed.
    pub(super) fn apply_members(&self, id: &str) -> Result<()> {
        let group = self.can_encrypt(id).then(|| self.group(id)).transpose()?;
        let Some(group) = group.flatten().filter(|_| is_group(id)) else {
            return Ok(());
        };
        let members = Vec::from_iter(group.members.into_iter().map(|member| member.user));
        self.keyring(|keyring| keyring.apply_members(id, &members))
    }

    /// Passes a session's first frame to the keyring.
    pub(super) fn start_encrypted_session(&self, welcome: &Welcome) -> Result<()> {
        let committed = Cursor::from(welcome.cursor.unwrap_or_default());
        self.confirm_unreadable(committed)?;
        if !self.me.is_encrypted {
            return Ok(());
        }
        let start = SessionStart {
            last_seq: welcome.last_seq,
            committed_seq: committed.seq as u64,
            stored_seq: self.device()?.cursor.map(|cursor| cursor.seq as u64),
        };
        let keys = user_keys(welcome.keys.clone().unwrap_or_default());
        self.keyring(|keyring| keyring.start_session(&keys, &start))
    }

    /// Whether a row must pass through the keyring. History signals have their own encryption, and
    /// deletions have no content.
    pub(crate) fn needs_sealing(&self, row: &OutboxRow) -> bool {
        let is_deletion =
            (row.relates_to.as_ref()).is_some_and(|it| it.relation() == Relation::Deletion);
        let has_content = matches!(row.payload, Payload::Message | Payload::Revision { .. });
        has_content && !is_deletion && self.can_encrypt(&row.chat)
    }

    /// Encrypts a frame, or adds the digest that confirms that its chat is unencrypted. `is_first`
    /// is set for the row's first attempt.
    pub(crate) fn prepare_send(
        &self,
        row: &mut OutboxRow,
        send: &mut v1::Send,
        is_first: bool,
    ) -> Result<Prepared> {
        if !self.needs_sealing(row) {
            return Ok(Prepared::Ready);
        }
        let target = row.relates_to.clone().unwrap_or_default();
        let message = self.message(&row.chat, row.local_id)?;
        let file = message.as_ref().and_then(Message::file);
        let outgoing = Outgoing {
            chat: row.chat.clone(),
            header: Header {
                device: self.me.device,
                id: send.id.clone(),
                sent_at_ms: send.sent_at_ms,
                is_hidden: false,
                file_id: file.map(|file| file.id.clone()).unwrap_or_default(),
                relation: target.relation,
                target_author: target.author,
            },
            kind: send.kind,
            body: send.body.to_vec(),
            target_id: target.id,
            epoch: row.epoch.filter(|_| row.is_resend),
            shown: self.chat_row(&row.chat)?.encryption.into(),
        };
        row.epoch = match self.keyring(|keyring| keyring.seal(&outgoing))? {
            Sealed::NeedsKeys => return Ok(Prepared::NeedsKeys),
            Sealed::Paused => return Ok(Prepared::Paused),
            Sealed::Plain
                if outgoing.epoch.is_some() || file.is_some_and(|it| !it.key.is_empty()) =>
            {
                return (self.reject(row.clone(), Code::Forbidden)).map(|()| Prepared::Rejected);
            }
            Sealed::Plain => {
                send.keys_digest = Some(0);
                None
            }
            Sealed::Encrypted(sealed) => {
                let keys = sealed.wrapped_keys.into_iter();
                send.set_kind(Kind::Encrypted);
                (send.body, send.file_id) = (sealed.body.into(), outgoing.header.file_id);
                send.wrapped_keys = keys.map(|(user, keys)| (user, keys.into())).collect();
                send.keys_digest = Some(sealed.keys_digest);
                Some(sealed.epoch)
            }
        };
        self.put_outbox_row(row)?;
        if let Some(mut message) = message {
            // The server has seen the text if any attempt was in plaintext.
            message.is_encrypted = row.epoch.is_some() && (is_first || message.is_encrypted);
            self.put_message(&message)?;
        }
        Ok(Prepared::Ready)
    }

    /// Returns the plaintext of an encrypted entry and the id of its target, or `None` if this
    /// device cannot read it.
    pub(super) fn decrypt(
        &self,
        chat: &str,
        envelope: &Envelope,
    ) -> Result<Option<(Envelope, String)>> {
        if !self.can_encrypt(chat) {
            return Ok(None);
        }
        let target = envelope.relates_to.as_deref().cloned().unwrap_or_default();
        let incoming = Incoming {
            chat: chat.to_owned(),
            from: envelope.from.clone(),
            header: Header {
                device: envelope.device,
                id: envelope.id.clone(),
                sent_at_ms: envelope.sent_at_ms,
                is_hidden: envelope.is_hidden,
                file_id: envelope.file_id.clone(),
                relation: target.relation,
                target_author: target.author,
            },
            body: envelope.body.to_vec(),
            wrapped_keys: envelope.wrapped_keys.to_vec(),
        };
        let opened = self.keyring(|keyring| keyring.open(&incoming))?;
        Ok(opened.map(|opened| {
            let plaintext = Envelope {
                kind: opened.kind,
                body: opened.body.into(),
                is_moderation: false,
                ..envelope.clone()
            };
            (plaintext, opened.target_id)
        }))
    }

    /// Turns an unreadable edit into a message, so that its placeholder shows that a text is
    /// outdated. That is not needed if the target is itself a placeholder.
    pub(super) fn unreadable_edit(
        &self,
        chat: &str,
        envelope: &Envelope,
    ) -> Result<Option<Envelope>> {
        let edit = envelope.relates_to.as_deref();
        let Some(edit) = edit.filter(|it| it.relation() == Relation::Edit) else {
            return Ok(None);
        };
        let target_ref = edit.message_ref.unwrap_or_default().into();
        let target = self.find_referenced(chat, &edit.author, target_ref)?;
        let is_needed = target.is_none_or(|it| it.content != Content::Undecryptable);
        Ok(is_needed.then(|| Envelope {
            relates_to: None,
            ..envelope.clone()
        }))
    }

    /// Records an entry for `Ack.unreadable`. Beyond its limit, the last range grows, which at
    /// worst reports a readable message as not delivered.
    pub(super) fn record_unreadable(&self, position: Cursor) -> Result<()> {
        self.update_device(|device| {
            let is_full = device.unreadable.len() >= roost_api::encryption::UNREADABLE_RANGES_MAX;
            match device.unreadable.last_mut() {
                Some((_, last)) if is_full || last.seq + 1 == position.seq => *last = position,
                Some(_) | None => device.unreadable.push((position.seq, position)),
            }
        })
    }

    /// Returns the value for `Ack.unreadable`.
    pub(crate) fn unreadable(&self) -> Result<Vec<v1::Range>> {
        let ranges = self.device()?.unreadable.into_iter();
        let ranges = ranges.map(|(first, last)| v1::Range {
            first: first as u64,
            last: last.seq as u64,
        });
        Ok(ranges.collect())
    }

    /// Forgets the unreadable entries that a committed cursor covers.
    pub(crate) fn confirm_unreadable(&self, committed: Cursor) -> Result<()> {
        self.update_device(|device| {
            (device.unreadable).retain(|(_, last)| {
                last.incarnation == committed.incarnation && last.seq > committed.seq
            });
        })
    }

    /// Gives a placeholder the content of a readable copy. The caller stores `stored`.
    pub(crate) fn fill_placeholder(&self, stored: &mut Message, copy: &Message) -> bool {
        let is_filled =
            stored.content == Content::Undecryptable && copy.is_encrypted && copy.has_text();
        if is_filled {
            (stored.content, stored.text) = (copy.content.clone(), copy.text.clone());
            (stored.reply, stored.is_edited) = (copy.reply.clone(), copy.is_edited);
        }
        is_filled
    }

    /// Adds a line to a chat. It has no queue position, so the server cannot clear it.
    fn announce(&self, Announcement { chat, user, change }: Announcement) -> Result<()> {
        let chat = if chat.is_empty() {
            SYSTEM_CHAT.into()
        } else {
            chat
        };
        let mut row = self.chat_row(&chat)?;
        self.fetch_if_unknown(&user)?;
        let mut message = Message {
            chat,
            id: format!("keys-{}", row.local_id_max),
            author: user,
            timestamp_ms: self.now_ms,
            content: Content::KeysChanged {
                change: change.into(),
            },
            ..Message::default()
        };
        self.append(&mut row, &mut message)
    }
}

/// Converts an account's keys to the type of `roost-encryption`.
pub(crate) fn user_keys(keys: v1::UserKeys) -> roost_encryption::UserKeys {
    roost_encryption::UserKeys {
        digest: keys.digest,
        records: keys.records.into_iter().map(Vec::from).collect(),
    }
}
