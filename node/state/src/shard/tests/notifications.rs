//! Notifications mirror what is unread. Random chats run against a model that tracks each message,
//! while Bob's phone sleeps and he uses his laptop.

use proptest::prelude::*;
use roost_proto::storage::command::Command;
use roost_proto::storage::{
    DeviceRef, MarkRead, MergeChatStates, PushKind, RunJob, SendItem, SetBlocked, WakeDevices,
};
use roost_proto::v1::{ChatState, Flag, Reference, Relation};

use super::push::{due_pushes, finish_job, shard_with_push_token};
use crate::testing::shard_fixture::*;

const PHONE: u32 = 1;
const LAPTOP: u32 = 2;
const STRANGER: &str = "+15550009";
/// Each chat's author, and the group if it is one. A name is that of a service account, which needs
/// no acceptance.
const CHATS: [(&str, Option<&str>); 3] =
    [("alice", None), (STRANGER, None), ("alice", Some(GROUP))];

const GRACE_MS: u64 = 5_000;
const SILENT_DELAY_MS: u64 = 3_000;
const SILENT_INTERVAL_MS: u64 = 20 * 60_000;
const ALERT_INTERVAL_MAX_MS: u64 = 64 * 60_000;

#[derive(Clone, Copy, Debug)]
enum Step {
    Post {
        ttl_ms: u64,
    },
    PostData,
    /// Edits or deletes a message, counted from the newest.
    Revise(Relation, usize),
    /// Reads or clears all but this many messages.
    Read(usize, bool),
    Clear(usize),
    Mute(bool),
    Block,
    SyncPhone,
    Wait(u64),
}

fn step() -> impl Strategy<Value = Step> {
    use prop::sample::select;
    prop_oneof![
        8 => select(&[TTL_MS, TTL_MS, TTL_MS, 3_600_000]).prop_map(|ttl_ms| Step::Post { ttl_ms }),
        1 => Just(Step::PostData),
        6 => (select(&[Relation::Edit, Relation::Deletion]), 0..3_usize)
            .prop_map(|(relation, index)| Step::Revise(relation, index)),
        4 => (0..2_usize, any::<bool>())
            .prop_map(|(kept, is_private)| Step::Read(kept, is_private)),
        1 => (0..2_usize).prop_map(Step::Clear),
        1 => prop::bool::weighted(0.3).prop_map(Step::Mute),
        1 => Just(Step::Block),
        3 => Just(Step::SyncPhone),
        9 => select(&[1, 2_000, 4_000, 4_000, 20_000, 900_000, 4_000_000]).prop_map(Step::Wait),
    ]
}

struct Message {
    chat: (&'static str, Option<&'static str>),
    seq: u64,
    ref_seq: u64,
    arrived_ms: u64,
    expires_ms: u64,
    /// Whether it deserves a notification.
    is_unread: bool,
    is_fetched: bool,
    is_alerted: bool,
}

impl Message {
    fn awaits_alert(&self, now_ms: u64) -> bool {
        self.is_unread && !self.is_fetched && !self.is_alerted && now_ms < self.expires_ms
    }
}

struct Run {
    shard: Shard,
    is_laptop_attached: bool,
    messages: Vec<Message>,
    sent_count: u64,
    muted: Vec<&'static str>,
    /// Whether the phone has ignored an alert.
    is_unresponsive: bool,
    /// The first time that the phone became outdated through others, and through the stranger.
    outdated_ms: [Option<u64>; 2],
    /// The time of each silent push, and whether only the stranger had caused it.
    silent_pushes: Vec<(u64, bool)>,
}

impl Run {
    fn new(is_laptop_attached: bool) -> Self {
        let mut shard = shard_with_push_token();
        shard.add("bob", "laptop");
        shard
            .execute(create_group(GROUP, "alice", &["bob"]))
            .unwrap();
        shard.drain_outbox();
        Self {
            shard,
            is_laptop_attached,
            messages: Vec::new(),
            sent_count: 0,
            muted: Vec::new(),
            is_unresponsive: false,
            outdated_ms: [None; 2],
            silent_pushes: Vec::new(),
        }
    }

    fn step(&mut self, chat: (&'static str, Option<&'static str>), step: Step) {
        let (name, now_ms) = (chat.1.unwrap_or(chat.0), self.shard.now_ms);
        let messages = self.messages.iter().rev().filter(|it| it.chat == chat);
        let newest_first = Vec::from_iter(messages.map(|it| (it.seq, it.ref_seq)));
        let mut state = ChatState {
            chat: name.into(),
            ..ChatState::default()
        };
        match step {
            Step::Post { ttl_ms } => {
                let ref_seq = self.send(chat, SendItem { ttl_ms, ..item(1) });
                self.messages.push(Message {
                    chat,
                    seq: self.last_seq(),
                    ref_seq,
                    arrived_ms: now_ms,
                    expires_ms: now_ms + ttl_ms,
                    is_unread: !self.muted.contains(&name),
                    is_fetched: false,
                    is_alerted: false,
                });
            }
            Step::PostData => {
                self.send(
                    chat,
                    SendItem {
                        is_hidden: true,
                        ..item(1)
                    },
                );
                if !name.starts_with('+') && !self.muted.contains(&name) {
                    self.outdated_ms[0].get_or_insert(now_ms);
                }
            }
            Step::Revise(relation, index)
                if let Some(&(seq, ref_seq)) = newest_first.get(index) =>
            {
                let target = Reference {
                    relation: relation.into(),
                    author: chat.0.into(),
                    message_ref: cursor_at(ref_seq),
                };
                self.send(
                    chat,
                    SendItem {
                        relates_to: Some(target.into()),
                        ..item(1)
                    },
                );
                self.change(
                    name,
                    seq..=seq,
                    relation == Relation::Edit,
                    name == STRANGER,
                );
            }
            Step::Read(kept, is_private) if let Some(&(seq, ref_seq)) = newest_first.get(kept) => {
                self.shard.ack("bob", LAPTOP, seq).unwrap();
                self.execute(Command::MarkRead(MarkRead {
                    user: "bob".into(),
                    device: LAPTOP,
                    from: name.into(),
                    up_to: cursor_at(seq),
                    message_ref: cursor_at(ref_seq),
                    has_other_devices: true,
                    is_private,
                }));
                self.change(name, 0..=seq, false, false);
            }
            Step::Clear(kept) if let Some(&(seq, _)) = newest_first.get(kept) => {
                state.cleared_entries = cursor_at(seq);
                self.merge(state);
                self.change(name, 0..=seq, false, false);
            }
            Step::Mute(is_set) => {
                state.muted = Some(Flag {
                    is_set,
                    changed_ms: self.last_seq(),
                });
                self.merge(state);
                self.muted.retain(|it| *it != name);
                if is_set {
                    self.muted.push(name);
                    self.change(name, 0..=u64::MAX, false, false);
                }
            }
            Step::Block if name == STRANGER => {
                for blocked in [true, false] {
                    let (user, peer) = ("bob".into(), name.into());
                    self.execute(Command::SetBlocked(SetBlocked {
                        user,
                        by_device: LAPTOP,
                        peer,
                        blocked,
                    }));
                }
                self.change(name, 0..=u64::MAX, false, false);
            }
            Step::SyncPhone => {
                self.shard.ack("bob", PHONE, self.last_seq()).unwrap();
                self.messages.iter_mut().for_each(|it| it.is_fetched = true);
                (self.is_unresponsive, self.outdated_ms) = (false, [None; 2]);
            }
            Step::Wait(duration_ms) => self.serve_until(now_ms + duration_ms),
            Step::Revise(..) | Step::Read(..) | Step::Clear(_) | Step::Block => {}
        }
        self.serve_until(self.shard.now_ms);
    }

    /// Records a change to some of a chat's messages.
    fn change(
        &mut self,
        name: &str,
        seqs: std::ops::RangeInclusive<u64>,
        stays_unread: bool,
        is_by_stranger: bool,
    ) {
        for message in &mut self.messages {
            let is_in_chat = message.chat.1.unwrap_or(message.chat.0) == name;
            if is_in_chat && seqs.contains(&message.seq) && message.is_unread {
                message.is_unread = stays_unread;
                if message.is_fetched || message.is_alerted {
                    self.outdated_ms[usize::from(is_by_stranger)].get_or_insert(self.shard.now_ms);
                }
            }
        }
    }

    /// Acts as the leader and the push service.
    fn serve_until(&mut self, end_ms: u64) {
        loop {
            let jobs = self.shard.reader().due_jobs(end_ms, None, 1).unwrap();
            let next = jobs.first().map(|it| it.0);
            self.shard.now_ms = next.map_or(end_ms, |id| id.due_ms.max(self.shard.now_ms));
            self.check_deadlines();
            let Some(id) = next else { return };
            match due_pushes(&self.shard).into_iter().find(|it| it.0 == id) {
                Some((_, push)) => {
                    self.check_push(push.kind());
                    finish_job(&mut self.shard, id, 0, false);
                    self.wake();
                }
                None => self.execute(Command::RunJob(RunJob { jobs: vec![id] })),
            }
        }
    }

    /// Checks that a push has a reason, and stays within the limits.
    fn check_push(&mut self, kind: PushKind) {
        let now_ms = self.shard.now_ms;
        if kind == PushKind::Alert {
            let grace_ms = if self.is_laptop_attached { GRACE_MS } else { 0 };
            let is_due =
                |it: &Message| it.awaits_alert(now_ms) && it.arrived_ms + grace_ms <= now_ms;
            assert!(
                self.messages.iter().any(is_due),
                "an alert has nothing new to show"
            );
            self.messages.iter_mut().for_each(|it| it.is_alerted = true);
            self.is_unresponsive = true;
            return;
        }
        let causes = std::mem::take(&mut self.outdated_ms);
        assert_ne!(causes, [None; 2], "a silent push has no reason");
        self.silent_pushes.push((now_ms, causes[0].is_none()));
        for (count, (time_ms, _)) in (1..).zip(self.silent_pushes.iter().rev()) {
            assert!(
                count <= 3 + (now_ms - time_ms) / SILENT_INTERVAL_MS,
                "too many silent pushes"
            );
        }
    }

    /// Checks that no push is overdue.
    fn check_deadlines(&self) {
        let now_ms = self.shard.now_ms;
        let alert_delay_ms = u64::from(self.is_laptop_attached) * 2 * GRACE_MS
            + u64::from(self.is_unresponsive) * ALERT_INTERVAL_MAX_MS;
        for message in self.messages.iter().filter(|it| it.awaits_alert(now_ms)) {
            assert!(
                now_ms <= message.arrived_ms + alert_delay_ms,
                "an alert is overdue"
            );
        }
        // Whatever the stranger does, two pushes per hour are sent without waiting for the budget.
        let is_recent = |it: &&(u64, bool)| !it.1 && it.0 + 3 * SILENT_INTERVAL_MS > now_ms;
        let is_limited = self.silent_pushes.iter().filter(is_recent).count() >= 2;
        let delays_ms =
            [u64::from(is_limited), 3].map(|it| it * SILENT_INTERVAL_MS + SILENT_DELAY_MS);
        for (since_ms, delay_ms) in self.outdated_ms.into_iter().zip(delays_ms) {
            assert!(
                since_ms.is_none_or(|it| now_ms <= it + delay_ms),
                "a silent push is overdue"
            );
        }
    }

    fn send(&mut self, (from, group): (&str, Option<&str>), item: SendItem) -> u64 {
        self.sent_count += 1;
        let item = SendItem {
            id: format!("m{}", self.sent_count),
            producer_id: self.sent_count,
            ..item
        };
        let ref_seq = self.shard.accept(from, group.unwrap_or("bob"), item);
        self.wake();
        let outbox = roost_base::ids::ShardId(0).copy_outbox();
        if group.is_some() {
            self.shard
                .apply_one(inbound(outbox, self.shard.outbox_of(outbox)));
            self.wake();
        }
        self.shard.drain_outbox();
        ref_seq
    }

    fn merge(&mut self, state: ChatState) {
        self.execute(Command::MergeChatStates(MergeChatStates {
            user: "bob".into(),
            by_device: LAPTOP,
            chats: vec![state],
        }));
    }

    fn execute(&mut self, command: Command) {
        assert_eq!(self.shard.execute(command), Ok(false));
        self.wake();
    }

    /// Schedules the pushes that the last command has asked for.
    fn wake(&mut self) {
        if !self.shard.effects.push_candidates.is_empty() {
            self.shard.apply_one(Command::WakeDevices(WakeDevices {
                devices: vec![DeviceRef {
                    user: "bob".into(),
                    device: PHONE,
                }],
                attached_users: Vec::from_iter(self.is_laptop_attached.then(|| "bob".into())),
            }));
        }
    }

    fn last_seq(&self) -> u64 {
        self.shard.user("bob").queue.last_seq()
    }
}

proptest! {
    /// Each chat has at most 8 unread messages, up to which the shard tracks them one by one.
    #[test]
    fn notifications_mirror_what_is_unread(
        is_laptop_attached: bool,
        steps in prop::collection::vec((prop::sample::select(&CHATS), step()), 1..60),
    ) {
        let mut run = Run::new(is_laptop_attached);
        for (chat, step) in steps {
            let unread = run.messages.iter().filter(|it| it.chat == chat && it.is_unread);
            if unread.count() < 8 || !matches!(step, Step::Post { .. }) {
                run.step(chat, step);
            }
        }
        run.serve_until(run.shard.now_ms + 2 * ALERT_INTERVAL_MAX_MS);
    }
}

/// Neither a busy group nor a crowd of strangers makes the shard lose track of a quiet chat.
#[test]
fn bounded_alerts_still_retract_and_withdraw() {
    let [quiet, _, busy] = CHATS;
    let post = Step::Post { ttl_ms: TTL_MS };
    let mut run = Run::new(true);
    run.step(quiet, post);
    for number in 0..50 {
        run.step(busy, post);
        run.step((format!("+155510{number:02}").leak(), None), post);
    }
    assert_eq!(run.shard.user("bob").push.alerts.len(), 32);
    run.step(quiet, Step::SyncPhone);
    for (chat, step) in [
        (quiet, Step::Revise(Relation::Deletion, 0)),
        (busy, Step::Revise(Relation::Deletion, 25)),
        (busy, Step::Read(0, false)),
    ] {
        run.step(chat, step);
        run.step(chat, Step::Wait(60_000));
    }
    assert_eq!(run.silent_pushes.len(), 3);
    (0..20).for_each(|_| run.step(busy, post));
    run.step(busy, Step::Read(0, false));
    run.step(busy, Step::Wait(60_000));
}
