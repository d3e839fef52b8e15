//! The RocksDB library: set up once per machine and linked by every cargo command in every
//! checkout.
//!
//! Development builds link conda-forge's shared library. Without it, and for releases, a copy of
//! the crate is compiled as a unity build, in which a few files include all the others. This takes
//! a fifth of the time, because most of the time goes into headers that nearly every file includes.
//!
//! Each library is stored in a directory keyed by its inputs. These directories share one
//! machine-wide location. Users without write access to it use their own cache directory.
//!
//! The committed `.cargo/config.toml` includes two optional files that point cargo at the library.
//! One is next to the machine-wide libraries and applies to every checkout. The other is ignored by
//! git and applies to this checkout. As a result, a plain `cargo build` and editor checks never
//! recompile RocksDB.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, ensure};

use crate::conda;
use crate::system_packages::{compiler, entries};
use crate::workspace::{Profile, ROCKSDB_VARIABLES, Workspace, output, run};

const PACKAGE: &str = "librocksdb-sys";
const MACHINE_DIR: &str = "/usr/local/lib/roost/rocksdb";
const STATIC_LIBRARY: &str = "librocksdb.a";
const SHARED_LIBRARY: &str = "librocksdb.so";
/// The crate's list of source files to compile, and the one listed file that the build script
/// replaces with a generated version.
const SOURCE_LIST_FILE: &str = "rocksdb_lib_sources.txt";
const GENERATED_SOURCE: &str = "util/build_version.cc";
/// Number of unity build files: few enough to save time, but enough to keep all CPUs busy while
/// using at most 1 GiB of memory per file.
const UNITY_FILES: usize = 20;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// A library's location.
pub(crate) struct Library {
    pub(crate) directory: PathBuf,
    kind: Kind,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Kind {
    /// Optimized, but linked dynamically and without hardware checksums.
    Prebuilt,
    /// Compiles in half the time.
    Unoptimized,
    Optimized,
}

/// The libraries of the locked version on this machine.
struct Cache<'a> {
    workspace: &'a Workspace,
    version: String,
    /// The C++ flags and the compiler.
    toolchain: String,
    /// Directory for new libraries.
    writable_dir: PathBuf,
}

/// Returns a library that suits `profile`, and ensures that plain cargo commands find one too.
///
/// # Errors
///
/// Fails if the library cannot be compiled or stored, or `.cargo/config.toml` is out of date.
pub(crate) fn ensure(workspace: &Workspace, profile: Profile) -> Result<Library> {
    let cache = Cache::open(workspace)?;
    let default = match cache.find(&[Kind::Prebuilt, Kind::Unoptimized, Kind::Optimized]) {
        Some(library) => library,
        None => cache.install(Kind::Prebuilt).or_else(|error| {
            println!("cannot use a prebuilt RocksDB: {error:#}");
            cache.install(match profile {
                Profile::Dev => Kind::Unoptimized,
                Profile::Fast | Profile::Release => Kind::Optimized,
            })
        })?,
    };
    cache.set_default(&default)?;
    match (default.kind, profile) {
        (_, Profile::Dev) | (Kind::Prebuilt, Profile::Fast) => Ok(default),
        (_, Profile::Fast | Profile::Release) => cache.install(Kind::Optimized),
    }
}

impl Library {
    /// Returns the environment variables that make cargo link this library.
    pub(crate) fn variables(&self) -> Vec<(&'static str, String)> {
        let [directory, is_static] = ROCKSDB_VARIABLES;
        let mut variables = vec![(directory, self.directory.display().to_string())];
        if self.kind != Kind::Prebuilt {
            variables.push((is_static, "1".to_owned()));
        }
        variables
    }

    fn file(&self) -> PathBuf {
        self.directory.join(match self.kind {
            Kind::Prebuilt => SHARED_LIBRARY,
            Kind::Unoptimized | Kind::Optimized => STATIC_LIBRARY,
        })
    }
}

impl<'a> Cache<'a> {
    fn open(workspace: &'a Workspace) -> Result<Self> {
        let version = workspace.locked_version(PACKAGE)?;
        let config = fs::read_to_string(workspace.root.join(".cargo/config.toml"))?;
        ensure!(
            config.matches(&format!("{version}.toml")).count() == 2,
            "Cargo.lock pins {PACKAGE} to {version}; update both file names in .cargo/config.toml"
        );
        // `.cargo/config.toml` sets the flags for every cargo command, including this one.
        let flags = format!("CXXFLAGS_{}_unknown_linux_gnu", env::consts::ARCH);
        let flags = env::var(flags).unwrap_or_default().replace(' ', "");
        let writable_dir = match open_lock(Path::new(MACHINE_DIR)) {
            Ok(_) => MACHINE_DIR.into(),
            Err(_) => cache_dir()?.join("roost/rocksdb"),
        };
        Ok(Self {
            workspace,
            version,
            toolchain: format!("{flags}-{}", compiler()?),
            writable_dir,
        })
    }

    fn library(&self, parent: &Path, kind: Kind) -> Library {
        // node/cluster/build.rs recognizes these suffixes.
        let suffix = match kind {
            Kind::Prebuilt => "-prebuilt".to_owned(),
            Kind::Unoptimized => format!("{}-unoptimized", self.toolchain),
            Kind::Optimized => self.toolchain.clone(),
        };
        let directory = parent.join(format!("{}-{}{suffix}", self.version, env::consts::ARCH));
        Library { directory, kind }
    }

    /// Returns the first installed library. Machine-wide ones come first, so that the two config
    /// files, which cargo merges, agree.
    fn find(&self, kinds: &[Kind]) -> Option<Library> {
        [Path::new(MACHINE_DIR), &self.writable_dir]
            .into_iter()
            .flat_map(|parent| kinds.iter().map(|kind| self.library(parent, *kind)))
            .find(|library| library.file().exists())
    }

    /// Installs a library unless it exists. A lock serializes concurrent installations.
    fn install(&self, kind: Kind) -> Result<Library> {
        let lock = open_lock(&self.writable_dir)?;
        if lock.try_lock().is_err() {
            println!("waiting for another RocksDB build on this machine");
            lock.lock()?;
        }
        if let Some(library) = self.find(&[kind]) {
            return Ok(library);
        }
        let library = self.library(&self.writable_dir, kind);
        let scratch_dir = library.directory.join("build");
        if scratch_dir.exists() {
            fs::remove_dir_all(&scratch_dir)?;
        }
        fs::create_dir_all(&scratch_dir)?;
        let file = match kind {
            Kind::Prebuilt => download(&self.version, &library, &scratch_dir)?,
            Kind::Unoptimized => compile(self.workspace, &self.version, 0, &scratch_dir)?,
            // As in RocksDB's makefile. Level 3 compiles more slowly and showed no benefit.
            Kind::Optimized => compile(self.workspace, &self.version, 2, &scratch_dir)?,
        };
        // Rename the library into place only once it is complete.
        File::open(&file)?.sync_all()?;
        fs::rename(file, library.file())?;
        fs::remove_dir_all(scratch_dir)?;
        Ok(library)
    }

    /// Makes plain cargo commands link `library`.
    fn set_default(&self, library: &Library) -> Result<()> {
        let name = format!("{}.toml", self.version);
        if self.writable_dir == Path::new(MACHINE_DIR) {
            write_config(&self.writable_dir.join(&name), library)?;
        }
        let checkout_config = self.workspace.root.join(format!(".cargo/rocksdb-{name}"));
        write_config(&checkout_config, library)
    }
}

fn open_lock(directory: &Path) -> Result<File> {
    fs::create_dir_all(directory)
        .and_then(|()| File::create(directory.join("lock")))
        .with_context(|| format!("failed to write to {}", directory.display()))
}

fn cache_dir() -> Result<PathBuf> {
    let xdg_cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = xdg_cache.filter(|path| path.is_absolute()).or_else(home);
    cache.context("neither XDG_CACHE_HOME nor HOME is set")
}

/// Installs conda-forge's package, and returns a copy of its library whose soname is the library's
/// final, absolute path. Binaries then find it without an rpath or `LD_LIBRARY_PATH`.
fn download(version: &str, library: &Library, scratch_dir: &Path) -> Result<PathBuf> {
    let (_, upstream_version) = version
        .split_once('+')
        .context("the crate's version does not name a RocksDB version")?;
    let prefix = library.directory.join("conda");
    // The package's other variant has its own allocator.
    let package = format!("rocksdb={upstream_version}=*_default");
    conda::create(&prefix, &[&package, "patchelf"])?;
    let copy = scratch_dir.join(SHARED_LIBRARY);
    fs::copy(prefix.join("lib").join(SHARED_LIBRARY), &copy)?;
    for (option, path) in [
        ("--set-soname", library.file()),
        ("--set-rpath", prefix.join("lib")),
    ] {
        let mut patchelf = Command::new(prefix.join("bin/patchelf"));
        output(patchelf.arg(option).arg(path).arg(&copy))?;
    }
    // Like every Rust binary, this one has the system's libgcc and libc.
    let mut probe = Command::new(env::current_exe()?);
    probe.env("LD_PRELOAD", &copy).env("LD_BIND_NOW", "1");
    output(probe.arg("--help")).context("the library does not load on this system")?;
    Ok(copy)
}

/// Compiles the crate with this workspace's features and dependency versions, and returns the
/// library.
fn compile(
    workspace: &Workspace,
    version: &str,
    opt_level: u8,
    scratch_dir: &Path,
) -> Result<PathBuf> {
    println!("compiling RocksDB at -O{opt_level}, once per machine; this takes several minutes");
    copy_as_unity_build(workspace, version, scratch_dir)?;
    let mut tree = workspace.cargo();
    tree.args(["tree", "--locked", "--package", PACKAGE]);
    let features = output(tree.args(["--edges=normal", "--depth=0", "--format={f}"]))?;
    let target = scratch_dir.join("target");
    let mut cargo = workspace.cargo();
    cargo
        .args(["check", "--release", "--no-default-features", "--features"])
        .arg(features.trim())
        .current_dir(scratch_dir)
        .env("ROCKSDB_COMPILE", "1")
        .env("CARGO_TARGET_DIR", &target)
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", opt_level.to_string());
    let build = thread::spawn(move || output(&mut cargo));
    let mut reported = 0;
    while !build.is_finished() {
        thread::sleep(PROGRESS_INTERVAL);
        let compiled = build_outputs(&target, "group_").count();
        if compiled > reported {
            println!("  {compiled} of {UNITY_FILES} files");
            reported = compiled;
        }
    }
    build.join().expect("running a command does not panic")?;
    let library = build_outputs(&target, STATIC_LIBRARY).next();
    library.context("cargo succeeded but did not produce the library")
}

/// Returns the files that the build script has written and whose names contain `text`.
fn build_outputs(target: &Path, text: &str) -> impl Iterator<Item = PathBuf> {
    let builds = entries(&target.join("release/build").join(PACKAGE)).into_iter();
    let files = builds.flat_map(|build| entries(&build.join("out")));
    files.filter(move |file| {
        let name = file.file_name().unwrap_or_default();
        name.to_string_lossy().contains(text)
    })
}

/// Copies the crate, and replaces its list of sources with the unity build files.
fn copy_as_unity_build(workspace: &Workspace, version: &str, scratch_dir: &Path) -> Result<()> {
    let mut metadata = workspace.cargo();
    metadata.args(["metadata", "--locked", "--format-version=1"]);
    let metadata = output(metadata.arg("--filter-platform=host-tuple"))?;
    // Each path is a separate JSON string, so splitting on quotes finds it.
    let manifest = format!("{PACKAGE}-{version}/Cargo.toml");
    let manifest = metadata.split('"').find(|word| word.ends_with(&manifest));
    let source = manifest.and_then(|manifest| Path::new(manifest).parent());
    let source = source.with_context(|| format!("cargo metadata does not list {PACKAGE}"))?;
    run(Command::new("cp").arg("-RT").args([source, scratch_dir]))?;
    fs::copy(
        workspace.root.join("Cargo.lock"),
        scratch_dir.join("Cargo.lock"),
    )?;
    let manifest = fs::read_to_string(scratch_dir.join("Cargo.toml"))?;
    fs::write(scratch_dir.join("Cargo.toml"), manifest + "\n[workspace]\n")?;
    let list = scratch_dir.join(SOURCE_LIST_FILE);
    let mut names = String::new();
    for (number, group) in unity_sources(&fs::read_to_string(&list)?)
        .iter()
        .enumerate()
    {
        names += &format!("group_{number}.cc\n");
        fs::write(
            scratch_dir.join(format!("rocksdb/group_{number}.cc")),
            group,
        )?;
    }
    Ok(fs::write(list, names)?)
}

/// Returns the contents of each unity build file. Adjacent sources go into different files, because
/// they are similar in size and more likely to have conflicting names.
fn unity_sources(list: &str) -> Vec<String> {
    let mut groups = vec![String::new(); UNITY_FILES];
    let files = list.lines().map(str::trim);
    let files = files.filter(|file| !file.is_empty() && *file != GENERATED_SOURCE);
    for (index, file) in files.enumerate() {
        groups[index % UNITY_FILES] += &format!("#include \"{file}\"\n");
    }
    groups
}

/// Writes the cargo config file, but only if its contents have changed, so that cargo does not see
/// a spurious modification.
fn write_config(file: &Path, library: &Library) -> Result<()> {
    let mut text = "# Generated by `cargo xtask`.\n[env]\n".to_owned();
    for (name, value) in library.variables() {
        text += &format!("{name} = {value:?}\n");
    }
    if fs::read_to_string(file).is_ok_and(|old| old == text) {
        return Ok(());
    }
    fs::write(file, text).with_context(|| format!("failed to write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_source_is_in_exactly_one_unity_file() {
        let files = (0..45).map(|number| format!("#include \"db/{number}.cc\""));
        let list = (0..45).map(|number| format!("db/{number}.cc\n"));
        let groups = unity_sources(&(list.collect::<String>() + GENERATED_SOURCE)).concat();
        let mut lines: Vec<&str> = groups.lines().collect();
        let mut files: Vec<String> = files.collect();
        lines.sort_unstable();
        files.sort_unstable();
        assert_eq!(lines, files);
    }
}
