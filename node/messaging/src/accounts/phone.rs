//! Parsing and normalization of phone numbers entered by users.

use phonenumber::country::Id as Country;
use phonenumber::metadata::DATABASE;
use roost_base::ids::UserId;
use roost_proto::v1::Error;

use super::invalid;

/// Parses an ISO 3166-1 alpha-2 code. Returns `None` for an empty string.
pub(super) fn parse_country(iso_code: &str) -> Result<Option<Country>, Error> {
    if iso_code.is_empty() {
        return Ok(None);
    }
    let country = iso_code.to_ascii_uppercase().parse();
    let to_error = |_| invalid("the country must be a two-letter ISO 3166-1 code, such as DE");
    country.map(Some).map_err(to_error)
}

/// Returns the main country for the calling code of a user's number. Countries that share a code,
/// such as 1, use the same number format.
pub(super) fn country_of(user: &UserId) -> Option<Country> {
    let digits = user.as_str().strip_prefix('+')?;
    // No calling code is a prefix of another, so at most one length matches.
    let mut codes = (1..=3).filter_map(|length| digits.get(..length)?.parse().ok());
    let countries = codes.find_map(|code| DATABASE.by_code(&code))?;
    let main = countries
        .iter()
        .find(|country| country.is_main_country_for_code());
    main.or(countries.first())?.id().parse().ok()
}

/// Parses a number in international format, or as dialed in `country`, into a user id (E.164).
/// Returns `None` if the number does not match its country's format. Unassigned numbers are
/// accepted, because a number may have been assigned after the metadata in this binary was
/// generated. Parsing the result again yields the same user id.
#[must_use]
pub fn parse(text: &str, country: Option<Country>) -> Option<UserId> {
    let user = parse_once(text, country)?;
    // The library strips only one leading zero per call.
    let is_stable = user.as_str() == text || parse_once(user.as_str(), None)? == user;
    is_stable.then_some(user)
}

fn parse_once(text: &str, country: Option<Country>) -> Option<UserId> {
    // Pasted numbers often contain invisible characters, such as text direction marks. Ignore these
    // characters and spaces.
    let should_keep = |c: &char| c.is_ascii() || c.is_alphanumeric();
    let text: String = text.chars().filter(should_keep).collect();
    let text = text.trim();
    let number = if text.starts_with('+') {
        phonenumber::parse(None, text).ok()?
    } else {
        phonenumber::parse(Some(country?), text).ok()?
    };
    let code = number.country().code();
    let national = normalize_mobile_prefix(code, number.national().to_string());
    if number.extension().is_some() || !is_well_formed(code, &national) {
        return None;
    }
    UserId::parse(&format!("+{code}{national}")).ok()
}

/// Normalizes the mobile prefix that Argentina and Mexico require, or used to require, only from
/// international callers. Users write their numbers both with and without it.
fn normalize_mobile_prefix(code: u16, national: String) -> String {
    const MEXICO: u16 = 52;
    const ARGENTINA: u16 = 54;
    match (code, national.len(), national.as_bytes().first()) {
        (ARGENTINA, 10, Some(b'1'..=b'3')) => format!("9{national}"),
        (MEXICO, 11, Some(b'1')) => national[1..].to_owned(),
        _ => national,
    }
}

/// Whether the number's length and leading digits are valid for its country.
fn is_well_formed(code: u16, national: &str) -> bool {
    // Several countries may share a calling code, such as 1.
    let countries = DATABASE.by_code(&code);
    let mut countries = countries.into_iter().flatten();
    countries.any(|country| country.descriptors().general().is_match(national))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn normalize(text: &str) -> Option<String> {
        parse(text, None).map(|user| user.to_string())
    }

    #[test]
    fn normalizes_international_formats() {
        for (text, expected) in [
            ("+4915100000001", "+4915100000001"),
            (" +49 (0)151 0000-0001 ", "+4915100000001"),
            ("+12025550100", "+12025550100"),
            ("+1 (202) 555-0100", "+12025550100"),
            ("+39 06 1234 5678", "+390612345678"),
            (
                "\u{2068}+49 151\u{200e} 0000\u{2011}0001\u{2069}",
                "+4915100000001",
            ),
            // With the international mobile prefix, with the national mobile prefix, and without a
            // prefix.
            ("+54 9 11 1234-5678", "+5491112345678"),
            ("+54 11 15 1234-5678", "+5491112345678"),
            ("+54 11 1234-5678", "+5491112345678"),
            ("+52 1 55 1234 5678", "+525512345678"),
            ("+52 55 1234 5678", "+525512345678"),
        ] {
            assert_eq!(normalize(text).as_deref(), Some(expected), "{text}");
        }
    }

    #[test]
    fn parses_national_formats() {
        for (text, iso_code, expected) in [
            ("0151 0000 0001", "DE", "+4915100000001"),
            ("151/00000001", "de", "+4915100000001"),
            ("001 202 555 0100", "DE", "+12025550100"),
            ("+1 202 555 0100", "DE", "+12025550100"),
            ("(202) 555-0100", "US", "+12025550100"),
            ("06 1234 5678", "IT", "+390612345678"),
            ("07400 123456", "GB", "+447400123456"),
        ] {
            let user = parse(text, parse_country(iso_code).ok().flatten());
            assert_eq!(user.as_ref().map(UserId::as_str), Some(expected), "{text}");
        }
        assert!(parse_country("Germany").is_err());
    }

    #[test]
    fn derives_country_from_user_id() {
        let home_country = |user| UserId::parse(user).ok().as_ref().and_then(country_of);
        assert_eq!(home_country("+4915100000001"), Some(Country::DE));
        assert_eq!(home_country("+12025550100"), Some(Country::US));
        assert_eq!(home_country("billing"), None);
    }

    #[test]
    fn rejects_invalid_numbers() {
        for text in [
            "",
            "+",
            "billing",
            "015100000001",
            "4915100000001",
            "+49151",
            "+1202555010",
            "+999123456789",
            "+12025550100 ext. 5",
            "+598 00000400000000",
        ] {
            assert_eq!(normalize(text), None, "{text}");
        }
    }

    /// Parsing an already normalized number does not change it. Checked with every country's
    /// example number.
    #[test]
    fn normalization_is_idempotent_for_every_country() {
        let mut examples = 0;
        for country in DATABASE.iter() {
            let Some(national) = country.descriptors().mobile().and_then(|d| d.example()) else {
                continue;
            };
            let number = format!("+{}{national}", country.country_code());
            assert_eq!(
                normalize(&number).as_deref(),
                Some(&*number),
                "{}",
                country.id()
            );
            examples += 1;
        }
        assert!(examples > 200, "{examples}");
    }
}
