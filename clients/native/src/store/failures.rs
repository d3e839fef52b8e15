//! The actions that have failed after the call returned.

use roost_api::v1::Code;

use super::Transaction;
use crate::{FailedAction, Failure, Result};

/// Maximum number of stored failures. The oldest are dropped.
const FAILURES_MAX: u32 = 100;

impl Transaction<'_> {
    pub(crate) fn failures(&self) -> Result<Vec<Failure>> {
        const SQL: &str = "SELECT json_set(data, '$.id', id) FROM failures
            WHERE json_valid(data) ORDER BY id";
        self.documents(SQL, [])
    }

    pub(crate) fn record_failure(
        &self,
        chat: &str,
        action: FailedAction,
        local_id: Option<i64>,
        code: Code,
        reason: Option<String>,
    ) -> Result<()> {
        const OLDEST: &str = "SELECT id FROM failures ORDER BY id DESC LIMIT 1 OFFSET ?";
        let mut failure = Failure {
            id: 0,
            chat: chat.to_owned(),
            action,
            local_id,
            code: code.as_str_name().to_owned(),
            reason,
        };
        let data = serde_json::to_string(&failure)?;
        self.execute("INSERT INTO failures (data) VALUES (?)", [data])?;
        failure.id = self.sql.last_insert_rowid();
        self.mark_changed(chat);
        self.changes.borrow_mut().failures.push(failure);
        let oldest = self.value(OLDEST, [FAILURES_MAX])?;
        oldest.map_or(Ok(()), |id| self.dismiss_failure(id))
    }

    pub(crate) fn dismiss_failure(&self, id: i64) -> Result<()> {
        const SQL: &str = "DELETE FROM failures WHERE id = ? RETURNING data";
        for failure in self.documents::<Failure>(SQL, [id])? {
            self.mark_changed(&failure.chat);
        }
        Ok(())
    }
}
