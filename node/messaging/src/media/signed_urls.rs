//! Signed URLs, which give unauthenticated clients access to a file. Each is issued to one user,
//! its *holder*, and allows only what that user may currently do.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use roost_base::ids::UserId;
use roost_cluster::router::client_errors;
use roost_proto::v1::{Code, Error};
use subtle::ConstantTimeEq as _;

use super::{File, Media};
use crate::accounts::Identity;
use crate::limiter::Caller;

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

/// The segments of the path `/files/OWNER/ID/HOLDER/SIGNATURE/NAME`. The URL has no expiry time of
/// its own, because both files and unfinished uploads expire.
#[derive(Debug, serde::Deserialize)]
pub struct SignedUrl {
    /// The user who uploaded the file.
    pub owner: String,
    /// The file's id.
    pub id: String,
    /// The device that the URL was issued to, as `USER.DEVICE`.
    pub holder: String,
    /// The cluster's signature of the other segments and the [`Purpose`].
    pub signature: String,
}

impl SignedUrl {
    /// Returns the URL's path. It ends with the sanitized file name, because apps rely on the
    /// extension.
    #[must_use]
    pub fn path(&self, name: &str) -> String {
        let Self {
            owner,
            id,
            holder,
            signature,
        } = self;
        format!(
            "/files/{owner}/{id}/{holder}/{signature}/{}",
            path_segment(name)
        )
    }
}

impl Media {
    /// Issues a URL for one of `owner`'s files to a device. Access is checked when it is used.
    #[must_use]
    pub fn signed_url(
        &self,
        (user, device): (&UserId, u32),
        owner: &str,
        id: &str,
        purpose: Purpose,
    ) -> SignedUrl {
        let holder = format!("{user}.{device}");
        let purpose = [u8::from(purpose == Purpose::Upload)];
        let parts = [owner.as_bytes(), id.as_bytes(), &purpose, holder.as_bytes()];
        let signature = self.router.placement().secret.url_signature(&parts);
        let signature = URL_SAFE_NO_PAD.encode(&signature[..SIGNATURE_BYTES]);
        SignedUrl {
            owner: owner.to_owned(),
            id: id.to_owned(),
            holder,
            signature,
        }
    }

    /// Verifies a signed URL. Returns its file, and an identity that acts for its holder.
    ///
    /// # Errors
    /// `NOT_FOUND` if the URL was not issued for this purpose, or its holder is suspended, erased,
    /// signed out or may not read the file; `UNAVAILABLE` if a shard does not respond.
    pub async fn resolve_signed_url(
        &self,
        purpose: Purpose,
        url: &SignedUrl,
    ) -> Result<(File, Identity), Error> {
        let invalid = || client_errors::permanent(Code::NotFound, "the link is not valid");
        let holder = self.verify(purpose, url).ok_or_else(invalid)?;
        // Anyone may have the URL, so its use must not drain the holder's rate limits.
        let caller = Caller::Trusted;
        let account = self.read_account(&caller, holder.user.as_str()).await?;
        let has_device = account.devices.iter().any(|it| it.device == holder.device);
        if !account.exists || account.suspended || holder.device != 0 && !has_device {
            return Err(invalid());
        }
        let file = self.find_as(&caller, &holder, &url.owner, &url.id).await?;
        Ok((file, holder.as_trusted()))
    }

    /// Returns a URL's holder if its signature is valid.
    fn verify(&self, purpose: Purpose, url: &SignedUrl) -> Option<Identity> {
        let (user, device) = url.holder.rsplit_once('.')?;
        let user = UserId::parse(user).ok()?;
        let device = device.parse().ok()?;
        let expected = self
            .signed_url((&user, device), &url.owner, &url.id, purpose)
            .signature;
        let is_valid: bool = expected.as_bytes().ct_eq(url.signature.as_bytes()).into();
        is_valid.then(|| Identity {
            device,
            ..self.internal_identity(user)
        })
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
