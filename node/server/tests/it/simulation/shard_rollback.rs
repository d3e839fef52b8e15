//! Shards that randomly roll back to older snapshots, as they do in recoveries and restores.
//!
//! The state machines run without Raft here, so that each shard can lose a different part of its
//! history. Users change groups and subscriptions while outbox rows are in flight.

use std::collections::BTreeSet;

use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use roost_base::auth::ClusterSecret;
use roost_base::config::Config;
use roost_base::ids::{ReplicaId, ShardId, UserRef};
use roost_proto::storage::change_group::Action;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    self, AddDevice, Batch, ChangeGroup, GroupEdit, Inbound, InboundItem, OutboxTrim, RunJob, Send,
    SendItem, Subscribe,
};
use roost_proto::v1::Kind;
use roost_state::shard::read::Reader;
use roost_state::shard::{Leap, Machine as _, Txn, UserShard};
use roost_state::storage::keys::{StatePrefix, generation_range};
use roost_state::storage::memory::MemoryStore;
use roost_state::storage::{Batch as WriteBatch, Column, Read, Store as _};

use super::cross_shard_invariants::disagreements;

const SHARDS: u32 = 4;
const SEEDS: u64 = 150;
const ROUNDS: usize = 3;
const USERS: [&str; 8] = ["ann", "bob", "cat", "dan", "eve", "fay", "gus", "hal"];
const GROUPS: [&str; 3] = ["group.a", "group.b", "group.c"];
const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 0,
};

struct World {
    stores: Vec<MemoryStore>,
    rng: StdRng,
    now_ms: u64,
    recoveries: usize,
}

/// Shards converge after a recovery or restore. A message sent immediately afterward reaches
/// everyone who remains a member. If a shard did not lose anything, its groups keep their members,
/// and its users do not reappear in groups from which they were removed.
#[test]
#[ignore = "needs an optimized build; run with `cargo xtask test simulation`"]
fn shards_converge_after_partial_rollback() {
    let mut repaired_count = 0;
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..ROUNDS {
            repaired_count += world.run_round(seed);
        }
    }
    assert!(
        repaired_count > SEEDS as usize,
        "the rollbacks caused only {repaired_count} disagreements"
    );
}

impl World {
    fn new(seed: u64) -> Self {
        let mut world = Self {
            stores: (0..SHARDS).map(|_| MemoryStore::new()).collect(),
            rng: StdRng::seed_from_u64(seed),
            now_ms: 1_700_000_000_000,
            recoveries: 0,
        };
        for user in USERS {
            let add = AddDevice {
                user: user.to_owned(),
                name: "phone".to_owned(),
                ..AddDevice::default()
            };
            world.apply(shard_of(user), Command::AddDevice(add));
        }
        world
    }

    /// Returns the number of disagreements immediately after the rollback.
    fn run_round(&mut self, seed: u64) -> usize {
        let is_restore = self.rng.random_bool(0.2);
        let mut rolled_back = Vec::new();
        for shard in (0..SHARDS).map(ShardId) {
            (0..12).for_each(|_| self.random_step());
            if is_restore || self.rng.random_bool(0.4) {
                rolled_back.push((shard, self.copy_store(shard)));
            }
        }
        self.run_until_idle();
        let members_before = self.members();
        let intact = |name: &str| {
            rolled_back
                .iter()
                .all(|(shard, _)| *shard != shard_of(name))
        };
        let intact: BTreeSet<&str> = USERS
            .into_iter()
            .chain(GROUPS)
            .filter(|item| intact(item))
            .collect();

        self.recoveries += 1;
        let leap = if is_restore {
            Leap::restore(self.rng.random())
        } else {
            Leap::recovery(self.recoveries)
        };
        for (shard, store) in rolled_back {
            let mut txn = Txn::new(&store, STATE_PREFIX);
            assert_eq!(
                machine(shard)
                    .renumber(&mut txn, leap, None)
                    .expect("the store is readable"),
                None
            );
            store
                .write(WriteBatch(txn.into_ops()))
                .expect("in-memory writes succeed");
            self.stores[shard.0 as usize] = store;
        }
        let disagreement_count = self.disagreements().len();
        let sent: Vec<_> = GROUPS
            .iter()
            .filter_map(|group| self.send_to_group(group))
            .collect();
        self.run_until_idle();

        assert_eq!(self.disagreements(), [""; 0], "seed {seed}");
        let members_after = self.members();
        for (group, user) in members_before.difference(&members_after) {
            assert!(
                !intact.contains(group),
                "seed {seed}: {user} was dropped from {group}"
            );
        }
        for (group, user) in members_after.difference(&members_before) {
            let is_intact = intact.contains(group) || intact.contains(&**user);
            assert!(!is_intact, "seed {seed}: {user} reappeared in {group}");
        }
        for (group, from, id) in sent {
            for (_, user) in members_after
                .iter()
                .filter(|item| item.0 == group && item.1 != from)
            {
                let queue = self
                    .reader(user)
                    .entries(UserRef::new(user), 1, usize::MAX, u64::MAX);
                let mut envelopes = queue
                    .expect("the store is readable")
                    .entries
                    .into_iter()
                    .flat_map(|item| item.1.envelope);
                assert!(
                    envelopes.any(|item| item.id == id),
                    "seed {seed}: {user} is missing a message from {group}"
                );
            }
        }
        disagreement_count
    }

    /// Makes a random change and forwards some outboxes.
    fn random_step(&mut self) {
        let mut pick =
            |names: &[&'static str]| *names.choose(&mut self.rng).expect("the list is not empty");
        let user = pick(&USERS);
        let peer = pick(&USERS);
        let group = pick(&GROUPS);
        let owner = self.owner(group);
        let edit = |add: &[&str], remove: &[&str]| GroupEdit {
            name: format!("name of {peer}"),
            add: add.iter().map(ToString::to_string).collect(),
            remove: remove.iter().map(ToString::to_string).collect(),
            ..GroupEdit::default()
        };
        let change = |action| {
            let by = owner.clone().unwrap_or_else(|| user.to_owned());
            (
                group,
                Command::ChangeGroup(ChangeGroup {
                    group: group.to_owned(),
                    requester: by,
                    action: Some(action),
                }),
            )
        };
        let (subject, command) = match self.rng.random_range(0..8) {
            0..3 if owner.is_none() => change(Action::Create(edit(&[peer], &[]))),
            0..2 => change(Action::Edit(edit(&[peer], &[]))),
            2 => change(Action::Edit(edit(&[], &[peer]))),
            _ => {
                // Pick from only a few users, so that requests get matching responses.
                let mut pick = || USERS[self.rng.random_range(0..3)];
                let user = pick();
                let peer = pick();
                let subscribe = Subscribe {
                    user: user.to_owned(),
                    by_device: 1,
                    peer: peer.to_owned(),
                    action: *[1, 1, 2, 2, 3, 4]
                        .choose(&mut self.rng)
                        .expect("the list is not empty"),
                };
                (user, Command::Subscribe(subscribe))
            }
        };
        // Concurrent subscription steps that cross in flight are out of scope for this test.
        if matches!(command, Command::Subscribe(_)) {
            self.run_until_idle();
        }
        self.apply(shard_of(subject), command);
        let shard = ShardId(self.rng.random_range(0..SHARDS));
        self.forward_outboxes(shard);
    }

    /// Sends a message from the owner to a group. Returns the group, the owner and the message id.
    fn send_to_group(&mut self, group: &'static str) -> Option<(&'static str, String, String)> {
        let from = self.owner(group)?;
        let producer_id = self.rng.random_range(1..u64::MAX);
        let item = SendItem {
            id: producer_id.to_string(),
            producer_id,
            position: 1,
            kind: Kind::Text.into(),
            sent_at_ms: self.now_ms,
            ttl_ms: 86_400_000,
            ..SendItem::default()
        };
        let send = Send {
            from: from.clone(),
            device: 1,
            to: group.to_owned(),
            items: vec![item],
            ..Send::default()
        };
        self.apply(shard_of(group), Command::Send(send));
        Some((group, from, producer_id.to_string()))
    }

    /// Runs jobs and forwards outboxes in random order until no work remains.
    fn run_until_idle(&mut self) {
        for _ in 0..100 {
            let mut is_busy = false;
            let first = self.rng.random_range(0..SHARDS);
            for shard in (0..SHARDS).map(|shard| ShardId((first + shard) % SHARDS)) {
                is_busy |= self.forward_outboxes(shard);
                let reader = Reader::new(&self.stores[shard.0 as usize], STATE_PREFIX);
                let due_jobs = reader
                    .due_jobs(self.now_ms, None, 99)
                    .expect("the store is readable");
                let jobs: Vec<_> = due_jobs.into_iter().map(|(id, _)| id).collect();
                if !jobs.is_empty() {
                    self.apply(shard, Command::RunJob(RunJob { jobs }));
                    is_busy = true;
                }
            }
            if !is_busy {
                return;
            }
        }
        panic!("the shards never became idle");
    }

    /// Forwards all rows in a shard's outboxes. Returns whether there were any.
    fn forward_outboxes(&mut self, source: ShardId) -> bool {
        let mut has_forwarded = false;
        for shard in (0..SHARDS).map(ShardId) {
            for (outbox, source_id) in [
                (shard.receipt_outbox(), source.receipt_outbox()),
                (shard.copy_outbox(), source.copy_outbox()),
            ] {
                let reader = Reader::new(&self.stores[source.0 as usize], STATE_PREFIX);
                let rows = reader
                    .outbox(outbox, 1, usize::MAX, u64::MAX)
                    .expect("the store is readable");
                let Some(&(number, _)) = rows.last() else {
                    continue;
                };
                let items = rows.into_iter().map(|(number, item)| InboundItem {
                    number,
                    item: Some(item),
                });
                self.apply(
                    shard,
                    Command::Inbound(Inbound {
                        source: source_id.0,
                        items: items.collect(),
                        shards: SHARDS,
                    }),
                );
                self.apply(
                    source,
                    Command::OutboxTrim(OutboxTrim {
                        destination: outbox.0,
                        number,
                    }),
                );
                has_forwarded = true;
            }
        }
        has_forwarded
    }

    fn apply(&mut self, shard: ShardId, command: Command) {
        self.now_ms += 10;
        let batch = Batch {
            time_ms: self.now_ms,
            limits: Some(roost_cluster::replica::limits(&Config::default())),
            commands: vec![storage::Command {
                command: Some(command),
            }],
            feature_level: roost_base::versions::FEATURE_LEVEL,
            time_ahead_ms: 0,
            clock_step_ms: 0,
            shards: SHARDS,
            cleanup: None,
        };
        let store = &self.stores[shard.0 as usize];
        let mut txn = Txn::new(store, STATE_PREFIX);
        machine(shard)
            .apply(&mut txn, &batch)
            .expect("the store is readable");
        store
            .write(WriteBatch(txn.into_ops()))
            .expect("in-memory writes succeed");
    }

    fn copy_store(&self, shard: ShardId) -> MemoryStore {
        let copy = MemoryStore::new();
        let mut rows = WriteBatch::default();
        for row in self.stores[shard.0 as usize].scan(Column::State, generation_range(STATE_PREFIX))
        {
            let (key, value) = row.expect("the store is readable");
            rows.put(Column::State, key, value);
        }
        copy.write(rows).expect("in-memory writes succeed");
        copy
    }

    fn reader(&self, name: &str) -> Reader<'_> {
        Reader::new(&self.stores[shard_of(name).0 as usize], STATE_PREFIX)
    }

    fn owner(&self, group: &str) -> Option<String> {
        let (_, members) = self
            .reader(group)
            .group(UserRef::new(group))
            .expect("the store is readable");
        let members = members.into_values();
        members
            .max_by_key(|member| member.role)
            .map(|member| member.user)
    }

    /// Returns all (group, member) pairs, as listed by the groups.
    fn members(&self) -> BTreeSet<(&'static str, String)> {
        let members = GROUPS.into_iter().flat_map(|group| {
            let (_, members) = self
                .reader(group)
                .group(UserRef::new(group))
                .expect("the store is readable");
            members
                .into_values()
                .map(move |member| (group, member.user))
        });
        members.collect()
    }

    fn disagreements(&self) -> Vec<String> {
        let shards = self
            .stores
            .iter()
            .map(|store| (store as &dyn Read, STATE_PREFIX));
        disagreements(&shards.collect::<Vec<_>>())
    }
}

fn shard_of(name: &str) -> ShardId {
    ShardId::of_str(name, SHARDS)
}

fn machine(shard: ShardId) -> UserShard {
    UserShard {
        shard,
        shards: SHARDS,
        secret: ClusterSecret::default(),
    }
}
