//! Records the commands of administrators and service accounts, and users' wipes, in the audit log.

pub mod moderation;
mod writer;

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use roost_base::audit_log::{
    self, Action, AuditLog, AuditRecord, Outcome, Position, RevokedTokens,
};
use roost_base::ids::UserId;
use roost_cluster::router::client_errors;
use roost_proto::peer::{
    AccountState, ReadAccount, ReadLogPosition, shard_request, shard_response,
};
use roost_proto::storage::command::Command;
use roost_proto::v1::{Code, Error};

use self::writer::AuditWriter;
use crate::service_handle::ServiceHandle;

/// Timeout for a shard to respond. An operator's client waits slightly longer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);

/// Timeout for writing a line to the audit log. The command fails if it expires.
const AUDIT_LOG_TIMEOUT: Duration = Duration::from_secs(3);

/// Handle to a node's audit log. Clones share one writer.
#[derive(Clone)]
pub struct Auditor {
    services: Arc<ServiceHandle>,
    log: AuditWriter,
}

impl Auditor {
    /// Starts the writer.
    #[must_use]
    pub fn start(services: Arc<ServiceHandle>) -> Self {
        Self {
            log: AuditWriter::start(AuditLog::new(&services.context.config.data_dir)),
            services,
        }
    }

    /// Writes a command to the audit log. If this fails, the caller must not execute the command.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the log cannot be written.
    pub async fn audit(
        &self,
        command: Action,
        user: Option<&UserId>,
        name: &str,
    ) -> Result<(), Error> {
        self.write_request(self.record(command, user, name)).await
    }

    async fn write_request(&self, line: AuditRecord) -> Result<(), Error> {
        let result = self.write_line(line).await;
        result.map_err(|reason| audit_log_error("was not executed", &reason))
    }

    /// Executes an account change, writing one audit log line before it (the request) and one after
    /// it (the outcome). Reports success only if both lines are written.
    ///
    /// # Errors
    /// The error of `change`, or `UNAVAILABLE` if the log cannot be written.
    pub async fn with_audit<T>(
        &self,
        command: Action,
        user: &UserId,
        name: &str,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let mut device = None;
        if command == Action::RemoveDevice {
            let mut devices = self.account(user).await?.devices.into_iter();
            device = devices.find(|it| it.name == name).map(|it| it.device);
        }
        let request = AuditRecord {
            device,
            ..self.record(command, Some(user), name)
        };
        self.execute(request, user, change).await
    }

    /// Proposes a command of an app's backend for `subject`, and logs it as
    /// [`with_audit`](Self::with_audit) does if it is [moderation](moderation::of).
    pub(crate) async fn with_moderation_audit<F: Future<Output = Result<(), Error>>>(
        &self,
        subject: &UserId,
        command: Command,
        propose: impl FnOnce(Command) -> F,
    ) -> Result<(), Error> {
        let Some((kind, replay)) = moderation::of(&command) else {
            return propose(command).await;
        };
        let request = AuditRecord {
            change: moderation::seal(&self.services.context.placement().secret, replay),
            ..self.record(Action::Moderate, Some(subject), kind)
        };
        self.execute(request, subject, propose(command)).await
    }

    /// Logs that a user has wiped a device. Unlike an administrator's command, a wipe must not fail
    /// because the log does, so it is only logged afterward.
    pub(crate) async fn record_wipe(&self, user: &UserId, device: u32) {
        let position = self.log_position(user).await;
        let line = AuditRecord {
            device: Some(device),
            outcome: position.ok().map(Outcome::Done),
            ..self.record(Action::WipeDevice, Some(user), "")
        };
        // A failure has been logged.
        drop(self.write_line(line).await);
    }

    async fn execute<T>(
        &self,
        request: AuditRecord,
        user: &UserId,
        change: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let command = request.command;
        self.write_request(request.clone()).await?;
        let result = change.await;
        let (outcome, revoked_tokens) = match &result {
            Ok(_) => (
                Outcome::Done(self.log_position(user).await?),
                self.revoked_tokens(command, user).await?,
            ),
            // These errors guarantee that the command was not applied.
            Err(error) if !error.retryable && error.code() != Code::Internal => {
                (Outcome::Rejected, None)
            }
            Err(_) => return result,
        };
        let line = AuditRecord {
            time: self.time(),
            outcome: Some(outcome),
            revoked_tokens,
            ..request
        };
        let write_result = self.write_line(line).await;
        let value = result?;
        write_result.map_err(|reason| {
            audit_log_error("was executed but not logged, so run it again", &reason)
        })?;
        Ok(value)
    }

    async fn log_position(&self, user: &UserId) -> Result<Position, Error> {
        let router = &self.services.sessions()?.router;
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
            Err(error) => Err(client_errors::from_router(&error)),
        }
    }

    /// Returns the tokens that a command has revoked. A backup does not know which were used later.
    async fn revoked_tokens(
        &self,
        command: Action,
        user: &UserId,
    ) -> Result<Option<RevokedTokens>, Error> {
        let revokes = matches!(command, Action::RemoveAccount | Action::RemoveAllDevices);
        if !revokes || !UserId::is_app_user(user.as_str()) {
            return Ok(None);
        }
        let tokens = self.account(user).await?.revoked_tokens;
        Ok(tokens.map(|tokens| RevokedTokens {
            issued_before_ms: tokens.issued_before_ms,
            hashes: tokens.hashes,
        }))
    }

    /// Reads an account's devices and status.
    ///
    /// # Errors
    /// `UNAVAILABLE` if its shard does not respond.
    pub async fn account(&self, user: &UserId) -> Result<AccountState, Error> {
        let router = &self.services.sessions()?.router;
        let read = shard_request::Request::ReadAccount(ReadAccount {
            user: user.to_string(),
        });
        match router
            .request(router.shard_of(user), read, REQUEST_TIMEOUT)
            .await
        {
            Ok(shard_response::Response::Account(account)) => Ok(account),
            Ok(_) => Err(unexpected_response()),
            Err(error) => Err(client_errors::from_router(&error)),
        }
    }

    /// Returns the line for a request.
    fn record(&self, command: Action, user: Option<&UserId>, name: &str) -> AuditRecord {
        let secret = &self.services.context.placement().secret;
        AuditRecord {
            time: self.time(),
            command,
            account: user.map_or_else(String::new, |user| {
                audit_log::audit_id(secret, user.as_str())
            }),
            name: name.to_owned(),
            device: None,
            change: String::new(),
            outcome: None,
            revoked_tokens: None,
            replayed_at: None,
        }
    }

    fn time(&self) -> String {
        let time = UNIX_EPOCH + Duration::from_millis((self.services.context.wall_clock)());
        humantime::format_rfc3339_millis(time).to_string()
    }

    /// Appends a line to the audit log. Returns an error message if the line is not on disk within
    /// [`AUDIT_LOG_TIMEOUT`].
    async fn write_line(&self, line: AuditRecord) -> Result<(), String> {
        let command = line.command;
        let reason = match tokio::time::timeout(AUDIT_LOG_TIMEOUT, self.log.append(line)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(reason)) => reason,
            Err(_) => "the disk is not responding".to_owned(),
        };
        tracing::error!(reason, ?command, "failed to write admin.log");
        Err(reason)
    }
}

fn unexpected_response() -> Error {
    client_errors::permanent(Code::Internal, "a node sent an unexpected response")
}

fn audit_log_error(consequence: &str, reason: &str) -> Error {
    let message = format!(
        "the command {consequence}: this node cannot write admin.log ({reason}). Free up space \
         on its disk, or use another node"
    );
    client_errors::retryable(Code::Unavailable, &message, 0)
}
