//! Warns if a release build links the RocksDB library that `cargo xtask` set up for development.

use std::env;

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    let library = env::var("ROCKSDB_LIB_DIR").unwrap_or_default();
    let is_for_development = library.ends_with("-prebuilt") || library.ends_with("-unoptimized");
    if is_for_development && env::var("PROFILE").is_ok_and(|profile| profile == "release") {
        println!(
            "cargo::warning=this build links a RocksDB library for development; to deploy or \
             measure Roost, use `cargo xtask build --release`"
        );
    }
}
