//! Exit codes, and the mapping from errors to exit codes and messages.

use std::time::Duration;
use std::{fmt, io};

use roost_admin_client::AdminError;
use roost_client::{Code, ConnectionState, CredentialsError, Error, ServerError};

pub(crate) const HELP: &str = "\
Exit codes:
  0   success
  1   rejected permanently (the error message gives the reason)
  2   internal error
  3   the cluster is degraded (`roost status --check`)
  4   timed out or rate limited; retry with the same id, as messages may have been accepted
  64  invalid usage or configuration
  69  no server is reachable, or a shard is unavailable
  77  invalid or missing credentials, PIN or admin token";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Exit {
    Done,
    Rejected,
    Internal,
    Degraded,
    TimedOut,
    Usage,
    Unavailable,
    Credentials,
}

impl Exit {
    pub(crate) fn code(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Rejected => 1,
            Self::Internal => 2,
            Self::Degraded => 3,
            Self::TimedOut => 4,
            Self::Usage => 64,
            Self::Unavailable => 69,
            Self::Credentials => 77,
        }
    }

    fn from_rejection(rejection: &ServerError) -> Self {
        match rejection.code {
            Code::Unauthenticated
            | Code::RegisteredElsewhere
            | Code::DeviceWiped
            | Code::Forbidden
            | Code::WrongPin
            | Code::PinExpired
            | Code::Locked => Self::Credentials,
            Code::Unavailable => Self::Unavailable,
            Code::Internal => Self::Internal,
            _ if rejection.retryable => Self::TimedOut,
            _ => Self::Rejected,
        }
    }
}

/// A command failure: a one-line message for users and an exit code for scripts.
#[derive(Debug)]
pub(crate) struct Failure {
    exit: Exit,
    message: String,
}

impl Failure {
    pub(crate) fn new(exit: Exit, message: impl Into<String>) -> Self {
        Self {
            exit,
            message: message.into(),
        }
    }

    pub(crate) fn internal(message: impl Into<String>) -> Self {
        Self::new(Exit::Internal, message)
    }

    pub(crate) fn usage(message: impl Into<String>) -> Self {
        Self::new(Exit::Usage, message)
    }

    /// Creates a timeout failure. `connection_state` is the client's last known state, which
    /// determines whether the cluster is reported as unavailable.
    pub(crate) fn timed_out(message: &str, connection_state: Option<&ConnectionState>) -> Self {
        let is_quorum_lost = |rejection: &ServerError| rejection.code == Code::Unavailable;
        match connection_state {
            None => Self::new(Exit::TimedOut, message),
            Some(ConnectionState::Rejected(rejection)) if !is_quorum_lost(rejection) => {
                Self::new(Exit::TimedOut, format!("{message} ({rejection})"))
            }
            Some(ConnectionState::Rejected(rejection)) => Self::new(
                Exit::Unavailable,
                format!("{message}: the shard has no quorum ({rejection}); see `roost status`"),
            ),
            Some(ConnectionState::Disconnected(reason)) => Self::new(
                Exit::Unavailable,
                format!(
                    "{message}: no server is reachable ({reason}); check --server, or start \
                     `roost dev`"
                ),
            ),
        }
    }

    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Always print a single line, even if the server's message has several.
        for (i, line) in self.message.lines().enumerate() {
            if i > 0 {
                f.write_str(" ")?;
            }
            f.write_str(line.trim())?;
        }
        Ok(())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let exit = match &error {
            Error::Unauthenticated(_) => Exit::Credentials,
            Error::Rejected(rejection) => return rejection.clone().into(),
            Error::Displaced => Exit::Rejected,
            Error::SessionTerminated(rejection) => Exit::from_rejection(rejection),
            Error::Unreachable(_) => Exit::Unavailable,
            Error::Invalid(_) => Exit::Usage,
            _ => Exit::Internal,
        };
        Self::new(exit, error.to_string())
    }
}

impl From<ServerError> for Failure {
    fn from(rejection: ServerError) -> Self {
        let mut message = rejection.to_string();
        if rejection.code == Code::Unavailable {
            message += "; check --server, or start `roost dev`";
        }
        // Omit delays of less than a second, which only matter for automated retries.
        let delay = rejection.retry_after.map_or(0, |delay| delay.as_secs());
        if delay > 0 {
            let delay = humantime::format_duration(Duration::from_secs(delay));
            message += &format!("; try again in {delay}");
        }
        Self::new(Exit::from_rejection(&rejection), message)
    }
}

impl From<AdminError> for Failure {
    fn from(error: AdminError) -> Self {
        let exit = match &error {
            AdminError::Unauthenticated(_) => Exit::Credentials,
            AdminError::Rejected(_) => Exit::Rejected,
            AdminError::Unavailable(rejection) if rejection.code == Code::Unavailable => {
                Exit::Unavailable
            }
            // The server is overloaded, and the client has already retried until its timeout.
            AdminError::Unavailable(_) => Exit::TimedOut,
            AdminError::Invalid(_) => Exit::Usage,
            _ => Exit::Internal,
        };
        let hint = match exit {
            Exit::Credentials => "; check --admin-token",
            Exit::Unavailable => "; check --server, or start `roost dev`",
            _ => "",
        };
        Self::new(exit, format!("{error}{hint}"))
    }
}

impl From<CredentialsError> for Failure {
    fn from(error: CredentialsError) -> Self {
        let exit = match &error {
            CredentialsError::InvalidName(_)
            | CredentialsError::Ambiguous { .. }
            | CredentialsError::AlreadyExists(_) => Exit::Usage,
            _ => Exit::Credentials,
        };
        Self::new(exit, error.to_string())
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::internal(format!("failed to write output: {error}"))
    }
}
