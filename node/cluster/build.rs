//! Rejects to link a RocksDB library that was compiled for a different version than the lockfile's.

use std::path::PathBuf;

const ROCKSDB_LIBRARY: &str = "ROCKSDB_LIB_DIR";
const LOCKFILE: &str = "../../Cargo.lock";

/// Checks the version of the RocksDB library. `cargo xtask` keeps libraries below `roost/rocksdb`, in directories whose
/// names begin with the version, and `.cargo/rocksdb.toml` names one. After an update of RocksDB that library is
/// outdated until xtask runs again, and linking it would cause obscure errors. Libraries elsewhere are not checked.
fn main() {
    println!("cargo:rerun-if-env-changed={ROCKSDB_LIBRARY}");
    println!("cargo:rerun-if-changed={LOCKFILE}");
    let Some(library) = std::env::var_os(ROCKSDB_LIBRARY).map(PathBuf::from) else {
        return;
    };
    let is_managed = library
        .parent()
        .is_some_and(|parent| parent.ends_with("roost/rocksdb"));
    let key = library.file_name().unwrap_or_default().to_string_lossy();
    let lock = std::fs::read_to_string(LOCKFILE).unwrap_or_default();
    let mut lines = lock.lines();
    let has_package = lines.any(|line| line == "name = \"librocksdb-sys\"");
    let version = lines
        .next()
        .and_then(|line| line.strip_prefix("version = "));
    if let (true, true, Some(version)) = (
        is_managed,
        has_package,
        version.map(|text| text.trim_matches('"')),
    ) && !key.starts_with(&format!("{version}-"))
    {
        println!(
            "cargo::error=the lockfile needs librocksdb-sys {version}, and .cargo/rocksdb.toml names a library compiled \
             for another version ({key}): run `cargo xtask rocksdb`, which compiles the new one once for this machine"
        );
    }
}
