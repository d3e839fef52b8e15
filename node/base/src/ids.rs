//! Identifiers shared by all layers.

use std::fmt;

use xxhash_rust::xxh3::xxh3_64;

/// An account id: an E.164 phone number (`+` and 7 to 15 digits), `user.` plus an id for an app
/// user, or a lowercase name for a service account.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserId(String);

/// Maximum length of a user id in bytes.
pub const USER_ID_BYTES_MAX: usize = 64;

/// Maximum length of a message id in bytes.
pub const MESSAGE_ID_BYTES_MAX: usize = 64;

/// Maximum length of a device name in bytes.
pub const DEVICE_NAME_BYTES_MAX: usize = 64;

/// Prefix of the accounts that nodes use to send canary messages.
pub const CANARY_PREFIX: &str = "canary-";

/// Prefix of group addresses. Account ids never have this prefix.
pub const GROUP_PREFIX: &str = "group.";

/// Prefix of app user ids ([`app_ids`](crate::app_id_mapping)).
pub const APP_USER_PREFIX: &str = roost_api::app_ids::APP_USER_PREFIX;

/// Prefix of app group addresses. Only service accounts can create app groups.
pub const APP_GROUP_PREFIX: &str = roost_api::app_ids::APP_GROUP_PREFIX;

/// Error from validating an untrusted identifier.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum InvalidId {
    /// Neither a phone number nor a service account name.
    #[error(
        "a user id must be a phone number like +4915112345678, or a name of at most 64 \
         characters from a-z, 0-9, '.', '_', '-'"
    )]
    User,
    /// Empty, too long, or contains a NUL byte.
    #[error("a message id must be 1 to 64 bytes of text without NUL")]
    MessageId,
    /// Not a portable file name.
    #[error(
        "a device name must be 1 to 64 characters from A-Z, a-z, 0-9, '.', '_', '-' and must not \
         start with a dot"
    )]
    DeviceName,
    /// Not a UUID.
    #[error("a node id must be a UUID")]
    Node,
}

impl UserId {
    /// Parses an untrusted string.
    ///
    /// # Errors
    /// [`InvalidId::User`] if it is neither a phone number nor a service account name.
    pub fn parse(text: &str) -> Result<Self, InvalidId> {
        let is_valid = Self::is_valid(text);
        is_valid
            .then(|| Self(text.to_owned()))
            .ok_or(InvalidId::User)
    }

    /// Whether `text` is a group address.
    #[must_use]
    pub fn is_group(text: &str) -> bool {
        text.starts_with(GROUP_PREFIX)
    }

    /// Whether `text` is the id of a user who logs in with an app's token.
    #[must_use]
    pub fn is_app_user(text: &str) -> bool {
        text.starts_with(APP_USER_PREFIX) && Self::is_valid(text)
    }

    /// Whether `text` is the name of a service account, rather than a human user or a group.
    #[must_use]
    pub fn is_service(text: &str) -> bool {
        let prefixes = ["+", APP_USER_PREFIX, GROUP_PREFIX];
        Self::is_valid(text) && !prefixes.iter().any(|prefix| text.starts_with(prefix))
    }

    /// Whether `text` is the id of a user who signed up by phone number.
    #[must_use]
    pub fn is_phone_user(text: &str) -> bool {
        text.starts_with('+')
    }

    /// Whether [`UserId::parse`] accepts `text`.
    #[must_use]
    pub fn is_valid(text: &str) -> bool {
        match text.strip_prefix('+') {
            Some(digits) => {
                (7..=15).contains(&digits.len())
                    && digits.bytes().all(|b| b.is_ascii_digit())
                    && !digits.starts_with('0')
            }
            None => {
                (1..=USER_ID_BYTES_MAX).contains(&text.len())
                    && text.starts_with(|c: char| c.is_ascii_lowercase())
                    && text.bytes().all(|b| {
                        b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b)
                    })
            }
        }
    }

    /// Returns the id as a string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Borrows the id.
    #[inline]
    #[must_use]
    pub fn to_ref(&self) -> UserRef<'_> {
        UserRef(&self.0)
    }
}

impl fmt::Display for UserId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A borrowed id of an account or a group. Both kinds share one namespace, are assigned to shards
/// in the same way, and have a user row.
///
/// Unlike a [`UserId`], it is not known to be well-formed, so creating one costs nothing. The state
/// machine wraps the ids in commands, rows and keys, and checks [`UserRef::is_valid`] for those
/// that come from outside.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserRef<'a>(&'a str);

impl<'a> UserRef<'a> {
    /// Wraps an id without validating it.
    #[inline]
    #[must_use]
    pub const fn new(id: &'a str) -> Self {
        Self(id)
    }

    /// Returns the id as a string.
    #[inline]
    #[must_use]
    pub const fn as_str(self) -> &'a str {
        self.0
    }

    /// Copies the id into a string, as rows and commands store it.
    #[inline]
    #[must_use]
    pub fn to_owned(self) -> String {
        self.0.to_owned()
    }

    /// See [`UserId::is_valid`].
    #[inline]
    #[must_use]
    pub fn is_valid(self) -> bool {
        UserId::is_valid(self.0)
    }

    /// See [`UserId::is_group`].
    #[inline]
    #[must_use]
    pub fn is_group(self) -> bool {
        UserId::is_group(self.0)
    }

    /// See [`UserId::is_app_user`].
    #[inline]
    #[must_use]
    pub fn is_app_user(self) -> bool {
        UserId::is_app_user(self.0)
    }

    /// See [`UserId::is_service`].
    #[inline]
    #[must_use]
    pub fn is_service(self) -> bool {
        UserId::is_service(self.0)
    }

    /// See [`UserId::is_phone_user`].
    #[inline]
    #[must_use]
    pub fn is_phone_user(self) -> bool {
        UserId::is_phone_user(self.0)
    }

    /// Whether this is the address of a group that is encrypted end to end.
    #[inline]
    #[must_use]
    pub fn is_encrypted_group(self) -> bool {
        self.0.starts_with(roost_api::encryption::GROUP_PREFIX)
    }

    /// Whether this is an app group's address.
    #[inline]
    #[must_use]
    pub fn is_app_group(self) -> bool {
        self.0.starts_with(APP_GROUP_PREFIX)
    }
}

impl<'a> From<&'a str> for UserRef<'a> {
    #[inline]
    fn from(id: &'a str) -> Self {
        Self(id)
    }
}

impl PartialEq<String> for UserRef<'_> {
    #[inline]
    fn eq(&self, other: &String) -> bool {
        self.0 == other
    }
}

impl fmt::Debug for UserRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.0, f)
    }
}

impl fmt::Display for UserRef<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0)
    }
}

/// Validates an untrusted message id.
///
/// # Errors
/// [`InvalidId::MessageId`] if it is empty, exceeds [`MESSAGE_ID_BYTES_MAX`], or contains a NUL
/// byte.
pub fn validate_message_id(id: &str) -> Result<(), InvalidId> {
    let is_valid = (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len()) && !id.contains('\0');
    is_valid.then_some(()).ok_or(InvalidId::MessageId)
}

/// Validates a device name.
///
/// # Errors
/// [`InvalidId::DeviceName`] if it is empty, exceeds [`DEVICE_NAME_BYTES_MAX`], starts with a dot,
/// or contains anything other than ASCII letters, digits, `.`, `_` and `-`.
pub fn validate_device_name(name: &str) -> Result<(), InvalidId> {
    let is_valid = (1..=DEVICE_NAME_BYTES_MAX).contains(&name.len())
        && name
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b"._-".contains(&b))
        && !name.starts_with('.');
    is_valid.then_some(()).ok_or(InvalidId::DeviceName)
}

/// Identifies one client installation of a user. Numbered from 1 within the account and never
/// reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct DeviceId(pub u32);

/// Identifies a shard: a slice of the users, replicated by one Raft group.
///
/// Users are assigned by linear hashing (Litwin, 1980), so the shard count alone locates every
/// user. When the count grows from N to N + 1, the new shard N takes half of the users of its
/// [parent](Self::parent), and no other user moves.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ShardId(pub u32);

impl ShardId {
    /// The meta shard, which stores the cluster id, nodes, replica ids and placement.
    pub const META: Self = Self(u32::MAX);

    /// Maximum number of user shards. Only the low 16 bits of a hash select a shard.
    pub const COUNT_MAX: u32 = 1 << 16;

    /// Returns the id of the outbox that holds receipts to or from this shard.
    #[must_use]
    pub fn receipt_outbox(self) -> OutboxId {
        OutboxId(self.0)
    }

    /// Returns the id of the outbox that holds message copies to or from this shard.
    #[must_use]
    pub fn copy_outbox(self) -> OutboxId {
        OutboxId(self.0 | OutboxId::COPY_BIT)
    }

    /// Returns a user's shard in a cluster with this number of shards.
    #[must_use]
    pub fn of(user: &UserId, shards: u32) -> Self {
        Self::of_str(user.as_str(), shards)
    }

    /// Like [`ShardId::of`], for a stored id that has already been validated.
    #[must_use]
    pub fn of_str(user: &str, shards: u32) -> Self {
        Self::of_hash(user_hash(user), shards)
    }

    /// Returns the shard for a [`user_hash`]: the hash modulo the smallest power of two that is at
    /// least `shards` or, if that shard does not exist yet, its parent.
    #[must_use]
    pub fn of_hash(hash: u64, shards: u32) -> Self {
        let modulus = shards.next_power_of_two();
        match hash as u32 & (modulus - 1) {
            shard if shard < shards => Self(shard),
            shard => Self(shard - modulus / 2),
        }
    }

    /// Returns the shard that holds this shard's users in a cluster with this number of shards:
    /// the shard itself if it exists, and otherwise its nearest ancestor.
    #[must_use]
    pub fn or_ancestor(self, shards: u32) -> Self {
        match self {
            Self::META => self,
            Self(number) => Self::of_hash(number.into(), shards),
        }
    }

    /// Returns the shard that this one splits from: its number without the highest bit.
    #[must_use]
    pub fn parent(self) -> Option<Self> {
        let highest_bit = 1 << self.0.checked_ilog2()?;
        (self != Self::META).then_some(Self(self.0 - highest_bit))
    }

    /// Returns the shards that split from this one, in order.
    pub fn children(self) -> impl DoubleEndedIterator<Item = Self> {
        let bits = (0..Self::COUNT_MAX.ilog2()).map(|exponent| 1 << exponent);
        bits.filter(move |bit| *bit > self.0)
            .map(move |bit| Self(self.0 + bit))
    }

    /// Returns this shard's newest child in a cluster with this number of shards.
    #[must_use]
    pub fn last_child(self, shards: u32) -> Option<Self> {
        self.children().rfind(|child| child.0 < shards)
    }

    /// Returns this shard's first child that does not exist in a cluster with this number of
    /// shards.
    #[must_use]
    pub fn next_child(self, shards: u32) -> Option<Self> {
        self.children().find(|child| child.0 >= shards)
    }
}

/// Identifies an outbox by its kind and by the shard at its other end: the destination in the
/// source's rows, and the source in the destination's.
///
/// Each pair of shards has a [receipt outbox](ShardId::receipt_outbox) and a
/// [copy outbox](ShardId::copy_outbox). They are numbered, sent and limited separately, so pending
/// copies never delay receipts. The field is the encoding used in keys and commands: the shard's
/// number, with the highest bit set for a copy outbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OutboxId(pub u32);

impl OutboxId {
    /// Bit that marks a copy outbox. User shard ids are never large enough to have this bit set.
    const COPY_BIT: u32 = 1 << 31;

    /// Whether the outbox holds message copies rather than receipts.
    #[must_use]
    pub fn is_copy_outbox(self) -> bool {
        self.0 & Self::COPY_BIT != 0 && self.0 != ShardId::META.0
    }

    /// Returns the shard at the other end.
    #[must_use]
    pub fn shard(self) -> ShardId {
        if self.is_copy_outbox() {
            ShardId(self.0 & !Self::COPY_BIT)
        } else {
            ShardId(self.0)
        }
    }
}

impl fmt::Display for OutboxId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// A keyed hash of a user id (`auth::ClusterSecret::user_hash`). Replaces the id in rows that must
/// not reveal it, especially rows that outlive the account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserHash(pub [u8; 16]);

/// Returns the XXH3-64 hash (seed 0) of a user id's UTF-8 bytes. Collisions are possible.
#[must_use]
pub fn user_hash(user: &str) -> u64 {
    xxh3_64(user.as_bytes())
}

impl fmt::Display for ShardId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::META => f.write_str("meta"),
            Self(number) => write!(f, "{number}"),
        }
    }
}

/// Identifies a replica of a shard, and serves as its Raft node id. The meta shard assigns these
/// ids and never reuses them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId(pub u64);

impl ReplicaId {
    /// Offset from a replica's id to its successor's id. The meta shard assigns only ids below this
    /// value.
    const SUCCESSOR_OFFSET: u64 = 1 << 48;

    /// The ids of the replicas that splits create. The meta shard assigns only lower ids.
    pub const SPLIT_IDS: std::ops::Range<u64> = 1 << 47..Self::SUCCESSOR_OFFSET;

    /// Returns the id of one of a child shard's initial replicas. `rank` is the position of the
    /// parent's replica among the parent's members, so all of them derive the same ids.
    #[must_use]
    pub fn of_split(child: ShardId, rank: usize) -> Self {
        Self(Self::SPLIT_IDS.start + (u64::from(child.0) << 16) + rank as u64)
    }

    /// Returns the id of the replica that inherits this replica's data after a recovery. The meta
    /// shard cannot assign this id, because the meta shard itself may be the one being recovered.
    #[must_use]
    pub fn successor(self) -> Self {
        Self(self.0 + Self::SUCCESSOR_OFFSET)
    }

    /// Whether this replica is a direct or indirect successor of `other`.
    #[must_use]
    pub fn is_successor_of(self, other: Self) -> bool {
        self > other && (self.0 - other.0).is_multiple_of(Self::SUCCESSOR_OFFSET)
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "r{}", self.0)
    }
}

/// A node's identity, randomly generated when its data directory is created. Its name and address
/// may change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeId(uuid::Uuid);

impl NodeId {
    /// Creates an id from 16 random bytes.
    #[must_use]
    pub fn from_random(bytes: [u8; 16]) -> Self {
        Self(uuid::Builder::from_random_bytes(bytes).into_uuid())
    }

    /// Creates an id from the bytes returned by [`NodeId::as_bytes`].
    #[must_use]
    pub fn from_bytes(bytes: [u8; 16]) -> Self {
        Self(uuid::Uuid::from_bytes(bytes))
    }

    /// Parses an untrusted string.
    ///
    /// # Errors
    /// [`InvalidId::Node`] if it is not a UUID.
    pub fn parse(text: &str) -> Result<Self, InvalidId> {
        uuid::Uuid::parse_str(text)
            .map(Self)
            .map_err(|_| InvalidId::Node)
    }

    /// Returns the 16 bytes of the id.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8; 16] {
        self.0.as_bytes()
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_ids_are_phone_numbers_or_service_names() {
        for valid_id in ["+4915112345678", "+1234567", "billing", "a", "news.de_1-x"] {
            assert!(UserId::parse(valid_id).is_ok(), "{valid_id}");
        }
        for invalid_id in [
            "",
            "+",
            "+123456",
            "+0123456789",
            "+12345678901234567",
            "Bob",
            "4915112345678",
            "a b",
            "ä",
            "a\0",
        ] {
            assert_eq!(
                UserId::parse(invalid_id),
                Err(InvalidId::User),
                "{invalid_id}"
            );
        }
    }

    /// Golden values: a user's shard must never change by accident.
    #[test]
    fn shard_hash_is_stable() {
        let shard = |user: &str, shards| {
            ShardId::of(
                &UserId::parse(user).expect("the user id should be valid"),
                shards,
            )
            .0
        };
        assert_eq!(shard("+4915112345678", 1), 0);
        assert_eq!(user_hash("a"), 0xe6c6_32b6_1e96_4e1f);
        let shards_of_a = [2, 16, 31, 32, 64].map(|shards| shard("a", shards));
        assert_eq!(shards_of_a, [1, 15, 15, 31, 31]);
    }

    #[test]
    fn outbox_encoding_is_stable() {
        let shard = ShardId(5);
        assert_eq!(shard.receipt_outbox(), OutboxId(5));
        assert_eq!(shard.copy_outbox(), OutboxId(0x8000_0005));
        assert_eq!(shard.receipt_outbox().shard(), shard);
        assert_eq!(shard.copy_outbox().shard(), shard);
    }

    #[test]
    fn new_shard_takes_half_of_its_parent_and_nothing_else() {
        for shards in 1..100 {
            let child = ShardId(shards);
            let parent = ShardId(shards).parent();
            let mut kept = 0;
            let mut moved = 0;
            for hash in 0..256 {
                let old = ShardId::of_hash(hash, shards);
                let new = ShardId::of_hash(hash, shards + 1);
                assert!(new == old || (Some(old), new) == (parent, child));
                kept += u32::from(Some(new) == parent);
                moved += u32::from(new == child);
            }
            assert_eq!(kept, moved);
            assert_eq!(parent, Some(child.or_ancestor(shards)));
            assert_eq!(parent.and_then(|id| id.next_child(shards)), Some(child));
            assert_eq!(parent.and_then(|id| id.last_child(shards + 1)), Some(child));
        }
    }
}
