//! A device's connection to a node: frames in memory. It breaks when the node dies.

use std::time::Duration;

use futures::StreamExt as _;
use roost_chaos_tests::history::{Device, MessageRef};
use roost_cluster::listener::Connection;
use roost_messaging::session::{FrameReadError, Frames};
use roost_proto::v1::{ClientFrame, Cursor, Hello, Welcome, client_frame, server_frame};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::scenario::Scenario;

/// Frames on their way to a node.
const FRAMES_MAX: usize = 1024;
/// How long a client waits for its welcome before it tries another node.
const WELCOME_TIMEOUT: Duration = Duration::from_secs(5);

/// The device that connects.
#[derive(Clone)]
pub(super) struct Account {
    pub(super) device: Device,
    pub(super) key: [u8; 32],
    /// Whether its senders watch receipts and ask for missed ones. Otherwise they rely on the receipts of the attached
    /// session.
    pub(super) watches_receipts: bool,
}

/// A session, from the client's side. Dropping it closes the connection.
pub(super) struct ClientConnection {
    to_node: mpsc::Sender<Result<ClientFrame, FrameReadError>>,
    from_node: Frames,
    node_died: CancellationToken,
}

/// Connects to a node, if it runs and welcomes the device.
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
    let first = timeout(WELCOME_TIMEOUT, conn.next_frame()).await.ok()??;
    match first {
        server_frame::Frame::Welcome(welcome) => Some((conn, welcome)),
        server_frame::Frame::Goodbye(goodbye) => {
            let error = goodbye.error.unwrap_or_default();
            if !error.retryable {
                scenario.report_violation(format!("{} is not welcome: {error:?}", account.device));
            }
            None
        }
        other => {
            scenario.report_violation(format!("the first frame is a welcome, not {other:?}"));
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

    /// The next frame; `None` when the connection is gone.
    pub(super) async fn next_frame(&mut self) -> Option<server_frame::Frame> {
        tokio::select! {
            biased;
            () = self.node_died.cancelled() => None,
            frame = self.from_node.next() => frame.and_then(|frame| frame.frame),
        }
    }
}

/// A cursor in the form that histories use.
pub(super) fn to_message_ref(cursor: Cursor) -> MessageRef {
    MessageRef {
        incarnation: cursor.incarnation,
        seq: cursor.seq,
    }
}
