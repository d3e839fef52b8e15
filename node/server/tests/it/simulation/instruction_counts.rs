//! A benchmark that is measured in instructions (docs/internals/performance.md). Messages travel
//! the full path from a client of one node to a client of another, and receipts travel back. No
//! faults are injected.

use roost_cluster::router::health;
use roost_proto::v1::client_frame::Frame as ToServer;
use roost_proto::v1::server_frame::Frame as FromServer;
use roost_proto::v1::{Ack, Attach, Cursor, Hello, Kind, ReceiptAck, Send, Status};

use super::client::{self, Account, ClientConnection};
use super::cluster::NODES;
use super::scenario_driver::Scenario;
use super::{plan, run};
use crate::instruction_counts::count_instructions;

const MESSAGES: u64 = 512;
/// Maximum number of sends awaiting a response.
const IN_FLIGHT_MAX: u64 = 32;

#[test]
fn end_to_end_delivery() {
    let runtime = run::runtime();
    let scenario = runtime.block_on(Scenario::new(plan(1)));
    // Each user has a single device, so no copies are sent to other devices.
    let from = &scenario.accounts[5];
    let to = &scenario.accounts[4];
    let (mut sender, now_ms) = runtime.block_on(connect(&scenario, 0, from));
    let (mut receiver, _) = runtime.block_on(connect(&scenario, 1, to));
    // Finish each node's first check of its files, which makes followers apply their logs early.
    for router in (0..NODES).filter_map(|node| scenario.cluster.router(node)) {
        runtime.block_on(health::local_status(&router, health::REPLICAS_ONLY));
    }
    count_instructions(|| {
        runtime.block_on(async {
            tokio::join!(
                send_all(&mut sender, &to.device.user, now_ms),
                receive_all(&mut receiver)
            )
        })
    });
}

/// Opens an attached session. Returns the connection and the node's current time.
pub(super) async fn connect(
    scenario: &Scenario,
    node: usize,
    account: &Account,
) -> (ClientConnection, u64) {
    loop {
        let hello = Hello {
            attach: Some(Attach::default()),
            ..Hello::default()
        };
        // The node rejects the session until there is a leader.
        if let Some((conn, welcome)) = client::connect(scenario, node, account, hello).await {
            return (conn, welcome.server_time_ms);
        }
    }
}

/// Returns the message at `position` in its conversation.
pub(super) fn message(to: &str, position: u64, now_ms: u64) -> ToServer {
    ToServer::Send(Send {
        id: format!("m{position}"),
        to: to.to_owned(),
        producer_id: 1,
        position,
        kind: Kind::Text.into(),
        body: bytes::Bytes::from_static(&[7; 256]),
        sent_at_ms: now_ms,
        ..Send::default()
    })
}

/// Sends messages until all of them are delivered.
async fn send_all(conn: &mut ClientConnection, to: &str, now_ms: u64) {
    let send_message =
        |conn: &ClientConnection, position| conn.send_frame(message(to, position, now_ms));
    (1..=IN_FLIGHT_MAX).for_each(|position| send_message(conn, position));
    let mut next_position = IN_FLIGHT_MAX + 1;
    let (mut accepted, mut last_ref, mut delivered) = (0, 0, 0);
    while accepted < MESSAGES || delivered < last_ref {
        match conn.next_frame().await {
            Some(FromServer::Send(response)) => {
                assert_eq!(response.status(), Status::Accepted, "{response:?}");
                accepted += 1;
                last_ref = response.message_ref.expect("the message is accepted").seq;
                if next_position <= MESSAGES {
                    send_message(conn, next_position);
                    next_position += 1;
                }
            }
            Some(FromServer::Receipts(receipts)) => {
                let last = receipts.receipts.last().expect("the batch is not empty");
                delivered = last.up_to_seq;
                let revision = last.revision;
                conn.send_frame(ToServer::ReceiptAck(ReceiptAck { revision }));
            }
            other => panic!("unexpected frame: {other:?}"),
        }
    }
}

/// Receives and acknowledges all messages.
async fn receive_all(conn: &mut ClientConnection) {
    let mut acked = 0;
    while acked < MESSAGES {
        match conn.next_frame().await {
            Some(FromServer::Entries(entries)) => {
                let cursor = Cursor {
                    incarnation: entries.incarnation,
                    seq: entries.entries.last().expect("the batch is not empty").seq,
                };
                conn.send_frame(ToServer::Ack(Ack {
                    cursor: Some(cursor),
                }));
            }
            Some(FromServer::Ack(response)) => {
                acked = response.cursor.expect("the ack succeeded").seq
            }
            other => panic!("unexpected frame: {other:?}"),
        }
    }
}
