//! Property test that checks random commands against the reference model and replays them with
//! different batch sizes.

use std::collections::BTreeMap;

use bytes::Bytes;
use proptest::prelude::*;
use roost_base::ids::{ReplicaId, ShardId, UserRef};
use roost_proto::storage::command::Command;
use roost_proto::storage::*;
use roost_proto::v1::{Code, Cursor, Kind, Receipt, SendResponse, Status};

use super::reference_model::{Device, Model};
use crate::rows::{self, View as _};
use crate::shard::engine::outbox::entry_bytes;
use crate::shard::{Machine as _, Txn};
use crate::storage::keys::StatePrefix;
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch as WriteBatch, Store as _};
use crate::testing::shard_fixture::*;
use crate::time::first_ref;

const USERS: [&str; 3] = ["alice", "bob", "carol"];
const DEVICES: [&str; 4] = ["a", "b", "c", "d"];

#[derive(Clone, Debug)]
enum Operation {
    Send {
        from: usize,
        device: u32,
        to: usize,
        items: Vec<MessageSpec>,
    },
    Ack {
        user: usize,
        device: usize,
        lag: u64,
        incarnation: bool,
        /// Number of new rows that the outbox can accept during this operation, or `None` for no
        /// limit.
        outbox_space: Option<u64>,
    },
    Read {
        user: usize,
        device: usize,
        from: usize,
        lag: u64,
        outbox_space: Option<u64>,
    },
    ReceiptAck(usize, usize),
    Add(usize, usize),
    Remove(usize, usize),
    RemoveAccount(usize),
    Expire,
    RelayOutbox,
    Trim,
    AdvanceTime(u64),
    Sweep,
    /// One replica stops applying the log at this point.
    Snapshot,
    /// The other replicas are lost, and the shard is recovered from the stale one.
    Recover,
}

/// A message to send, described relative to the model's state.
#[derive(Clone, Debug)]
struct MessageSpec {
    producer_id: u64,
    position_offset: i64,
    /// Index of a previously used id, or `None` for a new id.
    reused_id: Option<usize>,
    ttl_steps: u64,
    body_len: usize,
    age_steps: i64,
    /// `after_order` and `original_order`, as offsets from the current time.
    order_steps: [Option<i64>; 2],
}

fn message_spec() -> impl Strategy<Value = MessageSpec> {
    let position_offset = prop_oneof![12 => Just(0), 1 => Just(1), 1 => Just(-1)];
    let reused_id = prop_oneof![3 => Just(None), 1 => (0..40_usize).prop_map(Some)];
    let age_steps = prop_oneof![12 => 0..4_i64, 1 => 0..60_000_i64, 1 => -60..0_i64];
    let order_steps = [0.3, 0.05].map(|weight| prop::option::weighted(weight, -3..4_i64));
    (
        1..4_u64,
        position_offset,
        reused_id,
        1..12_u64,
        0..30_usize,
        age_steps,
        order_steps,
    )
        .prop_map(
            |(
                producer_id,
                position_offset,
                reused_id,
                ttl_steps,
                body_len,
                age_steps,
                order_steps,
            )| {
                MessageSpec {
                    producer_id,
                    position_offset,
                    reused_id,
                    ttl_steps,
                    body_len,
                    age_steps,
                    order_steps,
                }
            },
        )
}

/// Generates an operation for the first `users` users and the first `devices` devices of each.
/// Smaller values make more operations touch the same messages.
fn operation(users: usize, devices: usize) -> impl Strategy<Value = Operation> {
    let user = 0..users;
    let device = 0..devices;
    let outbox_space = || prop::option::weighted(0.3, 0..3_u64);
    let lag = || prop_oneof![3 => Just(0), 1 => 0..4_u64];
    prop_oneof![
        12 => (user.clone(), 1..3_u32, user.clone(), prop::collection::vec(message_spec(), 1..5))
            .prop_map(|(from, device, to, items)| Operation::Send { from, device, to, items }),
        8 => (user.clone(), device.clone(), lag(), prop::bool::weighted(0.05), outbox_space())
            .prop_map(|(user, device, lag, incarnation, outbox_space)| {
                Operation::Ack { user, device, lag, incarnation, outbox_space }
            }),
        4 => (user.clone(), device.clone(), user.clone(), lag(), outbox_space())
            .prop_map(|(user, device, from, lag, outbox_space)| {
                Operation::Read { user, device, from, lag, outbox_space }
            }),
        3 => (user.clone(), device.clone())
            .prop_map(|(user, device)| Operation::ReceiptAck(user, device)),
        3 => (user.clone(), device.clone()).prop_map(|(user, device)| Operation::Add(user, device)),
        2 => (user.clone(), device).prop_map(|(user, device)| Operation::Remove(user, device)),
        1 => user.prop_map(Operation::RemoveAccount),
        4 => Just(Operation::Expire),
        3 => Just(Operation::RelayOutbox),
        1 => Just(Operation::Trim),
        5 => prop_oneof![9 => 1..8_u64, 1 => Just(6 * 60 * 24 * 2)]
            .prop_map(Operation::AdvanceTime),
        1 => Just(Operation::Sweep),
        1 => Just(Operation::Snapshot),
        1 => Just(Operation::Recover),
    ]
}

/// Size of one time step. It is large enough that rounded or postponed expiry times do not affect
/// the outcome.
const STEP_MS: u64 = 10_000;

/// Maximum number of `Trim` commands per user, after which trimming must have finished or filled
/// the outbox. The queues in this test are far shorter than one trim step.
const TRIM_COMMANDS_MAX: usize = 4;

/// A shard, its model, the command log, and the receipts that senders received.
struct Fixture {
    shard: Shard,
    model: Model,
    log: Vec<Proposal>,
    ids: Vec<String>,
    receipts: ReceiptStates,
    /// State of the stale replica, if there is one.
    stale_replica: Option<StaleReplica>,
    /// Store contents at the start of the log, if the shard was recovered.
    recovered_store: Option<MemoryStore>,
    /// The message assigned to each ref, including lost messages.
    assigned_refs: BTreeMap<(Chat, u64), (u32, String)>,
    /// Refs of lost messages.
    lost_refs: Vec<(Chat, u64)>,
}

/// The scope of a ref, as (sender, recipient, incarnation).
type Chat = (String, String, u64);

type ReceiptStates = BTreeMap<Chat, ReceiptState>;

struct StaleReplica {
    store: MemoryStore,
    model: Model,
    receipts: ReceiptStates,
}

/// A command or a receipt ack, with the time and limits of its batch.
#[derive(Clone, Debug)]
struct Proposal {
    time_ms: u64,
    limits: Limits,
    command: Option<Command>,
    receipt_ack: Option<ReceiptAck>,
}

#[derive(Clone, Default)]
struct ReceiptState {
    delivered: u64,
    read: u64,
    expired: Vec<u64>,
}

impl Fixture {
    fn new() -> Self {
        let mut shard = Shard::empty();
        shard.limits = Limits {
            queue_entries_max: 8,
            queue_bytes_max: 200,
            dedup_window_ms: 3 * DAY_MS,
            sender_ids_max: 40,
            producers_max: 2,
            devices_max: 3,
            ..shard.limits
        };
        let mut fixture = Self {
            shard,
            model: Model::default(),
            log: Vec::new(),
            ids: Vec::new(),
            receipts: BTreeMap::new(),
            stale_replica: None,
            recovered_store: None,
            assigned_refs: BTreeMap::new(),
            lost_refs: Vec::new(),
        };
        fixture.model.advance_to(NOON_MS, &fixture.shard.limits);
        for user in 0..2 {
            fixture.run(&Operation::Add(user, 0));
        }
        fixture
    }

    fn apply_one(&mut self, command: Command) -> outcome::Outcome {
        self.log.push(Proposal {
            time_ms: self.shard.now_ms,
            limits: self.shard.limits,
            command: Some(command.clone()),
            receipt_ack: None,
        });
        self.shard.apply_one(command)
    }

    /// Applies a command and, like a client, retries it if it was rejected because `outbox_space`
    /// was too small.
    fn apply_with_retry(
        &mut self,
        command: Command,
        outbox_space: Option<u64>,
    ) -> outcome::Outcome {
        let limits = self.shard.limits;
        if let Some(outbox_space) = outbox_space {
            self.shard.limits.outbox_rows_max = self.shard.outbox().len() as u64 + outbox_space;
        }
        let outcome = self.apply_one(command.clone());
        self.shard.limits = limits;
        match outcome {
            outcome::Outcome::Rejected(error) if error.code() == Code::Overloaded => {
                self.drain();
                self.apply_one(command)
            }
            outcome => outcome,
        }
    }

    /// Forwards outbox rows and trims until no trims are pending.
    fn drain(&mut self) {
        for _ in 0..TRIM_COMMANDS_MAX {
            self.forward_outbox();
            self.trim();
            if self.is_trimmed() {
                return;
            }
        }
        panic!("trims are still pending even though the outbox is empty");
    }

    fn is_trimmed(&self) -> bool {
        self.shard
            .reader()
            .pending_trims(None, 1)
            .unwrap()
            .is_empty()
    }

    /// Trims all users, as the leader's maintenance does.
    fn trim(&mut self) {
        for user in self.shard.reader().pending_trims(None, 9).unwrap() {
            let user = user.to_string();
            let trim = Command::Trim(Trim { user });
            let mut steps = (0..TRIM_COMMANDS_MAX).map(|_| self.apply_one(trim.clone()));
            let has_more_outcome = outcome::Outcome::Done(Done { more: true });
            assert!(
                steps.any(|outcome| outcome != has_more_outcome),
                "trimming did not terminate"
            );
        }
    }

    fn execute(&mut self, command: Command) -> Result<(), Code> {
        self.execute_with_outbox_space(command, None)
    }

    fn execute_with_outbox_space(
        &mut self,
        command: Command,
        outbox_space: Option<u64>,
    ) -> Result<(), Code> {
        match self.apply_with_retry(command, outbox_space) {
            outcome::Outcome::Done(done) => {
                assert!(!done.more);
                Ok(())
            }
            outcome::Outcome::Rejected(error) => Err(error.code()),
            other => panic!("expected done or rejected, got {other:?}"),
        }
    }

    fn run(&mut self, op: &Operation) {
        let limits = self.shard.limits;
        // Other operations may be rejected temporarily while deletions are pending, so finish those
        // first.
        let runs_during_trim = matches!(
            op,
            Operation::Ack { .. }
                | Operation::Read { .. }
                | Operation::RelayOutbox
                | Operation::Trim
        );
        if !runs_during_trim && !self.is_trimmed() {
            self.drain();
        }
        match op {
            Operation::Send {
                from,
                device,
                to,
                items,
            } => self.send(USERS[*from], *device, USERS[*to], items),
            Operation::Ack {
                user,
                device,
                lag,
                incarnation,
                outbox_space,
            } => self.ack(USERS[*user], *device, *lag, *incarnation, *outbox_space),
            Operation::Read {
                user,
                device,
                from,
                lag,
                outbox_space,
            } => self.read(USERS[*user], *device, USERS[*from], *lag, *outbox_space),
            Operation::ReceiptAck(user, device) => self.ack_receipts(USERS[*user], *device),
            Operation::Add(user, device) => self.add_device(USERS[*user], DEVICES[*device]),
            Operation::Remove(user, device) => {
                let user = USERS[*user];
                let device = DEVICES[*device];
                let expected = self.model.remove_device(user, device);
                assert_eq!(self.execute(remove_device(user, device)), expected);
            }
            Operation::RemoveAccount(user) => {
                let expected = self.model.remove_account(USERS[*user]);
                assert_eq!(self.execute(remove_account(USERS[*user])), expected);
            }
            Operation::Expire => self.expire(),
            Operation::RelayOutbox => self.relay_and_check(),
            Operation::Trim => self.trim(),
            Operation::AdvanceTime(steps) => {
                self.shard.now_ms += steps * STEP_MS;
                self.model.advance_to(self.shard.now_ms, &limits);
            }
            Operation::Sweep => {
                let has_more_outcome = outcome::Outcome::Done(Done { more: true });
                while self.apply_one(Command::SweepDedupEntries(SweepDedupEntries {}))
                    == has_more_outcome
                {}
            }
            Operation::Snapshot => {
                self.stale_replica = Some(StaleReplica {
                    store: self.shard.snapshot(),
                    model: self.model.clone(),
                    receipts: self.receipts.clone(),
                });
            }
            Operation::Recover => self.recover(),
        }
    }

    /// Recovers the shard from the stale replica. Devices then resend their earlier acks.
    fn recover(&mut self) {
        let Some(stale_replica) = self.stale_replica.take() else {
            return;
        };
        let applied_before = self.shard.reader().applied().unwrap();
        let heads = self.shard.reader().outbox_heads().unwrap();
        let lost = std::mem::replace(&mut self.model, stale_replica.model);
        for (entry_ref, message) in &lost.messages {
            if !self.model.messages.contains_key(entry_ref) {
                let chat = (message.from.clone(), entry_ref.0.clone(), entry_ref.1);
                self.lost_refs.push((chat, message.ref_seq));
            }
        }
        self.receipts = stale_replica.receipts;
        self.shard.recover_from(stale_replica.store);
        self.model.renumber();
        // Refs rely on a recovery taking at least a millisecond.
        self.shard.now_ms += STEP_MS;
        self.model.advance_to(self.shard.now_ms, &self.shard.limits);
        self.recovered_store = Some(self.shard.snapshot());
        self.log.clear();

        assert!(self.shard.reader().applied().unwrap().next_job >= applied_before.next_job);
        for (outbox, head) in heads {
            let current_head = self.shard.reader().outbox_head(outbox).unwrap();
            assert!(
                current_head.next_number >= head.next_number,
                "next row number of outbox {outbox} went backward"
            );
        }
        for (user_id, lost) in lost.users.iter().filter(|(_, user)| !user.removed) {
            let Some(user) = self.model.users.get(user_id).filter(|user| !user.removed) else {
                continue;
            };
            assert!(user.next_device >= lost.next_device);
            let incarnation = user.incarnation;
            let devices = user.devices.clone();
            let is_survivor = |device: &&Device| {
                devices
                    .iter()
                    .any(|survivor| survivor.device == device.device)
            };
            for device in lost.devices.iter().filter(is_survivor) {
                if lost.incarnation == incarnation {
                    self.ack_up_to(user_id, device.device, incarnation, device.cursor, None);
                }
            }
        }
    }

    fn ack(
        &mut self,
        user: &str,
        device: usize,
        lag: u64,
        incarnation: bool,
        outbox_space: Option<u64>,
    ) {
        let (device, next_seq, current_incarnation) = self.lookup_device(user, device);
        let incarnation = current_incarnation + u64::from(incarnation);
        self.ack_up_to(
            user,
            device,
            incarnation,
            next_seq.saturating_sub(lag),
            outbox_space,
        );
    }

    fn ack_up_to(
        &mut self,
        user: &str,
        device: u32,
        incarnation: u64,
        seq: u64,
        outbox_space: Option<u64>,
    ) {
        let expected = self.model.ack(user, device, incarnation, seq);
        let actual = match self.apply_with_retry(ack(user, device, incarnation, seq), outbox_space)
        {
            outcome::Outcome::Ack(ack) => {
                assert!(!ack.more);
                Ok(ack.cursor.unwrap().seq)
            }
            outcome::Outcome::Rejected(error) => Err(error.code()),
            other => panic!("expected an ack outcome, got {other:?}"),
        };
        assert_eq!(actual, expected, "ack of {seq} by {user}/{device}");
    }

    fn read(&mut self, user: &str, device: usize, from: &str, lag: u64, outbox_space: Option<u64>) {
        let (device, next_seq, incarnation) = self.lookup_device(user, device);
        let seq = next_seq.saturating_sub(lag);
        let expected = self.model.read(user, device, from, incarnation, seq);
        let read = MarkRead {
            user: user.into(),
            device,
            from: from.into(),
            up_to: Some(Cursor { incarnation, seq }),
            message_ref: Some(Cursor {
                incarnation,
                seq: self.model.last_ref((user.into(), incarnation, seq), from),
            }),
            ..MarkRead::default()
        };
        assert_eq!(
            self.execute_with_outbox_space(Command::MarkRead(read), outbox_space),
            expected
        );
    }

    fn ack_receipts(&mut self, user: &str, device: usize) {
        let (device, ..) = self.lookup_device(user, device);
        let load = |shard: &Shard| shard.reader().user(UserRef::new(user)).unwrap();
        let mut expected = load(&self.shard).unwrap_or_default();
        let revision = expected.receipts.next_revision.saturating_sub(1);
        if let Some(index) = expected.device_index(device) {
            expected.devices[index].receipt_revision = revision;
        }
        self.log.push(Proposal {
            time_ms: self.shard.now_ms,
            limits: self.shard.limits,
            command: None,
            receipt_ack: Some(ReceiptAck {
                user: user.into(),
                device,
                revision,
            }),
        });
        self.shard.ack_receipts(user, device, revision);
        assert_eq!(
            load(&self.shard).unwrap_or_default().devices,
            expected.devices
        );
    }

    fn add_device(&mut self, user: &str, device: &str) {
        let expected = self.model.add_device(&self.shard.limits, user, device);
        let actual = match self.apply_one(add(user, device)) {
            outcome::Outcome::Device(added) => Ok((added.device, added.incarnation)),
            outcome::Outcome::Rejected(error) => Err(error.code()),
            other => panic!("expected a device outcome, got {other:?}"),
        };
        assert_eq!(actual, expected);
    }

    fn expire(&mut self) {
        let now_ms = self.shard.now_ms;
        let due_users = self.shard.reader().due_expiries(now_ms, 9).unwrap();
        let due_users: Vec<_> = due_users.iter().map(|user| user.as_str()).collect();
        USERS.iter().for_each(|user| self.model.expire(user));
        assert_eq!(self.execute(expire(&due_users)), Ok(()));
    }

    fn send(&mut self, from: &str, device: u32, to: &str, specs: &[MessageSpec]) {
        let mut items = Vec::new();
        let mut expected = Vec::new();
        for spec in specs {
            let key = (to.to_owned(), from.to_owned(), device);
            let producers = self.model.pairs.get(&key).map(|pair| &pair.producers);
            let next = producers.and_then(|producers| producers.get(&spec.producer_id));
            let position = next.map_or(1, |(next, _)| *next);
            let id = match spec.reused_id.filter(|_| !self.ids.is_empty()) {
                Some(n) => self.ids[n % self.ids.len()].clone(),
                None => format!("id{}", self.ids.len()),
            };
            self.ids.push(id.clone());
            let age_ms = spec.age_steps * STEP_MS as i64;
            let [after_order, original_order] = spec.order_steps.map(|steps| {
                let time_ms = |it| self.shard.now_ms.saturating_add_signed(it * STEP_MS as i64);
                steps.map_or(0, |it| first_ref(time_ms(it)))
            });
            let item = SendItem {
                id,
                after_order,
                original_order,
                producer_id: spec.producer_id,
                position: position.saturating_add_signed(spec.position_offset).max(1),
                kind: Kind::Data.into(),
                body: Bytes::from(vec![7; spec.body_len]),
                sent_at_ms: self.shard.now_ms.saturating_add_signed(-age_ms),
                ttl_ms: spec.ttl_steps * STEP_MS,
                // The session sets this rejection, because it validates body sizes.
                rejection: session_rejection(Code::TooLarge).filter(|_| spec.body_len == 0),
                ..SendItem::default()
            };
            let limits = self.shard.limits;
            expected.push(self.model.send(&limits, from, device, to, &item));
            items.push(item);
        }
        let send = Send {
            from: from.into(),
            device,
            to: to.into(),
            items,
            ..Send::default()
        };
        let outcome::Outcome::Send(outcome) = self.apply_one(Command::Send(send.clone())) else {
            panic!("expected a send outcome");
        };
        let result = |it| send_result(it).map(|status| (status, it.message_ref.unwrap()));
        let actual: Vec<_> = outcome.responses.iter().map(result).collect();
        assert_eq!(actual, expected, "{send:?}");
        for response in outcome.responses {
            if let Some(Cursor { incarnation, seq }) = response.message_ref {
                self.check_order(from, to, &response);
                let chat = (from.to_owned(), to.to_owned(), incarnation);
                let message = (device, response.id);
                let first_message = self
                    .assigned_refs
                    .entry((chat, seq))
                    .or_insert(message.clone());
                assert_eq!(*first_message, message, "message ref assigned twice");
            }
        }
    }

    /// Checks the order of a new message or a retry. An expired message may have lost its order
    /// with its dedup entry.
    fn check_order(&self, from: &str, to: &str, response: &SendResponse) {
        let Cursor { incarnation, seq } = response.message_ref.unwrap();
        let mut messages = self.model.messages.iter();
        let (_, message) = messages
            .find(|(key, it)| {
                (&*key.0, key.1, &*it.from, it.ref_seq) == (to, incarnation, from, seq)
            })
            .unwrap();
        let expected = if message.order == seq {
            0
        } else {
            message.order
        };
        let is_exempt = message.has_reused_ref || message.expired && response.order == 0;
        assert!(response.order == expected || is_exempt, "{response:?}");
    }

    /// Returns the number of the user's device at index `device` (99 if the device does not exist),
    /// the queue's last seq, and its incarnation.
    fn lookup_device(&self, user: &str, device: usize) -> (u32, u64, u64) {
        let Some(user) = self.model.users.get(user) else {
            return (1, 0, 1);
        };
        let device = user.devices.get(device).map_or(99, |device| device.device);
        (device, user.next_seq - 1, user.incarnation)
    }

    fn relay_and_check(&mut self) {
        self.forward_outbox();
        if self.is_trimmed() && self.shard.outbox().is_empty() {
            self.check_receipts();
        }
    }

    /// Forwards the outbox rows and records the receipts as a client would.
    fn forward_outbox(&mut self) {
        let items = self.shard.outbox();
        let Some(number) = items.last().map(|(number, _)| *number) else {
            return;
        };
        assert!(items.is_sorted_by(|a, b| a.0 < b.0));
        let mut dropped = 0;
        for (_, item) in &items {
            let receipt = receipt(item.clone());
            record_receipt(&mut self.receipts, &item.to, &receipt);
            let chat = (item.to.clone(), receipt.peer.clone(), receipt.incarnation);
            let last = receipt
                .ranges
                .last()
                .map_or(receipt.up_to_seq, |it| it.last);
            let device = self.assigned_refs[&(chat.clone(), last)].0;
            let device = (receipt.status() != Status::Read).then_some(device);
            dropped += u64::from(self.model.drops_receipt(&item.to, device, last));
            let covered = (chat.clone(), 0)..=(chat, receipt.up_to_seq);
            for (message_ref, _) in self.assigned_refs.range(covered) {
                let mut lost = receipt.lost.iter();
                let is_listed =
                    lost.any(|range| (range.first..=range.last).contains(&message_ref.1));
                assert_eq!(
                    is_listed,
                    self.lost_refs.contains(message_ref),
                    "{message_ref:?}"
                );
            }
        }
        let items = items.into_iter().map(|(number, item)| InboundItem {
            number,
            item: Some(item),
        });
        let inbound = Inbound {
            shards: 1,
            source: 0,
            items: items.collect(),
        };
        for dropped in [dropped, 0] {
            let outcome::Outcome::Inbound(outcome) =
                self.apply_one(Command::Inbound(inbound.clone()))
            else {
                panic!("expected an inbound outcome");
            };
            assert_eq!((outcome.number, outcome.dropped), (number, dropped));
        }
        let destination = 0;
        let trim = OutboxTrim {
            destination,
            number,
        };
        assert_eq!(self.execute(Command::OutboxTrim(trim)), Ok(()));
        assert_eq!(self.shard.outbox(), []);
    }

    /// Checks that senders have received exactly the receipts that are due.
    fn check_receipts(&self) {
        for ((to, incarnation, seq), message) in &self.model.messages {
            let key = (message.from.clone(), to.clone(), *incarnation);
            let mut delivered = false;
            let mut expired = false;
            if let Some(state) = self.receipts.get(&key) {
                expired = state.expired.contains(&message.ref_seq);
                let is_covered = message.ref_seq <= state.delivered.max(state.read);
                delivered = !expired && is_covered;
            }
            let entry_ref = (to, incarnation, seq);
            assert_eq!(
                expired, message.expired,
                "wrong expired status for {entry_ref:?}"
            );
            assert_eq!(
                delivered, message.acked,
                "wrong delivered status for {entry_ref:?}"
            );
        }
    }

    /// Checks that the state matches the model and that the rows are consistent.
    fn check_state(&self) {
        if !self.is_trimmed() {
            return;
        }
        for (user_id, expected) in &self.model.users {
            if expected.removed {
                assert_eq!(
                    self.shard.reader().user(UserRef::new(user_id)).unwrap(),
                    None
                );
                continue;
            }
            let user = self.shard.user(user_id);
            assert!(!user.removed);
            assert_eq!(user.incarnation, expected.incarnation);
            let queue: Vec<u64> = expected.queue.iter().copied().collect();
            assert_eq!(self.shard.seqs(user_id), queue, "{user_id}");
            assert_eq!(user.queue.entries, queue.len() as u64);
            assert_eq!(user.queue.bytes, self.model.queued_bytes(user_id));
            assert_eq!(
                user.queue.trimmable_seq, expected.trimmable_seq,
                "{user_id}"
            );
            assert_eq!(user.queue.trimmed_seq, expected.trimmable_seq, "{user_id}");
            assert_eq!(user.queue.receipts_issued_seq, user.queue.delivered_seq);
            assert_eq!(user.queue.next_seq, expected.next_seq);
            assert!(!user.cleanup.trimming);
            let slice = self
                .shard
                .reader()
                .entries(UserRef::new(user_id), 1, 99, u64::MAX)
                .unwrap();
            let skipped = slice
                .skipped
                .iter()
                .map(|range| range.last - range.first + 1);
            let seq_count = skipped.sum::<u64>() + queue.len() as u64;
            assert_eq!(
                (seq_count, slice.next_seq),
                (user.queue.next_seq - 1, user.queue.next_seq)
            );
            let cursors = |(device, cursor): (u32, u64)| (device, cursor);
            assert_eq!(
                user.devices
                    .iter()
                    .map(|device_row| cursors((device_row.device, device_row.cursor_seq)))
                    .collect::<Vec<_>>(),
                expected
                    .devices
                    .iter()
                    .map(|device_row| cursors((device_row.device, device_row.cursor)))
                    .collect::<Vec<_>>(),
            );
        }
        self.check_rows();
    }

    fn check_rows(&self) {
        let (shard, reader) = (&self.shard, self.shard.reader());
        let (mut entries, mut bytes) = (0, 0);
        for ((user_id, seq), entry) in shard.all(rows::Entry) {
            let user = shard.user(&user_id);
            assert!((user.queue.trimmed_seq + 1..user.queue.next_seq).contains(&seq));
            let due_ms = user.cleanup.expiry_due_ms;
            assert!(
                reader
                    .get(rows::Expiry, (due_ms, UserRef::new(&user_id)))
                    .unwrap()
                    .is_some()
            );
            assert!(due_ms <= entry.expires_ms.max(shard.now_ms + STEP_MS));
            entries += 1;
            bytes += entry_bytes(&entry.envelope.unwrap());
        }
        for ((due_ms, user_id), ()) in shard.all(rows::Expiry) {
            let user = shard.user(&user_id);
            assert_eq!(user.cleanup.expiry_due_ms, due_ms);
            assert!(user.queue.entries > 0);
        }
        let mut accounts = 0;
        for (_, user) in shard.all(rows::User) {
            accounts += u64::from(!user.removed);
            assert!(user.queue.delivered_seq >= user.queue.trimmed_seq);
        }
        let mut outbox = 0;
        for ((destination, number), _) in shard.all(rows::Outbox) {
            outbox += 1;
            let head = reader.outbox_head(destination).unwrap();
            assert!((head.trimmed_number + 1..head.next_number).contains(&number));
        }
        for ((destination, ..), Number { number }) in shard.all(rows::OutboxIndex) {
            assert!(
                reader
                    .get(rows::Outbox, (destination, number))
                    .unwrap()
                    .is_some()
            );
        }
        for ((user_id, ..), Number { number }) in shard.all(rows::ReceiptIndex) {
            assert!(
                reader
                    .get(rows::Receipt, (UserRef::new(&user_id), number))
                    .unwrap()
                    .is_some()
            );
        }
        let with_receipts = shard.all(rows::Receipt).into_iter().map(|(key, _)| key.0);
        let with_marks = shard.all(rows::ReadMark).into_iter().map(|(key, _)| key.0);
        for user_id in with_receipts.chain(with_marks) {
            assert!(!shard.user(&user_id).removed);
        }
        assert_eq!(
            shard.all(rows::Trim),
            [],
            "queues this short are trimmed at once"
        );
        let mut shares = 0;
        for ((user_id, from), share) in shard.all(rows::QueueShare) {
            let from = USERS
                .iter()
                .find(|user| shard.machine.secret.user_hash(user) == from);
            let expected_share = self.model.sender_share(&user_id, from.unwrap());
            assert_eq!((share.entries, share.bytes), expected_share);
            shares += 1;
        }
        let pairs = USERS
            .iter()
            .flat_map(|user_id| USERS.map(|from| (user_id, from)));
        let expected_share =
            pairs.filter(|(user_id, from)| self.model.sender_share(user_id, from) != (0, 0));
        assert_eq!(shares, expected_share.count());
        let applied = self.shard.reader().applied().unwrap();
        assert_eq!(
            (applied.queued_entries, applied.queued_bytes),
            (entries, bytes)
        );
        assert_eq!(applied.accounts, accounts);
        let heads = self.shard.reader().outbox_heads().unwrap();
        assert_eq!(heads.first().map_or(0, |(_, head)| head.rows), outbox);
    }
}

/// Records a receipt as a client would. Checks that watermarks never regress, and that an *expired*
/// receipt never follows a watermark that covers the same seqs.
fn record_receipt(receipts: &mut ReceiptStates, to: &str, receipt: &Receipt) {
    let key = (to.to_owned(), receipt.peer.clone(), receipt.incarnation);
    let state = receipts.entry(key).or_default();
    match receipt.status() {
        Status::Delivered => {
            assert!(receipt.up_to_seq > state.delivered);
            state.delivered = receipt.up_to_seq;
        }
        Status::Read => {
            assert!(receipt.up_to_seq > state.read);
            state.read = receipt.up_to_seq;
        }
        Status::Expired => {
            for range in &receipt.ranges {
                assert!(range.first > state.delivered.max(state.read));
                state.expired.extend(range.first..=range.last);
            }
        }
        other => panic!("unexpected receipt status: {other:?}"),
    }
}

/// Applies a log to a store in batches of the given sizes. Like a follower, it applies three
/// batches per transaction, and it restarts after each transaction.
fn replay(log: &[Proposal], sizes: &[usize], mut store: MemoryStore, prefix: StatePrefix) -> u128 {
    let shard = Shard::empty();
    let mut sizes = sizes.iter().copied().cycle();
    let mut rest = log;
    while !rest.is_empty() {
        let mut txn = Txn::new(&store, prefix);
        for size in sizes.by_ref().take(3) {
            if let Some(batch) = next_batch(&mut rest, size) {
                shard.machine.apply(&mut txn, &batch).unwrap();
            }
        }
        store.write(WriteBatch(txn.into_ops())).unwrap();
        store.sync().unwrap();
        store = store.crash(0);
    }
    crate::shard::read::Reader::new(&store, prefix)
        .digest()
        .unwrap()
}

/// Takes up to `size` consecutive commands that have the same time and limits.
fn next_batch(rest: &mut &[Proposal], size: usize) -> Option<Batch> {
    let first = rest.first()?;
    let time_ms = first.time_ms;
    let limits = first.limits;
    // A receipt ack is applied before its batch's commands.
    let is_same =
        |it: &&Proposal| it.time_ms == time_ms && it.limits == limits && it.receipt_ack.is_none();
    let run_length = 1 + rest[1..].iter().take_while(is_same).count();
    let (batch, remainder) = rest.split_at(run_length.min(size));
    *rest = remainder;
    let commands = batch.iter().filter_map(|proposal| proposal.command.clone());
    let commands = commands.map(|it| roost_proto::storage::Command { command: Some(it) });
    Some(Batch {
        shards: 1,
        time_ms,
        time_ahead_ms: 0,
        clock_step_ms: 0,
        limits: Some(limits),
        feature_level: 1,
        commands: commands.collect(),
        cleanup: first.receipt_ack.clone().map(|ack| Cleanup {
            receipt_acks: vec![ack],
            ..Cleanup::default()
        }),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { max_shrink_iters: 20_000, ..ProptestConfig::default() })]

    /// After every command, the outcome and state match the model. Replicas that apply the same log
    /// in different batches and under different key prefixes end up with the same rows. A full
    /// outbox does not cause data loss, and trimming terminates.
    #[test]
    fn shard_matches_model(
        ops in prop_oneof![
            prop::collection::vec(operation(USERS.len(), DEVICES.len()), 1..120),
            prop::collection::vec(operation(1, 2), 1..120),
        ],
        sizes in prop::collection::vec(1..9_usize, 1..5),
    ) {
        let mut fixture = Fixture::new();
        for op in &ops {
            fixture.run(op);
            fixture.check_state();
        }
        fixture.drain();
        fixture.relay_and_check();
        let digest = fixture.shard.reader().digest().unwrap();
        let prefix = StatePrefix { replica: ReplicaId(8), generation: 3 };
        let (initial_store, prefix) = match fixture.recovered_store {
            Some(initial_store) => (initial_store, STATE_PREFIX),
            None => (MemoryStore::new(), prefix),
        };
        prop_assert_eq!(replay(&fixture.log, &sizes, initial_store, prefix), digest);
        prop_assert_eq!(fixture.shard.machine.shard, ShardId(0));
    }
}
