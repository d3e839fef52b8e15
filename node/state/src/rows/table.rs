//! Carries out a row type's [rules](super::Rules) for code that handles all types alike.

use std::ops::Range;

use bytes::Bytes;
use roost_base::ids::UserRef;
use roost_proto::admin::ExportedRow;
use roost_proto::storage::{AppliedState, User};

use super::restore::Leap;
use super::rules::{Caching, Erasure, Export, NewOwner, Owner, Purge, Restore, Row, Split};
use super::txn::Txn;
use super::view::View as _;
use crate::storage::keys::{self, KeyParts as _, STATE_PREFIX_BYTES, StatePrefix};
use crate::storage::{Error, value};

/// The part of a splitting shard that a row belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Half {
    /// The half of this user or group.
    Of(String),
    /// The parent.
    Parent,
    /// Both halves.
    Both,
}

/// A [`Row`] type, without its key and value types. A method that returns a `Result` fails if the
/// store fails or a row is corrupt.
#[expect(clippy::missing_errors_doc, reason = "the trait documents them")]
pub trait Table: Sync {
    /// Returns [`Row::NAME`].
    fn name(&self) -> &'static str;
    /// Returns [`Row::ORDINAL`].
    fn ordinal(&self) -> u8;
    /// Returns the rules that the store follows.
    fn storage(&self) -> (Caching, Purge);
    /// Checks that a key is well-formed.
    fn check_key(&self, key: &[u8]) -> Result<(), Error>;
    /// Returns the range of an owner's rows, or `None` if the rows have no owner.
    fn rows_of(&self, state: StatePrefix, owner: UserRef<'_>) -> Option<Range<Bytes>>;
    /// Returns the half that gets a row. `value` is `None` if the row is being deleted.
    fn half(&self, key: &[u8], value: Option<&Bytes>) -> Result<Half, Error>;
    /// Deletes the rows of an erased account or group.
    fn erase(&self, txn: &Txn<'_>, owner: UserRef<'_>);
    /// Converts one of `owner`'s rows to exported objects.
    fn export(&self, owner: &User, key: &[u8], value: Bytes) -> Result<Vec<ExportedRow>, Error>;
    /// Returns the range of the rows that a restore changes, or `None` if it changes none.
    fn restored_rows(&self, state: StatePrefix) -> Option<Range<Bytes>>;
    /// Advances the counters of one of these rows.
    fn restore(
        &self,
        txn: &Txn<'_>,
        key: &[u8],
        leap: Leap,
        shard: &AppliedState,
    ) -> Result<(), Error>;
    /// Removes what the next owner of an account must not inherit.
    fn change_owner(&self, txn: &Txn<'_>, account: UserRef<'_>) -> Result<(), Error>;
}

impl<R: Row> Table for R {
    fn name(&self) -> &'static str {
        R::NAME
    }

    fn ordinal(&self) -> u8 {
        R::ORDINAL
    }

    fn storage(&self) -> (Caching, Purge) {
        (R::RULES.caching, R::RULES.purge)
    }

    fn check_key(&self, key: &[u8]) -> Result<(), Error> {
        self.decode_key(key).map(drop)
    }

    fn rows_of(&self, state: StatePrefix, owner: UserRef<'_>) -> Option<Range<Bytes>> {
        (R::RULES.owner == Owner::InKey)
            .then(|| keys::prefix_range(&(state, R::ORDINAL, owner).bytes()))
    }

    fn half(&self, key: &[u8], value: Option<&Bytes>) -> Result<Half, Error> {
        let parts = self.decode_key(key)?;
        let user = match R::RULES.split {
            Split::WithOwner => UserRef::take(&mut &key[STATE_PREFIX_BYTES + 1..]),
            Split::WithUser(user) => {
                let value = value.map(|it| value::decode(R::NAME, key, it.clone()));
                user(parts, value.transpose()?.unwrap_or_default())
            }
            Split::Both => None,
            Split::Parent(_) => return Ok(Half::Parent),
        };
        Ok(user.map_or(Half::Both, Half::Of))
    }

    fn erase(&self, txn: &Txn<'_>, owner: UserRef<'_>) {
        // Even if the range is empty, so that the rows that were deleted earlier are purged.
        if let (Erasure::Delete, Some(rows)) = (R::RULES.erasure, self.rows_of(txn.prefix(), owner))
        {
            txn.delete_range(rows);
        }
    }

    fn export(&self, owner: &User, key: &[u8], value: Bytes) -> Result<Vec<ExportedRow>, Error> {
        Ok(match R::RULES.export {
            Export::Json(json) => json(
                owner,
                self.decode_key(key)?,
                value::decode(R::NAME, key, value)?,
            ),
            Export::Omit(_) => Vec::new(),
        })
    }

    fn restored_rows(&self, state: StatePrefix) -> Option<Range<Bytes>> {
        matches!(R::RULES.restore, Restore::Advance(_)).then(|| self.range(state, ()))
    }

    fn restore(
        &self,
        txn: &Txn<'_>,
        key: &[u8],
        leap: Leap,
        shard: &AppliedState,
    ) -> Result<(), Error> {
        if let Restore::Advance(advance) = R::RULES.restore {
            advance(&mut *txn.borrow::<R>(key.into())?, leap, shard);
        }
        Ok(())
    }

    fn change_owner(&self, txn: &Txn<'_>, account: UserRef<'_>) -> Result<(), Error> {
        match (R::RULES.new_owner, self.rows_of(txn.prefix(), account)) {
            (NewOwner::Keep(_), _) | (_, None) => {}
            // Skip an empty range, because each range deletion slows down the store's reads.
            (NewOwner::Delete, Some(rows)) => {
                if txn.scan_raw(rows.clone()).next().is_some() {
                    txn.delete_range(rows);
                }
            }
            (NewOwner::Reduce(reduce), Some(rows)) => {
                for row in txn.scan_raw(rows) {
                    let mut row = txn.borrow::<R>(row?.0[..].into())?;
                    *row = reduce(std::mem::take(&mut *row));
                }
            }
        }
        Ok(())
    }
}
