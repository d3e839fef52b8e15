//! The native client protocol: each session is one bidirectional stream.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt as _, TryStreamExt as _};
use roost_base::telemetry::Throttle;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::service_handle::Gate;
use roost_messaging::session::Broken;
use roost_proto::status::is_malformed;
use roost_proto::v1::messaging_server::Messaging;
use roost_proto::v1::{ClientFrame, Code, ServerFrame};
use tonic::{Request, Response, Status, Streaming};

use super::status_of;

/// The messaging service.
pub struct MessagingService {
    gate: Arc<Gate>,
}

impl MessagingService {
    /// Rejects sessions until the node has joined its cluster.
    #[must_use]
    pub fn new(gate: Arc<Gate>) -> Self {
        Self { gate }
    }
}

#[tonic::async_trait]
impl Messaging for MessagingService {
    type SessionStream = Pin<Box<dyn Stream<Item = Result<ServerFrame, Status>> + Send>>;

    async fn session(
        &self,
        request: Request<Streaming<ClientFrame>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        let sessions = self.gate.sessions().map_err(|error| status_of(&error))?;
        let connection = Connection::of(request.extensions());
        let frames = sessions.spawn(request.into_inner().map_err(broken), connection);
        Ok(Response::new(Box::pin(frames.map(Ok))))
    }
}

/// Why a client's stream ended: an undecodable frame, or a broken connection.
fn broken(status: Status) -> Broken {
    static MALFORMED: Throttle = Throttle::new();
    if !is_malformed(&status) {
        return Broken::Connection;
    }
    let code = match status.code() {
        tonic::Code::OutOfRange => Code::TooLarge,
        _ => Code::Invalid,
    };
    // The decoder's message may contain bytes of the frame. It is sent to the client and not logged.
    if let Some(frames) = MALFORMED.count() {
        let code = code.as_str_name();
        tracing::warn!(frames, code, "clients sent frames that cannot be decoded");
    }
    Broken::Frame(client_errors::last(code, status.message()))
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;

    /// Goal: only errors of the decoder count as the client's fault. Method: statuses as tonic makes them.
    #[test]
    fn a_connection_that_breaks_is_no_malformed_frame() {
        let code = |status| match broken(status) {
            Broken::Frame(error) => Some(error.code()),
            Broken::Connection => None,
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
