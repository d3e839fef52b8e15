//! Tests for the keys of rows, and for transactions.

#![allow(clippy::unwrap_used)]

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use proptest::collection::vec;
use proptest::prelude::*;
use roost_base::ids::{OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::command::Command;
use roost_proto::storage::outcome::Outcome;
use roost_proto::storage::{self as stored, AccessList, Number};
use roost_proto::v1::Status;

use super::cache::TABLE_BYTES_MAX;
use super::*;
use crate::storage::keys::{self, KeyParts, StatePrefix};
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch, Error, Op, Read, Store as _, WriteBack, value};
use crate::testing::shard_fixture::{STATE_PREFIX, Shard};

const STATE: StatePrefix = StatePrefix {
    replica: ReplicaId(0x0102),
    generation: 3,
};
const OUTBOX: OutboxId = OutboxId(5);

/// Returns one key of every row type, with its bytes after the state prefix. `xx*` stands for a
/// hash of 16 equal bytes. **Frozen**: changing a line makes existing data on disk unreadable.
#[rustfmt::skip]
fn golden_keys(owner: &str) -> Vec<(Bytes, &'static str)> {
    fn key<R: Row>(row: R, key: R::Key<'_>) -> Bytes {
        Bytes::copy_from_slice(&row.key(STATE, key))
    }
    let [u, v] = [owner, "v"].map(UserRef::new);
    let [a, b] = [0xaa, 0xbb].map(|byte| UserHash([byte; 16]));
    vec![
        (key(Applied, ()), "01"),
        (key(User, u), "03 7500"),
        (key(Entry, (u, 9)), "04 7500 0000000000000009"),
        (key(Expiry, (9, u)), "05 0000000000000009 7500"),
        (key(DedupEntry, (7, a, 4, 5, b, "i")), "06 00000007 aa* 00000004 05 bb* 6900"),
        (key(Sender, (a, b, 4)), "07 aa* bb* 00000004"),
        (key(DedupUsage, (a, 4)), "08 aa* 00000004"),
        (key(ReadMark, (u, a)), "09 7500 aa*"),
        (key(Receipt, (u, 9)), "0a 7500 0000000000000009"),
        (key(ReceiptIndex, (u, a, Status::Read)), "0b 7500 aa* 03"),
        (key(Outbox, (OUTBOX, 9)), "0c 00000005 0000000000000009"),
        (key(OutboxIndex, (OUTBOX, a, b, Status::Expired)), "0d 00000005 aa* bb* 04"),
        (key(OutboxHead, OUTBOX), "0e 00000005"),
        (key(InboundMark, OutboxId(u32::MAX)), "0f ffffffff"),
        (key(Trim, u), "10 7500"),
        (key(Cluster, ()), "11"),
        (key(QueueShare, (u, a)), "12 7500 aa*"),
        (key(Settings, u), "13 7500"),
        (key(Block, (u, v)), "14 7500 7600"),
        (key(FormerDevice, (u, 4)), "15 7500 00000004"),
        (key(SignUp, a), "16 aa*"),
        (key(Job, (9, 5)), "17 0000000000000009 0000000000000005"),
        (key(FormerAccount, a), "18 aa*"),
        (key(Contact, (u, v)), "19 7500 7600"),
        (key(Profile, u), "1a 7500"),
        (key(Topic, (u, "t")), "1b 7500 7400"),
        (key(Item, (u, "t", "i")), "1c 7500 7400 6900"),
        (key(Group, u), "1d 7500"),
        (key(Member, (u, 2)), "1e 7500 0000000000000002"),
        (key(GroupReceipts, (u, 2)), "1f 7500 0000000000000002"),
        (key(Membership, (u, v)), "20 7500 7600"),
        (key(Media, (u, "i")), "21 7500 6900"),
        (key(MessageIndex, (u, a, 9, true)), "22 7500 aa* 0000000000000009 01"),
        (key(InviterShare, (u, a)), "23 7500 aa*"),
        (key(SentFile, (u, a, 9)), "24 7500 aa* 0000000000000009"),
        (key(Lookups, u), "25 7500"),
        (key(MessageId, (u, 1, a, 9)), "26 7500 0000000000000001 aa* 0000000000000009"),
        (key(Access, (u, AccessList::Bans, v)), "27 7500 02 7600"),
        (key(FileRecipients, a), "28 aa*"),
        (key(ChatState, (u, v)), "29 7500 7600"),
        (key(Withheld, (u, a, 9)), "2a 7500 aa* 0000000000000009"),
        (key(Inherited, (u, a)), "2b 7500 aa*"),
        (key(Departure, (u, 9, v)), "2c 7500 0000000000000009 7600"),
        (key(Withdrawal, a), "2d aa*"),
    ]
}

#[test]
fn key_layouts_are_frozen() {
    let mut names = Vec::new();
    for (key, golden) in golden_keys("u") {
        let parts = golden.split(' ').map(|it| {
            it.strip_suffix('*')
                .map_or(it.to_owned(), |it| it.repeat(16))
        });
        let golden = format!("000000000000010200000003{}", parts.collect::<String>());
        assert_eq!(hex::encode(&key), golden);
        names.push(table_of(&key).unwrap().name());
    }
    let declared: Vec<_> = TABLES.iter().map(|table| table.name()).collect();
    assert_eq!(names, declared, "every row type needs a golden key");
}

#[test]
fn malformed_keys_are_rejected() {
    for (key, _) in golden_keys("u") {
        let (table, longer) = (table_of(&key).unwrap(), [&key[..], b"x"].concat());
        for end in 0..=longer.len() {
            let is_corrupt = matches!(table.check_key(&longer[..end]), Err(Error::Corrupt { .. }));
            assert_eq!(is_corrupt, end != key.len(), "{} {end}", table.name());
        }
        assert_eq!(
            TABLES
                .iter()
                .filter(|it| it.check_key(&key).is_ok())
                .count(),
            1
        );
    }
}

#[test]
fn ranges_contain_exactly_the_documented_rows() {
    for (key, golden) in golden_keys("u") {
        let name = table_of(&key).unwrap().name();
        let is_in_series = series_of(&key).is_some_and(|it| it.contains(&key));
        assert_eq!(
            is_in_series,
            [Entry::NAME, Receipt::NAME, Outbox::NAME].contains(&name)
        );
        let is_purged = purged_with_erasure(&key).any(|it| it.contains(&key));
        assert_eq!(is_purged, [Expiry::NAME, Job::NAME].contains(&name));
        for owner in ["", "t", "u", "uu", "v"] {
            let ranges = TABLES
                .iter()
                .filter_map(|it| it.rows_of(STATE, UserRef::new(owner)));
            let is_owned = owner == "u" && golden[2..].starts_with(" 7500");
            assert_eq!(
                ranges.filter(|it| it.contains(&key)).count(),
                usize::from(is_owned)
            );
        }
    }
}

/// Registers a phone number whose account has a row of every type, with and without its lock.
#[test]
fn change_of_owner_applies_the_rule_of_every_row_type() {
    const PHONE: &str = "+4915112345678";
    let (phone, group) = (UserRef::new(PHONE), UserRef::new("v"));
    for is_same_owner in [false, true] {
        let mut shard = Shard::new();
        shard.add(PHONE, "phone");
        let keys = golden_keys(PHONE).into_iter();
        let mut keys: Vec<_> = keys
            .map(|(key, _)| keys::with_prefix(STATE_PREFIX, &key))
            .collect();
        keys.retain(|key| {
            table_of(key)
                .unwrap()
                .rows_of(STATE_PREFIX, phone)
                .is_some()
        });
        let lock_hash = Bytes::from_static(if is_same_owner { b"lock" } else { b"" });
        shard.edit(|txn| {
            for key in keys.iter().filter(|key| !is_user_key(key)) {
                txn.write_raw(key.clone(), Some(value::encode(key, &())), true);
            }
            txn.modify_or_default(User, phone).unwrap().read_marks = 1;
            let mut settings = txn.modify_or_default(Settings, phone).unwrap();
            (settings.groups, settings.topics, settings.lock_hash) = (1, 1, lock_hash.clone());
            let mut membership = txn.modify_or_default(Membership, (phone, group)).unwrap();
            (membership.member_number, membership.read_seq) = (1, 1);
        });
        register(&mut shard, PHONE, lock_hash);

        let (reader, kept) = (shard.reader(), u64::from(is_same_owner));
        let settings = reader.get_or_default(Settings, phone).unwrap();
        let membership = reader.get_or_default(Membership, (phone, group)).unwrap();
        assert_eq!(shard.user(PHONE).read_marks, kept);
        assert_eq!((settings.groups, settings.topics.into()), (1, kept));
        assert_eq!((membership.member_number, membership.read_seq), (1, kept));
        let inherited = [
            User::NAME,
            Entry::NAME,
            Trim::NAME,
            QueueShare::NAME,
            Settings::NAME,
            FormerDevice::NAME,
            Group::NAME,
            Member::NAME,
            GroupReceipts::NAME,
            Membership::NAME,
            Media::NAME,
            MessageIndex::NAME,
            InviterShare::NAME,
            Withheld::NAME,
            Departure::NAME,
        ];
        for key in keys {
            let name = table_of(&key).unwrap().name();
            let exists = reader.get_raw(&key).unwrap().is_some();
            assert_eq!(exists, is_same_owner || inherited.contains(&name), "{name}");
        }
    }
}

fn register(shard: &mut Shard, user: &str, lock_hash: Bytes) {
    let (secret, request) = (shard.machine.secret.clone(), Bytes::from(vec![1; 32]));
    shard.apply_one(Command::RequestPin(stored::RequestPin {
        user: user.into(),
        request_secret_hash: request.clone(),
        ..Default::default()
    }));
    let pin = secret.pin(user, &request, shard.now_ms);
    let outcome = shard.apply_one(Command::Register(stored::Register {
        user: user.into(),
        request_secret_hash: request,
        pin_hash: secret.code_hash(user, &pin).to_vec().into(),
        lock_hash,
        name: "new phone".into(),
        key_hash: vec![2; 32].into(),
        ..Default::default()
    }));
    assert!(matches!(outcome, Outcome::Device(_)), "{outcome:?}");
}

/// Checks that two keys round-trip, sort like their decoded forms, and are not each other's prefix.
fn check_parts<K: KeyParts<Owned: Debug + Ord>>(keys: [(K, K::Owned); 2]) {
    for (key, owned) in &keys {
        let bytes = key.bytes();
        let mut rest = &bytes[..];
        assert_eq!((K::take(&mut rest).as_ref(), rest.len()), (Some(owned), 0));
    }
    let [(one, one_owned), (other, other_owned)] = keys;
    assert_eq!(one.bytes().cmp(&other.bytes()), one_owned.cmp(&other_owned));
    assert_eq!(
        other.bytes().starts_with(&one.bytes()),
        one_owned == other_owned
    );
    let is_in_range =
        keys::prefix_range(&(1_u8, one).bytes()).contains(&(1_u8, other, 7_u8).bytes()[..]);
    assert_eq!(is_in_range, one_owned == other_owned);
}

/// Generates mostly ordinary or extreme values, because ordering and range bugs appear between
/// keys with a long common prefix.
fn parts() -> impl Strategy<Value = (String, u64, String)> {
    let text = || prop_oneof![3 => "[ab]{0,2}", 1 => "\\PC{0,8}", 1 => Just("\u{1}".to_owned())];
    let number = prop_oneof![3 => 0..3_u64, 2 => u64::MAX - 1.., 1 => any::<u64>()];
    (text(), number, text())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn key_parts_round_trip_and_keep_their_order(pair in [parts(), parts()]) {
        let pair = pair.each_ref();
        check_parts(pair.map(|it| ((UserRef::new(&it.0), it.1, &it.2[..]), it.clone())));
        check_parts(pair.map(|&(_, n, _)| {
            let key = (n as u32, n as u8, n % 2 == 1, OutboxId((n >> 32) as u32));
            (key, key)
        }));
        check_parts(pair.map(|(text, n, _)| {
            let status = Status::try_from(text.len() as i32).unwrap_or_default();
            let list = AccessList::try_from(i32::from(*n as u8)).unwrap_or_default();
            let key = (status, list, UserHash(u128::from(*n).to_le_bytes()));
            (key, key)
        }));
    }

    #[test]
    fn arbitrary_keys_do_not_panic(bytes: Vec<u8>) {
        for table in TABLES {
            _ = table.check_key(&[&(STATE, table.ordinal()).bytes()[..], &bytes].concat());
        }
    }
}

fn user(read_marks: u64) -> stored::User {
    let mut user = stored::User {
        read_marks,
        ..stored::User::default()
    };
    (user.queue.next_seq, user.receipts.next_revision) = (1, 1);
    user
}

fn read_marks(txn: &Txn<'_>, name: &str) -> Option<u64> {
    txn.get(User, UserRef::new(name))
        .unwrap()
        .map(|user| user.read_marks)
}

/// Runs a transaction, and stores and returns its writes.
fn commit(store: &MemoryStore, change: impl FnOnce(&Txn<'_>)) -> Vec<Op> {
    let txn = Txn::new(store, STATE);
    change(&txn);
    let ops = txn.into_ops();
    store.write(Batch(ops.clone())).unwrap();
    ops
}

/// A transaction sees the rows cached by the previous one without reading the store, which stays
/// empty in this test.
#[test]
fn row_cache_carries_over_to_next_batch() {
    let store = MemoryStore::new();
    let txn = Txn::new(&store, STATE);
    for (name, count) in [("ann", 1), ("bob", 2), ("eve", 3)] {
        txn.put(User, UserRef::new(name), user(count));
    }
    let txn = Txn::with_cache(&store, STATE, txn.finish().1);
    assert_eq!(read_marks(&txn, "ann"), Some(1));
    txn.put(User, UserRef::new("bob"), user(20));
    txn.delete(User, UserRef::new("eve"));
    let (ops, cache) = txn.finish();
    assert_eq!(
        ops.into_ops().len(),
        2,
        "rows that were only read must not be written"
    );

    let txn = Txn::with_cache(&store, STATE, cache);
    let counts = ["ann", "bob", "eve"].map(|name| read_marks(&txn, name));
    assert_eq!(counts, [Some(1), Some(20), None]);
}

/// The cached rows of one type stay within their limit and do not evict rows of other types.
#[test]
fn row_cache_is_bounded_per_type() {
    let store = MemoryStore::new();
    let head = stored::OutboxHead {
        next_number: 1,
        ..stored::OutboxHead::default()
    };
    let txn = Txn::new(&store, STATE);
    txn.put(OutboxHead, OUTBOX, head.clone());
    let (mut cache, mut peak_bytes) = (txn.finish().1, 0);
    for number in 0..20_000 {
        let txn = Txn::with_cache(&store, STATE, cache);
        txn.put(User, UserRef::new(&format!("user{number}")), user(1));
        cache = txn.finish().1;
        peak_bytes = peak_bytes.max(cache.bytes());
    }
    assert!(
        (TABLE_BYTES_MAX / 2..=2 * TABLE_BYTES_MAX).contains(&peak_bytes),
        "{peak_bytes}"
    );
    let txn = Txn::with_cache(&store, STATE, cache);
    assert_eq!(txn.get(OutboxHead, OUTBOX).unwrap(), Some(head));
}

#[test]
fn guard_writes_changes_on_drop_and_deletes_default_value() {
    fn check<R: Row>(row: R, key: R::Key<'_>, value: &R::Value) {
        let store = MemoryStore::new();
        let set = |value| {
            commit(&store, |txn| {
                *txn.modify_or_default(row, key).unwrap() = value
            })
        };
        let get = || Txn::new(&store, STATE).get(row, key).unwrap();
        let read = || commit(&store, |txn| drop(txn.modify_or_default(row, key).unwrap()));
        assert!(read().is_empty() && set(R::Value::default()).is_empty());
        assert!(matches!(set(value.clone())[..], [Op::Put(..)]));
        assert!(read().is_empty());
        assert_eq!(get().as_ref(), Some(value));
        // Comparing a cached row would need a copy of it, so any mutable access counts as a change.
        assert_eq!(
            set(value.clone()).is_empty(),
            R::RULES.caching != Caching::Cached
        );
        assert!(matches!(set(R::Value::default())[..], [Op::Delete(..)]));
        assert_eq!(get(), None);
    }
    let ann = UserRef::new("ann");
    check(User, ann, &user(1));
    check(InboundMark, OUTBOX, &Number { number: 1 });
    check(
        Entry,
        (ann, 1),
        &stored::Entry {
            expires_ms: 1,
            ..stored::Entry::default()
        },
    );
}

#[test]
fn write_once_row_is_deleted_before_it_is_replaced() {
    let (store, key) = (MemoryStore::new(), (UserRef::new("ann"), 1));
    let set = |txn: &Txn<'_>| txn.modify_or_default(Entry, key).unwrap().expires_ms += 1;
    let set_and_delete = |txn: &Txn<'_>| {
        set(txn);
        set(txn);
        txn.delete(Entry, key);
    };
    assert!(commit(&store, set_and_delete).is_empty());
    assert!(matches!(commit(&store, set)[..], [Op::Put(..)]));
    assert!(matches!(
        commit(&store, set)[..],
        [Op::Delete(..), Op::Put(..)]
    ));
    assert!(matches!(
        commit(&store, set_and_delete)[..],
        [Op::Delete(..)]
    ));
}

#[test]
fn point_lookups_and_scans_return_same_numbered_rows() {
    let (store, ann) = (MemoryStore::new(), UserRef::new("ann"));
    let exists = |seq: &u64| !seq.is_multiple_of(3);
    commit(&store, |txn| {
        (0..100)
            .filter(exists)
            .for_each(|seq| txn.put(Entry, (ann, seq), stored::Entry::default()))
    });
    let txn = Txn::new(&store, STATE);
    for (start, end) in [(0, 0), (5, 4), (0, 16), (7, 23), (7, 24), (0, 200)] {
        let actual = txn
            .numbered(Entry, start..end, |seq| (ann, seq))
            .map(|it| it.unwrap().0);
        assert!(
            actual.eq((start..end.min(100)).filter(exists)),
            "{start}..{end}"
        );
    }
}

#[test]
fn any_other_access_to_borrowed_row_panics() {
    fn check<R: Row>(row: R, key: R::Key<'_>) {
        let accesses: [&dyn Fn(&Txn<'_>); 5] = [
            &|txn| drop(txn.modify(row, key)),
            &|txn| drop(txn.get(row, key)),
            &|txn| txn.put(row, key, R::Value::default()),
            &|txn| txn.delete(row, key),
            &|txn| txn.delete_range(row.range(STATE, ())),
        ];
        for access in accesses {
            let store = MemoryStore::new();
            let txn = Txn::new(&store, STATE);
            let _guard = txn.modify_or_default(row, key).unwrap();
            let panic = catch_unwind(AssertUnwindSafe(|| access(&txn))).unwrap_err();
            let message = panic.downcast_ref::<String>().map(String::as_str);
            let message = message.or(panic.downcast_ref::<&str>().copied());
            assert!(message.unwrap().starts_with("a borrowed row"));
        }
    }
    check(User, UserRef::new("ann"));
    check(InboundMark, OUTBOX);
}

#[test]
fn broken_invariant_is_reported_and_panics_in_debug_builds() {
    let (store, ann) = (MemoryStore::new(), UserRef::new("ann"));
    let txn = Txn::new(&store, STATE);
    txn.put(User, ann, stored::User::default());
    assert!(txn.broken_invariant().is_some());

    let txn = Txn::new(&store, STATE);
    txn.put(User, ann, user(0));
    assert_eq!(txn.broken_invariant(), None);
    txn.modify_or_default(User, ann).unwrap().queue.trimmed_seq = 1;
    assert_eq!(
        txn.broken_invariant(),
        Some((User::NAME, "trimmed_seq <= trimmable_seq"))
    );
    let result = catch_unwind(AssertUnwindSafe(|| txn.finish()));
    assert_eq!(result.is_err(), cfg!(debug_assertions));
}

/// Runs transactions of (operation, key, argument) on one row type and on a map, and compares them.
/// Each transaction goes through a write-back cache, which is then flushed if its flag is set.
fn check_against_map<R: Row>(row: R, (key, value): Makers<R>, txns: &[(Vec<Step>, bool)]) {
    let disk = MemoryStore::new();
    let (store, mut cache) = (WriteBack::new(Arc::new(disk.clone())), RowCache::default());
    let mut model = BTreeMap::new();
    let mut flushed_model = BTreeMap::new();
    let bytes = |number| Bytes::copy_from_slice(&row.key(STATE, key(number)));
    let scan = |txn: &Txn<'_>, range| -> Vec<_> {
        scan_range(txn, row, range)
            .map(|it| it.unwrap().1)
            .collect()
    };
    for (operations, is_flushed) in txns {
        let txn = Txn::with_cache(&store, STATE, cache);
        for &(operation, first, length) in operations {
            let (numbers, range) = (first..first + length, bytes(first)..bytes(first + length));
            // Each key has its own values, and none of them is the default.
            let new = value(u64::from(first) * 10 + u64::from(length) + 1);
            let is_put_allowed =
                R::RULES.caching != Caching::WriteOnce || !model.contains_key(&first);
            match operation {
                0 if is_put_allowed => {
                    txn.put(row, key(first), new.clone());
                    model.insert(first, new);
                }
                0 | 1 => {
                    *txn.modify_or_default(row, key(first)).unwrap() = new.clone();
                    model.insert(first, new);
                }
                2 => {
                    txn.delete(row, key(first));
                    model.remove(&first);
                }
                3 => {
                    txn.delete_range(range);
                    model.retain(|number, _| !numbers.contains(number));
                }
                4 => assert_eq!(
                    txn.get(row, key(first)).unwrap().as_ref(),
                    model.get(&first)
                ),
                _ => assert!(
                    scan(&txn, range)
                        .iter()
                        .eq(model.range(numbers).map(|it| it.1))
                ),
            }
        }
        let writes;
        (writes, cache) = txn.finish();
        store.write_later(writes).unwrap();
        let all_rows = |store: &dyn Read| scan(&Txn::new(store, STATE), row.range(STATE, ()));
        assert!(all_rows(&store).iter().eq(model.values()));
        if *is_flushed {
            assert!(all_rows(&*store.snapshot()).iter().eq(model.values()));
            assert_eq!(store.bytes(), 0);
        }
        if store.bytes() == 0 {
            flushed_model = model.clone();
        }
        assert!(all_rows(&disk).iter().eq(flushed_model.values()));
    }
    if R::RULES.caching == Caching::WriteOnce {
        assert_one_put_per_delete(&disk);
    }
}

/// Checks the precondition of RocksDB's `SingleDelete`.
fn assert_one_put_per_delete(disk: &MemoryStore) {
    let mut keys = BTreeSet::new();
    for op in disk.unsynced_ops() {
        match op {
            Op::Put(_, key, _) => assert!(keys.insert(key), "a row was overwritten"),
            Op::Delete(_, key) => drop(keys.remove(&key)),
            Op::DeleteRange(_, range) => keys.retain(|key| !range.contains(key)),
        }
    }
}

#[test]
fn short_lived_rows_never_reach_the_store() {
    let disk = MemoryStore::new();
    let (store, mut cache) = (WriteBack::new(Arc::new(disk.clone())), RowCache::default());
    let (ann, holder) = (UserRef::new("ann"), UserHash([1; 16]));
    for entries in [1, 0] {
        let txn = Txn::with_cache(&store, STATE, cache);
        let mut share = txn.modify_or_default(QueueShare, (ann, holder)).unwrap();
        share.entries = entries;
        drop(share);
        match entries {
            0 => txn.delete(Entry, (ann, 1)),
            _ => txn.put(Entry, (ann, 1), stored::Entry::default()),
        }
        let writes;
        (writes, cache) = txn.finish();
        store.write_later(writes).unwrap();
    }
    store.flush().unwrap();
    assert_eq!(disk.unsynced_ops(), []);
}

proptest! {
    #[test]
    fn reads_see_pending_writes_and_deleted_ranges(
        txns in vec((vec((0..6_u8, 0..5_u8, 0..5_u8), 0..6), prop::bool::weighted(0.2)), 1..20),
    ) {
        let number = |number| Number { number };
        check_against_map(InboundMark, (|it| OutboxId(it.into()), number), &txns);
        let head = |next_number| stored::OutboxHead { next_number, ..Default::default() };
        check_against_map(OutboxHead, (|it| OutboxId(it.into()), head), &txns);
        let entry = |expires_ms| stored::Entry { expires_ms, ..Default::default() };
        check_against_map(Entry, (|it| (UserRef::new("ann"), it.into()), entry), &txns);
    }
}

/// An operation, a key and an argument.
type Step = (u8, u8, u8);

/// Functions that build a row type's keys and values from numbers.
type Makers<R> = (
    fn(u8) -> <R as Row>::Key<'static>,
    fn(u64) -> <R as Row>::Value,
);
