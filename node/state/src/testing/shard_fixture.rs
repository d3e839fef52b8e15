//! A shard on an in-memory store, and helpers that build commands.

use bytes::Bytes;
use prost::Message as _;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{OutboxId, ReplicaId, ShardId, UserRef};
use roost_proto::storage::*;
use roost_proto::v1::{Code, Cursor, Error, Kind, Receipt, SendResponse, Status};

use crate::rows::{Row, View as _, table_of};
use crate::shard::read::Reader;
use crate::shard::{BATCH_INTERVAL_MAX_MS, BatchOutcome, Effects, Leap, Machine, Txn, UserShard};
use crate::storage::keys::{Prefix, StatePrefix, generation_range};
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch as WriteBatch, Column, Read as _, Store};

pub const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(7),
    generation: 1,
};
/// Noon on 2024-10-04 (UTC).
pub const NOON_MS: u64 = 20_000 * 86_400_000 + 43_200_000;
pub const DAY_MS: u64 = 86_400_000;
pub const TTL_MS: u64 = 30 * DAY_MS;
pub const GROUP: &str = "group.friends";

pub struct Shard {
    pub store: MemoryStore,
    pub machine: UserShard,
    pub limits: Limits,
    pub now_ms: u64,
    /// Amount by which `now_ms` is ahead of the time reported to clients.
    pub ahead_ms: u64,
    /// `Batch.clock_step_ms` of the next batch.
    pub clock_step_ms: u64,
    pub effects: Effects,
    /// The writes of the last batch.
    pub last_writes: Vec<crate::storage::Op>,
    /// An optional on-disk store that mirrors all writes.
    pub disk: Option<std::sync::Arc<dyn Store>>,
}

impl Shard {
    /// Creates a single shard on which Alice and Bob have one device each.
    pub fn new() -> Self {
        let mut shard = Self::empty();
        shard.add("alice", "phone");
        shard.add("bob", "phone");
        shard
    }

    pub fn empty() -> Self {
        Self {
            store: MemoryStore::new(),
            machine: UserShard {
                shard: ShardId(0),
                shards: 1,
                secret: ClusterSecret::default(),
            },
            limits: limits(),
            now_ms: NOON_MS,
            ahead_ms: 0,
            clock_step_ms: 0,
            effects: Effects::default(),
            last_writes: Vec::new(),
            disk: None,
        }
    }

    pub fn apply(&mut self, commands: Vec<command::Command>) -> Vec<Outcome> {
        self.apply_after(None, commands)
    }

    /// Acknowledges a device's receipts up to a revision.
    pub fn ack_receipts(&mut self, user: &str, device: u32, revision: u64) {
        let receipt_acks = vec![ReceiptAck {
            user: user.into(),
            device,
            revision,
        }];
        self.apply_after(
            Some(Cleanup {
                receipt_acks,
                ..Cleanup::default()
            }),
            Vec::new(),
        );
    }

    fn apply_after(
        &mut self,
        cleanup: Option<Cleanup>,
        commands: Vec<command::Command>,
    ) -> Vec<Outcome> {
        let batch = Batch {
            time_ms: self.now_ms,
            time_ahead_ms: self.ahead_ms,
            clock_step_ms: std::mem::take(&mut self.clock_step_ms),
            limits: Some(self.limits),
            feature_level: 1,
            shards: self.machine.shards,
            commands: commands
                .into_iter()
                .map(|command| Command {
                    command: Some(command),
                })
                .collect(),
            cleanup,
        };
        let mut txn = Txn::new(&self.store, STATE_PREFIX);
        let BatchOutcome { outcomes, effects } = self.machine.apply(&mut txn, &batch).unwrap();
        let writes = WriteBatch(txn.into_ops());
        self.last_writes = writes.0.clone();
        if let Some(disk) = &self.disk {
            disk.write(writes.clone()).unwrap();
        }
        self.store.write(writes).unwrap();
        self.effects = effects;
        assert_eq!(outcomes.len(), batch.commands.len());
        outcomes
    }

    pub fn apply_one(&mut self, command: command::Command) -> outcome::Outcome {
        self.apply(vec![command]).remove(0).outcome.unwrap()
    }

    pub fn add(&mut self, user: &str, name: &str) -> outcome::Outcome {
        self.apply_one(add(user, name))
    }

    pub fn send(&mut self, send: Send) -> Vec<SendResponse> {
        match self.apply_one(command::Command::Send(send)) {
            outcome::Outcome::Send(outcome) => outcome.responses,
            other => panic!("expected a send outcome, got {other:?}"),
        }
    }

    /// Sends one message and returns its status or the rejection code.
    pub fn send_one(&mut self, from: &str, to: &str, item: SendItem) -> Result<Status, Code> {
        let send = Send {
            from: from.into(),
            device: 1,
            to: to.into(),
            items: vec![item],
            ..Send::default()
        };
        send_result(&self.send(send)[0])
    }

    /// Sends a message that must be accepted, and returns the seq of its ref.
    pub fn accept(&mut self, from: &str, to: &str, item: SendItem) -> u64 {
        let send = Send {
            from: from.into(),
            device: 1,
            to: to.into(),
            items: vec![item],
            ..Send::default()
        };
        let response = self.send(send).remove(0);
        assert_eq!(send_result(&response), Ok(Status::Accepted));
        response.message_ref.unwrap().seq
    }

    pub fn ack(&mut self, user: &str, device: u32, seq: u64) -> Result<(u64, bool), Code> {
        match self.apply_one(ack(user, device, 1, seq)) {
            outcome::Outcome::Ack(ack) => Ok((ack.cursor.unwrap().seq, ack.more)),
            outcome::Outcome::Rejected(error) => Err(error.code()),
            other => panic!("expected an ack outcome, got {other:?}"),
        }
    }

    /// Applies a command whose outcome is `Done` or a rejection.
    pub fn execute(&mut self, command: command::Command) -> Result<bool, Code> {
        match self.apply_one(command) {
            outcome::Outcome::Done(done) => Ok(done.more),
            outcome::Outcome::Rejected(error) => Err(error.code()),
            other => panic!("expected done or rejected, got {other:?}"),
        }
    }

    /// Delivers all outbox rows back to this shard, as the leader's outbox relays would.
    pub fn relay_outbox(&mut self) {
        self.relay_rows(ShardId(0).receipt_outbox());
        self.relay_rows(ShardId(0).copy_outbox());
    }

    /// Calls [`Shard::relay_outbox`] until the outbox is empty. Returns the total size of the
    /// relayed rows.
    pub fn drain_outbox(&mut self) -> usize {
        let mut bytes = 0;
        loop {
            let rows = [ShardId(0).receipt_outbox(), ShardId(0).copy_outbox()]
                .map(|outbox| self.outbox_of(outbox));
            let rows = rows.iter().flatten();
            let sizes = rows.map(|(_, item)| item.encoded_len());
            match sizes.sum() {
                0 => return bytes,
                size => bytes += size,
            }
            self.relay_outbox();
        }
    }

    /// Runs the due jobs, as the leader would.
    pub fn run_jobs(&mut self) {
        let due_jobs = self.reader().due_jobs(self.now_ms, None, 99).unwrap();
        let jobs = due_jobs.into_iter().map(|(id, _)| id).collect();
        let run = command::Command::RunJob(RunJob { jobs });
        assert_eq!(self.execute(run), Ok(false));
    }

    fn relay_rows(&mut self, outbox: OutboxId) {
        let items = self.outbox_of(outbox);
        let Some(last) = items.last().map(|(number, _)| *number) else {
            return;
        };
        self.apply_one(inbound(outbox, items));
        let trim = OutboxTrim {
            destination: outbox.0,
            number: last,
        };
        assert_eq!(self.execute(command::Command::OutboxTrim(trim)), Ok(false));
    }

    /// Advances time as if the shard had a leader that proposes a batch periodically.
    pub fn serve_for(&mut self, duration_ms: u64) {
        let end_ms = self.now_ms + duration_ms;
        while self.now_ms < end_ms {
            self.now_ms = end_ms.min(self.now_ms + BATCH_INTERVAL_MAX_MS);
            self.apply(Vec::new());
        }
    }

    /// Like [`Shard::serve_for`], but with only one batch per day.
    pub fn advance_days(&mut self, days: u64) {
        for _ in 0..days {
            self.step_clock(DAY_MS);
        }
    }

    /// Sets the clock of a running leader forward.
    pub fn step_clock(&mut self, step_ms: u64) {
        self.now_ms += step_ms;
        self.clock_step_ms = step_ms;
        self.apply(Vec::new());
    }

    /// Runs the dedup sweep to completion.
    pub fn sweep(&mut self) {
        while self.execute(command::Command::SweepDedupEntries(SweepDedupEntries {})) == Ok(true) {}
    }

    pub fn receipts(&self, name: &str) -> Vec<Receipt> {
        let read = self
            .reader()
            .receipts(UserRef::new(name), 0, usize::MAX, u64::MAX);
        read.unwrap().receipts
    }

    /// Returns the receipts that are pending in the outbox.
    pub fn outbox(&self) -> Vec<(u64, OutboxItem)> {
        self.outbox_of(ShardId(0).receipt_outbox())
    }

    pub fn outbox_of(&self, outbox: OutboxId) -> Vec<(u64, OutboxItem)> {
        let items = self.reader().outbox(outbox, 1, usize::MAX, u64::MAX);
        items.unwrap()
    }

    pub fn reader(&self) -> Reader<'_> {
        Reader::new(&self.store, STATE_PREFIX)
    }

    pub fn user(&self, name: &str) -> User {
        self.reader().user(UserRef::new(name)).unwrap().unwrap()
    }

    pub fn group(&self, name: &str) -> Option<GroupRow> {
        self.reader()
            .get(crate::rows::Group, UserRef::new(name))
            .unwrap()
    }

    pub fn seqs(&self, name: &str) -> Vec<u64> {
        let slice = self
            .reader()
            .entries(UserRef::new(name), 1, usize::MAX, u64::MAX)
            .unwrap();
        slice.entries.into_iter().map(|(seq, _)| seq).collect()
    }

    /// Returns a copy of the current store.
    pub fn snapshot(&self) -> MemoryStore {
        let store = MemoryStore::new();
        let mut rows = WriteBatch::default();
        for (key, value) in self.rows() {
            rows.put(Column::State, key, value);
        }
        store.write(rows).unwrap();
        store
    }

    /// Simulates a recovery after the majority of replicas is lost, along with all commands applied
    /// since `snapshot`.
    pub fn recover_from(&mut self, snapshot: MemoryStore) {
        self.store = snapshot;
        self.renumber();
    }

    /// Renumbers the shard, as a recovery does.
    pub fn renumber(&mut self) {
        self.apply_leap(Leap::recovery(0));
    }

    pub fn apply_leap(&mut self, leap: Leap) {
        let mut after = None;
        loop {
            let mut txn = Txn::new(&self.store, STATE_PREFIX);
            after = self
                .machine
                .renumber(&mut txn, leap, after.as_deref())
                .unwrap();
            let writes = WriteBatch(txn.into_ops());
            self.store.write(writes).unwrap();
            if after.is_none() {
                return;
            }
        }
    }

    /// Returns all rows of a type.
    pub fn all<R: Row>(&self, row: R) -> Vec<(R::OwnedKey, R::Value)> {
        self.reader().scan(row, ()).map(Result::unwrap).collect()
    }

    /// Returns the rows whose keys are an owner and a name, with that name.
    pub fn named<'k, R: Row<OwnedKey = (String, String)>>(
        &self,
        row: R,
        owner: &'k str,
    ) -> Vec<(String, R::Value)>
    where
        UserRef<'k>: Prefix<R::Key<'k>>,
    {
        let reader = self.reader();
        let rows = reader.scan(row, UserRef::new(owner)).map(Result::unwrap);
        rows.map(|((_, name), value)| (name, value)).collect()
    }

    /// Changes rows without a command.
    pub fn edit(&self, change: impl FnOnce(&Txn<'_>)) {
        let txn = Txn::new(&self.store, STATE_PREFIX);
        change(&txn);
        self.store.write(WriteBatch(txn.into_ops())).unwrap();
    }

    /// Returns the type of each row.
    pub fn row_names(&self) -> Vec<&'static str> {
        let rows = self.rows().into_iter();
        rows.map(|(key, _)| table_of(&key).unwrap().name())
            .collect()
    }

    pub fn rows(&self) -> Vec<(Bytes, Bytes)> {
        let rows = self
            .store
            .scan(Column::State, generation_range(STATE_PREFIX));
        rows.collect::<Result<_, _>>().unwrap()
    }
}

/// Builds the command that delivers outbox rows to their destination.
pub fn inbound(outbox: OutboxId, rows: Vec<(u64, OutboxItem)>) -> command::Command {
    let items = rows.into_iter().map(|(number, item)| InboundItem {
        number,
        item: Some(item),
    });
    command::Command::Inbound(Inbound {
        source: outbox.0,
        items: items.collect(),
        shards: 1,
    })
}

pub fn limits() -> Limits {
    Limits {
        queue_entries_max: 100_000,
        queue_bytes_max: 64 << 20,
        dedup_window_ms: 7 * DAY_MS,
        sender_ids_max: 100_000,
        producers_max: 16,
        devices_max: 10,
        outbox_rows_max: 100_000,
        receipt_bytes_max: 1 << 20,
        receipt_age_max_ms: 30 * DAY_MS,
        device_idle_max_ms: 30 * DAY_MS,
        sms_per_day_max: 1000,
        media_bytes_max: 200_000,
        media_ttl_ms: 30 * DAY_MS,
        history_ms: 0,
        restricts_app_users: false,
    }
}

/// Returns the message of producer 1 at `position`, with id `m<position>`.
pub fn item(position: u64) -> SendItem {
    SendItem {
        id: format!("m{position}"),
        producer_id: 1,
        position,
        kind: Kind::Text.into(),
        body: Bytes::from_static(b"hello"),
        sent_at_ms: NOON_MS,
        ttl_ms: TTL_MS,
        ..SendItem::default()
    }
}

/// Returns a `SendItem.rejection`.
pub fn session_rejection(code: Code) -> Option<Box<roost_proto::v1::Error>> {
    Some(Box::new(roost_proto::v1::Error {
        code: code.into(),
        retryable: code == Code::Unavailable,
        ..Default::default()
    }))
}

pub fn add(user: &str, name: &str) -> command::Command {
    command::Command::AddDevice(AddDevice {
        user: user.into(),
        name: name.into(),
        key_hash: Bytes::copy_from_slice(name.as_bytes()),
        ..AddDevice::default()
    })
}

pub fn remove_device(user: &str, name: &str) -> command::Command {
    command::Command::RemoveDevice(RemoveDevice {
        user: user.into(),
        name: name.into(),
        ..RemoveDevice::default()
    })
}

pub fn remove_account(user: &str) -> command::Command {
    command::Command::RemoveAccount(RemoveAccount {
        user: user.into(),
        ..RemoveAccount::default()
    })
}

pub fn ack(user: &str, device: u32, incarnation: u64, seq: u64) -> command::Command {
    command::Command::Ack(Ack {
        read: None,
        user: user.into(),
        device,
        cursor: Some(Cursor { incarnation, seq }),
        unreadable: Vec::new(),
    })
}

/// Builds a read mark for a queue in which `from` has sent the first `seq` entries at noon.
pub fn read(user: &str, device: u32, from: &str, seq: u64) -> command::Command {
    command::Command::MarkRead(MarkRead {
        user: user.into(),
        device,
        from: from.into(),
        up_to: cursor_at(seq),
        message_ref: cursor_at(ref_at(seq)),
        ..MarkRead::default()
    })
}

pub fn in_group(group: &str, by: &str, action: change_group::Action) -> command::Command {
    command::Command::ChangeGroup(ChangeGroup {
        group: group.into(),
        requester: by.into(),
        action: Some(action),
    })
}

/// Builds a command that creates a group named "Friends".
pub fn create_group(group: &str, by: &str, add: &[&str]) -> command::Command {
    let edit = GroupEdit {
        name: "Friends".into(),
        add: add.iter().map(ToString::to_string).collect(),
        ..GroupEdit::default()
    };
    in_group(group, by, change_group::Action::Create(edit))
}

/// Builds a member's read mark, up to `seq` in the member's queue and `group_seq` in [`GROUP`].
pub fn read_in_group(user: &str, seq: u64, group_seq: u64) -> command::Command {
    command::Command::MarkRead(MarkRead {
        user: user.into(),
        device: 1,
        from: GROUP.into(),
        up_to: cursor_at(seq),
        message_ref: cursor_at(group_seq),
        has_other_devices: true,
        is_private: false,
    })
}

/// Returns the ref of a sender's `count`th direct message to a user at [`NOON_MS`].
pub fn ref_at(count: u64) -> u64 {
    crate::time::first_ref(NOON_MS) + count - 1
}

pub fn cursor_at(seq: u64) -> Option<Cursor> {
    Some(Cursor {
        incarnation: 1,
        seq,
    })
}

pub fn expire(users: &[&str]) -> command::Command {
    command::Command::Expire(Expire {
        users: users.iter().map(|&user| user.into()).collect(),
    })
}

pub fn send_result(response: &SendResponse) -> Result<Status, Code> {
    match &response.error {
        Some(error) => Err(Error::code(error)),
        None => Ok(response.status()),
    }
}

pub fn receipt(item: OutboxItem) -> Receipt {
    match item.content {
        Some(outbox_item::Content::Receipt(receipt)) => receipt,
        other => panic!("expected a receipt, got {other:?}"),
    }
}

/// Summary of a receipt in the outbox: (recipient, status, `up_to_seq`, expired ranges).
pub type ReceiptSummary = (String, Status, u64, Vec<(u64, u64)>);

pub fn pending_receipts(shard: &Shard) -> Vec<ReceiptSummary> {
    let items = shard.outbox().into_iter();
    items
        .map(|(_, item)| {
            let to = item.to.clone();
            let receipt = receipt(item);
            let expired_ranges = receipt
                .ranges
                .iter()
                .map(|range| (range.first, range.last))
                .collect();
            (to, receipt.status(), receipt.up_to_seq, expired_ranges)
        })
        .collect()
}

/// Returns the watermark for a sender's first `count` messages at [`NOON_MS`].
pub fn delivered(to: &str, count: u64) -> ReceiptSummary {
    (to.into(), Status::Delivered, ref_at(count), vec![])
}

/// Returns the receipt for ranges of a sender's messages, which are counted as in [`ref_at`].
pub fn expired(to: &str, ranges: &[(u64, u64)]) -> ReceiptSummary {
    let ranges = ranges.iter().map(|it| (ref_at(it.0), ref_at(it.1)));
    (to.into(), Status::Expired, 0, ranges.collect())
}

pub fn fill_queue(shard: &mut Shard, positions: std::ops::RangeInclusive<u64>) {
    let send = Send {
        from: "alice".into(),
        device: 1,
        to: "bob".into(),
        items: positions.map(item).collect(),
        ..Send::default()
    };
    for response in shard.send(send) {
        assert_eq!(send_result(&response), Ok(Status::Accepted));
    }
}
