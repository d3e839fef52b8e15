//! The meaning of a message: the valid combinations of kind, relation and body, parsed into one
//! typed value. See "Message content" in `docs/reference/protocol.md`.
//!
//! The server rejects a message that [`Content::parse`] rejects, and everything that shows messages
//! reads them through [`Content::of`]. `clients/typescript/src/core/content.ts` is the TypeScript
//! twin.

use icu_properties::props::{
    BidiControl, BinaryProperty as _, DefaultIgnorableCodePoint, EmojiModifier,
    ExtendedPictographic, RegionalIndicator,
};
use prost::Message as _;
use prost::bytes::Bytes;

use crate::v1::{Cursor, Custom, Envelope, File, Kind, Reference, Relation, Stanza};

/// Maximum length of a user id or file id, in bytes.
const ID_BYTES_MAX: usize = 64;
/// Maximum length of a media type or of a custom message's type, in bytes.
const TYPE_BYTES_MAX: usize = 128;
/// Maximum length of a file name, and of a stanza's id or type, in bytes.
const LABEL_BYTES_MAX: usize = 1_024;
/// The largest integer that JavaScript represents exactly.
const FILE_BYTES_MAX: u64 = (1 << 53) - 1;
const DIGEST_BYTES: usize = 32;
const KEY_BYTES: usize = 32;
const THUMBNAIL_BYTES_MAX: usize = 64 << 10;
const WAVEFORM_LENGTH_MAX: usize = 64;
/// Larger declared dimensions are treated as unknown.
const SIDE_PIXELS_MAX: u32 = 65_535;
/// Maximum length of a reaction, in UTF-16 code units. The longest emoji has 15.
const EMOJI_LENGTH_MAX: usize = 32;
/// A longer file name is shortened to its head and tail, so that file systems accept it.
const NAME_BYTES_MAX: usize = 240;
const NAME_TAIL_BYTES: usize = 40;

const NOT_TEXT: Invalid = Invalid("a reaction, edit or deletion must be text");

/// The meaning of a message.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "most messages are posts")]
pub enum Content {
    /// A new message in the chat.
    Post {
        body: Body,
        reply_to: Option<Target>,
    },
    /// Sets the sender's reaction. An empty `emoji` removes it.
    Reaction { target: Target, emoji: String },
    /// Replaces a file's caption, or turns any other message into this text.
    Edit { target: Target, text: String },
    /// Deletes a message for everyone.
    Deletion { target: Target },
    /// A redacted or encrypted message that needs no placeholder, such as an edit that a later one
    /// replaces.
    Superseded,
}

/// The content of a new message.
#[derive(Clone, Debug, PartialEq)]
pub enum Body {
    /// Text, in which U+FFFD stands for invalid UTF-8.
    Text(String),
    /// A file whose metadata has passed [`validate_file`].
    File(File),
    /// A message of a type that an app has defined.
    Custom(Custom),
    /// Bytes for programs, or a stanza without text. Chats do not show it.
    Data,
    /// A placeholder for a message that was edited or deleted. That edit or deletion follows.
    Redacted,
    /// A message that is encrypted end to end, and has not been decrypted.
    Encrypted,
    /// A message that is invalid, or that only a newer version understands.
    Unsupported,
}

/// An earlier message in the same chat. Nothing guarantees that it exists or has this author.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// May be empty in a group.
    pub author: String,
    pub message_ref: Cursor,
}

/// The rule that a message violates. It never quotes the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Invalid(pub &'static str);

impl Content {
    /// The meaning of every invalid message.
    pub const UNSUPPORTED: Self = Self::Post {
        body: Body::Unsupported,
        reply_to: None,
    };

    /// Parses the fields of a `Send`.
    ///
    /// # Errors
    /// Fails if the body is malformed, a field is too long, or the kind does not fit the relation.
    ///
    /// ```
    /// use roost_api::content::{Body, Content};
    /// use roost_api::v1::Kind;
    ///
    /// let body = Body::Text("Hello".into());
    /// let content = Content::parse(Kind::Text, &"Hello".into(), None);
    /// assert_eq!(content, Ok(Content::Post { body, reply_to: None }));
    /// assert!(Content::parse(Kind::File, &"Hello".into(), None).is_err());
    /// ```
    pub fn parse(
        kind: Kind,
        body: &Bytes,
        relates_to: Option<&Reference>,
    ) -> Result<Self, Invalid> {
        // Only text can replace a message, so a program's edit is read as text.
        let is_edit = relates_to.is_some_and(|target| target.relation() == Relation::Edit);
        let is_data_edit = is_edit && kind == Kind::Data;
        let body = parse_body(if is_data_edit { Kind::Text } else { kind }, body)?;
        let Some(reference) = relates_to else {
            let reply_to = None;
            return Ok(Self::Post { body, reply_to });
        };
        let target = parse_target(reference)?;
        // A stanza that removes a reaction or retracts a message has no text.
        let text = |body| match body {
            Body::Text(text) => Ok(text),
            Body::Data if kind == Kind::Stanza => Ok(String::new()),
            Body::File(_) | Body::Custom(_) | Body::Data => Err(NOT_TEXT),
            Body::Redacted | Body::Encrypted | Body::Unsupported => Err(NOT_TEXT),
        };
        match reference.relation() {
            Relation::Unspecified => Err(Invalid("unknown relation")),
            Relation::Reply => {
                let reply_to = Some(target);
                Ok(Self::Post { body, reply_to })
            }
            Relation::Reaction => {
                let emoji = text(body)?;
                require(is_emoji(&emoji), "a reaction must be an emoji")?;
                Ok(Self::Reaction { target, emoji })
            }
            Relation::Edit => text(body).map(|text| Self::Edit { target, text }),
            Relation::Deletion => {
                require(text(body)?.is_empty(), "a deletion must not have a text")?;
                Ok(Self::Deletion { target })
            }
        }
    }

    /// Returns the meaning of a received message. An invalid one is [`Self::UNSUPPORTED`], and so
    /// is a notice, which the caller must handle first.
    #[must_use]
    pub fn of(envelope: &Envelope) -> Self {
        let relates_to = envelope.relates_to.as_deref();
        let content = if envelope.is_redacted {
            Self::redacted(
                envelope.kind() == Kind::Data || envelope.is_hidden,
                relates_to,
            )
        } else if envelope.kind() == Kind::Encrypted {
            Self::encrypted(envelope.is_hidden, relates_to)
        } else {
            Self::parse(envelope.kind(), &envelope.body, relates_to)
        };
        content.unwrap_or(Self::UNSUPPORTED)
    }

    /// Parses the fields that an encrypted message has in plaintext. Only its sender can vouch for
    /// its relation, so the result has none.
    ///
    /// # Errors
    /// Fails if the reference is malformed, or is that of a deletion.
    pub fn encrypted(is_hidden: bool, relates_to: Option<&Reference>) -> Result<Self, Invalid> {
        match Self::redacted(is_hidden, relates_to)? {
            Self::Post { .. } => Ok(Self::Post {
                body: Body::Encrypted,
                reply_to: None,
            }),
            Self::Deletion { .. } => Err(Invalid("a deletion must not be encrypted")),
            Self::Reaction { .. } | Self::Edit { .. } | Self::Superseded => Ok(Self::Superseded),
        }
    }

    fn redacted(is_hidden: bool, relates_to: Option<&Reference>) -> Result<Self, Invalid> {
        Ok(match Self::parse(Kind::Text, &Bytes::new(), relates_to)? {
            Self::Post { reply_to, .. } if !is_hidden => Self::Post {
                body: Body::Redacted,
                reply_to,
            },
            deletion @ Self::Deletion { .. } => deletion,
            Self::Post { .. } | Self::Reaction { .. } | Self::Edit { .. } | Self::Superseded => {
                Self::Superseded
            }
        })
    }

    /// Returns the text, caption, fallback text or emoji. Empty if the message has none.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Post { body, .. } => match body {
                Body::Text(text) => text,
                Body::File(file) => &file.caption,
                Body::Custom(custom) => &custom.text,
                Body::Data | Body::Redacted | Body::Encrypted | Body::Unsupported => "",
            },
            Self::Reaction { emoji: text, .. } | Self::Edit { text, .. } => text,
            Self::Deletion { .. } | Self::Superseded => "",
        }
    }

    /// Returns the attached file, if any.
    #[must_use]
    pub fn file(&self) -> Option<&File> {
        match self {
            Self::Post {
                body: Body::File(file),
                ..
            } => Some(file),
            _ => None,
        }
    }

    /// Returns the earlier message that this one relates to, and how.
    #[must_use]
    pub fn relation(&self) -> Option<(Relation, &Target)> {
        match self {
            Self::Post { reply_to, .. } => Some((Relation::Reply, reply_to.as_ref()?)),
            Self::Reaction { target, .. } => Some((Relation::Reaction, target)),
            Self::Edit { target, .. } => Some((Relation::Edit, target)),
            Self::Deletion { target } => Some((Relation::Deletion, target)),
            Self::Superseded => None,
        }
    }
}

/// Checks a file's metadata, makes its name safe, and drops implausible dimensions.
///
/// # Errors
/// Fails if a field is too long.
pub fn validate_file(mut file: File) -> Result<File, Invalid> {
    require(file.id.len() <= ID_BYTES_MAX, "the file id is too long")?;
    require(
        file.name.len() <= LABEL_BYTES_MAX,
        "a file name must be at most 1,024 bytes",
    )?;
    require(
        file.r#type.len() <= TYPE_BYTES_MAX,
        "a media type must be at most 128 bytes",
    )?;
    require(file.size <= FILE_BYTES_MAX, "the file size is too large")?;
    require(
        [0, DIGEST_BYTES].contains(&file.digest.len()),
        "a digest must be a SHA-256",
    )?;
    require(
        file.key.is_empty()
            || file.key.len() == KEY_BYTES && file.size > 0 && !file.digest.is_empty(),
        "an encrypted file must have a 32-byte key, a size and a digest",
    )?;
    require(
        file.thumbnail.len() <= THUMBNAIL_BYTES_MAX,
        "a thumbnail must be at most 64 KiB",
    )?;
    require(
        file.waveform.len() <= WAVEFORM_LENGTH_MAX,
        "a waveform must have at most 64 amplitudes",
    )?;
    let sides = 1..=SIDE_PIXELS_MAX;
    if !sides.contains(&file.width) || !sides.contains(&file.height) {
        (file.width, file.height) = (0, 0);
    }
    file.name = safe_file_name(&file.name);
    Ok(file)
}

/// Checks a custom message.
///
/// # Errors
/// Fails if the type is malformed or the fallback text is empty.
pub fn validate_custom(custom: Custom) -> Result<Custom, Invalid> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-:/".contains(&byte);
    require(
        (1..=TYPE_BYTES_MAX).contains(&custom.r#type.len())
            && custom.r#type.bytes().all(is_allowed),
        "a custom type must be 1 to 128 ASCII letters, digits or characters from `._-:/`",
    )?;
    require(
        !custom.text.is_empty(),
        "a custom message must have a fallback text",
    )?;
    Ok(custom)
}

/// Whether a text is empty, a flag, or made of pictographs and keycaps (Unicode TS #51). Reactions
/// are displayed without their author, so they must not be able to carry text.
#[must_use]
pub fn is_emoji(text: &str) -> bool {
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

fn parse_body(kind: Kind, body: &Bytes) -> Result<Body, Invalid> {
    let malformed = |_| Invalid("the body is not the protobuf message that its kind requires");
    Ok(match kind {
        Kind::Text => Body::Text(String::from_utf8_lossy(body).into_owned()),
        Kind::Data => Body::Data,
        Kind::File => Body::File(validate_file(
            File::decode(body.clone()).map_err(malformed)?,
        )?),
        Kind::Custom => Body::Custom(validate_custom(
            Custom::decode(body.clone()).map_err(malformed)?,
        )?),
        Kind::Stanza => {
            let stanza = Stanza::decode(body.clone()).map_err(malformed)?;
            require(
                stanza.id.len().max(stanza.r#type.len()) <= LABEL_BYTES_MAX,
                "a stanza's id and type must be at most 1,024 bytes",
            )?;
            match stanza.file {
                Some(file) => Body::File(validate_file(file)?),
                None if stanza.text.is_empty() => Body::Data,
                None => Body::Text(stanza.text),
            }
        }
        Kind::Unspecified | Kind::Notice | Kind::Encrypted => return Err(Invalid("unknown kind")),
    })
}

fn parse_target(reference: &Reference) -> Result<Target, Invalid> {
    require(
        reference.author.len() <= ID_BYTES_MAX,
        "the author's id is too long",
    )?;
    let message_ref = reference.message_ref;
    Ok(Target {
        author: reference.author.clone(),
        message_ref: message_ref.ok_or(Invalid("a reference must have a message ref"))?,
    })
}

fn require(condition: bool, rule: &'static str) -> Result<(), Invalid> {
    condition.then_some(()).ok_or(Invalid(rule))
}

/// Returns a name that cannot escape a directory or disguise its extension.
fn safe_file_name(name: &str) -> String {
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

    #[test]
    fn only_a_reply_may_be_more_than_text() {
        let custom = Custom {
            r#type: "order".into(),
            text: "Order 17".into(),
            ..Custom::default()
        };
        let bodies = [
            (Kind::Text, Bytes::new(), "reply reaction edit deletion"),
            (Kind::Stanza, Bytes::new(), "reply reaction edit deletion"),
            (Kind::Text, "👍".into(), "reply reaction edit"),
            (Kind::Text, "Pay here".into(), "reply edit"),
            (Kind::Data, Bytes::new(), "reply edit"),
            (Kind::File, Bytes::new(), "reply"),
            (Kind::Custom, custom.encode_to_vec().into(), "reply"),
            (Kind::Custom, Bytes::new(), ""),
            (Kind::Notice, Bytes::new(), ""),
        ];
        for (kind, body, allowed) in bodies {
            assert_eq!(
                Content::parse(kind, &body, None).is_ok(),
                !allowed.is_empty()
            );
            for (relation, name) in (0..).zip(["none", "reply", "reaction", "edit", "deletion"]) {
                let is_valid = |message_ref| {
                    let reference = Reference {
                        relation,
                        message_ref,
                        ..Reference::default()
                    };
                    Content::parse(kind, &body, Some(&reference)).is_ok()
                };
                assert_eq!(is_valid(Some(Cursor::default())), allowed.contains(name));
                assert!(!is_valid(None));
            }
        }
    }
}
