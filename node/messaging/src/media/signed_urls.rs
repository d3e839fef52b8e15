//! Signed URLs, which give unauthenticated clients access to a file.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use roost_base::ids::UserId;
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};
use subtle::ConstantTimeEq as _;

use super::{File, Media};
use crate::accounts::Identity;

/// Lifetime of a signed upload URL.
const UPLOAD_URL_TTL_MS: u64 = 3_600_000;
/// Length of a URL signature, in bytes.
const SIGNATURE_BYTES: usize = 18;
/// Maximum length of the file name in a signed URL, in characters.
const NAME_CHARS_MAX: usize = 64;

/// Bytes that are percent-encoded in a file name.
const ESCAPED_BYTES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.');

/// The operation that a signed URL authorizes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Upload the content, once.
    Upload,
    /// Download the content.
    Download,
}

impl Media {
    /// Returns the path of a signed URL for a file, for use by unauthenticated clients. The path
    /// ends with the sanitized file name, because apps rely on the extension.
    #[must_use]
    pub fn signed_url(&self, owner: &str, id: &str, purpose: Purpose, name: &str) -> String {
        let valid_ms = match purpose {
            Purpose::Upload => UPLOAD_URL_TTL_MS,
            Purpose::Download => self.context().config.media.ttl_ms,
        };
        let expires_ms = (self.context().wall_clock)().saturating_add(valid_ms);
        let signature = self.url_signature(owner, id, purpose, expires_ms);
        let name = path_segment(name);
        format!("/files/{owner}/{id}/{expires_ms}/{signature}/{name}")
    }

    fn url_signature(&self, owner: &str, id: &str, purpose: Purpose, expires_ms: u64) -> String {
        let purpose = [u8::from(purpose == Purpose::Upload)];
        let expires = expires_ms.to_be_bytes();
        let parts = [owner.as_bytes(), id.as_bytes(), &purpose, &expires];
        let signature = self.router.placement().secret.url_signature(&parts);
        URL_SAFE_NO_PAD.encode(&signature[..SIGNATURE_BYTES])
    }

    /// Verifies a signed URL and returns the file that it points to.
    ///
    /// # Errors
    /// `NOT_FOUND` if the URL was not issued for this purpose or has expired; `UNAVAILABLE` if the
    /// shard does not respond.
    pub async fn resolve_signed_url(
        &self,
        purpose: Purpose,
        (owner, id, expires_ms, signature): (&str, &str, u64, &str),
    ) -> Result<(File, Identity), Error> {
        let expected = self.url_signature(owner, id, purpose, expires_ms);
        let is_valid: bool = expected.as_bytes().ct_eq(signature.as_bytes()).into();
        let owner = UserId::parse(owner).ok().filter(|_| is_valid);
        let owner = owner.filter(|_| (self.context().wall_clock)() < expires_ms);
        let owner = owner.ok_or_else(|| {
            client_errors::permanent(Code::NotFound, "the link is invalid or has expired")
        })?;
        let identity = self.internal_identity(owner);
        let file = self.find(&identity, identity.user.as_str(), id).await?;
        Ok((file, identity))
    }
}

/// Converts a file name to a URL path segment, keeping only the end of a long name. Characters that
/// could change the path or reorder the displayed name are replaced with `_`.
fn path_segment(name: &str) -> String {
    let is_safe = |c: char| {
        let is_format_char = matches!(
            c,
            '\u{61c}' | '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{2069}'
        );
        !(is_format_char || c.is_control() || "/\\%".contains(c))
    };
    let tail = name
        .chars()
        .skip(name.chars().count().saturating_sub(NAME_CHARS_MAX));
    let name: String = tail
        .map(|character| if is_safe(character) { character } else { '_' })
        .collect();
    match name.trim_matches('.') {
        "" => "file".to_owned(),
        _ => utf8_percent_encode(&name, ESCAPED_BYTES).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_keeps_unicode_and_stays_one_path_segment() {
        for (name, segment) in [
            ("Да 1.pdf", "%D0%94%D0%B0%201.pdf"),
            ("../a%2fb", ".._a_2fb"),
            ("..", "file"),
            ("a\u{202e}fdp.exe", "a_fdp.exe"),
        ] {
            assert_eq!(path_segment(name), segment);
        }
    }
}
