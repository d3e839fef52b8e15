//! Mutual TLS between nodes, based on the cluster token instead of certificate files.
//!
//! Every node derives the same certificate authority from the token, and issues itself a
//! certificate for its node id. Each side verifies that its peer's certificate was issued by an
//! authority derived from an accepted token. The client also verifies that it reached the intended
//! node, and the server learns the client's id from the certificate. A process without the token
//! can therefore neither eavesdrop nor join, and no node can be mistaken for another.
//!
//! A token must contain 32 random bytes, because any host that can reach the port can obtain a
//! certificate signed with the derived key and use it to brute-force the token offline.
//!
//! The certificates are valid from 1970 to 4096, because a node's clock may be wrong. To rotate the
//! token without downtime, do three rolling restarts: append the new token to the list, then move
//! it to the front, then remove the old token.

use std::sync::Arc;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, PKCS_ED25519,
};
use ring::hkdf::{HKDF_SHA256, Prk, Salt};
use roost_base::config::Token;
use roost_base::failpoints;
use roost_base::ids::NodeId;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::version::{TLS12, TLS13};
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig};
use webpki::EndEntityCert;

use super::crypto_provider;
use super::self_signed::LOOPBACK;

/// The only protocol used between nodes.
const HTTP2: &[u8] = b"h2";
/// Salt and purpose labels for key derivation (RFC 5869). Nodes with different values do not trust
/// each other.
const SALT: &[u8] = b"roost cluster token";
const CA_PURPOSE: &[u8] = b"certificate authority";
const LOCAL_PURPOSE: &[u8] = b"local clients";
/// The DER prefix that precedes the 32 secret bytes of an Ed25519 key (RFC 8410).
const ED25519_KEY_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];
/// A DNS name that every node's certificate contains in addition to the node id.
const ANY_NODE: &str = "any-node";

/// An error from issuing a node's certificate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The system's random number generator failed, or the library has a bug.
    #[error("failed to issue this node's certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    /// The TLS library rejected a certificate that this node issued. This is a bug.
    #[error("failed to use this node's certificate: {0}")]
    Tls(#[from] rustls::Error),
}

/// TLS configuration for a node's connections with other nodes. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ClusterTls {
    /// Configuration for incoming connections. [`peer_id`] returns the node that connected.
    pub server: Arc<ServerConfig>,
    /// Configuration for outgoing connections. [`server_name`] returns the name to connect to.
    pub client: Arc<ClientConfig>,
    /// Configuration for clients on this host that refuse to send a password without TLS. Used when
    /// no other certificate is configured. The certificate is self-signed, so users must accept it
    /// manually, but only once, because it is identical on every node and across restarts.
    pub local: Arc<ServerConfig>,
}

impl ClusterTls {
    /// Issues a certificate for `node_id` using the first token. Certificates derived from any of
    /// `tokens` are accepted. If `tokens` is empty, a random token is generated, so that no other
    /// node can connect.
    ///
    /// # Errors
    /// See [`Error`].
    pub fn issue(tokens: &[Token], node_id: NodeId) -> Result<Self, Error> {
        let generated = [Token::generate()];
        let tokens = match tokens {
            [] => &generated[..],
            tokens => tokens,
        };
        let identity = Identity::issue(tokens, node_id)?;
        Ok(Self {
            server: Arc::new(identity.server_config()?),
            client: Arc::new(identity.client_config()?),
            local: Arc::new(local_config(&tokens[0])?),
        })
    }
}

/// Returns the name that the server's certificate must contain. `None` accepts any node of the
/// cluster, for callers that do not know yet which node is listening at an address.
#[must_use]
pub fn server_name(expected: Option<NodeId>) -> ServerName<'static> {
    let name = expected.map_or_else(|| ANY_NODE.to_owned(), |node| node.to_string());
    ServerName::try_from(name).expect("hex digits and dashes form a valid DNS name")
}

/// Returns the id of the node at the other end of a connection, after the handshake.
#[must_use]
pub fn peer_id(connection: &CommonState) -> Option<NodeId> {
    let certificate = connection.peer_certificates()?.first()?;
    let certificate = EndEntityCert::try_from(certificate).ok()?;
    let mut names = certificate.valid_dns_names();
    names.find_map(|name| NodeId::parse(name).ok())
}

/// A node's credentials and trust roots for connections with other nodes.
struct Identity {
    /// The authorities of all accepted tokens.
    authorities: RootCertStore,
    cert_chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Identity {
    /// Issues a certificate for `node_id` with a new random key. `tokens` must not be empty.
    fn issue(tokens: &[Token], node_id: NodeId) -> Result<Self, Error> {
        let issuer = derive_authority(&tokens[0])?;
        let mut authorities = RootCertStore::empty();
        for token in tokens {
            authorities.add(derive_authority(token)?.der().clone())?;
        }
        let names = [node_id.to_string(), ANY_NODE.to_owned()];
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let certificate = certificate_params("Roost node", names)?.signed_by(&key, &issuer)?;
        Ok(Self {
            authorities,
            cert_chain: vec![certificate.der().clone()],
            key: key.into(),
        })
    }

    fn server_config(&self) -> Result<ServerConfig, Error> {
        let authorities = Arc::new(self.authorities.clone());
        let verifier = WebPkiClientVerifier::builder_with_provider(authorities, crypto_provider());
        let verifier = verifier.build().expect("there is at least one authority");
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(self.cert_chain.clone(), self.key.clone_key())?;
        config.alpn_protocols = vec![HTTP2.to_vec()];
        config.send_tls13_tickets = 0;
        config.key_log = failpoints::key_log();
        Ok(config)
    }

    fn client_config(&self) -> Result<ClientConfig, Error> {
        let mut config = ClientConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(self.authorities.clone())
            .with_client_auth_cert(self.cert_chain.clone(), self.key.clone_key())?;
        config.alpn_protocols = vec![HTTP2.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

/// Builds the configuration for [`ClusterTls::local`].
fn local_config(token: &Token) -> Result<ServerConfig, Error> {
    let key = derive_key_pair(token, LOCAL_PURPOSE)?;
    let certificate =
        certificate_params("Roost", LOOPBACK.map(str::to_owned))?.self_signed(&key)?;
    let config = ServerConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&TLS12, &TLS13])?
        .with_no_client_auth()
        .with_single_cert(vec![certificate.der().clone()], key.into())?;
    Ok(config)
}

/// Derives a token's certificate authority.
fn derive_authority(token: &Token) -> Result<CertifiedIssuer<'static, KeyPair>, Error> {
    let key = derive_key_pair(token, CA_PURPOSE)?;
    let mut parameters = certificate_params("Roost cluster", [])?;
    parameters.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    Ok(CertifiedIssuer::self_signed(parameters, key)?)
}

/// Returns the secret from which all of a token's keys are derived.
pub(super) fn root_secret(token: &Token) -> Prk {
    Salt::new(HKDF_SHA256, SALT).extract(token.reveal().as_bytes())
}

/// Derives a token's key pair for the given purpose.
fn derive_key_pair(token: &Token, purpose: &[u8]) -> Result<KeyPair, Error> {
    let mut key = [0; 48];
    let (head, secret) = key.split_at_mut(ED25519_KEY_PREFIX.len());
    head.copy_from_slice(&ED25519_KEY_PREFIX);
    self::root_secret(token)
        .expand(&[purpose], HKDF_SHA256)
        .and_then(|derived| derived.fill(secret))
        .expect("HKDF-SHA256 can produce 32 bytes");
    let key = PrivatePkcs8KeyDer::from(key.as_slice());
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&key, &PKCS_ED25519)?)
}

fn certificate_params<const N: usize>(
    subject: &str,
    names: [String; N],
) -> Result<CertificateParams, rcgen::Error> {
    let mut parameters = CertificateParams::new(names)?;
    parameters
        .distinguished_name
        .push(DnType::CommonName, subject);
    parameters.not_before = rcgen::date_time_ymd(1970, 1, 1);
    Ok(parameters)
}

#[cfg(test)]
mod tests {
    use roost_base::auth::Hash;
    use rustls::Error as TlsError;
    use rustls::version::TLS12;

    use super::super::testing::{client_builder, handshake, self_signed};
    use super::*;

    fn alice() -> NodeId {
        NodeId::from_bytes([1; 16])
    }

    fn bob() -> NodeId {
        NodeId::from_bytes([2; 16])
    }

    fn tokens<const N: usize>(tokens: [&str; N]) -> Vec<Token> {
        tokens.map(Token::from).to_vec()
    }

    /// Connects Alice to Bob. Alice expects to reach the node `expected`.
    async fn connect(
        alice_tokens: &[Token],
        bob_tokens: &[Token],
        expected: Option<NodeId>,
    ) -> Result<(), TlsError> {
        let server = ClusterTls::issue(bob_tokens, bob())
            .expect("failed to issue a certificate")
            .server;
        let client = ClusterTls::issue(alice_tokens, alice())
            .expect("failed to issue a certificate")
            .client;
        let (client, server) = handshake(client, server, server_name(expected)).await?;
        assert_eq!(peer_id(&client), Some(bob()));
        assert_eq!(peer_id(&server), Some(alice()));
        assert_eq!(server.alpn_protocol(), Some(HTTP2));
        Ok(())
    }

    #[tokio::test]
    async fn nodes_with_same_token_authenticate_each_other() {
        let token = tokens(["secret"]);
        for expected in [Some(bob()), None] {
            assert_eq!(connect(&token, &token, expected).await, Ok(()));
        }
        let other = connect(&token, &token, Some(alice())).await;
        assert!(
            matches!(other, Err(TlsError::InvalidCertificate(_))),
            "{other:?}"
        );
    }

    #[tokio::test]
    async fn rejects_different_token() {
        let cluster_tokens = tokens(["secret"]);
        let other = tokens(["guess"]);
        let result = connect(&other, &cluster_tokens, Some(bob())).await;
        assert!(
            matches!(result, Err(TlsError::InvalidCertificate(_))),
            "{result:?}"
        );
        assert!(
            connect(&[], &[], Some(bob())).await.is_err(),
            "the handshake should fail without a token"
        );
    }

    /// The client trusts the server, so only the server can reject the handshake.
    #[tokio::test]
    async fn server_rejects_untrusted_client() {
        let cluster_tokens = tokens(["secret"]);
        let server = ClusterTls::issue(&cluster_tokens, bob())
            .expect("failed to issue a certificate")
            .server;
        let trusting_client = || {
            let cluster_tokens =
                Identity::issue(&cluster_tokens, alice()).expect("failed to issue an identity");
            client_builder(&TLS13).with_root_certificates(cluster_tokens.authorities)
        };
        let untrusted_identity =
            Identity::issue(&tokens(["guess"]), alice()).expect("failed to issue an identity");
        let (own_cert, own_key) = self_signed(alice().to_string());
        for client in [
            trusting_client()
                .with_client_auth_cert(untrusted_identity.cert_chain, untrusted_identity.key),
            trusting_client().with_client_auth_cert(vec![own_cert], own_key),
            Ok(trusting_client().with_no_client_auth()),
        ] {
            let client = Arc::new(client.expect("the certificate should be valid"));
            let result = handshake(client, Arc::clone(&server), server_name(Some(bob()))).await;
            assert!(
                matches!(
                    result,
                    Err(TlsError::InvalidCertificate(_) | TlsError::NoCertificatesPresented)
                ),
                "{result:?}"
            );
        }
    }

    /// At each of the three rotation steps, an updated node and a node that has not been updated
    /// yet can connect to each other.
    #[tokio::test]
    async fn token_can_be_rotated_by_rolling_restarts() {
        let steps = [
            tokens(["old"]),
            tokens(["old", "new"]),
            tokens(["new", "old"]),
            tokens(["new"]),
        ];
        for pair in steps.windows(2) {
            assert_eq!(connect(&pair[0], &pair[1], Some(bob())).await, Ok(()));
            assert_eq!(connect(&pair[1], &pair[0], Some(bob())).await, Ok(()));
        }
        let result = connect(&steps[0], &steps[2], Some(bob())).await;
        assert!(result.is_err());
    }

    #[tokio::test]
    async fn rejects_older_tls_versions() {
        let cluster_tokens = tokens(["secret"]);
        let identity =
            Identity::issue(&cluster_tokens, alice()).expect("failed to issue an identity");
        let client = client_builder(&TLS12)
            .with_root_certificates(identity.authorities)
            .with_client_auth_cert(identity.cert_chain, identity.key)
            .expect("the certificate should be valid");
        let server = ClusterTls::issue(&cluster_tokens, bob())
            .expect("failed to issue a certificate")
            .server;
        let result = handshake(Arc::new(client), server, server_name(Some(bob()))).await;
        assert!(
            matches!(result, Err(TlsError::PeerIncompatible(_))),
            "{result:?}"
        );
    }

    /// Nodes of different versions must derive the same name and key, or a rolling update would
    /// split the cluster.
    #[test]
    fn derived_authority_matches_golden_value() {
        let identity =
            Identity::issue(&tokens(["secret"]), alice()).expect("failed to issue an identity");
        let authority = &identity.authorities.roots[0];
        let identity = [&*authority.subject, &*authority.subject_public_key_info].concat();
        assert_eq!(
            Hash::of(&identity).as_bytes()[..4],
            [0xde, 0x77, 0x28, 0x80]
        );
    }
}
