//! Checks `vectors.json`, which the manual offers to other implementations.

use std::collections::BTreeSet;

use prost::Message as _;
use serde_json::{Value, from_value, json};

use crate::format::{Key, Payload, Record, Secret};
use crate::trust::safety_digits;
use crate::*;

fn vector(name: &str) -> Value {
    let mut vectors: Value = serde_json::from_str(include_str!("../../vectors.json")).unwrap();
    vectors[name].take()
}

fn bytes(hex: &Value) -> Vec<u8> {
    hex::decode(hex.as_str().unwrap()).unwrap()
}

fn key(vector: &Value) -> [u8; 32] {
    bytes(&vector["key"]).try_into().unwrap()
}

#[test]
fn records_and_safety_number() {
    let users = vector("users");
    let [first, second] = [&users[0], &users[1]].map(|user| {
        let record = Record::parse(&bytes(&user["record"]), [].iter()).unwrap();
        assert_eq!(record.fingerprint().0[..], bytes(&user["fingerprint"]));
        (
            user["id"].as_str().unwrap(),
            BTreeSet::from([record.fingerprint()]),
        )
    });
    let digits = safety_digits([(first.0, &first.1), (second.0, &second.1)]);
    assert_eq!(digits, vector("safetyNumber"));
}

#[test]
fn body() {
    let vector = vector("body");
    let payload = Payload::decode(&bytes(&vector["payload"])[..]).unwrap();
    assert_eq!((&*payload.id, &payload.body[..]), ("m1", &b"Hello"[..]));
    let (_, body) = Secret::seal(Key::new(key(&vector)), &payload);
    assert_eq!(body, bytes(&vector["sealed"]));
}

#[test]
fn file() {
    let vector = vector("file");
    let content = bytes(&vector["content"]);
    let sealed = files::seal_chunk(&key(&vector), content.len() as u64, 0, &content);
    assert_eq!(sealed, Some(bytes(&vector["sealed"])));
}

#[test]
fn message() {
    let vector = vector("message");
    let row = (String::new(), "identity".to_owned());
    let mut storage = MemoryStorage::from([(row, vector["identityRow"].to_string())]);
    let mut keyring = Keyring::new(&mut storage, vector["recipient"].as_str().unwrap(), 0);
    let Ok(opened) = keyring.open(&from_value(vector["incoming"].clone()).unwrap());
    assert_eq!(json!(opened), vector["opened"]);
}
