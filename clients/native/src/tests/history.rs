//! History transfers through a server that tampers with the signals.

use prost::Message as _;
use roost_api::history::{self as wire, signal::Signal};
use roost_api::v1::Envelope;

use crate::HistoryState::{self, Failed, Requested, Transferring, Verifying};
use crate::crypto::{Key, PrivateKey};
use crate::history::signals::handle_entry;
use crate::history::transfer::{self, TransferRow};
use crate::store::Store;

fn relay(from: &mut Store, to: &mut Store, tamper: fn(&mut Signal)) {
    from.run(|tx| {
        for row in tx.sendable_rows("ann", 9, |_| false)? {
            let send = tx.to_send(row)?;
            let mut body = wire::Signal::decode(send.body).unwrap();
            body.signal.iter_mut().for_each(tamper);
            let envelope = Envelope {
                id: send.id,
                from: send.to,
                device: tx.me.device,
                kind: send.kind,
                body: body.encode_to_vec().into(),
                ..Envelope::default()
            };
            to.run(|tx| handle_entry(tx, &envelope));
        }
        tx.execute("DELETE FROM outbox", [])
    });
}

/// Returns the receiver's state, and whether the devices show different digits.
fn handshake(secret: Option<Key>, tamper: fn(&mut Signal)) -> (HistoryState, bool) {
    let mut old = Store::signed_in(":memory:", 1);
    let mut new = Store::signed_in(":memory:", 2);
    old.run(|tx| {
        tx.update_secrets(|secrets| secrets.link_secret = secret.map(|key| (key, i64::MAX)))
    });
    new.run(|tx| transfer::request(tx, secret));
    relay(&mut new, &mut old, tamper);
    let mut row = old.run(TransferRow::all).remove(0);
    assert_eq!(
        (row.view.state, old.run(|tx| tx.pending_count())),
        (Requested, 0)
    );
    old.run(|tx| row.approve(tx));
    for _ in 0..2 {
        relay(&mut old, &mut new, tamper);
        relay(&mut new, &mut old, tamper);
    }
    let [old, new] = [old, new].map(|mut store| store.run(TransferRow::all).remove(0).view);
    // A sender treats any abort of its offer as a cancellation.
    assert!(old.state == new.state || (old.state, new.state) == (HistoryState::Canceled, Failed));
    (new.state, old.digits != new.digits)
}

#[test]
fn replaced_key_fails_the_transfer_or_changes_the_digits() {
    let secret = Some(Key([3; 32]));
    let replace_offer = |signal: &mut Signal| {
        if let Signal::Offer(offer) = signal {
            offer.public_key = PrivateKey::generate().public_key().into();
        }
    };
    let replace_reveal = |signal: &mut Signal| {
        if let Signal::Reveal(reveal) = signal {
            reveal.public_key = PrivateKey::generate().public_key().into();
        }
    };
    assert_eq!(handshake(None, |_| {}), (Verifying, false));
    assert_eq!(handshake(secret, |_| {}), (Transferring, false));
    assert_eq!(handshake(None, replace_offer), (Verifying, true));
    assert_eq!(handshake(secret, replace_offer).0, Failed);
    assert_eq!(handshake(None, replace_reveal).0, Failed);
    assert_eq!(handshake(secret, replace_reveal).0, Failed);
}

#[test]
fn stripped_proof_does_not_downgrade_to_digits() {
    let strip = |signal: &mut Signal| {
        if let Signal::Request(request) = signal {
            request.proof.clear();
        }
    };
    assert_eq!(handshake(Some(Key([3; 32])), strip).0, Failed);
}
