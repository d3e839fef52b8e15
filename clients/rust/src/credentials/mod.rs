//! Client credentials (user, device and device key), stored in a file that only its owner can read.

use std::fmt;
use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io::{self, Write};
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use rand::RngExt;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

mod pending_device_key;

pub use pending_device_key::NewDevice;

/// Length of a device key, in bytes.
const KEY_BYTES: usize = 32;

/// Credentials that a device uses to authenticate. Stored in `DIR/USER/DEVICE_NAME.json` with
/// mode 0600. On Windows, the file inherits the permissions of `DIR`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Credentials {
    /// User id, such as an E.164 phone number or the name of a service account.
    pub user: String,
    /// Device number, assigned by the server.
    pub device: u32,
    /// Human-readable device name.
    pub device_name: String,
    /// Secret device key (32 bytes). The server stores only its hash.
    #[serde(serialize_with = "encode", deserialize_with = "decode")]
    pub key: Bytes,
}

/// Error from reading or writing credentials.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// The user id or device name is not a valid file name. Valid names consist of letters, digits,
    /// spaces and `._-+`, and do not start with a dot.
    #[error("{0:?} is not a valid file name: use letters, digits, '.', '_', '-', '+'")]
    InvalidName(String),
    /// No credentials exist at this path.
    #[error(
        "no credentials in {}: sign up or link this device first, or specify another directory",
        .0.display()
    )]
    NotFound(PathBuf),
    /// The user has several devices, and no device name was given.
    #[error("multiple devices in {}: specify one of {names}", dir.display())]
    Ambiguous {
        /// The user's directory.
        dir: PathBuf,
        /// Comma-separated device names.
        names: String,
    },
    /// The credentials file already exists.
    #[error(
        "{} already exists: remove the device first, or delete the file if the device no longer \
         exists in any cluster", .0.display())]
    AlreadyExists(PathBuf),
    /// The file is not a valid credentials file.
    #[error("{} is not a valid credentials file: {source}", path.display())]
    Format {
        /// Path of the file.
        path: PathBuf,
        /// The JSON error.
        source: serde_json::Error,
    },
    /// A file system operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

impl Credentials {
    /// Generates a random 32-byte device key.
    #[must_use]
    pub fn generate_key() -> Bytes {
        let mut key = [0u8; KEY_BYTES];
        rand::rng().fill(&mut key);
        Bytes::copy_from_slice(&key)
    }

    /// Returns the path of a device's credentials file.
    ///
    /// # Errors
    /// [`CredentialsError::InvalidName`] if `user` or `device_name` is not a valid file name.
    pub fn path(dir: &Path, user: &str, device_name: &str) -> Result<PathBuf, CredentialsError> {
        Ok(user_dir(dir, user)?.join(format!("{}.json", validate_name(device_name)?)))
    }

    /// Writes the credentials file atomically with mode 0600, and returns its path. Never
    /// overwrites an existing file.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if the user id or device name is not a valid file name.
    /// - [`CredentialsError::AlreadyExists`] if the device already has a credentials file.
    /// - [`CredentialsError::Io`] if the directory or the file cannot be written.
    pub fn save(&self, dir: &Path) -> Result<PathBuf, CredentialsError> {
        let path = Self::path(dir, &self.user, &self.device_name)?;
        create_private_dir(&user_dir(dir, &self.user)?)?;
        write_new(&path, self)?;
        Ok(path)
    }

    /// Loads the credentials of the named device, or of the user's only device if `device_name` is
    /// `None`.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if `user` or `device_name` is not a valid file name.
    /// - [`CredentialsError::NotFound`] if there is no matching file.
    /// - [`CredentialsError::Ambiguous`] if `device_name` is `None` and the user has several
    ///   devices.
    /// - [`CredentialsError::Format`] if the file cannot be parsed.
    /// - [`CredentialsError::Io`] if the directory or the file cannot be read.
    pub fn load(
        dir: &Path,
        user: &str,
        device_name: Option<&str>,
    ) -> Result<Self, CredentialsError> {
        let path = match device_name {
            Some(name) => Self::path(dir, user, name)?,
            None => find_only_file(&user_dir(dir, user)?)?,
        };
        read(&path)
    }

    /// Removes a device's credentials file, if it exists. Also removes the key of an unfinished
    /// [`NewDevice`] with this name, so that a later device does not reuse it.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if `user` or `device_name` is not a valid file name.
    /// - [`CredentialsError::Io`] if a file cannot be removed.
    pub fn remove(dir: &Path, user: &str, device_name: &str) -> Result<(), CredentialsError> {
        remove_file(&NewDevice::path(dir, user, device_name)?)?;
        remove_file(&Self::path(dir, user, device_name)?)
    }

    /// Calls [`remove`](Self::remove) for every device of a user.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if `user` or a stored device name is not a valid file
    ///   name.
    /// - [`CredentialsError::Io`] if the directory cannot be read or a file cannot be removed.
    pub fn remove_all(dir: &Path, user: &str) -> Result<(), CredentialsError> {
        let user_dir = user_dir(dir, user)?;
        let unfinished = list_names(&user_dir, NewDevice::parse_file_name)?;
        for name in unfinished
            .into_iter()
            .chain(list_names(&user_dir, parse_file_name)?)
        {
            Self::remove(dir, user, &name)?;
        }
        Ok(())
    }

    /// Returns the sorted names of the user's devices that have credentials in `dir`.
    ///
    /// # Errors
    /// - [`CredentialsError::InvalidName`] if `user` is not a valid file name.
    /// - [`CredentialsError::Io`] if the user's directory exists but cannot be read.
    pub fn list_devices(dir: &Path, user: &str) -> Result<Vec<String>, CredentialsError> {
        list_names(&user_dir(dir, user)?, parse_file_name)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("device", &self.device)
            .finish_non_exhaustive()
    }
}

fn encode<S: Serializer>(key: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&STANDARD.encode(key))
}

fn decode<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = String::deserialize(deserializer)?;
    let key = STANDARD.decode(text).map_err(serde::de::Error::custom)?;
    Ok(key.into())
}

fn user_dir(dir: &Path, user: &str) -> Result<PathBuf, CredentialsError> {
    Ok(dir.join(validate_name(user)?))
}

/// Checks that `name` is a single, non-hidden path component without special characters.
fn validate_name(name: &str) -> Result<&str, CredentialsError> {
    let mut components = Path::new(name).components();
    let is_normal = matches!(components.next(), Some(Component::Normal(_)));
    let has_valid_chars = name
        .chars()
        .all(|c| c.is_alphanumeric() || "._-+ ".contains(c));
    if is_normal && components.next().is_none() && has_valid_chars && !name.starts_with('.') {
        Ok(name)
    } else {
        Err(CredentialsError::InvalidName(name.to_owned()))
    }
}

fn find_only_file(dir: &Path) -> Result<PathBuf, CredentialsError> {
    let names = list_names(dir, parse_file_name)?;
    match names.as_slice() {
        [] => Err(CredentialsError::NotFound(dir.to_owned())),
        [name] => Ok(dir.join(format!("{name}.json"))),
        _ => Err(CredentialsError::Ambiguous {
            dir: dir.to_owned(),
            names: names.join(", "),
        }),
    }
}

/// Extracts the device name from the name of a credentials file.
fn parse_file_name(file: &str) -> Option<&str> {
    file.strip_suffix(".json")
}

fn list_names(
    dir: &Path,
    parse_name: impl Fn(&str) -> Option<&str>,
) -> Result<Vec<String>, CredentialsError> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(file_error(dir))?,
    };
    let mut names = Vec::new();
    for entry in entries {
        let name = entry.map_err(file_error(dir))?.file_name();
        if let Some(name) = name.to_str().and_then(&parse_name) {
            names.push(name.to_owned());
        }
    }
    names.sort();
    Ok(names)
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, CredentialsError> {
    let text = fs::read(path).map_err(|source| match source.kind() {
        io::ErrorKind::NotFound => CredentialsError::NotFound(path.to_owned()),
        _ => file_error(path)(source),
    })?;
    serde_json::from_slice(&text).map_err(|source| CredentialsError::Format {
        path: path.to_owned(),
        source,
    })
}

/// Creates a directory with mode 0700. The directory and any newly created parents are durable on
/// return.
fn create_private_dir(dir: &Path) -> Result<(), CredentialsError> {
    let ancestors = dir.ancestors().filter(|path| !path.as_os_str().is_empty());
    let missing: Vec<&Path> = ancestors.take_while(|path| !path.exists()).collect();
    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    builder
        .recursive(true)
        .create(dir)
        .map_err(file_error(dir))?;
    for new_dir in missing {
        let ancestors = new_dir.parent().filter(|path| !path.as_os_str().is_empty());
        sync_dir(ancestors.unwrap_or(Path::new(".")))?;
    }
    Ok(())
}

/// Writes a file durably and atomically with mode 0600. Never overwrites an existing file.
fn write_new(path: &Path, content: &impl Serialize) -> Result<(), CredentialsError> {
    let parent = path.parent().unwrap_or(Path::new("."));
    let temp_path = parent.join(format!(".{:016x}.tmp", rand::rng().random::<u64>()));
    let result = write_temp_file(&temp_path, content)
        .and_then(|()| link_new(&temp_path, path))
        .and_then(|()| sync_dir(parent));
    // Remove the temporary file whether or not the hard link succeeded.
    let _ = fs::remove_file(&temp_path);
    result
}

fn write_temp_file(temp_path: &Path, content: &impl Serialize) -> Result<(), CredentialsError> {
    let text = serde_json::to_vec_pretty(content).map_err(|source| CredentialsError::Format {
        path: temp_path.to_owned(),
        source,
    })?;
    let write = || -> io::Result<()> {
        let mut options = OpenOptions::new();
        #[cfg(unix)]
        options.mode(0o600);
        let mut file = options.write(true).create_new(true).open(temp_path)?;
        file.write_all(&text)?;
        file.write_all(b"\n")?;
        file.sync_all()
    };
    write().map_err(file_error(temp_path))
}

fn remove_file(path: &Path) -> Result<(), CredentialsError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(file_error(path)(error)),
        _ => Ok(()),
    }
}

/// Hard-links the file to its final name. Unlike a rename, this never overwrites a file.
fn link_new(temp_path: &Path, path: &Path) -> Result<(), CredentialsError> {
    fs::hard_link(temp_path, path).map_err(|source| match source.kind() {
        io::ErrorKind::AlreadyExists => CredentialsError::AlreadyExists(path.to_owned()),
        _ => file_error(path)(source),
    })
}

fn sync_dir(dir: &Path) -> Result<(), CredentialsError> {
    // Directories can be synced only on Unix.
    if !cfg!(unix) {
        return Ok(());
    }
    File::open(dir)
        .and_then(|dir| dir.sync_all())
        .map_err(file_error(dir))
}

fn file_error(path: &Path) -> impl FnOnce(io::Error) -> CredentialsError {
    let path = path.to_owned();
    move |source| CredentialsError::Io { path, source }
}

#[cfg(test)]
#[cfg(unix)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    fn credentials(device_name: &str) -> Credentials {
        Credentials {
            user: "+4915112345678".to_owned(),
            device: 3,
            device_name: device_name.to_owned(),
            key: Credentials::generate_key(),
        }
    }

    #[test]
    fn saves_with_owner_only_permissions_and_loads() {
        let dir = tempfile::tempdir().unwrap();
        let phone = credentials("phone");
        let path = phone.save(dir.path()).unwrap();
        assert_eq!(path, dir.path().join("+4915112345678/phone.json"));
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let names: Vec<_> = fs::read_dir(path.parent().unwrap()).unwrap().collect();
        assert_eq!(
            names.len(),
            1,
            "the temporary file should have been removed"
        );
        assert_eq!(
            Credentials::load(dir.path(), &phone.user, None).unwrap(),
            phone
        );
    }

    #[test]
    fn rejects_overwrite_and_ambiguous_device() {
        let dir = tempfile::tempdir().unwrap();
        let phone = credentials("phone");
        phone.save(dir.path()).unwrap();
        let duplicate = credentials("phone").save(dir.path());
        assert!(
            matches!(duplicate, Err(CredentialsError::AlreadyExists(_))),
            "{duplicate:?}"
        );
        credentials("laptop").save(dir.path()).unwrap();
        let ambiguous = Credentials::load(dir.path(), &phone.user, None);
        assert!(matches!(
            &ambiguous,
            Err(CredentialsError::Ambiguous { names, .. }) if names == "laptop, phone"
        ));
        let named = Credentials::load(dir.path(), &phone.user, Some("phone")).unwrap();
        assert_eq!(named, phone);
        let missing = Credentials::load(dir.path(), "bob", None);
        assert!(matches!(missing, Err(CredentialsError::NotFound(_))));
    }

    #[test]
    fn rejects_names_that_escape_directory() {
        for name in ["", ".", "..", "a/b", "/etc", ".hidden", "a\0"] {
            assert!(
                Credentials::path(Path::new("d"), name, "x").is_err(),
                "{name:?}"
            );
            assert!(
                Credentials::path(Path::new("d"), "x", name).is_err(),
                "{name:?}"
            );
        }
    }

    #[test]
    fn debug_output_omits_key_and_user() {
        let phone = credentials("phone");
        let formatted = format!("{phone:?}");
        assert!(
            !formatted.contains("key") && !formatted.contains("4915"),
            "{formatted}"
        );
    }
}
