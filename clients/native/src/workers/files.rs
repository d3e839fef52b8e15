//! Uploads and downloads the files of messages. Both resume after the last complete chunk.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use roost_api::v1::Code;
use roost_client::wire::Backoff;
use roost_encryption::files::{self, CHUNK_BYTES, SEALED_CHUNK_BYTES};
use tokio::time::{Instant, sleep_until};

use super::media::{Media, permanent_code};
use super::{BACKOFF, fetch_keys};
use crate::context::{Context, Login};
use crate::store::Transaction;
use crate::store::files::{Transfer, TransferKey, TransferKind};
use crate::{Encryption, Error, Event, FileMetadata, Message, Result};

const CONCURRENT_TRANSFERS_MAX: usize = 4;
/// Number of consecutive attempts without progress after which a transfer counts as stalled. Their
/// backoff adds up to at least 3 s, which outlasts a failover.
const STALLED_FAILURES_MIN: u32 = 5;
/// Downloads wait rather than leave less space than this for messages.
const FREE_BYTES_MIN: u64 = 16 << 20;
/// Delay before the list of transfers is read again after a failure of the store.
const LIST_RETRY_DELAY: Duration = Duration::from_secs(2);

/// One attempt at a transfer.
struct Attempt<'a> {
    login: &'a Login,
    media: Media,
    transfer: Transfer,
}

/// A transfer whose last attempt has failed.
struct Retry {
    media: Media,
    backoff: Backoff,
    due_at: Instant,
}

pub(super) async fn run(context: &Context, login: &Login) -> Infallible {
    let mut written = login.database.notifier.written.subscribe();
    let mut attempts = FuturesUnordered::new();
    let mut active = HashSet::new();
    let mut retries: HashMap<TransferKey, Retry> = HashMap::new();
    context.stalled_transfers.lock().clear();
    loop {
        if active.is_empty() {
            context.wait_until_online().await;
        }
        let limit = (CONCURRENT_TRANSFERS_MAX + retries.len()) as u32;
        let ready = login
            .database
            .transact(move |tx| tx.ready_transfers(limit))
            .await;
        let now = Instant::now();
        let list_retry = ready.is_err().then_some(now + LIST_RETRY_DELAY);
        let key_of = |transfer: &Transfer| (transfer.chat.clone(), transfer.local_id);
        let mut ready = ready.unwrap_or_default();
        // Transfers that keep failing must not take the slots of the others.
        ready.sort_by_cached_key(|transfer| {
            retries.get(&key_of(transfer)).map(|retry| retry.due_at)
        });
        for transfer in ready {
            let key = key_of(&transfer);
            let is_due = retries.get(&key).is_none_or(|retry| retry.due_at <= now);
            if is_due && active.len() < CONCURRENT_TRANSFERS_MAX && active.insert(key.clone()) {
                let (media, backoff) = match retries.remove(&key) {
                    Some(retry) => (retry.media, retry.backoff),
                    None => (Media::new(login, &transfer.owner), BACKOFF),
                };
                let attempt = Attempt {
                    login,
                    media,
                    transfer,
                };
                attempts.push(async move { (key, attempt.run(backoff).await) });
            }
        }
        let retry_at = retries
            .values()
            .map(|retry| retry.due_at)
            .filter(|time| *time > now)
            .chain(list_retry)
            .min();
        tokio::select! {
            Some((key, retry)) = attempts.next() => {
                active.remove(&key);
                record_outcome(context, &key, retry.as_ref());
                retries.extend(retry.map(|retry| (key, retry)));
            }
            _ = written.changed() => {}
            () = sleep_until(retry_at.unwrap_or(now)), if retry_at.is_some() => {}
        }
    }
}

/// Lets `sync` know whether a transfer has stalled.
fn record_outcome(context: &Context, key: &TransferKey, retry: Option<&Retry>) {
    if retry.is_some_and(|retry| retry.backoff.failures() >= STALLED_FAILURES_MIN) {
        context.stalled_transfers.lock().insert(key.clone());
        context.is_caught_up.send_modify(|_| {});
    } else {
        context.stalled_transfers.lock().remove(key);
    }
}

impl Attempt<'_> {
    async fn run(mut self, mut backoff: Backoff) -> Option<Retry> {
        self.execute().await.err()?;
        if self.media.take_progress() {
            backoff.reset();
        }
        let due_at = Instant::now() + backoff.next_delay();
        Some(Retry {
            media: self.media,
            backoff,
            due_at,
        })
    }

    /// Fails if the transfer must be retried.
    async fn execute(&mut self) -> Result<()> {
        let kind = self.transfer.kind;
        let result = match kind {
            TransferKind::Upload => self.upload().await,
            TransferKind::Download => self.download().await,
            TransferKind::Release | TransferKind::Cancel => self.clean_up().await,
        };
        let Err(error) = result else { return Ok(()) };
        let code = permanent_code(&error, kind == TransferKind::Upload).ok_or(error)?;
        self.transact(move |tx, transfer, message| tx.fail_transfer(transfer, message, code))
            .await
    }

    async fn upload(&mut self) -> Result<()> {
        let mut offset = match self.media.offset(&self.transfer.id).await {
            Err(error) if error.final_code() == Some(Code::NotFound) => {
                self.start_upload().await.map(|()| 0)?
            }
            result => result?,
        };
        let file = self.metadata().await?;
        while offset < remote_size(&file) {
            let chunk = self
                .transact(move |tx, _, message| read_for_upload(tx, &message, offset))
                .await?;
            if chunk.is_empty() {
                return Err(Error::server(
                    Code::Invalid,
                    "the file is no longer on this device",
                ));
            }
            offset = self.media.upload(&self.transfer.id, offset, chunk).await?;
            self.report(offset, &file);
        }
        self.transact(|tx, transfer, mut message| {
            if let Some(file) = message.file_mut() {
                file.id.clone_from(&transfer.id);
                tx.put_message(&message)?;
            }
            tx.delete_transfer(transfer)
        })
        .await
    }

    /// Gives a new file a key, unless its chat is known to be unencrypted.
    async fn choose_key(&self) -> Result<()> {
        let encryption = |tx: &Transaction<'_>, chat: &str| Ok(tx.encryption(&tx.chat_row(chat)?));
        if self
            .transact(move |tx, it, _| encryption(tx, &it.chat))
            .await?
            == Encryption::Unknown
        {
            fetch_keys(self.login, &self.transfer.chat).await?;
        }
        self.transact(move |tx, transfer, mut message| {
            let is_plain = encryption(tx, &transfer.chat)? == Encryption::Off;
            match message.file_mut() {
                Some(file) if !is_plain && file.id.is_empty() && file.key.is_empty() => {
                    file.key = files::generate_key().into();
                    tx.put_message(&message)
                }
                Some(_) | None => Ok(()),
            }
        })
        .await
    }

    async fn start_upload(&mut self) -> Result<()> {
        self.choose_key().await?;
        let file = self.metadata().await?;
        let digest = hex::encode(&file.digest);
        let metadata = [
            ("to", &*self.transfer.chat),
            ("filetype", &file.mime_type),
            ("sha256", &digest),
        ];
        let metadata = if file.key.is_empty() {
            &metadata
        } else {
            &metadata[..1]
        };
        let id = self.media.create(remote_size(&file), metadata).await?;
        let started = Transfer {
            id: id.clone(),
            ..self.transfer.clone()
        };
        match self
            .transact(|tx, _, _| tx.put_transfer(&started).map(|()| started))
            .await
        {
            Ok(started) => self.transfer = started,
            // The upload would count toward the user's quota until it expires.
            Err(error) => return self.media.delete(&id).await.and(Err(error)),
        }
        Ok(())
    }

    async fn download(&mut self) -> Result<()> {
        let file = self.metadata().await?;
        let mut offset = self
            .transact(|tx, _, message| tx.stored_size(&message))
            .await?;
        while offset < file.size_bytes {
            // Deleting the file later needs as much space again, for the journal.
            let needed = (2 * file.size_bytes - offset) as u64 + FREE_BYTES_MIN;
            if self
                .transact(|tx, _, _| Ok(tx.free_bytes()))
                .await?
                .is_some_and(|free| free < needed)
            {
                return Err(Error::storage("the download would fill the disk", true));
            }
            let (start, chunk) = self.download_from(&file, offset).await?;
            offset = self
                .transact(move |tx, _, message| tx.append_to_file(&message, start, &chunk))
                .await?;
            self.report(offset, &file);
        }
        let is_intact = self
            .transact(|tx, _, message| tx.complete_file(message))
            .await?;
        is_intact.then_some(()).ok_or_else(mismatch)
    }

    /// Downloads some of a file's plaintext that includes the byte at `offset`, and returns it with
    /// its own offset.
    async fn download_from(&mut self, file: &FileMetadata, offset: i64) -> Result<(i64, Vec<u8>)> {
        let (id, size) = (&self.transfer.id, remote_size(file));
        let Ok(key) = file.key[..].try_into() else {
            return Ok((offset, self.media.download(id, offset, size).await?));
        };
        let first = offset as u64 / CHUNK_BYTES as u64;
        let start = (first * SEALED_CHUNK_BYTES as u64) as i64;
        let mut sealed = Vec::new();
        // The rest of a chunk costs another request, but nothing is downloaded twice.
        while start + (sealed.len() as i64) < size
            && (sealed.is_empty() || sealed.len() % SEALED_CHUNK_BYTES > 0)
        {
            let end = match sealed.len() {
                0 => size,
                length => size.min(start + length.next_multiple_of(SEALED_CHUNK_BYTES) as i64),
            };
            sealed.extend(
                self.media
                    .download(id, start + sealed.len() as i64, end)
                    .await?,
            );
        }
        let mut plaintext = Vec::new();
        for (index, chunk) in (first..).zip(sealed.chunks(SEALED_CHUNK_BYTES)) {
            let chunk = files::open_chunk(key, file.size_bytes as u64, index, chunk);
            plaintext.extend(chunk.ok_or_else(mismatch)?);
        }
        Ok(((first * CHUNK_BYTES as u64) as i64, plaintext))
    }

    async fn clean_up(&mut self) -> Result<()> {
        if self.transfer.kind == TransferKind::Release {
            self.media.release(&self.transfer.id).await?;
        } else {
            self.media.delete(&self.transfer.id).await?;
        }
        self.transact(|tx, transfer, _| tx.delete_transfer(transfer))
            .await
    }

    async fn metadata(&self) -> Result<FileMetadata> {
        self.transact(|_, _, message| Ok(message.file().cloned().unwrap_or_default()))
            .await
    }

    /// Runs a transaction, unless the transfer has been replaced, for example by a deletion. A
    /// release or cancellation may outlive its message, and then gets an empty one.
    async fn transact<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Transaction<'_>, &Transfer, Message) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let transfer = self.transfer.clone();
        let result = self.login.database.transact(move |tx| {
            if tx.transfer(&transfer.chat, transfer.local_id)?.as_ref() != Some(&transfer) {
                return Err(Error::invalid("the transfer has been replaced"));
            }
            work(
                tx,
                &transfer,
                tx.message(&transfer.chat, transfer.local_id)?
                    .unwrap_or_default(),
            )
        });
        result.await
    }

    fn report(&self, offset: i64, file: &FileMetadata) {
        let chat = self.transfer.chat.clone();
        let local_id = self.transfer.local_id;
        self.login.database.emit(Event::Progress {
            chat,
            local_id,
            fraction: (offset as f64 / file.size_bytes as f64).min(1.0),
        });
    }
}

/// Returns the size of a file on the server.
fn remote_size(file: &FileMetadata) -> i64 {
    match file.key.is_empty() {
        true => file.size_bytes,
        false => files::sealed_size(file.size_bytes as u64) as i64,
    }
}

/// Returns the next bytes of an upload from `offset` on, which are empty if the content is gone.
fn read_for_upload(tx: &Transaction<'_>, message: &Message, offset: i64) -> Result<Vec<u8>> {
    let encrypted =
        (message.file()).and_then(|it| Some((it.key[..].try_into().ok()?, it.size_bytes)));
    let Some((key, size)) = encrypted else {
        return tx.read_chunk(message, offset);
    };
    let first = offset as u64 / SEALED_CHUNK_BYTES as u64;
    let mut plaintext = Vec::new();
    let start = (first * CHUNK_BYTES as u64) as i64;
    tx.read_file(message, start, CHUNK_BYTES as i64, |it| {
        plaintext.extend(it)
    })?;
    let chunks = (first..).zip(plaintext.chunks(CHUNK_BYTES));
    let sealed = chunks.map_while(|(index, it)| files::seal_chunk(key, size as u64, index, it));
    let sealed = Vec::from_iter(sealed).concat();
    let rest = sealed.get(offset as usize % SEALED_CHUNK_BYTES..);
    Ok(rest.unwrap_or_default().to_vec())
}

fn mismatch() -> Error {
    Error::server(Code::NotFound, "the file does not match its message")
}
