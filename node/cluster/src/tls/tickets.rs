//! TLS session resumption tickets (RFC 8446, section 2.2). A reconnecting client presents its last
//! ticket, and neither side needs the certificate. Any node in the cluster can decrypt the ticket,
//! because the keys are derived from the cluster token.
//!
//! A ticket is valid on the day of issue and the following day (UTC). Tickets dated tomorrow are
//! also accepted, in case this node's clock is behind. Each ticket has its own key, so no key is
//! used twice.
//!
//! Tickets are issued only for TLS 1.3, where a resumed connection still performs a fresh key
//! exchange, so a token that leaks later cannot be used to decrypt recorded traffic. TLS 1.2 does
//! not offer this protection.

use std::time::{SystemTime, UNIX_EPOCH};

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use ring::hkdf::Prk;
use roost_base::config::Token;
use rustls::ProtocolVersion;
use rustls::server::ProducesTickets;

use super::peer_mtls::root_secret;

const DAY_SECONDS: u32 = 86_400;
/// Purpose label for key derivation (RFC 5869).
const PURPOSE: &[u8] = b"session ticket";
/// Size of the ticket header, which holds the day of issue (days since 1970) and random bytes. The
/// ticket's key is derived from the header.
const HEADER_BYTES: usize = 4 + 16;

/// Issues and decrypts a cluster's session tickets.
#[derive(Debug)]
pub(super) struct Ticketer(Vec<Prk>);

impl Ticketer {
    /// Creates a ticketer that issues tickets with the first token and accepts tickets issued with
    /// any of the tokens. If `tokens` is empty, no other node accepts its tickets.
    pub(super) fn new(tokens: &[Token]) -> Self {
        let secrets = tokens.iter().map(root_secret);
        Self(match tokens {
            [] => vec![root_secret(&Token::generate())],
            _ => secrets.collect(),
        })
    }

    fn seal(&self, today: u32, session: &[u8]) -> Option<Vec<u8>> {
        if session_version(session)? != ProtocolVersion::TLSv1_3 {
            return None;
        }
        let salt = rand::random::<[u8; HEADER_BYTES - 4]>();
        let header = [&today.to_be_bytes()[..], &salt].concat();
        let mut ciphertext = session.to_vec();
        let sealing_key = ticket_key(self.0.first()?, &header)?;
        let result = sealing_key.seal_in_place_append_tag(nonce(), Aad::empty(), &mut ciphertext);
        result.ok()?;
        Some([header, ciphertext].concat())
    }

    fn open(&self, today: u32, ticket: &[u8]) -> Option<Vec<u8>> {
        let (header, ciphertext) = ticket.split_at_checked(HEADER_BYTES)?;
        let day = u32::from_be_bytes(*header.first_chunk()?);
        if day.abs_diff(today) > 1 {
            return None;
        }
        self.0.iter().find_map(|secret| {
            let mut ciphertext = ciphertext.to_vec();
            let plaintext =
                ticket_key(secret, header)?.open_in_place(nonce(), Aad::empty(), &mut ciphertext);
            plaintext.ok().map(|session| session.to_vec())
        })
    }
}

impl ProducesTickets for Ticketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        DAY_SECONDS
    }

    fn encrypt(&self, session: &[u8]) -> Option<Vec<u8>> {
        self.seal(today()?, session)
    }

    fn decrypt(&self, ticket: &[u8]) -> Option<Vec<u8>> {
        self.open(today()?, ticket)
    }
}

fn today() -> Option<u32> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).ok()?;
    u32::try_from(now.as_secs() / u64::from(DAY_SECONDS)).ok()
}

/// Derives the key of the ticket that starts with `header`.
fn ticket_key(secret: &Prk, header: &[u8]) -> Option<LessSafeKey> {
    let info = [PURPOSE, header];
    let key = secret.expand(&info, &AES_256_GCM).ok()?;
    Some(LessSafeKey::new(UnboundKey::from(key)))
}

/// Returns the nonce. A constant nonce is safe because no two tickets share a key.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; 12])
}

/// Extracts the TLS version from a session encoded by rustls. The version follows the optional
/// server name.
fn session_version(session: &[u8]) -> Option<ProtocolVersion> {
    let rest = match session {
        [0, rest @ ..] => rest,
        [1, length, rest @ ..] => rest.get(usize::from(*length)..)?,
        _ => return None,
    };
    let version = u16::from_be_bytes(*rest.first_chunk()?);
    Some(ProtocolVersion::from(version))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use rustls::pki_types::ServerName;
    use rustls::version::{TLS12, TLS13};
    use rustls::{ClientConfig, HandshakeKind, ServerConfig, SupportedProtocolVersion};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::super::public_certificate::Certificate;
    use super::super::self_signed::SelfSigned;
    use super::super::testing::client_builder;
    use super::*;

    /// A TLS 1.3 session without a server name, truncated to the part that the ticketer inspects.
    const SESSION: [u8; 4] = [0, 3, 4, 7];

    fn ticketer<const N: usize>(tokens: [&str; N]) -> Ticketer {
        Ticketer::new(&tokens.map(Token::from))
    }

    #[test]
    fn ticket_is_valid_on_any_node_today_and_tomorrow() {
        let issuer = ticketer(["a"]);
        let other = ticketer(["a"]);
        let ticket = issuer
            .seal(100, &SESSION)
            .expect("failed to seal the ticket");
        for (today, is_valid) in [
            (98, false),
            (99, true),
            (100, true),
            (101, true),
            (102, false),
        ] {
            let plaintext = other.open(today, &ticket);
            assert_eq!(plaintext.is_some(), is_valid, "{today}");
        }
        assert_eq!(other.open(100, &ticket).as_deref(), Some(&SESSION[..]));
        assert_ne!(issuer.seal(100, &SESSION), issuer.seal(100, &SESSION));
    }

    #[test]
    fn rejects_foreign_truncated_or_tampered_tickets() {
        let ticket = ticketer(["a"])
            .seal(100, &SESSION)
            .expect("failed to seal the ticket");
        assert_eq!(ticketer(["b"]).open(100, &ticket), None);
        assert_eq!(ticketer([]).open(100, &ticket), None);
        assert!(
            ticketer(["b", "a"]).open(100, &ticket).is_some(),
            "the ticket should stay valid during token rotation"
        );
        for length in 0..ticket.len() {
            assert_eq!(ticketer(["a"]).open(100, &ticket[..length]), None);
        }
        for index in 0..ticket.len() {
            let mut tampered = ticket.clone();
            tampered[index] ^= 1;
            assert_eq!(
                ticketer(["a"]).open(100, &tampered),
                None,
                "tampering with byte {index} was not detected"
            );
        }
    }

    /// Creates a node's listener configuration with the given certificate.
    async fn listener_config(
        files: &SelfSigned,
        tokens: &[Token],
    ) -> (Arc<Certificate>, Arc<ServerConfig>) {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let chain = dir.path().join("tls.crt");
        let key = dir.path().join("tls.key");
        std::fs::write(&chain, &files.certificate).expect("failed to write the file");
        std::fs::write(&key, &files.key).expect("failed to write the file");
        let certificate = Certificate::load(chain, key, tokens)
            .await
            .expect("failed to load the certificate");
        let config = certificate.server_config(&["h2"]);
        (certificate, config)
    }

    /// Connects and reads one byte, which ensures that the session ticket has arrived.
    async fn connect(client: &Arc<ClientConfig>, server: &Arc<ServerConfig>) -> HandshakeKind {
        let (client_io, server_io) = tokio::io::duplex(1 << 16);
        let name = ServerName::try_from("roost.example").expect("the name should be valid");
        let server_side = async {
            let accepted = TlsAcceptor::from(Arc::clone(server))
                .accept(server_io)
                .await;
            accepted
                .expect("the server handshake failed")
                .write_all(b"!")
                .await
        };
        let client_side = async {
            let connecting = TlsConnector::from(Arc::clone(client)).connect(name, client_io);
            let mut stream = connecting.await.expect("the client handshake failed");
            stream
                .read_u8()
                .await
                .expect("failed to read from the server");
            stream
                .get_ref()
                .1
                .handshake_kind()
                .expect("the handshake is complete")
        };
        let (server_side, kind) = tokio::join!(server_side, client_side);
        server_side.expect("the server failed to write");
        kind
    }

    /// After a rolling update, all clients reconnect, most of them to a different node.
    #[tokio::test]
    async fn client_resumes_session_on_another_node() {
        let files = SelfSigned::generate().expect("failed to generate a certificate");
        let cluster_tokens = [Token::from("a")];
        let other_tokens = [Token::from("b")];
        let (certificate, first) = listener_config(&files, &cluster_tokens).await;
        let (_, second) = listener_config(&files, &cluster_tokens).await;
        let (_, other_cluster) = listener_config(&files, &other_tokens).await;
        let client = |version: &'static SupportedProtocolVersion| {
            let client = client_builder(version).dangerous();
            let builder = client.with_custom_certificate_verifier(Arc::clone(&certificate) as _);
            Arc::new(builder.with_no_client_auth())
        };
        let tls13_client = client(&TLS13);
        assert_eq!(connect(&tls13_client, &first).await, HandshakeKind::Full);
        assert_eq!(
            connect(&tls13_client, &second).await,
            HandshakeKind::Resumed
        );
        assert_eq!(
            connect(&tls13_client, &other_cluster).await,
            HandshakeKind::Full
        );
        let tls12_client = client(&TLS12);
        assert_eq!(connect(&tls12_client, &first).await, HandshakeKind::Full);
        assert_eq!(connect(&tls12_client, &second).await, HandshakeKind::Full);
    }
}
