//! A key directory and queues, and devices that use them as the SDKs do.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher as _};

use crate::*;

pub(super) const ANN: &str = "ann";
pub(super) const BOB: &str = "bob";
pub(super) const CAROL: &str = "carol";
pub(super) const GROUP: &str = "group.e2e.test";
pub(super) const TEXT: i32 = 1;

/// The records of each user, by the index of their device.
pub(super) type Directory = BTreeMap<&'static str, BTreeMap<usize, Vec<u8>>>;

#[derive(Clone, Default)]
pub(super) struct Network {
    pub(super) now_ms: u64,
    pub(super) directory: Directory,
    pub(super) members: Vec<&'static str>,
    pub(super) devices: Vec<Device>,
    /// The entries of all users' queues, by seq.
    pub(super) entries: BTreeMap<u64, (&'static str, Entry)>,
    last_seq: u64,
}

#[derive(Clone, Default)]
pub(super) struct Device {
    pub(super) user: &'static str,
    pub(super) storage: MemoryStorage,
    pub(super) stored_seq: u64,
    /// The server's cursor for this device.
    pub(super) committed_seq: u64,
    /// The user of each announcement, which is empty if it is not for one chat.
    pub(super) announced: Vec<(String, Change)>,
}

#[derive(Clone)]
pub(super) enum Entry {
    Message(Incoming),
    KeysChanged(UserKeys),
}

impl Network {
    /// Returns a network in which device `n` belongs to `users[n]`, and all are in the group.
    pub(super) fn new(users: &[&'static str]) -> Self {
        let mut network = Self {
            now_ms: 1_800_000_000_000,
            ..Self::default()
        };
        users.iter().for_each(|user| _ = network.link(user));
        (0..users.len()).for_each(|device| drop(network.receive(device)));
        network.members = network.directory.keys().copied().collect();
        network
    }

    pub(super) fn keyring<T>(
        &mut self,
        device: usize,
        work: impl FnOnce(&mut Keyring<'_, MemoryStorage>) -> Result<T, std::convert::Infallible>,
    ) -> T {
        let device = &mut self.devices[device];
        let mut keyring = Keyring::new(&mut device.storage, device.user, self.now_ms);
        let Ok(value) = work(&mut keyring);
        let announced = keyring.effects.announcements.into_iter();
        (device.announced).extend(announced.map(|it| {
            (
                if it.chat.is_empty() { it.chat } else { it.user },
                it.change,
            )
        }));
        value
    }

    pub(super) fn link(&mut self, user: &'static str) -> usize {
        let index = self.devices.len();
        self.devices.push(Device {
            user,
            stored_seq: self.last_seq,
            committed_seq: self.last_seq,
            ..Device::default()
        });
        let record = self.keyring(index, |keyring| keyring.record());
        self.publish(index, Some(record));
        index
    }

    /// Replaces or removes a device's record.
    pub(super) fn publish(&mut self, device: usize, record: Option<Vec<u8>>) {
        let user = self.devices[device].user;
        let records = self.directory.entry(user).or_default();
        match record {
            Some(record) => records.insert(device, record),
            None => records.remove(&device),
        };
        self.enqueue(user, Entry::KeysChanged(self.user_keys(user)));
    }

    pub(super) fn user_keys(&self, user: &str) -> UserKeys {
        let records = self.directory.get(user).into_iter().flatten();
        let records: Vec<_> = records.map(|(_, record)| record.clone()).collect();
        let digest = if records.is_empty() {
            0
        } else {
            digest(&records)
        };
        UserKeys { digest, records }
    }

    pub(super) fn chat_keys(&self, chat: &str) -> ChatKeys {
        let (digest, users) = match chat {
            GROUP => (digest(&self.members), self.members.clone()),
            user => (self.user_keys(user).digest, vec![user]),
        };
        ChatKeys {
            digest,
            members: users.iter().map(ToString::to_string).collect(),
            users: (users.iter().map(|it| (it.to_string(), self.user_keys(it)))).collect(),
        }
    }

    pub(super) fn fetch(&mut self, device: usize, chat: &str) {
        let keys = self.chat_keys(chat);
        self.keyring(device, |it| {
            it.apply_keys(chat, Some(&keys), Status::Unknown)
        });
    }

    /// Returns a text whose id is its content.
    pub(super) fn draft(&self, device: usize, chat: &str, text: &str) -> Outgoing {
        Outgoing {
            chat: chat.to_owned(),
            header: Header {
                device: device as u32,
                id: text.to_owned(),
                sent_at_ms: self.now_ms,
                ..Header::default()
            },
            kind: TEXT,
            body: text.into(),
            ..Outgoing::default()
        }
    }

    /// Encrypts a message, and repeats that until the server would accept its digest.
    pub(super) fn seal(&mut self, device: usize, message: &Outgoing) -> Sealed {
        let chat = &message.chat;
        for _ in 0..4 {
            match self.keyring(device, |keyring| keyring.seal(message)) {
                Sealed::NeedsKeys => self.fetch(device, chat),
                Sealed::Encrypted(it) if it.keys_digest != self.chat_keys(chat).digest => {
                    self.keyring(device, |keyring| keyring.invalidate_keys(chat));
                }
                sealed => return sealed,
            }
        }
        panic!("the keys stay stale");
    }

    /// Encrypts a message, and returns each participant's envelope without queuing it.
    pub(super) fn envelopes(
        &mut self,
        device: usize,
        message: &Outgoing,
    ) -> BTreeMap<&'static str, Incoming> {
        let Sealed::Encrypted(sealed) = self.seal(device, message) else {
            panic!("the message is not encrypted");
        };
        let from = self.devices[device].user;
        let envelopes = self.directory.keys().filter_map(|&user| {
            let envelope = Incoming {
                chat: if user == message.chat {
                    from
                } else {
                    &message.chat
                }
                .to_owned(),
                from: from.to_owned(),
                header: message.header.clone(),
                body: sealed.body.clone(),
                wrapped_keys: sealed.wrapped_keys.get(user)?.clone(),
            };
            Some((user, envelope))
        });
        envelopes.collect()
    }

    pub(super) fn send(&mut self, device: usize, chat: &str, text: &str) {
        for (user, envelope) in self.envelopes(device, &self.draft(device, chat, text)) {
            self.enqueue(user, Entry::Message(envelope));
        }
    }

    pub(super) fn open(&mut self, device: usize, message: &Incoming) -> Option<String> {
        let opened = self.keyring(device, |keyring| keyring.open(message))?;
        Some(String::from_utf8(opened.body).unwrap())
    }

    /// Starts a session, and returns the entries that the device has not received yet.
    pub(super) fn connect(&mut self, index: usize) -> Vec<(u64, Entry)> {
        let device = &self.devices[index];
        let (user, after) = (device.user, device.committed_seq);
        let queue = self.entries.range(after + 1..).filter(|it| it.1.0 == user);
        let queue: Vec<_> = queue.map(|(seq, it)| (*seq, it.1.clone())).collect();
        let last_seq = queue.last().map_or(after, |entry| entry.0);
        let start = SessionStart {
            last_seq,
            committed_seq: after,
            stored_seq: Some(device.stored_seq),
        };
        let keys = self.user_keys(user);
        self.keyring(index, |keyring| keyring.start_session(&keys, &start));
        self.maintain(index);
        queue
    }

    /// Runs a session until the queue is empty. Returns whether each message was readable, by id.
    pub(super) fn receive(&mut self, index: usize) -> BTreeMap<String, bool> {
        let mut results = BTreeMap::new();
        for (seq, entry) in self.connect(index) {
            match entry {
                Entry::Message(it) if it.header.device == index as u32 => {}
                Entry::Message(it) => {
                    let text = self.open(index, &it);
                    assert!(text.iter().all(|text| *text == it.header.id));
                    results.insert(it.header.id, text.is_some());
                }
                Entry::KeysChanged(keys) => self.keyring(index, |it| it.apply_own_keys(&keys, seq)),
            }
            let device = &mut self.devices[index];
            (device.stored_seq, device.committed_seq) = (seq, seq);
            self.maintain(index);
        }
        results
    }

    fn maintain(&mut self, device: usize) {
        let seq = self.devices[device].stored_seq;
        let record = self.keyring(device, |keyring| keyring.maintain(seq)).record;
        if !record.is_empty() {
            self.publish(device, Some(record.clone()));
            self.keyring(device, |keyring| keyring.confirm_record(&record));
        }
    }

    fn enqueue(&mut self, user: &'static str, entry: Entry) {
        self.last_seq += 1;
        self.entries.insert(self.last_seq, (user, entry));
    }
}

fn digest(value: &impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}
