//! Handles the two events that invalidate earlier sends: a restore of the cluster from a backup,
//! and the removal of this device.
//!
//! Resent messages keep their ids and send times, so the server deduplicates those that the backup
//! contains and recipients deduplicate the rest. Bodies come from the current state of the chat, so
//! edited or deleted text is never resent.

use std::collections::HashSet;

use roost_api::v1::{Code, Relation, Welcome};

use super::Transaction;
use super::outbox::{OutboxRow, Payload};
use super::revisions::RelatesTo;
use crate::{DeliveryStatus, Message, Result, clamp};

/// Messages accepted up to this long before a backup are also resent, to allow for clock skew.
const CLOCK_SKEW_MARGIN_MS: i64 = 300_000;

impl Transaction<'_> {
    /// Handles the start of a session, including restores that this device has not seen yet.
    pub(crate) fn apply_welcome(&self, welcome: &Welcome) -> Result<()> {
        let oldest_ms = clamp(welcome.server_time_ms) - clamp(welcome.dedup_window_ms);
        self.execute("DELETE FROM accepted WHERE accepted_at_ms < ?", [oldest_ms])?;
        // A resent message may still be in this device's queue when the window ends.
        self.execute(
            "DELETE FROM dedup WHERE sent_at_ms < ?",
            [oldest_ms - clamp(welcome.ttl_max_ms)],
        )?;
        self.reject_oversized_edits(welcome.body_bytes_max)?;
        self.forget_unread_if_missed(welcome.cursor.map(Into::into))?;
        let restores: Vec<_> = welcome
            .restores
            .iter()
            .map(|restore| (restore.id, clamp(restore.backup_ms)))
            .collect();
        // A known restore disappears if the cluster is restored from a backup taken before it.
        let known = self.device()?.restores;
        let changed = restores
            .iter()
            .chain(&known)
            .filter(|restore| restores.contains(restore) != known.contains(restore));
        let backup_ms = changed.map(|(_, backup_ms)| *backup_ms).min();
        self.update_device(|device| {
            // A restore can undo the removal of a device.
            device.account.is_removed = false;
            device.account.server_history_ms = clamp(welcome.history_ms);
            device.account.can_report = welcome.accepts_reports;
            device.restores = restores;
            device.owner_since_ms = clamp(welcome.owner_since_ms);
            if device.first_session_ms == 0 {
                device.first_session_ms = clamp(welcome.server_time_ms);
            }
            if backup_ms.is_some() {
                device.contacts_fetch = Some(rand::random());
            }
            device.previous_cursor.take_if(|_| backup_ms.is_some());
            if let Some(cursor) = welcome.rewind_to {
                device.set_cursor(cursor.into());
                (device.unreadable).retain(|(first, _)| *first <= clamp(cursor.seq));
            }
        })?;
        self.start_encrypted_session(welcome)?;
        let Some(backup_ms) = backup_ms else {
            return Ok(());
        };
        // The restored cluster may reuse seqs, and has lost the newer read marks.
        self.execute("DELETE FROM receipts", [])?;
        let since_ms = backup_ms - CLOCK_SKEW_MARGIN_MS;
        for mut chat in self.chat_rows()? {
            chat.is_read_confirmed = false;
            for removal in &mut chat.removals {
                removal.is_in_doubt |= removal.removed_at_ms >= since_ms;
            }
            self.put_chat(&chat)?;
        }
        self.resend_since(since_ms)?;
        self.restrict_revised_text()
    }

    /// Whether a row's text may be newer than the row. It then goes out under the restrictions of
    /// text that is written now.
    pub(super) fn carries_revised_text(&self, row: &OutboxRow) -> Result<bool> {
        Ok(match row.payload {
            Payload::Message => {
                let message = self.message(&row.chat, row.local_id)?;
                message.is_some_and(|message| message.is_edited)
            }
            Payload::Revision { .. } => {
                let relation = row.relates_to.as_ref().map(RelatesTo::relation);
                row.is_resend && relation != Some(Relation::Deletion)
            }
            Payload::Data(_) | Payload::StatusQuery(_) => false,
        })
    }

    /// Abandons the sends of a removed device. The server deduplicates per device, so resending
    /// them from a new device could create duplicates.
    pub(super) fn abandon_in_flight(&self) -> Result<()> {
        const SENT: &str = "SELECT data FROM outbox WHERE data ->> 'sent_at_ms' ORDER BY local_id";
        // The new device may receive copies of everything that the removed one has sent.
        const DEDUP: &str = "INSERT OR IGNORE INTO dedup
            SELECT data ->> 'sent_at_ms', data ->> 'chat', ?, ?, data ->> 'id', data ->> 'local_id'
            FROM (SELECT data FROM accepted UNION ALL SELECT data FROM outbox)
            WHERE json_valid(data) AND data ->> 'sent_at_ms'";
        self.execute(DEDUP, (&self.me.user, self.me.device))?;
        self.execute("DELETE FROM accepted", [])?;
        for row in self.documents::<OutboxRow>(SENT, [])? {
            // Rolling back a revision changes the later rows.
            let Some(row) = self.outbox_row(&row.chat, row.local_id)? else {
                continue;
            };
            match self.message(&row.chat, row.local_id)? {
                Some(message) if message.status == Some(DeliveryStatus::Queued) => {
                    self.delete_outbox_row(&row.chat, row.local_id)?;
                    self.put_message(&Message {
                        status: Some(DeliveryStatus::Unknown),
                        ..message
                    })?;
                    self.release_waiting(&row.chat, row.local_id, Err(Code::IdTooOld))?;
                }
                Some(_) => self.delete_outbox_row(&row.chat, row.local_id)?,
                None => self.reject(row, Code::IdTooOld)?,
            }
        }
        Ok(())
    }

    fn resend_since(&self, since_ms: i64) -> Result<()> {
        let accepted: Vec<OutboxRow> = self.documents(
            "SELECT data FROM accepted WHERE accepted_at_ms >= ?",
            [since_ms],
        )?;
        let unconfirmed: Vec<OutboxRow> = self.documents("SELECT data FROM outbox", [])?;
        // A group rejects a deletion whose target was lost, so that is resent with an empty body.
        let mut deleted_ids = HashSet::new();
        for row in accepted.iter().chain(&unconfirmed) {
            if let Some((Relation::Deletion, Some(target))) = self.target_of(row)? {
                deleted_ids.insert(target.id);
            }
        }
        for mut row in accepted {
            let target = self.target_of(&row)?;
            match (&mut row.payload, target) {
                (Payload::Revision { .. }, Some((Relation::Deletion, _))) => {}
                (Payload::Revision { text, .. }, Some((relation, Some(mut target))))
                    if target.has_text() =>
                {
                    let reaction = target.reactions.remove(&self.me.user).unwrap_or_default();
                    *text = if relation == Relation::Edit {
                        target.text
                    } else {
                        reaction
                    };
                }
                (Payload::Message, _) => {
                    let Some(message) = self.message(&row.chat, row.local_id)? else {
                        continue;
                    };
                    if message.status == Some(DeliveryStatus::Expired)
                        || message.is_deleted() && !deleted_ids.contains(&message.id)
                    {
                        continue;
                    }
                    self.enqueue_upload(&message)?;
                }
                (Payload::Revision { .. } | Payload::Data(_) | Payload::StatusQuery(_), _) => {
                    continue;
                }
            }
            self.put_outbox_row(&OutboxRow {
                is_resend: true,
                ..row
            })?;
        }
        // The restore may also have lost the files of unconfirmed messages.
        for row in unconfirmed
            .iter()
            .filter(|row| matches!(row.payload, Payload::Message))
        {
            self.message(&row.chat, row.local_id)?
                .map_or(Ok(()), |message| self.enqueue_upload(&message))?;
        }
        Ok(())
    }

    /// Makes a group reject revised text if the restore has undone any removal that this device
    /// knows of.
    fn restrict_revised_text(&self) -> Result<()> {
        for mut row in self.documents::<OutboxRow>("SELECT data FROM outbox", [])? {
            let chat = self.chat_row(&row.chat)?;
            let intended = row.last_removal.or(chat.intended_group(row.local_id));
            // Another incarnation would let the text into a group that has taken over the address.
            if let Some(newest) = chat.last_removal
                && intended.is_none_or(|it| it.incarnation == newest.incarnation && it < newest)
                && self.carries_revised_text(&row)?
            {
                row.last_removal = Some(newest);
                self.put_outbox_row(&row)?;
            }
        }
        Ok(())
    }

    /// Returns a row's relation, and its target if that is on this device.
    fn target_of(&self, row: &OutboxRow) -> Result<Option<(Relation, Option<Message>)>> {
        let Some(reference) = &row.relates_to else {
            return Ok(None);
        };
        let target = self.find_referenced(&row.chat, &reference.author, reference.message_ref)?;
        // The server assigns refs, and must not choose which text is resent.
        let target = target.filter(|it| (&it.author, &it.id) == (&reference.author, &reference.id));
        let target = target.map(|target| self.confirmed(target)).transpose()?;
        Ok(Some((reference.relation(), target)))
    }
}
