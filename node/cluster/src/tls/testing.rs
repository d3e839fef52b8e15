//! In-memory TLS handshakes for tests.

use std::io;
use std::sync::Arc;

use rcgen::CertifiedKey;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use rustls::{
    ClientConfig, ClientConnection, ConfigBuilder, Error, ServerConfig, ServerConnection,
    SupportedProtocolVersion, WantsVerifier,
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

/// Returns a builder for a client that supports a single TLS version.
pub(super) fn client_builder(
    version: &'static SupportedProtocolVersion,
) -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder_with_provider(super::crypto_provider())
        .with_protocol_versions(&[version])
        .expect("the TLS version should be supported")
}

/// Performs a handshake. Returns the state of both ends, or the error of the end that rejected it.
pub(super) async fn handshake(
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
    name: ServerName<'static>,
) -> Result<(ClientConnection, ServerConnection), Error> {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let (client, server) = tokio::join!(
        TlsConnector::from(client).connect(name, client_io),
        TlsAcceptor::from(server).accept(server_io)
    );
    match (client, server) {
        (Ok(client), Ok(server)) => Ok((client.into_inner().1, server.into_inner().1)),
        (client, server) => Err(root_cause(client.err(), server.err())),
    }
}

/// Returns the error of the side that rejected the handshake. The other side reports only the alert
/// that it received, or no error yet.
fn root_cause(client: Option<io::Error>, server: Option<io::Error>) -> Error {
    let errors = [client, server].into_iter().flatten();
    let mut errors = errors.filter_map(|error| error.downcast::<Error>().ok());
    errors
        .find(|error| !matches!(error, Error::AlertReceived(_)))
        .expect("one side should have rejected the handshake")
}

/// Generates a self-signed certificate and its key.
pub(super) fn self_signed(name: String) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let CertifiedKey { cert, signing_key } =
        rcgen::generate_simple_self_signed([name]).expect("the name should be valid");
    (cert.der().clone(), signing_key.into())
}
