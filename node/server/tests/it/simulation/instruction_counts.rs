//! A benchmark that is measured in instructions (docs/internals/performance.md). Messages travel
//! the full path from a client of one node to a client of another, and receipts travel back. No
//! faults are injected.

use bytes::Bytes;
use roost_base::ids::UserId;
use roost_cluster::router::health;
use roost_proto::v1::client_frame::Frame as ToServer;
use roost_proto::v1::server_frame::Frame as FromServer;
use roost_proto::v1::{Ack, Attach, Cursor, Hello, Kind, ReceiptAck, Send, Status, Welcome};
use tokio::runtime::Runtime;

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
    deliver(&runtime, &scenario, [5, 4].map(|it| &scenario.accounts[it]));
}

#[test]
fn end_to_end_encrypted_delivery() {
    let runtime = run::runtime();
    let scenario = runtime.block_on(Scenario::new(plan(1)));
    let accounts = [5, 4].map(|index| {
        // A user on the same shard, so that the messages take the same path.
        let router = scenario.cluster.router(0).expect("all nodes are running");
        let shard = |user: &str| router.shard_of(&UserId::parse(user).expect("the id is valid"));
        let mut users = (0..1_000).map(|number| format!("+49152000{index}0{number:03}"));
        let user = users.find(|it| shard(it) == shard(&scenario.accounts[index].device.user));
        let user = user.expect("there are few shards");
        runtime.block_on(scenario.add_device_with_record(&user, 1, [9; 32], true, &[1; 169]))
    });
    deliver(&runtime, &scenario, accounts.each_ref());
}

fn deliver(runtime: &Runtime, scenario: &Scenario, [from, to]: [&Account; 2]) {
    let (mut sender, Welcome { server_time_ms, .. }) = runtime.block_on(connect(scenario, 0, from));
    let (mut receiver, Welcome { keys, .. }) = runtime.block_on(connect(scenario, 1, to));
    let user = &to.device.user;
    let frame = |position| match (message(user, position, server_time_ms), &keys) {
        // These are the sizes that the SDKs give the same body.
        (ToServer::Send(send), Some(keys)) => ToServer::Send(Send {
            kind: Kind::Encrypted.into(),
            body: Bytes::from_static(&[7; 656]),
            wrapped_keys: [(user.clone(), Bytes::from_static(&[7; 152]))].into(),
            keys_digest: Some(keys.digest),
            ..send
        }),
        (frame, _) => frame,
    };
    // Finish each node's first check of its files, which makes followers apply their logs early.
    for router in (0..NODES).filter_map(|node| scenario.cluster.router(node)) {
        runtime.block_on(health::local_status(&router, health::REPLICAS_ONLY));
    }
    count_instructions(|| {
        runtime.block_on(async {
            tokio::join!(send_all(&mut sender, frame), receive_all(&mut receiver))
        })
    });
}

/// Opens an attached session.
pub(super) async fn connect(
    scenario: &Scenario,
    node: usize,
    account: &Account,
) -> (ClientConnection, Welcome) {
    loop {
        let hello = Hello {
            attach: Some(Attach::default()),
            ..Hello::default()
        };
        // The node rejects the session until there is a leader.
        if let Some(session) = client::connect(scenario, node, account, hello).await {
            return session;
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
        body: Bytes::from_static(&[7; 256]),
        sent_at_ms: now_ms,
        ..Send::default()
    })
}

/// Sends messages until all of them are delivered.
async fn send_all(conn: &mut ClientConnection, frame: impl Fn(u64) -> ToServer) {
    let send_message = |conn: &ClientConnection, position| conn.send_frame(frame(position));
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
                    unreadable: Vec::new(),
                }));
            }
            Some(FromServer::Ack(response)) => {
                acked = response.cursor.expect("the ack succeeded").seq
            }
            other => panic!("unexpected frame: {other:?}"),
        }
    }
}
