//! This device's keys, and the records of the user's devices.
//!
//! A prekey is stored before it is published, and the previous one is kept. It is rotated only once
//! the device has received everything that can have been encrypted for the one before that.
//!
//! Rotation is also the repair for a broken session, because both sides then start new ones.

use serde::{Deserialize, Serialize};
use serde_json::value::{RawValue, to_raw_value};
use vodozemac::olm::Account;

use crate::format::{Record, UserKeys};
use crate::keyring::{Keyring, Storage};
use crate::member::DEVICES_MAX;
use crate::trust::{Change, own_devices};

const ROW: &str = "identity";
const HOUR_MS: u64 = 60 * 60 * 1000;
/// Age at which a prekey is replaced.
pub(crate) const ROTATION_INTERVAL_MS: u64 = 14 * 24 * HOUR_MS;
/// Minimum age at which a prekey is replaced for a repair. It gives senders time to learn of it.
pub(crate) const REPAIR_INTERVAL_MS: u64 = HOUR_MS;

/// The facts of a `Welcome`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct SessionStart {
    /// `Welcome.last_seq`.
    pub last_seq: u64,
    /// The seq of `Welcome.cursor`.
    pub committed_seq: u64,
    /// The seq of the store's cursor, unless it has none.
    pub stored_seq: Option<u64>,
}

/// The result of [`Keyring::maintain`].
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Maintenance {
    /// A record to send with `PublishKeys` after the transaction, or nothing. When that has
    /// succeeded, pass it to [`Keyring::confirm_record`].
    #[serde(with = "crate::base64_bytes")]
    pub record: Vec<u8>,
    /// Time until the next call is due, even if no entry arrives.
    pub delay_ms: u64,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct Identity {
    account: Box<RawValue>,
    pub(crate) record: Record,
    /// Number of rotations.
    pub(crate) prekey_number: u64,
    /// Increases whenever the existing sessions must stop sending.
    pub(crate) generation: u64,
    /// Time at which the server first had `record`.
    published_ms: Option<u64>,
    pub(crate) needs_repair: bool,
    /// The server's records for this user, as of the entry `listed_seq`.
    listed: Vec<Record>,
    listed_seq: u64,
    /// The server's cursor at the start of the session. A new device has no other.
    committed_seq: u64,
}

impl Identity {
    fn generate(now_ms: u64) -> Self {
        let mut account = Account::new();
        let record = new_record(&mut account, now_ms);
        Self {
            account: pickle(&account),
            record,
            prekey_number: 0,
            // The sessions of a lost identity must not send.
            generation: now_ms,
            published_ms: None,
            needs_repair: false,
            listed: Vec::new(),
            listed_seq: 0,
            committed_seq: 0,
        }
    }

    /// Returns `None` if the row is damaged.
    pub(crate) fn account(&self) -> Option<Account> {
        serde_json::from_str(self.account.get())
            .ok()
            .map(Account::from_pickle)
    }

    /// Returns the records of the user's devices, including this one.
    pub(crate) fn devices(&self) -> Vec<Record> {
        let me = self.record.fingerprint();
        let others = self.listed.iter().filter(|it| it.fingerprint() != me);
        others.chain([&self.record]).cloned().collect()
    }

    fn rotate(&mut self, time_ms: u64) {
        let Some(mut account) = self.account() else {
            *self = Self::generate(time_ms);
            return;
        };
        let time_ms = time_ms.max(self.record.time_ms().saturating_add(1));
        self.record = new_record(&mut account, time_ms);
        self.account = pickle(&account);
        self.prekey_number += 1;
        self.generation += 1;
        (self.published_ms, self.needs_repair) = (None, false);
    }

    fn set_listed(&mut self, keys: &UserKeys, seq: u64, now_ms: u64) {
        let records = keys.records.iter().take(DEVICES_MAX);
        let records = records.filter_map(|bytes| Record::parse(bytes, self.listed.iter()));
        (self.listed, self.listed_seq) = (records.collect(), seq);
        let me = self.record.fingerprint();
        let own = self
            .listed
            .iter()
            .find(|it| it.fingerprint() == me)
            .cloned();
        // Only a device that has never had a session has an empty list.
        self.listed
            .extend(own.is_none().then(|| self.record.clone()));
        match own {
            Some(own) if own == self.record => _ = self.published_ms.get_or_insert(now_ms),
            // The store was rolled back, and has lost that prekey. Senders keep the latest record.
            Some(own) if own.time_ms() >= self.record.time_ms() => {
                self.rotate(now_ms.max(own.time_ms().saturating_add(1)));
            }
            Some(_) | None => self.published_ms = None,
        }
    }

    /// Returns the time until the prekey should be replaced, unless it is not published yet.
    fn until_rotation_ms(&self, now_ms: u64) -> Option<u64> {
        let interval_ms = match (self.needs_repair, self.prekey_number) {
            (false, _) => ROTATION_INTERVAL_MS,
            // The first rotation deletes no prekey.
            (true, 0) => 0,
            (true, _) => REPAIR_INTERVAL_MS,
        };
        Some(interval_ms.saturating_sub(now_ms.saturating_sub(self.published_ms?)))
    }
}

impl<S: Storage> Keyring<'_, S> {
    /// Returns the record with which this device signs in. The first call creates its keys.
    pub fn record(&mut self) -> Result<Vec<u8>, S::Error> {
        self.update_identity(|identity| identity.record.to_vec())
    }

    /// Handles a `Welcome`, whose `keys` are those of this user.
    pub fn start_session(&mut self, keys: &UserKeys, start: &SessionStart) -> Result<(), S::Error> {
        let now_ms = self.now_ms;
        self.update_identity(|identity| {
            identity.committed_seq = start.committed_seq;
            identity.set_listed(keys, start.last_seq, now_ms);
            // The server's clock has been set back.
            identity.published_ms = identity.published_ms.map(|it| it.min(now_ms));
            // This device has acknowledged more than it has, so its store was probably rolled back.
            if start.stored_seq.is_some_and(|it| it < start.committed_seq) {
                identity.generation += 1;
                identity.needs_repair = true;
            }
        })
    }

    /// Handles the notice `keys_changed` in the entry `seq`.
    pub fn apply_own_keys(&mut self, keys: &UserKeys, seq: u64) -> Result<(), S::Error> {
        let now_ms = self.now_ms;
        self.update_identity(|identity| {
            if seq > identity.listed_seq {
                identity.set_listed(keys, seq, now_ms);
            }
        })
    }

    /// Rotates the prekey if that is due. Call it after the `Welcome`, and after each `Entries`
    /// frame. `stored_seq` is the seq of the store's cursor.
    pub fn maintain(&mut self, stored_seq: u64) -> Result<Maintenance, S::Error> {
        let now_ms = self.now_ms;
        self.update_identity(|identity| {
            let has_backlog = stored_seq.max(identity.committed_seq) < identity.listed_seq;
            if identity.until_rotation_ms(now_ms) == Some(0) && !has_backlog {
                identity.rotate(now_ms);
            }
            let delay_ms = identity.until_rotation_ms(now_ms).filter(|it| *it > 0);
            Maintenance {
                record: match identity.published_ms {
                    Some(_) => Vec::new(),
                    None => identity.record.to_vec(),
                },
                delay_ms: delay_ms.unwrap_or(REPAIR_INTERVAL_MS),
            }
        })
    }

    /// Records that `PublishKeys` has succeeded.
    pub fn confirm_record(&mut self, record: &[u8]) -> Result<(), S::Error> {
        let now_ms = self.now_ms;
        self.update_identity(|identity| {
            if identity.record.to_vec() == record {
                identity.published_ms.get_or_insert(now_ms);
            }
        })
    }

    /// Returns this device's keys, which are created if they are missing.
    pub(crate) fn identity(&mut self) -> Result<Identity, S::Error> {
        if let Some(identity) = self.load("", ROW)? {
            return Ok(identity);
        }
        let identity = Identity::generate(self.now_ms);
        self.save("", ROW, &identity)?;
        Ok(identity)
    }

    pub(crate) fn update_identity<T>(
        &mut self,
        change: impl FnOnce(&mut Identity) -> T,
    ) -> Result<T, S::Error> {
        let mut identity = self.identity()?;
        let (known, has_list) = (own_devices(&identity), !identity.listed.is_empty());
        let value = change(&mut identity);
        self.save("", ROW, &identity)?;
        if has_list && !own_devices(&identity).is_subset(&known) {
            self.announce("", self.me, Change::NewDevice);
        }
        Ok(value)
    }
}

/// Replaces the prekey, which Olm calls the fallback key. The account keeps the previous one.
fn new_record(account: &mut Account, time_ms: u64) -> Record {
    account.generate_fallback_key();
    let prekey = account.fallback_key().into_values().next();
    Record::sign(account, prekey.expect("it was just generated"), time_ms)
}

fn pickle(account: &Account) -> Box<RawValue> {
    to_raw_value(&account.pickle()).expect("a pickle is valid JSON")
}
