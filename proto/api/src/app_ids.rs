//! Maps an app's own user and group ids to Roost ids.
//!
//! Each id is prefixed, so that it cannot collide with a phone number or service account, and
//! reversibly encoded into the user id alphabet. Lowercase letters, digits, `.` and `-` are
//! unchanged. An uppercase letter becomes `_` plus the lowercase letter. Any other ASCII byte
//! becomes `_` plus two hex digits, and any other UTF-8 byte becomes `__` plus two hex digits.
//!
//! If the encoding is too long, the id becomes `_9` plus the first 40 hex digits of its SHA-256
//! instead. No regular encoding starts that way.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

/// Prefix of the ids of an app's users.
pub const APP_USER_PREFIX: &str = "user.";
/// Prefix of the ids of the groups that an app's backend manages.
pub const APP_GROUP_PREFIX: &str = "group.app.";

/// Maximum size of a Roost id in bytes.
const ENCODED_BYTES_MAX: usize = 64;

/// Pairs of an external prefix, as used by app backends, and the corresponding Roost prefix.
const PREFIXES: [(&str, &str); 2] = [("user:", APP_USER_PREFIX), ("group:", APP_GROUP_PREFIX)];

/// Maximum size of an app's user or group id in bytes. Matches the limit for `sub` in OpenID
/// Connect Core 1.0, section 2.
const ID_BYTES_MAX: usize = 255;

/// Converts `user:ID` or `group:ID` to a Roost id, and returns any other address unchanged. Returns
/// `None` if `ID` is empty or longer than 255 bytes.
#[must_use]
pub fn parse(address: &str) -> Option<String> {
    let mut prefixes = PREFIXES.iter();
    match prefixes
        .find_map(|(external, internal)| Some((internal, address.strip_prefix(external)?)))
    {
        Some((prefix, id)) => encode(prefix, id),
        None => Some(address.to_owned()),
    }
}

/// Formats a Roost id as an external address. Inverse of [`parse`].
#[must_use]
pub fn address(user: &str) -> String {
    let to_external = |(external, internal): &(&str, &str)| {
        let id = decode(user.strip_prefix(internal)?)?;
        // An administrator can create an account whose name merely looks encoded.
        (encode(internal, &id)? == user).then(|| format!("{external}{id}"))
    };
    let external_address = PREFIXES.iter().find_map(to_external);
    external_address.unwrap_or_else(|| user.to_owned())
}

fn encode(prefix: &str, id: &str) -> Option<String> {
    let mut encoded = prefix.to_owned();
    for byte in id.bytes() {
        let letter = char::from(byte.to_ascii_lowercase());
        let result = match byte {
            b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' => write!(encoded, "{letter}"),
            b'A'..=b'Z' => write!(encoded, "_{letter}"),
            ..0x80 => write!(encoded, "_{byte:02x}"),
            0x80.. => write!(encoded, "__{byte:02x}"),
        };
        result.expect("writing to a String cannot fail");
    }
    if encoded.len() > ENCODED_BYTES_MAX {
        encoded = format!("{prefix}_9{:.40}", hex::encode(Sha256::digest(id)));
    }
    (1..=ID_BYTES_MAX).contains(&id.len()).then_some(encoded)
}

fn decode(text: &str) -> Option<String> {
    let hex = |digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let mut id = Vec::new();
    let mut rest = text.as_bytes();
    while let Some(first) = rest.first() {
        let (byte, length) = match rest {
            [b'_', b'_', ..] => (hex(rest.get(2..4)?)?, 4),
            [b'_', letter @ b'a'..=b'z', ..] => (letter.to_ascii_uppercase(), 2),
            [b'_', ..] => (hex(rest.get(1..3)?)?, 3),
            _ => (*first, 1),
        };
        id.push(byte);
        rest = &rest[length..];
    }
    String::from_utf8(id).ok()
}
