//! The SQLite store and the chat rules. This module does not use the network or a clock.
//!
//! Several processes can open one store, so nothing is cached between transactions.

mod chat_state;
pub(crate) mod chats;
pub(crate) mod device;
pub(crate) mod encryption;
mod failures;
pub(crate) mod fetches;
pub(crate) mod files;
mod groups;
mod inbox;
mod messages;
mod notices;
mod notifications;
pub(crate) mod order;
pub(crate) mod outbox;
mod pending_revisions;
mod profiles;
pub(crate) mod receipts;
mod requests;
mod restore;
pub(crate) mod revisions;
pub(crate) mod unread;

use std::cell::RefCell;
use std::collections::BTreeSet;

use roost_api::v1::Code;
use rusqlite::config::DbConfig;
use rusqlite::types::FromSql;
use rusqlite::{Connection, OptionalExtension as _, Params, Row, Statement, TransactionBehavior};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::crypto::Key;
use crate::{DeliveryStatus, Error, Failure, Message, MessageKey, Result};
use device::Identity;
use fetches::Fetch;

/// The steps from an empty file to the current format. A store's `user_version` is the number that
/// it has taken. Never edit a released step. A new field in a JSON row needs only `serde(default)`.
pub(crate) const MIGRATIONS: [&str; 1] = [include_str!("migrations/1.sql")];
/// More than the number of distinct statements.
const CACHED_STATEMENTS_MAX: usize = 224;

/// Unlike WAL mode, a rollback journal holds no file lock between transactions. iOS terminates an
/// app that is suspended with a lock in a shared container.
const PRAGMAS: &str = "
    PRAGMA journal_mode = TRUNCATE; PRAGMA synchronous = FULL; PRAGMA fullfsync = ON;
    PRAGMA secure_delete = ON; PRAGMA temp_store = MEMORY;";

pub(crate) struct Store {
    pub(crate) connection: Connection,
    key: Key,
    /// Changes when another process commits.
    data_version: i64,
}

/// An open transaction. The submodules implement its operations.
pub(crate) struct Transaction<'a> {
    sql: rusqlite::Transaction<'a>,
    key: Key,
    /// The signed-in device at the start of the transaction.
    pub(crate) me: Identity,
    /// The server's time if it is known, otherwise the device's.
    pub(crate) now_ms: i64,
    pub(crate) changes: RefCell<Changes>,
    /// The new incoming messages.
    received: RefCell<Vec<MessageKey>>,
    /// The chats whose keys the session must fetch.
    pub(crate) wanted_keys: RefCell<BTreeSet<String>>,
}

/// The effects of a transaction. The functions that write rows record them.
#[derive(Default)]
pub(crate) struct Changes {
    pub(crate) has_written: bool,
    pub(crate) chats: BTreeSet<String>,
    pub(crate) messages: BTreeSet<MessageKey>,
    pub(crate) profiles: BTreeSet<String>,
    pub(crate) groups: BTreeSet<String>,
    /// The new incoming messages, as they are at the end of the transaction.
    pub(crate) received: Vec<Message>,
    pub(crate) failures: Vec<Failure>,
    pub(crate) has_history_changed: bool,
    pub(crate) needs_reload: bool,
    /// The profiles and groups that were read, and are missing or outdated.
    pub(crate) wanted: BTreeSet<Fetch>,
    /// Number of instructions that SQLite has executed.
    #[cfg(test)]
    pub(crate) steps: i32,
}

impl Store {
    pub(crate) fn open(path: &str, key: Key) -> Result<Self> {
        #[cfg(unix)]
        create_private_file(path);
        let connection = Connection::open(path)?;
        connection.set_prepared_statement_cache_capacity(CACHED_STATEMENTS_MAX);
        connection.execute_batch(PRAGMAS)?;
        if connection.pragma_query_value(None, "page_count", |row| row.get::<_, u32>(0))? == 0 {
            // This returns the space of deleted files to the system.
            connection.execute_batch("PRAGMA auto_vacuum = FULL")?;
        }
        replace_malformed_json(&connection)?;
        let mut store = Self {
            connection,
            key,
            data_version: 0,
        };
        store.transact(0, |tx| tx.drop_undecodable_work())?;
        Ok(store)
    }

    /// Deletes all data, including the account, even if the disk is full. The next transaction of
    /// any process creates the schema again.
    pub(crate) fn reset(&mut self) -> Result<()> {
        let connection = &self.connection;
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, true)?;
        let result = match connection.execute_batch("VACUUM").map_err(Error::from) {
            Err(Error::Storage { is_full: true, .. }) => connection
                .execute_batch("PRAGMA journal_mode = MEMORY; VACUUM")
                .map_err(Error::from),
            result => result,
        };
        connection.set_db_config(DbConfig::SQLITE_DBCONFIG_RESET_DATABASE, false)?;
        connection.execute_batch(PRAGMAS)?;
        result
    }

    /// Runs `work` and commits durably. A transaction that changes nothing does not write.
    pub(crate) fn transact<T>(
        &mut self,
        now_ms: i64,
        work: impl FnOnce(&Transaction<'_>) -> Result<T>,
    ) -> Result<(T, Changes)> {
        let row_count = self.connection.total_changes();
        // A deferred transaction would fail, rather than wait, if another process is writing.
        let sql = self
            .connection
            .transaction_with_behavior(TransactionBehavior::Immediate)?;
        let mut tx = Transaction {
            sql,
            key: self.key,
            now_ms,
            me: Identity::default(),
            changes: RefCell::default(),
            received: RefCell::default(),
            wanted_keys: RefCell::default(),
        };
        tx.migrate(&MIGRATIONS)?;
        tx.me = tx.device()?.identity();
        let data_version = tx.value("PRAGMA data_version", [])?.unwrap_or_default();
        let value = work(&tx)?;
        let mut changes = tx.changes.take();
        for key in tx.received.take() {
            let message = tx.message_view(&key.chat, key.local_id)?;
            changes.received.extend(message);
        }
        changes.has_written = tx.sql.total_changes() != row_count;
        tx.sql.commit()?;
        changes.needs_reload |=
            std::mem::replace(&mut self.data_version, data_version) != data_version;
        Ok((value, changes))
    }
}

impl Transaction<'_> {
    /// Returns the free space on the store's disk in bytes, if it is known.
    pub(crate) fn free_bytes(&self) -> Option<u64> {
        fs4::available_space(std::path::Path::new(self.sql.path()?).parent()?).ok()
    }

    pub(crate) fn execute(&self, sql: &str, params: impl Params) -> Result<()> {
        self.write(sql, params).map(drop)
    }

    /// Like `execute`, and returns whether any row was written.
    fn write(&self, sql: &str, params: impl Params) -> Result<bool> {
        self.with_statement(sql, |statement| Ok(statement.execute(params)? > 0))
    }

    /// Returns the first column of the first row, unless it is null.
    pub(crate) fn value<T: FromSql>(&self, sql: &str, params: impl Params) -> Result<Option<T>> {
        self.with_statement(sql, |statement| {
            let value = statement.query_row(params, |row| row.get(0));
            Ok(value.optional()?.flatten())
        })
    }

    fn exists(&self, sql: &str, params: impl Params) -> Result<bool> {
        self.with_statement(sql, |statement| Ok(statement.exists(params)?))
    }

    /// Returns all rows as tuples.
    pub(crate) fn rows<T>(&self, sql: &str, params: impl Params) -> Result<Vec<T>>
    where
        T: for<'r> TryFrom<&'r Row<'r>, Error = rusqlite::Error>,
    {
        self.map_rows(sql, params, |row| Ok(row.try_into()?))
    }

    /// Decodes the JSON in the first column of each row. A row that cannot be decoded is left out,
    /// so that it does not fail a whole list.
    pub(crate) fn documents<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>> {
        let rows = self.documents_or(sql, params, |_| Ok(None))?;
        Ok(rows.into_iter().flatten().collect())
    }

    /// Like `documents`, with a substitute for each row that cannot be decoded.
    fn documents_or<T: DeserializeOwned>(
        &self,
        sql: &str,
        params: impl Params,
        substitute: impl Fn(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.map_rows(sql, params, |row| {
            decode(row).map_or_else(|| substitute(row), Ok)
        })
    }

    fn map_rows<T>(
        &self,
        sql: &str,
        params: impl Params,
        convert: impl Fn(&Row<'_>) -> Result<T>,
    ) -> Result<Vec<T>> {
        self.with_statement(sql, |statement| {
            statement.query_and_then(params, convert)?.collect()
        })
    }

    fn with_statement<T>(
        &self,
        sql: &str,
        run: impl FnOnce(&mut Statement<'_>) -> Result<T>,
    ) -> Result<T> {
        let mut statement = self.sql.prepare_cached(sql)?;
        let value = run(&mut statement)?;
        #[cfg(test)]
        {
            let steps = statement.reset_status(rusqlite::StatementStatus::VmStep);
            self.changes.borrow_mut().steps += steps;
        }
        Ok(value)
    }

    pub(crate) fn seal(&self, value: &impl Serialize) -> Result<Vec<u8>> {
        Ok(self.key.seal("", serde_json::to_vec(value)?))
    }

    /// Returns `None` if the value was sealed with another storage key, or is damaged.
    pub(crate) fn unseal<T: DeserializeOwned>(&self, sealed: Vec<u8>) -> Option<T> {
        serde_json::from_slice(&self.key.unseal("", sealed)?).ok()
    }

    fn mark_changed(&self, chat: &str) {
        self.changes.borrow_mut().chats.insert(chat.to_owned());
    }

    fn mark_message_changed(&self, chat: &str, local_id: i64) {
        self.mark_changed(chat);
        let chat = chat.to_owned();
        let key = MessageKey { chat, local_id };
        self.changes.borrow_mut().messages.insert(key);
    }

    /// Brings the store to the current format. Like the rest of the transaction, it is atomic.
    pub(crate) fn migrate(&self, migrations: &[&str]) -> Result<()> {
        let version: u32 = self.value("PRAGMA user_version", [])?.unwrap_or(0);
        let steps = match migrations.get(version as usize..) {
            Some([]) => return Ok(()),
            Some(steps) => steps,
            None => {
                return Err(Error::storage(
                    "the store was written by a newer SDK",
                    false,
                ));
            }
        };
        if version == 0
            && self
                .value::<i64>("SELECT 1 FROM sqlite_schema", [])?
                .is_some()
        {
            return Err(Error::storage("the file is not a Roost store", false));
        }
        self.changes.borrow_mut().needs_reload = true;
        steps
            .iter()
            .try_for_each(|sql| self.sql.execute_batch(sql))?;
        self.sql
            .pragma_update(None, "user_version", migrations.len() as u32)?;
        self.execute(
            "INSERT INTO device SELECT '{}', ? WHERE NOT EXISTS (SELECT 1 FROM device)",
            [self.seal(&device::Secrets::default())?],
        )
    }

    /// Deletes the sends and transfers that cannot be decoded, which would block their chats. The
    /// message of such a send gets the status `Unknown`, so that the user can resend it.
    fn drop_undecodable_work(&self) -> Result<()> {
        for (table, is_valid) in [
            (
                "outbox",
                is_json_of::<outbox::OutboxRow> as fn(&[u8]) -> bool,
            ),
            ("transfers", is_json_of::<files::Transfer>),
        ] {
            let sql = format!("SELECT chat, local_id, CAST(data AS BLOB) FROM {table}");
            for (chat, local_id, data) in self.rows::<(String, i64, Vec<u8>)>(&sql, [])? {
                let row = serde_json::from_slice::<outbox::OutboxRow>(&data);
                let has_no_text = row
                    .is_ok_and(|it| matches!(it.payload, outbox::Payload::Message))
                    && (self.message(&chat, local_id)?).is_some_and(|it| it.status.is_none());
                if is_valid(&data) && !has_no_text {
                    continue;
                }
                self.delete_outbox_row(&chat, local_id)?;
                self.execute(
                    "DELETE FROM transfers WHERE chat = ? AND local_id = ?",
                    (&chat, local_id),
                )?;
                if let Some(mut message) = self.message(&chat, local_id)?
                    && message.status == Some(DeliveryStatus::Queued)
                {
                    message.status = Some(DeliveryStatus::Unknown);
                    self.put_message(&message)?;
                    self.release_waiting(&chat, local_id, Err(Code::IdTooOld))?;
                }
            }
        }
        Ok(())
    }
}

/// Replaces malformed JSON with `null` in the tables whose indexes look into it. SQLite could
/// neither change nor delete such a row while those indexes exist.
fn replace_malformed_json(connection: &Connection) -> Result<()> {
    const INDEXES: &str =
        "SELECT name, sql FROM sqlite_schema WHERE tbl_name = ? AND sql LIKE 'CREATE INDEX%->%'";
    for table in ["chats", "outbox"] {
        let mut query = connection.prepare(INDEXES)?;
        let indexes = query.query_map([table], |row| <(String, String)>::try_from(row))?;
        let indexes: Vec<_> = indexes.collect::<Result<_, _>>()?;
        let find = format!("SELECT 1 FROM {table} NOT INDEXED WHERE NOT json_valid(data)");
        if indexes.is_empty() || !connection.prepare(&find)?.exists([])? {
            continue;
        }
        let tx = connection.unchecked_transaction()?;
        for (name, _) in &indexes {
            tx.execute_batch(&format!("DROP INDEX {name}"))?;
        }
        tx.execute_batch(&format!(
            "UPDATE {table} SET data = 'null' WHERE NOT json_valid(data)"
        ))?;
        indexes
            .iter()
            .try_for_each(|(_, sql)| tx.execute_batch(sql))?;
        tx.commit()?;
    }
    Ok(())
}

/// Decodes the JSON in a row's first column.
fn decode<T: DeserializeOwned>(row: &Row<'_>) -> Option<T> {
    serde_json::from_slice(row.get_ref(0).ok()?.as_bytes().ok()?).ok()
}

fn is_json_of<T: DeserializeOwned>(json: &[u8]) -> bool {
    serde_json::from_slice::<T>(json).is_ok()
}

/// Creates the store's file with mode 0600, unless it exists. SQLite would make it readable by all
/// users, and gives the journal the same mode as the store.
#[cfg(unix)]
fn create_private_file(path: &str) {
    use std::os::unix::fs::OpenOptionsExt as _;

    // SQLite does not treat these as file names.
    if path == ":memory:" || path.starts_with("file:") {
        return;
    }
    // Never open an existing store here: closing it would release this process's locks on it.
    // SQLite reports any other error when it opens the path.
    let mut options = std::fs::File::options();
    let _ = options.write(true).create_new(true).mode(0o600).open(path);
}
