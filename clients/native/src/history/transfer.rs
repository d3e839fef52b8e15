//! The stored state of history transfers, and the user's actions on them. A change and the signal
//! that announces it are stored together, so a transfer resumes after any interruption.

use std::collections::VecDeque;

use prost::Message as _;
use roost_api::history::{self as wire, signal::Signal};
use serde::{Deserialize, Serialize};

use super::export::Exporter;
use super::import::Importer;
use super::unseal_part;
use crate::crypto::{Key, PrivateKey, fingerprint};
use crate::store::Transaction;
use crate::store::outbox::{OutboxRow, Payload};
use crate::{HistoryState, HistoryTransfer, Result};

/// Prefix of the ids of the messages that carry signals.
pub(super) const SIGNAL_ID_PREFIX: &str = "history-";
/// Maximum number of parts that wait on the server.
pub(crate) const PENDING_PARTS_MAX: usize = 4;

/// A transfer fails once it has not advanced for this long, because the other device may be gone.
const STALL_TIMEOUT_MS: i64 = 60 * 60_000;

/// A transfer with its keys and the position from which it resumes.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct TransferRow {
    pub(crate) view: HistoryTransfer,
    /// The other device. Unset on the receiver until there is an offer.
    pub(super) peer: Option<u32>,
    pub(super) is_peer_removed: bool,
    pub(super) started_at_ms: i64,
    /// Set by `save`.
    pub(super) changed_at_ms: i64,
    pub(super) link_secret: Option<Key>,
    pub(super) private_key: Option<PrivateKey>,
    pub(crate) key: Option<Key>,
    /// Number of parts that the receiver has stored.
    pub(crate) stored_parts: u32,
    /// The file id of each part on the server, and on the sender, the progress at its end.
    pub(crate) pending_parts: VecDeque<(String, f64)>,
    /// The upload in progress, kept so that it can be deleted after an interruption.
    pub(crate) upload_id: Option<String>,
    pub(crate) exporter: Exporter,
    pub(super) importer: Importer,
}

/// A part that is being uploaded or downloaded.
#[derive(Default)]
pub(crate) struct PartialPart {
    pub(crate) file_id: String,
    /// The whole part on the sender, and the bytes that have arrived on the receiver.
    pub(crate) sealed: Vec<u8>,
    /// The sender's position and progress at the end of the part.
    pub(crate) end: (Exporter, f64),
}

/// Asks the user's other devices for their chats, replacing any earlier request.
pub(crate) fn request(tx: &Transaction<'_>, link_secret: Option<Key>) -> Result<()> {
    TransferRow::all(tx)?
        .iter()
        .filter(|row| !row.view.is_sender)
        .try_for_each(|row| row.remove(tx))?;
    let private_key = PrivateKey::generate();
    let device_name = tx.credentials()?.device_name;
    let id = fingerprint(&private_key.public_key());
    let proof = prove(link_secret, &request_label(&id, &device_name));
    let row = TransferRow {
        view: HistoryTransfer {
            id,
            receiver_name: device_name.clone(),
            has_link_secret: link_secret.is_some(),
            ..HistoryTransfer::default()
        },
        started_at_ms: tx.now_ms,
        link_secret,
        private_key: Some(private_key),
        importer: Importer::new(true),
        ..TransferRow::default()
    };
    row.signal(tx, Signal::Request(wire::Request { device_name, proof }))
}

impl TransferRow {
    /// Returns all transfers, oldest first.
    pub(crate) fn all(tx: &Transaction<'_>) -> Result<Vec<Self>> {
        let rows = tx.rows("SELECT sealed FROM history_transfers ORDER BY rowid", [])?;
        let transfers = rows.into_iter().filter_map(|(sealed,)| tx.unseal(sealed));
        Ok(transfers.collect())
    }

    pub(crate) fn get(tx: &Transaction<'_>, id: &str) -> Result<Option<Self>> {
        let sealed = tx.value("SELECT sealed FROM history_transfers WHERE id = ?", [id])?;
        Ok(sealed.and_then(|sealed| tx.unseal(sealed)))
    }

    pub(crate) fn save(&self, tx: &Transaction<'_>) -> Result<()> {
        const SQL: &str = "INSERT INTO history_transfers VALUES (?1, ?2, ?3)
            ON CONFLICT DO UPDATE SET is_active = ?2, sealed = ?3";
        tx.changes.borrow_mut().has_history_changed = true;
        let row = Self {
            changed_at_ms: tx.now_ms,
            ..self.clone()
        };
        tx.execute(SQL, (&self.view.id, self.is_active(), tx.seal(&row)?))
    }

    /// Fails the transfers that have stalled. Returns whether any others are active.
    pub(crate) fn abort_stalled(tx: &Transaction<'_>) -> Result<bool> {
        let mut has_active = false;
        for mut row in Self::all(tx)?.into_iter().filter(Self::is_active) {
            if tx.now_ms - row.changed_at_ms < STALL_TIMEOUT_MS {
                has_active = true;
            } else if row.view.is_sender && row.view.state == HistoryState::Requested {
                // Another of the user's devices may be answering the request.
                row.remove(tx)?;
            } else {
                row.abort(tx, HistoryState::Failed)?;
            }
        }
        Ok(has_active)
    }

    pub(crate) fn next_index(&self) -> u32 {
        self.stored_parts + self.pending_parts.len() as u32
    }

    pub(crate) fn approve(&mut self, tx: &Transaction<'_>) -> Result<()> {
        if !self.view.is_sender || self.view.state != HistoryState::Requested {
            return Ok(());
        }
        let public_key = self.private_key.insert(PrivateKey::generate()).public_key();
        let proof = prove(self.link_secret.take(), &self.offer_label(&public_key));
        self.view.state = HistoryState::Offered;
        self.signal(
            tx,
            Signal::Offer(wire::Offer {
                public_key: public_key.into(),
                proof,
            }),
        )
    }

    pub(crate) fn confirm(&mut self, tx: &Transaction<'_>) -> Result<()> {
        if self.view.state != HistoryState::Verifying {
            return Ok(());
        }
        self.view.state = HistoryState::Transferring;
        self.save(tx)
    }

    pub(crate) fn dismiss(&mut self, tx: &Transaction<'_>) -> Result<()> {
        if self.is_active() {
            self.abort(tx, HistoryState::Canceled)?;
        }
        self.remove(tx)
    }

    /// Announces the part that has been uploaded.
    pub(crate) fn announce_part(
        &mut self,
        tx: &Transaction<'_>,
        exporter: Exporter,
        progress: f64,
    ) -> Result<()> {
        let index = self.next_index();
        let file_id = self.upload_id.take().unwrap_or_default();
        self.exporter = exporter;
        self.pending_parts.push_back((file_id.clone(), progress));
        self.signal(tx, Signal::PartReady(wire::PartReady { index, file_id }))
    }

    /// Imports the first pending part.
    pub(crate) fn store_part(&mut self, tx: &Transaction<'_>, sealed: Vec<u8>) -> Result<()> {
        let index = self.stored_parts;
        let part = self
            .key
            .and_then(|key| unseal_part(&key, index, sealed))
            .filter(|part| part.user == tx.me.user);
        let (Some(part), Some((file_id, _))) = (part, self.pending_parts.pop_front()) else {
            return self.abort(tx, HistoryState::Failed);
        };
        let is_last = part.is_last;
        self.view.progress = part.progress;
        self.importer.import_part(tx, part)?;
        tx.cancel_upload(file_id)?;
        let proof = prove(self.key, &self.stored_label());
        self.stored_parts += 1;
        self.signal(tx, Signal::PartStored(wire::PartStored { index, proof }))?;
        if is_last {
            self.end(tx, HistoryState::Done)?;
        } else if self.is_peer_removed && self.pending_parts.is_empty() {
            self.end(tx, HistoryState::Canceled)?;
        }
        Ok(())
    }

    /// Ends the transfer on both devices.
    pub(crate) fn abort(&mut self, tx: &Transaction<'_>, state: HistoryState) -> Result<()> {
        self.signal(
            tx,
            Signal::Abort(wire::Abort {
                is_failure: state == HistoryState::Failed,
            }),
        )?;
        self.end(tx, state)
    }

    /// Enters a final state and erases the keys.
    pub(super) fn end(&mut self, tx: &Transaction<'_>, state: HistoryState) -> Result<()> {
        // A receiver must not delete files that it has not authenticated: they could be any of the
        // user's files.
        let parts = self
            .pending_parts
            .drain(..)
            .map(|(id, _)| id)
            .filter(|_| self.view.is_sender);
        parts
            .chain(self.upload_id.take())
            .try_for_each(|id| tx.cancel_upload(id))?;
        (self.link_secret, self.private_key, self.key) = (None, None, None);
        (self.view.state, self.view.digits) = (state, None);
        self.save(tx)
    }

    /// Saves the transfer, and queues a signal for the user's other devices.
    pub(super) fn signal(&self, tx: &Transaction<'_>, signal: Signal) -> Result<()> {
        let signal = wire::Signal {
            transfer: self.view.id.clone(),
            signal: Some(signal),
        };
        let row = OutboxRow {
            payload: Payload::Data(signal.encode_to_vec()),
            ..OutboxRow::default()
        };
        tx.enqueue_hidden(&tx.me.user, SIGNAL_ID_PREFIX, row)?;
        self.save(tx)
    }

    pub(super) fn remove(&self, tx: &Transaction<'_>) -> Result<()> {
        tx.changes.borrow_mut().has_history_changed = true;
        tx.execute(
            "DELETE FROM history_transfers WHERE id = ?",
            [&self.view.id],
        )
    }

    pub(super) fn is_active(&self) -> bool {
        !matches!(
            self.view.state,
            HistoryState::Done | HistoryState::Canceled | HistoryState::Failed
        )
    }

    pub(super) fn offer_label(&self, sender_key: &[u8]) -> String {
        format!("offer {} {}", self.view.id, fingerprint(sender_key))
    }

    pub(super) fn stored_label(&self) -> String {
        format!("stored {}", self.stored_parts)
    }
}

pub(super) fn request_label(id: &str, device_name: &str) -> String {
    format!("request {id} {device_name}")
}

pub(super) fn verify(key: Option<Key>, label: &str, proof: &[u8]) -> bool {
    key.and_then(|key| key.unseal(label, proof.to_vec()))
        .is_some()
}

fn prove(key: Option<Key>, label: &str) -> bytes::Bytes {
    key.map(|key| key.seal(label, Vec::new()))
        .unwrap_or_default()
        .into()
}
