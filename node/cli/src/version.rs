//! The version of this binary and of the formats it supports.

use std::sync::LazyLock;

use roost_base::versions::{CLIENT_WIRE_VERSION, PEER_WIRE_VERSION, feature_level};
use roost_state::storage::value;

static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{BUILD_VERSION}\nfeature level {}\nwire format {CLIENT_WIRE_VERSION}\npeer wire format \
         {PEER_WIRE_VERSION}\nstorage format {}",
        feature_level(),
        value::VERSION,
    )
});

/// The version of this binary. xtask adds the commit only to release builds, so that a commit does
/// not cause a development build to be recompiled.
pub(crate) const BUILD_VERSION: &str = match option_env!("ROOST_BUILD_VERSION") {
    Some(version) => version,
    None => env!("CARGO_PKG_VERSION"),
};

/// Returns the build version followed by the versions of all formats.
pub(crate) fn long_version() -> &'static str {
    &LONG_VERSION
}
