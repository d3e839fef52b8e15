//! Fuzz targets for store rows: keys, and values with their checksums.

use bytes::Bytes;
use prost::Message as _;
use roost_base::ids::{OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::{
    AppliedState, BootstrapPlan, ClusterState, Device, Entry, LocalReplica, NodeIdentity,
    OutboxRow, ReceiptRow, Sender, User,
};
use roost_proto::v1::{Envelope, Status};
use roost_state::rows::{self, Row as _};
use roost_state::storage::keys::{Key, StatePrefix};
use roost_state::storage::{Column, value};

use crate::assert_round_trip;

const COLUMNS: [Column; 3] = [Column::Node, Column::Log, Column::State];

/// Checks that keys round-trip. The first input byte selects the column family.
pub(crate) fn keys(input: &[u8]) {
    let Some((column, key)) = input.split_first() else {
        return;
    };
    let column = COLUMNS[usize::from(*column) % COLUMNS.len()];
    if let Some(table) = rows::table_of(key) {
        // Arbitrary bytes from disk must not cause a panic.
        let _ = table.half(key, None);
    }
    if let Ok(decoded) = Key::decode(column, key) {
        assert_eq!(decoded.column(), column);
        assert_eq!(
            decoded.encode(),
            key,
            "{} key does not round-trip",
            decoded.kind_name()
        );
    }
}

pub(crate) fn keys_seeds() -> Vec<Vec<u8>> {
    let prefix = StatePrefix {
        replica: ReplicaId(3),
        generation: 1,
    };
    let alice = UserHash([1; 16]);
    let bob = UserHash([2; 16]);

    let keys = [
        Key::Replica(ReplicaId(3)),
        Key::DeletedRange(Column::State, b"start"),
        Key::LogEntry(ReplicaId(3), 9),
        Key::RaftState(prefix),
    ];
    let user = UserRef::new("alice");
    let state_keys = [
        rows::Entry.encode_key(prefix, (user, 9)),
        rows::Expiry.encode_key(prefix, (9, user)),
        rows::DedupEntry.encode_key(prefix, (20_000, alice, 1, 2, bob, "m-1")),
        rows::ReceiptIndex.encode_key(prefix, (user, bob, Status::Read)),
        rows::OutboxIndex.encode_key(prefix, (OutboxId(2), alice, bob, Status::Delivered)),
    ];
    let state_keys = state_keys.map(|key| [&[2][..], &key].concat());
    let encoded = keys.map(|key| {
        let column = COLUMNS.iter().position(|column| *column == key.column());
        let column = column.expect("all columns are listed") as u8;
        [&[column][..], &key.encode()].concat()
    });
    [&encoded[..], &state_keys].concat()
}

/// Checks that values round-trip and that corruption is detected. The first eight input bytes are
/// the key.
pub(crate) fn values(input: &[u8]) {
    let (key, payload) = input.split_at(input.len().min(8));
    // Arbitrary bytes from disk must not cause a panic.
    let _ = value::decode_raw("value", key, Bytes::copy_from_slice(payload));

    let encoded = value::encode_raw(key, payload);
    let decoded = value::decode_raw("value", key, encoded.clone()).ok();
    assert_eq!(decoded.as_deref(), Some(payload));
    let mut corrupt = encoded.to_vec();
    let bit = input.len() * 5 % (corrupt.len() * 8);
    corrupt[bit / 8] ^= 1 << (bit % 8);
    let result = value::decode_raw("value", key, corrupt.into());
    assert!(result.is_err(), "a corrupt value was accepted");

    assert_round_trip::<AppliedState>(payload);
    assert_round_trip::<ClusterState>(payload);
    assert_round_trip::<Entry>(payload);
    assert_round_trip::<LocalReplica>(payload);
    assert_round_trip::<NodeIdentity>(payload);
    assert_round_trip::<OutboxRow>(payload);
    assert_round_trip::<BootstrapPlan>(payload);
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
    let encoded = value::encode_raw(b"the key!", &payloads[0]).to_vec();
    let payloads = payloads.into_iter().chain([encoded]);
    payloads
        .map(|payload| [&b"the key!"[..], &payload].concat())
        .collect()
}
