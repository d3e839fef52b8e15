//! The fuzz target for `roost-encryption`. It changes one input of the test vectors' message.

use std::sync::LazyLock;

use prost::Message as _;
use roost_encryption::{
    ChatKeys, Incoming, Keyring, MemoryStorage, Outgoing, SessionStart, Status, UserKeys, files,
};
use serde_json::{Value, from_value};

/// The first byte of an input selects the part that the rest replaces.
const PARTS: u8 = 6;

static VECTOR: LazyLock<Value> = LazyLock::new(|| {
    let text = include_str!("../../../clients/encryption/vectors.json");
    let mut vectors: Value = serde_json::from_str(text).expect("the vectors are JSON");
    vectors["message"].take()
});

pub(crate) fn run(input: &[u8]) {
    let Some((part, bytes)) = input.split_first() else {
        return;
    };
    let (mut storage, mut message) = (recipient(), message());
    let chat = message.chat.clone();
    if part % PARTS == 0 {
        let row = String::from_utf8_lossy(bytes).into_owned();
        storage.insert((String::new(), "identity".into()), row);
    }
    let me = VECTOR["recipient"].as_str().expect("it is a user id");
    let mut keyring = Keyring::new(&mut storage, me, message.header.sent_at_ms);
    match part % PARTS {
        0 => {}
        1 => message.wrapped_keys = bytes.to_vec(),
        2 => message.body = bytes.to_vec(),
        3 => {
            let keys = ChatKeys::decode(bytes).ok();
            let Ok(()) = keyring.apply_keys(&chat, keys.as_ref(), Status::Unknown);
        }
        4 => {
            let keys = UserKeys::decode(bytes).unwrap_or_default();
            let Ok(()) = keyring.start_session(&keys, &SessionStart::default());
        }
        _ => assert!(files::open_chunk(&[0; 32], bytes.len() as u64, 0, bytes).is_none()),
    }
    let Ok(opened) = keyring.open(&message);
    if let Some(opened) = opened {
        let opened = serde_json::to_value(opened).expect("it has only string keys");
        assert_eq!(opened, VECTOR["opened"], "a changed message was accepted");
    }
    let Ok(_) = keyring.maintain(0);
    let Ok(_) = keyring.seal(&Outgoing {
        chat,
        ..Outgoing::default()
    });
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let message = message();
    let Ok(record) = Keyring::new(&mut MemoryStorage::default(), &message.from, 0).record();
    let user = UserKeys {
        digest: 7,
        records: vec![record],
    };
    let chat = ChatKeys {
        digest: 7,
        members: Vec::new(),
        users: [(message.from, user.clone())].into(),
    };
    let parts = [
        VECTOR["identityRow"].to_string().into_bytes(),
        message.wrapped_keys,
        message.body,
        chat.encode_to_vec(),
        user.encode_to_vec(),
        vec![0; 40],
    ];
    let seeds = (0..PARTS).zip(parts);
    seeds
        .map(|(part, bytes)| [vec![part], bytes].concat())
        .collect()
}

fn recipient() -> MemoryStorage {
    let key = (String::new(), "identity".to_owned());
    [(key, VECTOR["identityRow"].to_string())].into()
}

fn message() -> Incoming {
    from_value(VECTOR["incoming"].clone()).expect("the vector is a message")
}
