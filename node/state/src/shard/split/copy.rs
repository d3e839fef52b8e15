//! Divides a shard's rows between the shard and its child.
//!
//! Keys are not ordered by hash, so each half is copied to a new key range. The copy advances in
//! small steps while the shard continues to apply commands, whose writes are mirrored to the rows
//! that have already been copied.

use std::collections::BTreeSet;

use bytes::Bytes;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::{ShardId, UserRef};
use roost_proto::storage::{AppliedState, InheritedRows, Job, User, job};

use crate::shard::engine::apply_context::subtract;
use crate::shard::engine::txn::Txn;
use crate::shard::read::Reader;
use crate::storage::keys::{self, Key, StatePrefix};
use crate::storage::{Batch, Column, Error, Op, Store, value};

/// An incomplete copy of a state's two halves. Nothing is synced. The caller must not write to the
/// source during a call, and must pass every write between calls to [`SplitCopy::mirror`].
#[derive(Debug)]
pub struct SplitCopy {
    child: ShardId,
    source: StatePrefix,
    parent_target: StatePrefix,
    child_target: Option<StatePrefix>,
    /// The first key that has not been copied.
    next_key: Bytes,
    /// Totals over the user rows in the parent's half.
    parent_totals: Totals,
}

/// The halves that receive a row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Half {
    Parent,
    Child,
    Both,
    Neither,
}

/// The totals in `AppliedState` that are sums over user rows.
#[derive(Clone, Copy, Debug, Default)]
struct Totals([u64; 5]);

impl SplitCopy {
    /// Prepares the split of the state at `source` that creates `child`. The targets must be empty.
    /// Without `child_target`, the child's rows are discarded.
    #[must_use]
    pub fn new(
        child: ShardId,
        source: StatePrefix,
        parent_target: StatePrefix,
        child_target: Option<StatePrefix>,
    ) -> Self {
        Self {
            child,
            source,
            parent_target,
            child_target,
            next_key: keys::generation_range(source).start,
            parent_totals: Totals::default(),
        }
    }

    /// Returns the shard that the split creates.
    #[must_use]
    pub fn child(&self) -> ShardId {
        self.child
    }

    /// Returns the location of the parent's half.
    #[must_use]
    pub fn parent_target(&self) -> StatePrefix {
        self.parent_target
    }

    /// Returns the location of the child's half, unless it is discarded.
    #[must_use]
    pub fn child_target(&self) -> Option<StatePrefix> {
        self.child_target
    }

    /// Whether all rows have been copied.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.next_key == keys::generation_range(self.source).end
    }

    /// Copies rows until their size reaches `bytes_max`. Returns their size in bytes.
    ///
    /// # Errors
    /// Fails on a storage error or a corrupt row. The copy must then be discarded.
    pub fn step(&mut self, store: &dyn Store, bytes_max: usize) -> Result<usize, Error> {
        let end = keys::generation_range(self.source).end;
        let start = std::mem::replace(&mut self.next_key, end.clone());
        let mut batch = Batch::default();
        let mut bytes = 0;
        for row in store.scan(Column::State, start..end) {
            let (key, row) = row?;
            if bytes >= bytes_max {
                self.next_key = key;
                break;
            }
            bytes += key.len() + row.len();
            if self.put(&mut batch, &key, &row)? == Half::Parent && keys::is_user_key(&key) {
                self.parent_totals.add(&value::decode("user", &key, row)?);
            }
        }
        store.write(batch)?;
        Ok(bytes)
    }

    /// Repeats the source's writes in the part of it that has been copied.
    ///
    /// # Errors
    /// Same as [`SplitCopy::step`].
    pub fn mirror(&mut self, store: &dyn Store, ops: &[Op]) -> Result<(), Error> {
        if failpoints::is_enabled(Failpoint::SplitNotMirrored) {
            return Ok(());
        }
        let mut batch = Batch::default();
        let mut user_keys = BTreeSet::new();
        for op in ops {
            let key = match op {
                Op::Put(_, key, _) | Op::Delete(_, key) => key,
                Op::DeleteRange(_, range) => &range.start,
            };
            if *key >= self.next_key {
                continue;
            }
            if keys::is_user_key(key) {
                user_keys.insert(keys::with_prefix(self.parent_target, key));
            }
            match op {
                Op::Put(_, _, row) => drop(self.put(&mut batch, key, row)?),
                Op::Delete(..) => {
                    for target in self.targets(self.half(key, None)?) {
                        batch.delete(Column::State, keys::with_prefix(target, key));
                    }
                }
                Op::DeleteRange(_, range) => {
                    for target in self.targets(Half::Both) {
                        let end = keys::with_prefix(target, &range.end);
                        batch.delete_range(Column::State, keys::with_prefix(target, key)..end);
                    }
                }
            }
        }
        for user in read_users(store, &user_keys)? {
            self.parent_totals.remove(&user);
        }
        store.write(batch)?;
        for user in read_users(store, &user_keys)? {
            self.parent_totals.add(&user);
        }
        Ok(())
    }

    /// Turns the halves of a complete copy into the states of two shards.
    ///
    /// # Errors
    /// Same as [`SplitCopy::step`].
    pub fn finish(self, store: &dyn Store) -> Result<(), Error> {
        assert!(self.is_complete(), "rows remain to be copied");
        let mut applied = Reader::new(store, self.parent_target).applied()?;
        let mut child_applied = applied.clone();
        let totals = Totals::fields(&mut applied).into_iter();
        let totals = totals.zip(Totals::fields(&mut child_applied));
        for ((parent, child), parent_total) in totals.zip(self.parent_totals.0) {
            (*parent, *child) = (parent_total, subtract(*child, parent_total));
        }
        self.finish_half(store, Txn::new(store, self.parent_target), applied)?;

        let Some(target) = self.child_target else {
            return Ok(());
        };
        let mut txn = Txn::new(store, target);
        for (destination, mut head) in Reader::new(store, target).outbox_heads()? {
            if head.rows > 0 && !failpoints::is_enabled(Failpoint::ChildRepeatsRows) {
                head.inherited.push(InheritedRows {
                    shard: self.child.or_ancestor(self.child.0).0,
                    last_number: head.next_number - 1,
                });
                txn.put_hot(&Key::OutboxHead(target, destination), head);
            }
        }
        self.finish_half(store, txn, child_applied)
    }

    fn finish_half(
        &self,
        store: &dyn Store,
        mut txn: Txn<'_>,
        mut applied: AppliedState,
    ) -> Result<(), Error> {
        // The count is behind only during a recovery.
        applied.shards = applied.shards.max(1);
        while applied.shards <= self.child.0 {
            super::add_shard(&mut txn, &mut applied)?;
        }
        txn.put_hot(&Key::AppliedState(txn.prefix()), applied);
        store.write(Batch(txn.into_ops()))
    }

    /// Verifies a row and adds it to its halves.
    fn put(&self, batch: &mut Batch, key: &Bytes, row: &Bytes) -> Result<Half, Error> {
        let payload = value::decode_raw("row", key, row.clone())?;
        let half = self.half(key, Some(row))?;
        for target in self.targets(half) {
            let key = keys::with_prefix(target, key);
            batch.put(
                Column::State,
                key.clone(),
                value::encode_raw(&key, &payload),
            );
        }
        Ok(half)
    }

    fn targets(&self, half: Half) -> impl Iterator<Item = StatePrefix> + use<> {
        let parent = matches!(half, Half::Parent | Half::Both).then_some(self.parent_target);
        let child = (self.child_target).filter(|_| matches!(half, Half::Child | Half::Both));
        parent.into_iter().chain(child)
    }

    /// Returns the halves that receive a row. `row` is `None` if the row is being deleted.
    fn half(&self, key: &[u8], row: Option<&Bytes>) -> Result<Half, Error> {
        Ok(match Key::decode(Column::State, key)? {
            Key::User(_, user)
            | Key::Entry(_, user, _)
            | Key::Expiry(_, _, user)
            | Key::ReadMark(_, user, _)
            | Key::Receipt(_, user, _)
            | Key::ReceiptIndex(_, user, ..)
            | Key::Trim(_, user)
            | Key::QueueShare(_, user, _)
            | Key::AccountSettings(_, user)
            | Key::Access(_, user, ..)
            | Key::Block(_, user, _)
            | Key::FormerDevice(_, user, _)
            | Key::ChatState(_, user, _)
            | Key::Contact(_, user, _)
            | Key::Profile(_, user)
            | Key::Topic(_, user, _)
            | Key::Item(_, user, ..)
            | Key::Group(_, user)
            | Key::Member(_, user, _)
            | Key::GroupReceipts(_, user, _)
            | Key::Membership(_, user, _)
            | Key::Media(_, user, _)
            | Key::MessageIndex(_, user, ..)
            | Key::InviterShare(_, user, _)
            | Key::SentFile(_, user, ..)
            | Key::Lookups(_, user)
            | Key::MessageId(_, user, ..) => self.half_of_user(user),
            Key::Job(..) => {
                let job = row.map(|row| value::decode::<Job>("job", key, row.clone()));
                let job = job.transpose()?.and_then(|job| job.job);
                let user = job.as_ref().and_then(user_of_job);
                user.map_or(Half::Both, |user| self.half_of_user(user))
            }
            // A keyed hash does not reveal its user's shard. The other half never reads these
            // rows, and all except `FormerAccount` expire.
            Key::DedupEntry(..)
            | Key::Sender(..)
            | Key::DedupUsage(..)
            | Key::SignUp(..)
            | Key::FileRecipients(..)
            | Key::FormerAccount(..) => Half::Both,
            Key::AppliedState(_) | Key::Outbox(..) | Key::OutboxHead(..) | Key::InboundMark(..) => {
                Half::Both
            }
            // The child must not replace the rows that it inherits.
            Key::OutboxIndex(..) => Half::Parent,
            // The caller writes the Raft state. The other rows are not part of a user shard.
            Key::RaftState(_)
            | Key::Cluster(_)
            | Key::Identity
            | Key::Plan
            | Key::Replica(_)
            | Key::ClusterCache
            | Key::SyncMark
            | Key::DeletedRange(..)
            | Key::Vote(_)
            | Key::Purged(_)
            | Key::LogEntry(..) => Half::Neither,
        })
    }

    fn half_of_user(&self, user: UserRef<'_>) -> Half {
        if ShardId::of_str(user.as_str(), self.child.0 + 1) == self.child {
            Half::Child
        } else {
            Half::Parent
        }
    }
}

impl Totals {
    fn fields(applied: &mut AppliedState) -> [&mut u64; 5] {
        [
            &mut applied.accounts,
            &mut applied.queued_entries,
            &mut applied.queued_bytes,
            &mut applied.receipt_bytes,
            &mut applied.history_bytes,
        ]
    }

    fn of(user: &User) -> [u64; 5] {
        let is_account = !user.removed && !user.is_group;
        [
            is_account.into(),
            user.entries,
            user.bytes,
            user.receipt_bytes,
            user.history_bytes,
        ]
    }

    fn add(&mut self, user: &User) {
        for (total, amount) in self.0.iter_mut().zip(Self::of(user)) {
            *total += amount;
        }
    }

    fn remove(&mut self, user: &User) {
        for (total, amount) in self.0.iter_mut().zip(Self::of(user)) {
            *total = subtract(*total, amount);
        }
    }
}

/// Returns the user that a job belongs to, or `None` if both halves must run it.
fn user_of_job(job: &job::Job) -> Option<UserRef<'_>> {
    match job {
        job::Job::SendPin(pin) => Some(UserRef::new(&pin.user)),
        job::Job::SendPush(push) => Some(UserRef::new(&push.user)),
        job::Job::RemoveIdleDevices(user)
        | job::Job::MaintainGroup(user)
        | job::Job::ExpireFiles(user)
        | job::Job::CallWebhook(user) => Some(UserRef::new(user)),
        job::Job::ExpireSignUp(_)
        | job::Job::ExpireFileRecipients(_)
        | job::Job::ForgetUpload(_)
        | job::Job::Reconcile(_) => None,
    }
}

fn read_users(store: &dyn Store, keys: &BTreeSet<Bytes>) -> Result<Vec<User>, Error> {
    let mut users = Vec::new();
    for key in keys {
        if let Some(row) = store.get(Column::State, key)? {
            users.push(value::decode("user", key, row)?);
        }
    }
    Ok(users)
}
