//! A client that reconnects to a long queue, in a cluster without faults.

use std::time::Duration;

use roost_proto::v1::client_frame::Frame as ToServer;
use roost_proto::v1::server_frame::Frame as FromServer;
use roost_proto::v1::{Ack, Cursor, Status};
use tokio::time::timeout;

use super::instruction_counts::{connect, message};
use super::scenario_driver::Scenario;
use super::{plan, run};

/// Number of queued messages, many times the size of the session window used here.
const MESSAGES: u64 = 1_000;
/// Maximum number of sends awaiting a response.
const IN_FLIGHT_MAX: u64 = 100;
/// Timeout for receiving all messages. Delivery takes a third of this time, but would take ten
/// times as long with a pause after each window.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);

/// A long queue is delivered as fast as the client consumes it, and no stage delays entries to
/// batch them. Like the client library, the client sends its next ack once the previous one is
/// confirmed.
#[test]
fn long_queue_drains_without_pauses() {
    run::runtime().block_on(async {
        let scenario = Scenario::new(plan(1)).await;
        let from = &scenario.accounts[0];
        let to = &scenario.accounts[4];
        let (mut sender, welcome) = connect(&scenario, 0, from).await;
        let now_ms = welcome.server_time_ms;
        let mut sent = 0;
        for accepted in 0..MESSAGES {
            while sent < MESSAGES.min(accepted + IN_FLIGHT_MAX) {
                sent += 1;
                sender.send_frame(message(&to.device.user, sent, now_ms));
            }
            match sender.next_frame().await {
                Some(FromServer::Send(response)) => assert_eq!(response.status(), Status::Accepted),
                other => panic!("unexpected frame: {other:?}"),
            }
        }

        let (mut receiver, _) = connect(&scenario, 1, to).await;
        let mut received = 0;
        let mut ack_sent = 0;
        let mut acked = 0;
        let drain = async {
            while acked < MESSAGES {
                match receiver.next_frame().await {
                    Some(FromServer::Entries(entries)) => {
                        received = entries.entries.last().expect("the batch is not empty").seq;
                    }
                    Some(FromServer::Ack(response)) => {
                        acked = response.cursor.expect("the ack succeeded").seq
                    }
                    other => panic!("unexpected frame: {other:?}"),
                }
                if ack_sent == acked && received > ack_sent {
                    ack_sent = received;
                    let cursor = Some(Cursor {
                        incarnation: 1,
                        seq: ack_sent,
                    });
                    receiver.send_frame(ToServer::Ack(Ack {
                        cursor,
                        unreadable: Vec::new(),
                    }));
                }
            }
        };
        let drain = timeout(DRAIN_TIMEOUT, drain).await;
        assert!(
            drain.is_ok(),
            "only {acked} of {MESSAGES} messages were acknowledged before the timeout"
        );
    });
}
