//! Checks C10: the recipients of an accepted message, and only they, can download its file until
//! they release it or it is deleted on purpose.

use std::collections::BTreeSet;

/// The file of an accepted message. Its time to live must outlast the run.
#[derive(Clone, Debug, Default)]
pub struct SentFile {
    /// The uploaded bytes.
    pub content: Vec<u8>,
    /// The users who were sent the message, and whom the sender allowed to read the file.
    pub recipients: BTreeSet<String>,
    /// The recipients who have tried to release the file, whatever the outcome.
    pub released_by: BTreeSet<String>,
    /// Whether the file was deleted on purpose, or was exposed to a fault that C10 does not cover.
    pub may_be_gone: bool,
}

/// A violation of C10.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FileViolation {
    /// A recipient cannot download the file.
    #[error("a recipient cannot download it")]
    Lost,
    /// A download differs from the upload.
    #[error("the download differs from the upload")]
    Changed,
    /// Someone other than a recipient downloaded the file.
    #[error("it was downloaded by a user who is not a recipient")]
    Leaked,
}

impl SentFile {
    /// Checks a download by `user`. `content` is `None` if the download was rejected permanently,
    /// or kept failing after the last fault.
    ///
    /// # Errors
    /// Returns the violation.
    pub fn check_download(&self, user: &str, content: Option<&[u8]>) -> Result<(), FileViolation> {
        let is_recipient = self.recipients.contains(user);
        let is_owed = is_recipient && !self.may_be_gone && !self.released_by.contains(user);
        match content {
            Some(_) if !is_recipient => Err(FileViolation::Leaked),
            Some(content) if content != self.content => Err(FileViolation::Changed),
            None if is_owed => Err(FileViolation::Lost),
            Some(_) | None => Ok(()),
        }
    }
}
