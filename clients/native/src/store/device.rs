//! The device's account, secrets and position in its queue.

use ring::digest;
use roost_client::Credentials;
use serde::{Deserialize, Serialize};

use super::{Store, Transaction};
use crate::crypto::Key;
use crate::text::is_address;
use crate::{Account, AccountChange, Content, Cursor, Error, Result, base64_bytes};

/// Minimum size of a jump: the range of seqs that the server skips after a recovery or restore.
pub(super) const JUMP_SEQS_MIN: u64 = 1 << 31;
/// Maximum number of jumps that a device remembers.
const JUMPS_MAX: usize = 16;
/// Maximum number of unconfirmed sign-outs. The oldest are dropped.
const SIGN_OUTS_MAX: usize = 8;

/// One sign-in of a device. All fields are empty while it is signed out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) user: String,
    pub(crate) device: u32,
    pub(crate) is_encrypted: bool,
    sign_in_id: u64,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct DeviceState {
    pub(crate) account: Account,
    /// Random, because device numbers repeat when an account is deleted and created again.
    sign_in_id: u64,
    /// The position up to which all entries are stored.
    pub(crate) cursor: Option<Cursor>,
    /// The cursor of the removed device that used this store before.
    pub(super) previous_cursor: Option<Cursor>,
    /// The last seq before each jump, newest first; see `Attach.received_seqs`.
    pub(crate) seqs_before_jumps: Vec<i64>,
    /// The id and backup time of each restore of the cluster, as of the last session.
    pub(super) restores: Vec<(u64, i64)>,
    /// Set while the contacts, groups and chat states must be fetched. Each notice about a contact
    /// or group changes the value, which invalidates a fetch in progress.
    pub(crate) contacts_fetch: Option<u64>,
    /// The devices that have recently asked for this device's chats, and when.
    pub(crate) history_requests: Vec<(u32, i64)>,
    /// The server's time at this device's first session; 0 before it.
    pub(super) first_session_ms: i64,
    /// See `Welcome.owner_since_ms`.
    pub(super) owner_since_ms: i64,
    /// Whether the app has turned automatic downloads off.
    pub(crate) downloads_only_on_request: bool,
    /// The first seq and the last position of each range for `Ack.unreadable`.
    pub(super) unreadable: Vec<(i64, Cursor)>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Secrets {
    pub(crate) credentials: Option<Credentials>,
    /// The key of the device being added. A retry must use the same key.
    pending_key: Option<Key>,
    /// The secret in the last QR code, and the time at which it expires.
    pub(crate) link_secret: Option<(Key, i64)>,
    /// The earlier sign-ins that the server may still consider active, oldest first.
    pub(crate) sign_outs: Vec<SignOut>,
}

/// The data that the server needs to remove a device that has deleted its key.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct SignOut {
    pub(crate) user: String,
    pub(crate) device: u32,
    #[serde(with = "base64_bytes")]
    pub(crate) key_hash: Vec<u8>,
}

impl SignOut {
    fn of(credentials: &Credentials) -> Self {
        Self {
            user: credentials.user.clone(),
            device: credentials.device,
            key_hash: Vec::from(digest::digest(&digest::SHA256, &credentials.key).as_ref()),
        }
    }
}

impl Store {
    /// Deletes all data except the unconfirmed sign-outs. Unless the server is known to have
    /// removed this device, it becomes one of them.
    pub(crate) fn wipe(&mut self, is_removed: bool) -> Result<()> {
        let secrets = self.transact(0, |tx| tx.secrets())?.0;
        let mut sign_outs = secrets.sign_outs;
        let unconfirmed = secrets.credentials.filter(|_| !is_removed);
        sign_outs.extend(unconfirmed.as_ref().map(SignOut::of));
        sign_outs.drain(..sign_outs.len().saturating_sub(SIGN_OUTS_MAX));
        self.reset()?;
        if !sign_outs.is_empty() {
            self.transact(0, |tx| tx.update_secrets(|it| it.sign_outs = sign_outs))?;
        }
        Ok(())
    }
}

impl DeviceState {
    /// Whether the device has signed in again, and has not had a session since.
    pub(super) fn is_returning(&self) -> bool {
        self.previous_cursor.is_some() && self.first_session_ms == 0
    }

    pub(super) fn identity(&self) -> Identity {
        Identity {
            user: self.account.user.clone(),
            device: self.account.device,
            is_encrypted: self.account.is_encrypted,
            sign_in_id: self.sign_in_id,
        }
    }

    pub(super) fn set_cursor(&mut self, cursor: Cursor) {
        if let Some(old) = self.cursor.replace(cursor)
            && old.incarnation == cursor.incarnation
            && old.seq.abs_diff(cursor.seq) >= JUMP_SEQS_MIN
        {
            self.seqs_before_jumps.insert(0, old.seq);
            self.seqs_before_jumps.truncate(JUMPS_MAX);
        }
    }
}

impl Transaction<'_> {
    pub(crate) fn device(&self) -> Result<DeviceState> {
        // A default would let another user sign in next to these chats.
        let damaged = || Error::storage("the store's account is damaged", false);
        let mut rows = self.documents_or("SELECT data FROM device", [], |_| Err(damaged()))?;
        Ok(rows.pop().unwrap_or_default())
    }

    pub(crate) fn update_device(&self, change: impl FnOnce(&mut DeviceState)) -> Result<()> {
        let old = self.device()?;
        let mut new = old.clone();
        change(&mut new);
        if new == old {
            return Ok(());
        }
        self.changes.borrow_mut().needs_reload |= new.account != old.account;
        self.execute("UPDATE device SET data = ?", [serde_json::to_string(&new)?])
    }

    /// Returns no secrets if the storage key has changed. They are overwritten only by a sign-in,
    /// so opening the store with a wrong key by mistake destroys nothing.
    pub(crate) fn secrets(&self) -> Result<Secrets> {
        let sealed = self.value("SELECT secrets FROM device", [])?;
        Ok(sealed.and_then(|it| self.unseal(it)).unwrap_or_default())
    }

    pub(crate) fn update_secrets<T>(&self, change: impl FnOnce(&mut Secrets) -> T) -> Result<T> {
        let mut secrets = self.secrets()?;
        let value = change(&mut secrets);
        self.execute("UPDATE device SET secrets = ?", [self.seal(&secrets)?])?;
        Ok(value)
    }

    pub(crate) fn account(&self) -> Result<Option<Account>> {
        let mut account = self.device()?.account;
        account.is_removed |= self.secrets()?.credentials.is_none();
        Ok(Some(account).filter(|account| !account.user.is_empty()))
    }

    /// Fails unless the device is signed in and has not been removed.
    pub(crate) fn check_is_active(&self) -> Result<()> {
        if self.account()?.ok_or(Error::NotSignedIn)?.is_removed {
            return Err(Error::DeviceRemoved);
        }
        Ok(())
    }

    pub(crate) fn credentials(&self) -> Result<Credentials> {
        self.secrets()?.credentials.ok_or(Error::NotSignedIn)
    }

    /// Returns the key for a device that is being added to `user`'s account.
    pub(crate) fn begin_sign_in(&self, user: &str) -> Result<Key> {
        // Only the server can normalize a number. `complete_sign_in` then checks the result.
        self.check_can_sign_in(if is_address(user) {
            user
        } else {
            &self.me.user
        })?;
        self.update_secrets(|secrets| *secrets.pending_key.get_or_insert(Key(rand::random())))
    }

    /// Stores new credentials. If they replace those of a removed device, the chats and the keys
    /// are kept, and an encrypted store stays so whatever the server says.
    pub(crate) fn complete_sign_in(
        &self,
        credentials: Credentials,
        is_encrypted: bool,
    ) -> Result<Account> {
        if self.secrets()?.credentials.as_ref() == Some(&credentials) {
            return Ok(self.device()?.account);
        }
        self.check_can_sign_in(&credentials.user)?;
        if self.account()?.is_some() {
            self.execute("DELETE FROM history_transfers", [])?;
            self.abandon_in_flight()?;
            let change = AccountChange::SignedInAgain;
            let device = String::new();
            self.add_local_notice(Content::AccountChanged { change, device })?;
        }
        let Credentials {
            user,
            device,
            device_name,
            ..
        } = credentials.clone();
        self.update_device(|state| {
            *state = DeviceState {
                account: Account {
                    user,
                    device,
                    device_name,
                    is_encrypted: is_encrypted || state.account.is_encrypted,
                    ..Account::default()
                },
                sign_in_id: rand::random(),
                previous_cursor: state.cursor.or(state.previous_cursor),
                restores: std::mem::take(&mut state.restores),
                unreadable: std::mem::take(&mut state.unreadable),
                contacts_fetch: Some(0),
                downloads_only_on_request: state.downloads_only_on_request,
                ..DeviceState::default()
            };
        })?;
        self.fetch_if_unknown(&credentials.user)?;
        self.update_secrets(|secrets| {
            let mut sign_outs = std::mem::take(&mut secrets.sign_outs);
            sign_outs.retain(|it| *it != SignOut::of(&credentials));
            *secrets = Secrets {
                credentials: Some(credentials),
                sign_outs,
                ..Secrets::default()
            }
        })?;
        Ok(self.device()?.account)
    }

    fn check_can_sign_in(&self, user: &str) -> Result<()> {
        match self.account()? {
            Some(account) if account.user != user => Err(Error::invalid(
                "this store belongs to another user: sign out first",
            )),
            Some(account) if !account.is_removed => {
                Err(Error::invalid("this device is already signed in"))
            }
            Some(_) | None => Ok(()),
        }
    }
}
