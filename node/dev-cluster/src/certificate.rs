//! Server certificates for client connections. OpenSSL generates them, so that nodes are tested
//! with files that Roost did not write.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::Error;

/// Paths of a certificate and its key.
#[derive(Clone, Debug)]
pub struct Certificate {
    /// The self-signed certificate.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

impl Certificate {
    /// Generates a certificate for the loopback address and `localhost`, valid for `days` days.
    /// Overwrites any existing certificate in `directory`.
    ///
    /// # Errors
    /// [`Error::Certificate`] if OpenSSL is not installed or fails.
    pub fn generate(directory: &Path, days: u32) -> Result<Self, Error> {
        Self::generate_for("IP:127.0.0.1,DNS:localhost", directory, days)
    }

    /// Like [`Certificate::generate`], but for these subject alternative names in OpenSSL syntax.
    ///
    /// # Errors
    /// [`Error::Certificate`] if OpenSSL is not installed or fails.
    pub fn generate_for(names: &str, directory: &Path, days: u32) -> Result<Self, Error> {
        let files = Self {
            certificate: directory.join("tls.crt"),
            key: directory.join("tls.key"),
        };
        let mut openssl = Command::new("openssl");
        openssl.args(
            "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=Roost"
                .split(' '),
        );
        openssl.args(["-addext", &format!("subjectAltName={names}")]);
        openssl.args(["-addext", "basicConstraints=critical,CA:FALSE"]);
        openssl.args(["-days", &days.to_string()]);
        openssl.arg("-out").arg(&files.certificate);
        openssl.arg("-keyout").arg(&files.key);
        let output = openssl.output();
        let output = output.map_err(|error| Error::Certificate(error.to_string()))?;
        if output.status.success() {
            Ok(files)
        } else {
            Err(Error::Certificate(
                String::from_utf8_lossy(&output.stderr).into_owned(),
            ))
        }
    }
}
