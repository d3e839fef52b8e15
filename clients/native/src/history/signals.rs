//! Handles signals from the user's other devices. The server can forge, repeat and reorder signals,
//! so each is valid in only one state, and anything that matters is authenticated.

use std::cmp::Ordering;

use prost::Message as _;
use roost_api::history::{self as wire, signal::Signal};
use roost_api::v1::{self, Envelope, Kind, notice::Notice};

use super::transfer::{PENDING_PARTS_MAX, SIGNAL_ID_PREFIX, TransferRow, request_label, verify};
use crate::HistoryState::{Canceled, Done, Failed, Offered, Requested, Transferring, Verifying};
use crate::crypto::fingerprint;
use crate::store::Transaction;
use crate::{HistoryTransfer, Result};

/// Maximum number of unanswered or ended transfers. The oldest are dropped.
const TRANSFERS_MAX: usize = 16;
const NAME_LENGTH_MAX: usize = 64;
/// Requests from different devices within this time are flagged.
const CONTEST_WINDOW_MS: i64 = 15 * 60_000;

/// Handles a new queue entry if it is a signal or reports the removal of a device.
pub(crate) fn handle_entry(tx: &Transaction<'_>, envelope: &Envelope) -> Result<()> {
    let Envelope {
        id,
        from,
        device,
        to,
        group,
        body,
        ..
    } = envelope;
    if envelope.kind() == Kind::Notice
        && let Ok(v1::Notice {
            notice: Some(Notice::DeviceRemoved(notice)),
        }) = v1::Notice::decode(&body[..])
    {
        return handle_device_removed(tx, notice.device);
    }
    let is_to_self = *from == tx.me.user && to.is_empty() && group.is_empty();
    if envelope.kind() != Kind::Data || !id.starts_with(SIGNAL_ID_PREFIX) || !is_to_self {
        return Ok(());
    }
    let wire::Signal { transfer, signal } = wire::Signal::decode(&body[..]).unwrap_or_default();
    match (TransferRow::get(tx, &transfer)?, signal) {
        (None, Some(Signal::Request(request))) => handle_request(tx, transfer, *device, &request),
        (Some(mut row), Some(signal)) if row.is_active() => row.handle_signal(tx, *device, signal),
        _ => Ok(()),
    }
}

impl TransferRow {
    /// Whether a request must stay hidden until the user has closed this device's own request.
    /// While they expect digits, a stranger could pass its device name off as the digits.
    pub(crate) fn is_withheld(&self, all: &[Self]) -> bool {
        let is_expecting = |own: &Self| {
            !own.view.is_sender
                && own.view.state != Done
                && self.started_at_ms - own.started_at_ms < CONTEST_WINDOW_MS
        };
        self.view.is_sender && self.view.state == Requested && all.iter().any(is_expecting)
    }

    fn handle_signal(&mut self, tx: &Transaction<'_>, from: u32, signal: Signal) -> Result<()> {
        let is_sender = self.view.is_sender;
        match (self.view.state, signal) {
            // The user has answered on another device, or has withdrawn the request.
            (Requested, Signal::Offer(_) | Signal::Abort(_)) if is_sender => self.remove(tx),
            (Requested, _) if is_sender => Ok(()),
            // Another device has declined first, so the receiver will not respond to this offer.
            (Offered, Signal::Abort(_)) => self.abort(tx, Canceled),
            _ if self.peer.is_some_and(|peer| peer != from) => Ok(()),
            (Requested, Signal::Offer(offer)) => self.handle_offer(tx, from, &offer),
            (Offered, Signal::Reveal(reveal)) if reveal.sender != tx.me.device => self.remove(tx),
            (Offered, Signal::Reveal(reveal)) => self.handle_reveal(tx, &reveal.public_key),
            (Verifying | Transferring, Signal::PartReady(part)) if !is_sender => {
                self.handle_part_ready(tx, part)
            }
            (_, Signal::PartStored(part)) if is_sender => self.handle_part_stored(tx, &part),
            (_, Signal::Abort(abort)) => {
                self.end(tx, if abort.is_failure { Failed } else { Canceled })
            }
            (
                _,
                Signal::Request(_)
                | Signal::Offer(_)
                | Signal::Reveal(_)
                | Signal::PartReady(_)
                | Signal::PartStored(_),
            ) => Ok(()),
        }
    }

    fn handle_offer(
        &mut self,
        tx: &Transaction<'_>,
        sender: u32,
        offer: &wire::Offer,
    ) -> Result<()> {
        let label = self.offer_label(&offer.public_key);
        let public_key = self.public_key().into();
        self.view.is_authenticated = verify(self.link_secret.take(), &label, &offer.proof);
        // Falling back to digits would let an attacker choose the check that needs the user's care.
        if self.view.has_link_secret && !self.view.is_authenticated
            || !self.agree(&offer.public_key, &label)
        {
            return self.abort(tx, Failed);
        }
        self.peer = Some(sender);
        self.signal(tx, Signal::Reveal(wire::Reveal { public_key, sender }))
    }

    fn handle_reveal(&mut self, tx: &Transaction<'_>, peer_key: &[u8]) -> Result<()> {
        if fingerprint(peer_key) != self.view.id
            || !self.agree(peer_key, &self.offer_label(&self.public_key()))
        {
            return self.abort(tx, Failed);
        }
        self.save(tx)
    }

    fn handle_part_ready(&mut self, tx: &Transaction<'_>, part: wire::PartReady) -> Result<()> {
        match part.index.cmp(&self.next_index()) {
            Ordering::Less => Ok(()),
            Ordering::Equal if self.pending_parts.len() < PENDING_PARTS_MAX => {
                self.pending_parts.push_back((part.file_id, 0.0));
                self.save(tx)
            }
            Ordering::Equal | Ordering::Greater => self.abort(tx, Failed),
        }
    }

    fn handle_part_stored(&mut self, tx: &Transaction<'_>, part: &wire::PartStored) -> Result<()> {
        if part.index < self.stored_parts {
            return Ok(());
        }
        let is_authentic = verify(self.key, &self.stored_label(), &part.proof);
        let Some((_, progress)) = self.pending_parts.pop_front_if(|_| is_authentic) else {
            return self.abort(tx, Failed);
        };
        self.stored_parts += 1;
        self.view.progress = progress;
        if self.exporter.is_done && self.pending_parts.is_empty() {
            self.end(tx, Done)
        } else {
            self.save(tx)
        }
    }

    /// Replaces the private key with the transfer key. Returns false if `peer_key` is invalid.
    fn agree(&mut self, peer_key: &[u8], label: &str) -> bool {
        let Some((key, digits)) = self
            .private_key
            .take()
            .and_then(|key| key.agree(peer_key, label))
        else {
            return false;
        };
        self.key = Some(key);
        (self.view.state, self.view.digits) = if self.view.is_authenticated {
            (Transferring, None)
        } else {
            (Verifying, Some(digits))
        };
        true
    }

    fn public_key(&self) -> Vec<u8> {
        self.private_key
            .map(|key| key.public_key())
            .unwrap_or_default()
    }
}

/// Stores a request for the user to answer. Nothing is sent yet: if offers were automatic, an
/// attacker could repeat the key agreement until the digits happen to match.
fn handle_request(
    tx: &Transaction<'_>,
    id: String,
    peer: u32,
    request: &wire::Request,
) -> Result<()> {
    let is_recent = |time_ms| tx.now_ms - time_ms < CONTEST_WINDOW_MS;
    let label = request_label(&id, &request.device_name);
    let link_secret = tx.update_secrets(|secrets| {
        let is_proven = |(key, _): &mut (_, i64)| verify(Some(*key), &label, &request.proof);
        secrets.link_secret.take_if(is_proven)
    })?;
    // The receiver accepts an offer only from the device whose QR code it has scanned.
    if !request.proof.is_empty() && link_secret.is_none() {
        return Ok(());
    }
    let rival = tx
        .device()?
        .history_requests
        .into_iter()
        .rfind(|&(device, time_ms)| device != peer && is_recent(time_ms));
    tx.update_device(|device| {
        device.history_requests = rival.into_iter().chain([(peer, tx.now_ms)]).collect()
    })?;
    make_room(tx, peer)?;
    let name = request
        .device_name
        .chars()
        .filter(|c| c.is_ascii_alphanumeric() || "_.-".contains(*c));
    let view = HistoryTransfer {
        id,
        is_sender: true,
        receiver_name: name.take(NAME_LENGTH_MAX).collect(),
        is_authenticated: link_secret.is_some(),
        is_contested: rival.is_some(),
        ..HistoryTransfer::default()
    };
    let mut row = TransferRow {
        view,
        peer: Some(peer),
        started_at_ms: tx.now_ms,
        link_secret: link_secret.map(|(key, _)| key),
        ..TransferRow::default()
    };
    match link_secret {
        Some((_, expires_at_ms)) if expires_at_ms <= tx.now_ms => row.abort(tx, Failed),
        Some(_) | None => row.save(tx),
    }
}

/// Removes the earlier request of `peer` and the oldest transfers, and flags the other requests.
fn make_room(tx: &Transaction<'_>, peer: u32) -> Result<()> {
    let mut unapproved_count = 0;
    for mut row in TransferRow::all(tx)?.into_iter().rev() {
        let is_unapproved = !row.is_active() || row.view.is_sender && row.view.state == Requested;
        unapproved_count += usize::from(is_unapproved);
        if row.view.is_sender && row.peer == Some(peer)
            || is_unapproved && unapproved_count >= TRANSFERS_MAX
        {
            row.end(tx, Canceled)?;
            row.remove(tx)?;
        } else if row.view.is_sender {
            row.view.is_contested = true;
            row.save(tx)?;
        }
    }
    Ok(())
}

fn handle_device_removed(tx: &Transaction<'_>, device: u32) -> Result<()> {
    for mut row in TransferRow::all(tx)?
        .into_iter()
        .filter(|row| row.peer == Some(device) && row.is_active())
    {
        // The parts that are already on the server can still be imported.
        if !row.view.is_sender && !row.pending_parts.is_empty() {
            row.is_peer_removed = true;
            row.save(tx)?;
        } else if row.view.state == Requested {
            row.remove(tx)?;
        } else {
            row.end(tx, Canceled)?;
        }
    }
    Ok(())
}
