//! The trust rules. The server says which devices a chat has, so:
//!
//! - The first list is trusted, and every later addition is announced in the chat.
//! - Sending pauses if an encrypted chat stops being encrypted, or a verified user has a new device.
//! - A failed or empty lookup never means "unencrypted".

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha512};

use crate::format::{ChatKeys, Fingerprint, Record};
use crate::identity::Identity;
use crate::is_group;
use crate::keyring::{Keyring, Storage};
use crate::member::{DEVICES_MAX, DeviceState, Member};

const VERIFIED_ROW: &str = "verified";
/// Maximum number of members of an encrypted group.
const MEMBERS_MAX: usize = 256;
/// A digest that no chat has. The server then says why it rejects the message.
pub(crate) const NO_RECIPIENT: u64 = 1;
/// Age at which the keys of a group or of a paused chat are fetched again before sending. A group's
/// digest does not cover rotations and removed devices, and a paused chat sends no digest.
pub(crate) const KEYS_AGE_MAX_MS: u64 = 60_000;

/// The encryption of a chat, as the user sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Status {
    /// The recipient's keys have not been fetched yet.
    #[default]
    Unknown,
    /// Messages are sent in plaintext.
    Off,
    /// Messages are encrypted.
    On,
    /// Sending is paused, because a verified participant, or this user, has a new device.
    NewKey,
    /// Sending is paused, because the recipient's account is no longer encrypted.
    Downgraded,
}

/// A change that the chat must show.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Announcement {
    /// The id of the user or group. It is empty for a new device of this user, which concerns all
    /// chats.
    pub chat: String,
    /// The participant concerned.
    pub user: String,
    /// The change.
    pub change: Change,
}

/// The kind of an [`Announcement`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Change {
    /// The user has a device with a new key.
    NewDevice,
    /// The user can now read the group, whether or not a notice has added them.
    NewMember,
    /// The user's account has become encrypted.
    Enabled,
    /// The user's account is no longer encrypted.
    Disabled,
}

/// The number that two users compare to make sure that they know the same devices.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SafetyNumber {
    /// 60 decimal digits.
    pub digits: String,
    /// Whether the user has confirmed the number, and no device has been added since.
    pub is_verified: bool,
    /// Number of the other user's devices that it covers.
    pub device_count: u32,
    /// Number of this user's devices that it covers.
    pub own_device_count: u32,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Chat {
    /// Never `NewKey`, which depends on other rows.
    pub(crate) mode: Status,
    /// The value for `Send.keys_digest`, unless the keys must be fetched.
    pub(crate) digest: Option<u64>,
    /// Time of the last lookup, if there was one.
    pub(crate) fetched_ms: Option<u64>,
    /// The other participants, or the user in the chat with themselves. Unset before a lookup has
    /// found any.
    members: Option<BTreeSet<String>>,
    /// Increases with each device that is listed.
    pub(crate) epoch: u64,
    pub(crate) has_sent: bool,
    /// The `Verified.version` at the last lookup.
    verified_version: u64,
}

#[derive(Default, Serialize, Deserialize)]
struct Verified {
    /// The devices that the user has verified. This user's entry has their own devices as of the
    /// last verification or approval.
    users: BTreeMap<String, BTreeSet<Fingerprint>>,
    /// The verified devices that have been removed since. Their messages may still be queued, but
    /// they may have been stolen, so they must not get keys again without an approval.
    removed: BTreeMap<String, BTreeSet<Fingerprint>>,
    /// Increases when a verified device may have been removed, which other chats may not know yet.
    version: u64,
}

impl Verified {
    fn set(&mut self, user: &str, devices: BTreeSet<Fingerprint>) {
        self.users.insert(user.to_owned(), devices);
        self.removed.remove(user);
    }
}

impl Chat {
    /// Takes the word of an archive that the chat was encrypted. The next lookup then pauses it if
    /// it no longer is.
    pub(crate) fn adopt(&mut self, shown: Status) {
        let is_plain = |status| matches!(status, Status::Unknown | Status::Off);
        if is_plain(self.mode) && !is_plain(shown) {
            (self.mode, self.digest) = (Status::On, None);
        }
    }

    /// Returns the users who get keys, if there is a recipient.
    pub(crate) fn participants(&self, me: &str) -> BTreeSet<String> {
        let members = self.members.iter().flatten().cloned();
        members.chain([me.to_owned()]).collect()
    }
}

impl<S: Storage> Keyring<'_, S> {
    /// Returns the value for `GetKeysRequest.known`.
    pub fn known_digests(&mut self, id: &str) -> Result<BTreeMap<String, u64>, S::Error> {
        if !is_group(id) {
            return Ok(BTreeMap::new());
        }
        let chat = self.chat(id)?;
        let mut known = BTreeMap::from_iter(chat.digest.map(|digest| (id.to_owned(), digest)));
        for user in chat.members.into_iter().flatten() {
            let member: Member = self.load(id, &user)?.unwrap_or_default();
            known.extend(member.digest.map(|digest| (user, digest)));
        }
        Ok(known)
    }

    /// Stores the response to `GetKeys`, or `None` after a final error. `shown` is the status that
    /// the SDK has for the chat, which may come from an archive.
    pub fn apply_keys(
        &mut self,
        id: &str,
        keys: Option<&ChatKeys>,
        shown: Status,
    ) -> Result<(), S::Error> {
        let mut chat = self.chat(id)?;
        chat.adopt(shown);
        if chat.mode == Status::Unknown && self.verified()?.users.contains_key(id) {
            chat.mode = Status::On;
        }
        (chat.digest, chat.fetched_ms) = (Some(NO_RECIPIENT), Some(self.now_ms));
        match keys {
            Some(keys) if is_group(id) && (1..=MEMBERS_MAX).contains(&keys.members.len()) => {
                self.set_members(id, &mut chat, self.others(&keys.members), keys)?;
                chat.digest = Some(keys.digest);
            }
            // The user's own devices are the same in all chats.
            Some(keys) if id == self.me => chat.digest = Some(keys.digest),
            Some(keys) if !is_group(id) && keys.users.contains_key(id) => {
                let digest = keys.users[id].digest;
                self.set_members(id, &mut chat, [id.to_owned()].into(), keys)?;
                self.set_mode(id, &mut chat, digest != 0);
                chat.digest = Some(digest);
            }
            Some(_) | None => {}
        }
        self.list_own(id, &mut chat)?;
        chat.verified_version = self.verified()?.version;
        self.finish(id, &mut chat).map(drop)
    }

    /// Handles `STALE_KEYS`: the chat's next message needs another lookup.
    pub fn invalidate_keys(&mut self, id: &str) -> Result<(), S::Error> {
        let mut chat = self.chat(id)?;
        chat.digest = None;
        self.save(id, "", &chat)
    }

    /// Handles a change to the list of a group's members that the user can see. Nobody else gets a
    /// key without being announced. So are the additions, because the server could hide its notice.
    pub fn apply_members(&mut self, id: &str, members: &[String]) -> Result<(), S::Error> {
        let mut chat = self.chat(id)?;
        let members = self.others(members);
        if chat.members.as_ref() == Some(&members) {
            return Ok(());
        }
        self.set_members(id, &mut chat, members, &ChatKeys::default())?;
        chat.digest = None;
        self.finish(id, &mut chat).map(drop)
    }

    /// Returns the status of a chat, and repeats it in the effects.
    pub fn status(&mut self, id: &str) -> Result<Status, S::Error> {
        let mut chat = self.chat(id)?;
        self.finish(id, &mut chat)
    }

    /// Resumes a paused chat, if its status is still the one that the user has `seen`. The users
    /// with new keys are then no longer verified, which can also resume other chats.
    pub fn approve(&mut self, id: &str, seen: Status) -> Result<(), S::Error> {
        let mut chat = self.chat(id)?;
        if self.finish(id, &mut chat)? != seen {
            return Ok(());
        }
        let mut verified = self.verified()?;
        if seen == Status::Downgraded {
            chat.mode = Status::Off;
            verified.users.remove(id);
        } else if seen == Status::NewKey {
            for user in self.users_with_new_keys(id, &chat)? {
                verified.users.remove(&user);
            }
            verified.set(self.me, own_devices(&self.identity()?));
        }
        self.save("", VERIFIED_ROW, &verified)?;
        self.finish(id, &mut chat).map(drop)
    }

    /// Returns the safety number of the direct chat with a user, unless it has no keys.
    pub fn safety_number(&mut self, user: &str) -> Result<Option<SafetyNumber>, S::Error> {
        let (theirs, own) = (self.listed(user, user)?, own_devices(&self.identity()?));
        if theirs.is_empty() || user == self.me {
            return Ok(None);
        }
        let verified = self.verified()?.users;
        let covers =
            |user, all: &BTreeSet<_>| verified.get(user).is_some_and(|it| all.is_subset(it));
        Ok(Some(SafetyNumber {
            digits: safety_digits([(user, &theirs), (self.me, &own)]),
            is_verified: covers(user, &theirs) && covers(self.me, &own),
            device_count: theirs.len() as u32,
            own_device_count: own.len() as u32,
        }))
    }

    /// Marks a user as verified if `digits` is the current safety number, and returns whether it
    /// is. `None` removes the mark.
    pub fn verify(&mut self, user: &str, digits: Option<&str>) -> Result<bool, S::Error> {
        let mut verified = self.verified()?;
        let current = self.safety_number(user)?.map(|number| number.digits);
        match digits {
            None => drop(verified.users.remove(user)),
            Some(digits) if current.as_deref() == Some(digits) => {
                verified.version += 1;
                verified.set(user, self.listed(user, user)?);
                verified.set(self.me, own_devices(&self.identity()?));
            }
            Some(_) => return Ok(false),
        }
        self.save("", VERIFIED_ROW, &verified)?;
        self.status(user).map(|_| true)
    }

    pub(crate) fn chat(&mut self, id: &str) -> Result<Chat, S::Error> {
        let mut chat: Chat = self.load(id, "")?.unwrap_or_default();
        if is_group(id) || id == self.me {
            chat.mode = Status::On;
        }
        Ok(chat)
    }

    /// Brings this user's devices in a chat up to date, stores the chat, and returns its status.
    pub(crate) fn finish(&mut self, id: &str, chat: &mut Chat) -> Result<Status, S::Error> {
        self.list_own(id, chat)?;
        let mut status = chat.mode;
        if status == Status::On && !self.users_with_new_keys(id, chat)?.is_empty() {
            if chat.verified_version == self.verified()?.version {
                status = Status::NewKey;
            } else {
                // The device may be one that is gone, so the next message waits for a lookup.
                chat.digest = None;
            }
        }
        self.save(id, "", chat)?;
        self.effects.statuses.insert(id.to_owned(), status);
        Ok(status)
    }

    pub(crate) fn announce(&mut self, chat: &str, user: &str, change: Change) {
        let (chat, user) = (chat.to_owned(), user.to_owned());
        let announcement = Announcement { chat, user, change };
        self.effects.announcements.push(announcement);
    }

    /// Whether a user who is not known to be in a group has written to it.
    pub(crate) fn is_outsider(&self, chat: &Chat, user: &str) -> bool {
        user != self.me && chat.members.as_ref().is_some_and(|it| !it.contains(user))
    }

    fn others(&self, members: &[String]) -> BTreeSet<String> {
        let others = members.iter().filter(|it| *it != self.me && is_user(it));
        others.cloned().collect()
    }

    /// Handles a message from a device. If its user is verified and it never was, their verification
    /// ends, which pauses their chats. In that case, returns whether it has ended only now.
    pub(crate) fn revoke_unless_verified(
        &mut self,
        user: &str,
        device: Fingerprint,
    ) -> Result<Option<bool>, S::Error> {
        let mut verified = self.verified()?;
        let was_removed = verified
            .removed
            .get(user)
            .is_some_and(|it| it.contains(&device));
        let devices = verified.users.get_mut(user);
        let Some(devices) = devices.filter(|it| !(was_removed || it.contains(&device))) else {
            return Ok(None);
        };
        let was_verified = !std::mem::take(devices).is_empty();
        self.save("", VERIFIED_ROW, &verified)?;
        Ok(Some(was_verified))
    }

    fn list_own(&mut self, id: &str, chat: &mut Chat) -> Result<(), S::Error> {
        if chat.mode != Status::On {
            return Ok(());
        }
        let (me, records) = (self.me, self.identity()?.devices());
        let member = self.load(id, me)?.unwrap_or_default();
        self.list(id, chat, (me, member), &records, 0)
    }

    fn set_mode(&mut self, id: &str, chat: &mut Chat, is_encrypted: bool) {
        use Status::{Downgraded, NewKey, Off, On, Unknown};
        let (mode, change) = match (chat.mode, is_encrypted) {
            (Unknown | On | NewKey, true) => (On, None),
            (Off | Downgraded, true) => (On, Some(Change::Enabled)),
            (Unknown | Off, false) => (Off, None),
            (On | NewKey, false) => (Downgraded, Some(Change::Disabled)),
            (Downgraded, false) => (Downgraded, None),
        };
        chat.mode = mode;
        change.inspect(|change| self.announce(id, id, *change));
    }

    fn set_members(
        &mut self,
        id: &str,
        chat: &mut Chat,
        members: BTreeSet<String>,
        keys: &ChatKeys,
    ) -> Result<(), S::Error> {
        if let Some(old) = chat.members.replace(members.clone()) {
            for user in old.difference(&members) {
                self.unlist(id, user)?;
            }
            for user in members.difference(&old) {
                self.announce(id, user, Change::NewMember);
            }
        }
        for (user, keys) in keys.users.iter().filter(|it| members.contains(it.0)) {
            let member: Member = self.load(id, user)?.unwrap_or_default();
            let records = keys.records.iter().filter(|_| keys.digest != 0);
            let records = records.take(DEVICES_MAX);
            let records = records.filter_map(|bytes| Record::parse(bytes, member.records()));
            let records: Vec<_> = records.collect();
            self.list(id, chat, (user, member), &records, keys.digest)?;
        }
        Ok(())
    }

    /// Replaces the listed devices of a participant.
    fn list(
        &mut self,
        id: &str,
        chat: &mut Chat,
        (user, mut member): (&str, Member),
        records: &[Record],
        digest: u64,
    ) -> Result<(), S::Error> {
        let listed: BTreeSet<_> = records.iter().map(Record::fingerprint).collect();
        let is_first = member.digest.replace(digest).is_none()
            && (member.devices.is_empty()
                || member
                    .records()
                    .any(|it| listed.contains(&it.fingerprint())));
        let mut has_new_device = false;
        for record in records {
            let is_unknown = member.find(record.fingerprint()).is_none();
            let device = member.observe(record);
            if !matches!(device.state, DeviceState::Listed { .. }) {
                has_new_device |= is_unknown || device.state != DeviceState::Seen;
                chat.epoch += 1;
                device.state = DeviceState::Listed { epoch: chat.epoch };
            }
        }
        for device in &mut member.devices {
            let is_removed = matches!(device.state, DeviceState::Removed { .. });
            if !is_removed && !listed.contains(&device.record.fingerprint()) {
                device.state = DeviceState::Removed { at_ms: self.now_ms };
            }
        }
        // An account that becomes encrypted has an announcement of its own.
        if has_new_device && !is_first && chat.mode == Status::On {
            self.announce(id, user, Change::NewDevice);
        }
        let mut verified = self.verified()?;
        let devices = verified.users.get_mut(user).into_iter();
        let removed =
            Vec::from_iter(devices.flat_map(|it| it.extract_if(.., |it| !listed.contains(it))));
        if !removed.is_empty() {
            verified
                .removed
                .entry(user.to_owned())
                .or_default()
                .extend(removed);
            verified.version += 1;
            self.save("", VERIFIED_ROW, &verified)?;
        }
        self.save(id, user, &member)
    }

    /// Handles a member who has left.
    fn unlist(&mut self, id: &str, user: &str) -> Result<(), S::Error> {
        let mut member: Member = self.load(id, user)?.unwrap_or_default();
        member.digest = None;
        for device in &mut member.devices {
            if matches!(device.state, DeviceState::Listed { .. }) {
                device.state = DeviceState::Seen;
            }
        }
        self.save(id, user, &member)
    }

    /// Returns the verified participants who have a device that the user has not accepted. A safety
    /// number also covers this user's devices, so those count if any participant is verified.
    fn users_with_new_keys(&mut self, id: &str, chat: &Chat) -> Result<Vec<String>, S::Error> {
        let participants = chat.participants(self.me);
        let mut verified = self.verified()?.users;
        verified.retain(|user, _| participants.contains(user));
        let mut users = Vec::new();
        if verified.keys().any(|user| user != self.me) {
            for (user, devices) in verified {
                if !self.listed(id, &user)?.is_subset(&devices) {
                    users.push(user);
                }
            }
        }
        Ok(users)
    }

    fn listed(&mut self, id: &str, user: &str) -> Result<BTreeSet<Fingerprint>, S::Error> {
        let member: Member = self.load(id, user)?.unwrap_or_default();
        Ok(member.listed().collect())
    }

    fn verified(&mut self) -> Result<Verified, S::Error> {
        Ok(self.load("", VERIFIED_ROW)?.unwrap_or_default())
    }
}

/// Whether an id from the server can name a member's row. The chat's own row has the empty name.
pub(crate) fn is_user(id: &str) -> bool {
    !id.is_empty()
}

pub(crate) fn own_devices(identity: &Identity) -> BTreeSet<Fingerprint> {
    identity.devices().iter().map(Record::fingerprint).collect()
}

/// Hashes two users and their devices to 12 groups of 5 digits.
pub(crate) fn safety_digits(mut users: [(&str, &BTreeSet<Fingerprint>); 2]) -> String {
    users.sort();
    let mut hash = Sha512::new_with_prefix(b"roost safety number");
    for (user, devices) in users {
        hash.update((user.len() as u32).to_be_bytes());
        hash.update(user);
        hash.update((devices.len() as u32).to_be_bytes());
        devices.iter().for_each(|device| hash.update(device.0));
    }
    let group = |bytes: &[u8]| {
        let number = bytes
            .iter()
            .fold(0, |sum, byte| sum << 8 | u64::from(*byte));
        format!("{:05}", number % 100_000)
    };
    hash.finalize()[..60].chunks(5).map(group).collect()
}
