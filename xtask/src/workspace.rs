//! The current checkout: its directories, its locked versions, and how to invoke cargo in it.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

use anyhow::{Context, Result, bail};

use crate::{rocksdb, system_packages};

/// Name of the integration test target of `roost-server`, which contains the simulation, the
/// mutation tests and the instruction count benchmarks.
pub(crate) const NODE_TESTS: &str = "it";

/// Environment variables set by the files that `.cargo/config.toml` includes. `cargo run` passes
/// them to this process, and they would go stale if those files changed. Child cargo processes
/// therefore do not inherit them, unless they point to a user-supplied library.
pub(crate) const ROCKSDB_VARIABLES: [&str; 2] = ["ROCKSDB_LIB_DIR", "ROCKSDB_STATIC"];

/// A cargo profile; see `Cargo.toml`.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Profile {
    Dev,
    Fast,
    Release,
}

impl Profile {
    pub(crate) const ALL: [Self; 3] = [Self::Dev, Self::Fast, Self::Release];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Dev => "dev",
            Self::Fast => "fast",
            Self::Release => "release",
        }
    }

    /// Returns the name of the profile's subdirectory in the target directory.
    pub(crate) fn directory(self) -> &'static str {
        match self {
            Self::Dev => "debug",
            Self::Fast | Self::Release => self.name(),
        }
    }
}

/// The checkout that this xtask was built from, and the profile to compile it in.
#[derive(Clone)]
pub(crate) struct Workspace {
    pub(crate) root: PathBuf,
    pub(crate) target: PathBuf,
    /// A RocksDB library that the user specified in the environment. The user must keep it up to
    /// date.
    pub(crate) custom_rocksdb: Option<PathBuf>,
    pub(crate) profile: Profile,
    /// Environment variables for compiling in that profile.
    variables: Vec<(&'static str, String)>,
}

impl Workspace {
    /// Locates the checkout and its target directory.
    ///
    /// # Errors
    ///
    /// Fails if the binary was not started by `cargo xtask`, or the checkout no longer exists.
    pub(crate) fn locate() -> Result<Self> {
        let manifest = env::var_os("CARGO_MANIFEST_DIR").context("run this with `cargo xtask`")?;
        let root = Path::new(&manifest)
            .parent()
            .context("xtask must be in the workspace root")?
            .to_path_buf();
        // Cargo has just built this binary, so its path reveals the configured target directory.
        let binary = env::current_exe().context("failed to locate the xtask executable")?;
        let target = binary
            .ancestors()
            .nth(2)
            .context("xtask must run from a target directory")?
            .to_path_buf();
        // All libraries compiled by xtask are under a `roost/rocksdb` directory.
        let is_managed = |library: &PathBuf| {
            let directory = library.parent();
            directory.is_some_and(|directory| directory.ends_with("roost/rocksdb"))
        };
        let library = env::var_os(ROCKSDB_VARIABLES[0]).map(PathBuf::from);
        Ok(Self {
            root,
            target,
            custom_rocksdb: library.filter(|library| !is_managed(library)),
            profile: Profile::Dev,
            variables: Vec::new(),
        })
    }

    /// Installs the build prerequisites, and returns a workspace that compiles in `profile`.
    ///
    /// # Errors
    ///
    /// Fails if a system package or RocksDB cannot be installed.
    pub(crate) fn prepare(&self, profile: Profile) -> Result<Self> {
        system_packages::ensure()?;
        let mut variables = match self.custom_rocksdb {
            Some(_) => Vec::new(),
            None => rocksdb::ensure(self, profile)?.variables(),
        };
        // A source archive has no commit.
        if profile == Profile::Release
            && let Ok(commit) = self.describe_commit()
        {
            let version = format!("{} (commit {commit})", env!("CARGO_PKG_VERSION"));
            variables.push(("ROOST_BUILD_VERSION", version));
        }
        Ok(Self {
            profile,
            variables,
            ..self.clone()
        })
    }

    /// Returns the directory of the profile's binaries.
    pub(crate) fn binaries(&self) -> PathBuf {
        self.target.join(self.profile.directory())
    }

    /// Builds the named binaries and returns their directory.
    pub(crate) fn build(&self, binaries: &[&str]) -> Result<PathBuf> {
        let targets = binaries.iter().flat_map(|binary| ["--bin", binary]);
        run(self.compile("build").args(targets))?;
        Ok(self.binaries())
    }

    /// Builds the `roost` binary and returns its path.
    pub(crate) fn build_roost(&self) -> Result<PathBuf> {
        Ok(self.build(&["roost"])?.join("roost"))
    }

    /// Returns a cargo command, such as `build` or `clippy`, that compiles in this profile.
    ///
    /// Cargo unifies features across the selected packages. Selecting the whole workspace every
    /// time compiles each crate only once. A release must not have the features that tests enable.
    pub(crate) fn compile(&self, command: &str) -> Command {
        let packages = match self.profile {
            Profile::Dev | Profile::Fast => "--workspace",
            Profile::Release => "--package=roost",
        };
        let mut cargo = self.cargo();
        cargo.args([command, "--locked", packages]);
        cargo.args(["--profile", self.profile.name()]);
        cargo
    }

    /// Returns a cargo command that runs in the workspace root with the same target directory.
    pub(crate) fn cargo(&self) -> Command {
        self.command(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
    }

    /// Like [`Self::cargo`], but for a program that runs cargo itself.
    pub(crate) fn command(&self, program: impl AsRef<OsStr>) -> Command {
        let mut cargo = Command::new(program);
        for (name, _) in env::vars_os() {
            let text = name.to_string_lossy();
            // `cargo run` sets these variables for the xtask package. `ring`'s build script tracks
            // them, so it and all its dependents would rebuild on every switch between
            // `cargo xtask` and plain cargo.
            let is_package_var =
                text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_");
            let is_managed_var =
                ROCKSDB_VARIABLES.contains(&&*text) && self.custom_rocksdb.is_none();
            if is_package_var || is_managed_var {
                cargo.env_remove(&name);
            }
        }
        cargo
            .current_dir(&self.root)
            .envs(self.variables.iter().cloned())
            .env("CARGO_TARGET_DIR", &self.target);
        cargo
    }

    /// Returns the current commit, marked as dirty if the checkout has uncommitted changes.
    pub(crate) fn describe_commit(&self) -> Result<String> {
        let mut git = Command::new("git");
        git.args(["describe", "--always", "--dirty", "--exclude", "*"]);
        let commit =
            output(git.current_dir(&self.root)).context("failed to determine the commit")?;
        Ok(commit.trim().to_owned())
    }

    /// Returns the checkout's files that git does not ignore, relative to the root.
    pub(crate) fn files(&self) -> Result<Vec<String>> {
        let mut git = Command::new("git");
        git.args(["ls-files", "-z", "-co", "--exclude-standard"]);
        let list = output(git.current_dir(&self.root))?;
        // git still lists a file whose deletion has not been staged.
        let files = list
            .split('\0')
            .filter(|file| self.root.join(file).is_file());
        Ok(files.map(str::to_owned).collect())
    }

    /// Returns the locked version of `package`, which must appear exactly once in the lockfile.
    pub(crate) fn locked_version(&self, package: &str) -> Result<String> {
        let path = self.root.join("Cargo.lock");
        let lock = fs::read_to_string(&path)
            .with_context(|| format!("failed to read {}", path.display()))?;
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
            bail!("{package} appears more than once in Cargo.lock; only one version is allowed")
        }
    }
}

/// Returns the directories of the workspace members, which the manifest must list without globs.
pub(crate) fn members(root: &Path) -> Result<Vec<PathBuf>> {
    let manifest =
        fs::read_to_string(root.join("Cargo.toml")).context("failed to read Cargo.toml")?;
    let (list, _) = manifest
        .split_once("\nmembers = [")
        .and_then(|(_, rest)| rest.split_once(']'))
        .context("Cargo.toml does not list the workspace members")?;
    let paths = list.split('"').skip(1).step_by(2);
    Ok(paths.map(|path| root.join(path)).collect())
}

/// Runs `command` with inherited output. On failure, the error includes the command line.
pub(crate) fn run(command: &mut Command) -> Result<()> {
    let status = command
        .status()
        .with_context(|| format!("failed to start {}", format_command(command)))?;
    if !status.success() {
        bail!("{} failed with {status}", format_command(command));
    }
    Ok(())
}

/// Runs `command` and returns its standard output. On failure, the error includes the command line.
pub(crate) fn output(command: &mut Command) -> Result<String> {
    let output = command
        .output()
        .with_context(|| format!("failed to start {}", format_command(command)))?;
    if !output.status.success() {
        bail!(
            "{} failed with {}: {}",
            format_command(command),
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

/// Formats `command` as it would be typed in a shell.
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
                        [[package]]\nname = \"b\"\nversion = \"0.1.0+2\"\n\
                        dependencies = [\n \"a\",\n]\n\n[[package]]\nname = \"a\"\n\
                        version = \"2.0.0\"\n";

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
