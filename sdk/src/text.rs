//! Classification and sanitization of ids and untrusted text.

use icu_normalizer::DecomposingNormalizerBorrowed;
use icu_properties::props::{
    BidiControl, BinaryProperty as _, DefaultIgnorableCodePoint, EmojiModifier,
    ExtendedPictographic, RegionalIndicator,
};
use roost_api::app_ids::{APP_GROUP_PREFIX, APP_USER_PREFIX};

/// Maximum length of a reaction, in UTF-16 code units. The longest emoji has 15.
const EMOJI_LENGTH_MAX: usize = 32;
/// A longer file name is shortened to its head and tail, so that file systems accept it.
const NAME_BYTES_MAX: usize = 240;
const NAME_TAIL_BYTES: usize = 40;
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

/// Whether a text is empty, a flag, or made of pictographs and keycaps (Unicode TS #51). Reactions
/// are displayed without their author, so they must not be able to carry text.
pub(crate) fn is_emoji(text: &str) -> bool {
    let chars: Vec<char> = text.chars().take(EMOJI_LENGTH_MAX).collect();
    if chars.len() == 2 && chars.iter().copied().all(RegionalIndicator::for_char) {
        return true;
    }
    let mut rest = &chars[..];
    while !rest.is_empty() {
        rest = match rest {
            ['0'..='9' | '#' | '*', '\u{fe0f}', '\u{20e3}', rest @ ..]
            | ['0'..='9' | '#' | '*', '\u{20e3}', rest @ ..]
            | [
                '\u{200d}' | '\u{fe0f}' | '\u{e0020}'..='\u{e007f}',
                rest @ ..,
            ] => rest,
            [c, rest @ ..] if ExtendedPictographic::for_char(*c) || EmojiModifier::for_char(*c) => {
                rest
            }
            _ => return false,
        };
    }
    text.encode_utf16().count() <= EMOJI_LENGTH_MAX
}

pub(crate) fn preview(text: &str) -> String {
    text.chars().take(PREVIEW_CHARS_MAX).collect()
}

/// Removes case and accents, for searching and for comparing names.
pub(crate) fn fold(text: &str) -> String {
    DecomposingNormalizerBorrowed::new_nfkd()
        .normalize_iter(text.chars())
        .filter(|c| !matches!(c, '\0' | '\u{300}'..='\u{36f}'))
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        // One character can expand to 18.
        .take(text.len())
        .collect()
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

/// Returns a name that cannot escape a directory or disguise its extension.
pub(crate) fn safe_file_name(name: &str) -> String {
    let is_reserved =
        |c: char| c.is_control() || BidiControl::for_char(c) || "/\\:*?\"<>|".contains(c);
    let is_invisible =
        |c: char| c.is_whitespace() || c == '\u{2800}' || DefaultIgnorableCodePoint::for_char(c);
    let chars: Vec<char> = name.replace(is_reserved, "_").chars().collect();
    let mut name = String::new();
    for run in chars.chunk_by(|a, b| is_invisible(*a) == is_invisible(*b)) {
        // Emoji and some scripts need a single variation selector or joiner.
        let rest = run.strip_prefix(&['\u{fe0f}']).unwrap_or(run);
        let is_kept = !is_invisible(run[0]) || matches!(rest, [] | ['\u{200c}' | '\u{200d}']);
        name.extend(if is_kept { run } else { &[' '] });
    }
    name.truncate(name.trim_end_matches([' ', '.']).len());
    if name.len() > NAME_BYTES_MAX {
        let head = name.floor_char_boundary(NAME_BYTES_MAX - NAME_TAIL_BYTES - '…'.len_utf8());
        name.replace_range(
            head..name.ceil_char_boundary(name.len() - NAME_TAIL_BYTES),
            "…",
        );
    }
    if name.is_empty() {
        "file".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_cannot_escape_or_disguise_its_extension() {
        for (name, expected) in [
            ("../a", ".._a"),
            ("C:a", "C_a"),
            ("..", "file"),
            ("a\u{202e}gpj.exe. ", "a_gpj.exe"),
            ("a.pdf \u{2800}\u{200b} .exe", "a.pdf .exe"),
            ("❤\u{fe0f}.png", "❤\u{fe0f}.png"),
        ] {
            assert_eq!(safe_file_name(name), expected);
        }
        let name = safe_file_name(&format!("{}.exe", "語".repeat(300)));
        assert!(name.len() <= NAME_BYTES_MAX && name.ends_with(".exe"));
    }
}
