//! The version of this binary, and of the formats that it supports.

use std::sync::LazyLock;

use crate::storage::value;
use crate::versions::{CLIENT_WIRE, PEER_WIRE, PROGRAM, feature_level};

static TEXT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{PROGRAM}\nfeature level {}\nwire format {CLIENT_WIRE}\npeer wire format {PEER_WIRE}\nstorage format {}",
        feature_level(),
        value::VERSION,
    )
});

/// The package's version with the commit it was built from, and the versions of all formats.
pub(super) fn text() -> &'static str {
    &TEXT
}
