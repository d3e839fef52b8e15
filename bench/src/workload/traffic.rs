//! The seeded model of the users: their devices, contacts and groups, and the sequence of their
//! actions. The sequence depends neither on the rate nor on the server's responses.

use std::collections::{BTreeSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_client::Relation;

const OFFLINE_SHARE: f64 = 0.3;
const TWO_DEVICES_SHARE: f64 = 0.3;
/// Contacts that each user adds. Contacts are mutual, so the mean is twice as high.
const ADDED_CONTACTS: usize = 5;
const USERS_PER_GROUP: usize = 20;
const GROUP_SIZES: RangeInclusive<usize> = 3..=8;
const GROUP_MESSAGE_SHARE: f64 = 0.1;
/// Share of edits and deletions, combined.
const CORRECTION_SHARE: f64 = 0.01;
/// Number of recent messages that may be edited or deleted.
const RECENT_MESSAGES_MAX: usize = 500;
/// Probability, per message, that one user goes offline and another returns.
const CHURN_PER_MESSAGE: f64 = 0.1;

/// The features that the users use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mix {
    /// Everything in `Direct`, plus groups, read marks, edits and deletions.
    Full,
    /// Direct messages, copies to the sender's other device, and delivery receipts.
    Direct,
}

/// The index of a user or a group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Recipient {
    User(usize),
    Group(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) sender: usize,
    /// Index of the sender's device.
    pub(super) device: usize,
    pub(super) to: Recipient,
    /// Set to edit or delete the device's previous message in this conversation.
    pub(super) relation: Option<Relation>,
}

pub(super) struct Churn {
    pub(super) leaving: usize,
    pub(super) returning: usize,
}

pub(super) struct Traffic {
    pub(super) device_counts: Vec<usize>,
    pub(super) groups: Vec<Vec<usize>>,
    pub(super) is_online: Vec<bool>,
    contacts: Vec<Vec<usize>>,
    /// Offline users, in the order in which they return.
    offline: VecDeque<usize>,
    recent: VecDeque<Message>,
    mix: Mix,
    rng: StdRng,
}

impl Traffic {
    pub(super) fn new(users: usize, mix: Mix, seed: u64) -> Self {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut offline: Vec<usize> = (0..users).collect();
        offline.shuffle(&mut rng);
        offline.truncate((users as f64 * OFFLINE_SHARE) as usize);
        let mut is_online = vec![true; users];
        offline.iter().for_each(|user| is_online[*user] = false);
        let groups = match mix {
            Mix::Full => users / USERS_PER_GROUP,
            Mix::Direct => 0,
        };
        Self {
            device_counts: (0..users)
                .map(|_| 1 + usize::from(rng.random_bool(TWO_DEVICES_SHARE)))
                .collect(),
            contacts: contact_graph(&mut rng, users),
            groups: (0..groups)
                .map(|_| group_members(&mut rng, users))
                .collect(),
            is_online,
            offline: offline.into(),
            recent: VecDeque::new(),
            mix,
            rng,
        }
    }

    /// Returns the time until the next arrival of a Poisson process.
    pub(super) fn next_interval(&mut self, per_second: f64) -> Duration {
        Duration::from_secs_f64(-(1.0 - self.rng.random::<f64>()).ln() / per_second)
    }

    /// Returns the users who go offline and return before the next message, if any.
    pub(super) fn next_churn(&mut self) -> Option<Churn> {
        if !self.rng.random_bool(CHURN_PER_MESSAGE) {
            return None;
        }
        let start = self.rng.random_range(0..self.is_online.len());
        let leaving = self.first_online_from(start);
        let returning = self.offline.pop_front()?;
        self.offline.push_back(leaving);
        self.is_online.swap(leaving, returning);
        Some(Churn { leaving, returning })
    }

    /// Returns the next message. Its sender is online.
    pub(super) fn next_message(&mut self) -> Message {
        if let Some(correction) = self.next_correction() {
            return correction;
        }
        let (sender, to) = self.pick_group().unwrap_or_else(|| self.pick_contact());
        let message = Message {
            sender,
            device: self.rng.random_range(0..self.device_counts[sender]),
            to,
            relation: None,
        };
        self.recent.push_front(message);
        self.recent.truncate(RECENT_MESSAGES_MAX);
        message
    }

    fn next_correction(&mut self) -> Option<Message> {
        if self.mix == Mix::Direct || !self.rng.random_bool(CORRECTION_SHARE) {
            return None;
        }
        let original = self
            .recent
            .remove(skewed(&mut self.rng, self.recent.len()))?;
        let relation = [Relation::Edit, Relation::Deletion][self.rng.random_range(0..2)];
        self.is_online[original.sender].then_some(Message {
            relation: Some(relation),
            ..original
        })
    }

    fn pick_group(&mut self) -> Option<(usize, Recipient)> {
        if self.groups.is_empty() || !self.rng.random_bool(GROUP_MESSAGE_SHARE) {
            return None;
        }
        let group = skewed(&mut self.rng, self.groups.len());
        self.groups[group].shuffle(&mut self.rng);
        let sender = self.groups[group]
            .iter()
            .find(|user| self.is_online[**user])?;
        Some((*sender, Recipient::Group(group)))
    }

    fn pick_contact(&mut self) -> (usize, Recipient) {
        let start = skewed(&mut self.rng, self.is_online.len());
        let sender = self.first_online_from(start);
        let contacts = &self.contacts[sender];
        (
            sender,
            Recipient::User(contacts[skewed(&mut self.rng, contacts.len())]),
        )
    }

    fn first_online_from(&self, start: usize) -> usize {
        let mut users = (start..self.is_online.len()).chain(0..start);
        users
            .find(|user| self.is_online[*user])
            .expect("most users are online")
    }
}

/// Samples an index from a power law: the first 1% of the indexes get 10% of the samples, and the
/// first quarter gets half.
fn skewed(rng: &mut StdRng, count: usize) -> usize {
    (rng.random::<f64>().powi(2) * count as f64) as usize
}

/// Returns each user's contacts, the most frequently used first.
fn contact_graph(rng: &mut StdRng, users: usize) -> Vec<Vec<usize>> {
    let mut graph = vec![BTreeSet::new(); users];
    for user in 0..users {
        for _ in 0..ADDED_CONTACTS {
            let other = skewed(rng, users - 1);
            let other = other + usize::from(other >= user);
            graph[user].insert(other);
            graph[other].insert(user);
        }
    }
    let mut graph: Vec<Vec<usize>> = graph.into_iter().map(Vec::from_iter).collect();
    graph.iter_mut().for_each(|contacts| contacts.shuffle(rng));
    graph
}

fn group_members(rng: &mut StdRng, users: usize) -> Vec<usize> {
    let size = rng.random_range(GROUP_SIZES);
    rand::seq::index::sample(rng, users, size).into_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    const USERS: usize = 2_000;
    const SAMPLES: usize = 20_000;

    fn messages(mix: Mix, seed: u64) -> Vec<Message> {
        let mut traffic = Traffic::new(USERS, mix, seed);
        let next = |_| {
            traffic.next_churn();
            let message = traffic.next_message();
            assert!(traffic.is_online[message.sender]);
            assert_ne!(message.to, Recipient::User(message.sender));
            message
        };
        (0..SAMPLES).map(next).collect()
    }

    fn share(mix: Mix, filter: fn(&Message) -> bool) -> f64 {
        messages(mix, 1).into_iter().filter(filter).count() as f64 / SAMPLES as f64
    }

    #[test]
    fn seed_determines_the_messages() {
        assert_eq!(messages(Mix::Full, 1), messages(Mix::Full, 1));
        assert_ne!(messages(Mix::Full, 1), messages(Mix::Full, 2));
    }

    #[test]
    fn messages_have_the_stated_shares() {
        let is_group = |message: &Message| matches!(message.to, Recipient::Group(_));
        let is_correction = |message: &Message| message.relation.is_some();
        let is_from_top_percent = |message: &Message| message.sender < USERS / 100;
        assert!((0.09..0.11).contains(&share(Mix::Full, is_group)));
        assert!((0.007..0.013).contains(&share(Mix::Full, is_correction)));
        assert!((0.08..0.12).contains(&share(Mix::Direct, is_from_top_percent)));
        assert_eq!(
            share(Mix::Direct, is_group) + share(Mix::Direct, is_correction),
            0.0
        );
    }

    #[test]
    fn intervals_are_exponential() {
        let mut traffic = Traffic::new(USERS, Mix::Full, 1);
        let intervals = (0..SAMPLES).map(|_| traffic.next_interval(100.0));
        let above_mean = intervals.filter(|interval| interval.as_millis() >= 10);
        let share = above_mean.count() as f64 / SAMPLES as f64;
        assert!((share - (-1.0_f64).exp()).abs() < 0.02, "{share}");
    }
}
