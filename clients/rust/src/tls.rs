//! TLS connections to `https://` servers. A server's certificate must be issued by a CA that the
//! client trusts.

use std::collections::BTreeMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, LazyLock, Mutex, PoisonError};
use std::time::Duration;

use roost_api::tls::crypto_provider;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, InvalidMessage, RootCertStore, SignatureScheme};
use tonic::transport::{ClientTlsConfig, Endpoint};

/// Timeout for a TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum number of servers in the TLS session cache of a [`TlsVerifier`]. At the limit, the cache
/// is cleared.
const CACHED_ENDPOINTS_MAX: usize = 64;

/// Error from loading the trusted certificate authorities.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CaLoadError {
    #[error("failed to load certificate authorities from {}: {reason}", path.display())]
    File { path: PathBuf, reason: String },
    #[error(
        "no system certificate authorities found: install ca-certificates, or specify a CA file"
    )]
    System,
}

/// Trust policy for the certificates of `https://` servers.
#[derive(Clone, Debug, Default)]
pub enum Trust {
    /// Trusts certificates issued by the operating system's certificate authorities.
    #[default]
    System,
    /// Trusts certificates issued by a CA in this PEM file. Also trusts any certificate that is
    /// itself in the file, regardless of its subject names and validity period, so that a command
    /// run on a node's host can use the node's own certificate file.
    File(PathBuf),
    /// Delegates to a custom certificate verifier.
    Verifier(Arc<dyn ServerCertVerifier>),
}

/// Verifier of server certificates, with a cache of endpoints. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct TlsVerifier {
    verifier: Arc<dyn ServerCertVerifier>,
    /// Endpoint of each server. It holds the TLS session tickets, which make reconnects cheaper.
    endpoints: Arc<Mutex<BTreeMap<String, Endpoint>>>,
}

impl From<Arc<dyn ServerCertVerifier>> for TlsVerifier {
    fn from(verifier: Arc<dyn ServerCertVerifier>) -> Self {
        Self {
            verifier,
            endpoints: Arc::default(),
        }
    }
}

impl TlsVerifier {
    /// Loads the trusted certificate authorities.
    pub(crate) fn load(trust: &Trust) -> Result<Self, CaLoadError> {
        // tonic uses the process-wide default provider. If the application has already installed
        // one, it is kept.
        drop(Arc::unwrap_or_clone(crypto_provider()).install_default());
        // Shared, because a process may have thousands of clients and the system trust store takes
        // about 100 kB.
        static SYSTEM: LazyLock<Option<TlsVerifier>> = LazyLock::new(|| {
            let certificates = rustls_native_certs::load_native_certs().certs;
            TlsVerifier::new(certificates)
        });
        let path = match trust {
            Trust::System => return SYSTEM.clone().ok_or(CaLoadError::System),
            Trust::File(path) => path,
            Trust::Verifier(verifier) => return Ok(Arc::clone(verifier).into()),
        };
        let file_error = |reason: String| CaLoadError::File {
            path: path.to_owned(),
            reason,
        };
        let certificates: Result<Vec<_>, _> =
            CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
        let certificates = certificates.map_err(|error| file_error(error.to_string()))?;
        let ca_verifier = Self::new(certificates.clone())
            .ok_or_else(|| file_error("no valid certificates found in the file".to_owned()))?;
        let pinned_verifier: Arc<dyn ServerCertVerifier> = Arc::new(PinnedVerifier {
            certificates,
            fallback: ca_verifier.verifier,
        });
        Ok(pinned_verifier.into())
    }

    /// Creates a verifier that trusts these CA certificates. Returns `None` if none of them is
    /// valid.
    fn new(certificates: Vec<CertificateDer<'static>>) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates);
        let verifier =
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), crypto_provider());
        let verifier: Arc<dyn ServerCertVerifier> = verifier.build().ok()?;
        Some(verifier.into())
    }
}

/// Verifier that implements [`Trust::File`].
#[derive(Debug)]
struct PinnedVerifier {
    certificates: Vec<CertificateDer<'static>>,
    fallback: Arc<dyn ServerCertVerifier>,
}

impl ServerCertVerifier for PinnedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.certificates.iter().any(|pinned| pinned == end_entity) {
            return Ok(ServerCertVerified::assertion());
        }
        let fallback = &self.fallback;
        fallback.verify_server_cert(end_entity, intermediates, name, ocsp, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let fallback = &self.fallback;
        fallback.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let fallback = &self.fallback;
        fallback.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.fallback.supported_verify_schemes()
    }
}

/// Returns the endpoint for a server URL. Without `tls`, only `http://` servers are reachable.
pub(crate) fn endpoint(
    server: &str,
    tls: Option<&TlsVerifier>,
) -> Result<Endpoint, tonic::transport::Error> {
    let endpoint = || Endpoint::from_shared(server.to_owned());
    let Some(tls) = tls else {
        return endpoint();
    };
    let cached = tls.endpoints.lock();
    let mut cached = cached.unwrap_or_else(PoisonError::into_inner);
    if let Some(cached) = cached.get(server) {
        return Ok(cached.clone());
    }
    let config = ClientTlsConfig::new().timeout(HANDSHAKE_TIMEOUT);
    let verifier = Arc::clone(&tls.verifier);
    let endpoint = endpoint()?.tls_config_with_verifier(config, verifier)?;
    if cached.len() == CACHED_ENDPOINTS_MAX {
        cached.clear();
    }
    cached.insert(server.to_owned(), endpoint.clone());
    Ok(endpoint)
}

/// Returns whether a handshake failed because the server does not use TLS.
pub(crate) fn is_plaintext_server(error: &(dyn std::error::Error + 'static)) -> bool {
    let error = error
        .downcast_ref::<io::Error>()
        .and_then(io::Error::get_ref);
    let error = error.and_then(|error| error.downcast_ref::<rustls::Error>());
    let expected = rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType);
    error == Some(&expected)
}
