//! Tests for the client library's verification of a public listener's certificate.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use roost_admin_client::{Admin, AdminError};
use roost_client::{Client, ConnectionState, Credentials, Options, Trust};
use rustls::crypto::ring::{self, kx_group};
use rustls::{ClientConfig, HandshakeKind, NamedGroup};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::TcpListenerStream;

use super::public_certificate::Certificate;
use super::self_signed::{SelfSigned, encode_pem};
use super::testing::handshake;

/// Timeout for a response.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Generates a certificate authority.
fn generate_authority() -> CertifiedIssuer<'static, KeyPair> {
    let mut parameters = CertificateParams::default();
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    let key = KeyPair::generate().expect("failed to generate a key");
    CertifiedIssuer::self_signed(parameters, key).expect("failed to sign the certificate")
}

/// Issues a certificate for `name` that is valid until the end of `last_year`.
fn issue_certificate(
    issuer: &CertifiedIssuer<'static, KeyPair>,
    name: &str,
    last_year: i32,
) -> SelfSigned {
    let mut parameters =
        CertificateParams::new([name.to_owned()]).expect("the name should be valid");
    parameters.not_after = rcgen::date_time_ymd(last_year, 12, 31);
    let key = KeyPair::generate().expect("failed to generate a key");
    let certificate = parameters
        .signed_by(&key, issuer)
        .expect("failed to sign the certificate");
    SelfSigned {
        certificate: encode_pem("CERTIFICATE", certificate.der()),
        key: encode_pem("PRIVATE KEY", key.serialized_der()),
    }
}

/// Serves gRPC with the given certificate, but none of Roost's services.
async fn serve(dir: &Path, files: &SelfSigned) -> SocketAddr {
    let chain = dir.join("tls.crt");
    let key = dir.join("tls.key");
    fs::write(&chain, &files.certificate).expect("failed to write the file");
    fs::write(&key, &files.key).expect("failed to write the file");
    let certificate = Certificate::load(chain, key, &[])
        .await
        .expect("failed to load the certificate");
    let acceptor = TlsAcceptor::from(certificate.server_config(&["h2"]));
    let listener = TcpListener::bind("127.0.0.1:0")
        .await
        .expect("failed to bind a port");
    let address = listener.local_addr().expect("the listener should be bound");
    let connections = TcpListenerStream::new(listener)
        .and_then(move |stream| acceptor.accept(stream))
        .filter(|accepted| std::future::ready(accepted.is_ok()));
    let (_, health) = tonic_health::server::health_reporter();
    let server = tonic::transport::Server::builder().add_service(health);
    tokio::spawn(server.serve_with_incoming(connections));
    address
}

/// Connects with a client that trusts `ca`, and returns the reason why it fails to open a session.
async fn disconnect_reason(dir: &Path, server_cert: &SelfSigned, ca: &str) -> String {
    let address = serve(dir, server_cert).await;
    let file = dir.join("ca.pem");
    fs::write(&file, ca).expect("failed to write the file");
    let credentials = Credentials {
        user: "alice".to_owned(),
        device: 1,
        device_name: "phone".to_owned(),
        key: Bytes::from_static(b"key"),
    };
    let options = Options::new(vec![format!("https://{address}")], credentials).ca_file(file);
    let client = Client::connect(options).expect("the options should be valid");
    let state = tokio::time::timeout(TIMEOUT, client.wait_for_problem()).await;
    match state.expect("the client should report its state") {
        Some(ConnectionState::Disconnected(reason)) => reason,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn client_verifies_certificate() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let authority = generate_authority();
    let ca = &encode_pem("CERTIFICATE", authority.der());
    let valid = issue_certificate(&authority, "127.0.0.1", 4000);
    let expired = issue_certificate(&authority, "127.0.0.1", 2020);
    let wrong_name = issue_certificate(&authority, "roost.example", 4000);
    let self_signed = SelfSigned::generate().expect("failed to generate a certificate");
    // The TLS handshake succeeds, but the server does not implement the client service.
    let accepted = "does not serve this call";
    for (server_cert, ca, expected) in [
        (&valid, ca, accepted),
        (&self_signed, ca, "UnknownIssuer"),
        (&expired, ca, "expired"),
        (&wrong_name, ca, "not valid for name"),
        // The CA file contains the server's own certificate.
        (&self_signed, &self_signed.certificate, accepted),
        (&wrong_name, &wrong_name.certificate, accepted),
        (&wrong_name, &self_signed.certificate, "UnknownIssuer"),
    ] {
        let reason = disconnect_reason(dir.path(), server_cert, ca).await;
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
}

#[tokio::test]
async fn rejects_ca_file_without_certificates() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let file = dir.path().join("empty.pem");
    fs::write(&file, "").expect("failed to write the file");
    for file in [file, dir.path().join("missing.pem")] {
        let admin = Admin::new(vec!["https://127.0.0.1:1".to_owned()], "token");
        let admin = admin.expect("the address should be valid");
        let response = admin.trust(Trust::File(file)).status().await;
        assert!(matches!(response, Err(AdminError::Invalid(_))));
    }
}

/// The handshake takes only one round trip and avoids expensive elliptic curves, which matters on
/// phones. Like browsers and phones, the test client supports P-384 but offers X25519 first.
#[tokio::test]
async fn handshake_takes_one_round_trip() {
    let dir = tempfile::tempdir().expect("failed to create a temporary directory");
    let files = SelfSigned::generate().expect("failed to generate a certificate");
    let chain = dir.path().join("tls.crt");
    let key = dir.path().join("tls.key");
    fs::write(&chain, &files.certificate).expect("failed to write the file");
    fs::write(&key, &files.key).expect("failed to write the file");
    let certificate = Certificate::load(chain, key, &[])
        .await
        .expect("failed to load the certificate");
    #[expect(deprecated, reason = "ring has no post-quantum algorithms yet")]
    let mut provider = ring::default_provider();
    provider.kx_groups = vec![kx_group::X25519, kx_group::SECP384R1];
    let client = ClientConfig::builder_with_provider(Arc::new(provider));
    let client = client
        .with_safe_default_protocol_versions()
        .expect("the TLS versions should be supported");
    let client = client
        .dangerous()
        .with_custom_certificate_verifier(Arc::clone(&certificate) as _);
    let client = Arc::new(client.with_no_client_auth());
    let name = "localhost".try_into().expect("the name should be valid");
    let (client, _) = handshake(client, certificate.server_config(&[]), name)
        .await
        .expect("the handshake should succeed");
    assert_eq!(client.handshake_kind(), Some(HandshakeKind::Full));
    let group = client
        .negotiated_key_exchange_group()
        .expect("a key exchange group should have been negotiated");
    assert_eq!(group.name(), NamedGroup::X25519);
}
