//! Verifies the admin token of each call, and records the call in the audit log.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{Stream, StreamExt as _};
use roost_base::audit_log::{Action, AuditRecord, Outcome, Position};
use roost_base::ids::UserId;
use roost_base::{audit_log, auth};
use roost_cluster::context::NodeContext;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::peer::{ReadLogPosition, shard_request, shard_response};
use roost_proto::v1::Code;
use tonic::{Request, Response, Status};

use super::{
    AUDIT_LOG_TIMEOUT, AdminService, REQUEST_TIMEOUT, ResponseStream, unexpected_response,
};
use crate::edge::to_status;

impl AdminService {
    pub(super) async fn authorize<T>(&self, request: Request<T>) -> Result<T, Status> {
        let connection = Connection::from_extensions(request.extensions());
        connection.record_request();
        let authorization = request
            .metadata()
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        if auth::is_valid_admin_token(authorization, &self.router()?.placement().admin_token_hash) {
            connection.trust();
            Ok(request.into_inner())
        } else {
            if let Some(rejected_count) = self.rejection_throttle.record() {
                // Ignore a failed write: the call is rejected either way, and the write error
                // appears in the node's log.
                drop(
                    self.audit(Action::Rejected, None, &rejected_count.to_string())
                        .await,
                );
            }
            Err(invalid_token_error())
        }
    }

    /// Writes a command to the audit log. If this fails, the caller must not execute the command.
    pub(super) async fn audit(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
    ) -> Result<(), Status> {
        let result = self.write_line(command, user, name, None).await;
        result.map_err(|reason| audit_log_error("was not executed", &reason))
    }

    /// Executes an account change, writing one audit log line before it (the request) and one after
    /// it (the outcome). Reports success only if both lines are written.
    pub(super) async fn with_audit<T>(
        &self,
        command: Action,
        user: &UserId,
        name: &str,
        change: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.audit(command, Some(user), name).await?;
        let result = change.await;
        let outcome = match &result {
            Ok(_) => Outcome::Done(self.log_position(user).await?),
            Err(status) if is_definite_rejection(status) => Outcome::Rejected,
            Err(_) => return result,
        };
        let write_result = self
            .write_line(command, Some(user), name, Some(outcome))
            .await;
        let value = result?;
        write_result.map_err(|reason| {
            audit_log_error("was executed but not logged, so run it again", &reason)
        })?;
        Ok(value)
    }

    async fn log_position(&self, user: &UserId) -> Result<Position, Status> {
        let router = self.router()?;
        let shard = router.shard_of(user);
        let read = shard_request::Request::ReadLogPosition(ReadLogPosition {});
        match router.request(shard, read, REQUEST_TIMEOUT).await {
            Ok(shard_response::Response::LogPosition(position)) => Ok(Position {
                cluster: router.placement().cluster_id.clone(),
                shard: shard.0,
                term: position.term,
                index: position.index,
            }),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(to_status(&client_errors::from_router(&error))),
        }
    }

    /// Appends a line to the audit log. Returns an error message if the line is not on disk within
    /// [`AUDIT_LOG_TIMEOUT`].
    async fn write_line(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
        outcome: Option<Outcome>,
    ) -> Result<(), String> {
        let context = &self.services.context;
        let secret = &context.placement().secret;
        let time = UNIX_EPOCH + Duration::from_millis((context.wall_clock)());
        let line = AuditRecord {
            time: humantime::format_rfc3339_millis(time).to_string(),
            command,
            account: user.map_or_else(String::new, |user| {
                audit_log::audit_id(secret, user.as_str())
            }),
            name: name.to_owned(),
            outcome,
            replayed_at: None,
        };
        let reason = match tokio::time::timeout(AUDIT_LOG_TIMEOUT, self.log.append(line)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(_) => "the disk is not responding".to_owned(),
        };
        tracing::error!(reason, ?command, "failed to write admin.log");
        Err(reason)
    }

    /// Like [`authorize`](Self::authorize), for a call with a streaming response.
    pub(super) async fn authorize_stream<T>(
        &self,
        request: Request<T>,
    ) -> Result<(T, StreamPermit), Status> {
        let context = Arc::clone(&self.services.context);
        let token_hash = context.placement().admin_token_hash.clone();
        Ok((
            self.authorize(request).await?,
            StreamPermit {
                context,
                token_hash,
            },
        ))
    }
}

/// Ties a stream to the admin token with which it was opened.
pub(super) struct StreamPermit {
    context: Arc<NodeContext>,
    token_hash: Vec<u8>,
}

impl StreamPermit {
    /// Wraps the stream so that it fails once the token is rotated.
    pub(super) fn guard<T>(
        self,
        stream: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> Response<ResponseStream<T>> {
        let is_authorized = move || self.context.placement().admin_token_hash == self.token_hash;
        let guarded_stream = stream.map(move |item| {
            if is_authorized() {
                item
            } else {
                Err(invalid_token_error())
            }
        });
        Response::new(guarded_stream.boxed())
    }
}

/// Returns whether the error guarantees that the command was not applied.
fn is_definite_rejection(status: &Status) -> bool {
    let error = roost_proto::status::decode_error(status);
    error.is_some_and(|error| !error.retryable && error.code() != Code::Internal)
}

fn audit_log_error(consequence: &str, reason: &str) -> Status {
    let message = format!(
        "the command {consequence}: this node cannot write admin.log ({reason}). Free up space \
         on its disk, or use another node"
    );
    to_status(&client_errors::retryable(Code::Unavailable, &message, 0))
}

fn invalid_token_error() -> Status {
    let reason = "the admin token is missing or wrong; see --admin-token";
    to_status(&client_errors::permanent(Code::Unauthenticated, reason))
}
