//! The version of this binary, and of the formats that it supports.

use std::sync::LazyLock;

use roost_base::versions::{CLIENT_WIRE, PEER_WIRE, feature_level};
use roost_state::storage::value;

static TEXT: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{PROGRAM}\nfeature level {}\nwire format {CLIENT_WIRE}\npeer wire format {PEER_WIRE}\nstorage format {}",
        feature_level(),
        value::VERSION,
    )
});

/// The version of this program, with the commit that it was built from.
pub(crate) const PROGRAM: &str = concat!(
    env!("CARGO_PKG_VERSION"),
    " (commit ",
    env!("ROOST_COMMIT"),
    ")"
);

/// The package's version with the commit it was built from, and the versions of all formats.
pub(crate) fn text() -> &'static str {
    &TEXT
}
