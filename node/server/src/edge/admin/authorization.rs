//! Verifies the admin token of each call.

use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use roost_base::audit_log::Action;
use roost_base::auth;
use roost_base::ids::UserId;
use roost_cluster::context::NodeContext;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::v1::Code;
use tonic::{Request, Response, Status};

use super::{AdminService, ResponseStream};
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

    /// See [`Auditor::audit`](super::Auditor::audit).
    pub(super) async fn audit(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
    ) -> Result<(), Status> {
        self.auditor
            .audit(command, user, name)
            .await
            .map_err(|error| to_status(&error))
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

fn invalid_token_error() -> Status {
    let reason = "the admin token is missing or wrong";
    to_status(&client_errors::permanent(Code::Unauthenticated, reason))
}
