//! The ids of calls that must not take effect twice. A call with the same arguments as one whose
//! outcome is unknown gets the same id, so the server recognizes it as a retry.

use uuid::Uuid;

use super::Transaction;
use crate::Result;

/// After this time, the same arguments make a new request.
const AGE_MAX_MS: i64 = 24 * 60 * 60_000;

impl Transaction<'_> {
    /// Returns the id for a call whose arguments have this hash.
    pub(crate) fn begin_request(&self, hash: &[u8]) -> Result<String> {
        const INSERT: &str = "INSERT INTO requests VALUES (?, ?, ?)
            ON CONFLICT DO UPDATE SET id = id RETURNING id";
        let oldest_ms = self.now_ms - AGE_MAX_MS;
        self.execute("DELETE FROM requests WHERE created_at_ms < ?", [oldest_ms])?;
        let id = self.value(INSERT, (hash, Uuid::new_v4().to_string(), self.now_ms))?;
        Ok(id.unwrap_or_default())
    }

    /// Records that a call's outcome is known.
    pub(crate) fn finish_request(&self, hash: &[u8]) -> Result<()> {
        self.execute("DELETE FROM requests WHERE hash = ?", [hash])
    }
}
