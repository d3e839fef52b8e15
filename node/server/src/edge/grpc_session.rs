//! The native client protocol: each session is one bidirectional stream.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use roost_base::logging::Throttle;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::session::FrameReadError;
use roost_proto::status::is_malformed;
use roost_proto::v1::messaging_server::Messaging;
use roost_proto::v1::{ClientFrame, Code, ServerFrame};
use tonic::{Request, Response, Status, Streaming};

use super::to_status;

/// The messaging service.
pub struct MessagingService {
    services: Arc<ServiceHandle>,
}

impl MessagingService {
    /// Creates the service. It rejects sessions until the node has joined its cluster.
    #[must_use]
    pub fn new(services: Arc<ServiceHandle>) -> Self {
        Self { services }
    }
}

#[tonic::async_trait]
impl Messaging for MessagingService {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<ServerFrame, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<ClientFrame>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let sessions = self
            .services
            .sessions()
            .map_err(|error| to_status(&error))?;
        let connection = Connection::from_extensions(request.extensions());
        let frames = sessions.spawn(request.into_inner().map_err(classify_error), connection);
        Ok(Response::new(Box::pin(frames.map(Ok))))
    }
}

/// Classifies the error that ended a client's stream as an undecodable frame or a lost connection.
fn classify_error(status: Status) -> FrameReadError {
    static MALFORMED_LOG_THROTTLE: Throttle = Throttle::new();
    if !is_malformed(&status) {
        return FrameReadError::Connection;
    }
    let code = match status.code() {
        tonic::Code::OutOfRange => Code::TooLarge,
        _ => Code::Invalid,
    };
    // The decoder's message may contain bytes from the frame, so it is sent to the client but not
    // logged.
    if let Some(frames) = MALFORMED_LOG_THROTTLE.record() {
        let code = code.as_str_name();
        tracing::warn!(
            frames,
            code,
            "received client frames that cannot be decoded"
        );
    }
    FrameReadError::Frame(client_errors::permanent(code, status.message()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Only decoder errors count as the client's fault. The statuses are built the way tonic builds
    /// them.
    #[test]
    fn connection_error_is_not_reported_as_malformed_frame() {
        let code = |status| match classify_error(status) {
            FrameReadError::Frame(error) => Some(error.code()),
            FrameReadError::Connection => None,
        };
        assert_eq!(
            code(Status::internal("invalid varint")),
            Some(Code::Invalid)
        );
        assert_eq!(code(Status::out_of_range("9 MiB")), Some(Code::TooLarge));
        let reset = io::Error::from(io::ErrorKind::ConnectionReset);
        assert_eq!(code(Status::from_error(Box::new(reset))), None);
    }
}
