//! State shared by the commands of a batch while it is applied: rows, time, limits and effects.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Deref, DerefMut};

use roost_base::auth::ClusterSecret;
use roost_base::ids::{DeviceId, OutboxId, ShardId, UserHash, UserId, UserRef};
use roost_base::versions;
use roost_proto::storage::{AppliedState, Batch, FanOut, Limits, User};
use roost_proto::v1::{Code, Receipt};

use super::effects::Effects;
use super::rejection::{Handled, reject};
use crate::rows::{self, RowMut, Txn, View as _};
use crate::storage::Error;
use crate::time::{self, CLOCK_AHEAD_MAX_MS, client_time_lag_ms, day};

/// A borrowed `User` row, with its id.
pub(crate) struct Account<'a> {
    pub(crate) id: UserRef<'a>,
    row: RowMut<'a, rows::User>,
}

impl Deref for Account<'_> {
    type Target = User;

    fn deref(&self) -> &User {
        &self.row
    }
}

impl DerefMut for Account<'_> {
    fn deref_mut(&mut self) -> &mut User {
        &mut self.row
    }
}

pub(crate) struct Context<'t> {
    pub(crate) txn: &'t Txn<'t>,
    pub(crate) limits: Limits,
    /// The shard's time, feature level and counters.
    pub(crate) applied: RowMut<'t, rows::Applied>,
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

impl<'t> Context<'t> {
    pub(crate) fn begin(
        shard: ShardId,
        secret: &'t ClusterSecret,
        txn: &'t Txn<'t>,
        batch: &Batch,
    ) -> Result<Self, Error> {
        let mut applied = txn.modify_or_default(rows::Applied, ())?;
        let limits = batch.limits.unwrap_or_default();
        time::record_gap(&mut applied, batch);
        if batch.time_ms > applied.time_ms && std::mem::take(&mut applied.is_resuming) {
            let lost = applied
                .lost_refs
                .last_mut()
                .expect("a restore adds a range");
            lost.last = lost.last.max(time::first_ref(batch.time_ms) - 1);
        }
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
        Effects {
            woken_users: parse_user_ids(self.woken_users),
            outbox: self.outbox.into_iter().collect(),
            trims: parse_user_ids(self.trims),
            ..self.effects
        }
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

    /// Returns the hash that represents a user in other users' rows.
    pub(crate) fn user_hash(&self, user: UserRef<'_>) -> UserHash {
        self.secret.user_hash(user.as_str())
    }

    /// Borrows a user's row, even while the account is being erased.
    pub(crate) fn user<'a>(&self, id: UserRef<'a>) -> Result<Option<Account<'a>>, Error>
    where
        't: 'a,
    {
        Ok(self
            .txn
            .modify(rows::User, id)?
            .map(|row| Account { id, row }))
    }

    /// Borrows a user's row if the account exists.
    pub(crate) fn account<'a>(&self, id: UserRef<'a>) -> Result<Option<Account<'a>>, Error>
    where
        't: 'a,
    {
        Ok(self.user(id)?.filter(|user| !user.removed))
    }

    /// Borrows a user's row and returns the index of a device in it, if both exist.
    pub(crate) fn device<'a>(
        &self,
        id: UserRef<'a>,
        device: u32,
    ) -> Result<Option<(Account<'a>, usize)>, Error>
    where
        't: 'a,
    {
        let user = self.account(id)?;
        Ok(user.and_then(|user| user.device_index(device).map(|index| (user, index))))
    }

    /// Borrows an account for a change by one of its devices, or by an administrator (device 0).
    pub(crate) fn authorize_device<'a>(
        &self,
        id: UserRef<'a>,
        by_device: u32,
    ) -> Handled<Account<'a>>
    where
        't: 'a,
    {
        match self.account(id)? {
            None => reject(Code::NotFound, "no such account"),
            Some(user) if by_device == 0 => Ok(user),
            Some(user) if user.device_index(by_device).is_none() => {
                self.reject_missing_device(id, by_device)
            }
            Some(user) if user.suspended => reject(Code::Suspended, "the account is suspended"),
            Some(user) => Ok(user),
        }
    }

    /// Like [`Self::authorize_device`], but also rejects devices that log in with a password. Used
    /// for changes to devices, link codes and locks.
    pub(crate) fn authorize_management<'a>(
        &self,
        id: UserRef<'a>,
        by_device: u32,
    ) -> Handled<Account<'a>>
    where
        't: 'a,
    {
        let user = self.authorize_device(id, by_device)?;
        if (user.device_index(by_device)).is_some_and(|index| user.devices[index].has_password) {
            let reason = "a device that logs in with a password cannot manage the account";
            return reject(Code::Forbidden, reason);
        }
        Ok(user)
    }

    /// Rejects the command of a device that was removed after it had logged in.
    pub(crate) fn reject_missing_device<T>(&self, user: UserRef<'_>, device: u32) -> Handled<T> {
        let former = self
            .txn
            .get_or_default(rows::FormerDevice, (user, device))?;
        match former.reason() {
            Code::DeviceWiped => reject(Code::DeviceWiped, "the device was wiped"),
            _ => reject(Code::Unauthenticated, "no such device"),
        }
    }

    /// Borrows an account's rarely read data.
    pub(crate) fn settings(&self, id: UserRef<'_>) -> Result<RowMut<'t, rows::Settings>, Error> {
        self.txn.modify_or_default(rows::Settings, id)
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
