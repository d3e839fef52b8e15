//! Chats, messages and files. All of these calls work offline.

use std::collections::HashMap;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use roost_api::v1::Relation;
use tokio::time::{Instant, timeout_at};

use super::Roost;
use super::history::AtomicFile;
use crate::context::Login;
use crate::store::chats::ChatRow;
use crate::store::{Transaction, order};
use crate::{
    Attachment, Chat, ChatPatch, Content, Error, Failure, FileData, FileMetadata, Message, Result,
};

impl Roost {
    /// Returns the listed chats: pinned ones first, then by most recent activity. For the next
    /// page, pass the last chat's `sort_key` as `after`. An unset argument does not restrict the
    /// list.
    pub async fn get_chats(
        &self,
        limit: Option<u32>,
        after: Option<String>,
        is_archived: Option<bool>,
    ) -> Result<Vec<Chat>> {
        let (limit, after) = (limit.unwrap_or(u32::MAX), after.unwrap_or_default());
        self.read(move |tx| tx.chats(limit, &after, is_archived))
            .await
    }

    /// Returns the number for the app's badge: the unread messages in the chats that are not muted,
    /// without account notices.
    pub async fn get_unread_count(&self) -> Result<u32> {
        self.read(|tx| tx.badge_count()).await
    }

    /// Returns the chat with a user or group, which is empty if nothing is stored yet.
    pub async fn get_chat(&self, id: String) -> Result<Chat> {
        self.read(move |tx| tx.chat_view(tx.chat_row(&id)?)).await
    }

    /// Returns the current state of a message, or nothing if it is not on this device.
    pub async fn get_message(&self, chat: String, local_id: i64) -> Result<Option<Message>> {
        self.read(move |tx| tx.message_view(&chat, local_id)).await
    }

    /// Returns a chat's last `limit` messages whose sort keys are below `before`, oldest first.
    pub async fn get_messages(
        &self,
        chat: String,
        limit: u32,
        before: Option<String>,
    ) -> Result<Vec<Message>> {
        let before = before.unwrap_or_else(|| order::END.to_owned());
        let mut messages = self
            .read(move |tx| tx.with_quotes(tx.messages_before(&chat, &before, limit)?))
            .await?;
        messages.reverse();
        Ok(messages)
    }

    /// Returns up to `limit` of a chat's messages, oldest first, starting at `sort_key`. An empty
    /// key starts at the first message.
    pub async fn get_messages_from(
        &self,
        chat: String,
        sort_key: String,
        limit: u32,
    ) -> Result<Vec<Message>> {
        self.read(move |tx| tx.with_quotes(tx.messages_from(&chat, &sort_key, limit)?))
            .await
    }

    /// Returns the newest `limit` messages that contain every word of `query`, ignoring case and
    /// accents. It also finds parts of words.
    pub async fn search(
        &self,
        query: String,
        limit: u32,
        chat: Option<String>,
    ) -> Result<Vec<Message>> {
        self.read(move |tx| tx.with_quotes(tx.search(&query, limit, chat.as_deref())?))
            .await
    }

    /// Stores a text, which is sent once there is a session, even after a restart. The message's
    /// `status` reports the outcome. Also marks the chat as read, and clears an identical draft.
    ///
    /// # Errors
    /// `DeviceRemoved`; `NotSentYet` for `reply_to`; `Invalid` if `chat` is not an id or
    /// `reply_to` is in another chat.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/messages.rs")]
    /// ```
    pub async fn send(
        &self,
        chat: String,
        text: String,
        reply_to: Option<Message>,
    ) -> Result<Message> {
        self.write(move |tx| {
            let message = tx.enqueue(&chat, text, Content::Text, reply_to.as_ref())?;
            Ok(tx.with_quotes(vec![message])?.remove(0))
        })
        .await
    }

    /// Like `send`, for a message of a type that your app defines, such as an order or a location.
    /// Clients that do not know `custom_type` show `text`. Editing it turns it into a plain text.
    ///
    /// # Errors
    /// As for `send`; `Invalid` if `text` is empty, or unless `custom_type` is 1 to 128 ASCII
    /// letters, digits or characters from `._-:/`.
    pub async fn send_custom(
        &self,
        chat: String,
        custom_type: String,
        payload: String,
        text: String,
        reply_to: Option<Message>,
    ) -> Result<Message> {
        self.write(move |tx| {
            let content = Content::Custom {
                custom_type,
                payload,
            };
            let message = tx.enqueue(&chat, text, content, reply_to.as_ref())?;
            Ok(tx.with_quotes(vec![message])?.remove(0))
        })
        .await
    }

    /// Copies a file into the store, uploads it and sends it. Later messages in the chat wait for
    /// the upload, which `Progress` events report. An image's type is taken from its content, and
    /// one that is unsafe or unsupported is sent as a plain file.
    ///
    /// # Errors
    /// As for `send`; `Invalid` if the file cannot be opened or is empty, or if a field of
    /// `attachment` is too long.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/files.rs")]
    /// ```
    pub async fn send_file(
        &self,
        chat: String,
        attachment: Attachment,
        reply_to: Option<Message>,
    ) -> Result<Message> {
        self.write(move |tx| {
            let Attachment {
                path,
                mime_type,
                name,
                text,
                thumbnail,
                width,
                height,
                duration_ms,
                waveform,
            } = attachment;
            let path = Path::new(&path);
            // Opening a pipe would block the store.
            let source = path.is_file().then(|| File::open(path).ok()).flatten();
            let source =
                source.ok_or_else(|| Error::invalid("the attachment is not a readable file"))?;
            let name =
                name.unwrap_or_else(|| path.file_name().unwrap_or_default().display().to_string());
            let file = FileMetadata {
                name,
                mime_type,
                thumbnail,
                width,
                height,
                duration_ms,
                waveform,
                ..FileMetadata::default()
            };
            let mut message = tx.enqueue(
                &chat,
                text,
                Content::File { metadata: file },
                reply_to.as_ref(),
            )?;
            tx.attach_file(&mut message, source)?;
            Ok(tx.with_quotes(vec![message])?.remove(0))
        })
        .await
    }

    /// Sets the user's reaction to a message. An empty `emoji` removes it. Like an edit or
    /// deletion, it appears at once, and is undone and reported as a failure if the server rejects
    /// it.
    ///
    /// # Errors
    /// `DeviceRemoved`; `NotSentYet`; `Invalid` if `emoji` is text or the message is deleted.
    pub async fn react(&self, message: Message, emoji: String) -> Result<()> {
        self.write(move |tx| tx.enqueue_revision(&message, Relation::Reaction, emoji))
            .await
    }

    /// Replaces the text or caption of one of the user's own messages, even while it is queued.
    ///
    /// # Errors
    /// `DeviceRemoved`; `NotSentYet` if its status is unknown; `Invalid` if the message is deleted
    /// or is another user's.
    pub async fn edit(&self, message: Message, text: String) -> Result<()> {
        self.write(move |tx| tx.enqueue_revision(&message, Relation::Edit, text))
            .await
    }

    /// Deletes a message on all devices, or withdraws a queued one. In a group, an admin can delete
    /// any message.
    ///
    /// # Errors
    /// As for `edit`.
    pub async fn delete_for_everyone(&self, message: Message) -> Result<()> {
        self.write(move |tx| tx.enqueue_revision(&message, Relation::Deletion, String::new()))
            .await
    }

    /// Deletes a message on this device only. A queued message is withdrawn: it is never sent, or
    /// is deleted for everyone if the server turns out to have it. Deleting an unread message marks
    /// its chat as read.
    pub async fn delete_locally(&self, message: Message) -> Result<()> {
        self.write(move |tx| {
            tx.message(&message.chat, message.local_id)?
                .map_or(Ok(()), |message| tx.read_and_delete(&message))
        })
        .await
    }

    /// Replaces a message whose status is rejected, expired or unknown with a new one. Does nothing
    /// for any other status.
    ///
    /// # Errors
    /// `DeviceRemoved`; `Invalid` if the message's file is not on this device.
    pub async fn resend(&self, message: Message) -> Result<()> {
        self.write(move |tx| tx.resend(&message)).await
    }

    /// Returns the number of outgoing messages and chat settings that the server has not accepted
    /// yet.
    pub async fn pending_count(&self) -> Result<u32> {
        self.read(pending_count).await
    }

    /// Waits until `pending_count` is 0. Returns false if `timeout_ms` elapses first. Unlike
    /// `sync`, it does not connect a paused client.
    ///
    /// # Errors
    /// `NotSignedIn`; `DeviceRemoved`.
    pub async fn flush(&self, timeout_ms: u32) -> Result<bool> {
        let deadline = Instant::now() + Duration::from_millis(timeout_ms.into());
        self.with_login(async move |Login { database, .. }| {
            let mut written = database.notifier.written.subscribe();
            let count =
                |tx: &Transaction<'_>| tx.check_is_active().and_then(|()| pending_count(tx));
            while database.transact(count).await? > 0 {
                if timeout_at(deadline, written.changed()).await.is_err() {
                    return Ok(false);
                }
            }
            Ok(true)
        })
        .await
    }

    /// Returns the last 100 failures that have not been dismissed, oldest first. A message that
    /// cannot be sent is not among them, because its `status` reports that.
    pub async fn get_failures(&self) -> Result<Vec<Failure>> {
        self.read(|tx| tx.failures()).await
    }

    /// Removes a failure from the list.
    pub async fn dismiss_failure(&self, id: i64) -> Result<()> {
        self.write(move |tx| tx.dismiss_failure(id)).await
    }

    /// Marks all messages of a chat as read, on all of the user's devices. The sender of a message
    /// request is not told.
    pub async fn mark_read(&self, chat: String) -> Result<()> {
        self.write(move |tx| tx.mark_read(&chat)).await
    }

    /// Changes the state of a chat. All but the draft reach the user's other devices, and the last
    /// change wins.
    pub async fn update_chat(&self, chat: String, patch: ChatPatch) -> Result<()> {
        self.write(move |tx| tx.patch_chat(&chat, patch)).await
    }

    /// Deletes all messages of a chat on all of the user's devices, and withdraws the unsent ones.
    /// Messages that this device has not received yet are kept.
    pub async fn clear_chat(&self, chat: String) -> Result<()> {
        self.empty_chat(chat, false).await
    }

    /// Clears a chat, and hides it until it has a new message.
    pub async fn delete_chat(&self, chat: String) -> Result<()> {
        self.empty_chat(chat, true).await
    }

    /// Queues a message's file for download, which ends with `is_downloaded` or `is_expired`.
    /// Images and voice messages of up to 16 MiB are usually downloaded automatically.
    ///
    /// # Errors
    /// `Invalid` if the message has no file.
    pub async fn download(&self, message: Message) -> Result<()> {
        self.write(move |tx| tx.enqueue_download(&tx.reload(&message)?))
            .await
    }

    /// Stops a download, and discards the part that has arrived. `download` starts it again.
    pub async fn cancel_download(&self, message: Message) -> Result<()> {
        self.write(move |tx| tx.cancel_download(&message)).await
    }

    /// Turns automatic downloads on or off, for example on a metered network. The setting is
    /// stored. It does not affect the downloads that are already queued.
    pub async fn set_auto_download(&self, is_enabled: bool) -> Result<()> {
        self.read(move |tx| {
            tx.update_device(|device| device.downloads_only_on_request = !is_enabled)
        })
        .await
    }

    /// Returns the size of the stored files in bytes, for each chat that has any.
    pub async fn get_file_usage(&self) -> Result<HashMap<String, i64>> {
        self.read(|tx| tx.file_usage()).await
    }

    /// Frees the space of a message's file, and keeps the message. **This may be the last copy:**
    /// the server deletes a file once all devices have downloaded it. Returns false, and keeps the
    /// file, if the message is queued or can be resent.
    pub async fn evict_file(&self, message: Message) -> Result<bool> {
        self.write(move |tx| tx.evict_file(&message.chat, message.local_id))
            .await
    }

    /// Like `evict_file`, for all files of a chat.
    pub async fn evict_files(&self, chat: String) -> Result<()> {
        let id = chat.clone();
        // One transaction per file, because its journal is as large as what it deletes.
        for local_id in self.read(move |tx| tx.stored_files(&id)).await? {
            let chat = chat.clone();
            self.write(move |tx| tx.evict_file(&chat, local_id)).await?;
        }
        Ok(())
    }

    /// Reads a message's file into memory. Returns nothing if it is not on this device.
    pub async fn get_file(&self, message: Message) -> Result<Option<FileData>> {
        self.read(move |tx| {
            let message = tx
                .message(&message.chat, message.local_id)?
                .unwrap_or_default();
            let Some(file) = message.file().filter(|file| file.is_downloaded) else {
                return Ok(None);
            };
            let mut bytes = Vec::new();
            tx.read_file(&message, 0, i64::MAX, |chunk| bytes.extend(chunk))?;
            Ok(Some(FileData {
                bytes,
                mime_type: file.mime_type.clone(),
            }))
        })
        .await
    }

    /// Copies a message's file to `path`, replacing any file there. Use it for large files.
    ///
    /// # Errors
    /// `Invalid` if the file is not on this device.
    pub async fn save_file(&self, message: Message, path: String) -> Result<()> {
        self.read(move |tx| {
            let message = tx.reload(&message)?;
            if !message.file().is_some_and(|file| file.is_downloaded) {
                return Err(Error::invalid("the file is not on this device"));
            }
            let mut output = AtomicFile::create(path)?;
            let mut result = Ok(());
            tx.read_file(&message, 0, i64::MAX, |chunk| {
                if result.is_ok() {
                    result = output.file.write_all(chunk);
                }
            })?;
            result?;
            output.commit()
        })
        .await
    }

    /// Deletes a chat's messages in several transactions. Those that arrive meanwhile are kept.
    async fn empty_chat(&self, chat: String, is_deletion: bool) -> Result<()> {
        self.with_login(async move |login| {
            let ChatRow {
                id, local_id_max, ..
            } = login
                .database
                .transact(move |tx| {
                    tx.mark_cleared(&chat, is_deletion)
                        .and_then(|()| tx.chat_row(&chat))
                })
                .await?;
            loop {
                let id = id.clone();
                if login
                    .database
                    .transact(move |tx| tx.clear_chat_step(&id, local_id_max))
                    .await?
                {
                    return Ok(());
                }
            }
        })
        .await
    }
}

fn pending_count(tx: &Transaction<'_>) -> Result<u32> {
    Ok(tx.pending_count()? + tx.unsynced_states()?.len() as u32)
}
