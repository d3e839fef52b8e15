//! Classification and sanitization of ids and untrusted text.

use icu_normalizer::DecomposingNormalizerBorrowed;
use icu_properties::CodePointMapData;
use icu_properties::props::Script;
use roost_api::app_ids::{self, APP_GROUP_PREFIX, APP_USER_PREFIX};

/// Maximum length of the text in a quote or in the chat list, which bounds their memory.
const PREVIEW_CHARS_MAX: usize = 1_000;

pub(crate) fn is_group(id: &str) -> bool {
    id.starts_with("group.")
}

/// Whether `id` is a group that the user must accept. An app's own groups do not need consent.
pub(crate) fn needs_consent(id: &str) -> bool {
    is_group(id) && !id.starts_with(APP_GROUP_PREFIX)
}

pub(crate) fn is_service_account(id: &str) -> bool {
    id.starts_with(|c: char| c.is_ascii_lowercase())
        && !is_group(id)
        && !id.starts_with(APP_USER_PREFIX)
}

/// Whether a text has the alphabet and length of a user or group id.
pub(crate) fn is_address(id: &str) -> bool {
    let is_valid = |c: u8| matches!(c, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'_' | b'-');
    let has_valid_form = match id.as_bytes() {
        [b'+', b'1'..=b'9', digits @ ..] => {
            (6..15).contains(&digits.len()) && digits.iter().all(u8::is_ascii_digit)
        }
        [b'a'..=b'z', ..] => id.bytes().all(is_valid),
        _ => false,
    };
    has_valid_form && id.len() <= 64
}

pub(crate) fn preview(text: &str) -> String {
    text.chars().take(PREVIEW_CHARS_MAX).collect()
}

/// Removes case and accents, for searching and for comparing names.
pub(crate) fn fold(text: &str) -> String {
    /// A ligature that would expand to 18 characters.
    const LONGEST_LIGATURE: &str = "\u{fdfa}";
    let fold_part = |part: &str| -> String {
        DecomposingNormalizerBorrowed::new_nfkd()
            .normalize_iter(part.chars())
            .filter(|c| !matches!(c, '\0' | '\u{300}'..='\u{36f}'))
            .flat_map(char::to_uppercase)
            .flat_map(char::to_lowercase)
            .collect()
    };
    Vec::from_iter(text.split(LONGEST_LIGATURE).map(fold_part)).join(LONGEST_LIGATURE)
}

/// Whether a name imitates the app's own labels, or mixes Latin letters with Cyrillic or Greek
/// ones, which can look identical (Unicode TS #39, section 5).
pub(crate) fn is_deceptive_name(name: &str) -> bool {
    let scripts = CodePointMapData::<Script>::new();
    let uses = |script| name.chars().any(|c| scripts.get(c) == script);
    let mut letters = fold(name);
    letters.retain(char::is_alphabetic);
    ["you", "roost"].contains(&&*letters)
        || uses(Script::Latin) && (uses(Script::Cyrillic) || uses(Script::Greek))
}

/// Formats an untrusted name. The bidi isolate keeps it from moving ahead of the address.
pub(crate) fn name_with_address(id: &str, name: &str) -> String {
    format!("\u{200e}{} ~\u{2068}{name}\u{2069}", app_ids::address(id))
}

/// Converts a name such as "Ann's phone" to the alphabet that the server accepts for devices.
pub(crate) fn to_device_name(name: &str) -> String {
    let words = name.split(|c: char| !c.is_ascii_alphanumeric() && !"._".contains(c));
    let name = Vec::from_iter(words.filter(|word| !word.is_empty())).join("-");
    match name.trim_start_matches('.') {
        "" => "device".to_owned(),
        // This leaves room for a suffix.
        name => format!("{name:.56}"),
    }
}
