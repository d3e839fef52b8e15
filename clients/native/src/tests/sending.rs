//! The fields of a send, and the reporting of its failure.

use roost_api::v1::{self, Code, Envelope, Relation};

use super::{GROUP, NOW_MS, REF_BASE, credentials, group_notice, message_ref, text_from};
use crate::store::Store;
use crate::{Content, FailedAction, FileMetadata, Message};

impl Store {
    fn send(&mut self, chat: &str, content: Content) -> Message {
        self.run(|tx| tx.enqueue(chat, "draft".into(), content, None))
    }

    fn revise(&mut self, message: &Message, relation: Relation, text: &str) {
        self.run(|tx| tx.enqueue_revision(message, relation, text.into()));
    }

    /// Sends a chat's first row, and returns its local id and frame.
    fn transmit(&mut self, chat: &str) -> (i64, v1::Send) {
        self.run(|tx| {
            tx.execute("DELETE FROM transfers", [])?;
            let mut row = tx.sendable_rows(chat, 1, |_| false)?.remove(0);
            row.sent_at_ms = Some(NOW_MS);
            tx.put_outbox_row(&row)?;
            Ok((row.local_id, tx.to_send(row)?))
        })
    }

    /// Sends a chat's first row, and accepts it with a seq or rejects it.
    fn respond(&mut self, chat: &str, outcome: Result<u64, Code>) -> v1::Send {
        let (local_id, send) = self.transmit(chat);
        let response = v1::SendResponse {
            to: chat.into(),
            message_ref: outcome.ok().and_then(message_ref),
            error: outcome.err().map(|code| v1::Error {
                code: code.into(),
                ..v1::Error::default()
            }),
            ..v1::SendResponse::default()
        };
        self.run(|tx| tx.apply_response(local_id, &response));
        send
    }

    fn restore(&mut self) {
        let welcome = v1::Welcome {
            body_bytes_max: 1_000,
            restores: vec![v1::RestoreInfo::default()],
            ..v1::Welcome::default()
        };
        self.run(|tx| tx.apply_welcome(&welcome));
    }

    fn failures(&mut self) -> Vec<(FailedAction, Option<i64>, String)> {
        let failures = self.run(|tx| tx.failures()).into_iter();
        Vec::from_iter(failures.map(|it| (it.action, it.local_id, it.code)))
    }
}

#[test]
fn revised_text_is_resent_under_the_newest_restrictions() {
    let file = Content::File {
        metadata: FileMetadata::default(),
    };
    for edit in ["none", "accepted", "pending", "other device"] {
        for (content, remover) in [
            (Content::Text, "ann"),
            (file.clone(), "ann"),
            (Content::Text, "eve"),
        ] {
            let case = format!("{edit}, {remover}, {content:?}");
            let mut store = Store::signed_in(":memory:", 1);
            store.receive(group_notice(1, "ann", |it| it.added.push("ann".into())));
            let message = store.send(GROUP, content);
            store.respond(GROUP, Ok(2));
            store.receive(group_notice(3, remover, |it| it.removed.push("eve".into())));
            match edit {
                "accepted" | "pending" => store.revise(&message, Relation::Edit, "secret"),
                "other device" => drop(store.receive(Envelope {
                    group: GROUP.into(),
                    relates_to: Some(Box::new(v1::Reference {
                        relation: Relation::Edit.into(),
                        author: "ann".into(),
                        message_ref: message_ref(2),
                    })),
                    ..text_from("ann", 4)
                })),
                _ => {}
            }
            if edit == "accepted" {
                store.respond(GROUP, Ok(4));
            }
            store.restore();

            let mut sends = vec![store.respond(GROUP, Err(Code::Forbidden))];
            assert_eq!(sends[0].original_order, REF_BASE + 2, "{case}");
            if edit == "accepted" {
                sends.push(store.respond(GROUP, Err(Code::Forbidden)));
                assert_eq!(store.failures()[0].0, FailedAction::Edit);
            }
            let is_revised = edit != "none";
            for send in sends {
                let expected_seq = if is_revised { REF_BASE + 3 } else { 0 };
                assert_eq!(send.last_removal.unwrap().seq, expected_seq, "{case}");
                // Only `last_removal` covers a member who has left.
                let is_excluded = is_revised && remover != "eve";
                assert_eq!(send.excluded == ["eve"], is_excluded, "{case}");
            }
        }
    }
}

#[test]
fn edit_of_an_unsent_message_excludes_those_removed_before_the_edit() {
    let mut store = Store::signed_in(":memory:", 1);
    let message = store.send(GROUP, Content::Text);
    store.receive(group_notice(1, "bob", |it| it.removed.push("eve".into())));
    store.revise(&message, Relation::Edit, "secret");
    store.restore();
    assert_eq!(store.transmit(GROUP).1.excluded, ["eve"]);
}

#[test]
fn revised_text_is_not_resent_to_a_group_that_took_over_the_address() {
    let mut store = Store::signed_in(":memory:", 1);
    let message = store.send(GROUP, Content::Text);
    store.respond(GROUP, Ok(1));
    store.revise(&message, Relation::Edit, "secret");
    let mut removal = group_notice(2, "eve", |it| it.removed.push("bob".into()));
    removal.message_ref.as_mut().unwrap().incarnation = 2;
    store.receive(removal);
    store.restore();
    assert_eq!(store.transmit(GROUP).1.last_removal.unwrap().incarnation, 1);
}

#[test]
fn message_takes_the_place_that_the_server_assigns() {
    let mut store = Store::signed_in(":memory:", 1);
    let ids = [(); 3].map(|()| store.send("bob", Content::Text).id);
    store.receive(text_from("bob", 5));
    assert_eq!(store.respond("bob", Ok(6)).after_order, REF_BASE + 5);
    store.respond("bob", Err(Code::QueueFull));
    store.receive(text_from("bob", 7));
    store.receive(text_from("bob", 4));
    let messages = store.messages("bob");
    let shown = Vec::from_iter(messages.iter().map(|message| &*message.id));
    assert_eq!(shown, ["4", "5", &ids[0], &ids[1], "7", &ids[2]]);
}

#[test]
fn rejected_revision_is_reported_unless_its_message_shows_the_failure() {
    let mut store = Store::signed_in(":memory:", 1);
    let message = store.send("bob", Content::Text);
    store.respond("bob", Ok(1));
    store.revise(&message, Relation::Deletion, "");
    store.respond("bob", Err(Code::Forbidden));
    let expected = (
        FailedAction::Deletion,
        Some(message.local_id),
        "FORBIDDEN".into(),
    );
    assert_eq!(store.failures(), [expected]);
    store.run(|tx| tx.dismiss_failure(tx.failures()?[0].id));

    let message = store.send("bob", Content::Text);
    store.transmit("bob");
    store.revise(&message, Relation::Edit, "edited");
    store.respond("bob", Err(Code::QueueFull));
    assert_eq!(store.failures(), []);

    // The server may have this message, and the next sign-in cannot delete it.
    let message = store.send("bob", Content::Text);
    store.transmit("bob");
    store.run(|tx| {
        tx.delete_locally(&message)?;
        tx.update_device(|device| device.account.is_removed = true)?;
        tx.complete_sign_in(credentials("ann", 2), false)
    });
    let expected = (FailedAction::Deletion, None, "ID_TOO_OLD".into());
    assert_eq!(store.failures(), [expected]);
}
