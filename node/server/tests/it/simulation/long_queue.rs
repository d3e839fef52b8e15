//! A client that returns to a long queue, in a cluster without faults.

use std::time::Duration;

use roost_proto::v1::client_frame::Frame as Said;
use roost_proto::v1::server_frame::Frame as Heard;
use roost_proto::v1::{Ack, Cursor, Status};
use tokio::time::timeout;

use super::instruction_counts::{connect, message};
use super::scenario::Stage;
use super::{plan, run};

/// Many times the window of a session here.
const MESSAGES: u64 = 1_000;
/// Messages that wait for their answers at the same time.
const PIPELINE: u64 = 100;
/// Time-out for all messages. They take a third of it, and with a pause for each window ten times as long.
const WITHIN: Duration = Duration::from_secs(1);

/// Goal: a long queue arrives as fast as the client takes it, and no step on the way delays entries to gather more.
/// Method: in virtual time, a client sends its next acknowledgement when the last one is answered, as the client
/// library does.
#[test]
fn a_long_queue_comes_without_pauses() {
    run::runtime().block_on(async {
        let stage = Stage::set(plan(1)).await;
        let (from, to) = (&stage.cast[0], &stage.cast[4]);
        let (mut sender, now_ms) = connect(&stage, 0, from).await;
        let mut sent = 0;
        for accepted in 0..MESSAGES {
            while sent < MESSAGES.min(accepted + PIPELINE) {
                sent += 1;
                sender.say(message(&to.device.user, sent, now_ms));
            }
            match sender.next().await {
                Some(Heard::Send(response)) => assert_eq!(response.status(), Status::Accepted),
                other => panic!("unexpected {other:?}"),
            }
        }

        let (mut receiver, _) = connect(&stage, 1, to).await;
        let (mut received, mut said, mut acked) = (0, 0, 0);
        let all = async {
            while acked < MESSAGES {
                match receiver.next().await {
                    Some(Heard::Entries(entries)) => {
                        received = entries.entries.last().expect("there are some").seq;
                    }
                    Some(Heard::Ack(response)) => acked = response.cursor.expect("it is sound").seq,
                    other => panic!("unexpected {other:?}"),
                }
                if said == acked && received > said {
                    said = received;
                    let cursor = Some(Cursor {
                        incarnation: 1,
                        seq: said,
                    });
                    receiver.say(Said::Ack(Ack { cursor }));
                }
            }
        };
        let all = timeout(WITHIN, all).await;
        assert!(all.is_ok(), "{acked} of {MESSAGES}");
    });
}
