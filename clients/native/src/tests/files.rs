//! When files are downloaded and deleted, and which of them count as images.

use prost::Message as _;
use roost_api::v1::{self, Code, Kind, Relation, Status};

use super::{cursor, frame, text_from_bob};
use crate::store::files::TransferKind;
use crate::store::revisions::Revision;
use crate::store::{Store, Transaction};
use crate::{Content, FileMetadata, Message, Result};

#[derive(Clone, Copy, Debug)]
enum Step {
    Edit,
    Delete,
    Accept,
    Reject,
    DeleteLocally,
    DeleteOnOtherDevice,
}

#[test]
fn only_a_final_deletion_destroys_a_file() {
    use Step::{Accept, Delete, DeleteLocally, DeleteOnOtherDevice, Edit, Reject};
    let cases: [(&[Step], bool); 9] = [
        (&[Edit, Accept], true),
        (&[Edit, Reject], true),
        (&[Delete, Reject], true),
        (&[Edit, Delete, Accept, Reject], true),
        (&[Edit, Delete, Reject, Reject], true),
        (&[Delete, Accept], false),
        (&[Edit, Delete, Reject, Accept], false),
        (&[Delete, DeleteLocally, Reject], false),
        (&[Delete, DeleteOnOtherDevice, Reject], false),
    ];
    for (steps, is_kept) in cases {
        for is_downloaded in [true, false] {
            let case = format!("{steps:?}, downloaded: {is_downloaded}");
            Store::signed_in(":memory:", 1).run(|tx| {
                let message = receive_own_photo(tx, is_downloaded)?;
                steps
                    .iter()
                    .try_for_each(|step| apply(tx, &message, *step))?;
                let stored = tx.message("bob", message.local_id)?.unwrap_or_default();
                assert_eq!(tx.stored_size(&message)? > 0, is_kept, "{case}");
                assert_eq!(stored.file(), message.file().filter(|_| is_kept), "{case}");
                let expected = if is_kept && !is_downloaded {
                    TransferKind::Download
                } else {
                    TransferKind::Release
                };
                let transfer = tx.transfer("bob", message.local_id)?.unwrap();
                assert!(transfer.kind == expected, "{case}");
                Ok(())
            });
        }
    }
}

#[test]
fn eviction_keeps_the_message_and_any_file_that_is_not_sent_yet() {
    for is_downloaded in [true, false] {
        Store::signed_in(":memory:", 1).run(|tx| {
            let message = receive_own_photo(tx, is_downloaded)?;
            assert!(tx.evict_file("bob", message.local_id)?);
            assert!(tx.file_usage()?.is_empty() && tx.downloads()?.is_empty());
            assert!(!tx.reload(&message)?.file().unwrap().is_downloaded);

            let mut queued = tx.enqueue("bob", String::new(), message.content, None)?;
            tx.attach_file(&mut queued, &b"pond"[..])?;
            tx.cancel_download(&queued)?;
            assert!(!tx.evict_file("bob", queued.local_id)?);
            assert_eq!(tx.file_usage()?["bob"], 4);
            Ok(())
        });
    }
}

#[test]
fn automatic_downloads_can_be_turned_off() {
    Store::signed_in(":memory:", 1).run(|tx| {
        tx.update_device(|device| device.downloads_only_on_request = true)?;
        let message = receive_own_photo(tx, false)?;
        assert!(tx.downloads()?.is_empty());
        tx.enqueue_download(&message)?;
        assert_eq!(tx.downloads()?.len(), 1);
        Ok(())
    });
}

#[test]
fn file_is_judged_by_its_bytes() {
    let png = |side: u32| {
        let side = side.to_be_bytes();
        [&b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR"[..], &side, &side].concat()
    };
    let plain = ("application/octet-stream", "a");
    for (declared, bytes, expected) in [
        ("application/pdf", png(9), ("image/png", "a.png")),
        ("image/JPG", png(9), ("image/png", "a.png")),
        ("image/png", png(30_000), plain),
        (" Image/HEIC", png(30_000), plain),
        ("image/svg+xml", b"<svg/>".to_vec(), plain),
        ("text/plain", b"hello".to_vec(), ("text/plain", "a")),
    ] {
        let metadata = FileMetadata {
            name: "a".into(),
            mime_type: declared.into(),
            size_bytes: bytes.len() as i64,
            ..FileMetadata::default()
        };
        let content = Content::File { metadata };
        Store::signed_in(":memory:", 1).run(|tx| {
            let mut attached = tx.enqueue("bob", String::new(), content.clone(), None)?;
            tx.attach_file(&mut attached, &bytes[..])?;
            let downloaded = tx.enqueue("bob", String::new(), content, None)?;
            tx.append_to_file(&downloaded, 0, &bytes)?;
            assert!(tx.complete_file(downloaded.clone())?);
            for message in [tx.reload(&attached)?, tx.reload(&downloaded)?] {
                let file = message.file().unwrap();
                assert_eq!((&*file.mime_type, &*file.name), expected, "{declared}");
            }
            Ok(())
        });
    }
}

/// Stores a photo from another of Ann's devices, with all or half of its content.
fn receive_own_photo(tx: &Transaction<'_>, is_downloaded: bool) -> Result<Message> {
    let file = v1::File {
        id: "a".repeat(32),
        r#type: "image/png".into(),
        size: if is_downloaded { 4 } else { 8 },
        ..v1::File::default()
    };
    let envelope = v1::Envelope {
        from: "ann".into(),
        device: 2,
        to: "bob".into(),
        kind: Kind::File.into(),
        body: file.encode_to_vec().into(),
        ..text_from_bob(1, "")
    };
    tx.apply_entries(&frame([(1, envelope)]))?;
    let message = tx.messages_from("bob", "", 1)?.remove(0);
    tx.append_to_file(&message, 0, b"lake")?;
    if is_downloaded {
        tx.complete_file(message.clone())?;
    }
    tx.reload(&message)
}

fn apply(tx: &Transaction<'_>, message: &Message, step: Step) -> Result<()> {
    let first_row = || tx.sendable_rows("bob", 1, |_| false).unwrap().remove(0);
    match step {
        Step::Edit => tx.enqueue_revision(message, Relation::Edit, "caption".into()),
        Step::Delete => tx.enqueue_revision(message, Relation::Deletion, String::new()),
        Step::Accept => {
            let response = v1::SendResponse {
                to: "bob".into(),
                status: Status::Accepted.into(),
                message_ref: cursor(2),
                ..v1::SendResponse::default()
            };
            tx.apply_response(first_row().local_id, &response)
        }
        Step::Reject => tx.reject(first_row(), Code::Forbidden),
        Step::DeleteLocally => tx.delete_locally(&tx.reload(message)?),
        Step::DeleteOnOtherDevice => {
            let deletion = Revision {
                version: None,
                relation: Relation::Deletion,
                by: "ann",
                text: "",
                target: None,
            };
            tx.apply_revision(tx.reload(message)?, &deletion)
        }
    }
}
