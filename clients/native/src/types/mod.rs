//! The values that the SDK exchanges with the app. Times are milliseconds since the Unix epoch.
//!
//! Their JSON form is used both in the store and across the C interface. In the bindings, a field
//! can be omitted if it is an `Option` or has `serde(default)`.

mod account;
mod chat;
mod client;
mod encryption;
mod error;
mod history;
mod message;

pub use account::*;
pub use chat::*;
pub use client::*;
pub use encryption::*;
pub use error::*;
pub use history::*;
pub use message::*;

/// Id of the read-only chat that holds gap and account notices. No user or group has this id.
pub const SYSTEM_CHAT: &str = "~roost";

/// Serializes bytes as Base64.
pub(crate) mod base64_bytes {
    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use serde::{Deserialize as _, Deserializer, Serializer, de};

    pub(crate) fn serialize<S: Serializer>(bytes: &[u8], output: S) -> Result<S::Ok, S::Error> {
        output.serialize_str(&STANDARD.encode(bytes))
    }

    pub(crate) fn deserialize<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<u8>, D::Error> {
        STANDARD
            .decode(String::deserialize(input)?)
            .map_err(de::Error::custom)
    }
}
