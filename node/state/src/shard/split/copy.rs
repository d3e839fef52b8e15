//! Divides a shard's rows between the shard and its child.
//!
//! Keys are not ordered by hash, so each half is copied to a new key range. The copy advances in
//! small steps while the shard continues to apply commands, whose writes are mirrored to the rows
//! that have already been copied.

use std::collections::BTreeSet;

use bytes::Bytes;
use roost_base::failpoints::{self, Failpoint};
use roost_base::ids::ShardId;
use roost_proto::storage::{AppliedState, InheritedRows, User};

use super::shard_count;
use crate::rows::{self, Half, Txn, View as _};
use crate::shard::engine::context::subtract;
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

/// The parent's and the child's state, each if it receives a row.
type Targets = [Option<StatePrefix>; 2];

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
            if self.put(&mut batch, &key, &row)?[0].is_some() && rows::is_user_key(&key) {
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
            if rows::is_user_key(key) {
                user_keys.insert(keys::with_prefix(self.parent_target, key));
            }
            match op {
                Op::Put(_, _, row) => drop(self.put(&mut batch, key, row)?),
                Op::Delete(..) => {
                    for target in self.targets(key, None)?.into_iter().flatten() {
                        batch.delete(Column::State, keys::with_prefix(target, key));
                    }
                }
                Op::DeleteRange(_, range) => {
                    for target in [Some(self.parent_target), self.child_target]
                        .into_iter()
                        .flatten()
                    {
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
        let parent = Txn::new(store, self.parent_target);
        let mut applied = parent.get_or_default(rows::Applied, ())?;
        let mut child_applied = applied.clone();
        let totals = Totals::fields(&mut applied).into_iter();
        let totals = totals.zip(Totals::fields(&mut child_applied));
        for ((parent, child), parent_total) in totals.zip(self.parent_totals.0) {
            (*parent, *child) = (parent_total, subtract(*child, parent_total));
        }
        self.finish_half(store, parent, applied)?;

        let Some(target) = self.child_target else {
            return Ok(());
        };
        let txn = Txn::new(store, target);
        for row in txn.scan(rows::OutboxHead, ()) {
            let (destination, mut head) = row?;
            if head.rows > 0 && !failpoints::is_enabled(Failpoint::ChildRepeatsRows) {
                head.inherited.push(InheritedRows {
                    shard: self.child.or_ancestor(self.child.0).0,
                    last_number: head.next_number - 1,
                });
                txn.put(rows::OutboxHead, destination, head);
            }
        }
        self.finish_half(store, txn, child_applied)
    }

    fn finish_half(
        &self,
        store: &dyn Store,
        txn: Txn<'_>,
        mut applied: AppliedState,
    ) -> Result<(), Error> {
        // The count is behind only during a recovery.
        applied.shards = applied.shards.max(1);
        while applied.shards <= self.child.0 {
            shard_count::add_shard(&txn, &mut applied)?;
        }
        txn.put(rows::Applied, (), applied);
        store.write(Batch(txn.into_ops()))
    }

    /// Verifies a row and adds it to its halves.
    fn put(&self, batch: &mut Batch, key: &Bytes, row: &Bytes) -> Result<Targets, Error> {
        let payload = value::decode_raw("row", key, row.clone())?;
        let targets = self.targets(key, Some(row))?;
        for target in targets.into_iter().flatten() {
            let key = keys::with_prefix(target, key);
            batch.put(
                Column::State,
                key.clone(),
                value::encode_raw(&key, &payload),
            );
        }
        Ok(targets)
    }

    /// Returns the states that receive a row. `row` is `None` if the row is being deleted.
    fn targets(&self, key: &[u8], row: Option<&Bytes>) -> Result<Targets, Error> {
        let Some(table) = rows::table_of(key) else {
            // The caller writes the Raft state.
            return Key::decode(Column::State, key).map(|_| [None, None]);
        };
        Ok(match table.half(key, row)? {
            Half::Of(user) if ShardId::of_str(&user, self.child.0 + 1) == self.child => {
                [None, self.child_target]
            }
            Half::Of(_) | Half::Parent => [Some(self.parent_target), None],
            Half::Both => [Some(self.parent_target), self.child_target],
        })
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
        [
            (!user.removed).into(),
            user.queue.entries,
            user.queue.bytes,
            user.receipts.bytes,
            user.history.bytes,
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

fn read_users(store: &dyn Store, keys: &BTreeSet<Bytes>) -> Result<Vec<User>, Error> {
    let mut users = Vec::new();
    for key in keys {
        if let Some(row) = store.get(Column::State, key)? {
            users.push(value::decode("user", key, row)?);
        }
    }
    Ok(users)
}
