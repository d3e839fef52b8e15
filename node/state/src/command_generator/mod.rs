//! Generates commands of every kind from arbitrary bytes, for the state machine tests: the
//! `commands` fuzz target, the property tests for `shard`, and
//! `tests/it/log_replay_determinism.rs`.
//!
//! Most generated commands are valid, because a rejected command exercises little code. A new
//! command kind or field causes a compile error until this module generates it.

mod inbound;
mod meta;
mod user;

use std::collections::BTreeMap;
use std::ops::Range;
use std::slice::Iter;
use std::sync::LazyLock;

use bytes::Bytes;
use meta::plan;
use prost::Message;
use roost_base::auth::ClusterSecret;
use roost_base::ids::{ReplicaId, ShardId, UserRef};
use roost_proto::storage::change_media::Step;
use roost_proto::storage::command::Command as Kind;
use roost_proto::storage::outbox_item::Content;
use roost_proto::storage::*;
use roost_proto::v1::{self, Cursor};

use crate::shard::read::Reader;
use crate::shard::{Machine as _, Txn, UserShard};
use crate::storage::keys::StatePrefix;
use crate::storage::memory::MemoryStore;
use crate::storage::{Batch as WriteBatch, Store as _};

/// All users and groups that appear in the commands.
pub const USERS: [&str; 7] = [
    "alice",
    "bob",
    PHONE,
    "user.carol",
    "group.a",
    "group.app.b",
    "group.e2e.c",
];

const PHONE: &str = "+4915100000001";
const USER_COUNT: usize = 4;
const NAMES: [&str; 3] = ["phone", "laptop", "tablet"];
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Noon on 2024-10-04 (UTC).
const NOON_MS: u64 = 20_000 * DAY_MS + DAY_MS / 2;
const STATE_PREFIX: StatePrefix = StatePrefix {
    replica: ReplicaId(1),
    generation: 1,
};
const LARGE_VALUES: [u64; 6] = [DAY_MS, NOON_MS, 1 << 32, 1 << 63, u64::MAX - 1, u64::MAX];

/// Limits that are low enough for the generated commands to reach each of them.
const LIMITS: Limits = Limits {
    queue_entries_max: 30,
    queue_bytes_max: 8_000,
    dedup_window_ms: 2 * DAY_MS,
    sender_ids_max: 20,
    producers_max: 2,
    devices_max: 3,
    outbox_rows_max: 12,
    receipt_bytes_max: 500,
    receipt_age_max_ms: 3 * DAY_MS,
    device_idle_max_ms: 2 * DAY_MS,
    sms_per_day_max: 4,
    media_bytes_max: 200_000,
    media_ttl_ms: DAY_MS,
    history_ms: 0,
    restricts_app_users: false,
};

/// All command kinds, repeated according to their weight.
static KINDS: LazyLock<Vec<Kind>> = LazyLock::new(|| {
    let kinds = kinds().into_iter();
    let kinds = kinds.flat_map(|kind| vec![kind.clone(); weight(&kind)]);
    kinds.collect()
});
static CONTENTS: LazyLock<Vec<Content>> =
    LazyLock::new(|| variants(|item: OutboxItem| item.content));
static MEDIA_STEPS: LazyLock<Vec<Step>> =
    LazyLock::new(|| variants(|change: ChangeMedia| change.step));

/// A command with its proposal time, and the cleanup that the leader attaches before it.
pub type Proposed = (u64, Kind, Option<Cleanup>);

/// Returns the state machine of the shard that owns all users in the commands.
#[must_use]
pub fn machine() -> UserShard {
    UserShard {
        shard: ShardId(0),
        shards: 1,
        secret: ClusterSecret::default(),
    }
}

/// Returns all command kinds, with default content.
#[must_use]
pub fn kinds() -> Vec<Kind> {
    variants(|command: Command| command.command)
}

/// Generates a log of commands from `bytes`, each with its proposal time. The log starts by
/// creating accounts, a group and a cluster, and ends when the bytes run out or it has
/// `commands_max` commands.
#[must_use]
pub fn generate_log(bytes: &[u8], commands_max: usize) -> Vec<Proposed> {
    let mut generator = Generator {
        bytes: bytes.iter(),
        now_ms: NOON_MS,
        state: MemoryStore::new(),
        user_row: User::default(),
        positions: BTreeMap::new(),
        message_count: 0,
        inbound_number: 0,
        pin_requests: Vec::new(),
    };
    let mut log: Vec<_> = initial_commands()
        .into_iter()
        .map(|kind| (NOON_MS, kind, None))
        .collect();
    log.iter()
        .for_each(|initial_command| generator.apply(initial_command));
    while log.len() < commands_max && !generator.bytes.as_slice().is_empty() {
        // Many commands share a timestamp, so that they can be split into batches in different
        // ways.
        if generator.byte() < 8 {
            generator.now_ms += u64::from(generator.byte()) * HOUR_MS / 8;
        }
        let command = generator.command();
        let cleanup = generator.rarely_with(|it| Some(it.cleanup()));
        let next = (generator.now_ms, command, cleanup);
        generator.apply(&next);
        log.push(next);
    }
    log
}

/// Removes up to `size` commands with the same timestamp from the front of a log, and returns them
/// as a batch.
pub fn next_batch(log: &mut &[Proposed], size: usize) -> Option<Batch> {
    let rest = *log;
    let time_ms = rest.first()?.0;
    // A cleanup is applied first, so it starts a batch.
    let followers = rest[1..]
        .iter()
        .take_while(|it| it.0 == time_ms && it.2.is_none());
    let same_time_count = 1 + followers.count();
    let (batch, remaining) = rest.split_at(same_time_count.min(size));
    *log = remaining;
    let commands = batch.iter().map(|(_, kind, _)| Command {
        command: Some(kind.clone()),
    });
    // History is enabled for three days out of five.
    let history_ms = if time_ms / DAY_MS % 5 < 2 { 0 } else { DAY_MS };
    Some(Batch {
        shards: 1,
        time_ms,
        time_ahead_ms: 0,
        // Without a step, nearly every gap is an outage.
        clock_step_ms: [0, DAY_MS, DAY_MS, 2 * DAY_MS][(time_ms / HOUR_MS % 4) as usize],
        limits: Some(Limits {
            history_ms,
            restricts_app_users: time_ms / DAY_MS % 4 == 3,
            ..LIMITS
        }),
        feature_level: roost_base::versions::FEATURE_LEVEL,
        commands: commands.collect(),
        cleanup: rest[0].2.clone(),
    })
}

/// Returns every variant of a message's only `oneof`, with default content. Relies on protobuf
/// decoding an empty field as its default.
fn variants<M: Message + Default, V>(variant: fn(M) -> Option<V>) -> Vec<V> {
    /// A range that covers the field numbers of all of Roost's protobuf messages.
    const FIELDS: Range<usize> = 1..256;
    const VARINT: usize = 0;
    const LENGTH_DELIMITED: usize = 2;
    let keys = FIELDS.flat_map(|field| [VARINT, LENGTH_DELIMITED].map(|kind| field << 3 | kind));
    let decoded_variants = keys.filter_map(|key| {
        let mut message = Vec::new();
        prost::encode_length_delimiter(key, &mut message).ok()?;
        message.push(0);
        variant(M::decode(&message[..]).ok()?)
    });
    decoded_variants.collect()
}

fn weight(kind: &Kind) -> usize {
    match kind {
        Kind::Send(_) => 24,
        Kind::Ack(_) | Kind::Inbound(_) => 10,
        Kind::AddDevice(_) | Kind::ChangeGroup(_) | Kind::ChangeMedia(_) => 6,
        Kind::RemoveAccount(_) => 1,
        _ => 2,
    }
}

/// Returns commands that create accounts for all but the last user, a plain and an encrypted
/// group, and a single-node cluster.
fn initial_commands() -> Vec<Kind> {
    let add_device = |user: &&str| {
        Kind::AddDevice(AddDevice {
            user: (*user).to_owned(),
            name: NAMES[0].to_owned(),
            key_hash: vec![7; 32].into(),
            record: vec![7; usize::from(["bob", PHONE].contains(user))].into(),
            ..AddDevice::default()
        })
    };
    let groups = [("group.a", "alice"), ("group.e2e.c", "bob")].map(|(group, requester)| {
        Kind::ChangeGroup(ChangeGroup {
            group: group.to_owned(),
            requester: requester.to_owned(),
            action: Some(change_group::Action::Create(GroupEdit {
                add: vec!["bob".to_owned(), PHONE.to_owned()],
                ..GroupEdit::default()
            })),
        })
    });
    let cluster = Kind::Bootstrap(Bootstrap { plan: Some(plan()) });
    let devices = USERS[..USER_COUNT - 1].iter().map(add_device);
    devices.chain(groups).chain([cluster]).collect()
}

/// Generates commands, tracking the state needed to keep later commands valid.
struct Generator<'a> {
    bytes: Iter<'a, u8>,
    /// Proposal time of the next command.
    now_ms: u64,
    /// State after applying the commands so far.
    state: MemoryStore,
    /// Row of the most recently chosen user.
    user_row: User,
    /// Last position per (sender, device, recipient, producer).
    positions: BTreeMap<(String, u32, String, u64), u64>,
    /// Number of messages generated so far.
    message_count: u64,
    /// Number of the last outbox row from another shard.
    inbound_number: u64,
    /// Hash and time of each PIN request.
    pin_requests: Vec<(Bytes, u64)>,
}

/// Value generators.
impl Generator<'_> {
    fn apply(&mut self, command: &Proposed) {
        let batch = next_batch(&mut std::slice::from_ref(command), 1);
        let mut txn = Txn::new(&self.state, STATE_PREFIX);
        let apply_result = machine().apply(&mut txn, &batch.unwrap_or_default());
        apply_result.expect("the store should not be corrupt");
        let result = self.state.write(WriteBatch(txn.into_ops()));
        result.expect("the store should not be corrupt");
    }

    /// Returns the next input byte, or 0 once the input is exhausted.
    fn byte(&mut self) -> u8 {
        self.bytes.next().copied().unwrap_or(0)
    }

    fn choose<T: Clone>(&mut self, list: &[T]) -> T {
        list[usize::from(self.byte()) % list.len()].clone()
    }

    fn flag(&mut self) -> bool {
        self.byte() % 2 == 1
    }

    fn rarely(&mut self) -> bool {
        self.byte() >= 224
    }

    /// Returns the result of `value` with probability 1/8, otherwise the default.
    fn rarely_with<T: Default>(&mut self, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.rarely() {
            value(self)
        } else {
            T::default()
        }
    }

    /// Returns the result of `value` with probability 1/4, otherwise the default.
    fn sometimes_with<T: Default>(&mut self, value: impl FnOnce(&mut Self) -> T) -> T {
        if self.byte().is_multiple_of(4) {
            value(self)
        } else {
            T::default()
        }
    }

    /// Returns a number below `limit`, which should not be much greater than 256.
    fn number_below(&mut self, limit: u64) -> u64 {
        u64::from(self.byte()) * limit / 256
    }

    /// Returns `usual_value` most of the time, otherwise a small or very large number.
    fn usually(&mut self, usual_value: u64) -> u64 {
        match self.byte() {
            0..=239 => usual_value,
            small @ 240..=247 => u64::from(small % 8),
            large => LARGE_VALUES[usize::from(large) % LARGE_VALUES.len()],
        }
    }

    fn account(&mut self) -> String {
        let name = self.choose(&USERS[..USER_COUNT]);
        let row = Reader::new(&self.state, STATE_PREFIX).user(UserRef::new(name));
        self.user_row = row
            .expect("the store should not be corrupt")
            .unwrap_or_default();
        name.to_owned()
    }

    fn accounts(&mut self) -> Vec<String> {
        (0..self.byte() % 3).map(|_| self.account()).collect()
    }

    fn group(&mut self) -> String {
        self.choose(&["group.a", "group.a", "group.e2e.c", "group.b"])
            .to_owned()
    }

    fn user_or_group(&mut self) -> String {
        match self.byte() % 4 {
            0 => self.group(),
            _ => self.account(),
        }
    }

    /// Returns a group member, with the member number that they would have if no member had left.
    fn member(&mut self) -> Recipient {
        let index = usize::from(self.byte()) % USER_COUNT;
        Recipient {
            left_ms: 0,
            keys_digest: self.rarely_with(|it| it.now_ms),
            wrapped_keys: self.rarely_with(Self::body),
            owner_since_ms: self.rarely_with(|it| it.now_ms),
            user: USERS[index].to_owned(),
            member_number: self.usually(index as u64 + 1),
            joined_at: self.rarely_with(Self::cursor),
        }
    }

    /// Returns a device, usually one that belongs to the most recently chosen user.
    fn device(&mut self) -> u32 {
        let devices: Vec<_> = self
            .user_row
            .devices
            .iter()
            .map(|device| device.device)
            .collect();
        if devices.is_empty() || self.rarely() {
            self.choose(&[1, 2, 3])
        } else {
            self.choose(&devices)
        }
    }

    /// Returns a `by_device` value: one of the user's devices, or 0 for an administrator.
    fn by_device(&mut self) -> u32 {
        match self.byte() % 4 {
            0 => 0,
            _ => self.device(),
        }
    }

    fn device_name(&mut self) -> DeviceRef {
        DeviceRef {
            user: self.account(),
            device: self.device(),
        }
    }

    fn name(&mut self) -> String {
        self.choose(&NAMES).to_owned()
    }

    fn hash(&mut self) -> Bytes {
        vec![self.byte() % 3; 32].into()
    }

    /// Returns a device record, or nothing for a device without encryption.
    fn record(&mut self) -> Bytes {
        if self.flag() {
            self.hash()
        } else {
            Bytes::new()
        }
    }

    /// Returns a hash that is usually empty.
    fn optional_hash(&mut self) -> Bytes {
        self.sometimes_with(Self::hash)
    }

    /// Returns an item name or, rarely, an empty name, which refers to the topic itself.
    fn item_name(&mut self) -> String {
        if self.rarely() {
            String::new()
        } else {
            self.name()
        }
    }

    fn body(&mut self) -> Bytes {
        vec![b'x'; usize::from(self.byte())].into()
    }

    /// Returns a plausible queue cursor, assuming that the messages so far were spread evenly
    /// across users.
    fn cursor(&mut self) -> Option<Cursor> {
        let likely_seq = match self.flag() {
            true => self.number_below(self.message_count / USER_COUNT as u64 + 8),
            // The ref of a recent direct message.
            false => crate::time::first_ref(self.now_ms) + self.number_below(4),
        };
        Some(Cursor {
            incarnation: self.usually(1),
            seq: self.usually(likely_seq),
        })
    }

    /// Returns a cursor up to `last_seq` in the queue of the most recently chosen user.
    fn own_cursor(&mut self, last_seq: u64) -> Option<Cursor> {
        let likely_seq = self.number_below(last_seq + 1);
        Some(Cursor {
            incarnation: self.usually(self.user_row.incarnation),
            seq: self.usually(likely_seq),
        })
    }

    fn range(&mut self) -> v1::Range {
        let first = 1 + self.number_below(self.message_count + 8);
        v1::Range {
            first,
            last: first + self.number_below(4),
        }
    }

    /// Returns the next scheduled jobs, some of which may not be due yet.
    fn jobs(&mut self) -> Vec<JobId> {
        let due_by_ms = self.now_ms + self.choose(&[0, 0, DAY_MS, 30 * DAY_MS]);
        let jobs = Reader::new(&self.state, STATE_PREFIX).due_jobs(due_by_ms, None, 32);
        let jobs = jobs.expect("the store should not be corrupt").into_iter();
        jobs.map(|(id, _)| id).collect()
    }
}

/// Command generators.
impl Generator<'_> {
    fn command(&mut self) -> Kind {
        match self.choose(&KINDS) {
            Kind::Send(_) => Kind::Send(self.send()),
            Kind::Ack(_) => Kind::Ack(self.ack()),
            Kind::MarkRead(_) => Kind::MarkRead(self.read()),

            Kind::AddDevice(_) => Kind::AddDevice(self.add_device()),
            Kind::PublishKeys(_) => Kind::PublishKeys(roost_proto::storage::PublishKeys {
                user: self.account(),
                by_device: self.by_device(),
                record: self.record(),
            }),
            Kind::RemoveDevice(_) => Kind::RemoveDevice(self.remove_device()),
            Kind::RemoveAccount(_) => Kind::RemoveAccount(self.remove_account()),
            Kind::Expire(_) => Kind::Expire(Expire {
                users: USERS.map(str::to_owned).to_vec(),
            }),
            Kind::Trim(_) => Kind::Trim(Trim {
                user: self.user_or_group(),
            }),
            Kind::Inbound(_) => Kind::Inbound(self.inbound()),
            Kind::OutboxTrim(_) => Kind::OutboxTrim(self.outbox_trim()),
            Kind::SweepDedupEntries(SweepDedupEntries {}) => {
                Kind::SweepDedupEntries(SweepDedupEntries {})
            }
            Kind::RequestPin(_) => Kind::RequestPin(self.request_pin()),
            Kind::ReserveSms(_) => Kind::ReserveSms(ReserveSms {
                request_id: 1 + self.number_below(4),
                is_refund: self.rarely(),
            }),
            Kind::ChargeLookups(_) => Kind::ChargeLookups(ChargeLookups {
                user: self.account(),
                recipient_hashes: {
                    let first = 1_000 * self.number_below(4);
                    (first..first + self.choose(&[0, 1, 1_100])).collect()
                },
                force: self.flag(),
            }),
            Kind::Register(_) => Kind::Register(self.register()),
            Kind::CreateLinkCode(_) => Kind::CreateLinkCode(self.create_link()),
            Kind::RenameDevice(_) => Kind::RenameDevice(self.rename_device()),
            Kind::TouchDevice(_) => Kind::TouchDevice(self.touch_device()),
            Kind::SetBlocked(_) => Kind::SetBlocked(self.set_blocked()),
            Kind::SetRegistrationLock(_) => Kind::SetRegistrationLock(self.set_lock()),
            Kind::Suspend(_) => Kind::Suspend(Suspend {
                user: self.account(),
                suspended: self.rarely(),
            }),
            Kind::SetPeer(_) => Kind::SetPeer(self.set_peer()),
            Kind::SubmitReport(_) => Kind::SubmitReport(self.submit_report()),
            Kind::RemoveAllDevices(_) => Kind::RemoveAllDevices(RemoveAllDevices {
                user: self.account(),
            }),
            Kind::DeleteMessage(_) => Kind::DeleteMessage(DeleteMessage {
                from: self.account(),
                to: self.account(),
                seq: self.number_below(8),
            }),
            Kind::WithdrawMessages(_) => Kind::WithdrawMessages(WithdrawMessages {
                user: self.account(),
            }),
            Kind::ReplayLockout(_) => Kind::ReplayLockout(ReplayLockout {
                suspended: self.flag().then(|| self.rarely()),
                user: self.account(),
                user_hash: vec![self.byte() % 2; 16].into(),
                tokens: Some(RevokedTokens {
                    issued_before_ms: self.usually(self.now_ms),
                    hashes: vec![self.number_below(4)],
                }),
            }),
            Kind::RunJob(_) => Kind::RunJob(RunJob { jobs: self.jobs() }),
            Kind::FinishJob(_) => Kind::FinishJob(self.finish_job()),
            Kind::MergeChatStates(_) => Kind::MergeChatStates(self.merge_chat_states()),
            Kind::SetContact(_) => Kind::SetContact(self.set_contact()),
            Kind::Subscribe(_) => Kind::Subscribe(self.subscribe()),
            Kind::SetProfile(_) => Kind::SetProfile(self.set_profile()),
            Kind::Publish(_) => Kind::Publish(self.publish()),
            Kind::Retract(_) => Kind::Retract(self.retract()),
            Kind::ChangeGroup(_) => Kind::ChangeGroup(self.change_group()),
            Kind::SetPushTarget(_) => Kind::SetPushTarget(self.set_push()),
            Kind::WakeDevices(_) => Kind::WakeDevices(WakeDevices {
                devices: vec![self.device_name(), self.device_name()],
                attached_users: self.rarely_with(Self::accounts),
            }),
            Kind::ChangeMedia(_) => Kind::ChangeMedia(self.change_media()),
            Kind::AddAppUser(_) => Kind::AddAppUser(self.add_app_user()),
            Kind::ChangeService(_) => Kind::ChangeService(self.change_service()),
            Kind::Bootstrap(_) => Kind::Bootstrap(Bootstrap { plan: Some(plan()) }),
            Kind::UpdateNode(_) => Kind::UpdateNode(UpdateNode {
                node: Some(self.node()),
            }),
            Kind::JoinNode(_) => Kind::JoinNode(JoinNode {
                node: Some(self.node()),
            }),
            Kind::SetNodeState(_) => Kind::SetNodeState(self.set_node_state()),
            Kind::RetireNode(_) => Kind::RetireNode(RetireNode {
                node: self.node().id,
            }),
            Kind::StartMove(_) => Kind::StartMove(self.start_move()),
            Kind::CancelMove(_) => Kind::CancelMove(self.cancel_move()),
            Kind::FinishMove(_) => Kind::FinishMove(self.finish_move()),
            Kind::PreferLeader(_) => Kind::PreferLeader(self.prefer_leader()),
            Kind::RecoverShard(_) => Kind::RecoverShard(self.recover_shard()),
            Kind::PauseMoves(_) => Kind::PauseMoves(PauseMoves {
                paused: self.flag(),
            }),
            Kind::CheckConsistency(CheckConsistency {}) => {
                Kind::CheckConsistency(CheckConsistency {})
            }
            Kind::PauseTrimming(_) => Kind::PauseTrimming(PauseTrimming {
                snapshot_id: self.choose(&[1, 2]),
                duration_ms: self.choose(&[0, 1, 60_000]),
            }),
            Kind::SetShardTarget(_) => Kind::SetShardTarget(SetShardTarget {
                shards: self.choose(&[0, 4, u32::MAX]),
            }),
            Kind::AddShard(_) => Kind::AddShard(AddShard {
                shard: self.number_below(5) as u32,
                replicas: self.recover_shard().replicas,
            }),
            // A valid split would move users away from the single shard. Splits have their own
            // tests.
            Kind::Split(_) => Kind::Split(Split {
                child: self.choose(&[0, 2, 3, u32::MAX]),
            }),
            Kind::RaiseFeatureLevel(_) => Kind::RaiseFeatureLevel(self.raise_level()),
            Kind::RecordBackup(_) => Kind::RecordBackup(RecordBackup {
                backup_ms: self.now_ms,
            }),
            Kind::RotateAdminToken(_) => Kind::RotateAdminToken(self.rotate_admin_token()),
        }
    }
}
