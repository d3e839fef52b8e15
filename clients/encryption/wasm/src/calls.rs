//! The keyring's operations as JSON. Bytes are Base64, and 64-bit digests are decimal strings.
//!
//! A module cannot wait for IndexedDB, so a request brings its rows, and the response has those
//! that have changed. If a row is missing, the host repeats the request with all rows of the chat.

use std::collections::BTreeMap;

use prost::Message as _;
use roost_encryption::{
    ChatKeys, Incoming, Keyring, Outgoing, Sealed, SessionStart, Status, Storage, UserKeys,
    base64_bytes,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Request {
    me: String,
    now_ms: u64,
    operation: Operation,
    /// The chat, name and content of each row. The content is null if the row does not exist.
    rows: Vec<(String, String, Option<String>)>,
    /// The chats of which `rows` has all rows.
    complete_chats: Vec<String>,
}

/// The methods of [`Keyring`] with their arguments. Keys are encoded protobuf messages.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
enum Operation {
    Record(),
    StartSession(Bytes, SessionStart),
    ApplyOwnKeys(Bytes, u64),
    Maintain(u64),
    ConfirmRecord(Bytes),
    KnownDigests(String),
    ApplyKeys(String, Option<Bytes>, Status),
    InvalidateKeys(String),
    ApplyMembers(String, Vec<String>),
    Status(String),
    Approve(String, Status),
    SafetyNumber(String),
    Verify(String, Option<String>),
    Seal(Outgoing),
    Open(Incoming),
}

#[derive(Serialize, Deserialize)]
struct Bytes(#[serde(with = "base64_bytes")] Vec<u8>);

struct Rows {
    /// The content of each row, and whether it has changed.
    known: BTreeMap<(String, String), (Option<String>, bool)>,
    complete_chats: Vec<String>,
}

/// The chat whose rows the request lacks.
struct Missing(String);

impl Storage for Rows {
    type Error = Missing;

    fn get(&mut self, chat: &str, name: &str) -> Result<Option<String>, Missing> {
        match self.known.get(&(chat.to_owned(), name.to_owned())) {
            Some((row, _)) => Ok(row.clone()),
            None if self.complete_chats.iter().any(|it| it == chat) => Ok(None),
            None => Err(Missing(chat.to_owned())),
        }
    }

    fn put(&mut self, chat: &str, name: &str, row: String) -> Result<(), Missing> {
        let key = (chat.to_owned(), name.to_owned());
        self.known.insert(key, (Some(row), true));
        Ok(())
    }
}

pub(crate) fn handle(request: &[u8]) -> Vec<u8> {
    let response = match serde_json::from_slice(request) {
        Ok(request) => respond(request).unwrap_or_else(|Missing(chat)| json!({ "missing": chat })),
        // The message could quote a key.
        Err(_) => json!({ "error": "the request is malformed" }),
    };
    response.to_string().into_bytes()
}

fn respond(request: Request) -> Result<Value, Missing> {
    let rows = request.rows.into_iter();
    let mut rows = Rows {
        known: (rows.map(|(chat, name, row)| ((chat, name), (row, false)))).collect(),
        complete_chats: request.complete_chats,
    };
    let mut keyring = Keyring::new(&mut rows, &request.me, request.now_ms);
    let result = execute(&mut keyring, request.operation)?;
    let effects = keyring.effects;
    let changed = rows.known.iter().filter(|(_, (_, is_changed))| *is_changed);
    let changed = Vec::from_iter(changed.map(|((chat, name), (row, _))| (chat, name, row)));
    Ok(json!({ "result": result, "effects": effects, "rows": changed }))
}

fn execute(keyring: &mut Keyring<'_, Rows>, operation: Operation) -> Result<Value, Missing> {
    let user_keys = |keys: Bytes| UserKeys::decode(&keys.0[..]).unwrap_or_default();
    Ok(match operation {
        Operation::Record() => json!(Bytes(keyring.record()?)),
        Operation::StartSession(keys, start) => {
            json!(keyring.start_session(&user_keys(keys), &start)?)
        }
        Operation::ApplyOwnKeys(keys, seq) => json!(keyring.apply_own_keys(&user_keys(keys), seq)?),
        Operation::Maintain(stored_seq) => json!(keyring.maintain(stored_seq)?),
        Operation::ConfirmRecord(record) => json!(keyring.confirm_record(&record.0)?),
        Operation::KnownDigests(chat) => {
            let known = keyring.known_digests(&chat)?.into_iter();
            known
                .map(|(user, digest)| (user, digest.to_string()))
                .collect()
        }
        Operation::ApplyKeys(chat, keys, shown) => {
            let keys = keys.and_then(|keys| ChatKeys::decode(&keys.0[..]).ok());
            json!(keyring.apply_keys(&chat, keys.as_ref(), shown)?)
        }
        Operation::InvalidateKeys(chat) => json!(keyring.invalidate_keys(&chat)?),
        Operation::ApplyMembers(chat, members) => json!(keyring.apply_members(&chat, &members)?),
        Operation::Status(chat) => json!(keyring.status(&chat)?),
        Operation::Approve(chat, seen) => json!(keyring.approve(&chat, seen)?),
        Operation::SafetyNumber(user) => json!(keyring.safety_number(&user)?),
        Operation::Verify(user, digits) => json!(keyring.verify(&user, digits.as_deref())?),
        Operation::Seal(message) => describe(keyring.seal(&message)?),
        Operation::Open(message) => json!(keyring.open(&message)?),
    })
}

fn describe(sealed: Sealed) -> Value {
    match sealed {
        Sealed::NeedsKeys => json!({ "type": "waiting" }),
        Sealed::Paused => json!({ "type": "paused" }),
        Sealed::Plain => json!({ "type": "plain" }),
        Sealed::Encrypted(it) => {
            let keys = it.wrapped_keys.into_iter();
            json!({
                "type": "encrypted",
                "body": Bytes(it.body),
                "wrappedKeys": Value::from_iter(keys.map(|(user, it)| (user, json!(Bytes(it))))),
                "keysDigest": it.keys_digest.to_string(),
                "epoch": it.epoch,
            })
        }
    }
}
