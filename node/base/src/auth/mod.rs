//! Authentication: device keys and the admin token. Pure, except for the token's file.
//!
//! Only SHA-256 hashes of secrets are stored or compared, in constant time. The exception is SCRAM's `ServerKey`, which proves the
//! server to a client and does not suffice for a login. Both secrets are 32 random bytes drawn by a
//! machine, so a plain hash is enough and no slow one is needed. A secret is never shown: its type has a redacted
//! `Debug` and no `Display`.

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

use crate::types::UserHash;

/// Length of a secret, and of its hash.
pub const SECRET_BYTES: usize = 32;

/// Why a secret is invalid.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The device key has another length.
    #[error("a device key is {SECRET_BYTES} bytes")]
    Key,
    /// The text does not have the format of [`AdminToken::reveal`].
    #[error("an admin token is 43 letters, digits, '-' and '_'")]
    Token,
    /// The token's file cannot be read or written.
    #[error("cannot {action} the admin token in {}: {source}", path.display())]
    File {
        /// The operation that failed.
        action: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's error.
        source: io::Error,
    },
    /// The token's file holds no token.
    #[error("{} holds no admin token; it is 43 letters, digits, '-' and '_' on one line", path.display())]
    NotAToken {
        /// The file.
        path: PathBuf,
    },
}

/// SHA-256 of a secret, which is stored and compared.
#[derive(Clone, Copy)]
pub struct Hash([u8; SECRET_BYTES]);

impl Hash {
    /// The hash of any secret bytes.
    #[must_use]
    pub fn of(secret: &[u8]) -> Self {
        Self(Sha256::digest(secret).into())
    }

    /// A stored hash; `None` if it has another length.
    #[must_use]
    pub fn from_stored(bytes: &[u8]) -> Option<Self> {
        bytes.try_into().ok().map(Self)
    }

    /// The bytes to store.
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

/// The secret that authenticates a device. The client draws it.
#[derive(Clone)]
pub struct DeviceKey([u8; SECRET_BYTES]);

impl DeviceKey {
    /// Checks bytes from outside.
    ///
    /// # Errors
    /// [`Error::Key`] if it has another length.
    pub fn parse(bytes: &[u8]) -> Result<Self, Error> {
        bytes.try_into().map(Self).map_err(|_| Error::Key)
    }

    /// The hash that the cluster stores.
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

/// Whether a device's key matches the stored hash. For an unknown device pass `None`: the check takes as long.
#[must_use]
pub fn is_valid_device_key(key: &[u8], stored_hash: Option<&[u8]>) -> bool {
    let stored = stored_hash.and_then(Hash::from_stored);
    let is_match = Hash::of(key) == stored.unwrap_or(Hash([0; SECRET_BYTES]));
    is_match && stored.is_some() && key.len() == SECRET_BYTES
}

/// The secret that authenticates an administrator. It is drawn when the cluster is created, and when it is changed.
#[derive(Clone)]
pub struct AdminToken([u8; SECRET_BYTES]);

impl AdminToken {
    /// Makes a token from random bytes.
    #[must_use]
    pub fn from_random(bytes: [u8; SECRET_BYTES]) -> Self {
        Self(bytes)
    }

    /// Checks text from outside, in the format of [`AdminToken::reveal`].
    ///
    /// # Errors
    /// [`Error::Token`].
    pub fn parse(text: &str) -> Result<Self, Error> {
        let bytes = URL_SAFE_NO_PAD.decode(text).map_err(|_| Error::Token)?;
        bytes.try_into().map(Self).map_err(|_| Error::Token)
    }

    /// The secret itself, as text for its file and for `authorization`.
    #[must_use]
    pub fn reveal(&self) -> String {
        URL_SAFE_NO_PAD.encode(self.0)
    }

    /// The hash that the cluster stores.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::of(&self.0)
    }

    /// Writes the token to a new file that only its owner may read, and makes the file durable.
    ///
    /// # Errors
    /// [`Error::File`], also when the file exists.
    pub fn write_new(&self, path: &Path) -> Result<(), Error> {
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

    /// Replaces the token in a file, completely or not at all.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn replace(&self, path: &Path) -> Result<(), Error> {
        let temp_path = path.with_extension("draft");
        // A crash may have left one. If it stays, writing fails.
        let _ = fs::remove_file(&temp_path);
        self.write_new(&temp_path)?;
        fs::rename(&temp_path, path).map_err(file_error("replace", path))
    }

    /// Reads the token from its file.
    ///
    /// # Errors
    /// [`Error::File`] when the file cannot be read or other users may read it, [`Error::NotAToken`].
    pub fn read(path: &Path) -> Result<Self, Error> {
        let to_error = file_error("read", path);
        let mode = fs::metadata(path).map_err(&to_error)?.permissions();
        if is_accessible_by_others(&mode) {
            let reason = "other users may read the file; set its mode to 0600";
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

/// The key with which all nodes of a cluster compute the same PINs and hashes. Rows hold these hashes instead of values
/// that are easily guessed, such as phone numbers and short codes.
#[derive(Clone)]
pub struct ClusterSecret {
    secret: Vec<u8>,
    /// A key of 128 bits for each half of a [`UserHash`].
    user_keys: [[u64; 2]; 2],
}

impl ClusterSecret {
    /// The secret of a cluster's plan.
    #[must_use]
    pub fn new(secret: &[u8]) -> Self {
        let keys = hash(secret, "user", &[]);
        let word = |index: usize| {
            let bytes = keys[8 * index..8 * index + 8].try_into();
            u64::from_be_bytes(bytes.expect("8 bytes"))
        };
        Self {
            secret: secret.to_vec(),
            user_keys: [[word(0), word(1)], [word(2), word(3)]],
        }
    }

    /// The secret itself, for its file.
    #[must_use]
    pub fn reveal(&self) -> &[u8] {
        &self.secret
    }

    /// Tells clusters apart, and nothing about their secrets.
    #[must_use]
    pub fn fingerprint(&self) -> u64 {
        self.hash_u64("fingerprint", &[])
    }

    /// The PIN of a request for one: 5 digits. It depends on the number and the time, so that the secret of a request gives
    /// another PIN for another number, and for a later request.
    #[must_use]
    pub fn pin(&self, user: &str, request: &[u8], requested_ms: u64) -> String {
        let parts = [user.as_bytes(), request, &requested_ms.to_be_bytes()];
        format!("{:05}", self.hash_u64("pin", &parts) % 100_000)
    }

    /// Stands for a user id in rows that must not show it. Frozen, because rows are found by it.
    ///
    /// This is SipHash-2-4, a keyed function for short texts, once for each half. Apply needs several of these hashes for
    /// each message, and HMAC-SHA-256 costs several times as much.
    #[must_use]
    pub fn user_hash(&self, user: &str) -> UserHash {
        // The standard library deprecates it only as the hasher of its own tables.
        #[expect(deprecated)]
        let half = |[first, second]: [u64; 2]| {
            let mut hasher = std::hash::SipHasher::new_with_keys(first, second);
            hasher.write(user.as_bytes());
            u128::from(hasher.finish())
        };
        let [high, low] = self.user_keys.map(half);
        UserHash((high << 64 | low).to_be_bytes())
    }

    /// The hash of a code that a user has chosen, or that the server has drawn for a user.
    #[must_use]
    pub fn code_hash(&self, user: &str, code: &str) -> [u8; 32] {
        hash(&self.secret, "code", &[user.as_bytes(), code.as_bytes()])
    }

    /// Proves that the cluster itself has made a link with these parts.
    #[must_use]
    pub fn link_hash(&self, parts: &[&[u8]]) -> [u8; 32] {
        hash(&self.secret, "link", parts)
    }

    /// The key of the device as which nodes act for a service.
    #[must_use]
    pub fn service_key(&self, service: &str) -> [u8; 32] {
        hash(&self.secret, "service", &[service.as_bytes()])
    }

    /// The secret with which calls of a service's webhook are signed.
    #[must_use]
    pub fn webhook_secret(&self, service: &str, salt: u64) -> String {
        let parts = [service.as_bytes(), &salt.to_be_bytes()];
        URL_SAFE_NO_PAD.encode(hash(&self.secret, "webhook", &parts))
    }

    /// Stands for these parts in memory and in rows where a number is enough.
    #[must_use]
    pub fn hash_u64(&self, purpose: &str, parts: &[&[u8]]) -> u64 {
        let hash = hash(&self.secret, purpose, parts);
        u64::from_be_bytes(hash[..8].try_into().expect("8 bytes"))
    }
}

/// HMAC-SHA-256. Each purpose and each part is followed by its length, so that two lists never give the same text.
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
    /// The secret of a plan without one.
    fn default() -> Self {
        Self::new(&[])
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(redacted)")
    }
}

/// Whether a call's `authorization` header holds the cluster's admin token. Without the header the answer is no.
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

    /// Rows are found by this hash, so it must not change. Another implementation of HMAC and SipHash gave the value.
    #[test]
    fn user_hash_is_stable() {
        let hash = |secret: &[u8]| ClusterSecret::new(secret).user_hash("+4915100000001");
        let expected = 0x36be_1499_361e_67f6_67f1_4406_62c3_aa8f_u128;
        assert_eq!(hash(b"secret"), UserHash(expected.to_be_bytes()));
        assert_ne!(hash(b"secret"), hash(b"other"));
    }

    /// The hash is stored for ever, so it must stay SHA-256, here of 32 zero bytes.
    #[test]
    fn secret_hash_is_sha_256() {
        let hash = DeviceKey::parse(&[0; 32]).expect("32 bytes").hash();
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
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("admin.token");
        let token = AdminToken::from_random([9; 32]);
        token.write_new(&path).expect("written");
        let mode = fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert_eq!(AdminToken::read(&path).expect("read").hash(), token.hash());
        assert!(token.write_new(&path).is_err(), "never overwritten");

        fs::set_permissions(&path, Permissions::from_mode(0o640)).expect("changed");
        let error = AdminToken::read(&path)
            .expect_err("open to others")
            .to_string();
        assert!(error.contains("0600"), "{error}");
    }

    /// Regression: the PIN of one request was valid for another phone number, or later.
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
        let key = DeviceKey::parse(&[9; 32]).expect("32 bytes");
        let formatted = format!("{token:?} {key:?} {:?}", token.hash());
        assert_eq!(
            formatted,
            "AdminToken(redacted) DeviceKey(redacted) Hash(redacted)"
        );
        assert!(matches!(AdminToken::parse("short"), Err(Error::Token)));
    }
}
