//! Maps an app's own user and group ids to Roost ids.
//!
//! Each id is prefixed, so that it cannot collide with a phone number or service account, and
//! reversibly encoded into the [`UserId`] alphabet. Lowercase letters, digits, `.` and `-` are
//! unchanged. An uppercase letter becomes `_` plus the lowercase letter. Any other ASCII byte
//! becomes `_` plus two hex digits, and any other UTF-8 byte becomes `__` plus two hex digits.
//!
//! If the encoding is too long, the id becomes `_9` plus the first 40 hex digits of its SHA-256
//! instead. No regular encoding starts that way.

use std::fmt::Write as _;

use sha2::{Digest as _, Sha256};

use crate::ids::{APP_GROUP_PREFIX, APP_USER_PREFIX, UserId};

/// Pairs of an external prefix, as used by app backends, and the corresponding Roost prefix.
const PREFIXES: [(&str, &str); 2] = [("user:", APP_USER_PREFIX), ("group:", APP_GROUP_PREFIX)];

/// Maximum size of an app's user or group id in bytes. Matches the limit for `sub` in OpenID
/// Connect Core 1.0, section 2.
const ID_BYTES_MAX: usize = 255;

/// Error for an id or address that cannot be mapped to a Roost id.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "an address must be user:ID or group:ID with an ID of 1 to 255 bytes, a phone number, or the \
     name of a service account"
)]
pub struct InvalidAppId;

/// Returns the Roost id of the app user with this id.
///
/// # Errors
/// Fails if the id is empty or too long.
pub fn user(id: &str) -> Result<UserId, InvalidAppId> {
    encode(APP_USER_PREFIX, id)
}

/// Returns the Roost id of the app group with this id.
///
/// # Errors
/// Fails if the id is empty or too long.
pub fn group(id: &str) -> Result<UserId, InvalidAppId> {
    encode(APP_GROUP_PREFIX, id)
}

/// Parses an external address: `user:ID` or `group:ID` with an app id, or any
/// Roost id.
///
/// # Errors
/// Fails if the address does not match any of these forms.
pub fn parse(address: &str) -> Result<UserId, InvalidAppId> {
    let mut prefixes = PREFIXES.iter();
    match prefixes
        .find_map(|(external, internal)| Some((internal, address.strip_prefix(external)?)))
    {
        Some((prefix, id)) => encode(prefix, id),
        None => UserId::parse(address).map_err(|_| InvalidAppId),
    }
}

/// Formats a Roost id as an external address. Inverse of [`parse`].
#[must_use]
pub fn address(user: &str) -> String {
    let to_external = |(external, internal): &(&str, &str)| {
        let id = decode(user.strip_prefix(internal)?)?;
        // An administrator can create an account whose name merely looks encoded.
        (encode(internal, &id).ok()?.as_str() == user).then(|| format!("{external}{id}"))
    };
    let external_address = PREFIXES.iter().find_map(to_external);
    external_address.unwrap_or_else(|| user.to_owned())
}

fn encode(prefix: &str, id: &str) -> Result<UserId, InvalidAppId> {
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
    if !(1..=ID_BYTES_MAX).contains(&id.len()) {
        return Err(InvalidAppId);
    }
    let hashed = || format!("{prefix}_9{:.40x}", Sha256::digest(id));
    let user = UserId::parse(&encoded).or_else(|_| UserId::parse(&hashed()));
    user.map_err(|_| InvalidAppId)
}

fn decode(text: &str) -> Option<String> {
    let hex = |digits| u8::from_str_radix(std::str::from_utf8(digits).ok()?, 16).ok();
    let (mut id, mut rest) = (Vec::new(), text.as_bytes());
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn typical_ids_stay_readable() {
        let uuid = "3f2b8c1e-9d4a-4e57-b6c0-7a1d5e9f0c23";
        for (input, expected) in [
            ("user:42", "user.42"),
            ("user:Ann@example.com", "user._ann_40example.com"),
            ("user:jos\u{e9}_", "user.jos__c3__a9_5f"),
            ("user:+4915100000001", "user._2b4915100000001"),
            (&format!("group:{uuid}"), &format!("group.app.{uuid}")),
            ("+4915100000001", "+4915100000001"),
            ("billing", "billing"),
        ] {
            assert_eq!(parse(input).as_ref().map(UserId::as_str), Ok(expected));
            assert_eq!(address(expected), input);
        }
        assert!(user(&"Q".repeat(29)).is_ok() && user(&"q".repeat(59)).is_ok());
        let long_id = user(&"Q".repeat(30)).map(|user_id| user_id.to_string());
        let hashed = "user._90a3c89d16d0fc995af32a183c4dd79a575d88714";
        assert_eq!(
            (long_id.as_deref(), &*address(hashed)),
            (Ok(hashed), hashed)
        );
        for invalid in ["", &"q".repeat(256)] {
            assert_eq!(user(invalid), Err(InvalidAppId));
        }
    }

    proptest! {
        /// Two app ids never map to the same account, and no app id maps to the id of a phone
        /// number, service account or group.
        ///
        /// Every generated id fits in 59 bytes once encoded: an ASCII character takes up to 3
        /// bytes, and U+00E9 takes 8.
        #[test]
        fn app_id_round_trips_through_user_id(
            id in "[a-cA-C0-9_.:+@\\x00]{1,19}|[a-cA-C0-9_.:+@\\x00\u{e9}]{1,7}"
        ) {
            let account = user(&id)?.to_string();
            prop_assert_eq!(address(&account), format!("user:{id}"));
            prop_assert!(!UserId::is_service(&account) && !UserId::is_group(&account));
        }

        #[test]
        fn user_id_round_trips_through_address(name in "(user\\.|group\\.app\\.)[a-f0-9_]{0,8}") {
            prop_assert_eq!(parse(&address(&name))?.to_string(), name);
        }
    }
}
