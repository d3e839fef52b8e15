//! Moves the parts of history transfers through the server's file storage.

use std::convert::Infallible;
use std::time::Duration;

use roost_api::v1::Code;
use tokio::time::sleep;

use super::BACKOFF;
use super::media::{Media, permanent_code};
use crate::context::{Context, Login};
use crate::crypto::Key;
use crate::history::transfer::{PENDING_PARTS_MAX, PartialPart, TransferRow};
use crate::history::{PART_BYTES_MAX, seal_part};
use crate::store::Transaction;
use crate::store::files::CHUNK_BYTES;
use crate::{Error, HistoryState, Result};

/// Time between checks for stalled transfers.
const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(60);

pub(super) async fn run(context: &Context, login: &Login) -> Infallible {
    let mut written = login.database.notifier.written.subscribe();
    let mut backoff = BACKOFF;
    let mut media = Media::new(login, &login.me.user);
    loop {
        context.wait_until_online().await;
        if let Ok(has_active) = move_parts(context, login, &mut media).await {
            backoff.reset();
            // This closes the idle connection.
            media = Media::new(login, &login.me.user);
            // Moving a part is itself a write.
            tokio::select! {
                _ = written.changed() => {}
                () = sleep(STALL_CHECK_INTERVAL), if has_active => {}
            }
        } else {
            if media.take_progress() {
                backoff.reset();
            }
            sleep(backoff.next_delay()).await;
        }
    }
}

/// Moves at most one part of each transfer. Returns whether any transfer was active.
async fn move_parts(context: &Context, login: &Login, media: &mut Media) -> Result<bool> {
    let has_active = login.database.transact(TransferRow::abort_stalled).await?;
    let mut rows = login.database.transact(TransferRow::all).await?;
    rows.retain(|row| row.view.state == HistoryState::Transferring);
    let mut parts = context.partial_parts.lock().await;
    parts.retain(|id, _| rows.iter().any(|row| row.view.id == *id));
    for row in rows {
        let Some(key) = row.key else { continue };
        let part = parts.entry(row.view.id.clone()).or_default();
        let has_room = !row.exporter.is_done && row.pending_parts.len() < PENDING_PARTS_MAX;
        let result = match (row.view.is_sender, row.pending_parts.front()) {
            (true, _) if has_room => send_part(login, media, &row, key, part).await,
            (false, Some((file_id, _))) => receive_part(login, media, &row, file_id, part).await,
            _ => continue,
        };
        let Err(error) = result else { continue };
        let code = permanent_code(&error, row.view.is_sender);
        if code.is_none() && !matches!(error, Error::Storage { is_full: true, .. }) {
            return Err(error);
        }
        change(login, &row, move |tx, row| {
            row.view.error_code = code.map(|code| code.as_str_name().to_owned());
            row.view.is_store_full = code.is_none();
            row.abort(tx, HistoryState::Failed)
        })
        .await?;
    }
    Ok(has_active)
}

/// Exports the next part and creates its upload. Returns `None` if it is no longer needed.
async fn start_part(
    login: &Login,
    media: &mut Media,
    row: &TransferRow,
    key: Key,
) -> Result<Option<PartialPart>> {
    let mut exporter = row.exporter.clone();
    let index = row.next_index();
    let export = login.database.transact(move |tx| {
        let part = exporter.next_part(tx)?;
        Ok((seal_part(&key, index, &part), part.progress, exporter))
    });
    let (sealed, progress, exporter) = export.await?;
    let id = media
        .create(
            sealed.len() as i64,
            &[("filetype", "application/octet-stream")],
        )
        .await?;
    let upload_id = id.clone();
    let is_needed = change(login, row, |tx, row| {
        row.upload_id
            .replace(upload_id)
            .map_or(Ok(()), |abandoned| tx.cancel_upload(abandoned))?;
        row.save(tx)
    });
    if !is_needed.await? {
        return media.delete(&id).await.map(|()| None);
    }
    Ok(Some(PartialPart {
        file_id: id,
        sealed,
        end: (exporter, progress),
    }))
}

async fn send_part(
    login: &Login,
    media: &mut Media,
    row: &TransferRow,
    key: Key,
    part: &mut PartialPart,
) -> Result<()> {
    let mut offset = 0;
    if row.upload_id.as_ref() == Some(&part.file_id) {
        offset = media.offset(&part.file_id).await.inspect_err(|error| {
            if error.final_code() == Some(Code::NotFound) {
                // The retry starts over.
                *part = PartialPart::default();
            }
        })?;
    } else if let Some(started) = start_part(login, media, row, key).await? {
        *part = started;
    } else {
        return Ok(());
    }
    let id = part.file_id.clone();
    while let Some(chunk) = part
        .sealed
        .get(offset as usize..)
        .and_then(|rest| rest.chunks(CHUNK_BYTES).next())
    {
        offset = media.upload(&id, offset, chunk.to_vec()).await?;
    }
    let (exporter, progress) = std::mem::take(part).end;
    change(login, row, move |tx, row| {
        if row.upload_id != Some(id) {
            return Err(Error::invalid("another process has replaced the upload"));
        }
        row.announce_part(tx, exporter, progress)
    })
    .await
    .map(drop)
}

async fn receive_part(
    login: &Login,
    media: &mut Media,
    row: &TransferRow,
    id: &str,
    part: &mut PartialPart,
) -> Result<()> {
    if part.file_id != id {
        (part.file_id, part.sealed) = (id.to_owned(), Vec::new());
    }
    let size = media.size(id).await?;
    let sealed = &mut part.sealed;
    if size > PART_BYTES_MAX as i64 {
        return Err(Error::server(Code::TooLarge, "the part is too large"));
    }
    while (sealed.len() as i64) < size {
        sealed.extend_from_slice(&media.download(id, sealed.len() as i64, size).await?);
    }
    let sealed = std::mem::take(sealed);
    change(login, row, |tx, row| row.store_part(tx, sealed))
        .await
        .map(drop)
}

/// Changes a transfer, unless it has ended or another process has moved this part. Returns whether
/// it was changed.
async fn change(
    login: &Login,
    row: &TransferRow,
    change: impl FnOnce(&Transaction<'_>, &mut TransferRow) -> Result<()> + Send + 'static,
) -> Result<bool> {
    let part_index = |row: &TransferRow| {
        if row.view.is_sender {
            row.next_index()
        } else {
            row.stored_parts
        }
    };
    let id = row.view.id.clone();
    let index = part_index(row);
    let result = login
        .database
        .transact(move |tx| match TransferRow::get(tx, &id)? {
            Some(mut row)
                if row.view.state == HistoryState::Transferring && part_index(&row) == index =>
            {
                change(tx, &mut row).map(|()| true)
            }
            Some(_) | None => Ok(false),
        });
    result.await
}
