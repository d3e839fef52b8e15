//! Converts between stored messages and the bodies that [`roost_api::content`] defines, and checks
//! the images in them.

use imagesize::ImageType;
use prost::Message as _;
use roost_api::content::Body;
use roost_api::v1::{self, Kind};

use crate::{Content, FileMetadata, Message, clamp};

/// Maximum pixel counts. A small file can otherwise decode to gigabytes.
const IMAGE_PIXELS_MAX: usize = 25_000_000;
const THUMBNAIL_PIXELS_MAX: usize = 1024 * 1024;

/// Returns the content and text of a message, or `None` if it is not for display.
pub(crate) fn decode(body: Body) -> Option<(Content, String)> {
    Some(match body {
        Body::Text(text) => (Content::Text, text),
        Body::File(file) => decode_file(file),
        Body::Custom(custom) => (
            Content::Custom {
                custom_type: custom.r#type,
                payload: custom.payload,
            },
            custom.text,
        ),
        Body::Data => return None,
        Body::Redacted => (Content::Redacted, String::new()),
        Body::Encrypted => (Content::Undecryptable, String::new()),
        Body::Unsupported => (Content::Unsupported, String::new()),
    })
}

pub(crate) fn encode(message: &Message) -> (Kind, Vec<u8>) {
    if let Some(file) = message.file() {
        (Kind::File, encode_file(file, &message.text).encode_to_vec())
    } else if let Some(custom) = encode_custom(message) {
        (Kind::Custom, custom.encode_to_vec())
    } else {
        (Kind::Text, message.text.clone().into_bytes())
    }
}

/// Gives an outgoing message the content that its recipients will see.
pub(crate) fn validate(message: &mut Message) -> crate::Result<()> {
    let (kind, body) = encode(message);
    let content = roost_api::content::Content::parse(kind, &body.into(), None)
        .map_err(crate::Error::invalid)?;
    if let (Some(file), Some(valid)) = (message.file_mut(), content.file()) {
        file.name.clone_from(&valid.name);
        (file.width, file.height) = (valid.width, valid.height);
    }
    Ok(())
}

pub(crate) fn encode_custom(message: &Message) -> Option<v1::Custom> {
    let Content::Custom {
        custom_type,
        payload,
    } = &message.content
    else {
        return None;
    };
    Some(v1::Custom {
        r#type: custom_type.clone(),
        payload: payload.clone(),
        text: message.text.clone(),
    })
}

pub(crate) fn encode_file(file: &FileMetadata, caption: &str) -> v1::File {
    let file = file.clone();
    v1::File {
        id: file.id,
        name: file.name,
        r#type: file.mime_type,
        size: file.size_bytes as u64,
        digest: file.digest.into(),
        thumbnail: file.thumbnail.into(),
        caption: caption.to_owned(),
        width: file.width,
        height: file.height,
        duration_ms: file.duration_ms,
        waveform: file.waveform.into(),
        key: file.key.into(),
    }
}

fn decode_file(file: v1::File) -> (Content, String) {
    let metadata = FileMetadata {
        is_expired: !is_file_id(&file.id),
        is_downloaded: false,
        id: file.id,
        name: file.name,
        mime_type: file.r#type,
        size_bytes: clamp(file.size),
        digest: file.digest.into(),
        thumbnail: safe_thumbnail(&file.thumbnail),
        width: file.width,
        height: file.height,
        duration_ms: file.duration_ms,
        waveform: file.waveform.into(),
        key: file.key.into(),
    };
    (Content::File { metadata }, file.caption)
}

/// Whether an untrusted id is safe to put into a URL.
pub(crate) fn is_file_id(id: &str) -> bool {
    id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Returns a thumbnail or avatar, or nothing if it is unsupported, too large or animated.
pub(crate) fn safe_thumbnail(bytes: &[u8]) -> Vec<u8> {
    let has_chunk = |name: &[u8]| bytes.windows(name.len()).any(|window| window == name);
    let is_safe = match image_format(bytes, THUMBNAIL_PIXELS_MAX) {
        Some("jpeg") => true,
        Some("png") => !has_chunk(b"acTL"),
        Some("webp") => !has_chunk(b"ANIM"),
        _ => false,
    };
    if is_safe { bytes.to_vec() } else { Vec::new() }
}

impl FileMetadata {
    pub(crate) fn is_image(&self) -> bool {
        matches!(
            self.mime_type.strip_prefix("image/"),
            Some("jpeg" | "png" | "gif" | "webp")
        )
    }

    pub(crate) fn is_voice(&self) -> bool {
        self.mime_type.starts_with("audio/") && !self.waveform.is_empty()
    }

    /// Corrects the type and extension that the sender has declared, given the start of the
    /// content. Only what is safe to decode is an image.
    pub(crate) fn verify_type(&mut self, head: &[u8]) {
        let Some(format) = image_format(head, IMAGE_PIXELS_MAX) else {
            if self.mime_type.to_ascii_lowercase().contains("image/") {
                self.mime_type = "application/octet-stream".to_owned();
            }
            return;
        };
        self.mime_type = format!("image/{format}");
        let extension = format!(".{}", format.replace("jpeg", "jpg"));
        if !self
            .name
            .to_lowercase()
            .replace(".jpeg", ".jpg")
            .ends_with(&extension)
        {
            self.name += &extension;
        }
    }
}

fn image_format(bytes: &[u8], pixels_max: usize) -> Option<&'static str> {
    let format = match imagesize::image_type(bytes).ok()? {
        ImageType::Jpeg if has_well_formed_segments(bytes) => "jpeg",
        ImageType::Png => "png",
        ImageType::Gif if frames_fit(bytes) == Some(true) => "gif",
        ImageType::Webp => "webp",
        _ => return None,
    };
    let size = imagesize::blob_size(bytes).ok()?;
    (1..=pixels_max)
        .contains(&size.width.saturating_mul(size.height))
        .then_some(format)
}

/// Whether a JPEG has only well-formed segments before its frame header (ITU-T T.81, annex B).
/// Decoders differ in how they skip anything else, and could then find other dimensions.
fn has_well_formed_segments(bytes: &[u8]) -> bool {
    let mut offset = 2;
    while let Some(&[0xff, marker, high, low, ..]) = bytes.get(offset..) {
        match marker {
            0xc0..=0xc2 => return true,
            0xc4 | 0xdb..=0xfe => offset += 2 + usize::from(u16::from_be_bytes([high, low])),
            _ => return false,
        }
    }
    false
}

/// Whether every frame of a GIF fits within its declared dimensions, or `None` if it is truncated.
/// Decoders enlarge the image to fit a frame (GIF89a, sections 18 to 20).
fn frames_fit(bytes: &[u8]) -> Option<bool> {
    let byte = |offset: usize| bytes.get(offset).copied().map(usize::from);
    let word = |offset| Some(byte(offset)? + 256 * byte(offset + 1)?);
    let fits = |offset, side| Some(word(offset)? + word(offset + 4)? <= side);
    let color_table = |flags: usize| (flags >> 7) * (6 << (flags & 7));
    let mut offset = 13 + color_table(byte(10)?);
    loop {
        offset += match *bytes.get(offset)? {
            b'!' => 2,
            b',' if fits(offset + 1, word(6)?)? && fits(offset + 3, word(8)?)? => {
                11 + color_table(byte(offset + 9)?)
            }
            other => return Some(other == b';'),
        };
        while byte(offset)? > 0 {
            offset += 1 + byte(offset)?;
        }
        offset += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn image_cannot_hide_its_size() {
        let format = |text: String| {
            image_format(&hex::decode(text.replace(' ', "")).ok()?, IMAGE_PIXELS_MAX)
        };
        let gif =
            |side| format!("474946383961 01000100000000 2c00000000 {side}{side} 00020144003b");
        let [small, large] =
            ["0010", "3e80"].map(|side| format!("ffc0000b08 {side}{side} 01011100"));
        assert_eq!(format(gif("0100")), Some("gif"));
        assert_eq!(format(gif("803e")), None);
        assert_eq!(format(format!("ffd8 ffe00002 {small}")), Some("jpeg"));
        assert_eq!(format(format!("ffd8 ffe00002 {large}")), None);
        assert_eq!(format(format!("ffd8 ffd0000f {large} {small}")), None);
    }
}
