//! Attacks by a hostile server or group member. Each attempt is rejected or shown to the user.

use prost::Message as _;
use vodozemac::Curve25519PublicKey;
use vodozemac::olm::Account;

use super::network::*;
use crate::files::{CHUNK_BYTES, open_chunk, seal_chunk, sealed_size};
use crate::format::{Key, Payload, Record, Secret, WrappedKeys};
use crate::identity::ROTATION_INTERVAL_MS;
use crate::member::Member;
use crate::*;

/// Returns Ann, Bob and Carol, who have each written to the group and to each other.
fn acquainted() -> Network {
    let mut network = Network::new(&[ANN, BOB, CAROL]);
    for device in 0..3 {
        for chat in [ANN, BOB, CAROL, GROUP] {
            network.send(device, chat, "hello");
        }
    }
    for device in 0..3 {
        assert!(network.receive(device).values().all(|it| *it));
        assert_eq!(network.devices[device].announced, []);
    }
    network
}

fn status_after_sending(network: &mut Network, device: usize, chat: &str) -> (bool, Status) {
    network.now_ms += 61_000;
    let sealed = network.seal(device, &network.draft(device, chat, "text"));
    let status = network.keyring(device, |keyring| keyring.status(chat));
    (sealed == Sealed::Paused, status)
}

fn verify(network: &mut Network, device: usize, user: &str) {
    let number = network
        .keyring(device, |it| it.safety_number(user))
        .unwrap();
    assert!(!network.keyring(device, |it| it.verify(user, Some("0"))));
    assert!(network.keyring(device, |it| it.verify(user, Some(&number.digits))));
}

/// Returns what Bob opens if Ann's device encrypts any payload in any session of `chat`.
fn forge(network: &mut Network, chat: &str, edit: impl FnOnce(&mut Payload)) -> Incoming {
    let header = network.draft(0, chat, "forged").header;
    let (body, keys, sender) = network.keyring(0, |keyring| {
        let identity = keyring.identity()?;
        let mut payload = Payload {
            record: identity.record.to_vec(),
            kind: TEXT,
            ..header.to_payload(ANN, chat)
        };
        edit(&mut payload);
        let (secret, body) = Secret::seal(Key::new([1; 32]), &payload);
        let mut member: Member = keyring.load(chat, BOB)?.unwrap();
        let keys = member.wrap((&identity, &identity.account().unwrap()), &secret, u64::MAX);
        keyring.save(chat, BOB, &member)?;
        Ok((body, keys, identity.record.fingerprint().address()))
    });
    Incoming {
        chat: if chat == BOB { ANN } else { chat }.into(),
        from: ANN.into(),
        header,
        body,
        wrapped_keys: WrappedKeys { sender, keys }.encode_to_vec(),
    }
}

#[test]
fn changed_envelope_is_rejected() {
    let changes: [fn(&mut Incoming); 13] = [
        |it| it.chat = CAROL.into(),
        |it| it.chat = "group.e2e.other".into(),
        |it| it.from = CAROL.into(),
        |it| (it.chat, it.from) = (CAROL.into(), CAROL.into()),
        // The message would look like a copy of one that Bob has sent.
        |it| it.from = BOB.into(),
        |it| it.header.device += 1,
        |it| it.header.id.push('x'),
        |it| it.header.sent_at_ms += 1,
        |it| it.header.is_hidden = true,
        |it| it.header.file_id.push('x'),
        |it| it.header.relation = 3,
        |it| it.header.target_author = BOB.into(),
        |it| it.body[0] ^= 1,
    ];
    for start in [Network::new(&[ANN, BOB, CAROL]), acquainted()] {
        for chat in [BOB, GROUP] {
            let mut start = start.clone();
            let message = &start.envelopes(0, &start.draft(0, chat, "text"))[BOB];
            for (index, change) in changes.iter().enumerate() {
                let (mut network, mut changed) = (start.clone(), message.clone());
                change(&mut changed);
                assert_eq!(network.open(1, &changed), None, "change {index}");
                assert!(network.open(1, message).is_some(), "after change {index}");
            }
        }
    }
}

#[test]
fn member_who_knows_the_key_cannot_substitute_the_body() {
    let mut network = acquainted();
    let mut message = forge(&mut network, GROUP, |_| {});
    let other = forge(&mut network.clone(), GROUP, |it| it.body = "changed".into());
    assert!(network.clone().open(1, &message).is_some());
    message.body = other.body;
    assert_eq!(network.open(1, &message), None);
}

#[test]
fn sender_cannot_claim_another_device() {
    for mut network in [Network::new(&[ANN, BOB, CAROL]), acquainted()] {
        network.fetch(0, GROUP);
        let carol = network.user_keys(CAROL).records.remove(0);
        let mut message = forge(&mut network, GROUP, |it| {
            (it.record, it.from) = (carol, CAROL.into());
        });
        message.from = CAROL.into();
        assert_eq!(network.open(1, &message), None);
    }
}

#[test]
fn sender_cannot_forge_a_notice_or_show_a_hidden_message() {
    let mut network = acquainted();
    for (kind, is_hidden, expected) in [(3, false, 0), (7, false, 0), (TEXT, true, 2)] {
        let mut message = forge(&mut network, BOB, |it| {
            (it.kind, it.is_hidden) = (kind, is_hidden);
        });
        message.header.is_hidden = is_hidden;
        let opened = network.keyring(1, |keyring| keyring.open(&message));
        assert_eq!(opened.unwrap().kind, expected);
    }
}

#[test]
fn message_never_decrypts_twice() {
    let mut network = Network::new(&[ANN, BOB]);
    let first = network
        .envelopes(0, &network.draft(0, BOB, "first"))
        .remove(BOB)
        .unwrap();
    assert!(network.open(1, &first).is_some());
    // X25519 ignores the top bit of a key, so some of these give the same secret.
    for index in 0..first.wrapped_keys.len() {
        let mut replay = first.clone();
        replay.wrapped_keys[index] ^= 0x80;
        assert_eq!(network.clone().open(1, &replay), None, "byte {index}");
    }
    // More sessions than a device keeps.
    for _ in 0..45 {
        network.keyring(0, |it| {
            it.update_identity(|identity| identity.generation += 1)
        });
        network.send(0, BOB, "text");
        assert!(network.receive(1)["text"]);
    }
    for _ in 0..3 {
        assert_eq!(network.clone().open(1, &first), None);
        network.now_ms += ROTATION_INTERVAL_MS;
        network.receive(1);
    }
}

#[test]
fn new_device_is_announced_once_however_it_becomes_known() {
    for (chat, user) in [(BOB, BOB), (GROUP, BOB), (BOB, ANN), (GROUP, ANN)] {
        for writes_first in [false, true] {
            let mut network = acquainted();
            let device = network.link(user);
            if writes_first {
                network.receive(device);
                network.send(device, if chat == user { ANN } else { chat }, "text");
            }
            assert!(network.receive(0).values().all(|it| *it));
            let users = ["", user].into_iter().skip(usize::from(user != ANN));
            let expected = Vec::from_iter(users.map(|it| (it.to_owned(), Change::NewDevice)));
            assert!(!writes_first || network.devices[0].announced == expected);
            assert_eq!(
                status_after_sending(&mut network, 0, chat),
                (false, Status::On)
            );
            assert_eq!(network.devices[0].announced, expected);
        }
    }
}

#[test]
fn new_device_pauses_the_chats_with_a_verified_user() {
    for user in [BOB, ANN] {
        let mut network = acquainted();
        verify(&mut network, 0, BOB);
        network.link(user);
        network.receive(0);
        assert_eq!(
            status_after_sending(&mut network, 0, CAROL),
            (false, Status::On)
        );
        network.keyring(0, |keyring| keyring.approve(BOB, Status::Downgraded));
        for chat in [BOB, GROUP] {
            assert_eq!(
                status_after_sending(&mut network, 0, chat),
                (true, Status::NewKey)
            );
        }
        network.keyring(0, |keyring| keyring.approve(BOB, Status::NewKey));
        for chat in [BOB, GROUP] {
            assert_eq!(
                status_after_sending(&mut network, 0, chat),
                (false, Status::On)
            );
        }
    }
}

/// The server has a device, which it lists for Bob never, or only before the verification. A
/// group may still have it from then.
#[test]
fn message_from_an_unverified_device_ends_the_verification() {
    for chat in [ANN, GROUP] {
        for was_listed in [false, true] {
            let mut network = Network::new(&[ANN, BOB, BOB]);
            let record = network.directory[BOB][&2].clone();
            if was_listed {
                network.send(2, chat, "hello");
                network.receive(0);
                network.fetch(0, if chat == ANN { BOB } else { chat });
            }
            network.publish(2, None);
            network.fetch(0, BOB);
            verify(&mut network, 0, BOB);
            network.publish(2, Some(record));
            network.send(2, chat, "forged");
            network.publish(2, None);
            network.receive(0);
            assert_eq!(
                network.devices[0].announced,
                [(BOB.into(), Change::NewDevice)]
            );
            assert_eq!(
                status_after_sending(&mut network, 0, BOB),
                (true, Status::NewKey)
            );
        }
    }
}

/// Bob replaces his phone, and leaves and rejoins the group.
#[test]
fn honest_changes_raise_no_further_alarm() {
    let mut network = acquainted();
    verify(&mut network, 0, BOB);
    network.link(BOB);
    network.publish(1, None);
    network.fetch(0, BOB);
    verify(&mut network, 0, BOB);
    network.keyring(0, |keyring| keyring.approve(GROUP, Status::NewKey));
    assert_eq!(
        status_after_sending(&mut network, 0, GROUP),
        (false, Status::On)
    );

    let mut network = acquainted();
    let laptop = network.link(BOB);
    network.send(0, BOB, "text");
    verify(&mut network, 0, BOB);
    network.send(laptop, ANN, "last words");
    network.publish(laptop, None);
    network.fetch(0, BOB);
    for members in [vec![CAROL.into()], vec![BOB.into(), CAROL.into()]] {
        network.keyring(0, |keyring| keyring.apply_members(GROUP, &members));
    }
    network.devices[0].announced.clear();
    network.now_ms += 1;
    network.send(1, GROUP, "back");
    assert!(network.receive(0).values().all(|it| *it));
    assert_eq!(network.devices[0].announced, []);
    assert_eq!(
        status_after_sending(&mut network, 0, BOB),
        (false, Status::On)
    );
}

#[test]
fn chat_with_oneself_is_only_for_the_announced_devices() {
    let mut network = Network::new(&[ANN, ANN]);
    network.link(ANN);
    let note = &network.envelopes(0, &network.draft(0, ANN, "note"))[ANN];
    assert!(network.open(1, note).is_some() && network.open(2, note).is_none());
}

#[test]
fn nobody_but_the_shown_members_gets_a_key_unannounced() {
    let show = |network: &mut Network, members: &[&str]| {
        let members = Vec::from_iter(members.iter().map(ToString::to_string));
        network.keyring(0, |keyring| keyring.apply_members(GROUP, &members));
        std::mem::take(&mut network.devices[0].announced).len()
    };
    let send = |network: &mut Network| {
        network.send(0, GROUP, "text");
        std::mem::take(&mut network.devices[0].announced)
    };
    let mut network = Network::new(&[ANN, BOB, CAROL]);
    assert_eq!(show(&mut network, &[ANN]), 0);
    assert_eq!(show(&mut network, &[ANN, BOB]), 1);
    for _ in 0..2 {
        assert_eq!(show(&mut network, &[ANN, BOB]), 0);
        assert_eq!(send(&mut network), [(CAROL.into(), Change::NewMember)]);
    }
    assert_eq!(show(&mut network, &[ANN, BOB, CAROL, "mallory"]), 1);
}

#[test]
fn removed_device_does_not_come_back_verified() {
    let mut network = acquainted();
    let stolen = network.link(BOB);
    let record = network.directory[BOB][&stolen].clone();
    network.fetch(0, BOB);
    verify(&mut network, 0, BOB);
    network.publish(stolen, None);
    assert_eq!(
        status_after_sending(&mut network, 0, BOB),
        (false, Status::On)
    );
    network.publish(stolen, Some(record));
    assert_eq!(
        status_after_sending(&mut network, 0, BOB),
        (true, Status::NewKey)
    );
}

#[test]
fn safety_numbers_differ_if_the_server_shows_different_devices() {
    let mut network = acquainted();
    let digits = |network: &mut Network| {
        [(0, BOB), (1, ANN)].map(|(device, user)| {
            network.fetch(device, user);
            network
                .keyring(device, |it| it.safety_number(user))
                .unwrap()
                .digits
        })
    };
    let [ann, bob] = digits(&mut network);
    assert_eq!(ann, bob);
    // Bob is not told.
    network.link(BOB);
    let [ann, bob] = digits(&mut network);
    assert_ne!(ann, bob);
}

#[test]
fn no_lookup_downgrades_a_chat() {
    let unencrypted = ChatKeys {
        users: [(BOB.to_owned(), UserKeys::default())].into(),
        ..ChatKeys::default()
    };
    for chat in [BOB, GROUP] {
        for keys in [None, Some(&ChatKeys::default()), Some(&unencrypted)] {
            // A device may know only from an archive that the chat was encrypted.
            for mut network in [acquainted(), Network::new(&[ANN, BOB])] {
                network.keyring(0, |keyring| keyring.apply_keys(chat, keys, Status::On));
                let draft = network.draft(0, chat, "text");
                assert_ne!(network.keyring(0, |it| it.seal(&draft)), Sealed::Plain);
            }
        }
    }
    let mut network = Network::new(&[ANN, BOB]);
    let keys = Some(&ChatKeys {
        users: [(ANN.into(), UserKeys::default())].into(),
        ..ChatKeys::default()
    });
    network.keyring(0, |keyring| keyring.apply_keys(ANN, keys, Status::Unknown));
    let draft = network.draft(0, ANN, "note");
    assert_ne!(network.keyring(0, |it| it.seal(&draft)), Sealed::Plain);

    network.publish(1, None);
    for is_looked_up in [false, true] {
        let (mut network, mut draft) = (network.clone(), network.draft(0, BOB, "text"));
        assert!(!is_looked_up || network.seal(0, &draft) == Sealed::Plain);
        draft.shown = Status::On;
        assert_eq!(network.seal(0, &draft), Sealed::Paused);
    }

    let mut network = acquainted();
    network.publish(1, None);
    assert_eq!(
        status_after_sending(&mut network, 0, BOB),
        (true, Status::Downgraded)
    );
    assert_eq!(
        network.devices[0].announced,
        [(BOB.into(), Change::Disabled)]
    );
    network.keyring(0, |keyring| keyring.approve(BOB, Status::Downgraded));
    assert_eq!(
        network.seal(0, &network.draft(0, BOB, "text")),
        Sealed::Plain
    );
}

#[test]
fn resend_is_only_for_the_devices_that_the_chat_had() {
    for (chat, user) in [(BOB, BOB), (BOB, ANN), (GROUP, CAROL), (GROUP, "mallory")] {
        let mut network = acquainted();
        let mut message = network.draft(0, chat, "old");
        let Sealed::Encrypted(first) = network.seal(0, &message) else {
            panic!("the chat is encrypted");
        };
        let added = network.link(user);
        network.members = network.directory.keys().copied().collect();
        network.receive(0);
        network.fetch(0, chat);
        for (epoch, is_readable) in [(Some(first.epoch), false), (None, true)] {
            message.epoch = epoch;
            let envelopes = network.envelopes(0, &message);
            let text = envelopes.get(user).and_then(|it| network.open(added, it));
            assert_eq!(text.is_some(), is_readable);
            assert!(network.open(1, &envelopes[BOB]).is_some());
        }
    }
}

#[test]
fn silent_member_is_announced_and_removed_member_gets_no_key() {
    let mut network = acquainted();
    network.link("mallory");
    network.members = vec![ANN, BOB, "mallory"];
    let envelopes = network.envelopes(0, &network.draft(0, GROUP, "text"));
    assert_eq!(Vec::from_iter(envelopes.into_keys()), [BOB, "mallory"]);
    assert_eq!(
        network.devices[0].announced,
        [("mallory".into(), Change::NewMember)]
    );
}

#[test]
fn bad_record_gets_no_key_and_blocks_nobody() {
    let valid = Network::new(&[BOB]).user_keys(BOB).records.remove(0);
    let changed = (0..valid.len()).step_by(8).map(|index| {
        let mut record = valid.clone();
        record[index] ^= 1;
        record
    });
    let zero_prekey = Record::sign(&Account::new(), Curve25519PublicKey::from([0; 32]), 0);
    for record in changed.chain([Vec::new(), valid[1..].to_vec(), zero_prekey.to_vec()]) {
        let mut network = Network::new(&[ANN, BOB]);
        network.directory.entry(BOB).or_default().insert(9, record);
        let message = &network.envelopes(0, &network.draft(0, BOB, "text"))[BOB];
        assert_eq!(
            WrappedKeys::decode(&message.wrapped_keys[..])
                .unwrap()
                .keys
                .len(),
            1
        );
        assert!(network.open(1, message).is_some());
    }
}

#[test]
fn changed_reordered_or_truncated_file_is_rejected() {
    let (key, content) = ([1; 32], vec![7; 2 * CHUNK_BYTES + 1]);
    let size = content.len() as u64;
    let chunks = (0..).zip(content.chunks(CHUNK_BYTES));
    let sealed = chunks.map(|(index, chunk)| seal_chunk(&key, size, index, chunk).unwrap());
    let sealed: Vec<_> = sealed.collect();
    assert_eq!(sealed.concat().len() as u64, sealed_size(size));
    for (index, chunk) in (0..).zip(&sealed) {
        for position in 0..4 {
            assert_eq!(
                open_chunk(&key, size, position, chunk).is_some(),
                position == index
            );
        }
        let mut changed = chunk.clone();
        changed[0] ^= 1;
        assert_eq!(open_chunk(&key, size, index, &changed), None);
        assert_eq!(open_chunk(&key, size, index, &chunk[1..]), None);
        assert_eq!(open_chunk(&[2; 32], size, index, chunk), None);
    }
    assert_eq!(open_chunk(&key, size - 1, 1, &sealed[1]), None);
}
