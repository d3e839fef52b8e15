//! The table of situations in `proto/conformance.json`, which also explains the steps. The client for the web plays it, too.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt as _;
use roost_api::v1::{self, Code, Status, client_frame, server_frame};
use serde::Deserialize;
use tokio::task::JoinHandle;

use super::server::{Server, Session, error, place, soon};
use crate::{AttachOptions, Client, Incoming, SendOptions};

/// How far a sending time may be ahead of the server's clock.
const AHEAD_MAX_MS: u64 = 300_000;

#[derive(Deserialize)]
struct Table {
    situations: Vec<Situation>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Situation {
    name: String,
    steps: Vec<String>,
    sent: String,
    received: String,
    has_gap: bool,
}

/// The model server, and what the client has told its caller.
struct Model {
    server: Server,
    client: Arc<Client>,
    session: Option<Session>,
    time_ms: u64,
    revision: u64,
    acknowledged: u64,
    /// The last attempt of each message, by its name.
    heard: HashMap<String, v1::Send>,
    /// The last position that each chain has taken.
    chains: HashMap<u64, u64>,
    /// By id.
    untold: HashMap<String, Status>,
    /// What each message is to become, and the tasks that wait for it.
    wanted: Vec<String>,
    sent: Vec<JoinHandle<String>>,
    received: Vec<String>,
    has_gap: bool,
}

#[tokio::test]
async fn the_client_passes_each_situation() {
    let table = include_str!("../../../proto/conformance.json");
    let table: Table = serde_json::from_str(table).expect("a table");
    for situation in table.situations {
        println!("{}", situation.name);
        let mut model = Model::start(&situation).await;
        for step in &situation.steps {
            model.step(&step.split(' ').collect::<Vec<_>>()).await;
        }
        assert_eq!(model.outcomes().await.join(" "), situation.sent);
        assert_eq!(model.received.join(" "), situation.received);
        assert_eq!(model.has_gap, situation.has_gap);
    }
}

impl Model {
    async fn start(situation: &Situation) -> Self {
        let server = Server::start().await;
        let options = server.options().attach(AttachOptions::default()).watch();
        let mut model = Self {
            server,
            client: Arc::new(Client::connect(options).expect("sound options")),
            session: None,
            time_ms: 9_000_000,
            revision: 0,
            acknowledged: 0,
            heard: HashMap::new(),
            chains: HashMap::new(),
            untold: HashMap::new(),
            wanted: situation.sent.split(' ').map(str::to_owned).collect(),
            sent: Vec::new(),
            received: Vec::new(),
            has_gap: false,
        };
        model.welcome(None).await;
        model
    }

    async fn step(&mut self, words: &[&str]) {
        match *words {
            ["write", ref names @ ..] => self.write(names).await,
            ["hear", ref names @ ..] => self.hear(names).await,
            ["answer", name, is, seq] => {
                let send = self.heard[name].clone();
                self.chains.insert(send.producer_id, send.position);
                self.session().answer(&send, status(is), number(seq)).await;
            }
            ["reject", name, why] => self.reject(name, code(why)).await,
            ["cut"] => self.session = None,
            ["goodbye", why] => {
                let session = self.session.take().expect("a session");
                session.goodbye(code(why), &[]).await;
            }
            ["welcome", ref time @ ..] => self.welcome(time.first().copied().map(number)).await,
            ["entries", ref parts @ ..] => self.session().say(entries(parts)).await,
            ["acknowledged", seq] => self.acknowledge(number(seq)).await,
            ["receipt", is, ref parts @ ..] => self.receipts(Some(receipt(is, parts))).await,
            ["untold", name, is] => {
                self.untold.insert(self.heard[name].id.clone(), status(is));
            }
            ["missed"] => self.receipts(None).await,
            _ => panic!("an unknown step: {words:?}"),
        }
    }

    async fn welcome(&mut self, time_ms: Option<u64>) {
        self.time_ms = time_ms.unwrap_or(self.time_ms);
        let session = self.server.accept().await;
        let welcome = v1::Welcome {
            server_time_ms: self.time_ms,
            cursor: Some(place(0)),
            in_flight_max: 100,
            body_bytes_max: 10,
            ..v1::Welcome::default()
        };
        session.say(server_frame::Frame::Welcome(welcome)).await;
        session.watching().await;
        self.session = Some(session);
    }

    async fn write(&mut self, names: &[&str]) {
        for name in names {
            let client = Arc::clone(&self.client);
            let send = client.send("bob", (*name).to_owned(), SendOptions::default());
            let handle = soon(send).await.expect("taken");
            let wanted = match &self.wanted[self.sent.len()][..] {
                "READ" | "EXPIRED" => Status::Read,
                "DELIVERED" => Status::Delivered,
                _ => Status::Accepted,
            };
            self.sent.push(tokio::spawn(async move {
                let response = handle.await.expect("an answer");
                let response = client
                    .wait_status(&response, wanted)
                    .await
                    .expect("settled");
                let rejection = response.error.map(|rejection| rejection.code.as_str_name());
                let name = rejection.unwrap_or(response.status.as_str_name());
                name.trim_start_matches("STATUS_").to_owned()
            }));
        }
    }

    async fn hear(&mut self, names: &[&str]) {
        for (ahead, name) in (1..).zip(names) {
            let send = loop {
                if let Some(send) = self.serve().await {
                    break send;
                }
            };
            assert_eq!(send.body, name.as_bytes());
            assert_eq!(send.position, self.taken(&send) + ahead);
            let latest_ms = self.time_ms + AHEAD_MAX_MS;
            assert!(send.sent_at_ms <= latest_ms);
            if let Some(before) = self.heard.insert((*name).to_owned(), send.clone()) {
                assert_eq!(send.id, before.id);
                assert!(send.sent_at_ms == before.sent_at_ms || before.sent_at_ms > latest_ms);
            }
        }
    }

    async fn reject(&mut self, name: &str, code: Code) {
        let send = self.heard[name].clone();
        let rejection = v1::Error {
            expected_position: u64::from(code == Code::PositionGap) * (self.taken(&send) + 1),
            ..error(code)
        };
        if code == Code::UnknownProducer {
            self.chains.remove(&send.producer_id);
        } else if !rejection.retryable && code != Code::Invalid {
            self.chains.insert(send.producer_id, send.position);
        }
        self.session().reject(&send, rejection).await;
    }

    async fn acknowledge(&mut self, seq: u64) {
        loop {
            let incoming = soon(self.client.entries().next()).await.expect("an entry");
            match &incoming {
                Incoming::Delivery(delivery) => self.received.push(delivery.seq.to_string()),
                Incoming::Skipped { own: true, .. } => {}
                _ => self.has_gap = true,
            }
            self.client.ack(incoming.cursor());
            if incoming.cursor().seq == seq {
                break;
            }
        }
        while self.acknowledged < seq {
            assert_eq!(self.serve().await, None);
        }
    }

    /// Without a receipt, the frame says that receipts are missing.
    async fn receipts(&mut self, receipt: Option<v1::Receipt>) {
        self.revision += 1;
        let revision = self.revision;
        let frame = v1::Receipts {
            missed_up_to: if receipt.is_none() { revision } else { 0 },
            receipts: Vec::from_iter(receipt.map(|receipt| v1::Receipt {
                revision,
                ..receipt
            })),
        };
        self.session()
            .say(server_frame::Frame::Receipts(frame))
            .await;
    }

    async fn outcomes(&mut self) -> Vec<String> {
        let sent = futures::future::try_join_all(std::mem::take(&mut self.sent));
        tokio::pin!(sent);
        loop {
            tokio::select! {
                sent = &mut sent => return sent.expect("no panic"),
                send = self.serve() => assert_eq!(send, None),
            }
        }
    }

    /// Reads one frame. Acknowledgements and questions are answered, and a message is returned.
    async fn serve(&mut self) -> Option<v1::Send> {
        match self.session().hear().await {
            client_frame::Frame::Send(send) => {
                let Some(place) = send.status_of else {
                    return Some(send);
                };
                let is = *self.untold.get(&send.id).unwrap_or(&Status::Accepted);
                self.session().answer(&send, is, place.seq).await;
            }
            client_frame::Frame::Ack(v1::Ack { cursor }) => {
                self.acknowledged = cursor.expect("a cursor").seq;
                let error = None;
                let response = server_frame::Frame::Ack(v1::AckResponse { cursor, error });
                self.session().say(response).await;
            }
            other => panic!("unexpected {other:?}"),
        }
        None
    }

    fn taken(&self, send: &v1::Send) -> u64 {
        *self.chains.get(&send.producer_id).unwrap_or(&0)
    }

    fn session(&mut self) -> &mut Session {
        self.session.as_mut().expect("a session")
    }
}

fn entries(parts: &[&str]) -> server_frame::Frame {
    let entry = |seq| v1::Entry {
        seq,
        envelope: Some(v1::Envelope::default()),
    };
    let own = ranges(parts, "own:");
    let mut skipped = [ranges(parts, "skipped:"), own.clone()].concat();
    skipped.sort_by_key(|range| range.first);
    server_frame::Frame::Entries(v1::Entries {
        incarnation: 1,
        entries: seqs(parts).map(entry).collect(),
        skipped,
        own,
    })
}

fn receipt(is: &str, parts: &[&str]) -> v1::Receipt {
    v1::Receipt {
        revision: 0,
        peer: "bob".to_owned(),
        status: status(is).into(),
        incarnation: 1,
        up_to_seq: seqs(parts).next().unwrap_or(0),
        ranges: ranges(parts, "exactly:"),
        lost: ranges(parts, "lost:"),
    }
}

fn seqs(parts: &[&str]) -> impl Iterator<Item = u64> {
    parts.iter().filter_map(|part| part.parse().ok())
}

fn ranges(parts: &[&str], prefix: &str) -> Vec<v1::Range> {
    let range = |part: &&str| {
        let (first, last) = part.strip_prefix(prefix)?.split_once('-')?;
        let (first, last) = (number(first), number(last));
        Some(v1::Range { first, last })
    };
    parts.iter().filter_map(range).collect()
}

fn number(word: &str) -> u64 {
    word.parse().expect("a number")
}

fn status(word: &str) -> Status {
    Status::from_str_name(&format!("STATUS_{word}")).expect("a status")
}

fn code(word: &str) -> Code {
    Code::from_str_name(word).expect("a code")
}
