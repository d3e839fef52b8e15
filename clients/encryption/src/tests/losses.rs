//! A device can decrypt any entry that was encrypted for it, whatever was lost before, unless a
//! store was rolled back. After that, the sessions repair themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use prost::Message as _;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::network::*;
use crate::format::{Record, WrappedKeys};
use crate::identity::{REPAIR_INTERVAL_MS, ROTATION_INTERVAL_MS};
use crate::trust::KEYS_AGE_MAX_MS;
use crate::{IN_FLIGHT_MAX, Status};

const STEPS: usize = 150;

struct Run {
    network: Network,
    rng: StdRng,
    /// The devices that must be able to read each message.
    readers: BTreeMap<String, BTreeSet<usize>>,
    read_count: usize,
}

impl Run {
    fn new(seed: u64) -> Self {
        Self {
            network: Network::new(&[ANN, ANN, BOB, CAROL]),
            rng: StdRng::seed_from_u64(seed),
            readers: BTreeMap::new(),
            read_count: 0,
        }
    }

    fn devices(&self) -> Vec<usize> {
        let directory = self.network.directory.values();
        directory.flat_map(BTreeMap::keys).copied().collect()
    }

    /// Connects a device, and sends a message that the devices with a key for it must read.
    fn send(&mut self, device: usize, chat: &str) -> BTreeSet<usize> {
        self.receive(device);
        let text = format!("text {}", self.readers.len());
        self.network.send(device, chat, &text);
        let mut readers = BTreeSet::new();
        for (user, entry) in self.network.entries.values().rev().take(3) {
            let Entry::Message(message) = entry else {
                continue;
            };
            let keys = WrappedKeys::decode(&message.wrapped_keys[..]).unwrap().keys;
            for (index, record) in &self.network.directory[user] {
                let record = Record::parse(record, [].iter()).unwrap();
                let has_key =
                    (keys.iter()).any(|it| it.recipient == record.fingerprint().address());
                readers.extend((has_key && message.header.id == text).then_some(*index));
            }
        }
        self.readers.insert(text, readers.clone());
        readers
    }

    fn receive(&mut self, device: usize) {
        for (id, is_readable) in self.network.receive(device) {
            let is_reader = self.readers[&id].contains(&device);
            assert!(is_readable || !is_reader, "{device} cannot read {id}");
            self.read_count += usize::from(is_readable);
        }
    }

    fn step(&mut self, backup: &mut Option<Network>) {
        let device = self.devices().into_iter().choose(&mut self.rng).unwrap();
        let chat = [ANN, BOB, CAROL, GROUP][self.rng.random_range(0..4)];
        let (network, rng) = (&mut self.network, &mut self.rng);
        let user = network.devices[device].user;
        match rng.random_range(0..20) {
            0..8 => drop(self.send(device, chat)),
            8 | 9 => self.receive(device),
            // For weeks, the connection breaks before the first entry arrives.
            10 => (0..2).for_each(|_| {
                network.now_ms += ROTATION_INTERVAL_MS;
                network.connect(device);
            }),
            // Attempts that never arrive.
            11 => (0..rng.random_range(1..60))
                .for_each(|_| drop(network.seal(device, &network.draft(device, chat, "lost")))),
            12 | 13 => network.entries.retain(|_, _| rng.random_bool(0.5)),
            14 => network.now_ms += rng.random_range(0..2 * KEYS_AGE_MAX_MS),
            15 | 16 => network.now_ms += rng.random_range(0..2 * ROTATION_INTERVAL_MS),
            17 if network.directory[user].len() < 3 => _ = network.link(user),
            18 if network.directory[user].len() > 1 => network.publish(device, None),
            _ => match backup.take() {
                // A device keeps two prekeys, so an older backup lists ones that are gone.
                Some(old) if network.now_ms - old.now_ms < ROTATION_INTERVAL_MS => {
                    (network.directory, network.entries) = (old.directory, old.entries);
                }
                Some(_) | None => *backup = Some(network.clone()),
            },
        }
    }

    /// Lets every device write in every chat, and checks that all other devices get a key.
    fn exchange(&mut self, is_readable: bool) {
        self.network.now_ms += REPAIR_INTERVAL_MS;
        for device in self.devices() {
            for chat in [ANN, BOB, CAROL, GROUP] {
                let sender = self.network.devices[device].user;
                let mut expected = BTreeSet::from_iter(self.devices());
                expected.retain(|it| {
                    let user = self.network.devices[*it].user;
                    *it != device && (chat == GROUP || user == chat || user == sender)
                });
                assert_eq!(self.send(device, chat), expected);
                if !is_readable {
                    self.readers.values_mut().for_each(BTreeSet::clear);
                }
            }
        }
        self.devices().into_iter().for_each(|it| self.receive(it));
    }
}

/// Returns the number of messages that were read before any store was rolled back.
fn check_seed(seed: u64) -> usize {
    println!("seed {seed}");
    let (mut run, mut backup) = (Run::new(seed), None);
    (0..STEPS / 2).for_each(|_| run.step(&mut backup));
    let snapshot = run.network.devices.clone();
    (0..STEPS / 2).for_each(|_| run.step(&mut backup));
    run.exchange(true);
    let read_count = run.read_count;

    let candidates = run.devices().into_iter().filter(|it| *it < snapshot.len());
    for index in candidates.sample(&mut run.rng, 2) {
        let (device, old) = (&mut run.network.devices[index], &snapshot[index]);
        (device.storage, device.stored_seq) = (old.storage.clone(), old.stored_seq);
    }
    // One hour for the devices that were rolled back, and one for those that they have written to.
    run.exchange(false);
    run.exchange(false);
    run.exchange(true);
    read_count
}

fn check_seeds(seeds: Range<u64>) {
    let read_counts = Vec::from_iter(seeds.map(check_seed));
    assert!(read_counts.iter().sum::<usize>() > read_counts.len() * STEPS / 2);
}

#[test]
fn entries_are_readable_whatever_was_lost() {
    check_seeds(0..2);
}

#[test]
#[ignore = "run with `cargo xtask test slow`"]
fn entries_are_readable_whatever_was_lost_slow() {
    check_seeds(2..200);
}

/// Olm skips at most 2,000 messages.
#[test]
fn message_is_readable_after_2100_losses() {
    let mut network = Network::new(&[ANN, BOB]);
    for (device, chat) in [(0, BOB), (1, ANN)] {
        network.send(device, chat, "hello");
        assert!(network.receive(1 - device)["hello"]);
    }
    let lost = network.draft(0, BOB, "lost");
    (0..2_100).for_each(|_| drop(network.seal(0, &lost)));
    network.send(0, BOB, "last");
    assert!(network.receive(1)["last"]);
}

#[test]
fn messages_in_flight_are_readable_in_reverse() {
    let mut network = Network::new(&[ANN, BOB]);
    let drafts = Vec::from_iter((0..IN_FLIGHT_MAX).map(|_| network.draft(0, BOB, "text")));
    let sent = Vec::from_iter(drafts.iter().map(|draft| network.envelopes(0, draft)));
    assert!(
        sent.iter()
            .rev()
            .all(|it| network.open(1, &it[BOB]).is_some())
    );
}

/// No row, however damaged, makes an operation fail or a chat unencrypted.
#[test]
fn damaged_rows_are_replaced() {
    let mut healthy = Network::new(&[ANN, BOB]);
    healthy.send(0, BOB, "hello");
    healthy.receive(1);
    healthy.send(1, ANN, "hello");
    for key in healthy.devices[1].storage.keys() {
        let mut network = healthy.clone();
        network.devices[1].storage.insert(key.clone(), "{".into());
        for text in ["first", "second"] {
            network.now_ms += REPAIR_INTERVAL_MS;
            network.receive(0);
            network.send(0, BOB, text);
            let is_readable = network.receive(1)[text];
            assert!(is_readable || text == "first", "{key:?}");
        }
        network.send(1, ANN, "reply");
        assert!(network.receive(0)["reply"], "{key:?}");
        assert_eq!(network.keyring(1, |it| it.status(ANN)), Status::On);
    }
}
