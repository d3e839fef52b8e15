//! One participant's devices in one chat, and the sessions with them. Sessions are per chat,
//! because only the messages of one chat are ordered.
//!
//! A session sends only while neither device has rotated its prekey. It receives until this device
//! has rotated twice, which also deletes the prekey with which it could be started again. An Olm
//! message therefore never decrypts twice.

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use vodozemac::olm::{self, Account, OlmMessage, SessionConfig};
use zeroize::Zeroizing;

use crate::format::{Fingerprint, Record, Secret, SessionTag, WrappedKey, session_tag};
use crate::identity::Identity;

/// Maximum number of devices of an encrypted account. Further records are ignored.
pub(crate) const DEVICES_MAX: usize = 8;
/// Maximum number of a member's current and former devices. A further one's messages are
/// unreadable.
const KNOWN_DEVICES_MAX: usize = 64;
/// Maximum number of sessions per device. The least recently used one is retired.
const SESSIONS_MAX: usize = 40;
/// Maximum number of retired sessions. A message that starts a further session is unreadable.
const RETIRED_MAX: usize = 1_024;
/// Maximum number of messages that a session sends without a reply. Olm skips at most 2,000, so the
/// recipient can decrypt the last one even if all the others were lost.
const CHAIN_LENGTH_MAX: u64 = 1_000;

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Member {
    /// The `UserKeys.digest` of the listed devices, unless they have not been fetched.
    pub(crate) digest: Option<u64>,
    pub(crate) devices: Vec<Device>,
    /// The sessions that must not be started again.
    retired: Vec<SessionId>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Device {
    /// The latest record. A restore of the server brings back older ones, whose prekeys are gone.
    pub(crate) record: Record,
    pub(crate) state: DeviceState,
    /// The most recently used one is last.
    sessions: Vec<Session>,
}

#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeviceState {
    /// The server has listed the device since this epoch of the chat. Only such devices get keys.
    Listed { epoch: u64 },
    /// The device has sent a message, but is not known to be listed.
    Seen,
    /// The server has stopped listing the device. Its earlier messages may still be queued.
    Removed { at_ms: u64 },
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct SessionId {
    #[serde(with = "crate::base64_bytes")]
    tag: SessionTag,
    /// This device's `prekey_number` when the session began.
    prekey_number: u64,
}

#[derive(Serialize, Deserialize)]
struct Session {
    id: SessionId,
    /// The `generation` of this device and the record time of the other one, as long as both of
    /// which the session may send.
    sends_while: Option<(u64, u64)>,
    pickle: Box<RawValue>,
}

/// A decrypted key. It changes nothing until it is passed to [`Member::commit`].
pub(crate) struct Unwrapped {
    pub(crate) secret: Secret,
    session: olm::Session,
    /// The device that the session belongs to, unless the session is new.
    device: Option<Fingerprint>,
}

impl Unwrapped {
    /// Whether the session is with the device of this record.
    pub(crate) fn is_from(&self, record: &Record) -> bool {
        match self.device {
            Some(device) => device == record.fingerprint(),
            None => self.session.session_keys().identity_key == record.identity_key(),
        }
    }
}

impl Member {
    /// Deletes the sessions that can receive nothing more, and the former devices without any.
    pub(crate) fn prune(&mut self, identity: &Identity) {
        let is_alive = |id: &SessionId| id.prekey_number + 1 >= identity.prekey_number;
        self.retired.retain(is_alive);
        self.devices.retain_mut(|device| {
            device.sessions.retain(|session| is_alive(&session.id));
            !(device.sessions.is_empty() && matches!(device.state, DeviceState::Removed { .. }))
        });
    }

    pub(crate) fn find(&mut self, fingerprint: Fingerprint) -> Option<&mut Device> {
        (self.devices.iter_mut()).find(|it| it.record.fingerprint() == fingerprint)
    }

    /// Returns the device of a record, which is added as `Seen` if it is unknown.
    pub(crate) fn observe(&mut self, record: &Record) -> &mut Device {
        let fingerprint = record.fingerprint();
        if self.find(fingerprint).is_none() {
            self.devices.push(Device {
                record: record.clone(),
                state: DeviceState::Seen,
                sessions: Vec::new(),
            });
        }
        let device = self.find(fingerprint).expect("it was just added");
        if record.time_ms() > device.record.time_ms() {
            device.record = record.clone();
        }
        device
    }

    pub(crate) fn records(&self) -> impl Iterator<Item = &Record> {
        self.devices.iter().map(|device| &device.record)
    }

    pub(crate) fn listed(&self) -> impl Iterator<Item = Fingerprint> {
        let devices = self.devices.iter();
        let listed = devices.filter(|it| matches!(it.state, DeviceState::Listed { .. }));
        listed.map(|device| device.record.fingerprint())
    }

    /// Wraps a secret for the devices that were listed in `epoch` and still are. A device with
    /// unusable keys is skipped.
    pub(crate) fn wrap(
        &mut self,
        (identity, account): (&Identity, &Account),
        secret: &Secret,
        epoch: u64,
    ) -> Vec<WrappedKey> {
        let me = identity.record.fingerprint();
        let mut keys = Vec::new();
        for device in &mut self.devices {
            if matches!(device.state, DeviceState::Listed { epoch: since } if since <= epoch)
                && device.record.fingerprint() != me
            {
                keys.extend(device.wrap(identity, account, secret));
                device.retire_excess(&mut self.retired);
            }
        }
        keys
    }

    /// Decrypts a wrapped key from the device with the address `sender`.
    pub(crate) fn unwrap(
        &self,
        identity: &Identity,
        sender: u64,
        key: &WrappedKey,
    ) -> Option<Unwrapped> {
        let message = OlmMessage::from_parts(key.message_type as usize, &key.message).ok()?;
        let finish = |session: olm::Session, plaintext, device| {
            let tag = session_tag(&session.session_id());
            Some(Unwrapped {
                secret: Secret::decode(&Zeroizing::<Vec<u8>>::new(plaintext), tag)?,
                session,
                device,
            })
        };
        let decrypt = |(device, session): (&Device, &Session)| {
            let mut session = session.unpickle()?;
            let plaintext = session.decrypt(&message).ok()?;
            finish(session, plaintext, Some(device.record.fingerprint()))
        };
        let mut sessions = (self.devices.iter())
            .flat_map(|device| device.sessions.iter().rev().map(move |it| (device, it)));
        let OlmMessage::PreKey(first) = &message else {
            let own = sessions.filter(|it| it.0.record.fingerprint().address() == sender);
            return own.filter_map(decrypt).next();
        };
        let tag = session_tag(&first.session_id());
        if let Some(existing) = sessions.find(|(_, session)| session.id.tag == tag) {
            return decrypt(existing);
        }
        if self.retired.len() >= RETIRED_MAX || self.retired.iter().any(|it| it.tag == tag) {
            return None;
        }
        let config = SessionConfig::version_1();
        let created = (identity.account()?)
            .create_inbound_session(config, first.identity_key(), first)
            .ok()?;
        finish(created.session, created.plaintext, None)
    }

    /// Stores the session of a message that has passed all checks. Returns false if there is no
    /// room for its device.
    pub(crate) fn commit(&mut self, identity: &Identity, record: &Record, key: &Unwrapped) -> bool {
        if self.devices.len() >= KNOWN_DEVICES_MAX && self.find(record.fingerprint()).is_none() {
            return false;
        }
        let mut retired = std::mem::take(&mut self.retired);
        let device = self.observe(record);
        let new = Session::new(identity, record, &key.session);
        let old = (device.sessions).extract_if(.., |it| it.id.tag == new.id.tag);
        let session = match old.last() {
            Some(old) => Session {
                pickle: new.pickle,
                ..old
            },
            None => new,
        };
        device.sessions.push(session);
        device.retire_excess(&mut retired);
        self.retired = retired;
        true
    }

    /// Makes the next message to a device start a new session, which that device then also uses.
    pub(crate) fn restart_sessions(&mut self, address: u64) {
        for device in &mut self.devices {
            if device.record.fingerprint().address() == address {
                (device.sessions.iter_mut()).for_each(|session| session.sends_while = None);
            }
        }
    }
}

impl Device {
    fn wrap(&mut self, me: &Identity, account: &Account, secret: &Secret) -> Option<WrappedKey> {
        let current = Some((me.generation, self.record.time_ms()));
        let index = (self.sessions.iter()).rposition(|it| it.sends_while == current);
        let existing = index.map(|index| self.sessions.remove(index));
        let encrypt = |mut ratchet: olm::Session, session: Session| {
            let message = ratchet.encrypt(secret.encode(session.id.tag)).ok()?;
            let pickle = pickle(&ratchet);
            Some((message, Session { pickle, ..session }))
        };
        let resumed = existing.and_then(|session| encrypt(session.unpickle()?, session));
        let (message, mut session) = resumed.or_else(|| {
            let (identity_key, prekey) = (self.record.identity_key(), self.record.prekey());
            let ratchet = account
                .create_outbound_session(SessionConfig::version_1(), identity_key, prekey)
                .ok()?;
            let session = Session::new(me, &self.record, &ratchet);
            encrypt(ratchet, session)
        })?;
        let chain_index = match &message {
            OlmMessage::Normal(message) => message.chain_index(),
            OlmMessage::PreKey(message) => message.message().chain_index(),
        };
        (session.sends_while).take_if(|_| chain_index + 1 >= CHAIN_LENGTH_MAX);
        self.sessions.push(session);
        let (message_type, message) = message.to_parts();
        Some(WrappedKey {
            recipient: self.record.fingerprint().address(),
            message_type: message_type as u32,
            message,
        })
    }

    fn retire_excess(&mut self, retired: &mut Vec<SessionId>) {
        let excess = self.sessions.len().saturating_sub(SESSIONS_MAX);
        retired.extend(self.sessions.drain(..excess).map(|session| session.id));
    }
}

impl Session {
    fn new(me: &Identity, peer: &Record, ratchet: &olm::Session) -> Self {
        Self {
            id: SessionId {
                tag: session_tag(&ratchet.session_id()),
                prekey_number: me.prekey_number,
            },
            sends_while: Some((me.generation, peer.time_ms())),
            pickle: pickle(ratchet),
        }
    }

    fn unpickle(&self) -> Option<olm::Session> {
        let pickle = serde_json::from_str(self.pickle.get());
        pickle.ok().map(olm::Session::from_pickle)
    }
}

fn pickle(session: &olm::Session) -> Box<RawValue> {
    to_raw_value(&session.pickle()).expect("a pickle is valid JSON")
}
