//! Account and device management for a logged-in device.

use std::ops::RangeInclusive;

use roost_base::auth::{Hash, PasswordKeys};
use roost_base::ids::{UserId, validate_device_name};
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_proto::accounts::{
    AccountDevice, AddPasswordDeviceRequest, BlockedList, DeleteAccountRequest, DeviceList,
    LinkCode, PasswordDevice, RemoveDeviceRequest, RenameDeviceRequest, SetBlockedRequest,
    SetPushTargetRequest, SetRegistrationLockRequest, SignOutRequest,
};
use roost_proto::peer::{AccountState, ReadAccount, shard_request, shard_response};
use roost_proto::storage::{
    AddDevice, CreateLinkCode, RemoveAccount, RemoveDevice, RenameDevice, SetBlocked,
    SetPushTarget, SetRegistrationLock, command,
};
use roost_proto::v1::{Code, Error};
use roost_state::shard::LINK_TTL_MS;

use super::{
    Accounts, Identity, ephemeral, invalid, lock_hash, normalize_lock, random_code,
    unexpected_response,
};
use crate::audit::Auditor;
use crate::limiter::Caller;
use crate::push;

/// Length of a link code. Its 60 random bits are enough, because a new device has only minutes to
/// enter the code.
const LINK_CODE_CHARS: usize = 12;
/// Length of a generated password. It has at least 128 random bits, so it cannot be brute-forced
/// from its hash.
const PASSWORD_CHARS: usize = 26;
/// Allowed length of a registration lock, in characters.
const LOCK_CHARS: RangeInclusive<usize> = 6..=64;

impl Accounts {
    /// Generates a code with which a new device can join the account. Invalidates any earlier code.
    ///
    /// # Errors
    /// Fails if the shard rejects the command.
    pub async fn create_link_code(&self, identity: &Identity) -> Result<LinkCode, Error> {
        let code = random_code(LINK_CODE_CHARS);
        let hash = self.secret().code_hash(identity.user.as_str(), &code);
        let command = command::Command::CreateLinkCode(CreateLinkCode {
            user: identity.user.to_string(),
            by_device: identity.device,
            code_hash: hash.to_vec().into(),
        });
        self.propose_as(identity, command).await?;
        Ok(LinkCode {
            code,
            valid_ms: LINK_TTL_MS,
        })
    }

    /// Adds a device that logs in with a password, and returns the password. Only its hash is
    /// stored.
    ///
    /// # Errors
    /// `INVALID` for a bad device name, `ALREADY_EXISTS` if the name is taken, or
    /// `TOO_MANY_DEVICES`.
    pub async fn add_password_device(
        &self,
        identity: &Identity,
        request: AddPasswordDeviceRequest,
    ) -> Result<PasswordDevice, Error> {
        validate_device_name(&request.device_name).map_err(invalid)?;
        let password = random_code(PASSWORD_CHARS);
        let keys = PasswordKeys::derive(identity.user.as_str(), &password);
        let command = command::Command::AddDevice(AddDevice {
            user: identity.user.to_string(),
            name: request.device_name,
            key_hash: Hash::of(&keys.client).as_bytes().to_vec().into(),
            server_key: keys.server.to_vec().into(),
            by_device: identity.device,
            has_password: true,
            ..AddDevice::default()
        });
        let outcome = self
            .propose_add_device(identity.caller(), &identity.user, command)
            .await?;
        Ok(PasswordDevice {
            device: outcome.device,
            password,
        })
    }

    /// Lists the account's devices.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn list_devices(&self, identity: &Identity) -> Result<DeviceList, Error> {
        let account = self.load_own_account(identity).await?;
        let devices = account.devices.into_iter().map(|device| AccountDevice {
            device: device.device,
            name: device.name,
            is_caller: device.device == identity.device,
            has_password: device.has_password,
            last_seen_day: device.last_seen_day,
        });
        Ok(DeviceList {
            devices: devices.collect(),
            has_registration_lock: account.has_registration_lock,
        })
    }

    /// Renames one of the account's devices.
    ///
    /// # Errors
    /// `INVALID` for a bad name, `NOT_FOUND` if the device does not exist, or `ALREADY_EXISTS` if
    /// the new name is taken.
    pub async fn rename_device(
        &self,
        identity: &Identity,
        request: RenameDeviceRequest,
    ) -> Result<(), Error> {
        validate_device_name(&request.new_name).map_err(invalid)?;
        let command = command::Command::RenameDevice(RenameDevice {
            user: identity.user.to_string(),
            name: request.name,
            new_name: request.new_name,
            by_device: identity.device,
        });
        self.propose_as(identity, command).await
    }

    /// Sets or clears the push service that wakes the calling device when a message is queued for
    /// it.
    ///
    /// # Errors
    /// `INVALID` if this node does not use the service, or the token is malformed.
    pub async fn set_push_target(
        &self,
        identity: &Identity,
        request: SetPushTargetRequest,
    ) -> Result<(), Error> {
        let settings = &self.router.context.config.push;
        push::validate_token(settings, request.service(), &request.token).map_err(invalid)?;
        let command = command::Command::SetPushTarget(SetPushTarget {
            user: identity.user.to_string(),
            by_device: identity.device,
            service: request.service,
            token: request.token,
        });
        self.propose_as(identity, command).await
    }

    /// Removes one of the account's devices. Without `wipe`, succeeds even if the device does not
    /// exist. A wipe is recorded in the audit log, so that a restore can repeat it.
    ///
    /// # Errors
    /// Fails if the shard rejects the command.
    pub async fn remove_device(
        &self,
        auditor: &Auditor,
        identity: &Identity,
        request: RemoveDeviceRequest,
    ) -> Result<(), Error> {
        let mut wiped = None;
        if request.wipe {
            let mut devices = self.load_own_account(identity).await?.devices.into_iter();
            wiped = devices.find(|it| match request.device {
                0 => it.name == request.name,
                number => it.device == number,
            });
        }
        let device = wiped.map_or(request.device, |it| it.device);
        let command = command::Command::RemoveDevice(RemoveDevice {
            device,
            user: identity.user.to_string(),
            name: request.name,
            by_device: identity.device,
            wipe: request.wipe,
            ..RemoveDevice::default()
        });
        self.propose_as(identity, command).await?;
        if request.wipe && device != 0 {
            auditor.record_wipe(&identity.user, device).await;
        }
        Ok(())
    }

    /// Removes a device that has only the hash of its key left. The response is the same whether or
    /// not there is such a device.
    ///
    /// # Errors
    /// `INVALID` for a malformed user id or hash; `TOO_MANY_REQUESTS`.
    pub async fn sign_out(
        &self,
        connection: &Connection,
        request: SignOutRequest,
    ) -> Result<(), Error> {
        let user = UserId::parse(&request.user).map_err(invalid)?;
        // Without a hash, the command would need no authorization.
        if Hash::from_stored(&request.key_hash).is_none() {
            return Err(invalid("a key hash must be 32 bytes"));
        }
        let command = command::Command::RemoveDevice(RemoveDevice {
            user: request.user,
            by_device: request.device,
            key_hash: request.key_hash,
            ..RemoveDevice::default()
        });
        self.propose(self.anonymous_caller(connection), &user, command)
            .await
    }

    /// Blocks or unblocks another user. A blocked user sees this user as offline.
    ///
    /// # Errors
    /// `INVALID`, or a rejection by the shard.
    pub async fn set_blocked(
        &self,
        identity: &Identity,
        request: SetBlockedRequest,
    ) -> Result<(), Error> {
        let peer = UserId::parse(&request.user).map_err(invalid)?;
        let command = command::Command::SetBlocked(SetBlocked {
            user: identity.user.to_string(),
            by_device: identity.device,
            peer: peer.to_string(),
            blocked: request.blocked,
        });
        self.propose_as(identity, command).await?;
        if request.blocked {
            let devices = self.load_own_account(identity).await?.devices;
            let devices = devices.iter().map(|device| device.device);
            ephemeral::appear_offline(&self.router, identity, devices.collect(), &peer).await;
        }
        Ok(())
    }

    /// Lists the users that the account has blocked.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the shard does not respond.
    pub async fn list_blocked(&self, identity: &Identity) -> Result<BlockedList, Error> {
        let users = self.load_own_account(identity).await?.blocked;
        Ok(BlockedList { users })
    }

    /// Sets or removes the registration lock: a code that is required, in addition to the PIN, to
    /// register the phone number.
    ///
    /// # Errors
    /// `INVALID`; `LOCKED` if the current code is missing or wrong.
    pub async fn set_registration_lock(
        &self,
        identity: &Identity,
        request: SetRegistrationLockRequest,
    ) -> Result<(), Error> {
        let length = normalize_lock(&request.lock).chars().count();
        if length != 0 && !LOCK_CHARS.contains(&length) {
            return Err(invalid(
                "a registration lock must be 6 to 64 characters long",
            ));
        }
        let secret = self.secret();
        let user = identity.user.as_str();
        let command = command::Command::SetRegistrationLock(SetRegistrationLock {
            user: identity.user.to_string(),
            by_device: identity.device,
            lock_hash: lock_hash(&secret, user, &request.lock),
            current_lock_hash: lock_hash(&secret, user, &request.current),
        });
        self.propose_as(identity, command).await
    }

    /// Deletes the account.
    ///
    /// # Errors
    /// `INVALID` if the request specifies another user; `LOCKED` if the registration lock code is
    /// missing or wrong.
    pub async fn delete_account(
        &self,
        identity: &Identity,
        request: DeleteAccountRequest,
    ) -> Result<(), Error> {
        if request.user != identity.user.as_str() {
            return Err(invalid("the user in the request does not match the caller"));
        }
        let command = command::Command::RemoveAccount(RemoveAccount {
            current_lock_hash: lock_hash(&self.secret(), &request.user, &request.lock),
            user: request.user,
            by_device: identity.device,
        });
        self.propose_as(identity, command).await
    }

    async fn load_own_account(&self, identity: &Identity) -> Result<AccountState, Error> {
        let account = self.load_account(identity.caller(), &identity.user).await?;
        let account = Some(account).filter(|state| state.exists);
        account.ok_or_else(|| {
            client_errors::permanent(Code::NotFound, "the account has just been deleted")
        })
    }

    /// Reads an account from its shard. Returns an empty state if the account does not exist.
    pub(super) async fn load_account(
        &self,
        caller: Caller,
        user: &UserId,
    ) -> Result<AccountState, Error> {
        let request = shard_request::Request::ReadAccount(ReadAccount {
            user: user.to_string(),
        });
        match self.query(caller, user, request).await? {
            shard_response::Response::Account(account) => Ok(account),
            _ => Err(unexpected_response()),
        }
    }
}
