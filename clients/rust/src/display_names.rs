//! Sanitizes untrusted display names for users, groups and files.

/// Removes invisible characters from a name: control characters, line separators, byte order marks
/// and bidirectional controls. They can break the line or reverse the text that follows, so that an
/// executable looks like an image.
#[must_use]
pub fn sanitize_display_name(name: &str) -> String {
    name.chars()
        .filter(|character| !is_hidden(*character))
        .collect()
}

fn is_hidden(character: char) -> bool {
    let is_format_char = matches!(
        character,
        '\u{61c}'
            | '\u{200e}'
            | '\u{200f}'
            | '\u{2028}'..='\u{202e}'
            | '\u{2066}'..='\u{2069}'
            | '\u{feff}'
    );
    is_format_char || character.is_control()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strips_hidden_characters() {
        assert_eq!(
            sanitize_display_name("photo_\u{202e}gpj.exe"),
            "photo_gpj.exe"
        );
        assert_eq!(
            sanitize_display_name("\u{feff}a\nb\u{1b}\u{2066}c\u{2069}"),
            "abc"
        );
        for name in ["Zoë", "محمد", "👩\u{200d}🚀 Ann", "می\u{200c}خواهم"] {
            assert_eq!(sanitize_display_name(name), name);
        }
    }
}
