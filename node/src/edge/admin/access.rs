//! Checks the admin token of each call, and writes the call to the administrators' log.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use futures::{Stream, StreamExt as _};
use roost_proto::v1::Code;
use tonic::{Request, Response, Status};

use super::{AdminService, Answered, LOG_WITHIN};
use crate::admin_log::{self, Action, Line};
use crate::auth;
use crate::context::NodeContext;
use crate::edge::status_of;
use crate::listener::Connection;
use crate::router::refusal;
use crate::types::UserId;

impl AdminService {
    pub(super) async fn check<T>(&self, request: Request<T>) -> Result<T, Status> {
        let connection = Connection::of(request.extensions());
        connection.has_asked();
        let authorization = request
            .metadata()
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        if auth::admin_is_welcome(authorization, &self.router()?.placement().admin_token_hash) {
            connection.has_logged_in();
            Ok(request.into_inner())
        } else {
            if let Some(calls) = self.refusals.count() {
                self.note(Action::Refused, None, &calls.to_string()).await;
            }
            Err(wrong_token())
        }
    }

    /// Writes a command to the administrators' log. If that fails, the command is carried out all the same.
    pub(super) async fn note(&self, command: Action, user: Option<&UserId>, name: &str) {
        self.write_line(command, user, name, false).await;
    }

    /// Carries out a change of an account between two lines of the log: that it is asked for, and that it is done.
    pub(super) async fn logged<T>(
        &self,
        command: Action,
        user: &UserId,
        name: &str,
        change: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        self.write_line(command, Some(user), name, false).await;
        let done = change.await?;
        self.write_line(command, Some(user), name, true).await;
        Ok(done)
    }

    async fn write_line(&self, command: Action, user: Option<&UserId>, name: &str, is_done: bool) {
        let context = &self.gate.context;
        let secret = &context.placement().secret;
        let time = UNIX_EPOCH + Duration::from_millis((context.wall)());
        let line = Line {
            time: humantime::format_rfc3339_millis(time).to_string(),
            command,
            account: user.map_or_else(String::new, |user| {
                admin_log::name_of(secret, user.as_str())
            }),
            name: name.to_owned(),
            is_done,
        };
        let log = Arc::clone(&self.log);
        let written = tokio::task::spawn_blocking(move || {
            if let Err(error) = log.append(&line) {
                tracing::error!(%error, ?command, "a command is missing in admin.log");
            }
        });
        drop(tokio::time::timeout(LOG_WITHIN, written).await);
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

fn wrong_token() -> Status {
    let why = "the admin token is missing or wrong; see --admin-token";
    status_of(&refusal::last(Code::Unauthenticated, why))
}
