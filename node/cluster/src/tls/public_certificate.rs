//! The certificate of the public listeners, loaded from PEM files. A running node picks up a
//! renewed certificate from the same files.
//!
//! The files are reread every minute, so it does not matter how they are replaced. (In a Kubernetes
//! secret they are symlinks, and only the directory that they point to changes.) If the files do
//! not contain a usable certificate, the old one stays in use.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use humantime::format_rfc3339_seconds;
use parking_lot::RwLock;
use roost_base::config::Token;
use roost_base::metrics;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{verify_tls12_signature, verify_tls13_signature};
use rustls::pki_types::pem::{self, PemObject as _};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls::version::{TLS12, TLS13};
use rustls::{CertificateError, DigitallySignedStruct, ServerConfig, SignatureScheme};
use tokio::time::Instant;
use yasna::tags::TAG_UTCTIME;

use super::crypto_provider;
use super::tickets::Ticketer;

/// Interval between reloads of the files.
const RELOAD_INTERVAL: Duration = Duration::from_secs(60);
/// A warning is raised when the certificate expires in less than this time. The alert uses the same
/// threshold.
const EXPIRY_WARNING_THRESHOLD: Duration = Duration::from_secs(14 * 24 * 3600);
/// Interval at which an unchanged expiry warning is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(3600);

/// The reason why a loaded certificate needs to be renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExpiryWarning {
    /// The certificate expires at the given time, within 14 days.
    #[error("tls.certificate expires at {}; renew it", format_rfc3339_seconds(*.0))]
    Soon(SystemTime),
    /// The certificate expired at the given time.
    #[error(
        "tls.certificate expired at {}, so clients cannot connect; renew it",
        format_rfc3339_seconds(*.0)
    )]
    Expired(SystemTime),
}

/// An error from loading the certificate files.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file cannot be read or is not valid PEM.
    #[error("failed to read a {content} from {}: {source}", path.display())]
    File {
        /// The kind of PEM item that the file should contain.
        content: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// The certificate is corrupt, does not match the key, or is of an unknown type.
    #[error("cannot use the certificate in {}: {source}", path.display())]
    Certificate {
        /// Path of the certificate file.
        path: PathBuf,
        /// The underlying error.
        source: rustls::Error,
    },
}

/// A certificate that is reloaded when its files change.
#[derive(Debug)]
pub struct Certificate {
    chain_path: PathBuf,
    key_path: PathBuf,
    current: RwLock<Arc<CertifiedKey>>,
    tickets: Arc<Ticketer>,
}

impl Certificate {
    /// Loads a certificate chain (the leaf, followed by the intermediates that clients need) and
    /// its private key. Clients can resume their sessions on any node that has the same `tokens`.
    ///
    /// # Errors
    /// Fails if the files do not contain a usable certificate.
    pub async fn load(
        chain_path: PathBuf,
        key_path: PathBuf,
        tokens: &[Token],
    ) -> Result<Arc<Self>, Error> {
        let current = RwLock::new(Arc::new(read_certified_key(&chain_path, &key_path).await?));
        Ok(Arc::new(Self {
            chain_path,
            key_path,
            current,
            tickets: Arc::new(Ticketer::new(tokens)),
        }))
    }

    /// Reloads the certificate periodically and updates the expiry metric. Never returns.
    ///
    /// While the certificate needs renewal, logs a warning and passes it to `report`.
    pub async fn watch_files(&self, report: impl Fn(Option<ExpiryWarning>)) {
        let mut last_logged: Option<(ExpiryWarning, Instant)> = None;
        loop {
            let warning = self.check_expiry(SystemTime::now()).err();
            report(warning);
            if let Some(warning) = warning
                && last_logged
                    .is_none_or(|(last, at)| last != warning || at.elapsed() >= LOG_INTERVAL)
            {
                match warning {
                    ExpiryWarning::Soon(_) => tracing::warn!("{warning}"),
                    ExpiryWarning::Expired(_) => tracing::error!("{warning}"),
                }
                last_logged = Some((warning, Instant::now()));
            }
            let expiry = self.expires_at().map(|at| at.duration_since(UNIX_EPOCH));
            if let Some(Ok(expiry)) = expiry {
                metrics::CERTIFICATE_EXPIRY
                    .handle()
                    .set(expiry.as_secs_f64());
            }
            tokio::time::sleep(RELOAD_INTERVAL).await;
            self.reload().await;
        }
    }

    async fn reload(&self) {
        let path = self.chain_path.display();
        match read_certified_key(&self.chain_path, &self.key_path).await {
            Ok(new) if self.is_expired_predecessor(&new) => {
                tracing::warn!(
                    %path,
                    "the new public TLS certificate has expired; keeping the old one"
                );
            }
            Ok(new) if new.cert != self.current.read().cert => {
                *self.current.write() = Arc::new(new);
                tracing::info!(%path, "reloaded the public TLS certificate");
            }
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(
                    %error,
                    "failed to reload the public TLS certificate; keeping the old one"
                );
            }
        }
    }

    /// Whether `new` has expired, and earlier than the current certificate. The second condition
    /// lets a node whose clock is far ahead still pick up a renewal.
    fn is_expired_predecessor(&self, new: &CertifiedKey) -> bool {
        let new_expiry = new.cert.first().and_then(|leaf| parse_expiry(leaf));
        let expiries = new_expiry.zip(self.expires_at());
        expiries.is_some_and(|(new, current)| new < current.min(SystemTime::now()))
    }

    /// Returns the certificate's expiry time, or `None` if it cannot be parsed.
    #[must_use]
    pub fn expires_at(&self) -> Option<SystemTime> {
        parse_expiry(self.current.read().cert.first()?)
    }

    /// Checks that the certificate remains valid for at least 14 days after `now`.
    ///
    /// # Errors
    /// See [`ExpiryWarning`]. A node still starts with an expiring or expired certificate, because
    /// its replicas are needed and it picks up a renewed certificate without a restart.
    pub fn check_expiry(&self, now: SystemTime) -> Result<(), ExpiryWarning> {
        match self.expires_at() {
            Some(at) if at < now => Err(ExpiryWarning::Expired(at)),
            Some(at) if at < now + EXPIRY_WARNING_THRESHOLD => Err(ExpiryWarning::Soon(at)),
            Some(_) | None => Ok(()),
        }
    }

    /// Returns a listener configuration that always serves the current certificate, even after a
    /// reload. `protocols` are the ALPN protocols (RFC 7301), in order of preference. TLS 1.2 and
    /// 1.3 are accepted.
    #[must_use]
    pub fn server_config(self: &Arc<Self>, protocols: &[&str]) -> Arc<ServerConfig> {
        let resolver: Arc<dyn ResolvesServerCert> = Arc::clone(self) as _;
        let mut config = ServerConfig::builder_with_provider(crypto_provider())
            .with_protocol_versions(&[&TLS13, &TLS12])
            .expect("ring supports both versions")
            .with_no_client_auth()
            .with_cert_resolver(resolver);
        let protocols = protocols
            .iter()
            .map(|protocol| protocol.as_bytes().to_vec());
        config.alpn_protocols = protocols.collect();
        config.ticketer = Arc::clone(&self.tickets) as _;
        config.send_tls13_tickets = 1;
        Arc::new(config)
    }
}

impl ResolvesServerCert for Certificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.current.read()))
    }
}

/// Certificate pinning for a node that connects to itself: accepts exactly this certificate,
/// regardless of its names, dates and issuer.
impl ServerCertVerifier for Certificate {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if self.current.read().cert.first() == Some(end_entity) {
            Ok(ServerCertVerified::assertion())
        } else {
            Err(CertificateError::ApplicationVerificationFailure.into())
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls12_signature(message, certificate, signature, &algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = crypto_provider().signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

async fn read_certified_key(chain_path: &Path, key_path: &Path) -> Result<CertifiedKey, Error> {
    let certificates = read_pem("certificate", chain_path, |text| {
        CertificateDer::from_pem_slice(text)?;
        CertificateDer::pem_slice_iter(text).collect::<Result<Vec<_>, _>>()
    });
    let private_key = read_pem("private key", key_path, PrivateKeyDer::from_pem_slice);
    let certificates = certificates.await?;
    let private_key = private_key.await?;
    let certified_key = CertifiedKey::from_der(certificates, private_key, &crypto_provider());
    certified_key.map_err(|source| Error::Certificate {
        path: chain_path.to_owned(),
        source,
    })
}

async fn read_pem<T>(
    content: &'static str,
    path: &Path,
    parse: impl FnOnce(&[u8]) -> Result<T, pem::Error>,
) -> Result<T, Error> {
    let bytes = tokio::fs::read(path).await;
    let parsed = bytes.and_then(|text| parse(&text).map_err(io::Error::other));
    parsed.map_err(|source| Error::File {
        content,
        path: path.to_owned(),
        source,
    })
}

/// Parses the end of a certificate's validity period (RFC 5280, section 4.1).
fn parse_expiry(certificate: &[u8]) -> Option<SystemTime> {
    let fields = |sequence: &[u8]| {
        yasna::parse_der(sequence, |reader| {
            reader.collect_sequence_of(|field| field.read_der())
        })
        .ok()
    };
    // The version, serial number, algorithm and issuer precede the validity.
    let tbs_certificate = fields(fields(certificate)?.first()?)?;
    let not_after = fields(tbs_certificate.get(4)?)?.pop()?;
    let time = yasna::parse_der(&not_after, |reader| match reader.lookahead_tag()? {
        TAG_UTCTIME => reader.read_utctime().map(|time| *time.datetime()),
        _ => reader.read_generalized_time().map(|time| *time.datetime()),
    });
    let seconds = u64::try_from(time.ok()?.unix_timestamp()).ok()?;
    Some(UNIX_EPOCH + Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use rcgen::CertificateParams;
    use rustls::{ProtocolVersion, RootCertStore, SupportedProtocolVersion};

    use super::super::self_signed::SelfSigned;
    use super::super::testing::{client_builder, handshake};
    use super::*;

    fn write(directory: &Path, files: &SelfSigned) {
        fs::create_dir_all(directory).expect("failed to create the directory");
        fs::write(directory.join("tls.crt"), &files.certificate).expect("failed to write the file");
        fs::write(directory.join("tls.key"), &files.key).expect("failed to write the file");
    }

    async fn load(directory: &Path) -> Result<Arc<Certificate>, Error> {
        let chain_path = directory.join("tls.crt");
        let key_path = directory.join("tls.key");
        Certificate::load(chain_path, key_path, &[]).await
    }

    /// Connects with a client that trusts only this certificate.
    async fn connect(
        server: &Arc<ServerConfig>,
        trusted: &SelfSigned,
        version: &'static SupportedProtocolVersion,
    ) -> Result<Option<ProtocolVersion>, rustls::Error> {
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_slice(trusted.certificate.as_bytes())
            .expect("the certificate should be valid PEM");
        roots
            .add(root)
            .expect("the root certificate should be valid");
        let client = client_builder(version)
            .with_root_certificates(roots)
            .with_no_client_auth();
        let name = ServerName::try_from("127.0.0.1").expect("the name should be valid");
        let (client, _) = handshake(Arc::new(client), Arc::clone(server), name).await?;
        Ok(client.protocol_version())
    }

    #[tokio::test]
    async fn accepts_tls12_and_tls13() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let files = SelfSigned::generate().expect("failed to generate a certificate");
        write(dir.path(), &files);
        let server = load(dir.path())
            .await
            .expect("failed to load the certificate")
            .server_config(&["h2"]);
        for version in [&TLS12, &TLS13] {
            let result = connect(&server, &files, version).await;
            assert_eq!(result, Ok(Some(version.version)));
        }
        let other = SelfSigned::generate().expect("failed to generate a certificate");
        assert!(connect(&server, &other, &TLS13).await.is_err());
    }

    /// The files are symlinks, as in a Kubernetes secret, where an update changes only the
    /// directory that they point to.
    #[tokio::test]
    async fn reloads_certificate_when_files_change() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = |name: &str| dir.path().join(name);
        let [old, new] =
            [(); 2].map(|()| SelfSigned::generate().expect("failed to generate a certificate"));
        write(&path("old"), &old);
        write(&path("new"), &new);
        let switch_to = |name: &str| {
            symlink(name, path("..next")).expect("failed to create the symlink");
            fs::rename(path("..next"), path("..data")).expect("failed to rename the symlink");
        };
        switch_to("old");
        for file in ["tls.crt", "tls.key"] {
            symlink(Path::new("..data").join(file), path(file))
                .expect("failed to create the symlink");
        }
        let certificate = load(dir.path())
            .await
            .expect("failed to load the certificate");
        let server = certificate.server_config(&["h2"]);
        assert!(connect(&server, &old, &TLS13).await.is_ok());

        switch_to("new");
        certificate.reload().await;
        assert!(connect(&server, &new, &TLS13).await.is_ok());
        assert!(connect(&server, &old, &TLS13).await.is_err());

        // A mismatched key, a file without a certificate, and a missing file.
        let corruptions: [&dyn Fn() -> io::Result<()>; 3] = [
            &|| fs::write(path("new/tls.key"), &old.key),
            &|| fs::write(path("new/tls.crt"), "garbage"),
            &|| fs::remove_file(path("new/tls.crt")),
        ];
        for corrupt in corruptions {
            corrupt().expect("failed to corrupt the files");
            certificate.reload().await;
            assert!(connect(&server, &new, &TLS13).await.is_ok());
            assert!(
                load(dir.path()).await.is_err(),
                "a node must not start with these files"
            );
        }
    }

    #[tokio::test]
    async fn reload_rejects_expired_certificate_unless_it_is_newer() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let write_expiring_in = |year| {
            let mut parameters = CertificateParams::default();
            parameters.not_after = rcgen::date_time_ymd(year, 1, 1);
            let files = SelfSigned::sign(&parameters).expect("failed to sign the certificate");
            write(dir.path(), &files);
        };
        for (old_year, new_year, is_replaced) in [
            (2100, 2020, false),
            (2100, 2090, true),
            (2020, 2100, true),
            (2020, 2021, true),
        ] {
            write_expiring_in(old_year);
            let certificate = load(dir.path())
                .await
                .expect("failed to load the certificate");
            let old_expiry = certificate.expires_at();
            write_expiring_in(new_year);
            certificate.reload().await;
            let has_changed = certificate.expires_at() != old_expiry;
            assert_eq!(has_changed, is_replaced, "{old_year} to {new_year}");
        }
    }

    #[tokio::test]
    async fn reports_expiring_certificate() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let mut parameters = CertificateParams::default();
        parameters.not_after = rcgen::date_time_ymd(2020, 1, 1);
        write(
            dir.path(),
            &SelfSigned::sign(&parameters).expect("failed to sign the certificate"),
        );
        let certificate = load(dir.path())
            .await
            .expect("failed to load the certificate");
        let expires_at = certificate
            .expires_at()
            .expect("the certificate should have an expiry time");
        assert_eq!(
            certificate.check_expiry(expires_at - EXPIRY_WARNING_THRESHOLD),
            Ok(())
        );
        assert_eq!(
            certificate.check_expiry(expires_at - RELOAD_INTERVAL),
            Err(ExpiryWarning::Soon(expires_at))
        );
        assert_eq!(
            certificate.check_expiry(expires_at + RELOAD_INTERVAL),
            Err(ExpiryWarning::Expired(expires_at))
        );

        let last_warning = RwLock::new(None);
        let watcher = certificate.watch_files(|warning| *last_warning.write() = warning);
        assert!(futures::FutureExt::now_or_never(watcher).is_none());
        let warning = last_warning
            .into_inner()
            .expect("a warning should have been reported");
        assert!(
            warning
                .to_string()
                .contains("expired at 2020-01-01T00:00:00Z"),
            "{warning}"
        );
    }

    /// Times from the year 2050 onward use a different encoding.
    #[tokio::test]
    async fn parses_expiry_in_both_time_formats() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        for (year, seconds) in [(2030, 1_893_456_000), (2060, 2_840_140_800)] {
            let mut parameters = CertificateParams::default();
            parameters.not_after = rcgen::date_time_ymd(year, 1, 1);
            let files = SelfSigned::sign(&parameters).expect("failed to sign the certificate");
            write(dir.path(), &files);
            let certificate = load(dir.path())
                .await
                .expect("failed to load the certificate");
            let expected = UNIX_EPOCH + Duration::from_secs(seconds);
            assert_eq!(certificate.expires_at(), Some(expected));
        }
    }
}
