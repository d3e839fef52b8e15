//! Golden bytes, round trips, ordering and ranges for all keys.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;

use proptest::prelude::*;
use roost_proto::v1::Status;

use super::*;
use crate::storage::{Column, Error};

const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(0x0102),
    generation: 3,
};

/// Returns a fake hash: the text truncated or padded to 16 bytes.
fn hash(text: &str) -> UserHash {
    let mut bytes = [0; 16];
    let length = text.len().min(bytes.len());
    bytes[..length].copy_from_slice(&text.as_bytes()[..length]);
    UserHash(bytes)
}

/// Golden bytes for one key of every variant. **Frozen**: changing a line makes existing data on
/// disk unreadable.
#[test]
fn layouts_are_frozen() {
    let dedup = DedupKey {
        day: 7,
        sender: hash("s"),
        device: DeviceId(4),
        segment: 5,
        recipient: hash("r"),
        id: "i",
    };
    let replica = STATE_PREFIX.replica;
    let prefix = STATE_PREFIX;
    let golden: [(Key<'_>, &str); 50] = [
        (Key::Identity, "01"),
        (Key::Plan, "02"),
        (Key::Replica(replica), "03 0000000000000102"),
        (Key::ClusterCache, "04"),
        (Key::SyncMark, "05"),
        (Key::DeletedRange(Column::State, b"k"), "06 02 0001 6b"),
        (Key::Vote(replica), "0000000000000102 01"),
        (Key::Purged(replica), "0000000000000102 02"),
        (
            Key::LogEntry(replica, 9),
            "0000000000000102 03 0000000000000009",
        ),
        (Key::AppliedState(prefix), "0000000000000102 00000003 01"),
        (Key::RaftState(prefix), "0000000000000102 00000003 02"),
        (
            Key::User(prefix, "u".into()),
            "0000000000000102 00000003 03 7500",
        ),
        (
            Key::Entry(prefix, "u".into(), 9),
            "0000000000000102 00000003 04 7500 0000000000000009",
        ),
        (
            Key::Expiry(prefix, 9, "u".into()),
            "0000000000000102 00000003 05 0000000000000009 7500",
        ),
        (
            Key::DedupEntry(prefix, dedup),
            "0000000000000102 00000003 06 00000007 73000000000000000000000000000000 00000004 05 \
             72000000000000000000000000000000 6900",
        ),
        (
            Key::Sender(prefix, hash("r"), hash("s"), DeviceId(4)),
            "0000000000000102 00000003 07 72000000000000000000000000000000 \
             73000000000000000000000000000000 00000004",
        ),
        (
            Key::DedupUsage(prefix, hash("s"), DeviceId(4)),
            "0000000000000102 00000003 08 73000000000000000000000000000000 00000004",
        ),
        (
            Key::ReadMark(prefix, "r".into(), hash("s")),
            "0000000000000102 00000003 09 7200 73000000000000000000000000000000",
        ),
        (
            Key::Receipt(prefix, "u".into(), 9),
            "0000000000000102 00000003 0a 7500 0000000000000009",
        ),
        (
            Key::ReceiptIndex(prefix, "u".into(), hash("p"), Status::Read),
            "0000000000000102 00000003 0b 7500 70000000000000000000000000000000 03",
        ),
        (
            Key::Outbox(prefix, OutboxId(5), 9),
            "0000000000000102 00000003 0c 00000005 0000000000000009",
        ),
        (
            Key::OutboxIndex(prefix, OutboxId(5), hash("t"), hash("p"), Status::Expired),
            "0000000000000102 00000003 0d 00000005 74000000000000000000000000000000 \
             70000000000000000000000000000000 04",
        ),
        (
            Key::OutboxHead(prefix, OutboxId(5)),
            "0000000000000102 00000003 0e 00000005",
        ),
        (
            Key::InboundMark(prefix, OutboxId(u32::MAX)),
            "0000000000000102 00000003 0f ffffffff",
        ),
        (
            Key::Trim(prefix, "u".into()),
            "0000000000000102 00000003 10 7500",
        ),
        (Key::Cluster(prefix), "0000000000000102 00000003 11"),
        (
            Key::QueueShare(prefix, "r".into(), hash("s")),
            "0000000000000102 00000003 12 7200 73000000000000000000000000000000",
        ),
        (
            Key::FormerAccount(prefix, hash("u")),
            "0000000000000102 00000003 18 75000000000000000000000000000000",
        ),
        (
            Key::AccountSettings(prefix, "u".into()),
            "0000000000000102 00000003 13 7500",
        ),
        (
            Key::Access(prefix, "g".into(), AccessList::Bans, "u".into()),
            "0000000000000102 00000003 27 6700 02 7500",
        ),
        (
            Key::Block(prefix, "u".into(), "b".into()),
            "0000000000000102 00000003 14 7500 6200",
        ),
        (
            Key::FormerDevice(prefix, "u".into(), DeviceId(4)),
            "0000000000000102 00000003 15 7500 00000004",
        ),
        (
            Key::SignUp(prefix, hash("u")),
            "0000000000000102 00000003 16 75000000000000000000000000000000",
        ),
        (
            Key::Job(prefix, 9, 5),
            "0000000000000102 00000003 17 0000000000000009 0000000000000005",
        ),
        (
            Key::Contact(prefix, "u".into(), "c".into()),
            "0000000000000102 00000003 19 7500 6300",
        ),
        (
            Key::Profile(prefix, "u".into()),
            "0000000000000102 00000003 1a 7500",
        ),
        (
            Key::Topic(prefix, "u".into(), "t"),
            "0000000000000102 00000003 1b 7500 7400",
        ),
        (
            Key::Item(prefix, "u".into(), "t", "i"),
            "0000000000000102 00000003 1c 7500 7400 6900",
        ),
        (
            Key::Group(prefix, "g".into()),
            "0000000000000102 00000003 1d 6700",
        ),
        (
            Key::Member(prefix, "g".into(), 2),
            "0000000000000102 00000003 1e 6700 0000000000000002",
        ),
        (
            Key::GroupReceipts(prefix, "g".into(), 2),
            "0000000000000102 00000003 1f 6700 0000000000000002",
        ),
        (
            Key::Membership(prefix, "u".into(), "g".into()),
            "0000000000000102 00000003 20 7500 6700",
        ),
        (
            Key::Media(prefix, "u".into(), "i"),
            "0000000000000102 00000003 21 7500 6900",
        ),
        (
            Key::MessageIndex(prefix, "u".into(), hash("c"), 9, true),
            "0000000000000102 00000003 22 7500 63000000000000000000000000000000 0000000000000009 \
             01",
        ),
        (
            Key::InviterShare(prefix, "u".into(), hash("i")),
            "0000000000000102 00000003 23 7500 69000000000000000000000000000000",
        ),
        (
            Key::SentFile(prefix, "u".into(), hash("c"), 9),
            "0000000000000102 00000003 24 7500 63000000000000000000000000000000 0000000000000009",
        ),
        (
            Key::MessageId(prefix, "u".into(), 1, hash("c"), 9),
            "0000000000000102 00000003 26 7500 0000000000000001 63000000000000000000000000000000 \
             0000000000000009",
        ),
        (
            Key::Lookups(prefix, "u".into()),
            "0000000000000102 00000003 25 7500",
        ),
        (
            Key::FileRecipients(prefix, hash("c")),
            "0000000000000102 00000003 28 63000000000000000000000000000000",
        ),
        (
            Key::ChatState(prefix, "u".into(), "c".into()),
            "0000000000000102 00000003 29 7500 6300",
        ),
    ];
    for (key, hex) in &golden {
        assert_eq!(hex::encode(key.encode()), hex.replace(' ', ""), "{key:?}");
        assert_eq!(Key::decode(key.column(), &key.encode()).unwrap(), *key);
    }
    let kinds: BTreeSet<&str> = golden.iter().map(|(key, _)| key.kind_name()).collect();
    assert_eq!(
        kinds.len(),
        golden.len(),
        "every kind should have a unique name"
    );
}

#[test]
fn malformed_keys_are_rejected() {
    let entry = Key::Entry(STATE_PREFIX, "u".into(), 9).encode();
    for end in 0..entry.len() {
        let key = Key::decode(Column::State, &entry[..end]);
        assert!(matches!(key, Err(Error::Corrupt { .. })), "{end}");
    }
    let longer = [&entry[..], b"x"].concat();
    assert!(Key::decode(Column::State, &longer).is_err());
    assert!(Key::decode(Column::Node, b"\x63").is_err());
}

/// Owned components of a key. `kind` selects the variant, and the other fields supply its values.
#[derive(Clone, Debug)]
struct KeyParts {
    kind: u8,
    prefix: StatePrefix,
    texts: [String; 3],
    number: u64,
    small: u32,
    device: DeviceId,
    status: Status,
}

const KIND_COUNT: u8 = 50;

impl KeyParts {
    fn key(&self) -> Key<'_> {
        let prefix = self.prefix;
        let replica = self.prefix.replica;
        let [a, b, c] = self.texts.each_ref().map(String::as_str);
        let user = UserRef::new(a);
        let peer = UserRef::new(b);
        let outbox = OutboxId(self.small);
        match self.kind {
            0 => Key::Identity,
            1 => Key::Plan,
            2 => Key::Replica(replica),
            3 => Key::ClusterCache,
            4 => Key::SyncMark,
            5 => Key::Vote(replica),
            6 => Key::Purged(replica),
            7 => Key::LogEntry(replica, self.number),
            8 => Key::AppliedState(prefix),
            9 => Key::RaftState(prefix),
            10 => Key::User(prefix, user),
            11 => Key::Entry(prefix, user, self.number),
            12 => Key::Expiry(prefix, self.number, user),
            13 => Key::DedupEntry(
                prefix,
                DedupKey {
                    day: self.small,
                    sender: hash(b),
                    device: self.device,
                    segment: self.number as u8,
                    recipient: hash(a),
                    id: c,
                },
            ),
            14 => Key::Sender(prefix, hash(a), hash(b), self.device),
            15 => Key::DedupUsage(prefix, hash(a), self.device),
            16 => Key::ReadMark(prefix, user, hash(b)),
            17 => Key::Receipt(prefix, user, self.number),
            18 => Key::ReceiptIndex(prefix, user, hash(b), self.status),
            19 => Key::Outbox(prefix, outbox, self.number),
            20 => Key::OutboxIndex(prefix, outbox, hash(a), hash(b), self.status),
            21 => Key::OutboxHead(prefix, outbox),
            22 => Key::InboundMark(prefix, outbox),
            23 => Key::Trim(prefix, user),
            24 => Key::Cluster(prefix),
            25 => Key::DeletedRange(Column::Log, a.as_bytes()),
            26 => Key::QueueShare(prefix, user, hash(b)),
            27 => Key::AccountSettings(prefix, user),
            28 => Key::Block(prefix, user, peer),
            29 => Key::FormerDevice(prefix, user, self.device),
            30 => Key::SignUp(prefix, hash(a)),
            31 => Key::Job(prefix, self.number, self.small.into()),
            32 => Key::FormerAccount(prefix, hash(a)),
            33 => Key::Contact(prefix, user, peer),
            34 => Key::Profile(prefix, user),
            35 => Key::Topic(prefix, user, b),
            36 => Key::Item(prefix, user, b, c),
            37 => Key::Group(prefix, user),
            38 => Key::Member(prefix, user, self.number),
            39 => Key::GroupReceipts(prefix, user, self.number),
            40 => Key::Membership(prefix, user, peer),
            41 => Key::Media(prefix, user, b),
            42 => Key::MessageIndex(prefix, user, hash(b), self.number, self.small % 2 == 1),
            43 => Key::InviterShare(prefix, user, hash(b)),
            44 => Key::SentFile(prefix, user, hash(b), self.number),
            45 => Key::Lookups(prefix, user),
            46 => Key::MessageId(prefix, user, self.number, hash(b), self.number),
            47 => Key::Access(prefix, user, AccessList::Bans, peer),
            48 => Key::FileRecipients(prefix, hash(a)),
            49 => Key::ChatState(prefix, user, peer),
            _ => unreachable!("`kind` is always less than KIND_COUNT"),
        }
    }
}

/// A component of a key's sort order: column, replica, generation, kind, then the fields in layout
/// order. Strings compare lexicographically and numbers numerically.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Part<'a> {
    Number(u64),
    Text(&'a str),
    Bytes(&'a [u8]),
    User(UserHash),
}

fn logical_order<'a>(key: &Key<'a>) -> Vec<Part<'a>> {
    use Part::{Bytes as B, Number as N, Text as T, User as U};
    let state = |prefix: StatePrefix, kind: u64, rest: Vec<Part<'a>>| {
        let head = [N(prefix.replica.0), N(prefix.generation.into()), N(kind)];
        head.into_iter().chain(rest).collect()
    };
    let status = |status: Status| N(i32::from(status) as u64);
    match *key {
        Key::Identity => vec![N(1)],
        Key::Plan => vec![N(2)],
        Key::Replica(replica) => vec![N(3), N(replica.0)],
        Key::ClusterCache => vec![N(4)],
        Key::SyncMark => vec![N(5)],
        Key::DeletedRange(_, start) => vec![N(6), N(1), N(start.len() as u64), B(start)],
        Key::Vote(replica) => vec![N(replica.0), N(1)],
        Key::Purged(replica) => vec![N(replica.0), N(2)],
        Key::LogEntry(replica, index) => vec![N(replica.0), N(3), N(index)],
        Key::AppliedState(state_prefix) => state(state_prefix, 1, vec![]),
        Key::RaftState(state_prefix) => state(state_prefix, 2, vec![]),
        Key::User(state_prefix, a) => state(state_prefix, 3, vec![T(a.as_str())]),
        Key::Entry(state_prefix, a, n) => state(state_prefix, 4, vec![T(a.as_str()), N(n)]),
        Key::Expiry(state_prefix, n, a) => state(state_prefix, 5, vec![N(n), T(a.as_str())]),
        Key::DedupEntry(state_prefix, s) => state(
            state_prefix,
            6,
            vec![
                N(s.day.into()),
                U(s.sender),
                N(s.device.0.into()),
                N(s.segment.into()),
                U(s.recipient),
                T(s.id),
            ],
        ),
        Key::Sender(state_prefix, a, b, d) => {
            state(state_prefix, 7, vec![U(a), U(b), N(d.0.into())])
        }
        Key::DedupUsage(state_prefix, a, d) => state(state_prefix, 8, vec![U(a), N(d.0.into())]),
        Key::ReadMark(state_prefix, a, b) => state(state_prefix, 9, vec![T(a.as_str()), U(b)]),
        Key::Receipt(state_prefix, a, n) => state(state_prefix, 10, vec![T(a.as_str()), N(n)]),
        Key::ReceiptIndex(state_prefix, a, b, s) => {
            state(state_prefix, 11, vec![T(a.as_str()), U(b), status(s)])
        }
        Key::Outbox(state_prefix, d, n) => state(state_prefix, 12, vec![N(d.0.into()), N(n)]),
        Key::OutboxIndex(state_prefix, d, a, b, s) => {
            state(state_prefix, 13, vec![N(d.0.into()), U(a), U(b), status(s)])
        }
        Key::OutboxHead(state_prefix, d) => state(state_prefix, 14, vec![N(d.0.into())]),
        Key::InboundMark(state_prefix, d) => state(state_prefix, 15, vec![N(d.0.into())]),
        Key::Trim(state_prefix, a) => state(state_prefix, 16, vec![T(a.as_str())]),
        Key::Cluster(state_prefix) => state(state_prefix, 17, vec![]),
        Key::QueueShare(state_prefix, a, b) => state(state_prefix, 18, vec![T(a.as_str()), U(b)]),
        Key::AccountSettings(state_prefix, a) => state(state_prefix, 19, vec![T(a.as_str())]),
        Key::Access(state_prefix, a, list, b) => state(
            state_prefix,
            39,
            vec![T(a.as_str()), N(list as u64), T(b.as_str())],
        ),
        Key::Block(state_prefix, a, b) => {
            state(state_prefix, 20, vec![T(a.as_str()), T(b.as_str())])
        }
        Key::FormerDevice(state_prefix, a, d) => {
            state(state_prefix, 21, vec![T(a.as_str()), N(d.0.into())])
        }
        Key::SignUp(state_prefix, a) => state(state_prefix, 22, vec![U(a)]),
        Key::Job(state_prefix, due, n) => state(state_prefix, 23, vec![N(due), N(n)]),
        Key::FormerAccount(state_prefix, a) => state(state_prefix, 24, vec![U(a)]),
        Key::Contact(state_prefix, a, b) => {
            state(state_prefix, 25, vec![T(a.as_str()), T(b.as_str())])
        }
        Key::Profile(state_prefix, a) => state(state_prefix, 26, vec![T(a.as_str())]),
        Key::Lookups(state_prefix, a) => state(state_prefix, 37, vec![T(a.as_str())]),
        Key::Topic(state_prefix, a, b) => state(state_prefix, 27, vec![T(a.as_str()), T(b)]),
        Key::Item(state_prefix, a, b, c) => {
            state(state_prefix, 28, vec![T(a.as_str()), T(b), T(c)])
        }
        Key::Group(state_prefix, a) => state(state_prefix, 29, vec![T(a.as_str())]),
        Key::Member(state_prefix, a, n) => state(state_prefix, 30, vec![T(a.as_str()), N(n)]),
        Key::GroupReceipts(state_prefix, a, n) => {
            state(state_prefix, 31, vec![T(a.as_str()), N(n)])
        }
        Key::Membership(state_prefix, a, b) => {
            state(state_prefix, 32, vec![T(a.as_str()), T(b.as_str())])
        }
        Key::Media(state_prefix, a, b) => state(state_prefix, 33, vec![T(a.as_str()), T(b)]),
        Key::MessageIndex(state_prefix, a, b, n, edit) => state(
            state_prefix,
            34,
            vec![T(a.as_str()), U(b), N(n), N(edit.into())],
        ),
        Key::InviterShare(state_prefix, a, b) => state(state_prefix, 35, vec![T(a.as_str()), U(b)]),
        Key::MessageId(state_prefix, a, p, b, n) => {
            state(state_prefix, 38, vec![T(a.as_str()), N(p), U(b), N(n)])
        }
        Key::ChatState(state_prefix, a, b) => {
            state(state_prefix, 41, vec![T(a.as_str()), T(b.as_str())])
        }
        Key::FileRecipients(state_prefix, a) => state(state_prefix, 40, vec![U(a)]),
        Key::SentFile(state_prefix, a, b, n) => {
            state(state_prefix, 36, vec![T(a.as_str()), U(b), N(n)])
        }
    }
}

/// Generates key components, mostly from a small set of ordinary or extreme values, because
/// ordering and range bugs appear between keys with a long common prefix.
fn parts() -> impl Strategy<Value = KeyParts> {
    let text = || prop_oneof![3 => "[ab]{0,3}", 1 => "\\PC{0,8}", 1 => Just("\u{1}".to_owned())];
    let number = || {
        prop_oneof![
            3 => 0..3_u64,
            1 => Just(u64::MAX),
            1 => Just(u64::MAX - 1),
            1 => any::<u64>(),
        ]
    };
    let small = || prop_oneof![3 => 0..3_u32, 1 => Just(u32::MAX), 1 => any::<u32>()];
    let prefix = (number(), small()).prop_map(|(replica, generation)| StatePrefix {
        replica: ReplicaId(replica),
        generation,
    });
    let status = prop::sample::select(vec![
        Status::Unspecified,
        Status::Accepted,
        Status::Delivered,
        Status::Read,
        Status::Expired,
        Status::Rejected,
    ]);
    (
        0..KIND_COUNT,
        prefix,
        [text(), text(), text()],
        number(),
        small(),
        small(),
        status,
    )
        .prop_map(
            |(kind, prefix, texts, number, small, device, status)| KeyParts {
                kind,
                prefix,
                texts,
                number,
                small,
                device: DeviceId(device),
                status,
            },
        )
}

/// Generates two keys, usually with the same kind and state prefix.
fn pair() -> impl Strategy<Value = (KeyParts, KeyParts)> {
    (parts(), parts(), any::<[bool; 4]>()).prop_map(|(one, mut other, same)| {
        if same[0] || same[1] {
            other.kind = one.kind;
        }
        if same[2] || same[3] {
            other.prefix = one.prefix;
        }
        (one, other)
    })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn encoding_round_trips(parts in parts()) {
        let key = parts.key();
        let bytes = key.encode();
        prop_assert_eq!(Key::decode(key.column(), &bytes).unwrap(), key);
    }

    #[test]
    fn byte_order_matches_logical_order((one, other) in pair()) {
        let one = one.key();
        let other = other.key();
        if one.column() == other.column() {
            prop_assert_eq!(
                one.encode().cmp(&other.encode()),
                logical_order(&one).cmp(&logical_order(&other))
            );
        }
    }

    #[test]
    fn no_key_is_a_prefix_of_another((one, other) in pair()) {
        let one = one.key();
        let other = other.key();
        if one.column() == other.column() && one != other {
            prop_assert!(!other.encode().starts_with(&one.encode()));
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

    /// `one` supplies the arguments of each range function. `other` must be in the range if and
    /// only if the function's documentation includes it.
    #[test]
    fn ranges_contain_exactly_the_documented_keys((one, other) in pair()) {
        let prefix = one.prefix;
        let replica = one.prefix.replica;
        let [a, b, _] = one.texts.each_ref().map(String::as_str);
        let user = UserRef::new(a);
        let n = one.number;
        let small = one.small;
        let device = one.device;
        let up_to = n.saturating_add(2);
        let key = other.key();
        let bytes = key.encode();
        let column = key.column();
        let replica_of = match Key::decode(column, &bytes).unwrap() {
            Key::Vote(x) | Key::Purged(x) | Key::LogEntry(x, _) => Some(x),
            _ => (column == Column::State).then_some(other.prefix.replica),
        };
        let in_prefix = column == Column::State && other.prefix == prefix;
        let checks = [
            (Column::Node, replicas(), matches!(key, Key::Replica(_))),
            (Column::Node, deleted_ranges(), matches!(key, Key::DeletedRange(..))),
            (Column::Log, replica_log_range(replica), replica_of == Some(replica)),
            (Column::Log, log_entries(replica, n..up_to),
                matches!(key, Key::LogEntry(x, i) if x == replica && (n..up_to).contains(&i))),
            (Column::State, replica_state_range(replica), replica_of == Some(replica)),
            (Column::State, generation_range(prefix), in_prefix),
            (Column::State, users(prefix, None), in_prefix && matches!(key, Key::User(..))),
            (Column::State, users(prefix, Some(a)),
                in_prefix && matches!(key, Key::User(_, u) if u > user)),
            (Column::State, entries_of(prefix, user, n..up_to),
                in_prefix && matches!(key, Key::Entry(_, u, s)
                    if u == user && (n..up_to).contains(&s))),
            (Column::State, entries_of_user(prefix, user),
                in_prefix && matches!(key, Key::Entry(_, u, _) if u == user)),
            (Column::State, all_entries(prefix), in_prefix && matches!(key, Key::Entry(..))),
            (Column::State, expiry_until(prefix, n),
                in_prefix && matches!(key, Key::Expiry(_, due, _) if due <= n)),
            (Column::State, dedup_entries_of_day(prefix, small),
                in_prefix && matches!(key, Key::DedupEntry(_, s) if s.day == small)),
            (Column::State, dedup_entries_before(prefix, small),
                in_prefix && matches!(key, Key::DedupEntry(_, s) if s.day < small)),
            (Column::State, dedup_entries_of_segment(prefix, small, hash(b), device, n as u8),
                in_prefix && matches!(key, Key::DedupEntry(_, s)
                    if s.day == small && s.sender == hash(b) && s.device == device
                        && s.segment == n as u8)),
            (Column::State, senders(prefix), in_prefix && matches!(key, Key::Sender(..))),
            (Column::State, dedup_usages(prefix), in_prefix && matches!(key, Key::DedupUsage(..))),
            (Column::State, receipts_of(prefix, user, n),
                in_prefix && matches!(key, Key::Receipt(_, u, rev) if u == user && rev > n)),
            (Column::State, outbox_of(prefix, OutboxId(small), n),
                in_prefix && matches!(key, Key::Outbox(_, d, number)
                    if d.0 == small && number >= n)),
            (Column::State, outbox_index_of(prefix, OutboxId(small)),
                in_prefix && matches!(key, Key::OutboxIndex(_, d, ..) if d.0 == small)),
            (Column::State, outbox_heads(prefix), in_prefix && matches!(key, Key::OutboxHead(..))),
            (Column::State, inbound_marks(prefix),
                in_prefix && matches!(key, Key::InboundMark(..))),
            (Column::State, trims(prefix), in_prefix && matches!(key, Key::Trim(..))),
            (Column::State, blocks_of(prefix, user),
                in_prefix && matches!(key, Key::Block(_, u, _) if u == user)),
            (Column::State, contacts_of(prefix, user),
                in_prefix && matches!(key, Key::Contact(_, u, _) if u == user)),
            (Column::State, topics_of(prefix, user),
                in_prefix && matches!(key, Key::Topic(_, u, _) if u == user)),
            (Column::State, memberships_of(prefix, user),
                in_prefix && matches!(key, Key::Membership(_, u, _) if u == user)),
            (Column::State, media(prefix, None), in_prefix && matches!(key, Key::Media(..))),
            (Column::State, items_of(prefix, user, b),
                in_prefix && matches!(key, Key::Item(_, u, t, _) if u == user && t == b)),
            (Column::State, former_devices_of(prefix, user),
                in_prefix && matches!(key, Key::FormerDevice(_, u, _) if u == user)),
            (Column::State, jobs_until(prefix, n),
                in_prefix && matches!(key, Key::Job(_, due, _) if due <= n)),
        ];
        if column == Column::State {
            let is_write_once = matches!(key, Key::Entry(..) | Key::Receipt(..) | Key::Outbox(..));
            prop_assert_eq!(
                series_of(&bytes).is_some_and(|series| series.contains(&bytes)),
                is_write_once
            );
            let is_timed = time_ordered_rows(&bytes).iter().any(|rows| rows.contains(&bytes));
            prop_assert_eq!(is_timed, matches!(key, Key::Expiry(..) | Key::Job(..)));
            let user_ranges = rows_of_user(prefix, user);
            prop_assert!(user_ranges.is_sorted_by(|one, next| one.end <= next.start));
            let is_user_row = in_prefix && key.owner() == Some(user);
            prop_assert_eq!(user_ranges.iter().any(|range| range.contains(&bytes)), is_user_row);
        }
        for (index, (range_column, range, expected)) in checks.into_iter().enumerate() {
            if range_column == column {
                prop_assert_eq!(range.contains(&bytes), expected, "range {}", index);
            }
        }
    }
}
