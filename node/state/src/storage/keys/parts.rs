//! The components of keys, and their encoding.

use std::ops::Range;

use bytes::Bytes;
use roost_base::ids::{OutboxId, ReplicaId, UserHash, UserRef};
use roost_proto::storage::AccessList;
use roost_proto::v1::Status;
use smallvec::SmallVec;

/// Length of the replica id and generation that precede a row's ordinal.
pub(crate) const STATE_PREFIX_BYTES: usize = size_of::<u64>() + size_of::<u32>();

/// An encoded key. The inline capacity is enough for two user hashes, a device id and a UUID.
pub type KeyBytes = SmallVec<u8, 96>;

/// The key prefix of a replica's applied state: the replica id and its state generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StatePrefix {
    /// The replica.
    pub replica: ReplicaId,
    /// Incremented with every installed snapshot.
    pub generation: u32,
}

/// A component of a key, or a tuple of components.
pub trait KeyParts: Copy {
    /// The decoded form, in which strings are owned.
    type Owned;

    /// Whether the first component is a user or group id.
    const STARTS_WITH_ID: bool = false;

    /// Appends the encoding to `key`.
    fn put(self, key: &mut KeyBytes);

    /// Decodes the front of `rest`, and removes it. Returns `None` if it is malformed.
    fn take(rest: &mut &[u8]) -> Option<Self::Owned>;

    /// Returns the encoding.
    fn bytes(self) -> KeyBytes {
        let mut key = KeyBytes::new();
        self.put(&mut key);
        key
    }
}

/// A single component.
pub trait Part: KeyParts {}

/// The leading components of the key `K`. `()` stands for none.
pub trait Prefix<K>: KeyParts {}

/// Declares components that have a fixed size, by their conversions to and from another type.
macro_rules! fixed_size {
    ($($part:ty as $raw:ty: $encode:expr, $decode:expr;)*) => {$(
        impl Part for $part {}
        impl KeyParts for $part {
            type Owned = Self;
            fn put(self, key: &mut KeyBytes) {
                let encode: fn(Self) -> $raw = $encode;
                encode(self).put(key);
            }
            fn take(rest: &mut &[u8]) -> Option<Self> {
                <$raw>::take(rest).and_then($decode)
            }
        }
    )*};
}

fixed_size! {
    u8 as [u8; 1]: Self::to_be_bytes, |it| Some(Self::from_be_bytes(it));
    u16 as [u8; 2]: Self::to_be_bytes, |it| Some(Self::from_be_bytes(it));
    u32 as [u8; 4]: Self::to_be_bytes, |it| Some(Self::from_be_bytes(it));
    u64 as [u8; 8]: Self::to_be_bytes, |it| Some(Self::from_be_bytes(it));
    bool as u8: u8::from, |it| (it < 2).then_some(it == 1);
    UserHash as [u8; 16]: |it| it.0, |it| Some(Self(it));
    OutboxId as u32: |it| it.0, |it| Some(Self(it));
    Status as u8: |it| it as u8, |it| Self::try_from(i32::from(it)).ok();
    AccessList as u8: |it| it as u8, |it| Self::try_from(i32::from(it)).ok();
    StatePrefix as (u64, u32): |it| (it.replica.0, it.generation), |(replica, generation)| {
        Some(Self { replica: ReplicaId(replica), generation })
    };
}

impl<const N: usize> KeyParts for [u8; N] {
    type Owned = Self;

    fn put(self, key: &mut KeyBytes) {
        key.extend_from_slice_copy(&self);
    }

    fn take(rest: &mut &[u8]) -> Option<Self> {
        rest.split_off(..N)?.try_into().ok()
    }
}

impl Part for &str {}

/// A NUL-terminated string. Identifiers are validated on input, because one that contains a NUL
/// byte could collide with another identifier's key.
impl KeyParts for &str {
    type Owned = String;

    fn put(self, key: &mut KeyBytes) {
        debug_assert!(!self.contains('\0'), "identifiers must not contain NUL");
        key.extend_from_slice_copy(self.as_bytes());
        key.push(0);
    }

    fn take(rest: &mut &[u8]) -> Option<String> {
        let length = rest.iter().position(|&byte| byte == 0)?;
        String::from_utf8(rest.split_off(..=length)?[..length].to_vec()).ok()
    }
}

impl Part for UserRef<'_> {}

impl KeyParts for UserRef<'_> {
    type Owned = String;
    const STARTS_WITH_ID: bool = true;

    fn put(self, key: &mut KeyBytes) {
        self.as_str().put(key);
    }

    fn take(rest: &mut &[u8]) -> Option<String> {
        <&str>::take(rest)
    }
}

impl KeyParts for () {
    type Owned = ();

    fn put(self, _: &mut KeyBytes) {}

    fn take(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl<K> Prefix<K> for () {}
impl<A: Part, B: Part, C> Prefix<(A, B, C)> for (A, B) {}
impl<A: Part, B: Part, C, D> Prefix<(A, B, C, D)> for (A, B) {}
impl<A: Part, B: Part, C: Part, D: Part, E, F> Prefix<(A, B, C, D, E, F)> for (A, B, C, D) {}

macro_rules! tuples {
    ($(($($part:ident $index:tt),*))*) => {$(
        impl<A: Part, $($part),*> Prefix<(A, $($part),*)> for A {}
        impl<A: KeyParts, $($part: KeyParts),*> KeyParts for (A, $($part),*) {
            type Owned = (A::Owned, $($part::Owned),*);
            const STARTS_WITH_ID: bool = A::STARTS_WITH_ID;
            fn put(self, key: &mut KeyBytes) {
                self.0.put(key);
                $(self.$index.put(key);)*
            }
            fn take(rest: &mut &[u8]) -> Option<Self::Owned> {
                Some((A::take(rest)?, $($part::take(rest)?),*))
            }
        }
    )*};
}

tuples! { (B 1) (B 1, C 2) (B 1, C 2, D 3) (B 1, C 2, D 3, E 4, F 5) }

/// Returns the range of all keys that start with `start`.
pub(crate) fn prefix_range(start: &[u8]) -> Range<Bytes> {
    let end = match start.iter().rposition(|&byte| byte != u8::MAX) {
        Some(last) => [&start[..last], &[start[last] + 1]].concat(),
        // This is greater than all keys, because no ordinal is 0xff.
        None => vec![u8::MAX; 16],
    };
    Bytes::copy_from_slice(start)..end.into()
}

/// Returns the smallest possible key after `key`.
pub(crate) fn key_after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
