//! The session handshake: the client sends `Hello`, and the server authenticates the device and
//! responds with `Welcome`.

use std::time::Duration;

use futures::{Stream, StreamExt as _};
use roost_cluster::listener::Connection;
use roost_cluster::router::{Router, client_errors};
use roost_proto::peer::AuthenticateResponse;
use roost_proto::storage::{self, command, outcome};
use roost_proto::v1::client_frame::Frame;
use roost_proto::v1::{Attach, ClientFrame, Code, Cursor, Epoch, Error, Hello, Range, Welcome};
use roost_state::shard;

use super::order::ShardTime;
use super::receive::SessionMode;
use super::{FrameReadError, SessionSettings, WINDOW_BYTES_MAX, WINDOW_ENTRIES_MAX};
use crate::accounts::{Accounts, Credential, Identity};

/// Time within which a client must send `Hello`. On every port, a connection that has not made a
/// valid request within this time is closed. The timeout is long enough for a phone with a poor
/// connection, and short enough that unauthenticated clients do not tie up file descriptors.
pub const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of entries in `Attach.received_seqs` that the server examines.
const RECEIVED_SEQS_MAX: usize = 32;

/// An authenticated session that has not started running yet.
pub(super) struct Login {
    pub(super) identity: Identity,
    pub(super) welcome: Welcome,
    pub(super) mode: SessionMode,
    pub(super) shard_time: ShardTime,
    pub(super) has_other_devices: bool,
    /// Whether the user's lookup budget may be exhausted.
    pub(super) is_lookup_budget_exhausted: bool,
}

/// Waits for `Hello` and authenticates the device. Returns `None` if the client disconnects first.
pub(super) async fn run<S>(
    accounts: &Accounts,
    settings: &SessionSettings,
    incoming: &mut S,
    connection: Connection,
) -> Result<Option<Login>, Error>
where
    S: Stream<Item = Result<ClientFrame, FrameReadError>> + Unpin,
{
    let first = tokio::time::timeout(HELLO_TIMEOUT, incoming.next())
        .await
        .map_err(|_| client_errors::permanent(Code::Invalid, "timed out waiting for Hello"))?;
    let hello = match first {
        None | Some(Err(FrameReadError::Connection)) => return Ok(None),
        Some(Err(FrameReadError::Frame(error))) => return Err(error),
        Some(Ok(ClientFrame {
            frame: Some(Frame::Hello(hello)),
        })) => hello,
        Some(Ok(_)) => {
            return Err(client_errors::permanent(
                Code::Invalid,
                "the first frame must be Hello",
            ));
        }
    };
    connection.record_request();
    handle_hello(accounts, settings, &connection, hello)
        .await
        .map(Some)
}

async fn handle_hello(
    accounts: &Accounts,
    settings: &SessionSettings,
    connection: &Connection,
    hello: Hello,
) -> Result<Login, Error> {
    let credential = Credential {
        user: hello.user,
        device: hello.device,
        key: hello.key,
    };
    let (identity, authenticated) = accounts.log_in_for(connection, credential, true).await?;
    let shard_time = ShardTime::new(authenticated.shard_time_ms);
    let epoch = authenticated.epoch.unwrap_or_default();
    let committed_cursor = authenticated.cursor.unwrap_or_default();
    let attach = hello.attach.as_ref();
    let shared_cursor = attach.and_then(|attach| last_shared_cursor(attach, &authenticated));
    let cursor = match attach.and_then(|attach| attach.cursor) {
        Some(claimed_cursor) => {
            let claimed_cursor = shared_cursor
                .filter(|_| is_foreign(&authenticated, claimed_cursor.seq))
                .unwrap_or(claimed_cursor);
            let timeout = settings.request_timeout;
            let unreadable = attach.map(|it| it.unreadable.clone()).unwrap_or_default();
            commit_claimed_cursor(
                &accounts.router,
                &identity,
                committed_cursor,
                (
                    claimed_cursor,
                    super::acks::validate_unreadable(unreadable)?,
                ),
                timeout,
            )
            .await?
        }
        None => committed_cursor,
    };
    // A session that defers attaching would not notice if the lookup budget ran out in the
    // meantime, so assume that it has.
    let is_lookup_budget_exhausted = authenticated.is_lookup_budget_exhausted
        || attach.is_some_and(|attach| attach.on_first_frame);
    let mode = SessionMode {
        attach: hello
            .attach
            .map(|attach| receive_options(&attach, cursor, epoch, connection)),
        watch: hello.watch,
    };
    let welcome = Welcome {
        node: settings.node.clone(),
        server_time_ms: authenticated.server_time_ms,
        cursor: Some(cursor),
        in_flight_max: settings.in_flight_max,
        body_bytes_max: u32::try_from(settings.queue.body_bytes_max).unwrap_or(u32::MAX),
        dedup_window_ms: settings.queue.dedup_window_ms,
        ttl_default_ms: settings.queue.ttl_max_ms,
        ttl_max_ms: settings.queue.ttl_max_ms,
        history_ms: settings.queue.history_ms,
        owner_since_ms: authenticated.owner_since_ms,
        keys: authenticated.keys.map(|keys| *keys),
        last_seq: authenticated.newest_seq,
        accepts_reports: !accounts.router.context.config.app.report_service.is_empty(),
        epoch: Some(epoch),
        conversation_in_flight_max: settings.conversation_in_flight_max,
        restores: accounts.router.placement().restores.clone(),
        rewind_to: shared_cursor.map(|shared_cursor| {
            if shared_cursor.seq > cursor.seq {
                shared_cursor
            } else {
                cursor
            }
        }),
    };
    Ok(Login {
        identity,
        welcome,
        mode,
        shard_time,
        has_other_devices: authenticated.has_other_devices,
        is_lookup_budget_exhausted,
    })
}

/// If a restore has discarded the newest entries that the client received, returns the cursor of
/// the last entry that both the client and this cluster are known to have.
fn last_shared_cursor(attach: &Attach, authenticated: &AuthenticateResponse) -> Option<Cursor> {
    let incarnation = authenticated.cursor?.incarnation;
    if attach
        .cursor
        .is_some_and(|cursor| cursor.incarnation != incarnation)
    {
        return None;
    }
    let received_seqs = attach.received_seqs.iter().take(RECEIVED_SEQS_MAX).copied();
    let seqs = received_seqs.chain(attach.cursor.map(|cursor| cursor.seq));
    let newest = seqs.clone().next()?;
    let shared =
        seqs.filter(|&seq| seq <= authenticated.newest_seq && !is_foreign(authenticated, seq));
    is_foreign(authenticated, newest).then(|| Cursor {
        incarnation,
        seq: shared.max().unwrap_or(0),
    })
}

fn is_foreign(authenticated: &AuthenticateResponse, seq: u64) -> bool {
    shard::is_foreign(&authenticated.lost_seqs, authenticated.newest_seq, seq)
}

/// Commits the cursor from `Hello` before anything is pushed. The cursor acts as an ack, because
/// the client may never have received the response to its last ack.
async fn commit_claimed_cursor(
    router: &Router,
    identity: &Identity,
    committed_cursor: Cursor,
    (claimed_cursor, unreadable): (Cursor, Vec<Range>),
    timeout: Duration,
) -> Result<Cursor, Error> {
    if claimed_cursor.incarnation == committed_cursor.incarnation
        && claimed_cursor.seq <= committed_cursor.seq
    {
        return Ok(committed_cursor);
    }
    loop {
        let ack = storage::Ack {
            user: identity.user.to_string(),
            device: identity.device,
            cursor: Some(claimed_cursor),
            read: None,
            unreadable: unreadable.clone(),
        };
        let outcome = router
            .propose(identity.shard, command::Command::Ack(ack), timeout)
            .await
            .map_err(|error| client_errors::from_router(&error))?;
        match outcome.outcome {
            Some(outcome::Outcome::Ack(ack)) if ack.more => {}
            // Do not use the response's cursor: it may have advanced past expired messages, which
            // must be reported to the client.
            Some(outcome::Outcome::Ack(_)) => return Ok(claimed_cursor),
            Some(outcome::Outcome::Rejected(error)) => return Err(error),
            _ => {
                return Err(client_errors::permanent(
                    Code::Internal,
                    "unexpected response from the leader",
                ));
            }
        }
    }
}

fn receive_options(
    attach: &Attach,
    cursor: Cursor,
    epoch: Epoch,
    connection: &Connection,
) -> super::receive::ReceiveOptions {
    super::receive::ReceiveOptions {
        cursor,
        window_entries: match attach.window_entries {
            0 => WINDOW_ENTRIES_MAX,
            requested => requested.min(WINDOW_ENTRIES_MAX),
        },
        window_bytes: match attach.window_bytes {
            0 => WINDOW_BYTES_MAX,
            requested => requested.min(WINDOW_BYTES_MAX),
        },
        epoch,
        // A term higher than the current one can only come from a different restore of the cluster.
        client_epoch: match attach.client {
            Some(client) if client.term > epoch.term => Epoch::default(),
            client => client.unwrap_or(epoch),
        },
        attach_on_first_frame: attach.on_first_frame,
        is_browser: connection.is_browser,
        frees_credits_on_send: false,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use roost_base::ids::UserId;
    use roost_cluster::testing::{MockPeers, SHARD, outcome_response, proposed_command, router};
    use roost_proto::storage::{AckOutcome, Done};

    use super::*;

    #[test]
    fn client_from_another_restore_rewinds_to_last_shared_entry() {
        let own = 1 << 40;
        let lower = 1 << 38;
        let higher = 1 << 41;
        let cursor_at = |seq| {
            Some(Cursor {
                incarnation: 1,
                seq,
            })
        };
        let authenticated = AuthenticateResponse {
            cursor: cursor_at(3),
            lost_seqs: vec![roost_proto::v1::Range {
                first: 11,
                last: own,
            }],
            newest_seq: own + 5,
            ..AuthenticateResponse::default()
        };
        let shared = |cursor, received_seqs: &[u64]| {
            let attach = Attach {
                cursor,
                received_seqs: received_seqs.to_vec(),
                ..Attach::default()
            };
            last_shared_cursor(&attach, &authenticated)
        };
        for foreign in [lower, higher] {
            assert_eq!(shared(cursor_at(foreign), &[]), cursor_at(0));
            assert_eq!(shared(cursor_at(foreign), &[foreign, 7]), cursor_at(7));
            assert_eq!(shared(cursor_at(5), &[foreign, 15]), cursor_at(15));
        }
        for seq in [10, 15, own, own + 5] {
            assert_eq!(shared(cursor_at(seq), &[seq, higher]), None);
        }
    }

    /// Regression test for a bug found by the simulation: when the message right after a client's
    /// cursor had expired, the session started after that message, and the client was never
    /// notified of the expiry.
    #[tokio::test]
    async fn session_starts_at_client_cursor() {
        let cursor_at = |seq| Cursor {
            incarnation: 1,
            seq,
        };
        let peers = Arc::new(MockPeers::new(move |_, request| {
            match proposed_command(request)? {
                command::Command::Ack(_) => outcome_response(outcome::Outcome::Ack(AckOutcome {
                    is_read: false,
                    cursor: Some(cursor_at(3)),
                    more: false,
                })),
                _ => outcome_response(outcome::Outcome::Done(Done { more: false })),
            }
        }));
        let identity = Identity {
            user: UserId::parse("bob").expect("the user id should be valid"),
            device: 2,
            shard: SHARD,
            has_password: false,
        };
        let timeout = Duration::from_secs(1);
        let cursor = commit_claimed_cursor(
            &router(&peers),
            &identity,
            cursor_at(1),
            (cursor_at(2), Vec::new()),
            timeout,
        )
        .await;
        assert_eq!(cursor, Ok(cursor_at(2)));
    }
}
