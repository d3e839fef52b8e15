//! State shared by the commands of a batch while it is applied: rows, time, limits and effects.

use std::collections::{BTreeMap, BTreeSet};

use roost_base::auth::ClusterSecret;
use roost_base::ids::{DeviceId, OutboxId, ShardId, UserHash, UserId, UserRef};
use roost_base::versions;
use roost_proto::storage::{AppliedState, Batch, FanOut, Limits, User};
use roost_proto::v1::{Code, Receipt};

use super::effects::Effects;
use super::txn::Txn;
use super::uptime;
use crate::storage::Error;
use crate::storage::keys::{Key, StatePrefix};

/// One day in milliseconds. Dedup entries are deleted a full day at a time.
pub(crate) const DAY_MS: u64 = 86_400_000;

/// Maximum amount by which a sender's clock may be ahead of the time reported to clients.
pub(crate) const CLOCK_AHEAD_MAX_MS: u64 = 5 * 60 * 1000;

pub(crate) struct ApplyContext<'t, 's> {
    pub(crate) txn: &'t mut Txn<'s>,
    pub(crate) limits: Limits,
    /// The shard's time, feature level and counters. Written back at the end of the batch.
    pub(crate) applied: AppliedState,
    /// All effects except those collected in the sets below.
    pub(crate) effects: Effects,
    /// Queue entries that the current command has generated for group members.
    pub(crate) fan_out: Option<FanOut>,
    /// The outbox and number of this batch's last receipt or response to each group.
    pub(crate) last_group_rows: BTreeMap<String, (OutboxId, u64)>,
    pub(crate) shard: ShardId,
    pub(crate) secret: &'t ClusterSecret,
    woken_users: BTreeSet<String>,
    trims: BTreeSet<String>,
    outbox: BTreeSet<OutboxId>,
}

impl<'t, 's> ApplyContext<'t, 's> {
    pub(crate) fn begin(
        shard: ShardId,
        secret: &'t ClusterSecret,
        txn: &'t mut Txn<'s>,
        batch: &Batch,
    ) -> Result<Self, Error> {
        let mut applied: AppliedState = txn
            .hot(&Key::AppliedState(txn.prefix()))?
            .unwrap_or_default();
        let limits = batch.limits.unwrap_or_default();
        uptime::record_gap(&mut applied, batch);
        applied.time_ms = applied.time_ms.max(batch.time_ms);
        applied.time_ahead_ms = batch.time_ahead_ms;
        applied.feature_level = level_after(&applied, batch)?;
        let client_now_ms = client_time_ms(&applied, limits.dedup_window_ms);
        applied.first_dedup_day = applied
            .first_dedup_day
            .max(first_dedup_day(client_now_ms, limits.dedup_window_ms));
        Ok(Self {
            txn,
            limits,
            applied,
            effects: Effects::default(),
            fan_out: None,
            last_group_rows: BTreeMap::new(),
            shard,
            secret,
            woken_users: BTreeSet::new(),
            trims: BTreeSet::new(),
            outbox: BTreeSet::new(),
        })
    }

    pub(crate) fn finish(self) -> Effects {
        let prefix = self.txn.prefix();
        self.txn.put_hot(&Key::AppliedState(prefix), self.applied);
        Effects {
            woken_users: parse_user_ids(self.woken_users),
            outbox: self.outbox.into_iter().collect(),
            trims: parse_user_ids(self.trims),
            ..self.effects
        }
    }

    pub(crate) fn prefix(&self) -> StatePrefix {
        self.txn.prefix()
    }

    /// Returns shard time in milliseconds.
    pub(crate) fn now(&self) -> u64 {
        self.applied.time_ms
    }

    /// Returns the time reported to clients, in milliseconds. Clients timestamp their messages with
    /// it, so the age of an id is measured against it.
    pub(crate) fn client_now(&self) -> u64 {
        client_time_ms(&self.applied, self.limits.dedup_window_ms)
    }

    /// Returns the current day, in days since the Unix epoch.
    pub(crate) fn today(&self) -> u32 {
        day(self.now())
    }

    /// Returns the number of user shards, as far as this shard knows.
    pub(crate) fn shards(&self) -> u32 {
        self.applied.shards.max(1)
    }

    pub(crate) fn shard_of(&self, user: UserRef<'_>) -> ShardId {
        ShardId::of_str(user.as_str(), self.shards())
    }

    /// Whether `user` is a well-formed user id that belongs to this shard.
    pub(crate) fn owns(&self, user: UserRef<'_>) -> bool {
        user.is_valid() && self.shard_of(user) == self.shard
    }

    /// Returns the user's row if the account exists.
    pub(crate) fn account(&mut self, user_id: UserRef<'_>) -> Result<Option<User>, Error> {
        let user = self.txn.user(user_id)?;
        Ok(user.filter(|user| !user.removed && !user.is_group))
    }

    /// Returns the hash that represents a user in other users' rows.
    pub(crate) fn user_hash(&self, user: UserRef<'_>) -> UserHash {
        self.secret.user_hash(user.as_str())
    }

    /// Returns the user's row and the index of the given device in it, if both exist.
    pub(crate) fn device(
        &mut self,
        user_id: UserRef<'_>,
        device: u32,
    ) -> Result<Option<(User, usize)>, Error> {
        let user = self.account(user_id)?;
        Ok(user.and_then(|user| {
            let index = user.devices.iter().position(|d| d.device == device)?;
            Some((user, index))
        }))
    }

    /// Records `entries` queue entries of `bytes` each, so that the command's sender is charged for
    /// them.
    pub(crate) fn record_fan_out(&mut self, entries: usize, bytes: usize) {
        let fan_out = self.fan_out.get_or_insert_default();
        fan_out.entries += entries as u64;
        fan_out.bytes += entries as u64 * bytes as u64;
    }

    pub(crate) fn wake(&mut self, user: UserRef<'_>) {
        insert_user(&mut self.woken_users, user);
    }

    pub(crate) fn request_trim(&mut self, user: UserRef<'_>) {
        insert_user(&mut self.trims, user);
    }

    pub(crate) fn wake_relay(&mut self, destination: OutboxId) {
        self.outbox.insert(destination);
    }

    pub(crate) fn emit_receipt(&mut self, user: UserRef<'_>, receipt: Receipt) {
        if let Ok(user) = UserId::parse(user.as_str()) {
            self.effects.receipts.push((user, receipt));
        }
    }

    /// Closes a device's sessions with the given reason.
    pub(crate) fn close_sessions(&mut self, user: UserRef<'_>, device: u32, reason: Code) {
        if let Ok(user) = UserId::parse(user.as_str()) {
            self.effects
                .closed_sessions
                .push((user, DeviceId(device), reason));
        }
    }

    /// Makes all of a user's sessions reattach.
    pub(crate) fn reattach(&mut self, user: UserRef<'_>) {
        if let Ok(user) = UserId::parse(user.as_str()) {
            self.effects.reattach.push(user);
        }
    }
}

/// Returns the feature level at which a batch writes rows. The level never decreases, even if the
/// batch comes from a leader that has not yet learned that the cluster's level was raised.
///
/// # Errors
/// Fails if this binary does not support the level. This happens after installing a snapshot with
/// rows in a newer format, whose unknown fields this binary would drop.
pub(crate) fn level_after(applied: &AppliedState, batch: &Batch) -> Result<u32, Error> {
    let level = applied.feature_level.max(batch.feature_level);
    let supported_level = versions::feature_level();
    if level <= supported_level {
        return Ok(level);
    }
    Err(Error::UnknownFormat {
        row_kind: "shard state",
        version: level,
        newest_supported: supported_level,
    })
}

/// Returns how far the time reported to clients lags behind shard time when shard time is
/// `time_ahead_ms` ahead of the nodes' clocks. The lag is `time_ahead_ms`, capped at half the dedup
/// window. Messages timestamped more than a window before shard time are permanently rejected, so
/// without the cap, every send would fail after the clocks had jumped ahead by years.
#[must_use]
pub fn client_time_lag_ms(ahead_ms: u64, dedup_window_ms: u64) -> u64 {
    ahead_ms.min(dedup_window_ms / 2)
}

/// Subtracts the size of a deleted row from a counter. Underflow indicates a state machine bug, so
/// this panics rather than diverge from the other replicas.
pub(crate) fn subtract(sum: u64, amount: u64) -> u64 {
    sum.checked_sub(amount)
        .expect("counter underflow: a deleted row was never counted")
}

fn client_time_ms(applied: &AppliedState, dedup_window_ms: u64) -> u64 {
    let lag_ms = client_time_lag_ms(applied.time_ahead_ms, dedup_window_ms);
    applied.time_ms.saturating_sub(lag_ms)
}

/// Converts a time to days since the Unix epoch.
pub(crate) fn day(time_ms: u64) -> u32 {
    u32::try_from(time_ms / DAY_MS).unwrap_or(u32::MAX)
}

/// Returns the first day whose dedup entries must be retained. A sender's clock may be up to
/// [`CLOCK_AHEAD_MAX_MS`] ahead, so a message's timestamp may be that much later than its
/// acceptance, and retries may arrive that long after the end of the window.
fn first_dedup_day(client_now_ms: u64, window_ms: u64) -> u32 {
    let retention_ms = window_ms.saturating_add(CLOCK_AHEAD_MAX_MS);
    day(client_now_ms.saturating_sub(retention_ms))
}

fn insert_user(users: &mut BTreeSet<String>, user: UserRef<'_>) {
    if !users.contains(user.as_str()) {
        users.insert(user.to_owned());
    }
}

fn parse_user_ids(users: BTreeSet<String>) -> Vec<UserId> {
    users.iter().filter_map(|u| UserId::parse(u).ok()).collect()
}
