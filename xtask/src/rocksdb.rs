//! RocksDB's static library: compiled once per machine and linked by every cargo command in every
//! checkout.
//!
//! Each library is stored in a directory keyed by its inputs: crate version, architecture, flags
//! and compiler. These directories share one machine-wide location. Users without write access to
//! it use their own cache directory.
//!
//! The committed `.cargo/config.toml` includes two optional files that point cargo at the library.
//! One is next to the machine-wide libraries and applies to every checkout. The other,
//! `.cargo/rocksdb.toml`, is ignored by git and applies to this checkout. As a result, a plain
//! `cargo build`, editor checks, tests and benchmarks never recompile RocksDB.
//!
//! If a plain `cargo build` has already compiled the library, it is reused. Otherwise a copy of the
//! crate is compiled as a unity build, in which a few files include all the others. This takes a
//! fifth of the time, because most of the time goes into headers that nearly every file includes.

use std::env;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::system_packages::{compiler, entries};
use crate::workspace::{ROCKSDB_VARIABLES, Workspace, output, run};

const PACKAGE: &str = "librocksdb-sys";
const LIBRARY: &str = "librocksdb.a";
/// The crate's list of source files to compile, and the one listed file that the build script
/// replaces with a generated version.
const SOURCE_LIST_FILE: &str = "rocksdb_lib_sources.txt";
const GENERATED_SOURCE: &str = "util/build_version.cc";
/// Number of unity build files: few enough to save time, but enough to keep all CPUs busy while
/// using at most 1 GiB of memory per file.
const UNITY_FILES: usize = 20;

/// Ensures that the library exists and that every cargo command in this checkout finds it. Returns
/// its directory.
///
/// # Errors
///
/// Fails if the library cannot be compiled or stored.
pub(crate) fn ensure(workspace: &Workspace) -> Result<PathBuf> {
    if let Some(directory) = &workspace.custom_rocksdb {
        println!("linking RocksDB from {}", directory.display());
        return Ok(directory.clone());
    }
    let version = workspace.locked_version(PACKAGE)?;
    // `.cargo/config.toml` sets the flags for every cargo command, including the one that runs
    // xtask.
    let flags = format!("CXXFLAGS_{}_unknown_linux_gnu", env::consts::ARCH);
    let flags = env::var(flags).unwrap_or_default();
    let key = format!(
        "{version}-{}{}-{}",
        env::consts::ARCH,
        flags.replace(' ', ""),
        compiler()?
    );
    let config = workspace.machine_rocksdb_config(&version)?;
    let shared_dir = config
        .parent()
        .context("the config file is in a directory, so its path has a parent")?;
    let write_probe =
        fs::create_dir_all(shared_dir).and_then(|()| File::create(shared_dir.join("lock")));
    let is_shared = write_probe.is_ok();
    let directory = if is_shared || shared_dir.join(&key).join(LIBRARY).exists() {
        shared_dir.join(key)
    } else {
        cache_dir()?.join("roost/rocksdb").join(key)
    };
    ensure_library(workspace, &version, &flags, &directory).with_context(|| {
        format!(
            "failed to set up the RocksDB library in {}",
            directory.display()
        )
    })?;
    write_config(&workspace.rocksdb_config(), &directory)?;
    if is_shared {
        write_config(&config, &directory)?;
    }
    Ok(directory)
}

fn cache_dir() -> Result<PathBuf> {
    let xdg_cache = env::var_os("XDG_CACHE_HOME").map(PathBuf::from);
    let home = || env::var_os("HOME").map(|home| Path::new(&home).join(".cache"));
    let cache = xdg_cache.filter(|path| path.is_absolute()).or_else(home);
    cache.context("neither XDG_CACHE_HOME nor HOME is set")
}

/// Builds or copies the library into `directory` unless it is already there. Concurrent builds are
/// serialized by a lock.
fn ensure_library(
    workspace: &Workspace,
    version: &str,
    flags: &str,
    directory: &Path,
) -> Result<()> {
    let library = directory.join(LIBRARY);
    if library.exists() {
        return Ok(());
    }
    fs::create_dir_all(directory)?;
    let lock = File::create(directory.with_file_name("lock"))?;
    if lock.try_lock().is_err() {
        println!("waiting for another RocksDB build on this machine");
        lock.lock()?;
    }
    if library.exists() {
        return Ok(());
    }
    let scratch_dir = directory.join("build");
    let mut builds = completed_builds(&workspace.target).into_iter();
    let build_dir = match builds.find(|build| build_matches(build, version, flags)) {
        Some(build_dir) => build_dir,
        None => compile(workspace, version, &scratch_dir)?,
    };
    // Rename the library into place only once it is complete.
    let partial_path = directory.join("partial");
    fs::copy(build_dir.join("out").join(LIBRARY), &partial_path)?;
    File::open(&partial_path)?.sync_all()?;
    fs::rename(partial_path, library)?;
    if scratch_dir.exists() {
        fs::remove_dir_all(scratch_dir)?;
    }
    Ok(())
}

/// Returns the build script directories under `target` that contain a completed RocksDB build.
pub(crate) fn completed_builds(target: &Path) -> Vec<PathBuf> {
    let profiles = entries(target).into_iter();
    let builds = profiles.flat_map(|profile| entries(&profile.join("build")));
    // Cargo writes `output` once the build script has succeeded.
    let has_file = |build: &Path, file: &str| build.join(file).exists();
    builds
        .filter(|build| has_file(build, "output") && has_file(&build.join("out"), LIBRARY))
        .collect()
}

/// Whether `build` used this version and these flags. The build script's output records both.
fn build_matches(build: &Path, version: &str, flags: &str) -> bool {
    let output = fs::read(build.join("output")).unwrap_or_default();
    let output = String::from_utf8_lossy(&output);
    output.contains(&format!("{PACKAGE}-{version}\n")) && output.contains(flags)
}

/// Compiles a copy of the crate with this workspace's features and dependency versions. Returns the
/// build script's directory.
fn compile(workspace: &Workspace, version: &str, scratch_dir: &Path) -> Result<PathBuf> {
    println!(
        "compiling RocksDB {version} (once per machine); this takes about 5 minutes on two cores"
    );
    let query = |args: &str| output(workspace.cargo().arg("--locked").args(args.split(' ')));
    let features = query(&format!(
        "tree --package {PACKAGE} --edges normal --depth 0 --format {{f}}"
    ))?;
    let metadata = query("metadata --format-version 1")?;
    // Each path is a separate JSON string, so splitting on quotes finds it.
    let manifest = format!("{PACKAGE}-{version}/Cargo.toml");
    let manifest = metadata.split('"').find(|word| word.ends_with(&manifest));
    let source = manifest.and_then(|manifest| Path::new(manifest).parent());
    let source = source.with_context(|| format!("cargo metadata does not list {PACKAGE}"))?;
    if scratch_dir.exists() {
        fs::remove_dir_all(scratch_dir)?;
    }
    run(Command::new("cp").arg("-R").args([source, scratch_dir]))?;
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
    fs::write(list, names)?;
    let target = scratch_dir.join("target");
    let mut cargo = workspace.cargo();
    cargo
        .args(["build", "--release", "--no-default-features", "--features"])
        .arg(features.trim())
        .current_dir(scratch_dir)
        .env("CARGO_TARGET_DIR", &target)
        // Matches RocksDB's makefile. Level 3 compiles more slowly and showed no measurable
        // benefit.
        .env("CARGO_PROFILE_RELEASE_OPT_LEVEL", "2");
    output(&mut cargo)?;
    completed_builds(&target)
        .pop()
        .context("cargo succeeded but did not produce the library")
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
fn write_config(file: &Path, directory: &Path) -> Result<()> {
    let [library, is_static] = ROCKSDB_VARIABLES;
    let text = format!(
        "# Generated by `cargo xtask`: this machine's static RocksDB library.\n[env]\n\
         {library} = {directory:?}\n{is_static} = \"1\"\n"
    );
    if fs::read_to_string(file).is_ok_and(|old| old == text) {
        return Ok(());
    }
    fs::write(file, text).with_context(|| format!("failed to write {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reuses_only_complete_build_with_matching_version_and_flags() -> Result<()> {
        let target = env::temp_dir().join(format!("xtask-rocksdb-{}", std::process::id()));
        let build = target.join("fast/build/librocksdb-sys-0123abcd");
        fs::create_dir_all(build.join("out"))?;
        fs::write(build.join("out").join(LIBRARY), "!<arch>\n")?;
        assert!(
            completed_builds(&target).is_empty(),
            "a build in progress should not count as completed"
        );
        let script_output =
            "CXXFLAGS = Some(-mfast)\ncargo_manifest_dir=/src/librocksdb-sys-0.1.0+2\n";
        fs::write(build.join("output"), script_output)?;
        assert_eq!(completed_builds(&target), [build.as_path()]);
        assert!(build_matches(&build, "0.1.0+2", "-mfast"));
        assert!(
            !build_matches(&build, "0.1.0+3", "-mfast"),
            "a build of a different version should not match"
        );
        assert!(
            !build_matches(&build, "0.1.0+2", "-mslow"),
            "a build with different flags should not match"
        );
        Ok(fs::remove_dir_all(target)?)
    }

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
