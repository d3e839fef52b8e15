//! Individual requests outside the workload. Each has a new session, which knows the nodes' time.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use roost_client::wire::v1::client_frame::Frame as Request;
use roost_client::wire::v1::server_frame::Frame;
use roost_client::wire::v1::{Cursor, Kind, Send};
use uuid::Uuid;

use crate::load::session::{Redirect, Session, endpoints};
use crate::roost::Roost;

pub(super) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
const ATTEMPTS_MAX: usize = 30;
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Opens a session on any node that accepts it.
pub(super) async fn open_session(roost: &Roost, user: u32, attach: bool) -> Result<Session> {
    let servers = endpoints(&roost.target().servers, None)?;
    for server in servers.iter().cycle().take(ATTEMPTS_MAX) {
        match Session::open(server, user, attach).await {
            Err(error) if error.is::<Redirect>() => tokio::time::sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
    bail!("all nodes keep redirecting user {user}")
}

/// Sends a message with a new id and producer, and returns its location in the recipient's queue.
pub(super) async fn send(roost: &Roost, from: u32, content: Send) -> Result<Cursor> {
    let mut session = open_session(roost, from, false).await?;
    let send = Send {
        id: Uuid::new_v4().to_string(),
        producer_id: rand::random_range(1..u64::MAX),
        position: 1,
        kind: Kind::Text.into(),
        sent_at_ms: session.now_ms(),
        ..content
    };
    for _ in 0..ATTEMPTS_MAX {
        session.send(Request::Send(send.clone()));
        let frame = tokio::time::timeout(RESPONSE_TIMEOUT, session.next()).await??;
        let Frame::Send(response) = frame else {
            bail!("expected the response to a send, got {frame:?}");
        };
        let Some(error) = response.error else {
            return response
                .message_ref
                .context("the response has no message ref");
        };
        ensure!(error.retryable, "a send was rejected: {error:?}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("a send was rejected {ATTEMPTS_MAX} times")
}
