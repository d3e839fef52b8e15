//! What a webhook gets and what it answers, as JSON. `proto/openapi.json` describes both.

use std::collections::{BTreeMap, HashMap};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use roost_client::{file_of, text_of};
use roost_proto::v1::{Cursor, Entries, Envelope, Kind, ReadMark, Relation};
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};

use crate::app_ids;
use crate::types::UserId;

/// Replies in one answer of a webhook. Further ones are counted as refused.
const REPLIES_MAX: usize = 500;

/// The ids of replies begin like this.
const REPLY: &str = "reply.";

/// The entries of one call.
pub(super) struct Batch(pub(super) Entries);

/// A text that a program sends in the chat of a message.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reply {
    pub(super) to: UserId,
    /// Follows from the message, so that a repeated call creates no second reply.
    pub(super) id: String,
    pub(super) text: String,
}

/// Each reply is read by itself. A program that cuts a user's text within an emoji then loses only this one.
#[derive(Deserialize)]
struct WrittenAnswer {
    replies: Option<Vec<Box<RawValue>>>,
}

#[derive(Deserialize)]
struct Written {
    message: String,
    text: String,
}

impl Batch {
    /// The messages for the program. Notices and copies are none, and neither are texts that were withdrawn while they waited.
    pub(super) fn messages(&self) -> Vec<Value> {
        let messages = self.received().filter(|(_, it)| !it.is_withdrawn);
        let messages = messages.filter_map(|(_, it)| message(id(it), it));
        messages.collect()
    }

    /// The replies in a program's answer, and how many more are left out. An answer that is no JSON object has none.
    ///
    /// The reply of a program gets no reply. Two programs in one group would otherwise answer each other for ever.
    pub(super) fn replies(&self, answer: &[u8]) -> (Vec<Reply>, usize) {
        let answer = String::from_utf8_lossy(answer);
        let Ok(WrittenAnswer { replies }) = serde_json::from_str(&answer) else {
            return (Vec::new(), answer.trim_start().starts_with('{').into());
        };
        let written = replies.unwrap_or_default();
        let is_reply = |it: &Envelope| UserId::is_service(&it.from) && it.id.starts_with(REPLY);
        let chats = self.received().filter(|(_, it)| !is_reply(it));
        let chats = chats.map(|(_, it)| (id(it), (chat(it), 0)));
        let mut chats: HashMap<String, (&str, usize)> = chats.collect();
        let replies = written.iter().take(REPLIES_MAX).filter_map(|reply| {
            let Written { message, text } = serde_json::from_str(reply.get()).ok()?;
            let (chat, count) = chats.get_mut(&message)?;
            *count += 1;
            Some(Reply {
                to: UserId::parse(chat).ok()?,
                id: format!("{REPLY}{message}.{count}"),
                text,
            })
        });
        let replies: Vec<Reply> = replies.collect();
        let malformed = written.len() - replies.len();
        (replies, malformed)
    }

    /// The cursor behind all entries.
    pub(super) fn end(&self) -> Cursor {
        let entries = self.0.entries.iter().map(|entry| entry.seq);
        let skipped = self.0.skipped.iter().map(|range| range.last);
        self.cursor(entries.chain(skipped).max().unwrap_or(0))
    }

    /// A mark for the last message of each chat.
    pub(super) fn read_marks(&self) -> Vec<ReadMark> {
        let last: BTreeMap<_, _> = self.received().map(|it| (chat(it.1), it)).collect();
        let marks = last.into_iter().map(|(chat, (seq, envelope))| ReadMark {
            from: chat.to_owned(),
            up_to: Some(self.cursor(seq)),
            place: envelope.place,
        });
        marks.collect()
    }

    fn received(&self) -> impl Iterator<Item = (u64, &Envelope)> {
        let entries = self.0.entries.iter();
        let entries = entries.filter_map(|entry| Some((entry.seq, entry.envelope.as_ref()?)));
        entries.filter(|(_, it)| it.kind() != Kind::Notice && it.to.is_empty())
    }

    fn cursor(&self, seq: u64) -> Cursor {
        let incarnation = self.0.incarnation;
        Cursor { incarnation, seq }
    }
}

/// Returns the id under which a webhook gets a message: 32 hexadecimal digits.
///
/// It is a hash of the fields by which the protocol recognizes a message, so it stays the same when
/// the sender resends the message after a restore. A sender may reuse an id with a later time.
fn id(envelope: &Envelope) -> String {
    let Envelope {
        group,
        from,
        device,
        id,
        sent_at_ms,
        ..
    } = envelope;
    let hash = Sha256::digest(format!("{group}\n{from}\n{device}\n{sent_at_ms}\n{id}"));
    let half = hash.first_chunk().expect("SHA-256 has 32 bytes");
    format!("{:032x}", u128::from_be_bytes(*half))
}

fn chat(envelope: &Envelope) -> &str {
    if envelope.group.is_empty() {
        &envelope.from
    } else {
        &envelope.group
    }
}

/// `None` for a message that says nothing, such as a mark of an XMPP app.
fn message(id: String, envelope: &Envelope) -> Option<Value> {
    let mut message = json!({
        "id": id,
        "from": app_ids::address(&envelope.from),
        "chat": app_ids::address(chat(envelope)),
        "sent_at_ms": envelope.sent_at_ms,
    });
    let file = file_of(envelope);
    let text = file.as_ref().map(|file| file.text.as_str().into());
    let text = text.or_else(|| text_of(envelope));
    let kind = match (envelope.about.as_ref().map(|about| about.relation()), &text) {
        (Some(Relation::Reaction), _) => "reaction",
        (Some(Relation::Edit), _) => "edit",
        (Some(Relation::Deletion), _) => "deletion",
        _ if file.is_some() => "file",
        (_, Some(text)) if text.is_empty() => return None,
        (_, Some(_)) => "text",
        (_, None) => "data",
    };
    message["kind"] = kind.into();
    message["text"] = text.as_deref().unwrap_or_default().into();
    if kind == "data" {
        message["data"] = STANDARD.encode(&envelope.body).into();
    }
    if let Some(file) = &file {
        message["file"] = json!({"name": file.name, "type": file.r#type, "size": file.size});
    }
    Some(message)
}

#[cfg(test)]
mod tests {
    use roost_proto::v1::{Entry, Range};

    use super::*;

    /// A text of a user, a notice, a text in a group, and an expired message.
    fn batch() -> Batch {
        let entry = |seq, kind: Kind, from: &str, group: &str| Entry {
            seq,
            envelope: Some(Envelope {
                from: from.to_owned(),
                group: group.to_owned(),
                kind: kind.into(),
                body: "Hello".into(),
                ..Envelope::default()
            }),
        };
        Batch(Entries {
            incarnation: 1,
            entries: vec![
                entry(7, Kind::Text, "user._ann", ""),
                entry(8, Kind::Notice, "", "group.app.team"),
                entry(9, Kind::Text, "+4915100000001", "group.app.team"),
            ],
            skipped: vec![Range {
                first: 10,
                last: 10,
            }],
            own: Vec::new(),
        })
    }

    fn id_at(index: usize) -> String {
        id(batch().0.entries[index]
            .envelope
            .as_ref()
            .expect("a message"))
    }

    #[test]
    fn a_message_that_is_resent_after_a_restore_keeps_its_id() {
        let mut restored = batch();
        restored
            .0
            .entries
            .iter_mut()
            .for_each(|entry| entry.seq += 1 << 40);
        assert_eq!(restored.messages(), batch().messages());
        restored.0.entries[0]
            .envelope
            .as_mut()
            .expect("a message")
            .sent_at_ms += 1;
        assert_ne!(restored.messages()[0]["id"], id_at(0));
    }

    #[test]
    fn a_program_gets_messages_with_the_ids_of_its_app() {
        let message = |id, from, chat| json!({"id": id, "from": from, "chat": chat, "sent_at_ms": 0, "kind": "text", "text": "Hello"});
        let wanted = [
            message(id_at(0), "user:Ann", "user:Ann"),
            message(id_at(2), "+4915100000001", "group:team"),
        ];
        assert_eq!(batch().messages(), wanted);
        assert_eq!(batch().end().seq, 10);
    }

    #[test]
    fn a_reply_goes_to_the_chat_of_its_message_under_an_id_that_repeats() {
        let written = [id_at(2), id_at(1), id_at(0), id_at(2), "other".into()]
            .map(|id| json!({"message": id, "text": "Hi"}));
        let (replies, malformed) =
            batch().replies(json!({"replies": written}).to_string().as_bytes());
        let replies: Vec<_> = replies
            .iter()
            .map(|it| (it.to.as_str(), it.id.clone()))
            .collect();
        let wanted = [
            ("group.app.team", format!("reply.{}.1", id_at(2))),
            ("user._ann", format!("reply.{}.1", id_at(0))),
            ("group.app.team", format!("reply.{}.2", id_at(2))),
        ];
        assert_eq!((replies, malformed), (wanted.to_vec(), 2));
        for answer in ["", "OK", "[]", "{}"] {
            assert_eq!(batch().replies(answer.as_bytes()), (Vec::new(), 0));
        }
    }

    #[test]
    fn half_an_emoji_in_one_reply_costs_no_other() {
        let answer = r#"{"replies": [{"message": "FIRST", "text": "\ud83d"}, {"message": "LAST", "text": "Hi"}]}"#;
        let answer = answer
            .replace("FIRST", &id_at(0))
            .replace("LAST", &id_at(2));
        let answer = answer.as_bytes();
        let (replies, malformed) = batch().replies(answer);
        assert_eq!((replies.len(), malformed), (1, 1));
        assert_eq!(batch().replies(&answer[..50]), (Vec::new(), 1));
    }

    #[test]
    fn programs_do_not_answer_each_other_for_ever() {
        for (from, id, answered) in [
            ("bot", "reply.1-1.1", 0),
            ("bot", "order-17", 1),
            ("user.ann", "reply.1-1.1", 1),
        ] {
            let mut batch = batch();
            let envelope = batch.0.entries[2].envelope.as_mut().expect("a message");
            (envelope.from, envelope.id) = (from.into(), id.into());
            let answer = json!({"replies": [{"message": super::id(envelope), "text": "Hi"}]});
            let (replies, _) = batch.replies(answer.to_string().as_bytes());
            assert_eq!(replies.len(), answered, "{from} {id}");
        }
    }
}
