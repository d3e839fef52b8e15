//! Authentication with device keys and the admin token. The only I/O in this module is on the token
//! file.
//!
//! Only SHA-256 hashes of secrets are stored, and they are compared in constant time. The exception
//! is SCRAM's `ServerKey`, which authenticates the server to a client and is not sufficient to log
//! in. Device keys and the admin token both consist of 32 machine-generated random bytes, so a slow
//! password hash is unnecessary. Secrets are never printed: their types have a redacted `Debug` and
//! do not implement `Display`.

pub mod jwt;
mod password;

use std::fmt;
use std::fs::{self, OpenOptions, Permissions};
use std::hash::Hasher as _;
use std::io::{self, Write as _};
use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
pub use password::{PASSWORD_ITERATIONS, PasswordKeys, hmac_sha256};
use ring::hmac;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use crate::ids::UserHash;

/// Length of a secret and of its hash.
pub const SECRET_BYTES: usize = 32;

/// Error from parsing, reading or writing a secret.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The device key has the wrong length.
    #[error("a device key must be {SECRET_BYTES} bytes")]
    Key,
    /// The string is not in the format produced by [`AdminToken::reveal`].
    #[error("an admin token must be 43 characters: letters, digits, '-' and '_'")]
    Token,
    /// The token file cannot be read or written.
    #[error("failed to {action} the admin token file {}: {source}", path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// Path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The token file does not contain a valid token.
    #[error(
        "{} does not contain an admin token; expected one line of 43 characters: letters, \
         digits, '-' and '_'", path.display())]
    NotAToken {
        /// Path of the file.
        path: PathBuf,
    },
}

/// SHA-256 of a secret, stored and compared in place of the secret.
#[derive(Clone, Copy)]
pub struct Hash([u8; SECRET_BYTES]);

impl Hash {
    /// Hashes a secret.
    #[must_use]
    pub fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }

    /// Wraps a stored hash. Returns `None` if it has the wrong length.
    #[must_use]
    pub fn from_stored(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// Returns the bytes to store.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }
}

impl PartialEq for Hash {
    /// Compares in constant time.
    fn eq(&self, other: &Self) -> bool {
        self.0.ct_eq(&other.0).into()
    }
}

impl Eq for Hash {}

impl fmt::Debug for Hash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Hash(redacted)")
    }
}

/// Client-generated secret that authenticates a device.
#[derive(Clone)]
pub struct DeviceKey([u8; SECRET_BYTES]);

impl DeviceKey {
    /// Parses a key from untrusted bytes.
    ///
    /// # Errors
    /// [`Error::Key`] if the length is wrong.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        bytes.try_into().map(Self).map_err(|_| Error::Key)
    }

    /// Returns the hash that the cluster stores.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::of(&self.0)
    }
}

impl fmt::Debug for DeviceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DeviceKey(redacted)")
    }
}

/// Whether a device key matches the stored hash. Pass `None` for an unknown device; the check takes
/// the same time.
#[must_use]
pub fn is_valid_device_key(key: &[u8], stored_hash: Option<&[u8]>) -> bool {
    let stored = stored_hash.and_then(Hash::from_stored);
    let is_match = Hash::of(key) == stored.unwrap_or(Hash([0; SECRET_BYTES]));
    is_match && stored.is_some() && key.len() == SECRET_BYTES
}

/// Secret that authenticates an administrator. Generated at bootstrap and on each rotation.
#[derive(Clone)]
pub struct AdminToken([u8; SECRET_BYTES]);

impl AdminToken {
    /// Creates a token from random bytes.
    #[must_use]
    pub fn from_random(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }

    /// Parses an untrusted string in the format produced by [`AdminToken::reveal`].
    ///
    /// # Errors
    /// [`Error::Token`] if the string is malformed.
    pub fn parse(text: &str) -> Result<Self, Error> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| Error::Token)?;
        bytes.try_into().map(Self).map_err(|_| Error::Token)
    }

    /// Returns the secret as a string, for the token file and the `authorization` header.
    #[must_use]
    pub fn reveal(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0)
    }

    /// Returns the hash that the cluster stores.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::of(&self.0)
    }

    /// Writes the token to a new file that only its owner can read, and syncs the file.
    ///
    /// # Errors
    /// [`Error::File`] if the file already exists or cannot be written.
    pub fn write_new_file(&self, path: &Path) -> Result<(), Error> {
        let to_error = file_error("write", path);
        let mut file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(path)
            .map_err(&to_error)?;
        writeln!(file, "{}", self.reveal()).map_err(&to_error)?;
        file.sync_all().map_err(&to_error)
    }

    /// Atomically replaces the token file.
    ///
    /// # Errors
    /// [`Error::File`] if the new file cannot be written or renamed.
    pub fn replace(&self, path: &Path) -> Result<(), Error> {
        let temp_path = path.with_extension("tmp");
        // A crash may have left the temp file behind. If removing it fails, the write below fails
        // too.
        let _ = fs::remove_file(&temp_path);
        self.write_new_file(&temp_path)?;
        fs::rename(&temp_path, path).map_err(file_error("replace", path))
    }

    /// Reads the token from a file.
    ///
    /// # Errors
    /// [`Error::File`] if the file cannot be read or is accessible by other users;
    /// [`Error::NotAToken`] if its content is malformed.
    pub fn read(path: &Path) -> Result<Self, Error> {
        let to_error = file_error("read", path);
        let mode = fs::metadata(path).map_err(&to_error)?.permissions();
        if is_accessible_by_others(&mode) {
            let reason = "the file is accessible by other users; set its mode to 0600";
            return Err(to_error(io::Error::new(
                io::ErrorKind::PermissionDenied,
                reason,
            )));
        }
        let text = fs::read_to_string(path).map_err(&to_error)?;
        Self::parse(text.trim_end()).map_err(|_| Error::NotAToken {
            path: path.to_owned(),
        })
    }
}

impl fmt::Debug for AdminToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("AdminToken(redacted)")
    }
}

/// Key from which all nodes of a cluster derive the same PINs and hashes. Rows store these hashes
/// instead of guessable values such as phone numbers and short codes.
#[derive(Clone)]
pub struct ClusterSecret {
    secret: Vec<u8>,
    /// One 128-bit key for each half of a [`UserHash`].
    user_keys: [[u64; 2]; 2],
}

impl ClusterSecret {
    /// Wraps the secret from a cluster's plan.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        let keys = hash(secret, "user", &[]);
        let word = |index: usize| {
            let bytes = keys[8 * index..8 * index + 8].try_into();
            u64::from_be_bytes(bytes.expect("the slice is 8 bytes long"))
        };
        Self {
            secret: secret.to_vec(),
            user_keys: [[word(0), word(1)], [word(2), word(3)]],
        }
    }

    /// Returns the raw secret, for writing it to its file.
    #[must_use]
    pub fn reveal(&self) -> &[u8] {
        &self.secret
    }

    /// Returns a value that distinguishes clusters without revealing their secrets.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.hash_u64("fingerprint", &[])
    }

    /// Derives the 5-digit PIN for a request. It depends on the phone number and the time, so
    /// reusing a request secret for another number or a later request yields a different PIN.
    #[must_use]
    pub fn pin(&self, user: &str, request: &[u8], requested_ms: u64) -> String {
        let parts = [user.as_bytes(), request, &requested_ms.to_be_bytes()];
        format!("{:05}", self.hash_u64("pin", &parts) % 100_000)
    }

    /// Returns the hash that replaces a user id in rows that must not reveal it. The algorithm must
    /// never change, because rows are keyed by this hash.
    ///
    /// Each half is computed with SipHash-2-4, a keyed hash for short inputs. Apply needs several
    /// of these hashes per message, and HMAC-SHA-256 is several times as expensive.
    #[must_use]
    pub fn user_hash(&self, user: &str) -> UserHash {
        // `SipHasher` is deprecated only in its role as the hasher for the standard library's hash
        // tables.
        #[expect(deprecated)]
        let half = |[first, second]: [u64; 2]| {
            let mut hasher = std::hash::SipHasher::new_with_keys(first, second);
            hasher.write(user.as_bytes());
            u128::from(hasher.finish())
        };
        let [high, low] = self.user_keys.map(half);
        UserHash((high << 64 | low).to_be_bytes())
    }

    /// Hashes a code that a user has chosen or that the server has generated for them.
    #[must_use]
    pub fn code_hash(&self, user: &str, code: &str) -> [u8; 32] {
        hash(&self.secret, "code", &[user.as_bytes(), code.as_bytes()])
    }

    /// Returns the signature of a signed URL: a MAC over the URL's parts, which proves that this
    /// cluster issued it.
    #[must_use]
    pub fn url_signature(&self, parts: &[&[u8]]) -> [u8; 32] {
        hash(&self.secret, "link", parts)
    }

    /// Derives the key of the device that nodes use to act on behalf of a service account.
    #[must_use]
    pub fn service_key(&self, service: &str) -> [u8; 32] {
        hash(&self.secret, "service", &[service.as_bytes()])
    }

    /// Derives the key of a file in a backup repository from its id and SHA-256. The nodes forget
    /// the digest when the file is deleted, and can then no longer read that copy.
    #[must_use]
    pub fn backup_file_key(&self, id: &str, digest: &[u8]) -> [u8; 32] {
        hash(&self.secret, "backup file", &[id.as_bytes(), digest])
    }

    /// Derives the key that encrypts the commands in the audit log.
    #[must_use]
    pub fn audit_log_key(&self) -> [u8; 32] {
        hash(&self.secret, "audit log", &[])
    }

    /// Derives the secret that signs a service account's webhook requests.
    #[must_use]
    pub fn webhook_secret(&self, service: &str, salt: u64) -> String {
        let parts = [service.as_bytes(), &salt.to_be_bytes()];
        URL_SAFE_NO_PAD.encode(hash(&self.secret, "webhook", &parts))
    }

    /// Returns a 64-bit keyed hash of the parts, for in-memory use and for rows where 64 bits are
    /// enough.
    #[must_use]
    pub fn hash_u64(&self, purpose: &str, parts: &[&[u8]]) -> u64 {
        let hash = hash(&self.secret, purpose, parts);
        u64::from_be_bytes(hash[..8].try_into().expect("the slice is 8 bytes long"))
    }
}

/// Computes an HMAC-SHA-256. The purpose and each part are followed by their length, so that
/// different lists of parts never produce the same input.
fn hash(secret: &[u8], purpose: &str, parts: &[&[u8]]) -> [u8; 32] {
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret);
    let mut context = hmac::Context::with_key(&key);
    for part in std::iter::once(purpose.as_bytes()).chain(parts.iter().copied()) {
        context.update(part);
        context.update(&(part.len() as u64).to_be_bytes());
    }
    let tag = context.sign();
    tag.as_ref().try_into().expect("SHA-256 has 32 bytes")
}

impl Default for ClusterSecret {
    /// Returns the empty secret, for a plan that does not contain one.
    fn default() -> Self {
        Self::new(&[])
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(redacted)")
    }
}

/// Whether an `authorization` header contains the cluster's admin token. Returns `false` if the
/// header is missing.
#[must_use]
pub fn is_valid_admin_token(authorization: Option<&str>, stored_hash: &[u8]) -> bool {
    let token = authorization
        .and_then(|value| value.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .and_then(|(_, token)| AdminToken::parse(token.trim()).ok());
    match (token, Hash::from_stored(stored_hash)) {
        (Some(token), Some(stored)) => token.hash() == stored,
        _ => false,
    }
}

fn is_accessible_by_others(mode: &Permissions) -> bool {
    mode.mode() & 0o077 != 0
}

fn file_error(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Error {
    let path = path.to_owned();
    move |source| Error::File {
        action,
        path: path.clone(),
        source,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Rows are keyed by this hash, so it must not change. The expected value comes from an
    /// independent implementation of HMAC and SipHash.
    #[test]
    fn user_hash_is_stable() {
        let hash = |secret: &[u8]| ClusterSecret::new(secret).user_hash("+4915100000001");
        let expected = 0x36be_1499_361e_67f6_67f1_4406_62c3_aa8f_u128;
        assert_eq!(hash(b"secret"), UserHash(expected.to_be_bytes()));
        assert_ne!(hash(b"secret"), hash(b"other"));
    }

    /// Hashes are stored permanently, so the algorithm must remain SHA-256.
    #[test]
    fn secret_hash_is_sha_256() {
        let hash = DeviceKey::parse(&[0; 32])
            .expect("a 32-byte key should be valid")
            .hash();
        assert_eq!(hash.as_bytes()[..4], [0x66, 0x68, 0x7a, 0xad]);
    }

    #[test]
    fn accepts_only_matching_device_key() {
        let hash = Hash::of(&[7; 32]);
        let stored = Some(hash.as_bytes().as_slice());
        assert!(is_valid_device_key(&[7; 32], stored));
        assert!(!is_valid_device_key(&[8; 32], stored));
        assert!(!is_valid_device_key(&[7; 31], stored));
        assert!(!is_valid_device_key(&[7; 32], None));
        assert!(!is_valid_device_key(&[7; 32], Some(&hash.as_bytes()[..31])));
        assert!(!is_valid_device_key(&[], Some(Hash::of(&[]).as_bytes())));
        assert!(matches!(DeviceKey::parse(&[0; 33]), Err(Error::Key)));
    }

    #[test]
    fn accepts_only_matching_admin_token() {
        let token = AdminToken::from_random([9; 32]);
        let hash = token.hash();
        let is_valid = |header: &str| is_valid_admin_token(Some(header), hash.as_bytes());
        let text = token.reveal();
        assert!(is_valid(&format!("Bearer {text}")));
        assert!(is_valid(&format!("bearer {text}")));
        assert!(!is_valid(&text));
        assert!(!is_valid(&format!("Basic {text}")));
        assert!(!is_valid("Bearer "));
        assert!(!is_valid(&format!(
            "Bearer {}",
            AdminToken::from_random([8; 32]).reveal()
        )));
        assert!(!is_valid_admin_token(None, hash.as_bytes()));
        assert!(!is_valid_admin_token(Some(&format!("Bearer {text}")), &[]));
    }

    #[test]
    fn token_file_is_owner_only() {
        let dir = tempfile::tempdir().expect("failed to create a temporary directory");
        let path = dir.path().join("admin.token");
        let token = AdminToken::from_random([9; 32]);
        token
            .write_new_file(&path)
            .expect("failed to write the token file");
        let mode = fs::metadata(&path)
            .expect("the file should exist")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(
            AdminToken::read(&path)
                .expect("failed to read the token file")
                .hash(),
            token.hash()
        );
        assert!(
            token.write_new_file(&path).is_err(),
            "an existing file must not be overwritten"
        );

        fs::set_permissions(&path, Permissions::from_mode(0o640))
            .expect("failed to set the permissions");
        let error = AdminToken::read(&path)
            .expect_err("a file accessible by other users must be rejected")
            .to_string();
        assert!(error.contains("0600"), "{error}");
    }

    /// Regression: the PIN for one request was also valid for another phone number or a later
    /// request.
    #[test]
    fn pin_depends_on_number_and_time() {
        let secret = ClusterSecret::new(&[1; 32]);
        let pin = secret.pin("+4915100000001", b"request", 1);
        assert_eq!(pin.len(), 5);
        assert_eq!(pin, secret.pin("+4915100000001", b"request", 1));
        assert_ne!(pin, secret.pin("+4915100000002", b"request", 1));
        assert_ne!(pin, secret.pin("+4915100000001", b"request", 2));
    }

    #[test]
    fn debug_output_redacts_secrets() {
        let token = AdminToken::from_random([9; 32]);
        let key = DeviceKey::parse(&[9; 32]).expect("a 32-byte key should be valid");
        let formatted = format!("{token:?} {key:?} {:?}", token.hash());
        assert_eq!(
            formatted,
            "AdminToken(redacted) DeviceKey(redacted) Hash(redacted)"
        );
        assert!(matches!(AdminToken::parse("short"), Err(Error::Token)));
    }
}
