//! Maps an app's own user and group ids to [`UserId`]s. [`app_ids`] specifies the encoding.

use roost_api::app_ids;
pub use roost_api::app_ids::address;

use crate::ids::UserId;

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
    parse(&format!("user:{id}"))
}

/// Returns the Roost id of the app group with this id.
///
/// # Errors
/// Fails if the id is empty or too long.
pub fn group(id: &str) -> Result<UserId, InvalidAppId> {
    parse(&format!("group:{id}"))
}

/// Parses an external address: `user:ID` or `group:ID` with an app id, or any
/// Roost id.
///
/// # Errors
/// Fails if the address does not match any of these forms.
pub fn parse(address: &str) -> Result<UserId, InvalidAppId> {
    let id = app_ids::parse(address).ok_or(InvalidAppId)?;
    UserId::parse(&id).map_err(|_| InvalidAppId)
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
