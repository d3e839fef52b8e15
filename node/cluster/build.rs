//! Prevents linking against a RocksDB library whose version differs from the one in the lockfile.

use std::path::PathBuf;

const ROCKSDB_LIBRARY: &str = "ROCKSDB_LIB_DIR";
const LOCKFILE: &str = "../../Cargo.lock";

/// Checks the version of the RocksDB library. `cargo xtask` caches libraries under `roost/rocksdb`,
/// in directories whose names start with the version, and `.cargo/rocksdb.toml` points to one of
/// them. After a RocksDB update, that library is stale until xtask runs again, and linking it would
/// cause obscure errors. Libraries in other locations are not checked.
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
    let lockfile = std::fs::read_to_string(LOCKFILE).unwrap_or_default();
    let mut lines = lockfile.lines();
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
            "cargo::error=the lockfile requires librocksdb-sys {version}, but \
             .cargo/rocksdb.toml points to a library built for another version ({key}); run \
             `cargo xtask rocksdb` to build the new one (once per machine)"
        );
    }
}
