//! Golden bytes, round trips, ordering and ranges for the keys that are not rows.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use roost_base::ids::ReplicaId;

use super::*;
use crate::storage::{Column, Error};

/// Returns one key of every variant, in the order of the variants' ordinals.
fn keys(prefix: StatePrefix, index: u64, bounds: &[u8]) -> [Key<'_>; 10] {
    [
        Key::Identity,
        Key::Plan,
        Key::Replica(prefix.replica),
        Key::ClusterCache,
        Key::SyncMark,
        Key::DeletedRange(Column::State, bounds),
        Key::Vote(prefix.replica),
        Key::Purged(prefix.replica),
        Key::LogEntry(prefix.replica, index),
        Key::RaftState(prefix),
    ]
}

const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(0x0102),
    generation: 3,
};

/// **Frozen**: changing a line makes existing data on disk unreadable.
#[test]
fn layouts_are_frozen() {
    let golden: [&str; 10] = [
        "01",
        "02",
        "03 0000000000000102",
        "04",
        "05",
        "06 02 0001 6b",
        "0000000000000102 01",
        "0000000000000102 02",
        "0000000000000102 03 0000000000000009",
        "0000000000000102 00000003 02",
    ];
    let keys = keys(STATE_PREFIX, 9, b"k");
    for (key, hex) in keys.iter().zip(golden) {
        assert_eq!(hex::encode(key.encode()), hex.replace(' ', ""), "{key:?}");
    }
    let names: BTreeSet<&str> = keys.iter().map(Key::kind_name).collect();
    assert_eq!(names.len(), keys.len(), "every kind has a unique name");
}

#[test]
fn malformed_keys_are_rejected() {
    for key in keys(STATE_PREFIX, 9, b"k") {
        let longer = [&key.encode()[..], b"x"].concat();
        for end in (0..=longer.len()).filter(|end| *end != longer.len() - 1) {
            let result = Key::decode(key.column(), &longer[..end]);
            assert!(
                matches!(result, Err(Error::Corrupt { .. })),
                "{key:?} {end}"
            );
        }
    }
    assert!(Key::decode(Column::Node, b"\x63").is_err());
}

/// Generates the arguments of [`keys`], mostly from a small set of ordinary or extreme values,
/// because ordering and range bugs appear between keys with a long common prefix.
fn parts() -> impl Strategy<Value = (StatePrefix, u64, Vec<u8>)> {
    let number = || prop_oneof![3 => 0..3_u64, 2 => u64::MAX - 1.., 1 => any::<u64>()];
    let prefix = (number(), number()).prop_map(|(replica, generation)| StatePrefix {
        replica: ReplicaId(replica),
        generation: generation as u32,
    });
    (prefix, number(), prop::collection::vec(0..2_u8, 0..3))
}

/// Returns the components by which the keys of a column family are sorted.
fn logical_order<'a>(key: &Key<'a>) -> ([u64; 3], &'a [u8]) {
    match *key {
        Key::Identity => ([1, 0, 0], b""),
        Key::Plan => ([2, 0, 0], b""),
        Key::Replica(replica) => ([3, replica.0, 0], b""),
        Key::ClusterCache => ([4, 0, 0], b""),
        Key::SyncMark => ([5, 0, 0], b""),
        Key::DeletedRange(column, bounds) => ([6, column as u64, bounds.len() as u64], bounds),
        Key::Vote(replica) => ([replica.0, 1, 0], b""),
        Key::Purged(replica) => ([replica.0, 2, 0], b""),
        Key::LogEntry(replica, index) => ([replica.0, 3, index], b""),
        Key::RaftState(prefix) => ([prefix.replica.0, prefix.generation.into(), 2], b""),
    }
}

proptest! {
    #[test]
    fn encoding_round_trips((prefix, index, bounds) in parts()) {
        for key in keys(prefix, index, &bounds) {
            let bytes = key.encode();
            prop_assert_eq!(Key::decode(key.column(), &bytes).unwrap(), key);
        }
    }

    #[test]
    fn keys_are_in_logical_order_and_none_is_a_prefix_of_another(a in parts(), b in parts()) {
        for one in keys(a.0, a.1, &a.2) {
            for other in keys(b.0, b.1, &b.2).iter().filter(|it| it.column() == one.column()) {
                let order = logical_order(&one).cmp(&logical_order(other));
                prop_assert_eq!(one.encode().cmp(&other.encode()), order);
                prop_assert_eq!(other.encode().starts_with(&one.encode()), order.is_eq());
            }
        }
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes: Vec<u8>) {
        for column in [Column::Node, Column::Log, Column::State] {
            if let Ok(key) = Key::decode(column, &bytes) {
                prop_assert_eq!(key.encode(), &bytes);
            }
        }
    }

    #[test]
    fn ranges_contain_exactly_the_documented_keys((prefix, first, _) in parts(), other in parts()) {
        let (replica, end) = (prefix.replica, first.saturating_add(2));
        let is_of_replica = other.0.replica == replica;
        for key in keys(other.0, other.1, &other.2) {
            let is_in_indexes = matches!(key, Key::LogEntry(_, it) if (first..end).contains(&it));
            let checks = [
                (Column::Node, replicas(), matches!(key, Key::Replica(_))),
                (Column::Node, deleted_ranges(), matches!(key, Key::DeletedRange(..))),
                (Column::Log, replica_log_range(replica), is_of_replica),
                (Column::Log, log_entries(replica, first..end), is_of_replica && is_in_indexes),
                (Column::State, replica_state_range(replica), is_of_replica),
                (Column::State, generation_range(prefix), other.0 == prefix),
            ];
            for (_, range, expected) in checks.iter().filter(|it| it.0 == key.column()) {
                prop_assert_eq!(range.contains(&key.encode()), *expected, "{:?} {:?}", key, range);
            }
        }
    }
}
