//! Pages of the data that a shard stores about a user, by the `export` rules of the row types.

use std::ops::Range;

use bytes::Bytes;
use roost_base::ids::{GROUP_PREFIX, UserRef};
use roost_proto::peer::{ExportUser, UserExport};
use roost_proto::storage::AccessRow;

use super::reader::Reader;
use crate::rows::{self, Row as _, Scan, View as _};
use crate::storage::keys::{self, STATE_PREFIX_BYTES};
use crate::storage::{self, value};

/// Maximum number of rows per page of an export.
pub const EXPORT_ROWS_MAX: usize = 500;
/// Maximum number of bans and mutes that one query examines.
const SCANNED_RESTRICTIONS_MAX: usize = 16_384;
/// Maximum size of a page's JSON. A row that exceeds this size gets a page of its own.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// Returns a page of the user's data. The page is empty if the account does not exist.
pub fn export(reader: &Reader<'_>, request: &ExportUser) -> Result<UserExport, storage::Error> {
    export_page(reader, UserRef::new(&request.user), &request.page_token)
}

/// Returns a page of the user's bans and mutes in this shard's groups. They have no index, because
/// exports are rare.
pub fn export_restrictions(
    reader: &Reader<'_>,
    request: &ExportUser,
) -> Result<UserExport, storage::Error> {
    let mut page = UserExport {
        shards: reader.applied()?.shards,
        ..UserExport::default()
    };
    let range = rows::Access.range(reader.prefix(), ());
    let range = keys::prefix_range(&[&range.start[..], GROUP_PREFIX.as_bytes()].concat());
    for (count, row) in resume(reader, range, &request.page_token).enumerate() {
        let (key, value) = row?;
        if count == SCANNED_RESTRICTIONS_MAX || page.rows.len() == EXPORT_ROWS_MAX / 2 {
            page.next_page_token = key.slice(STATE_PREFIX_BYTES..);
            break;
        }
        let (group, list, user) = rows::Access.decode_key(&key)?;
        if user == request.user {
            let AccessRow { number, .. } = value::decode("restriction", &key, value)?;
            page.rows
                .extend(rows::export_restriction(&group, list, number));
        }
    }
    Ok(page)
}

/// Returns the rows of a range from a page token on. The token is a key without the state's prefix,
/// so it is valid on every replica.
fn resume<'r>(
    reader: &'r Reader<'_>,
    range: Range<Bytes>,
    token: &[u8],
) -> Scan<'r, (Bytes, Bytes)> {
    let from = [&range.start[..STATE_PREFIX_BYTES], token].concat();
    reader.scan_raw(range.start.max(from.into())..range.end)
}

fn export_page(
    reader: &Reader<'_>,
    user_id: UserRef<'_>,
    from: &[u8],
) -> Result<UserExport, storage::Error> {
    let mut page = UserExport::default();
    let Some(user) = reader.user(user_id)?.filter(|user| !user.removed) else {
        return Ok(page);
    };
    let mut bytes = 0;
    let ranges = rows::TABLES
        .iter()
        .filter_map(|table| Some((table, table.rows_of(reader.prefix(), user_id)?)));
    for (table, row) in
        ranges.flat_map(|(table, range)| resume(reader, range, from).map(move |row| (table, row)))
    {
        let (key, value) = row?;
        let exported_rows = table.export(&user, &key, value)?;
        bytes += exported_rows
            .iter()
            .map(|row| row.json.len())
            .sum::<usize>();
        let rows = page.rows.len() + exported_rows.len();
        if !page.rows.is_empty() && (rows > EXPORT_ROWS_MAX || bytes > PAGE_BYTES_MAX) {
            page.next_page_token = key.slice(STATE_PREFIX_BYTES..);
            break;
        }
        page.rows.extend(exported_rows);
    }
    Ok(page)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use base64::Engine as _;
    use base64::engine::general_purpose::STANDARD;
    use prost::Message as _;
    use roost_base::auth::ClusterSecret;
    use roost_base::ids::{ReplicaId, UserHash};
    use roost_proto::storage::{Batch, Command, Limits, command};
    use serde_json::{Value, json};

    use super::*;
    use crate::shard::{Machine as _, Txn, UserShard};
    use crate::storage::keys::StatePrefix;
    use crate::storage::memory::MemoryStore;
    use crate::storage::{Batch as WriteBatch, Store as _};
    use crate::testing::{NOON_MS, SHARD, add, limits, messages};

    const STATE_PREFIX: StatePrefix = StatePrefix {
        replica: ReplicaId(1),
        generation: 1,
    };

    /// Returns a store with these commands applied, plus one read mark for Bob.
    fn store_with(commands: Vec<command::Command>) -> MemoryStore {
        let store = MemoryStore::new();
        let machine = UserShard {
            shard: SHARD,
            shards: 1,
            secret: ClusterSecret::default(),
        };
        let batch = Batch {
            time_ms: NOON_MS,
            limits: Some(Limits {
                queue_entries_max: 10_000,
                sender_ids_max: 10_000,
                ..limits()
            }),
            commands: commands
                .into_iter()
                .map(|command| Command {
                    command: Some(command),
                })
                .collect(),
            ..Batch::default()
        };
        let mut txn = Txn::new(&store, STATE_PREFIX);
        machine.apply(&mut txn, &batch).unwrap();
        let mark = (UserRef::new("bob"), UserHash([0xab; 16]));
        txn.put(
            rows::ReadMark,
            mark,
            roost_proto::storage::ReadMarkRow { up_to_seq: 3 },
        );
        store.write(WriteBatch(txn.into_ops())).unwrap();
        store
    }

    /// Returns all pages, and their rows as (kind, JSON).
    fn export(
        store: &MemoryStore,
        user_id: UserRef<'_>,
    ) -> (Vec<UserExport>, Vec<(String, Value)>) {
        let reader = Reader::new(store, STATE_PREFIX);
        let mut pages = vec![export_page(&reader, user_id, b"").unwrap()];
        while let Some(last) = pages.last().filter(|last| !last.next_page_token.is_empty()) {
            pages.push(export_page(&reader, user_id, &last.next_page_token).unwrap());
        }
        let rows = pages.iter().flat_map(|page| &page.rows);
        let rows = rows.map(|row| (row.kind.clone(), serde_json::from_str(&row.json).unwrap()));
        let rows = rows.collect();
        (pages, rows)
    }

    #[test]
    fn export_contains_everything_except_device_keys() {
        let store = store_with(vec![add("bob"), add("bobby"), messages("bob", 1..=2)]);
        let (_, rows) = export(&store, UserRef::new("bob"));
        let kinds: Vec<&str> = rows.iter().map(|(kind, _)| kind.as_str()).collect();
        assert_eq!(
            kinds,
            ["account", "device", "message", "message", "read_mark"]
        );
        let (_, message) = &rows[2];
        assert_eq!(
            (&message["from"], &message["seq"]),
            (&json!("alice"), &json!(1))
        );
        assert_eq!(message["body_base64"], STANDARD.encode("ten bytes!"));
        assert_eq!(rows[4].1["sender_hash"], "ab".repeat(16));
        assert!(rows[1].1.get("key_hash").is_none());
        assert_eq!(export(&store, UserRef::new("carol")).1, []);
    }

    /// Pages are limited in size, and together they contain each row exactly once.
    #[test]
    fn each_page_resumes_after_the_previous_one() {
        let count = 2 * EXPORT_ROWS_MAX as u64;
        let sends = (1..=count).step_by(100);
        let sends = sends.map(|first| messages("bob", first..=first + 99));
        let store = store_with(std::iter::once(add("bob")).chain(sends).collect());
        let (pages, rows) = export(&store, UserRef::new("bob"));
        assert_eq!(pages.len(), 3);
        assert!(pages.iter().all(|page| page.rows.len() <= EXPORT_ROWS_MAX));
        assert!(
            pages
                .iter()
                .all(|page| page.encoded_len() < 2 * PAGE_BYTES_MAX)
        );
        let seqs = rows.iter().filter_map(|(_, row)| row["seq"].as_u64());
        assert!(seqs.eq(1..=count));
    }
}
