//! This checkout: its directories, the versions in its lockfile, and how to call cargo in it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail};

/// The profile of everything that is run here: optimised, quick to link, with assertions.
pub(crate) const PROFILE: &str = "fast";

/// `failpoints` contains faults that break promises on purpose (node/base/src/failpoints.rs), for the check "teeth". Everything
/// here is built with this feature, because a second set of features would compile the node twice. The faults do
/// nothing until `ROOST_FAILPOINT` names one. Only the lints compile the node without the feature, as it is released.
pub(crate) const FEATURES: [&str; 2] = ["--features", "roost/failpoints,roost-cluster/test-util"];
/// The test program of the node that contains the simulation, the teeth and the counted scenes.
pub(crate) const NODE_TESTS: &str = "it";

/// The variables that are set by the files that `.cargo/config.toml` includes. `cargo run` passes them to this process.
/// If they were passed on, they would outlive a change of those files. So no cargo that is started from here inherits
/// them, unless they name a library of the user.
pub(crate) const ROCKSDB_VARIABLES: [&str; 2] = ["ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"];

/// The checkout that this xtask was built from.
pub(crate) struct Workspace {
    pub(crate) root: PathBuf,
    pub(crate) target: PathBuf,
    /// A RocksDB library that the user has named in the environment. The user must keep it up to date.
    pub(crate) custom_rocksdb: Option<PathBuf>,
}

impl Workspace {
    /// # Errors
    ///
    /// When the program was not started by `cargo xtask`, or the checkout no longer exists.
    pub(crate) fn locate() -> Result<Self> {
        let manifest = env::var_os("CARGO_MANIFEST_DIR").context("start this as `cargo xtask`")?;
        let root = Path::new(&manifest)
            .parent()
            .context("xtask lies at the root")?
            .to_path_buf();
        // Cargo has just put this program into the target directory, whatever its configuration says.
        let binary = env::current_exe().context("cannot find this program's own file")?;
        let target = binary
            .ancestors()
            .nth(2)
            .context("xtask runs from a target directory")?
            .to_path_buf();
        // The libraries that xtask compiles are all in such a directory.
        let is_managed = |library: &PathBuf| {
            let directory = library.parent();
            directory.is_some_and(|directory| directory.ends_with("roost/rocksdb"))
        };
        let library = env::var_os(ROCKSDB_VARIABLES[0]).map(PathBuf::from);
        Ok(Self {
            root,
            target,
            custom_rocksdb: library.filter(|library| !is_managed(library)),
        })
    }

    /// The directory of the binaries of [`PROFILE`].
    pub(crate) fn binaries(&self) -> PathBuf {
        self.target.join(PROFILE)
    }

    /// A cargo command at the root, with the same target directory.
    pub(crate) fn cargo(&self) -> Command {
        let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
        for (name, _) in env::vars_os() {
            let text = name.to_string_lossy();
            // What `cargo run` says about this package. `ring`'s build script asks for these variables, and would run again, with
            // all that depends on it, after each change between `cargo xtask` and plain cargo.
            let is_package_var =
                text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_");
            let is_managed = ROCKSDB_VARIABLES.contains(&&*text) && self.custom_rocksdb.is_none();
            if is_package_var || is_managed {
                cargo.env_remove(&name);
            }
        }
        cargo
            .current_dir(&self.root)
            .env("CARGO_TARGET_DIR", &self.target);
        cargo
    }

    /// The file that tells every cargo command here which RocksDB library to link.
    pub(crate) fn rocksdb_config(&self) -> PathBuf {
        self.root.join(".cargo/rocksdb.toml")
    }

    /// The same for every checkout on this machine whose lockfile has RocksDB's package at `version`.
    ///
    /// # Errors
    ///
    /// When `.cargo/config.toml` includes no such file, or the file of another version.
    pub(crate) fn machine_rocksdb_config(&self, version: &str) -> Result<PathBuf> {
        let config = fs::read_to_string(self.root.join(".cargo/config.toml"))
            .context("cannot read .cargo/config.toml")?;
        let path = config.split('"').find(|part| part.starts_with('/'));
        let path = path.context(".cargo/config.toml includes no file of the whole machine")?;
        if Path::new(path)
            .file_stem()
            .is_none_or(|stem| stem != version)
        {
            bail!(
                "the lockfile has RocksDB's package at {version}, and .cargo/config.toml includes {path}: change its name there"
            );
        }
        Ok(path.into())
    }

    /// The version of `package` in the lockfile, which must have only one.
    pub(crate) fn locked_version(&self, package: &str) -> Result<String> {
        let path = self.root.join("Cargo.lock");
        let lock =
            fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
        locked_version(&lock, package)
    }
}

fn locked_version(lock: &str, package: &str) -> Result<String> {
    let name = format!("name = \"{package}\"");
    let mut versions = lock
        .split("[[package]]")
        .filter(|entry| entry.lines().any(|line| line == name))
        .filter_map(|entry| {
            entry
                .lines()
                .find_map(|line| line.strip_prefix("version = "))
        });
    match (versions.next(), versions.next()) {
        (Some(version), None) => Ok(version.trim_matches('"').to_owned()),
        (None, _) => bail!("{package} is not in Cargo.lock"),
        (Some(_), Some(_)) => {
            bail!("{package} is in Cargo.lock more than once: bring it down to one version")
        }
    }
}

/// Runs `command` and shows its output. If it fails, the error shows the command.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("cannot start {}", format_command(command)))?;
    if !status.success() {
        bail!("{} ended with {status}", format_command(command));
    }
    Ok(())
}

/// Runs `command` and returns its output. If it fails, the error shows the command.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("cannot start {}", format_command(command)))?;
    if !output.status.success() {
        bail!(
            "{} ended with {}: {}",
            format_command(command),
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// `command` as it is typed in a shell.
pub(crate) fn format_command(command: &Command) -> String {
    let binary = Path::new(command.get_program())
        .file_name()
        .unwrap_or(command.get_program());
    let parts = [binary].into_iter().chain(command.get_args());
    parts
        .map(|part| part.to_string_lossy())
        .collect::<Vec<_>>()
        .join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK: &str = "version = 4\n\n[[package]]\nname = \"a\"\nversion = \"1.0.0\"\n\n\
                        [[package]]\nname = \"b\"\nversion = \"0.1.0+2\"\ndependencies = [\n \"a\",\n]\n\n\
                        [[package]]\nname = \"a\"\nversion = \"2.0.0\"\n";

    #[test]
    fn reads_version_from_lockfile() {
        assert_eq!(locked_version(LOCK, "b").ok().as_deref(), Some("0.1.0+2"));
    }

    #[test]
    fn missing_or_duplicate_package_is_an_error() {
        assert!(locked_version(LOCK, "c").is_err());
        assert!(locked_version(LOCK, "a").is_err());
    }

    #[test]
    fn formats_command_as_typed() {
        assert_eq!(
            format_command(Command::new("/usr/bin/cargo").args(["fmt", "--check"])),
            "cargo fmt --check"
        );
    }
}
