//! The questions that every row type answers.

use std::fmt::Debug;
use std::ops::Range;

use bytes::Bytes;
use prost::Message;
use roost_proto::admin::ExportedRow;
use roost_proto::storage::{AppliedState, User};

use super::restore::Leap;
use crate::storage::Error;
use crate::storage::keys::{self, KeyBytes, KeyParts, Prefix, STATE_PREFIX_BYTES, StatePrefix};

/// A row type. Its key is the replica id, the generation, [`Row::ORDINAL`] and then [`Row::Key`].
pub trait Row: Copy + Sync + 'static {
    /// The components of the key.
    type Key<'a>: KeyParts<Owned = Self::OwnedKey>;
    /// The components of a decoded key.
    type OwnedKey;
    /// The value.
    type Value: Message + Default + Clone + PartialEq + Debug + 'static;
    /// The name, for error messages.
    const NAME: &'static str;
    /// The number that identifies the type in keys. It is frozen, and never reused.
    const ORDINAL: u8;
    /// The treatment of the rows.
    const RULES: Rules<Self>;
    /// The check that runs on each write.
    const INVARIANTS: Check<Self::Value> = |_| Ok(());

    /// Encodes a key.
    fn key(self, state: StatePrefix, key: Self::Key<'_>) -> KeyBytes {
        (state, Self::ORDINAL, key).bytes()
    }

    /// Like [`Row::key`], but into an owned buffer.
    fn encode_key(self, state: StatePrefix, key: Self::Key<'_>) -> Bytes {
        Bytes::copy_from_slice(&self.key(state, key))
    }

    /// Returns the range of the keys that start with these components.
    fn range<'a>(self, state: StatePrefix, prefix: impl Prefix<Self::Key<'a>>) -> Range<Bytes> {
        keys::prefix_range(&(state, Self::ORDINAL, prefix).bytes())
    }

    /// Decodes a key.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if it is not a key of this type.
    fn decode_key(self, key: &[u8]) -> Result<Self::OwnedKey, Error> {
        let mut rest = key.get(STATE_PREFIX_BYTES..).unwrap_or_default();
        let key = <(u8, Self::Key<'_>)>::take(&mut rest);
        let key = key.filter(|(ordinal, _)| *ordinal == Self::ORDINAL && rest.is_empty());
        key.map(|(_, key)| key).ok_or_else(Error::unknown_key)
    }
}

/// The treatment of a row type. The string in an answer is its reason.
#[expect(missing_docs, reason = "each field's type describes it")]
pub struct Rules<R: Row> {
    pub caching: Caching,
    pub owner: Owner,
    pub split: Split<R>,
    pub erasure: Erasure,
    pub export: Export<R>,
    pub purge: Purge,
    pub restore: Restore<R>,
    pub new_owner: NewOwner<R>,
}

/// The caching of the rows in a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Caching {
    /// Decoded on each read, and encoded on each write.
    Uncached,
    /// Kept decoded across batches, and encoded once per transaction. For rows that most messages
    /// touch.
    Cached,
    /// Uncached, numbered by the key's last component, and never overwritten. The store deletes
    /// such rows more cheaply.
    WriteOnce,
}

/// Whose data the rows are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Owner {
    /// The user or group whose id is the first component of the key.
    InKey,
    /// Nobody's that the shard could look up: the key has only keyed hashes.
    Hashed,
    /// The shard's. The key or value may name users.
    Shard,
}

/// The half of a splitting shard that gets a row.
pub enum Split<R: Row> {
    /// The half of the owner.
    WithOwner,
    /// The half of the user that the function returns, or both for `None`. A deleted row has the
    /// default value.
    WithUser(fn(R::OwnedKey, R::Value) -> Option<String>),
    /// Both halves.
    Both,
    /// Only the parent.
    Parent(&'static str),
}

/// The effect of erasing an account or group on the rows.
#[derive(Clone, Copy)]
pub enum Erasure {
    /// Deletes the owner's rows.
    Delete,
    /// Nothing.
    Keep(&'static str),
}

/// The part of the rows that the export of a user's data shows.
pub enum Export<R: Row> {
    /// The objects that the function returns for each row, given the owner's `User` row.
    Json(fn(&User, R::OwnedKey, R::Value) -> Vec<ExportedRow>),
    /// Nothing.
    Omit(&'static str),
}

/// The purging of a deleted row from the store's files (C5). A range deletion is always purged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purge {
    /// With the next purge, because it has content or names someone other than its owner.
    Promptly,
    /// With the next purge after any erasure, because it may name any user.
    AfterErasure,
    /// Both promptly and after any erasure.
    Both,
    /// With the owner's erasure, or when the store happens to compact it. This also suits rows
    /// that are only ever deleted as a range, as in an erasure or a change of owner.
    Lazily,
}

/// The treatment of the rows before a shard resumes from an older state.
pub enum Restore<R: Row> {
    /// Nothing, because the shard assigned no number in them that others still hold.
    Unchanged,
    /// The function advances the row's counters.
    Advance(fn(&mut R::Value, Leap, &AppliedState)),
}

/// The treatment of an account's rows when its number is registered without the lock (C17).
pub enum NewOwner<R: Row> {
    /// They are deleted.
    Delete,
    /// They are replaced with the part that the function returns.
    Reduce(fn(R::Value) -> R::Value),
    /// Nothing.
    Keep(&'static str),
}

impl<R: Row> Rules<R> {
    /// Fails to compile if the answers contradict each other.
    pub(super) const fn assert_consistent(&self) {
        let is_owned = matches!(self.owner, Owner::InKey);
        assert!(
            is_owned == <R::Key<'static>>::STARTS_WITH_ID,
            "`owner` is `InKey` exactly if the key starts with a `UserRef`"
        );
        assert!(
            is_owned == matches!(self.split, Split::WithOwner)
                && is_owned == matches!(self.erasure, Erasure::Delete),
            "`split: WithOwner` and `erasure: Delete` go with `owner: InKey`, and only with it"
        );
        assert!(
            is_owned
                || matches!(self.export, Export::Omit(_))
                    && matches!(self.new_owner, NewOwner::Keep(_)),
            "an export or a change of owner can find only rows with an owner"
        );
        assert!(
            !matches!(self.caching, Caching::WriteOnce) || matches!(self.purge, Purge::Promptly),
            "write-once rows are purged promptly"
        );
    }
}

/// A function that checks a value's invariants, and returns the first rule that does not hold.
pub type Check<V> = fn(&V) -> Result<(), &'static str>;
