//! Client for the accounts service: sign-up and account management.
//!
//! A new device's key is persisted in a [`NewDevice`] before it is sent. A lost response therefore
//! does not lose the device: repeating the call returns the same device.

use std::fmt;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use roost_api::accounts::accounts_client::AccountsClient;
use roost_api::accounts::{
    AddPasswordDeviceRequest, ChangeGroupRequest, CreateGroupInviteRequest, CreateGroupRequest,
    CreateLinkCodeRequest, DeleteAccountRequest, DeviceList, FindContactsRequest, FoundContact,
    GetGroupReceiptsRequest, GetGroupRequest, GetProfileRequest, Group, GroupReceipts,
    JoinGroupRequest, LinkCode, LinkDeviceRequest, ListBlockedRequest, ListContactsRequest,
    ListDevicesRequest, ListGroupsRequest, PasswordDevice, Profile, PushService, Registration,
    RemoveDeviceRequest, RenameDeviceRequest, RequestPinRequest, SetBlockedRequest,
    SetContactRequest, SetPushTargetRequest, SetRegistrationLockRequest, SubscribeRequest,
    UpdateProfileRequest, VerifyPinRequest,
};
use roost_api::v1::{Contact, Subscription};
use tonic::transport::Channel;
use uuid::Uuid;

use crate::credentials::{Credentials, NewDevice};
use crate::error::Error;
use crate::rpc::RpcClient;
use crate::tls::Trust;

type Stub = AccountsClient<Channel>;

/// Registers users and devices. Requires no credentials. Each call tries the servers in turn.
///
/// # Common errors
/// In addition to the errors that it lists, every call to a server can fail with:
///
/// - [`Error::Rejected`] with a retryable code: `UNAVAILABLE` if no server can complete the call,
///   or `TOO_MANY_REQUESTS` or `OVERLOADED` if a rate limit is exceeded.
/// - [`Error::Rejected`] with `INTERNAL` if the server fails.
/// - [`Error::Invalid`] if the trusted certificates cannot be loaded.
///
/// # Examples
/// ```
#[doc = include_str!("../doc-examples/sign_up.rs")]
/// ```
#[derive(Clone, Debug)]
pub struct Accounts {
    rpc: RpcClient,
}

/// A PIN that was sent to a phone number. Only the original requester can use it.
#[derive(Clone)]
pub struct SentPin {
    /// The phone number, normalized to a user id.
    pub user: String,
    /// Validity period of the PIN, counted from the time of the request.
    pub valid_for: Duration,
    secret: Bytes,
}

impl fmt::Debug for SentPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SentPin")
    }
}

impl Accounts {
    /// Creates a client without connecting; each call opens its own connection.
    ///
    /// # Errors
    /// [`Error::Invalid`] if `servers` is empty, contains an invalid address, or mixes TLS and
    /// plaintext.
    pub fn new(servers: Vec<String>) -> Result<Self, Error> {
        let rpc = RpcClient::new(&servers)?;
        Ok(Self { rpc })
    }

    /// Sets the certificates to trust for `https://` servers, instead of the system CAs.
    #[must_use]
    pub fn trust(self, trust: Trust) -> Self {
        Self {
            rpc: self.rpc.trust(trust),
        }
    }

    /// Requests that a PIN be sent to a phone number by SMS.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the number is malformed, `SIGN_UP_DISABLED` if the
    /// cluster does not send PINs at all or to this country, or `TOO_MANY_REQUESTS` if too many
    /// PINs were requested.
    pub async fn request_pin(&self, phone: &str) -> Result<SentPin, Error> {
        let secret = Credentials::generate_key();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: secret.clone(),
            country: String::new(),
        };
        let call = async |mut client: Stub, request| client.request_pin(request).await;
        let response = self.rpc.call(Stub::new, request, call).await?;
        Ok(SentPin {
            user: response.user,
            valid_for: Duration::from_millis(response.valid_ms),
            secret,
        })
    }

    /// Registers a device using the PIN, replacing all of the account's other devices. `lock` is
    /// the registration lock code, or empty if there is none. Call [`NewDevice::finish`] afterward.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `WRONG_PIN` if the PIN is wrong and attempts remain, `PIN_EXPIRED`
    /// if a new PIN is needed, or `LOCKED` if the lock code is missing or wrong.
    pub async fn verify_pin(
        &self,
        sent_pin: &SentPin,
        pin: &str,
        lock: &str,
        device: &NewDevice,
    ) -> Result<Registration, Error> {
        let request = VerifyPinRequest {
            user: sent_pin.user.clone(),
            secret: sent_pin.secret.clone(),
            pin: pin.to_owned(),
            device_name: device.device_name().to_owned(),
            key: device.key(),
            lock: lock.to_owned(),
            server_key: Bytes::new(),
            record: Default::default(),
        };
        let call = async |mut client: Stub, request| client.verify_pin(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Adds a device using a code from [`AccountClient::create_link_code`]. Call
    /// [`NewDevice::finish`] afterward.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `WRONG_PIN` if the code is wrong or expired, `ALREADY_EXISTS` if
    /// the device name is taken, or `TOO_MANY_DEVICES` if the account already has 32 devices.
    pub async fn link_device(&self, code: &str, device: &NewDevice) -> Result<Registration, Error> {
        let request = LinkDeviceRequest {
            user: device.user().to_owned(),
            code: code.to_owned(),
            device_name: device.device_name().to_owned(),
            key: device.key(),
            ..LinkDeviceRequest::default()
        };
        let call = async |mut client: Stub, request| client.link_device(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Returns a client for a device's account, using the same servers.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the credentials cannot be encoded as a header value.
    pub fn login(&self, credentials: &Credentials) -> Result<AccountClient, Error> {
        let rpc = self
            .rpc
            .clone()
            .authorization(&basic_auth_header(credentials));
        let rpc = rpc.ok_or_else(|| Error::Invalid("the credentials are invalid".to_owned()))?;
        Ok(AccountClient {
            rpc,
            user: credentials.user.clone(),
        })
    }
}

/// Builds a device's `authorization` header: the username is `USER/DEVICE` and the password is the
/// base64-encoded key.
#[must_use]
pub fn basic_auth_header(credentials: &Credentials) -> String {
    let Credentials {
        user, device, key, ..
    } = credentials;
    let pair = format!("{user}/{device}:{}", STANDARD.encode(key));
    format!("Basic {}", STANDARD.encode(pair))
}

/// Manages an account on behalf of one of its devices. A password-authenticated device can only
/// list devices and make calls that concern other users. Each call tries the servers in turn.
///
/// # Common errors
/// In addition to the errors that it lists, every call to a server can fail with:
///
/// - [`Error::Unauthenticated`] if the server rejects the credentials.
/// - [`Error::Rejected`] with `SUSPENDED` if the account is suspended, or `REGISTERED_ELSEWHERE` if
///   the number was registered on another device.
/// - [`Error::Rejected`] with a retryable code: `UNAVAILABLE` if no server can complete the call,
///   or `TOO_MANY_REQUESTS` or `OVERLOADED` if a rate limit is exceeded.
/// - [`Error::Rejected`] with `INTERNAL` if the server fails.
/// - [`Error::Invalid`] if the trusted certificates cannot be loaded.
///
/// # Examples
/// ```
#[doc = include_str!("../doc-examples/create_group.rs")]
/// ```
#[derive(Clone, Debug)]
pub struct AccountClient {
    pub(crate) rpc: RpcClient,
    user: String,
}

impl AccountClient {
    /// Creates a single-use code for linking a new device to the account.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `FORBIDDEN` if the caller is a password-authenticated device.
    pub async fn create_link_code(&self) -> Result<LinkCode, Error> {
        let call = async |mut client: Stub, request| client.create_link_code(request).await;
        Ok(self
            .rpc
            .call(Stub::new, CreateLinkCodeRequest {}, call)
            .await?)
    }

    /// Adds a password-authenticated device. The server generates the password and returns it only
    /// once. If the response is lost, the retry fails with `ALREADY_EXISTS`; remove the device and
    /// add it again.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `ALREADY_EXISTS` if the name is taken, `INVALID` if it is
    /// malformed, `TOO_MANY_DEVICES` if the account already has 32 devices, or `FORBIDDEN` if the
    /// caller is a password-authenticated device.
    pub async fn add_password_device(&self, name: &str) -> Result<PasswordDevice, Error> {
        let request = AddPasswordDeviceRequest {
            device_name: name.to_owned(),
        };
        let call = async |mut client: Stub, request| client.add_password_device(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Returns the account's devices and whether it has a registration lock.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors), such as [`Error::Unauthenticated`].
    pub async fn list_devices(&self) -> Result<DeviceList, Error> {
        let call = async |mut client: Stub, request| client.list_devices(request).await;
        Ok(self
            .rpc
            .call(Stub::new, ListDevicesRequest {}, call)
            .await?)
    }

    /// Enables push notifications when messages are waiting for this device; `Unspecified` disables
    /// them. `token` identifies the device to the push service.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the push service is not configured or the token is
    /// invalid.
    pub async fn set_push_target(&self, service: PushService, token: &str) -> Result<(), Error> {
        let request = SetPushTargetRequest {
            service: service.into(),
            token: token.to_owned(),
        };
        let call = async |mut client: Stub, request| client.set_push_target(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Renames a device.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if the device does not exist, `ALREADY_EXISTS` if the
    /// new name is taken, `INVALID` if it is malformed, or `FORBIDDEN` if the caller is a
    /// password-authenticated device.
    pub async fn rename_device(&self, name: &str, new_name: &str) -> Result<(), Error> {
        let request = RenameDeviceRequest {
            name: name.to_owned(),
            new_name: new_name.to_owned(),
        };
        let call = async |mut client: Stub, request| client.rename_device(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Removes a device. Succeeds if the device does not exist.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `FORBIDDEN` if the caller is a password-authenticated device.
    pub async fn remove_device(&self, name: &str) -> Result<(), Error> {
        self.remove(name, false).await
    }

    /// Like [`Self::remove_device`], but also tells the device to delete its chats.
    ///
    /// # Errors
    /// See [`Self::remove_device`].
    pub async fn wipe_device(&self, name: &str) -> Result<(), Error> {
        self.remove(name, true).await
    }

    async fn remove(&self, name: &str, wipe: bool) -> Result<(), Error> {
        let request = RemoveDeviceRequest {
            device: 0,
            name: name.to_owned(),
            wipe,
        };
        let call = async |mut client: Stub, request| client.remove_device(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Blocks or unblocks a user.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the user id is malformed or the user cannot be
    /// blocked, or `QUEUE_FULL` if the block list is full.
    pub async fn set_blocked(&self, user: &str, blocked: bool) -> Result<(), Error> {
        let request = SetBlockedRequest {
            user: user.to_owned(),
            blocked,
        };
        let call = async |mut client: Stub, request| client.set_blocked(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Reports a person or one of their messages to the moderators.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `FORBIDDEN` if the server does not accept reports, `INVALID` if a
    /// field is malformed or too long, or `TOO_MANY_REQUESTS` after 30 reports in an hour.
    pub async fn report(&self, report: roost_api::v1::Report) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.report(request).await;
        self.rpc.call(Stub::new, report, call).await?;
        Ok(())
    }

    /// Returns the blocked users.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors), such as [`Error::Unauthenticated`].
    pub async fn list_blocked(&self) -> Result<Vec<String>, Error> {
        let call = async |mut client: Stub, request| client.list_blocked(request).await;
        let blocked = self
            .rpc
            .call(Stub::new, ListBlockedRequest {}, call)
            .await?;
        Ok(blocked.users)
    }

    /// Returns the contact list, including pending subscription requests from non-contacts.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors), such as [`Error::Unauthenticated`].
    pub async fn list_contacts(&self) -> Result<Vec<Contact>, Error> {
        let call = async |mut client: Stub, request| client.list_contacts(request).await;
        let list = self
            .rpc
            .call(Stub::new, ListContactsRequest {}, call)
            .await?;
        Ok(list.contacts)
    }

    /// Returns the subset of the given phone numbers that have an account. Accepts at most 1,000
    /// numbers per call.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if `phones` has too many entries, or `TOO_MANY_REQUESTS`
    /// if the user's lookup budget is exhausted.
    pub async fn find_contacts(&self, phones: Vec<String>) -> Result<Vec<FoundContact>, Error> {
        let request = FindContactsRequest {
            phones,
            country: String::new(),
        };
        let call = async |mut client: Stub, request| client.find_contacts(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?.contacts)
    }

    /// Adds, updates or removes a contact.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the user id, name or groups are invalid, or
    /// `QUEUE_FULL` if the contact list is full.
    pub async fn set_contact(&self, request: SetContactRequest) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.set_contact(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Requests, grants or cancels a presence subscription with another user.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the user id is malformed or `action` is unspecified,
    /// or `QUEUE_FULL` if the contact list is full.
    pub async fn subscribe(&self, user: &str, action: Subscription) -> Result<(), Error> {
        let request = SubscribeRequest {
            user: user.to_owned(),
            action: action.into(),
        };
        let call = async |mut client: Stub, request| client.subscribe(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Returns a user's profile as visible to this user. It is empty if the profile is hidden or
    /// the account does not exist.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the user id is malformed.
    pub async fn profile(&self, user: &str) -> Result<Profile, Error> {
        let request = GetProfileRequest {
            user: user.to_owned(),
        };
        let call = async |mut client: Stub, request| client.get_profile(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Sets this user's profile.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the name or avatar is too large.
    pub async fn set_profile(&self, profile: Profile) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.set_profile(request).await;
        self.rpc.call(Stub::new, profile, call).await?;
        Ok(())
    }

    /// Changes some fields of this user's profile, and keeps the others.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the name or avatar is too large.
    pub async fn update_profile(&self, update: UpdateProfileRequest) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.update_profile(request).await;
        self.rpc.call(Stub::new, update, call).await?;
        Ok(())
    }

    /// Creates a group containing `members` and this user. Messages to the group's address are
    /// delivered to all members.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `INVALID` if the name is empty or too long, a user id is malformed,
    /// or there are too many members.
    pub async fn create_group(&self, name: &str, members: Vec<String>) -> Result<Group, Error> {
        let request = CreateGroupRequest {
            group: format!("group.{}", Uuid::new_v4().simple()),
            name: name.to_owned(),
            members,
        };
        let call = async |mut client: Stub, request| client.create_group(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Changes a group's name, members or rules. Any member may leave.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if this user is not a member, `FORBIDDEN` if they lack
    /// permission, `QUEUE_FULL` if the group would have too many members, or `INVALID` if the
    /// request is malformed.
    pub async fn change_group(&self, request: ChangeGroupRequest) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.change_group(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Creates an invite code that lets anyone join a group, and revokes the previous code.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if this user is not a member, or `FORBIDDEN` if they
    /// are not a group administrator.
    pub async fn create_group_invite(&self, group: &str) -> Result<String, Error> {
        let request = CreateGroupInviteRequest {
            group: group.to_owned(),
        };
        let call = async |mut client: Stub, request| client.create_group_invite(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?.code)
    }

    /// Joins a group using an invite code.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if the code is wrong or was revoked, or `QUEUE_FULL` if
    /// the group is full.
    pub async fn join_group(&self, group: &str, code: &str) -> Result<Group, Error> {
        let request = JoinGroupRequest {
            group: group.to_owned(),
            code: code.to_owned(),
        };
        let call = async |mut client: Stub, request| client.join_group(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Returns a group and its members.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if the group does not exist or this user is not a
    /// member.
    pub async fn group(&self, group: &str) -> Result<Group, Error> {
        let request = GetGroupRequest {
            group: group.to_owned(),
        };
        let call = async |mut client: Stub, request| client.get_group(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Returns which members have received and read a group message sent by this user. `seq` comes
    /// from the message's [`SendResult::message_ref`](crate::SendResult::message_ref).
    ///
    /// # Errors
    /// [`Error::Rejected`] with `NOT_FOUND` if this user did not send the message to the group in
    /// the last 30 days.
    pub async fn group_receipts(&self, group: &str, seq: u64) -> Result<GroupReceipts, Error> {
        let request = GetGroupReceiptsRequest {
            group: group.to_owned(),
            seq,
        };
        let call = async |mut client: Stub, request| client.get_group_receipts(request).await;
        Ok(self.rpc.call(Stub::new, request, call).await?)
    }

    /// Returns the groups that this user belongs to, without their members.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors), such as [`Error::Unauthenticated`].
    pub async fn list_groups(&self) -> Result<Vec<Group>, Error> {
        let call = async |mut client: Stub, request| client.list_groups(request).await;
        let list = self.rpc.call(Stub::new, ListGroupsRequest {}, call);
        Ok(list.await?.groups)
    }

    /// Sets the registration lock code (6 to 64 characters); an empty code removes the lock.
    /// `current` is the current code, or empty if there is no lock.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `LOCKED` if the current code is missing or wrong, `INVALID` if the
    /// new code is too short or too long, or `FORBIDDEN` if the caller is a password-authenticated
    /// device.
    pub async fn set_registration_lock(&self, code: &str, current: &str) -> Result<(), Error> {
        let request = SetRegistrationLockRequest {
            lock: code.to_owned(),
            current: current.to_owned(),
        };
        let call = async |mut client: Stub, request| client.set_registration_lock(request).await;
        self.rpc.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Erases the account, its queue and all its devices. `lock` is the registration lock code, or
    /// empty if there is none.
    ///
    /// # Errors
    /// [`Error::Rejected`] with `LOCKED` if the code is missing or wrong, or `FORBIDDEN` if the
    /// caller is a password-authenticated device.
    pub async fn delete(self, lock: &str) -> Result<(), Error> {
        // If the response to the deletion is lost, the retry fails to authenticate, which is
        // treated as success below. Verify the credentials first, so that invalid credentials are
        // still reported as an error.
        self.list_devices().await?;
        let request = DeleteAccountRequest {
            user: self.user,
            lock: lock.to_owned(),
        };
        let call = async |mut client: Stub, request| client.delete_account(request).await;
        match self
            .rpc
            .call(Stub::new, request, call)
            .await
            .map_err(Error::from)
        {
            Ok(_) | Err(Error::Unauthenticated(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The header matches docs/reference/protocol.md, which clients in other languages follow.
    #[test]
    fn basic_auth_header_contains_device_key() {
        let credentials = Credentials {
            user: "+4915112345678".to_owned(),
            device: 3,
            device_name: "phone".to_owned(),
            key: Bytes::from_static(&[7; 32]),
        };
        let header = basic_auth_header(&credentials);
        let pair = STANDARD.decode(
            header
                .strip_prefix("Basic ")
                .expect("the header should use the Basic scheme"),
        );
        let key = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=";
        let expected = format!("+4915112345678/3:{key}");
        assert_eq!(
            pair.expect("the credentials should be valid Base64"),
            expected.as_bytes()
        );
    }
}
