//! Moving chats to another device or to an encrypted file. See `docs/build/history.md`.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tempfile::NamedTempFile;

use super::Roost;
use crate::crypto::Key;
use crate::database::Database;
use crate::history::export::Exporter;
use crate::history::import::Importer;
use crate::history::transfer::{self, TransferRow};
use crate::history::{PART_BYTES_MAX, seal_part, unseal_part};
use crate::store::Transaction;
use crate::{ArchiveProblem, Error, Event, HistoryTransfer, Result};

const MAGIC: &[u8] = b"roost history v1";
const SALT_BYTES: usize = 16;
/// Anyone who has the file can guess without limit.
const PASSPHRASE_CHARS_MIN: usize = 12;

/// A file that appears under its name only once it is complete.
pub(super) struct AtomicFile {
    pub(super) file: NamedTempFile,
    path: PathBuf,
}

impl Roost {
    /// Returns this device's history transfers, oldest first. A `History` event reports changes.
    pub async fn get_history_transfers(&self) -> Result<Vec<HistoryTransfer>> {
        let rows = self.read(TransferRow::all).await?;
        let shown = rows.iter().filter(|row| !row.is_withheld(&rows));
        Ok(shown.map(|row| row.view.clone()).collect())
    }

    /// Asks the user's other devices for their chats, replacing any earlier request. Without the
    /// `link_secret` from the QR code, the user compares digits.
    ///
    /// # Errors
    /// `Invalid` if the secret is malformed.
    ///
    /// # Examples
    /// ```
    #[doc = include_str!("../../doc-examples/history.rs")]
    /// ```
    pub async fn request_history(&self, link_secret: Option<String>) -> Result<()> {
        let decode = |text| Some(Key(URL_SAFE_NO_PAD.decode(text).ok()?.try_into().ok()?));
        let secret = link_secret
            .map(|text| decode(text).ok_or_else(|| Error::invalid("the link secret is malformed")))
            .transpose()?;
        self.write(move |tx| transfer::request(tx, secret)).await
    }

    /// Approves another device's request. Call it only when the user asks for it, because each
    /// approval gives an attacker one guess at the digits.
    pub async fn approve_history(&self, id: String) -> Result<()> {
        self.change_transfer(id, TransferRow::approve).await
    }

    /// Records that the user sees the same digits on both devices. Each device must confirm.
    pub async fn confirm_history(&self, id: String) -> Result<()> {
        self.change_transfer(id, TransferRow::confirm).await
    }

    /// Declines or stops a transfer, and removes it from the list. Imported messages are kept.
    pub async fn dismiss_history(&self, id: String) -> Result<()> {
        self.change_transfer(id, TransferRow::dismiss).await
    }

    /// Writes an encrypted archive of all chats, downloaded files, contacts and chat settings.
    ///
    /// # Errors
    /// `Invalid` if the passphrase has fewer than 12 characters.
    pub async fn export_history(&self, path: String, passphrase: String) -> Result<()> {
        if passphrase.chars().count() < PASSPHRASE_CHARS_MIN {
            return Err(Error::invalid(format!(
                "the passphrase needs at least {PASSPHRASE_CHARS_MIN} characters"
            )));
        }
        self.run_blocking(write_archive(
            self.context.login().await?.database,
            path,
            passphrase,
        ))
        .await
    }

    /// Merges an archive from any SDK into this device's chats. If that fails partway, the imported
    /// messages are kept, and importing the file again does not duplicate them.
    ///
    /// # Errors
    /// `Archive`.
    pub async fn import_history(&self, path: String, passphrase: String) -> Result<()> {
        self.run_blocking(read_archive(
            self.context.login().await?.database,
            path,
            passphrase,
        ))
        .await
    }

    async fn change_transfer(
        &self,
        id: String,
        change: fn(&mut TransferRow, &Transaction<'_>) -> Result<()>,
    ) -> Result<()> {
        self.write(move |tx| {
            TransferRow::get(tx, &id)?.map_or(Ok(()), |mut row| change(&mut row, tx))
        })
        .await
    }

    /// Runs a future on a thread of its own, so that it can derive keys and use files.
    async fn run_blocking(
        &self,
        work: impl Future<Output = Result<()>> + Send + 'static,
    ) -> Result<()> {
        let runtime = self.runtime.clone();
        self.runtime
            .spawn_blocking(move || runtime.block_on(work))
            .await?
    }
}

impl AtomicFile {
    pub(super) fn create(path: String) -> Result<Self> {
        let path = std::path::absolute(path)?;
        Ok(Self {
            file: NamedTempFile::new_in(path.parent().unwrap_or(&path))?,
            path,
        })
    }

    pub(super) fn commit(self) -> Result<()> {
        self.file.as_file().sync_all()?;
        self.file.persist(self.path).map_err(io::Error::from)?;
        Ok(())
    }
}

async fn write_archive(database: Database, path: String, passphrase: String) -> Result<()> {
    let mut output = AtomicFile::create(path)?;
    let salt = rand::random::<[u8; SALT_BYTES]>();
    let key = Key::from_passphrase(&passphrase, &salt);
    let mut exporter = Exporter::default();
    output.file.write_all(&[MAGIC, &salt].concat())?;
    for index in 0.. {
        let part;
        (part, exporter) = database
            .transact(move |tx| Ok((exporter.next_part(tx)?, exporter)))
            .await?;
        let sealed = seal_part(&key, index, &part);
        output
            .file
            .write_all(&(sealed.len() as u32).to_be_bytes())?;
        output.file.write_all(&sealed)?;
        database.emit(Event::ArchiveProgress {
            fraction: part.progress,
        });
        if part.is_last {
            break;
        }
    }
    output.commit()
}

async fn read_archive(database: Database, path: String, passphrase: String) -> Result<()> {
    let file = File::open(path)?;
    let read = |length: usize, problem: ArchiveProblem| {
        let mut bytes = Vec::new();
        (&file)
            .take(length.min(PART_BYTES_MAX) as u64)
            .read_to_end(&mut bytes)?;
        if bytes.len() == length {
            Ok(bytes)
        } else {
            Err(Error::from(problem))
        }
    };
    if read(MAGIC.len(), ArchiveProblem::Format)? != MAGIC {
        return Err(ArchiveProblem::Format.into());
    }
    let key = Key::from_passphrase(&passphrase, &read(SALT_BYTES, ArchiveProblem::Damaged)?);
    let mut importer = Importer::new(false);
    for index in 0.. {
        let length =
            bytes::Buf::get_u32(&mut &read(size_of::<u32>(), ArchiveProblem::Damaged)?[..]);
        let problem = if index == 0 {
            ArchiveProblem::Passphrase
        } else {
            ArchiveProblem::Damaged
        };
        let part = unseal_part(&key, index, read(length as usize, ArchiveProblem::Damaged)?)
            .ok_or(problem)?;
        let fraction = part.progress;
        let is_last = part.is_last;
        importer = database
            .transact(move |tx| importer.import_part(tx, part).map(|()| importer))
            .await?;
        database.emit(Event::ArchiveProgress { fraction });
        if is_last {
            break;
        }
    }
    Ok(())
}
