//! Fuzz targets for files that the node and the client library read. Each input is written to a
//! file.

use std::fs;
use std::path::PathBuf;

use roost_base::config::Config;
use roost_client::Credentials;
use tempfile::TempDir;

thread_local! {
    static DIRECTORY: TempDir = tempfile::tempdir().expect("failed to create a temp directory");
}

/// Writes a file in this thread's temporary directory, and returns its path.
fn write_file(name: &str, content: &[u8]) -> PathBuf {
    let path = DIRECTORY.with(|directory| directory.path().join(name));
    let directory = path
        .parent()
        .expect("the file is in a directory, so its path has a parent");
    fs::create_dir_all(directory).expect("failed to create the directory");
    fs::write(&path, content).expect("failed to write the file");
    path
}

pub(crate) fn config(input: &[u8]) {
    let load = |content: &[u8]| Config::load(Some(&write_file("roost.toml", content)), [], []);
    if let Ok(config) = load(input) {
        let dump = config.dump();
        let reloaded = load(dump.as_bytes()).expect("a dumped config should be valid");
        assert_eq!(reloaded.dump(), dump);
    }
}

pub(crate) fn config_seeds() -> Vec<Vec<u8>> {
    let partial = "name = \"a\"\n[raft]\nelection_timeout_ms = 500\n[listen]\nclient = \
         \"127.0.0.1:7400\"\n[cluster]\ninitial_nodes = [\"a:7500\", \"b:7500\"]\n";
    let complete = Config::default().dump();
    vec![partial.as_bytes().to_vec(), complete.into_bytes()]
}

pub(crate) fn credentials(input: &[u8]) {
    let load = |content: &[u8]| {
        let path = write_file("bob/phone.json", content);
        let directory = path
            .ancestors()
            .nth(2)
            .expect("the file is two levels deep");
        Credentials::load(directory, "bob", Some("phone"))
    };
    if let Ok(credentials) = load(input) {
        let text = serde_json::to_vec(&credentials).expect("credentials always serialize");
        assert!(load(&text).is_ok_and(|reloaded| reloaded == credentials));
    }
}

pub(crate) fn credentials_seeds() -> Vec<Vec<u8>> {
    let credentials = Credentials {
        user: "bob".to_owned(),
        device: 1,
        device_name: "phone".to_owned(),
        key: vec![7; 32].into(),
    };
    vec![serde_json::to_vec(&credentials).expect("credentials always serialize")]
}

/// Uses the input as both a write-ahead log and a manifest.
pub(crate) fn log_headers(input: &[u8]) {
    let files = ["db/000001.log", "db/MANIFEST-000002"].map(|name| write_file(name, input));
    let directory = files[0]
        .parent()
        .expect("the file is in a directory, so its path has a parent");
    roost_cluster::rocks::fuzzing::log_headers(directory).expect("failed to check the log headers");
    for path in &files {
        let content = fs::read(path).expect("failed to read the file");
        assert!(content == input, "{} has changed", path.display());
    }
}

pub(crate) fn log_headers_seeds() -> Vec<Vec<u8>> {
    // A checksum, a length, a type and the payload; see `node/cluster/src/rocks/wal_headers.rs`.
    let record = |kind: u8, payload: &[u8]| {
        let header = [9, 9, 9, 9, payload.len() as u8, 0, kind];
        [&header[..], payload].concat()
    };
    vec![
        [record(1, b"a batch"), record(1, b"another")].concat(),
        [record(1, b"a batch"), record(5, b"recycled")].concat(),
        [record(1, b"a batch"), vec![0; 20]].concat(),
    ]
}
