//! A device's in-memory connection to a node. It breaks when the node dies.

use std::time::Duration;

use futures::StreamExt as _;
use roost_checker::history::{Device, MessageRef};
use roost_cluster::listener::Connection;
use roost_messaging::session::{FrameReadError, Frames};
use roost_proto::v1::{ClientFrame, Cursor, Hello, Welcome, client_frame, server_frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::scenario_driver::Scenario;

/// Maximum number of frames in flight to a node.
const FRAMES_MAX: usize = 1024;
/// Time that a client waits for the welcome before trying another node.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// A simulated device and its credentials.
#[derive(Clone)]
pub(super) struct Account {
    pub(super) device: Device,
    pub(super) key: [u8; 32],
    /// Whether the device's senders watch for receipts and query the status of any that they
    /// missed. Otherwise, they rely on the attached session's receipts.
    pub(super) watches_receipts: bool,
}

/// The client side of a session. Dropping it closes the connection.
pub(super) struct ClientConnection {
    to_node: mpsc::Sender<Result<ClientFrame, FrameReadError>>,
    from_node: Frames,
    node_died: CancellationToken,
}

/// Connects to a node. Returns `None` unless the node is running and accepts the device.
pub(super) async fn connect(
    scenario: &Scenario,
    node: usize,
    account: &Account,
    hello: Hello,
) -> Option<(ClientConnection, Welcome)> {
    let (sessions, node_died) = scenario.cluster.sessions(node)?;
    let (to_node, incoming) = mpsc::channel(FRAMES_MAX);
    let from_node = sessions.spawn(ReceiverStream::new(incoming), Connection::default());
    let mut conn = ClientConnection {
        to_node,
        from_node,
        node_died,
    };
    conn.send_frame(client_frame::Frame::Hello(Hello {
        user: account.device.user.clone(),
        device: account.device.device,
        key: account.key.to_vec().into(),
        ..hello
    }));
    let first_frame = timeout(WELCOME_TIMEOUT, conn.next_frame()).await.ok()??;
    match first_frame {
        server_frame::Frame::Welcome(welcome) => Some((conn, welcome)),
        server_frame::Frame::Goodbye(goodbye) => {
            let error = goodbye.error.unwrap_or_default();
            if !error.retryable {
                scenario.report_violation(format!("{} was rejected: {error:?}", account.device));
            }
            None
        }
        other => {
            scenario.report_violation(format!(
                "expected a welcome as the first frame, got {other:?}"
            ));
            None
        }
    }
}

impl ClientConnection {
    /// Sends a frame. It is lost if the node is dead or the channel is full.
    pub(super) fn send_frame(&self, frame: client_frame::Frame) {
        drop(
            self.to_node
                .try_send(Ok(ClientFrame { frame: Some(frame) })),
        );
    }

    /// Returns the next frame, or `None` once the connection is closed.
    pub(super) async fn next_frame(&mut self) -> Option<server_frame::Frame> {
        tokio::select! {
            biased;
            () = self.node_died.cancelled() => None,
            frame = self.from_node.next() => frame.and_then(|frame| frame.frame),
        }
    }
}

/// Converts a cursor to the message ref used in histories.
pub(super) fn to_message_ref(cursor: Cursor) -> MessageRef {
    MessageRef {
        incarnation: cursor.incarnation,
        seq: cursor.seq,
    }
}
