//! Fuzz target for the first bytes of a connection, which may start a TLS handshake, HTTP/2, or
//! neither.

use std::cell::OnceCell;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::server::conn::http2::Builder;
use hyper_util::rt::TokioTimer;
use roost_cluster::listener::http2::{Http2Server, StreamExecutor};
use roost_cluster::listener::{Listener, ListenerLimits};
use roost_cluster::tls::public_certificate::Certificate;
use roost_cluster::tls::self_signed::SelfSigned;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

use crate::block_on;

/// Time after which a connection that is still open counts as hung.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

thread_local! {
    /// The plaintext and TLS ports.
    static PORTS: OnceCell<[SocketAddr; 2]> = const { OnceCell::new() };
}

/// Sends the input to both ports and shuts down the write side. The node must then close the
/// connection.
pub(crate) fn run(input: &[u8]) {
    let ports = PORTS.with(|ports| *ports.get_or_init(|| block_on(serve())));
    block_on(async {
        for port in ports {
            let exchange = async {
                let mut stream = TcpStream::connect(port)
                    .await
                    .expect("failed to connect to the port");
                // The node may close the connection at any point.
                let _ = stream.write_all(input).await;
                let _ = stream.shutdown().await;
                let _ = stream.read_to_end(&mut Vec::new()).await;
            };
            let result = tokio::time::timeout(CLOSE_TIMEOUT, exchange).await;
            assert!(result.is_ok(), "the node did not close the connection");
        }
    });
}

async fn serve() -> [SocketAddr; 2] {
    let directory = tempfile::tempdir().expect("failed to create a temp directory");
    let [certificate, key] = ["tls.crt", "tls.key"].map(|name| directory.path().join(name));
    let self_signed = SelfSigned::generate().expect("failed to generate a certificate");
    std::fs::write(&certificate, self_signed.certificate).expect("failed to write the file");
    std::fs::write(&key, self_signed.key).expect("failed to write the file");
    let certificate = Certificate::load(certificate, key, &[])
        .await
        .expect("failed to load the certificate");
    [None, Some(certificate.server_config(&["h2"]))].map(|tls| {
        let limits = ListenerLimits {
            connections_max: 100,
            first_request_timeout: CLOSE_TIMEOUT * 2,
        };
        let listener = Listener::bind("client", ([127, 0, 0, 1], 0).into(), limits);
        let listener = listener.expect("failed to bind a port");
        let address = listener
            .address()
            .expect("failed to get the listen address");
        let mut builder = Builder::new(StreamExecutor);
        builder.timer(TokioTimer::new());
        let server = Arc::new(Http2Server::new(
            builder,
            Routes::default(),
            tls,
            CancellationToken::new(),
        ));
        tokio::spawn(server.serve(listener));
        address
    })
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    vec![
        client_hello(),
        http2(),
        b"GET / HTTP/1.1\r\nHost: roost\r\n\r\n".to_vec(),
    ]
}

/// Builds an HTTP/2 (RFC 9113) preface, settings, and a request from HPACK's static table: GET,
/// http and the path /.
fn http2() -> Vec<u8> {
    let mut bytes = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    bytes.extend([0, 0, 6, 4, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 100]);
    bytes.extend([0, 0, 3, 1, 5, 0, 0, 0, 1, 0x82, 0x86, 0x84]);
    bytes
}

/// Builds a TLS 1.3 ClientHello (RFC 8446, section 4.1.2).
fn client_hello() -> Vec<u8> {
    /// Prefixes `content` with its length, encoded in `length_bytes` bytes.
    fn length_prefixed(length_bytes: usize, content: &[u8]) -> Vec<u8> {
        let length = (content.len() as u32).to_be_bytes();
        [&length[4 - length_bytes..], content].concat()
    }
    let extension = |kind: u16, content: &[u8]| {
        [&kind.to_be_bytes()[..], &length_prefixed(2, content)].concat()
    };
    let key_share = [&[0, 29][..], &length_prefixed(2, &[9; 32])].concat();
    let extensions = [
        extension(43, &length_prefixed(1, &[3, 4])),
        extension(10, &length_prefixed(2, &[0, 29])),
        extension(13, &length_prefixed(2, &[4, 3, 8, 4])),
        extension(16, &length_prefixed(2, &length_prefixed(1, b"h2"))),
        extension(51, &length_prefixed(2, &key_share)),
    ]
    .concat();
    // Version, random bytes, no session, one cipher suite, no compression.
    let hello = [
        &[3, 3][..],
        &[7; 32],
        &[0],
        &length_prefixed(2, &[0x13, 1]),
        &length_prefixed(1, &[0]),
        &length_prefixed(2, &extensions),
    ]
    .concat();
    let handshake = [&[1][..], &length_prefixed(3, &hello)].concat();
    [&[22, 3, 1][..], &length_prefixed(2, &handshake)].concat()
}
