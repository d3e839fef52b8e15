//! Fuzz targets for store rows: keys, and values with their checksums.

use bytes::Bytes;
use prost::Message as _;
use roost_base::types::{DeviceId, ReplicaId, ShardId, UserHash};
use roost_proto::storage::{
    Applied, ClusterState, Device, Entry, LocalReplica, NodeIdentity, OutboxRow, Plan, ReceiptRow,
    Sender, User,
};
use roost_proto::v1::{Envelope, Status};
use roost_state::storage::keys::{DedupKey, Home, Key};
use roost_state::storage::{Column, value};

use crate::assert_round_trip;

const COLUMNS: [Column; 3] = [Column::Node, Column::Log, Column::State];

/// The first byte selects the column.
pub(crate) fn keys(input: &[u8]) {
    let Some((column, key)) = input.split_first() else {
        return;
    };
    let column = COLUMNS[usize::from(*column) % COLUMNS.len()];
    if let Ok(decoded) = Key::decode(column, key) {
        assert_eq!(decoded.column(), column);
        assert_eq!(decoded.encode(), key, "{} changes", decoded.kind_name());
    }
}

pub(crate) fn keys_seeds() -> Vec<Vec<u8>> {
    let home = Home {
        replica: ReplicaId(3),
        generation: 1,
    };
    let (alice, bob) = (UserHash([1; 16]), UserHash([2; 16]));
    let sent = DedupKey {
        day: 20_000,
        sender: alice,
        device: DeviceId(1),
        segment: 2,
        recipient: bob,
        id: "m-1",
    };
    let keys = [
        Key::Replica(ReplicaId(3)),
        Key::DeletedRange(Column::State, b"start"),
        Key::LogEntry(ReplicaId(3), 9),
        Key::User(home, "alice"),
        Key::Entry(home, "alice", 9),
        Key::Expiry(home, 9, "alice"),
        Key::DedupEntry(home, sent),
        Key::Sender(home, bob, alice, DeviceId(1)),
        Key::ReceiptIndex(home, "alice", bob, Status::Read),
        Key::OutboxIndex(home, ShardId(2), alice, bob, Status::Delivered),
    ];
    let encoded = keys.map(|key| {
        let column = COLUMNS.iter().position(|column| *column == key.column());
        let column = column.expect("all columns are listed") as u8;
        [&[column][..], &key.encode()].concat()
    });
    encoded.to_vec()
}

/// The first eight bytes are the key.
pub(crate) fn values(input: &[u8]) {
    let (key, payload) = input.split_at(input.len().min(8));
    // Arbitrary bytes from disk must not cause a panic.
    let _ = value::decode_raw("value", key, Bytes::copy_from_slice(payload));

    let sealed = value::encode_raw(key, payload);
    let opened = value::decode_raw("value", key, sealed.clone()).ok();
    assert_eq!(opened.as_deref(), Some(payload));
    let mut corrupt = sealed.to_vec();
    let bit = input.len() * 5 % (corrupt.len() * 8);
    corrupt[bit / 8] ^= 1 << (bit % 8);
    let rejected = value::decode_raw("value", key, corrupt.into());
    assert!(rejected.is_err(), "a corrupt value was accepted");

    assert_round_trip::<Applied>(payload);
    assert_round_trip::<ClusterState>(payload);
    assert_round_trip::<Entry>(payload);
    assert_round_trip::<LocalReplica>(payload);
    assert_round_trip::<NodeIdentity>(payload);
    assert_round_trip::<OutboxRow>(payload);
    assert_round_trip::<Plan>(payload);
    assert_round_trip::<ReceiptRow>(payload);
    assert_round_trip::<Sender>(payload);
    assert_round_trip::<User>(payload);
}

pub(crate) fn values_seeds() -> Vec<Vec<u8>> {
    let user = User {
        devices: vec![Device {
            device: 1,
            name: "phone".to_owned(),
            ..Device::default()
        }],
        ..User::default()
    };
    let entry = Entry {
        envelope: Some(Envelope {
            id: "m-1".to_owned(),
            from: "alice".to_owned(),
            body: Bytes::from_static(b"hello"),
            ..Envelope::default()
        }),
        ..Entry::default()
    };
    let payloads = [user.encode_to_vec(), entry.encode_to_vec(), Vec::new()];
    let sealed = value::encode_raw(b"the key!", &payloads[0]).to_vec();
    let payloads = payloads.into_iter().chain([sealed]);
    payloads
        .map(|payload| [&b"the key!"[..], &payload].concat())
        .collect()
}
