#![allow(clippy::unwrap_used)]

use roost_client::{Cursor, Delivery, Envelope, Incoming, Kind, Receipt, Status};

use super::{Store, Transaction};
use crate::DeliveryStatus::{self, Accepted, Delivered, Expired, Read};
use crate::Error;

const KEY: [u8; 32] = [7; 32];

fn run<T>(store: &mut Store, work: impl FnOnce(&Transaction<'_>) -> Result<T, Error>) -> T {
    store.transact(work).unwrap().0
}

/// Returns a store whose `count` messages to Bob have been sent but not yet accepted.
fn store_with_sends(count: usize) -> Store {
    let mut store = Store::open(":memory:", &KEY).unwrap();
    run(&mut store, |tx| {
        let mut account = tx.pending_account()?;
        (account.user, account.device) = ("ann".into(), 1);
        tx.put_account(&account)?;
        for _ in 0..count {
            tx.enqueue("bob", "Hello", 0)?;
        }
        tx.prepare_sends(1_000)
    });
    store
}

fn accept_all(tx: &Transaction<'_>) -> Result<(), Error> {
    tx.prepare_sends(0)?.into_iter().try_for_each(|(key, _)| {
        tx.accept(
            key,
            Cursor {
                incarnation: 1,
                seq: key as u64,
            },
            Status::Accepted,
        )
    })
}

fn receipt(status: Status, up_to_seq: u64) -> Receipt {
    Receipt {
        revision: 1,
        peer: "bob".into(),
        status,
        incarnation: 1,
        up_to_seq,
        ranges: Vec::new(),
        lost: Vec::new(),
    }
}

fn statuses(store: &mut Store) -> Vec<DeliveryStatus> {
    run(store, |tx| tx.messages("bob", 99, i64::MAX))
        .into_iter()
        .filter_map(|message| message.status)
        .collect()
}

fn entry(seq: u64, id: &str, kind: Kind) -> Incoming {
    let envelope = Envelope {
        id: id.into(),
        from: "bob".into(),
        kind: kind.into(),
        body: vec![b'x'; 10_000].into(),
        ..Envelope::default()
    };
    Incoming::Delivery(Delivery {
        incarnation: 1,
        seq,
        envelope,
    })
}

#[test]
fn receipts_apply_before_and_after_the_response() {
    let receipts = [
        Receipt {
            ranges: vec![(2, 2)],
            ..receipt(Status::Expired, 0)
        },
        receipt(Status::Read, 2),
        Receipt {
            lost: vec![(3, 3)],
            ..receipt(Status::Delivered, 4)
        },
        Receipt {
            incarnation: 2,
            ..receipt(Status::Read, 9)
        },
    ];
    for early_count in 0..=receipts.len() {
        let mut store = store_with_sends(5);
        let (early, late) = receipts.split_at(early_count);
        run(&mut store, |tx| {
            early
                .iter()
                .try_for_each(|receipt| tx.apply_receipt(receipt))?;
            accept_all(tx)?;
            late.iter()
                .try_for_each(|receipt| tx.apply_receipt(receipt))
        });
        assert_eq!(
            statuses(&mut store),
            [Read, Expired, Expired, Delivered, Accepted]
        );
    }
}

#[test]
fn watermark_does_not_apply_after_missed_receipts() {
    let mut store = store_with_sends(3);
    let unknown = run(&mut store, |tx| {
        tx.mark_statuses_unknown()?;
        accept_all(tx)?;
        tx.resolve_status(1, None)?;
        tx.apply_receipt(&receipt(Status::Read, 3))?;
        tx.resolve_status(2, Some(Status::Expired))?;
        tx.resolve_status(3, Some(Status::Delivered))?;
        tx.unknown_statuses()
    });
    assert_eq!(statuses(&mut store), [Accepted, Expired, Delivered]);
    assert!(matches!(unknown[..], [(3, _, Status::Read)]));
    run(&mut store, |tx| tx.apply_receipt(&receipt(Status::Read, 4)));
    assert_eq!(statuses(&mut store), [Accepted, Expired, Read]);
}

#[test]
fn retry_keeps_its_send_time_and_a_long_chat_does_not_block_others() {
    let sends = run(&mut store_with_sends(600), |tx| {
        tx.enqueue("carol", "Hello", 0)?;
        tx.prepare_sends(2_000)
    });
    let ((_, first), (_, last)) = (&sends[0], sends.last().unwrap());
    assert_eq!(
        (first.sent_at_ms, last.sent_at_ms, &*last.to),
        (1_000, 2_000, "carol")
    );
}

#[test]
fn resent_message_appears_once_and_unknown_kinds_are_kept() {
    let entries = [
        entry(1, "a", Kind::Text),
        entry(2, "a", Kind::Text),
        entry(3, "b", Kind::Data),
    ];
    run(&mut store_with_sends(0), |tx| {
        entries.iter().try_for_each(|entry| tx.receive(entry))?;
        assert_eq!(tx.messages("bob", 9, i64::MAX)?.len(), 1);
        assert_eq!(
            tx.rows("SELECT seq FROM deferred_entries", [], |row| row
                .get::<_, u32>(0))?,
            [3]
        );
        assert_eq!(tx.cursor()?, Some(entries[2].cursor()));
        Ok(())
    });
}

#[test]
fn full_disk_leaves_the_cursor_unchanged() {
    let mut store = store_with_sends(0);
    store
        .connection
        .execute_batch("PRAGMA max_page_count = 1")
        .unwrap();
    let result = store.transact(|tx| tx.receive(&entry(1, "a", Kind::Text)));
    assert!(matches!(result, Err(Error::Storage(_))));
    assert_eq!(run(&mut store, |tx| tx.cursor()), None);
}

#[test]
fn credentials_require_the_storage_key() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let device_key = |key| {
        Store::open(file.path().to_str().unwrap(), key)?
            .transact(|tx| Ok(tx.pending_account()?.key))
    };
    assert_eq!(device_key(&KEY).unwrap(), device_key(&KEY).unwrap());
    assert_eq!(device_key(&[8; 32]), Err(Error::WrongKey));
}
