//! The encryption and decryption of messages.

use std::collections::BTreeMap;

use prost::Message as _;
use serde::{Deserialize, Serialize};

use crate::format::{Key, Payload, Record, Secret, WrappedKeys};
use crate::identity::Identity;
use crate::keyring::{Keyring, Storage};
use crate::member::{DeviceState, Member, Unwrapped};
use crate::trust::{Change, KEYS_AGE_MAX_MS, NO_RECIPIENT, Status, is_user};
use crate::{base64_bytes, is_group};

/// The values of `Relation` that add a message to the chat.
const POST_RELATIONS: [i32; 2] = [0, 1];
/// The values of `Kind` that chats show: text, file and custom.
const VISIBLE_KINDS: [i32; 3] = [1, 5, 6];
const KIND_UNSPECIFIED: i32 = 0;
const KIND_DATA: i32 = 2;

/// The fields that a `Send` and its `Envelope` have in plaintext, and that the body authenticates.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Header {
    /// The number of the sending device.
    pub device: u32,
    /// The message's id.
    pub id: String,
    /// The time of the first attempt, on the server's clock.
    pub sent_at_ms: u64,
    /// Whether the message is for programs.
    pub is_hidden: bool,
    /// The id of the attached file, or empty.
    pub file_id: String,
    /// The `Relation` to an earlier message, or 0.
    pub relation: i32,
    /// The author of that message.
    pub target_author: String,
}

/// A message to send. A deletion has no content, and is sent as it is.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Outgoing {
    /// A user, or an encrypted group.
    pub chat: String,
    /// The fields that the `Send` must have.
    pub header: Header,
    /// The `Kind` of `body`.
    pub kind: i32,
    /// The plaintext.
    #[serde(with = "base64_bytes")]
    pub body: Vec<u8>,
    /// The id of the message that this one relates to, or empty.
    pub target_id: String,
    /// For a message that is resent after a restore: its [`Ciphertext::epoch`]. Only the devices
    /// that the chat had then get a key, because the server may have faked the restore.
    pub epoch: Option<u64>,
    /// The status that the SDK has for the chat, which may come from an archive.
    pub shown: Status,
}

/// The result of [`Keyring::seal`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Sealed {
    /// The message must wait for the lookup that the effects ask for.
    NeedsKeys,
    /// The message must wait for [`Keyring::approve`].
    Paused,
    /// The message is sent as it is, with a `keys_digest` of 0. One that has an encrypted file, or
    /// an [`Outgoing::epoch`], must fail instead.
    Plain,
    /// The message is sent as `KIND_ENCRYPTED`, after the transaction has committed.
    Encrypted(Ciphertext),
}

/// The fields of an encrypted `Send`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ciphertext {
    /// `Send.body`.
    pub body: Vec<u8>,
    /// `Send.wrapped_keys`.
    pub wrapped_keys: BTreeMap<String, Vec<u8>>,
    /// `Send.keys_digest`.
    pub keys_digest: u64,
    /// Identifies the devices that the chat has now; see [`Outgoing::epoch`].
    pub epoch: u64,
}

/// An `Envelope` of `KIND_ENCRYPTED`. Only the server vouches for its fields.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Incoming {
    /// The chat in which the SDK will show the message.
    pub chat: String,
    /// The sender.
    pub from: String,
    /// The other plaintext fields.
    pub header: Header,
    /// The ciphertext.
    #[serde(with = "base64_bytes")]
    pub body: Vec<u8>,
    /// The keys for this user's devices.
    #[serde(with = "base64_bytes")]
    pub wrapped_keys: Vec<u8>,
}

/// The content of a message whose envelope is authentic. The sender may still have written
/// anything, so validate it like any other.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Opened {
    /// The `Kind` of `body`.
    pub kind: i32,
    /// The plaintext.
    #[serde(with = "base64_bytes")]
    pub body: Vec<u8>,
    /// The server assigns refs, so a relation holds only if its target has this id, and the author
    /// in the header.
    pub target_id: String,
}

impl<S: Storage> Keyring<'_, S> {
    /// Prepares one attempt to send a message. Every attempt is encrypted anew.
    pub fn seal(&mut self, message: &Outgoing) -> Result<Sealed, S::Error> {
        let id = &message.chat;
        let mut chat = self.chat(id)?;
        chat.has_sent = true;
        chat.adopt(message.shown);
        let status = self.finish(id, &mut chat)?;
        let is_paused = matches!(status, Status::NewKey | Status::Downgraded);
        let is_old = (chat.fetched_ms).is_none_or(|it| it.abs_diff(self.now_ms) > KEYS_AGE_MAX_MS);
        let is_outdated = is_old && (is_paused || is_group(id));
        let Some(keys_digest) = chat.digest.filter(|_| !is_outdated) else {
            self.effects.wanted_keys.insert(id.clone());
            return Ok(Sealed::NeedsKeys);
        };
        if is_paused {
            return Ok(Sealed::Paused);
        }
        if status == Status::Off && keys_digest == 0 {
            return Ok(Sealed::Plain);
        }
        let identity = self.identity()?;
        let Some(account) = identity.account() else {
            self.update_identity(|identity| identity.needs_repair = true)?;
            return Ok(Sealed::Paused);
        };
        let payload = Payload {
            record: identity.record.to_vec(),
            kind: message.kind,
            body: message.body.clone(),
            target_id: message.target_id.clone(),
            ..message.header.to_payload(self.me, id)
        };
        let (secret, body) = Secret::seal(Key::new(rand::random()), &payload);
        let sender = identity.record.fingerprint().address();
        let mut wrapped_keys = BTreeMap::new();
        let users = chat.participants(self.me).into_iter();
        for user in users.filter(|_| keys_digest != NO_RECIPIENT) {
            let mut member: Member = self.load(id, &user)?.unwrap_or_default();
            member.prune(&identity);
            let epoch = message.epoch.unwrap_or(u64::MAX);
            let keys = member.wrap((&identity, &account), &secret, epoch);
            self.save(id, &user, &member)?;
            if !keys.is_empty() {
                wrapped_keys.insert(user, WrappedKeys { sender, keys }.encode_to_vec());
            }
        }
        Ok(Sealed::Encrypted(Ciphertext {
            body,
            wrapped_keys,
            keys_digest,
            epoch: message.epoch.unwrap_or(chat.epoch),
        }))
    }

    /// Decrypts a message. Returns `None` if it is not for this device, was changed or replayed, or
    /// belongs to a session that this device has lost.
    pub fn open(&mut self, message: &Incoming) -> Result<Option<Opened>, S::Error> {
        let Incoming { chat: id, from, .. } = message;
        let identity = self.identity()?;
        let keys = WrappedKeys::decode(&message.wrapped_keys[..]).unwrap_or_default();
        let address = identity.record.fingerprint().address();
        let key = keys.keys.iter().find(|key| key.recipient == address);
        let Some(key) = key.filter(|_| is_user(id) && is_user(from)) else {
            return Ok(None);
        };
        let mut member: Member = self.load(id, from)?.unwrap_or_default();
        member.prune(&identity);
        let Some(unwrapped) = member.unwrap(&identity, keys.sender, key) else {
            return self.repair(message, member, keys.sender).map(|()| None);
        };
        let Some((payload, record)) = self.authenticate(message, &member, &unwrapped) else {
            return Ok(None);
        };
        let is_accepted = self.accept(message, member, (&identity, &record), &unwrapped)?;
        Ok(is_accepted.then_some(Opened {
            // The server takes the sender's word for whether the user will see the message.
            kind: match payload.kind {
                _ if payload.is_hidden => KIND_DATA,
                kind if VISIBLE_KINDS.contains(&kind) => kind,
                _ => KIND_UNSPECIFIED,
            },
            body: payload.body,
            target_id: payload.target_id,
        }))
    }

    /// Returns a message's payload and sending device, if they match its envelope and its session.
    fn authenticate(
        &self,
        message: &Incoming,
        member: &Member,
        unwrapped: &Unwrapped,
    ) -> Option<(Payload, Record)> {
        let Incoming { chat, from, .. } = message;
        let to = match () {
            () if is_group(chat) || from == self.me => chat,
            () if from == chat => self.me,
            () => return None,
        };
        let payload = unwrapped.secret.open(&message.body)?;
        let expected = Payload {
            record: payload.record.clone(),
            kind: payload.kind,
            body: payload.body.clone(),
            target_id: payload.target_id.clone(),
            ..message.header.to_payload(from, to)
        };
        let record = Record::parse(&payload.record, member.records())?;
        (payload == expected && unwrapped.is_from(&record)).then_some((payload, record))
    }

    /// Stores the session of an authentic message, and announces its device if that is new.
    fn accept(
        &mut self,
        message: &Incoming,
        mut member: Member,
        (identity, record): (&Identity, &Record),
        unwrapped: &Unwrapped,
    ) -> Result<bool, S::Error> {
        let Incoming { chat: id, from, .. } = message;
        let is_first = member.digest.is_none() && member.devices.is_empty();
        let is_new = match member.find(record.fingerprint()).map(|it| it.state) {
            Some(DeviceState::Listed { .. } | DeviceState::Seen) => false,
            Some(DeviceState::Removed { at_ms }) => message.header.sent_at_ms > at_ms,
            None => true,
        };
        if !member.commit(identity, record, unwrapped) {
            return Ok(false);
        }
        let mut chat = self.chat(id)?;
        let is_expected = match from == self.me {
            true => (identity.devices().iter()).any(|it| it.fingerprint() == record.fingerprint()),
            false => !self.is_outsider(&chat, from),
        };
        // An own device pauses the chats for as long as it is listed.
        let revoked = match from == self.me && is_expected {
            true => None,
            false => self.revoke_unless_verified(from, record.fingerprint())?,
        };
        let is_trusted = is_first && is_expected && revoked.is_none();
        if is_new && !is_trusted || revoked == Some(true) {
            self.announce(id, from, Change::NewDevice);
        }
        if is_new {
            member.observe(record).state = DeviceState::Seen;
            // The next lookup tells whether the device gets keys.
            (member.digest, chat.digest) = (member.digest.map(|_| 0), None);
        }
        if chat.mode == Status::Unknown {
            chat.mode = Status::On;
            self.effects.statuses.insert(id.clone(), Status::On);
        }
        // A group's members would all fetch everyone's keys for each new device.
        if chat.fetched_ms.is_none() || is_new && !is_group(id) {
            self.effects.wanted_keys.insert(id.clone());
        }
        self.save(id, from, &member)?;
        if revoked.is_some() {
            self.finish(id, &mut chat)?;
        }
        self.save(id, "", &chat).map(|()| true)
    }

    /// Handles a key for this device that it cannot decrypt.
    fn repair(
        &mut self,
        message: &Incoming,
        mut member: Member,
        sender: u64,
    ) -> Result<(), S::Error> {
        let Incoming { chat, header, .. } = message;
        if !member.devices.is_empty() {
            member.restart_sessions(sender);
            self.save(chat, &message.from, &member)?;
        }
        // Anyone can see a rotation, so a stranger could otherwise tell unnoticed when this device
        // is online.
        let is_visible = !header.is_hidden && POST_RELATIONS.contains(&header.relation);
        if is_visible || self.chat(chat)?.has_sent {
            self.update_identity(|identity| identity.needs_repair = true)?;
        }
        Ok(())
    }
}

impl Header {
    pub(crate) fn to_payload(&self, from: &str, to: &str) -> Payload {
        Payload {
            from: from.to_owned(),
            device: self.device,
            to: to.to_owned(),
            id: self.id.clone(),
            sent_at_ms: self.sent_at_ms,
            is_hidden: self.is_hidden,
            file_id: self.file_id.clone(),
            relation: self.relation,
            target_author: self.target_author.clone(),
            ..Payload::default()
        }
    }
}
