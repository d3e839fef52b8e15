//! The SQLite store and its rules. This module does not use the network or a clock.

mod account;
mod messages;
mod outbox;
mod receipts;
#[cfg(test)]
mod tests;

use ring::aead::{AES_256_GCM, LessSafeKey, UnboundKey};
use rusqlite::{Connection, Params, Row};

use crate::Error;

/// The `user_version` of a store with `schema.sql`.
const SCHEMA_VERSION: u32 = 1;

pub(crate) struct Store {
    connection: Connection,
    key: LessSafeKey,
}

/// An open transaction. The submodules implement its operations.
pub(crate) struct Transaction<'a> {
    sql: rusqlite::Transaction<'a>,
    key: &'a LessSafeKey,
}

impl Store {
    pub(crate) fn open(path: &str, storage_key: &[u8]) -> Result<Self, Error> {
        let key = UnboundKey::new(&AES_256_GCM, storage_key);
        let key = key.map_err(|_| Error::Invalid("the storage key must be 32 bytes".to_owned()))?;
        if path.is_empty() {
            // SQLite would open a temporary file.
            return Err(Error::Invalid("the path must not be empty".to_owned()));
        }
        let connection = Connection::open(path)?;
        // Unlike WAL mode, a rollback journal holds no file lock between transactions. iOS
        // terminates an app that is suspended with a lock in a shared container.
        connection.execute_batch(
            "PRAGMA journal_mode = TRUNCATE; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON;",
        )?;
        let mut store = Self {
            connection,
            key: LessSafeKey::new(key),
        };
        store.transact(|tx| tx.initialize())?;
        Ok(store)
    }

    /// Runs `work` and commits durably. Also returns whether any row has changed.
    pub(crate) fn transact<T>(
        &mut self,
        work: impl FnOnce(&Transaction<'_>) -> Result<T, Error>,
    ) -> Result<(T, bool), Error> {
        let changes = self.connection.total_changes();
        let tx = Transaction {
            sql: self.connection.transaction()?,
            key: &self.key,
        };
        let value = work(&tx)?;
        let has_changed = tx.sql.total_changes() != changes;
        tx.sql.commit()?;
        Ok((value, has_changed))
    }
}

impl Transaction<'_> {
    fn initialize(&self) -> Result<(), Error> {
        match self
            .sql
            .pragma_query_value(None, "user_version", |row| row.get(0))?
        {
            0 => {
                self.sql.execute_batch(include_str!("schema.sql"))?;
                self.sql
                    .pragma_update(None, "user_version", SCHEMA_VERSION)?;
                self.create_device()
            }
            SCHEMA_VERSION => Ok(()),
            _ => Err(Error::Storage(
                "it was written by a newer version of the SDK".to_owned(),
            )),
        }
    }

    fn execute(&self, sql: &str, params: impl Params) -> Result<(), Error> {
        self.sql.execute(sql, params)?;
        Ok(())
    }

    fn rows<T>(
        &self,
        sql: &str,
        params: impl Params,
        decode: impl FnMut(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>, Error> {
        Ok(self
            .sql
            .prepare(sql)?
            .query_map(params, decode)?
            .collect::<Result<_, _>>()?)
    }
}
