//! A cluster that splits behaves like one that had its final shard count from the start.

use proptest::prelude::*;
use roost_base::admission_policy::command_policy;
use roost_base::ids::{OutboxId, ReplicaId, ShardId, UserRef};
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::*;

use super::counter_invariants::assert_counters_match_rows;
use crate::command_generator::{self, USERS};
use crate::shard::SplitCopy;
use crate::shard::read::Reader;
use crate::storage::keys::{self, StatePrefix};
use crate::storage::{Batch as WriteBatch, Column, Read as _, Store as _, value};
use crate::testing::is_full_run;
use crate::testing::shard_fixture::*;

/// Enough shards to separate most of the generated users.
const FINAL_SHARDS: u32 = 8;

const TARGETS: [StatePrefix; 2] = [target(1), target(2)];

const fn target(replica: u64) -> StatePrefix {
    StatePrefix {
        replica: ReplicaId(replica),
        generation: 0,
    }
}

struct Cluster {
    shards: Vec<Shard>,
    /// The copy for the next split, once it has begun.
    copy: Option<SplitCopy>,
    now_ms: u64,
}

impl Cluster {
    fn new(count: u32) -> Self {
        Self {
            shards: (0..count).map(|id| new_shard(id, count)).collect(),
            copy: None,
            now_ms: NOON_MS,
        }
    }

    fn count(&self) -> u32 {
        self.shards.len() as u32
    }

    fn next_parent(&self) -> ShardId {
        ShardId(self.count()).or_ancestor(self.count())
    }

    /// Applies a command. A shard learns about splits only from the commands that it applies.
    fn apply(&mut self, id: ShardId, command: Kind) -> outcome::Outcome {
        self.on_shard(id, |shard| shard.apply_one(command))
    }

    fn ack_receipts(&mut self, ack: &ReceiptAck) {
        self.on_shard(self.shard_of(&ack.user), |shard| {
            shard.ack_receipts(&ack.user, ack.device, ack.revision)
        });
    }

    fn on_shard<T>(&mut self, id: ShardId, apply: impl FnOnce(&mut Shard) -> T) -> T {
        let is_next_parent = id == self.next_parent();
        let shard = &mut self.shards[id.0 as usize];
        shard.now_ms = self.now_ms;
        let outcome = apply(shard);
        if let Some(copy) = self.copy.as_mut().filter(|_| is_next_parent) {
            copy.mirror(&shard.store, &shard.last_writes).unwrap();
        }
        outcome
    }

    fn announce_count(&mut self, id: ShardId) {
        self.shards[id.0 as usize].machine.shards = self.count();
        self.apply(id, Kind::OutboxTrim(OutboxTrim::default()));
    }

    /// Copies about `bytes` bytes of the next parent, and splits it if the copy is complete.
    fn advance_split(&mut self, bytes: usize) {
        let parent = self.next_parent();
        let child = ShardId(self.count());
        if child.0 == FINAL_SHARDS {
            return;
        }
        let start = || SplitCopy::new(child, STATE_PREFIX, TARGETS[0], Some(TARGETS[1]));
        let copy = self.copy.get_or_insert_with(start);
        copy.step(&self.shards[parent.0 as usize].store, bytes)
            .unwrap();
        if !copy.is_complete() {
            return;
        }
        self.announce_count(parent);
        self.apply(parent, Kind::Split(Split { child: child.0 }));
        let source = &self.shards[parent.0 as usize];
        assert_eq!(source.effects.split, Some(child));
        self.copy.take().unwrap().finish(&source.store).unwrap();
        let [parent_half, child_half] =
            [(parent, TARGETS[0]), (child, TARGETS[1])].map(|(id, target)| {
                let shard = new_shard(id.0, child.0 + 1);
                let mut rows = WriteBatch::default();
                for row in source
                    .store
                    .scan(Column::State, keys::generation_range(target))
                {
                    let (key, row) = row.unwrap();
                    let payload = value::decode_raw("row", &key, row).unwrap();
                    let key = keys::with_prefix(STATE_PREFIX, &key);
                    rows.put(
                        Column::State,
                        key.clone(),
                        value::encode_raw(&key, &payload),
                    );
                }
                shard.store.write(rows).unwrap();
                shard
            });
        self.shards[parent.0 as usize] = parent_half;
        self.shards.push(child_half);
    }

    /// Forwards one batch of one outbox, as the relay does. Returns false if it is empty.
    fn forward(&mut self, source: ShardId, outbox: OutboxId) -> bool {
        let inbound = self
            .reader(source)
            .next_inbound((source, outbox), 1, 3, u64::MAX);
        let Some(inbound) = inbound.unwrap() else {
            return false;
        };
        let destination = outbox.0;
        let number = inbound.items.last().unwrap().number;
        match self.apply(outbox.shard(), Kind::Inbound(inbound)) {
            outcome::Outcome::Moved(_) => self.announce_count(source),
            _ => drop(self.apply(
                source,
                Kind::OutboxTrim(OutboxTrim {
                    destination,
                    number,
                }),
            )),
        }
        true
    }

    /// Forwards all rows, starting with the newest shards, which are the most likely to overtake
    /// their parents.
    fn drain_outboxes(&mut self) {
        for _ in 0..1_000 {
            let mut is_busy = false;
            for source in (0..self.count()).rev().map(ShardId) {
                for (outbox, _) in self.reader(source).outbox_heads().unwrap() {
                    is_busy |= self.forward(source, outbox);
                }
            }
            if !is_busy {
                return;
            }
        }
        panic!("the outboxes never became empty");
    }

    /// Expires messages and runs the due jobs on all shards.
    fn run_maintenance(&mut self) {
        for id in (0..self.count()).map(ShardId) {
            self.apply(id, expire(&USERS));
            let jobs = self.reader(id).due_jobs(self.now_ms, None, 99).unwrap();
            let jobs = jobs.into_iter().map(|(id, _)| id).collect();
            self.apply(id, Kind::RunJob(RunJob { jobs }));
        }
    }

    fn shard_of(&self, user: &str) -> ShardId {
        ShardId::of_str(user, self.count())
    }

    fn reader(&self, id: ShardId) -> Reader<'_> {
        self.shards[id.0 as usize].reader()
    }

    fn queue(&self, user: &str) -> Vec<(u64, Entry)> {
        let reader = self.reader(self.shard_of(user));
        reader
            .entries(UserRef::new(user), 1, usize::MAX, u64::MAX)
            .unwrap()
            .entries
    }
}

/// Creates a shard whose limits are per user, because per-shard limits depend on the shard count.
fn new_shard(id: u32, count: u32) -> Shard {
    let mut shard = Shard::empty();
    (shard.machine.shard, shard.machine.shards) = (ShardId(id), count);
    shard.limits.queue_entries_max = 30;
    shard
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(if is_full_run() { 256 } else { 48 }))]

    /// The copy advances between commands, and splits happen while outbox rows are pending.
    #[test]
    fn split_at_any_point_changes_no_outcome_and_no_queue(
        bytes in prop::collection::vec(any::<u8>(), 0..4000),
        step_sizes in prop::collection::vec(0..1_500_usize, 1..20),
    ) {
        let mut fixed = Cluster::new(FINAL_SHARDS);
        let mut growing = Cluster::new(1);
        let log = command_generator::generate_log(&bytes, 150);
        let sizes = step_sizes.iter().cycle();
        for ((now_ms, command, cleanup), step_bytes) in log.into_iter().zip(sizes) {
            let receipt_acks = cleanup.unwrap_or_default().receipt_acks;
            let Some(user) = command_policy(&command).subject.map(str::to_owned) else {
                continue;
            };
            let outcomes = [&mut fixed, &mut growing].map(|cluster| {
                cluster.now_ms = now_ms;
                cluster.run_maintenance();
                cluster.drain_outboxes();
                for ack in &receipt_acks {
                    cluster.ack_receipts(ack);
                }
                cluster.apply(cluster.shard_of(&user), command.clone())
            });
            prop_assert_eq!(&outcomes[0], &outcomes[1], "{:?}", command);
            growing.advance_split(*step_bytes);
            fixed.drain_outboxes();
            growing.drain_outboxes();
            for user in USERS {
                prop_assert_eq!(fixed.queue(user), growing.queue(user), "{}", user);
            }
        }
        growing.shards.iter().for_each(assert_counters_match_rows);
    }
}

/// Rows that are pending during a split of both their source and their destination arrive once, and
/// before the rows that the source's child writes.
#[test]
fn pending_rows_keep_their_order_across_splits() {
    let in_shard = |prefix: &str, shard| {
        let mut names = (0..).map(|number| format!("{prefix}{number}"));
        names
            .find(|name| ShardId::of_str(name, FINAL_SHARDS).0 == shard)
            .unwrap()
    };
    let sender = in_shard("user", 6);
    let recipient = in_shard("user", 7);
    let mut cluster = Cluster::new(2);
    for (user, device) in [
        (&sender, "phone"),
        (&sender, "laptop"),
        (&recipient, "phone"),
    ] {
        cluster.apply(cluster.shard_of(user), add(user, device));
    }
    for position in 1..=7 {
        let send = Send {
            from: sender.clone(),
            device: 1,
            to: recipient.clone(),
            items: vec![item(position)],
            has_other_devices: true,
            ..Send::default()
        };
        cluster.apply(cluster.shard_of(&recipient), Kind::Send(send));
        cluster.advance_split(usize::MAX);
    }
    cluster.drain_outboxes();
    let copies = cluster
        .queue(&sender)
        .into_iter()
        .flat_map(|(_, entry)| entry.envelope);
    let ids: Vec<String> = copies
        .map(|copy| copy.id)
        .filter(|id| id.starts_with('m'))
        .collect();
    assert_eq!(ids, ["m1", "m2", "m3", "m4", "m5", "m6", "m7"]);

    let stale = cluster.apply(ShardId(1), add(&recipient, "tablet"));
    assert!(matches!(stale, outcome::Outcome::Moved(_)), "{stale:?}");
}

/// A parent that a recovery has rolled back to before a split must not advance its inbound marks,
/// because the child would inherit them and skip its rows.
#[test]
fn parent_rejects_rows_from_a_source_that_knows_its_next_child() {
    let mut shard = new_shard(0, 2);
    let inbound = Inbound {
        source: 1,
        items: vec![InboundItem {
            number: 1,
            item: None,
        }],
        shards: 3,
    };
    let outcome = shard.apply_one(Kind::Inbound(inbound));
    assert_eq!(outcome, outcome::Outcome::Moved(Moved { shards: 3 }));
}
