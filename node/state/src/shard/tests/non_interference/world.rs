//! One history: a shard, its leader's background work, and the memory of its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use roost_base::ids::{ShardId, UserRef};
use roost_proto::peer::AccountState;
use roost_proto::storage::command::Command;
use roost_proto::storage::outcome::Outcome;
use roost_proto::storage::{DeviceRef, Expire, OutboxTrim, RunJob, Trim, WakeDevices};
use roost_proto::v1::{Code, Cursor};

use super::actions::Action;
use super::allowed::Role;
use crate::shard::is_external;
use crate::shard::read::authorized_queries;
use crate::testing::shard_fixture::{Shard, inbound};

pub(super) type Name = &'static str;

/// Queue seq and ref of the last visible message, by user and chat.
pub(super) type Received = BTreeMap<(Name, String), (u64, Cursor)>;

/// An accepted message, as its sender remembers it.
#[derive(Clone)]
pub(super) struct Sent {
    pub(super) from: Name,
    pub(super) to: Name,
    pub(super) id: String,
    pub(super) action: Action,
    pub(super) message_ref: Cursor,
    pub(super) is_private: bool,
}

pub(super) struct World {
    pub(super) shard: Shard,
    /// Unset until a new owner has registered.
    pub(super) observer: Option<(Name, Role)>,
    /// The observations, by step and channel.
    pub(super) seen: BTreeMap<(u32, &'static str), Vec<String>>,
    pub(super) step: u32,
    /// The victim's export, which shows that two histories differ.
    pub(super) secrets: Vec<String>,
    /// Whether the current action is private.
    pub(super) is_private: bool,
    pub(super) sent: Vec<Sent>,
    pub(super) received: Received,
    /// Ids of the messages whose delivery the observer may see. Private acks and read marks
    /// stop before them.
    pub(super) watched_ids: BTreeSet<String>,
    /// `Welcome.owner_since_ms` of the observer.
    pub(super) owner_since_ms: u64,
    /// Devices that the leader is about to wake.
    push_candidates: Vec<DeviceRef>,
}

impl World {
    pub(super) fn new(shard: Shard) -> Self {
        Self {
            shard,
            observer: None,
            seen: BTreeMap::new(),
            step: 0,
            secrets: Vec::new(),
            is_private: false,
            sent: Vec::new(),
            received: BTreeMap::new(),
            watched_ids: BTreeSet::new(),
            owner_since_ms: 0,
            push_candidates: Vec::new(),
        }
    }

    /// Returns the user's role if they are the observer.
    pub(super) fn role(&self, user: &str) -> Option<Role> {
        self.observer
            .filter(|(name, _)| *name == user)
            .map(|(_, role)| role)
    }

    pub(super) fn account(&self, user: &str) -> AccountState {
        let secret = &self.shard.machine.secret;
        authorized_queries::account(&self.shard.reader(), secret, UserRef::new(user)).unwrap()
    }

    pub(super) fn record(&mut self, channel: &'static str, value: impl Debug) {
        let values = self.seen.entry((self.step, channel)).or_default();
        values.push(format!("{value:?}"));
    }

    /// Applies a user's command, and records the outcome if they are the observer.
    pub(super) fn request(
        &mut self,
        user: Name,
        channel: &'static str,
        command: Command,
    ) -> Outcome {
        let outcome = self.apply(command);
        if let Outcome::Rejected(error) = &outcome {
            assert_ne!(error.code(), Code::Invalid, "{channel}: {}", error.message);
        }
        match self.role(user).map(|role| role.outcome(outcome.clone())) {
            Some(Outcome::Send(send)) => {
                for response in send.responses {
                    self.record(channel, (response, send.has_no_account));
                }
            }
            Some(outcome) => self.record(channel, outcome),
            None => {}
        }
        outcome
    }

    pub(super) fn advance(&mut self, duration_ms: u64) {
        self.shard.step_clock(duration_ms);
        self.settle();
    }

    /// Does the leader's background work until none is due.
    pub(super) fn settle(&mut self) {
        for _ in 0..100 {
            let commands = self.due_commands();
            if commands.is_empty() {
                return;
            }
            for command in commands {
                self.apply(command);
            }
        }
        panic!("the background work does not end");
    }

    fn due_commands(&mut self) -> Vec<Command> {
        let mut commands = Vec::new();
        if !self.push_candidates.is_empty() {
            let devices = std::mem::take(&mut self.push_candidates);
            commands.push(Command::WakeDevices(WakeDevices {
                devices,
                ..WakeDevices::default()
            }));
        }
        for outbox in [ShardId(0).receipt_outbox(), ShardId(0).copy_outbox()] {
            let rows = self.shard.outbox_of(outbox);
            if let Some(&(number, _)) = rows.last() {
                let destination = outbox.0;
                commands.push(inbound(outbox, rows));
                commands.push(Command::OutboxTrim(OutboxTrim {
                    destination,
                    number,
                }));
            }
        }
        let (reader, now_ms) = (self.shard.reader(), self.shard.now_ms);
        // The clock jumps, so many queues are overdue. Their order stands for wall-clock timing.
        let mut due_users = reader.due_expiries(now_ms, usize::MAX).unwrap();
        due_users.sort();
        for user in due_users {
            let users = vec![user.to_string()];
            commands.push(Command::Expire(Expire { users }));
        }
        for user in reader.pending_trims(None, usize::MAX).unwrap() {
            let user = user.to_string();
            commands.push(Command::Trim(Trim { user }));
        }
        for (id, job) in reader.due_jobs(now_ms, None, usize::MAX).unwrap() {
            if !is_external(id, &job, now_ms, |user| reader.user(user)).unwrap() {
                commands.push(Command::RunJob(RunJob { jobs: vec![id] }));
            }
        }
        commands
    }

    /// Applies a command, and records the effects that reach the observer's sessions and devices.
    fn apply(&mut self, command: Command) -> Outcome {
        let outcome = self.shard.apply_one(command);
        let effects = std::mem::take(&mut self.shard.effects);
        for (user, device) in effects.push_candidates {
            let (user, device) = (user.to_string(), device.0);
            if let Some(role) = self.role(&user) {
                self.record("push", role.device(device));
            }
            self.push_candidates.push(DeviceRef { user, device });
        }
        for (user, receipt) in effects.receipts {
            if let Some(role) = self.role(user.as_str()) {
                self.record("live receipts", role.receipt(receipt));
            }
        }
        let closed = effects.closed_sessions.into_iter().map(|(user, ..)| user);
        for user in closed.chain(effects.reattach) {
            if self.role(user.as_str()).is_some() {
                self.record("sessions", "ended");
            }
        }
        for user in effects.woken_users {
            if self.role(user.as_str()).is_some_and(Role::sees_gaps) {
                self.record("sessions", "woken");
            }
        }
        outcome
    }
}
