//! Crash-safe device registration: the key is persisted before it is sent to a server.
//!
//! The server identifies a device by the hash of its key, and returns the same device for the same
//! name and key. After a crash at any point, a retry finds the same key and gets the same device.
//! The server is therefore never left with a device whose key is lost. Such a device would keep
//! entries in the queue forever.

use std::path::{Path, PathBuf};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{
    Credentials, CredentialsError, create_private_dir, decode, encode, read, remove_file, user_dir,
    validate_name, write_new,
};

/// A device registration in progress.
///
/// Call [`begin`](Self::begin), register the [`key`](Self::key) with the server, then call
/// [`finish`](Self::finish). A rejected or interrupted attempt can be restarted and reuses the key;
/// [`Credentials::remove`] deletes it. While the registration is pending, the key is stored in
/// `DIR/USER/.DEVICE_NAME.adding` with mode 0600.
#[derive(Debug)]
pub struct NewDevice {
    dir: PathBuf,
    user: String,
    device_name: String,
    secret: Secret,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Secret {
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    key: Bytes,
}

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Secret")
    }
}

impl NewDevice {
    /// Resumes an unfinished registration, or generates and persists a new key.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if `user` or `device_name` is not a valid file name.
    /// - [`CredentialsError::AlreadyExists`] if the device already has credentials.
    /// - [`CredentialsError::Format`] if the key file of an earlier attempt cannot be parsed.
    /// - [`CredentialsError::Io`] if the key file cannot be read or written.
    pub fn begin(dir: &Path, user: &str, device_name: &str) -> Result<Self, CredentialsError> {
        let path = Self::path(dir, user, device_name)?;
        let credentials_path = Credentials::path(dir, user, device_name)?;
        if credentials_path.exists() {
            remove_file(&path)?;
            return Err(CredentialsError::AlreadyExists(credentials_path));
        }
        create_private_dir(&user_dir(dir, user)?)?;
        let new_secret = Secret {
            key: Credentials::generate_key(),
        };
        let secret = match write_new(&path, &new_secret) {
            Ok(()) => new_secret,
            Err(CredentialsError::AlreadyExists(path)) => read(&path)?,
            Err(error) => return Err(error),
        };
        Ok(Self {
            dir: dir.to_owned(),
            user: user.to_owned(),
            device_name: device_name.to_owned(),
            secret,
        })
    }

    /// Returns the 32-byte key by which the server will identify the device.
    #[must_use]
    pub fn key(&self) -> Bytes {
        self.secret.key.clone()
    }

    pub(crate) fn user(&self) -> &str {
        &self.user
    }

    pub(crate) fn device_name(&self) -> &str {
        &self.device_name
    }

    /// Saves the credentials with the device number that the server assigned. Returns the
    /// credentials and the path of their file.
    ///
    /// # Errors
    /// - [`CredentialsError::AlreadyExists`] if another process has saved different credentials
    ///   under this device name.
    /// - [`CredentialsError::Io`] if the credentials cannot be written or the key file cannot be
    ///   removed.
    pub fn finish(self, device: u32) -> Result<(Credentials, PathBuf), CredentialsError> {
        let credentials = Credentials {
            user: self.user,
            device,
            device_name: self.device_name,
            key: self.secret.key,
        };
        let user = &credentials.user;
        let name = &credentials.device_name;
        let path = match credentials.save(&self.dir) {
            // A concurrent run of the same command has already saved these credentials.
            Err(CredentialsError::AlreadyExists(path)) if file_matches(&path, &credentials) => path,
            result => result?,
        };
        remove_file(&Self::path(&self.dir, user, name)?)?;
        Ok((credentials, path))
    }

    pub(super) fn path(
        dir: &Path,
        user: &str,
        device_name: &str,
    ) -> Result<PathBuf, CredentialsError> {
        Ok(user_dir(dir, user)?.join(format!(".{}.adding", validate_name(device_name)?)))
    }

    /// Extracts the device name from the name of an `.adding` file.
    pub(super) fn parse_file_name(file: &str) -> Option<&str> {
        file.strip_prefix('.')?.strip_suffix(".adding")
    }
}

fn file_matches(path: &Path, credentials: &Credentials) -> bool {
    let existing: Result<Credentials, _> = read(path);
    existing.is_ok_and(|existing| {
        existing.device == credentials.device && existing.key == credentials.key
    })
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    const USER: &str = "+4915112345678";

    fn begin(dir: &Path) -> NewDevice {
        NewDevice::begin(dir, USER, "phone").unwrap()
    }

    fn files(dir: &Path) -> Vec<String> {
        let entries = fs::read_dir(dir.join(USER)).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        names.collect()
    }

    /// The generated key survives a crash until the credentials are saved. Then the `.adding` file
    /// is removed.
    #[test]
    fn interrupted_registration_resumes_with_same_key() {
        let dir = tempfile::tempdir().unwrap();
        let dir = &dir.path().join("not/yet/there");
        let key = begin(dir).key();
        let file = dir.join(USER).join(".phone.adding");
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        assert!(Credentials::list_devices(dir, USER).unwrap().is_empty());

        let retry = begin(dir);
        assert_eq!(retry.key(), key);
        let (credentials, path) = retry.finish(3).unwrap();
        assert_eq!((&credentials.key, credentials.device), (&key, 3));
        assert_eq!(
            Credentials::load(dir, USER, None).unwrap(),
            credentials,
            "{}",
            path.display()
        );
        assert_eq!(files(dir), ["phone.json"]);
    }

    /// If a crash leaves both the credentials and the `.adding` file, `begin` fails and removes the
    /// latter.
    #[test]
    fn finished_registration_cannot_restart() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let first = begin(dir);
        let concurrent = begin(dir);
        let (credentials, _) = first.finish(3).unwrap();
        write_new(
            &NewDevice::path(dir, USER, "phone").unwrap(),
            &Secret {
                key: concurrent.key(),
            },
        )
        .unwrap();
        let retry = NewDevice::begin(dir, USER, "phone");
        assert!(
            matches!(retry, Err(CredentialsError::AlreadyExists(_))),
            "{retry:?}"
        );
        assert_eq!(files(dir), ["phone.json"]);
        // A concurrent run of the same command also succeeds; a different device with that name
        // fails.
        let (same, _) = concurrent.finish(3).unwrap();
        assert_eq!(same, credentials);
        let other = NewDevice {
            dir: dir.to_owned(),
            user: USER.to_owned(),
            device_name: "phone".to_owned(),
            secret: Secret {
                key: Credentials::generate_key(),
            },
        };
        assert!(matches!(
            other.finish(4),
            Err(CredentialsError::AlreadyExists(_))
        ));
    }

    /// A removed device must not be registered again with its old key.
    #[test]
    fn remove_discards_pending_key() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let first = begin(dir).key();
        Credentials::remove(dir, USER, "phone").unwrap();
        let second = begin(dir).key();
        assert_ne!(first, second);
        Credentials::remove_all(dir, USER).unwrap();
        assert!(files(dir).is_empty());
        assert_ne!(begin(dir).key(), second);
    }
}
