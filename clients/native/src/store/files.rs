//! The content of files, and their pending transfers.
//!
//! Files are stored in chunks inside the database, so that they are created and deleted atomically
//! with their messages and never have to fit into memory.

use std::collections::HashMap;
use std::io::Read;

use ring::digest;
use roost_api::v1::Code;
use serde::{Deserialize, Serialize};

use super::chats::ChatRow;
use super::{Transaction, order};
use crate::{DeliveryStatus, Error, Message, Result, SYSTEM_CHAT};

/// Maximum size of a stored chunk, and of the data in one HTTP request.
pub(crate) const CHUNK_BYTES: usize = 512 << 10;
/// Larger images are downloaded only on request.
const AUTO_DOWNLOAD_BYTES_MAX: i64 = 16 << 20;
/// Automatic downloads stop once a chat's unread files exceed this size. Otherwise, a sender could
/// trigger large downloads with a few small messages.
const UNREAD_BYTES_MAX: i64 = 64 << 20;
/// Number of recent messages whose files are downloaded when a message request is accepted.
const WITHHELD_SCAN_MAX: u32 = 50;

/// The chat and local id of a transfer's message.
pub(crate) type TransferKey = (String, i64);

/// A pending operation on a message's file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Transfer {
    pub(crate) chat: String,
    pub(crate) local_id: i64,
    pub(crate) kind: TransferKind,
    pub(crate) owner: String,
    /// The file's id on the server. Empty until an upload has started.
    pub(crate) id: String,
}

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum TransferKind {
    Upload,
    Download,
    /// Notifies the server that this device no longer needs the file.
    Release,
    /// Deletes an upload that no message refers to.
    Cancel,
}

impl Transaction<'_> {
    /// Copies the content of an outgoing file into the store, and queues its upload.
    pub(crate) fn attach_file(&self, message: &mut Message, mut source: impl Read) -> Result<()> {
        let mut size = 0;
        let mut chunk = Vec::new();
        while source
            .by_ref()
            .take(CHUNK_BYTES as u64)
            .read_to_end(&mut chunk)?
            > 0
        {
            size = self.append_to_file(message, size, &chunk)?;
            chunk.clear();
        }
        if size == 0 {
            return Err(Error::invalid("the file is empty"));
        }
        let digest = self.file_digest(message)?;
        let head = self.image_head(message)?;
        if let Some(file) = message.file_mut() {
            (file.size_bytes, file.digest, file.is_downloaded) = (size, digest, true);
            file.verify_type(&head);
        }
        self.put_message(message)?;
        self.enqueue_upload(message)
    }

    /// Stores those of the bytes at `offset` that extend the file. Returns its new stored size.
    pub(crate) fn append_to_file(
        &self,
        message: &Message,
        offset: i64,
        bytes: &[u8],
    ) -> Result<i64> {
        let mut size = self.stored_size(message)?;
        let new_bytes = usize::try_from(size - offset)
            .ok()
            .and_then(|known| bytes.get(known..));
        for chunk in new_bytes.unwrap_or_default().chunks(CHUNK_BYTES) {
            self.execute(
                "INSERT INTO file_chunks VALUES (?, ?, ?, ?)",
                (&message.chat, message.local_id, size, chunk),
            )?;
            size += chunk.len() as i64;
        }
        Ok(size)
    }

    pub(crate) fn stored_size(&self, message: &Message) -> Result<i64> {
        const SQL: &str = "SELECT start + length(bytes) FROM file_chunks
            WHERE chat = ? AND local_id = ? ORDER BY start DESC LIMIT 1";
        Ok(self
            .value(SQL, (&message.chat, message.local_id))?
            .unwrap_or(0))
    }

    /// Returns the bytes from `offset` to the end of their chunk. Empty at the end of the file.
    pub(crate) fn read_chunk(&self, message: &Message, offset: i64) -> Result<Vec<u8>> {
        const SQL: &str = "SELECT substr(bytes, ?3 - start + 1) FROM file_chunks
            WHERE chat = ?1 AND local_id = ?2 AND start <= ?3 ORDER BY start DESC LIMIT 1";
        Ok(self
            .value(SQL, (&message.chat, message.local_id, offset))?
            .unwrap_or_default())
    }

    /// Visits a file's chunks in order, from `offset` until at least `bytes_min` have been read.
    pub(crate) fn read_file(
        &self,
        message: &Message,
        mut offset: i64,
        bytes_min: i64,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<()> {
        let end = self
            .stored_size(message)?
            .min(offset.saturating_add(bytes_min));
        while offset < end {
            let chunk = self.read_chunk(message, offset)?;
            if chunk.is_empty() {
                return Err(Error::storage("a file in the store is incomplete", false));
            }
            offset += chunk.len() as i64;
            visit(&chunk);
        }
        Ok(())
    }

    /// Marks a file as downloaded if its untrusted content matches its message, and otherwise
    /// discards the content. Returns whether it matches.
    pub(crate) fn complete_file(&self, mut message: Message) -> Result<bool> {
        let digest = self.file_digest(&message)?;
        let size = self.stored_size(&message)?;
        let head = self.image_head(&message)?;
        let file = message.file_mut().filter(|file| {
            size == file.size_bytes && (file.digest.is_empty() || file.digest == digest)
        });
        let Some(file) = file else {
            return self.delete_chunks(&message).map(|()| false);
        };
        (file.is_downloaded, file.is_expired, file.digest) = (true, false, digest);
        file.verify_type(&head);
        if self
            .transfer(&message.chat, message.local_id)?
            .is_some_and(|transfer| transfer.kind == TransferKind::Download)
        {
            self.enqueue_transfer(&message, TransferKind::Release)?;
        }
        self.put_message(&message).map(|()| true)
    }

    /// Returns the transfers that can run now. Each chat uploads its files in order.
    pub(crate) fn ready_transfers(&self, limit: u32) -> Result<Vec<Transfer>> {
        const SQL: &str = "SELECT data FROM transfers AS this WHERE NOT is_upload OR local_id =
              (SELECT min(local_id) FROM transfers WHERE chat = this.chat AND is_upload)
            ORDER BY is_upload DESC, rowid DESC LIMIT ?";
        self.documents(SQL, [limit])
    }

    pub(crate) fn downloads(&self) -> Result<Vec<TransferKey>> {
        const SQL: &str = "SELECT chat, local_id FROM transfers WHERE data ->> 'kind' = 'Download'";
        self.rows(SQL, [])
    }

    pub(crate) fn transfer(&self, chat: &str, local_id: i64) -> Result<Option<Transfer>> {
        const SQL: &str = "SELECT data FROM transfers WHERE chat = ? AND local_id = ?";
        Ok(self.documents(SQL, (chat, local_id))?.pop())
    }

    pub(crate) fn put_transfer(&self, transfer: &Transfer) -> Result<()> {
        let Transfer {
            chat,
            local_id,
            kind,
            ..
        } = transfer;
        self.execute(
            "REPLACE INTO transfers VALUES (?, ?, ?, ?)",
            (
                chat,
                local_id,
                *kind == TransferKind::Upload,
                serde_json::to_string(transfer)?,
            ),
        )
    }

    pub(crate) fn delete_transfer(&self, transfer: &Transfer) -> Result<()> {
        self.execute(
            "DELETE FROM transfers WHERE chat = ? AND local_id = ?",
            (&transfer.chat, transfer.local_id),
        )
    }

    pub(crate) fn enqueue_download(&self, message: &Message) -> Result<()> {
        match message.file() {
            Some(file) if file.is_downloaded => Ok(()),
            Some(_) => self.enqueue_transfer(message, TransferKind::Download),
            None => Err(Error::invalid("the message has no file")),
        }
    }

    /// Stops a message's download, if it has one. The server keeps the file for this device.
    pub(crate) fn cancel_download(&self, message: &Message) -> Result<()> {
        match self.transfer(&message.chat, message.local_id)? {
            Some(transfer) if transfer.kind == TransferKind::Download => {
                self.mark_message_changed(&message.chat, message.local_id);
                self.delete_transfer(&transfer)?;
                self.delete_chunks(message)
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Deletes the content of a message's file, unless it may still have to be uploaded. Returns
    /// whether no content is left.
    pub(crate) fn evict_file(&self, chat: &str, local_id: i64) -> Result<bool> {
        use DeliveryStatus::{Expired, Queued, Rejected, Unknown};
        let Some(mut message) = self.message(chat, local_id)? else {
            return Ok(true);
        };
        let transfer = self.transfer(chat, local_id)?;
        // A pending deletion may be undone, which brings the file back.
        if matches!(message.status, Some(Queued | Rejected | Unknown | Expired))
            || transfer.is_some_and(|transfer| transfer.kind == TransferKind::Upload)
            || message.is_deleted() && self.stored_size(&message)? > 0
        {
            return Ok(false);
        }
        self.cancel_download(&message)?;
        self.delete_chunks(&message)?;
        if let Some(file) = message.file_mut() {
            file.is_downloaded = false;
            self.put_message(&message)?;
        }
        Ok(true)
    }

    pub(crate) fn file_usage(&self) -> Result<HashMap<String, i64>> {
        const SQL: &str = "SELECT chat, sum(length(bytes)) FROM file_chunks GROUP BY chat";
        Ok(self.rows::<(String, i64)>(SQL, [])?.into_iter().collect())
    }

    /// Returns the local ids of a chat's messages that have stored content.
    pub(crate) fn stored_files(&self, chat: &str) -> Result<Vec<i64>> {
        const SQL: &str = "SELECT DISTINCT local_id FROM file_chunks WHERE chat = ?";
        let rows = self.rows::<(i64,)>(SQL, [chat])?;
        Ok(rows.into_iter().map(|(local_id,)| local_id).collect())
    }

    /// Queues the deletion of an upload that no message refers to.
    pub(crate) fn cancel_upload(&self, id: String) -> Result<()> {
        // The system chat has no files of its own, so its keys are free.
        let chat = SYSTEM_CHAT.to_owned();
        let local_id = rand::random();
        self.put_transfer(&Transfer {
            chat,
            local_id,
            kind: TransferKind::Cancel,
            owner: self.me.user.clone(),
            id,
        })
    }

    /// Records that the server has permanently rejected a transfer.
    pub(crate) fn fail_transfer(
        &self,
        transfer: &Transfer,
        mut message: Message,
        code: Code,
    ) -> Result<()> {
        self.delete_transfer(transfer)?;
        match (
            transfer.kind,
            self.outbox_row(&transfer.chat, transfer.local_id)?,
            message.file_mut(),
        ) {
            // A message that may have been accepted before a restore is sent even without its file.
            (TransferKind::Upload, Some(row), _) if row.sent_at_ms.is_none() => {
                self.reject(row, code)
            }
            (TransferKind::Download, _, Some(file)) => {
                file.is_expired = true;
                self.delete_chunks(&message)?;
                self.put_message(&message)
            }
            _ => Ok(()),
        }
    }

    /// Queues the upload of a message's file, if it has one.
    pub(super) fn enqueue_upload(&self, message: &Message) -> Result<()> {
        self.enqueue_transfer(message, TransferKind::Upload)
    }

    pub(super) fn first_upload(&self, chat: &str) -> Result<Option<i64>> {
        self.value(
            "SELECT min(local_id) FROM transfers WHERE chat = ? AND is_upload",
            [chat],
        )
    }

    /// Queues an image or voice message for download, unless the user may not want it.
    pub(super) fn maybe_download(&self, chat: &ChatRow, message: &Message) -> Result<()> {
        if let Some(file) = message.file()
            && (file.is_image() || file.is_voice())
            && !file.is_expired
            && file.size_bytes <= AUTO_DOWNLOAD_BYTES_MAX
            && (message.is_own || chat.unread_bytes <= UNREAD_BYTES_MAX)
            && chat.is_message_request != Some(true)
            && !self.profile(&message.author)?.is_blocked
            && !self.device()?.downloads_only_on_request
        {
            self.enqueue_download(message)?;
        }
        Ok(())
    }

    /// Queues the downloads that were withheld while a chat was a message request.
    pub(super) fn download_withheld(&self, chat: &ChatRow) -> Result<()> {
        let mut chat = ChatRow {
            unread_bytes: 0,
            ..chat.clone()
        };
        for message in self.messages_before(&chat.id, order::END, WITHHELD_SCAN_MAX)? {
            let size = message.file().map_or(0, |file| file.size_bytes);
            chat.unread_bytes = chat.unread_bytes.saturating_add(size);
            self.maybe_download(&chat, &message)?;
        }
        Ok(())
    }

    /// Adopts the new id of a file that its sender has uploaded again after a restore.
    pub(super) fn apply_reupload(
        &self,
        chat: &ChatRow,
        message: &mut Message,
        resent: &Message,
    ) -> Result<()> {
        let (Some(file), Some(new)) = (message.file_mut(), resent.file()) else {
            return Ok(());
        };
        if file.id == new.id || new.is_expired {
            return Ok(());
        }
        (file.id, file.is_expired) = (new.id.clone(), false);
        if file.is_downloaded {
            self.enqueue_transfer(message, TransferKind::Release)
        } else if self.transfer(&chat.id, message.local_id)?.is_some() {
            self.enqueue_download(message)
        } else {
            self.maybe_download(chat, message)
        }
    }

    pub(super) fn move_file(&self, old: &Message, new: &Message) -> Result<()> {
        const SQL: &str = "UPDATE file_chunks SET local_id = ? WHERE chat = ? AND local_id = ?";
        self.execute(SQL, (new.local_id, &old.chat, old.local_id))
    }

    /// Deletes a message's file from this device, and lets the server delete it too.
    pub(super) fn delete_file(&self, message: &Message) -> Result<()> {
        let Some(file) = message.file() else {
            return Ok(());
        };
        self.delete_chunks(message)?;
        self.stop_transfer(message)?;
        if file.is_downloaded {
            return Ok(());
        }
        self.enqueue_transfer(message, TransferKind::Release)
    }

    /// Stops the upload or download of a message's file, and keeps the stored content.
    pub(super) fn stop_transfer(&self, message: &Message) -> Result<()> {
        let Some(transfer) = self.transfer(&message.chat, message.local_id)? else {
            return Ok(());
        };
        match transfer.kind {
            TransferKind::Upload => self.put_transfer(&Transfer {
                kind: TransferKind::Cancel,
                ..transfer
            }),
            TransferKind::Download => self.delete_transfer(&transfer),
            TransferKind::Release | TransferKind::Cancel => Ok(()),
        }
    }

    fn enqueue_transfer(&self, message: &Message, kind: TransferKind) -> Result<()> {
        let Some(file) = message.file() else {
            return Ok(());
        };
        let id = if kind == TransferKind::Upload {
            String::new()
        } else {
            file.id.clone()
        };
        self.put_transfer(&Transfer {
            chat: message.chat.clone(),
            local_id: message.local_id,
            kind,
            owner: message.author.clone(),
            id,
        })
    }

    fn delete_chunks(&self, message: &Message) -> Result<()> {
        self.execute(
            "DELETE FROM file_chunks WHERE chat = ? AND local_id = ?",
            (&message.chat, message.local_id),
        )
    }

    /// Returns enough of a file to check it as an image, or only its start if it is none.
    fn image_head(&self, message: &Message) -> Result<Vec<u8>> {
        const SIGNATURE_BYTES: i64 = 64;
        let mut head = Vec::new();
        self.read_file(message, 0, SIGNATURE_BYTES, |chunk| head.extend(chunk))?;
        if imagesize::image_type(&head).is_ok() {
            let offset = head.len() as i64;
            let rest_bytes = AUTO_DOWNLOAD_BYTES_MAX - offset;
            self.read_file(message, offset, rest_bytes, |chunk| head.extend(chunk))?;
        }
        Ok(head)
    }

    fn file_digest(&self, message: &Message) -> Result<Vec<u8>> {
        let mut digest = digest::Context::new(&digest::SHA256);
        self.read_file(message, 0, i64::MAX, |chunk| digest.update(chunk))?;
        Ok(digest.finish().as_ref().to_vec())
    }
}
