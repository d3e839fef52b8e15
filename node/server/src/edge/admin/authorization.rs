//! Checks the admin token of each call, and writes the call to the administrators' log.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{Stream, StreamExt as _};
use roost_base::audit_log::{Action, Line, Outcome, Position};
use roost_base::types::UserId;
use roost_base::{audit_log, auth};
use roost_cluster::context::NodeContext;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::peer::{ReadLogPosition, shard_request, shard_response};
use roost_proto::v1::Code;
use tonic::{Request, Response, Status};

use super::{AdminService, Answered, LOG_WITHIN, WITHIN, mismatch};
use crate::edge::status_of;

impl AdminService {
    pub(super) async fn check<T>(&self, request: Request<T>) -> Result<T, Status> {
        let connection = Connection::of(request.extensions());
        connection.has_asked();
        let authorization = request
            .metadata()
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        if auth::admin_is_welcome(authorization, &self.router()?.placement().admin_token_hash) {
            connection.trust();
            Ok(request.into_inner())
        } else {
            if let Some(calls) = self.rejections.count() {
                // The call fails in any case, and the node's log reports the error.
                drop(self.note(Action::Rejected, None, &calls.to_string()).await);
            }
            Err(wrong_token())
        }
    }

    /// Writes a command to the audit log. The caller must not carry it out if this fails.
    pub(super) async fn note(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
    ) -> Result<(), Status> {
        let written = self.write_line(command, user, name, None).await;
        written.map_err(|why| not_logged("was not carried out", &why))
    }

    /// Carries out a change of an account between two lines of the audit log: the request and its
    /// outcome. The change succeeds only if both are written.
    pub(super) async fn logged<T>(
        &self,
        command: Action,
        user: &UserId,
        name: &str,
        change: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.note(command, Some(user), name).await?;
        let result = change.await;
        let outcome = match &result {
            Ok(_) => Outcome::Done(self.log_position(user).await?),
            Err(status) if is_final(status) => Outcome::Rejected,
            Err(_) => return result,
        };
        let written = self
            .write_line(command, Some(user), name, Some(outcome))
            .await;
        let done = result?;
        written.map_err(|why| not_logged("was carried out, but must be repeated", &why))?;
        Ok(done)
    }

    async fn log_position(&self, user: &UserId) -> Result<Position, Status> {
        let router = self.router()?;
        let shard = router.shard_of(user);
        let read = shard_request::Request::ReadLogPosition(ReadLogPosition {});
        match router.request(shard, read, WITHIN).await {
            Ok(shard_response::Response::LogPosition(end)) => Ok(Position {
                cluster: router.placement().cluster_id.clone(),
                shard: shard.0,
                term: end.term,
                index: end.index,
            }),
            Ok(_) => Err(mismatch()),
            Err(error) => Err(status_of(&client_errors::from_router(&error))),
        }
    }

    /// Returns the reason if the line is not on the disk within [`LOG_WITHIN`].
    async fn write_line(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
        outcome: Option<Outcome>,
    ) -> Result<(), String> {
        let context = &self.gate.context;
        let secret = &context.placement().secret;
        let time = UNIX_EPOCH + Duration::from_millis((context.wall)());
        let line = Line {
            time: humantime::format_rfc3339_millis(time).to_string(),
            command,
            account: user.map_or_else(String::new, |user| {
                audit_log::name_of(secret, user.as_str())
            }),
            name: name.to_owned(),
            outcome,
            replayed_at: None,
        };
        let (log, writers) = (Arc::clone(&self.log), Arc::clone(&self.log_writers));
        let written = async {
            let permit = writers.acquire_owned().await?;
            let append = move || (log.append(&line), permit).0;
            anyhow::Ok(tokio::task::spawn_blocking(append).await??)
        };
        let why = match tokio::time::timeout(LOG_WITHIN, written).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => "the disk does not respond".to_owned(),
        };
        tracing::error!(why, ?command, "cannot write admin.log");
        Err(why)
    }

    /// As [`check`](Self::check), for a call with a stream as its answer.
    pub(super) async fn check_for_stream<T>(
        &self,
        request: Request<T>,
    ) -> Result<(T, Permit), Status> {
        let context = Arc::clone(&self.gate.context);
        let hash = context.placement().admin_token_hash.clone();
        Ok((self.check(request).await?, Permit { context, hash }))
    }
}

/// The admin token with which a stream was opened.
pub(super) struct Permit {
    context: Arc<NodeContext>,
    hash: Vec<u8>,
}

impl Permit {
    /// Ends the stream with an error when the token is changed.
    pub(super) fn guard<T>(
        self,
        stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Response<Answered<T>> {
        let is_welcome = move || self.context.placement().admin_token_hash == self.hash;
        let checked = stream.map(move |item| {
            if is_welcome() {
                item
            } else {
                Err(wrong_token())
            }
        });
        Response::new(checked.boxed())
    }
}

/// Returns whether a command has certainly not been applied.
fn is_final(status: &Status) -> bool {
    let error = roost_proto::status::error_in(status);
    error.is_some_and(|error| !error.retryable && error.code() != Code::Internal)
}

fn not_logged(consequence: &str, why: &str) -> Status {
    let message = format!(
        "the command {consequence}: this node cannot write admin.log ({why}). Free space on its \
         disk, or use another node"
    );
    status_of(&client_errors::retryable(Code::Unavailable, &message, 0))
}

fn wrong_token() -> Status {
    let why = "the admin token is missing or wrong; see --admin-token";
    status_of(&client_errors::last(Code::Unauthenticated, why))
}
