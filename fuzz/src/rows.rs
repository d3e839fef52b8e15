//! The rows of the store: keys, and values with their checksums.

use bytes::Bytes;
use prost::Message as _;
use roost_base::types::{DeviceId, ReplicaId, ShardId, UserHash};
use roost_proto::storage::{
    Applied, ClusterState, Device, Entry, LocalReplica, NodeIdentity, OutboxRow, Plan, ReceiptRow,
    Sender, User,
};
use roost_proto::v1::{Envelope, Status};
use roost_state::storage::keys::{Home, Key, SentId};
use roost_state::storage::{Column, value};

use crate::returns;

const COLUMNS: [Column; 3] = [Column::Node, Column::Log, Column::State];

/// The first byte chooses the column.
pub(crate) fn keys(input: &[u8]) {
    let Some((column, key)) = input.split_first() else {
        return;
    };
    let column = COLUMNS[usize::from(*column) % COLUMNS.len()];
    if let Ok(decoded) = Key::decode(column, key) {
        assert_eq!(decoded.column(), column);
        assert_eq!(decoded.encode(), key, "{} changes", decoded.what());
    }
}

pub(crate) fn keys_seeds() -> Vec<Vec<u8>> {
    let home = Home {
        replica: ReplicaId(3),
        generation: 1,
    };
    let (alice, bob) = (UserHash([1; 16]), UserHash([2; 16]));
    let sent = SentId {
        day: 20_000,
        sender: alice,
        device: DeviceId(1),
        part: 2,
        recipient: bob,
        id: "m-1",
    };
    let keys = [
        Key::Replica(ReplicaId(3)),
        Key::Deleted(Column::State, b"start"),
        Key::LogEntry(ReplicaId(3), 9),
        Key::User(home, "alice"),
        Key::Entry(home, "alice", 9),
        Key::Expiry(home, 9, "alice"),
        Key::SentId(home, sent),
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
    // Whatever bytes are on the disk.
    let _ = value::open("value", key, Bytes::copy_from_slice(payload));

    let sealed = value::seal(key, payload);
    let opened = value::open("value", key, sealed.clone()).ok();
    assert_eq!(opened.as_deref(), Some(payload));
    let mut damaged = sealed.to_vec();
    let bit = input.len() * 5 % (damaged.len() * 8);
    damaged[bit / 8] ^= 1 << (bit % 8);
    let rejected = value::open("value", key, damaged.into());
    assert!(rejected.is_err(), "a damaged value is accepted");

    returns::<Applied>(payload);
    returns::<ClusterState>(payload);
    returns::<Entry>(payload);
    returns::<LocalReplica>(payload);
    returns::<NodeIdentity>(payload);
    returns::<OutboxRow>(payload);
    returns::<Plan>(payload);
    returns::<ReceiptRow>(payload);
    returns::<Sender>(payload);
    returns::<User>(payload);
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
    let sealed = value::seal(b"the key!", &payloads[0]).to_vec();
    let payloads = payloads.into_iter().chain([sealed]);
    payloads
        .map(|payload| [&b"the key!"[..], &payload].concat())
        .collect()
}
