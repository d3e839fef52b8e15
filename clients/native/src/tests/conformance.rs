//! Runs the scenarios in `proto/conformance.json`, which also documents the steps.

use std::collections::{HashMap, VecDeque};

use roost_api::v1::client_frame::Frame as Request;
use roost_api::v1::notice::Notice;
use roost_api::v1::server_frame::Frame;
use roost_api::v1::{self, Code, Relation, Status};
use serde_json::Value;

use super::{NOW_MS, REF_BASE, cursor, frame, message_ref, notice, text_from_bob};
use crate::session::Session;
use crate::store::Store;
use crate::{ChatPatch, Content, Message, SYSTEM_CHAT};

const CLOCK_AHEAD_MAX_MS: u64 = 300_000;
/// Maximum number of steps until the client must have nothing more to do.
const STEPS_MAX: usize = 20;

/// A model server and the client's session with it.
#[derive(Default)]
struct Model {
    session: Option<Session>,
    chat: String,
    time_ms: i64,
    restores: Vec<v1::RestoreInfo>,
    acknowledged: u64,
    /// The seq of the last read mark, and whether it was private.
    read_mark: Option<(u64, bool)>,
    /// The refs of incoming messages, by seq.
    refs: HashMap<u64, v1::Cursor>,
    sends: VecDeque<v1::Send>,
    /// The last attempt of each message, by name.
    attempts: HashMap<String, v1::Send>,
    /// The last accepted position, by producer id.
    positions: HashMap<u64, u64>,
    /// Statuses that changed without a receipt, by message id.
    unreported: HashMap<String, Status>,
}

#[test]
fn passes_all_conformance_scenarios() {
    let suite: Value =
        serde_json::from_str(include_str!("../../../../proto/conformance.json")).unwrap();
    for scenario in suite["scenarios"].as_array().unwrap() {
        let mut store = run(scenario);
        let (mut sent, received): (Vec<_>, Vec<_>) = store
            .messages("bob")
            .into_iter()
            .partition(|message| message.is_own);
        // `sent` is in the order of writing, but a message can be rejected ahead of its turn.
        sent.sort_by_key(|message| message.local_id);
        let expected =
            |key: &str| Vec::from_iter(scenario[key].as_str().unwrap_or("").split_whitespace());
        assert_eq!(
            Vec::from_iter(sent.iter().filter_map(status_name)),
            expected("sent")
        );
        assert_eq!(
            Vec::from_iter(received.into_iter().map(|message| message.text)),
            expected("received")
        );
        assert_eq!(
            store.messages(SYSTEM_CHAT).len(),
            usize::from(scenario["hasGap"] == true)
        );
    }
    for scenario in suite["storeScenarios"].as_array().unwrap() {
        run(scenario);
    }
}

fn run(scenario: &Value) -> Store {
    let mut store = Store::signed_in(":memory:", 1);
    let mut model = Model {
        chat: "bob".into(),
        time_ms: NOW_MS,
        ..Model::default()
    };
    let steps = scenario["steps"]
        .as_array()
        .unwrap()
        .iter()
        .map(|step| step.as_str().unwrap());
    for step in ["welcome"].into_iter().chain(steps) {
        println!("{}: {step}", scenario["name"]);
        let words: Vec<_> = step.split(' ').collect();
        let frame = model.server_frame(&words);
        match &frame {
            Some(Frame::Entries(frame)) => {
                let to_ref = |it: &v1::Entry| Some((it.seq, it.envelope.as_ref()?.message_ref?));
                model.refs.extend(frame.entries.iter().filter_map(to_ref));
            }
            Some(_) => {}
            None => model.act(&mut store, &words),
        }
        model.exchange(&mut store, Vec::from_iter(frame));
    }
    assert_eq!(
        (store.run(|tx| tx.pending_count()), model.sends.len()),
        (0, 0)
    );
    store
}

impl Model {
    /// Delivers frames, and answers the client's requests except for sends. Backoffs pass at once.
    fn exchange(&mut self, store: &mut Store, mut frames: Vec<Frame>) {
        for _ in 0..STEPS_MAX {
            let Some(session) = &mut self.session else {
                return;
            };
            let (output, changes) = store
                .transact(self.time_ms, |tx| session.step(tx, frames))
                .unwrap();
            self.session.take_if(|_| output.end.is_some());
            self.time_ms += output.wake_after.unwrap_or_default().as_millis() as i64;
            frames = output
                .requests
                .into_iter()
                .filter_map(|request| self.serve(request))
                .collect();
            if frames.is_empty() && !changes.has_written && output.wake_after.is_none() {
                return;
            }
        }
        panic!("the client does not come to rest");
    }

    fn serve(&mut self, request: Request) -> Option<Frame> {
        match request {
            Request::Ack(v1::Ack { cursor, .. }) => {
                self.acknowledged = cursor?.seq;
                Some(Frame::Ack(v1::AckResponse {
                    cursor,
                    error: None,
                }))
            }
            Request::Read(mark) => {
                let v1::ReadMark { from, up_to, .. } = mark;
                let expected_ref = self.refs.get(&up_to?.seq);
                assert_eq!(mark.message_ref.as_ref(), expected_ref);
                self.read_mark = Some((up_to?.seq, mark.is_private));
                Some(Frame::Read(v1::ReadResponse {
                    from,
                    up_to,
                    error: None,
                }))
            }
            Request::Send(
                send @ v1::Send {
                    status_of: Some(_), ..
                },
            ) => {
                let status = *self.unreported.get(&send.id).unwrap_or(&Status::Accepted);
                Some(response(&send, status, send.status_of, None))
            }
            Request::Send(send) => {
                self.sends.push_back(send);
                None
            }
            _ => None,
        }
    }

    fn server_frame(&mut self, words: &[&str]) -> Option<Frame> {
        let mut seqs = words.iter().filter_map(|word| word.parse::<u64>().ok());
        Some(match *words {
            ["respond", name, result, _] => {
                let send = &self.attempts[name];
                self.positions.insert(send.producer_id, send.position);
                response(send, status(result), message_ref(seqs.next()?), None)
            }
            ["reject", name, code] => {
                let send = &self.attempts[name];
                let error = error(code);
                if error.code() == Code::UnknownProducer {
                    self.positions.remove(&send.producer_id);
                } else if !error.retryable && error.code() != Code::Invalid {
                    self.positions.insert(send.producer_id, send.position);
                }
                response(send, Status::Rejected, None, Some(error))
            }
            ["goodbye", code] => Frame::Goodbye(v1::Goodbye {
                error: Some(error(code)),
                ..v1::Goodbye::default()
            }),
            ["entries", ..] => Frame::Entries(v1::Entries {
                own: ranges(words, "own", 0),
                skipped: [ranges(words, "skipped", 0), ranges(words, "own", 0)].concat(),
                ..frame(seqs.map(|seq| (seq, text_from_bob(seq, &seq.to_string()))))
            }),
            ["receipt", result, ..] => {
                let receipt = v1::Receipt {
                    revision: 1,
                    peer: self.chat.clone(),
                    status: status(result).into(),
                    incarnation: 1,
                    up_to_seq: seqs.next().map_or(0, |seq| REF_BASE + seq),
                    ranges: ranges(words, "exactly", REF_BASE),
                    lost: ranges(words, "lost", REF_BASE),
                };
                Frame::Receipts(v1::Receipts {
                    receipts: vec![receipt],
                    missed_up_to: 0,
                })
            }
            ["missed"] => Frame::Receipts(v1::Receipts {
                receipts: Vec::new(),
                missed_up_to: 1,
            }),
            ["incoming" | "notice", ..] => Frame::Entries(frame(
                seqs.next().map(|seq| (seq, self.envelope(seq, words))),
            )),
            _ => return None,
        })
    }

    fn envelope(&self, seq: u64, words: &[&str]) -> v1::Envelope {
        let chat = self.chat.clone();
        match *words {
            ["notice", _, "read", up_to, ..] => notice(Notice::Read(v1::ReadNotice {
                from: chat,
                up_to: cursor(up_to.parse().unwrap()),
                is_private: words.contains(&"private"),
            })),
            ["notice", _, change, by, user] => {
                let users = |name| Vec::from_iter((change == name).then(|| user.to_owned()));
                v1::Envelope {
                    group: chat.clone(),
                    message_ref: message_ref(seq),
                    ..notice(Notice::GroupChanged(v1::GroupNotice {
                        group: chat,
                        by: by.into(),
                        added: users("added"),
                        removed: users("removed"),
                        ..v1::GroupNotice::default()
                    }))
                }
            }
            _ => self.message(seq, words[2], words[3], &words[4..]),
        }
    }

    fn message(&self, seq: u64, author: &str, text: &str, options: &[&str]) -> v1::Envelope {
        let mut envelope = v1::Envelope {
            from: author.into(),
            device: 2,
            ..text_from_bob(seq, text.trim_matches('-'))
        };
        if self.chat.starts_with("group.") {
            envelope.group = self.chat.clone();
        } else if author == "ann" {
            envelope.to = self.chat.clone();
        }
        for option in options {
            match Vec::from_iter(option.split(':'))[..] {
                ["id", id] => envelope.id = id.into(),
                ["ref", seq] => envelope.message_ref = message_ref(seq.parse().unwrap()),
                ["order", order] => envelope.order = REF_BASE + order.parse::<u64>().unwrap(),
                ["sent", time] => envelope.sent_at_ms = time.parse().unwrap(),
                ["kind", kind] => envelope.kind = kind.parse().unwrap(),
                ["redacted"] => envelope.is_redacted = true,
                [name, author, seq] => {
                    envelope.relates_to = Some(Box::new(v1::Reference {
                        relation: relation(name).into(),
                        author: author.into(),
                        message_ref: message_ref(seq.parse().unwrap()),
                    }));
                }
                _ => panic!("unknown option"),
            }
        }
        envelope
    }

    fn act(&mut self, store: &mut Store, words: &[&str]) {
        let chat = &self.chat.clone();
        let messages = store.messages(&self.chat);
        let message = |number: &str| &messages[number.parse::<usize>().unwrap() - 1];
        match *words {
            ["chat", id] => self.chat = id.into(),
            ["disconnect"] => self.session = None,
            ["restore"] => {
                self.restores.push(v1::RestoreInfo {
                    id: self.restores.len() as u64,
                    ..v1::RestoreInfo::default()
                });
                (self.session, self.read_mark) = (None, None);
            }
            ["welcome", ..] => self.welcome(
                store,
                words
                    .get(1)
                    .map_or(self.time_ms, |time| time.parse().unwrap()),
            ),
            ["unreported", name, result] => drop(
                self.unreported
                    .insert(self.attempts[name].id.clone(), status(result)),
            ),
            ["write", ..] => {
                for text in &words[1..] {
                    store.run(|tx| tx.enqueue(chat, text.to_string(), Content::Text, None));
                }
            }
            ["reply", number, text] => drop(
                store.run(|tx| tx.enqueue(chat, text.into(), Content::Text, Some(message(number)))),
            ),
            [name @ ("reaction" | "edit" | "deletion"), number, text] => {
                store.run(|tx| {
                    tx.enqueue_revision(
                        message(number),
                        relation(name),
                        text.trim_matches('-').into(),
                    )
                });
            }
            ["delete-locally", number] => store.run(|tx| tx.read_and_delete(message(number))),
            ["resend", number] => store.run(|tx| tx.resend(message(number))),
            ["clear"] => assert!(store.run(|tx| tx.clear_chat_step(chat, i64::MAX - 1))),
            ["read"] => store.run(|tx| tx.mark_read(chat)),
            ["accept"] => store.run(|tx| {
                tx.patch_chat(
                    chat,
                    ChatPatch {
                        is_message_request: Some(false),
                        ..ChatPatch::default()
                    },
                )
            }),
            ["expect", ..] => (1..)
                .zip(&words[1..])
                .for_each(|(offset, word)| self.expect(word, offset)),
            ["acknowledged", seq] => assert_eq!(self.acknowledged.to_string(), seq),
            _ => self.check(store, words),
        }
    }

    fn check(&self, store: &mut Store, words: &[&str]) {
        assert_eq!(self.sends, []);
        match *words {
            ["shows", ..] => assert_eq!(
                Vec::from_iter(store.messages(&self.chat).iter().map(describe)),
                words[1..]
            ),
            ["marked", seq, ..] => {
                let expected = seq.parse().ok().zip(Some(words.contains(&"private")));
                assert_eq!(self.read_mark, expected);
            }
            ["failures", ..] => {
                let failures = store.run(|tx| tx.failures()).into_iter();
                let failures = failures.map(|it| {
                    format!("{:?}:", it.action).to_lowercase() + &it.reason.unwrap_or(it.code)
                });
                assert_eq!(Vec::from_iter(failures), words[1..]);
            }
            ["finds", query, count] => assert_eq!(
                store.run(|tx| tx.search(query, 99, None)).len().to_string(),
                count
            ),
            ["unread", count, ..] => {
                let chat = store.run(|tx| tx.chat_view(tx.chat_row(&self.chat)?));
                assert_eq!(chat.unread.to_string(), count);
                assert_eq!(
                    [chat.is_message_request, chat.has_left],
                    ["request", "left"].map(|flag| words.contains(&flag))
                );
            }
            _ => panic!("unknown step"),
        }
    }

    fn welcome(&mut self, store: &mut Store, time_ms: i64) {
        assert!(
            self.session.is_none(),
            "the client has not ended its session"
        );
        let welcome = v1::Welcome {
            server_time_ms: time_ms as u64,
            cursor: cursor(self.acknowledged),
            in_flight_max: 100,
            body_bytes_max: 10,
            dedup_window_ms: 1_000_000,
            restores: self.restores.clone(),
            ..v1::Welcome::default()
        };
        self.time_ms = time_ms;
        self.session = Some(store.run(|tx| Session::open(tx, welcome)));
    }

    fn expect(&mut self, word: &str, offset: u64) {
        let mut parts = word.split('!');
        let word = parts.next().unwrap();
        let excluded = Vec::from_iter(parts);
        let (word, target) = word.split_once('@').unwrap_or((word, ""));
        let (name, body) = word.split_once('=').unwrap_or((word, word));
        let send = self
            .sends
            .pop_front()
            .expect("the client should have sent a message");
        let previous = self
            .attempts
            .insert(name.into(), send.clone())
            .unwrap_or(send.clone());
        assert_eq!((&send.body[..], &send.id), (body.as_bytes(), &previous.id));
        assert_eq!(send.excluded, excluded);
        assert_eq!(
            send.relates_to.and_then(|target| target.message_ref),
            target.parse().ok().and_then(message_ref)
        );
        assert_eq!(
            send.position,
            self.positions.get(&send.producer_id).unwrap_or(&0) + offset
        );
        let latest_ms = self.time_ms as u64 + CLOCK_AHEAD_MAX_MS;
        assert!(send.sent_at_ms <= latest_ms);
        assert!(send.sent_at_ms == previous.sent_at_ms || previous.sent_at_ms > latest_ms);
    }
}

fn describe(message: &Message) -> String {
    let text = match message.content {
        Content::Text => &message.text,
        Content::File { .. } => "(file)",
        Content::Deleted { .. } => "(deleted)",
        Content::Redacted => "(redacted)",
        Content::Custom { .. } => "(custom)",
        Content::Unsupported => "(unsupported)",
        Content::Undecryptable => "(undecryptable)",
        Content::KeysChanged { .. } => "(keys)",
        Content::GroupChanged { .. } => "(group)",
        Content::Gap { is_rollback: true } => "(rollback)",
        Content::Gap { is_rollback: false } => "(gap)",
        Content::AccountChanged { .. } => "(account)",
    };
    let mut reactions = Vec::from_iter(
        message
            .reactions
            .iter()
            .map(|(user, emoji)| format!("{user}={emoji}")),
    );
    reactions.sort();
    let mut parts = vec![format!("{}:{text}", message.author)];
    parts.extend(message.is_edited.then(|| "edited".to_owned()));
    parts.extend(
        message
            .reply
            .iter()
            .map(|quote| format!(">{}:{}", quote.author, quote.text)),
    );
    parts.extend(reactions.into_iter().chain(status_name(message)));
    parts.join(",")
}

fn status_name(message: &Message) -> Option<String> {
    let rejection = (message.rejection_reason.clone()).or(message.rejection_code.clone());
    rejection.or(message
        .status
        .map(|status| format!("{status:?}").to_uppercase()))
}

fn response(
    send: &v1::Send,
    status: Status,
    message_ref: Option<v1::Cursor>,
    error: Option<v1::Error>,
) -> Frame {
    Frame::Send(v1::SendResponse {
        id: send.id.clone(),
        to: send.to.clone(),
        status: status.into(),
        message_ref,
        error,
        ..v1::SendResponse::default()
    })
}

fn status(name: &str) -> Status {
    Status::from_str_name(&format!("STATUS_{name}")).unwrap()
}

fn relation(name: &str) -> Relation {
    Relation::from_str_name(&format!("RELATION_{}", name.to_uppercase())).unwrap()
}

fn error(name: &str) -> v1::Error {
    let code = Code::from_str_name(name).unwrap();
    v1::Error {
        code: code.into(),
        retryable: code >= Code::Overloaded,
        message: "why".to_owned(),
        ..v1::Error::default()
    }
}

fn ranges(words: &[&str], name: &str, base: u64) -> Vec<v1::Range> {
    let bounds = words
        .iter()
        .filter_map(|word| word.strip_prefix(name)?.strip_prefix(':')?.split_once('-'));
    bounds
        .map(|(first, last)| v1::Range {
            first: base + first.parse::<u64>().unwrap(),
            last: base + last.parse::<u64>().unwrap(),
        })
        .collect()
}
