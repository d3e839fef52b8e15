//! A scene whose instructions are counted (docs/PERFORMANCE.md). Messages take the whole path from a client of one node
//! to a client of another, and receipts come back. The cluster has no faults.

use roost_proto::v1::client_frame::Frame as Said;
use roost_proto::v1::server_frame::Frame as Heard;
use roost_proto::v1::{Ack, Attach, Cursor, Hello, Kind, ReceiptAck, Send, Status};

use super::client::{self, Account, Line};
use super::scenario::Stage;
use super::{plan, run};

const MESSAGES: u64 = 512;
/// Messages that wait for their answers at the same time.
const PIPELINE: u64 = 32;

#[test]
fn messages_go_the_whole_way() {
    let runtime = run::runtime();
    let stage = runtime.block_on(Stage::set(plan(1)));
    // Both users have one device, so no copies are made.
    let (from, to) = (&stage.cast[5], &stage.cast[4]);
    let (mut sender, now_ms) = runtime.block_on(connect(&stage, 0, from));
    let (mut receiver, _) = runtime.block_on(connect(&stage, 1, to));
    count_instructions(|| {
        runtime.block_on(async {
            tokio::join!(
                send_all(&mut sender, &to.device.user, now_ms),
                receive_all(&mut receiver)
            )
        })
    });
}

/// As in the node's own tests.
#[inline(never)]
fn count_instructions<T>(work: impl FnOnce() -> T) -> T {
    work()
}

/// Opens a session that receives. Returns it with the node's time.
pub(super) async fn connect(stage: &Stage, node: usize, account: &Account) -> (Line, u64) {
    loop {
        let hello = Hello {
            attach: Some(Attach::default()),
            ..Hello::default()
        };
        // The node rejects the session while there is no leader yet.
        if let Some((line, welcome)) = client::connect(stage, node, account, hello).await {
            return (line, welcome.server_time_ms);
        }
    }
}

/// The message at this position of its conversation.
pub(super) fn message(to: &str, position: u64, now_ms: u64) -> Said {
    Said::Send(Send {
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
async fn send_all(line: &mut Line, to: &str, now_ms: u64) {
    let say = |line: &Line, position| line.say(message(to, position, now_ms));
    (1..=PIPELINE).for_each(|position| say(line, position));
    let (mut next, mut delivered) = (PIPELINE + 1, 0);
    while delivered < MESSAGES {
        match line.next().await {
            Some(Heard::Send(response)) => {
                assert_eq!(response.status(), Status::Accepted, "{response:?}");
                if next <= MESSAGES {
                    say(line, next);
                    next += 1;
                }
            }
            Some(Heard::Receipts(receipts)) => {
                let last = receipts.receipts.last().expect("there are some");
                delivered = last.up_to_seq;
                let revision = last.revision;
                line.say(Said::ReceiptAck(ReceiptAck { revision }));
            }
            other => panic!("unexpected {other:?}"),
        }
    }
}

/// Receives and acknowledges.
async fn receive_all(line: &mut Line) {
    let mut acked = 0;
    while acked < MESSAGES {
        match line.next().await {
            Some(Heard::Entries(entries)) => {
                let cursor = Cursor {
                    incarnation: entries.incarnation,
                    seq: entries.entries.last().expect("there are some").seq,
                };
                line.say(Said::Ack(Ack {
                    cursor: Some(cursor),
                }));
            }
            Some(Heard::Ack(response)) => acked = response.cursor.expect("it is sound").seq,
            other => panic!("unexpected {other:?}"),
        }
    }
}
