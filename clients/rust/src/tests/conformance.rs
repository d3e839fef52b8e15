//! Runs the conformance scenarios in `proto/conformance.json`, which also documents the steps. The
//! TypeScript SDK runs them too.

use std::collections::HashMap;
use std::sync::Arc;

use futures::StreamExt as _;
use roost_api::v1::{self, Code, Status, client_frame, server_frame};
use serde::Deserialize;
use tokio::task::JoinHandle;

use super::mock_server::{MockServer, MockSession, error, wire_cursor, with_timeout};
use crate::{AttachOptions, Client, Incoming, SendOptions};

/// Maximum time by which `sent_at_ms` may be ahead of the server's clock.
const CLOCK_SKEW_MAX_MS: u64 = 300_000;

#[derive(Deserialize)]
struct ScenarioFile {
    scenarios: Vec<Scenario>,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct Scenario {
    name: String,
    steps: Vec<String>,
    sent: String,
    received: String,
    has_gap: bool,
}

/// The model server, and the results that the client has reported to its caller.
struct Model {
    server: MockServer,
    client: Arc<Client>,
    session: Option<MockSession>,
    time_ms: u64,
    revision: u64,
    acked_seq: u64,
    /// Latest send attempt of each message, by name.
    last_sends: HashMap<String, v1::Send>,
    /// Last position consumed by each producer.
    producer_positions: HashMap<u64, u64>,
    /// Statuses that were never sent as receipts, by message id.
    unreported_statuses: HashMap<String, Status>,
    /// Expected outcome of each message. `send_tasks` holds the tasks that wait for the actual
    /// outcomes.
    expected_outcomes: Vec<String>,
    send_tasks: Vec<JoinHandle<String>>,
    received: Vec<String>,
    has_gap: bool,
}

#[tokio::test]
async fn passes_all_conformance_scenarios() {
    let scenario_file = include_str!("../../../../proto/conformance.json");
    let scenario_file: ScenarioFile =
        serde_json::from_str(scenario_file).expect("conformance.json should be valid");
    for scenario in scenario_file.scenarios {
        println!("{}", scenario.name);
        let mut model = Model::start(&scenario).await;
        for step in &scenario.steps {
            model.run_step(&step.split(' ').collect::<Vec<_>>()).await;
        }
        assert_eq!(model.outcomes().await.join(" "), scenario.sent);
        assert_eq!(model.received.join(" "), scenario.received);
        assert_eq!(model.has_gap, scenario.has_gap);
    }
}

impl Model {
    async fn start(scenario: &Scenario) -> Self {
        let server = MockServer::start().await;
        let options = server.options().attach(AttachOptions::default()).watch();
        let mut model = Self {
            server,
            client: Arc::new(Client::connect(options).expect("the options should be valid")),
            session: None,
            time_ms: 9_000_000,
            revision: 0,
            acked_seq: 0,
            last_sends: HashMap::new(),
            producer_positions: HashMap::new(),
            unreported_statuses: HashMap::new(),
            expected_outcomes: scenario.sent.split(' ').map(str::to_owned).collect(),
            send_tasks: Vec::new(),
            received: Vec::new(),
            has_gap: false,
        };
        model.welcome(None).await;
        model
    }

    async fn run_step(&mut self, args: &[&str]) {
        match *args {
            ["write", ref names @ ..] => self.send_messages(names).await,
            ["expect", ref names @ ..] => self.expect_sends(names).await,
            ["respond", name, status_name, seq] => {
                let send = self.last_sends[name].clone();
                self.producer_positions
                    .insert(send.producer_id, send.position);
                self.session()
                    .respond(&send, parse_status(status_name), parse_number(seq))
                    .await;
            }
            ["reject", name, code_name] => self.reject(name, parse_code(code_name)).await,
            ["disconnect"] => self.session = None,
            ["goodbye", code_name] => {
                let session = self.session.take().expect("a session should be open");
                session.goodbye(parse_code(code_name), &[]).await;
            }
            ["welcome", ref time @ ..] => {
                self.welcome(time.first().copied().map(parse_number)).await
            }
            ["entries", ref parts @ ..] => self.session().send_frame(parse_entries(parts)).await,
            ["acknowledged", seq] => self.acknowledge(parse_number(seq)).await,
            ["receipt", status_name, ref parts @ ..] => {
                self.send_receipts(Some(parse_receipt(status_name, parts)))
                    .await
            }
            ["unreported", name, status_name] => {
                self.unreported_statuses
                    .insert(self.last_sends[name].id.clone(), parse_status(status_name));
            }
            ["missed"] => self.send_receipts(None).await,
            _ => panic!("unknown step: {args:?}"),
        }
    }

    async fn welcome(&mut self, time_ms: Option<u64>) {
        self.time_ms = time_ms.unwrap_or(self.time_ms);
        let session = self.server.accept().await;
        let welcome = v1::Welcome {
            server_time_ms: self.time_ms,
            cursor: Some(wire_cursor(0)),
            in_flight_max: 100,
            body_bytes_max: 10,
            ..v1::Welcome::default()
        };
        session
            .send_frame(server_frame::Frame::Welcome(welcome))
            .await;
        session.send_watching().await;
        self.session = Some(session);
    }

    async fn send_messages(&mut self, names: &[&str]) {
        for name in names {
            let client = Arc::clone(&self.client);
            let send = client.send("bob", (*name).to_owned(), SendOptions::default());
            let handle = with_timeout(send).await.expect("the send should be queued");
            let target = match &self.expected_outcomes[self.send_tasks.len()][..] {
                "READ" | "EXPIRED" => Status::Read,
                "DELIVERED" => Status::Delivered,
                _ => Status::Accepted,
            };
            self.send_tasks.push(tokio::spawn(async move {
                let response = handle.await.expect("the send should complete");
                let response = client
                    .wait_status(&response, target)
                    .await
                    .expect("the wait should succeed");
                let rejection = response.error.map(|rejection| rejection.code.as_str_name());
                let name = rejection.unwrap_or(response.status.as_str_name());
                name.trim_start_matches("STATUS_").to_owned()
            }));
        }
    }

    async fn expect_sends(&mut self, names: &[&str]) {
        for (offset, name) in (1..).zip(names) {
            let send = loop {
                if let Some(send) = self.serve_frame().await {
                    break send;
                }
            };
            assert_eq!(send.body, name.as_bytes());
            assert_eq!(send.position, self.last_position(&send) + offset);
            let latest_ms = self.time_ms + CLOCK_SKEW_MAX_MS;
            assert!(send.sent_at_ms <= latest_ms);
            if let Some(previous) = self.last_sends.insert((*name).to_owned(), send.clone()) {
                assert_eq!(send.id, previous.id);
                assert!(send.sent_at_ms == previous.sent_at_ms || previous.sent_at_ms > latest_ms);
            }
        }
    }

    async fn reject(&mut self, name: &str, code: Code) {
        let send = self.last_sends[name].clone();
        let rejection = v1::Error {
            expected_position: u64::from(code == Code::PositionGap)
                * (self.last_position(&send) + 1),
            ..error(code)
        };
        if code == Code::UnknownProducer {
            self.producer_positions.remove(&send.producer_id);
        } else if !rejection.retryable && code != Code::Invalid {
            self.producer_positions
                .insert(send.producer_id, send.position);
        }
        self.session().reject(&send, rejection).await;
    }

    async fn acknowledge(&mut self, seq: u64) {
        loop {
            let incoming = with_timeout(self.client.entries().next())
                .await
                .expect("expected an entry");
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
        while self.acked_seq < seq {
            assert_eq!(self.serve_frame().await, None);
        }
    }

    /// Sends a `Receipts` frame. Without a receipt, the frame reports missed receipts.
    async fn send_receipts(&mut self, receipt: Option<v1::Receipt>) {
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
            .send_frame(server_frame::Frame::Receipts(frame))
            .await;
    }

    async fn outcomes(&mut self) -> Vec<String> {
        let outcomes_future = futures::future::try_join_all(std::mem::take(&mut self.send_tasks));
        tokio::pin!(outcomes_future);
        loop {
            tokio::select! {
                outcomes_future = &mut outcomes_future => {
                    return outcomes_future.expect("a send task panicked");
                }
                send = self.serve_frame() => assert_eq!(send, None),
            }
        }
    }

    /// Reads one frame. Responds if it is an ack or a status query, and returns it if it is a
    /// message.
    async fn serve_frame(&mut self) -> Option<v1::Send> {
        match self.session().recv_frame().await {
            client_frame::Frame::Send(send) => {
                let Some(message_ref) = send.status_of else {
                    return Some(send);
                };
                let status_name = *self
                    .unreported_statuses
                    .get(&send.id)
                    .unwrap_or(&Status::Accepted);
                self.session()
                    .respond(&send, status_name, message_ref.seq)
                    .await;
            }
            client_frame::Frame::Ack(v1::Ack { cursor, .. }) => {
                self.acked_seq = cursor.expect("the ack should have a cursor").seq;
                let error = None;
                let response = server_frame::Frame::Ack(v1::AckResponse { cursor, error });
                self.session().send_frame(response).await;
            }
            other => panic!("unexpected frame: {other:?}"),
        }
        None
    }

    fn last_position(&self, send: &v1::Send) -> u64 {
        *self.producer_positions.get(&send.producer_id).unwrap_or(&0)
    }

    fn session(&mut self) -> &mut MockSession {
        self.session.as_mut().expect("a session should be open")
    }
}

fn parse_entries(parts: &[&str]) -> server_frame::Frame {
    let entry = |seq| v1::Entry {
        seq,
        envelope: Some(v1::Envelope::default()),
    };
    let own = parse_ranges(parts, "own:");
    let mut skipped = [parse_ranges(parts, "skipped:"), own.clone()].concat();
    skipped.sort_by_key(|range| range.first);
    server_frame::Frame::Entries(v1::Entries {
        incarnation: 1,
        entries: parse_seqs(parts).map(entry).collect(),
        skipped,
        own,
        are_gaps_short_lived: false,
        history_seq: 0,
    })
}

fn parse_receipt(status_name: &str, parts: &[&str]) -> v1::Receipt {
    v1::Receipt {
        revision: 0,
        peer: "bob".to_owned(),
        status: parse_status(status_name).into(),
        incarnation: 1,
        up_to_seq: parse_seqs(parts).next().unwrap_or(0),
        ranges: parse_ranges(parts, "exactly:"),
        lost: parse_ranges(parts, "lost:"),
    }
}

fn parse_seqs(parts: &[&str]) -> impl Iterator<Item = u64> {
    parts.iter().filter_map(|part| part.parse().ok())
}

fn parse_ranges(parts: &[&str], prefix: &str) -> Vec<v1::Range> {
    let range = |part: &&str| {
        let (first, last) = part.strip_prefix(prefix)?.split_once('-')?;
        let first = parse_number(first);
        let last = parse_number(last);
        Some(v1::Range { first, last })
    };
    parts.iter().filter_map(range).collect()
}

fn parse_number(text: &str) -> u64 {
    text.parse().expect("expected a number")
}

fn parse_status(text: &str) -> Status {
    Status::from_str_name(&format!("STATUS_{text}")).expect("expected a status name")
}

fn parse_code(text: &str) -> Code {
    Code::from_str_name(text).expect("expected an error code name")
}
