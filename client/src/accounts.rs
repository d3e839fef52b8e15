//! Calls to the accounts service: sign-up, and what a device changes in its user's account.
//!
//! The key of a new device is on the disk before it is sent, in a [`NewDevice`]. So the device is not lost with an answer:
//! the same call gets the same device again.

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
    VerifyPinRequest,
};
use roost_api::v1::{Contact, Subscription};
use tonic::transport::Channel;
use uuid::Uuid;

use crate::credentials::{Credentials, NewDevice};
use crate::error::Error;
use crate::rpc::RpcClient;
use crate::tls::Trust;

type Stub = AccountsClient<Channel>;

/// Adds people and devices. No credentials are needed. Each call tries the servers in turn.
#[derive(Clone, Debug)]
pub struct Accounts {
    calls: RpcClient,
}

/// A PIN that was sent to a phone number. Only this requester can use it.
#[derive(Clone)]
pub struct SentPin {
    /// The number in the form of user ids.
    pub user: String,
    /// How long the PIN can be used, from the request on.
    pub valid_for: Duration,
    secret: Bytes,
}

impl fmt::Debug for SentPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SentPin")
    }
}

impl Accounts {
    /// Opens no connection yet; each call opens its own.
    ///
    /// # Errors
    /// When there is no server, or a server's address is invalid.
    pub fn new(servers: Vec<String>) -> Result<Self, Error> {
        let calls = RpcClient::new(&servers)?;
        Ok(Self { calls })
    }

    /// Trusts these `https://` servers, instead of those with a certificate of the operating system's authorities.
    #[must_use]
    pub fn trust(self, trust: Trust) -> Self {
        Self {
            calls: self.calls.trust(trust),
        }
    }

    /// Has a PIN sent to a phone number as a text message.
    ///
    /// # Errors
    /// When the number is invalid or gets no text messages, there were too many requests, or the call fails.
    pub async fn request_pin(&self, phone: &str) -> Result<SentPin, Error> {
        let secret = Credentials::generate_key();
        let request = RequestPinRequest {
            phone: phone.to_owned(),
            secret: secret.clone(),
            country: String::new(),
        };
        let call = async |mut client: Stub, request| client.request_pin(request).await;
        let sent = self.calls.call(Stub::new, request, call).await?;
        Ok(SentPin {
            user: sent.user,
            valid_for: Duration::from_millis(sent.valid_ms),
            secret,
        })
    }

    /// Adds a device with the PIN. It replaces all other devices of the account. `lock` is the code of the registration
    /// lock; empty for none. Afterwards call [`NewDevice::finish`].
    ///
    /// # Errors
    /// `WRONG_PIN` while another PIN may be tried, `PIN_EXPIRED` when a new one is needed, `LOCKED` if the lock's code is
    /// missing or wrong; or when the call fails.
    pub async fn verify_pin(
        &self,
        sent: &SentPin,
        pin: &str,
        lock: &str,
        device: &NewDevice,
    ) -> Result<Registration, Error> {
        let request = VerifyPinRequest {
            user: sent.user.clone(),
            secret: sent.secret.clone(),
            pin: pin.to_owned(),
            device_name: device.device_name().to_owned(),
            key: device.key(),
            lock: lock.to_owned(),
            server_key: Bytes::new(),
        };
        let call = async |mut client: Stub, request| client.verify_pin(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// Adds a device with a code from [`AccountClient::create_link_code`]. Afterwards call [`NewDevice::finish`].
    ///
    /// # Errors
    /// When the code is wrong or too old, another device has this name, or the call fails.
    pub async fn link_device(&self, code: &str, device: &NewDevice) -> Result<Registration, Error> {
        let request = LinkDeviceRequest {
            user: device.user().to_owned(),
            code: code.to_owned(),
            device_name: device.device_name().to_owned(),
            key: device.key(),
            ..LinkDeviceRequest::default()
        };
        let call = async |mut client: Stub, request| client.link_device(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// The account of a device, through the same servers.
    ///
    /// # Errors
    /// When the credentials cannot be sent in a header.
    pub fn login(&self, credentials: &Credentials) -> Result<AccountClient, Error> {
        let calls = self
            .calls
            .clone()
            .authorization(&basic_auth_header(credentials));
        let calls =
            calls.ok_or_else(|| Error::Invalid("the credentials are invalid".to_owned()))?;
        Ok(AccountClient {
            calls,
            user: credentials.user.clone(),
        })
    }
}

/// The `authorization` header of a device: the user is `USER/DEVICE`, the password is the key in base64.
fn basic_auth_header(credentials: &Credentials) -> String {
    let Credentials {
        user, device, key, ..
    } = credentials;
    let pair = format!("{user}/{device}:{}", STANDARD.encode(key));
    format!("Basic {}", STANDARD.encode(pair))
}

/// The calls of a device about its user's account. A device that logs in with a password may only list devices, and make the
/// calls about other people. Each call tries the servers in turn.
#[derive(Clone, Debug)]
pub struct AccountClient {
    pub(crate) calls: RpcClient,
    user: String,
}

impl AccountClient {
    /// Creates a code with which one new device can join the account.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn create_link_code(&self) -> Result<LinkCode, Error> {
        let call = async |mut client: Stub, request| client.create_link_code(request).await;
        Ok(self
            .calls
            .call(Stub::new, CreateLinkCodeRequest {}, call)
            .await?)
    }

    /// Adds a device that logs in with a password. The server draws the password and never shows it again. If an answer is
    /// lost, the retry gets `ALREADY_EXISTS`: remove the device, and add it again.
    ///
    /// # Errors
    /// When another device has this name, or the call fails.
    pub async fn add_password_device(&self, name: &str) -> Result<PasswordDevice, Error> {
        let request = AddPasswordDeviceRequest {
            device_name: name.to_owned(),
        };
        let call = async |mut client: Stub, request| client.add_password_device(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// The devices of the account, and whether it has a registration lock.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn list_devices(&self) -> Result<DeviceList, Error> {
        let call = async |mut client: Stub, request| client.list_devices(request).await;
        Ok(self
            .calls
            .call(Stub::new, ListDevicesRequest {}, call)
            .await?)
    }

    /// Lets a push service wake this device when a message waits for it. `Unspecified` ends that. `token` is what the service knows
    /// the device by.
    ///
    /// # Errors
    /// When the service is not set up, the token is invalid, or the call fails.
    pub async fn set_push_target(&self, service: PushService, token: &str) -> Result<(), Error> {
        let request = SetPushTargetRequest {
            service: service.into(),
            token: token.to_owned(),
        };
        let call = async |mut client: Stub, request| client.set_push_target(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Gives a device another name.
    ///
    /// # Errors
    /// When there is no such device, another device has the new name, or the call fails.
    pub async fn rename_device(&self, name: &str, new_name: &str) -> Result<(), Error> {
        let request = RenameDeviceRequest {
            name: name.to_owned(),
            new_name: new_name.to_owned(),
        };
        let call = async |mut client: Stub, request| client.rename_device(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Removes a device. Succeeds if the device does not exist.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn remove_device(&self, name: &str) -> Result<(), Error> {
        let request = RemoveDeviceRequest {
            name: name.to_owned(),
        };
        let call = async |mut client: Stub, request| client.remove_device(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Blocks a user, or ends the blocking.
    ///
    /// # Errors
    /// When the user id is invalid, too many users are blocked, or the call fails.
    pub async fn set_blocked(&self, user: &str, blocked: bool) -> Result<(), Error> {
        let request = SetBlockedRequest {
            user: user.to_owned(),
            blocked,
        };
        let call = async |mut client: Stub, request| client.set_blocked(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// The blocked users.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn list_blocked(&self) -> Result<Vec<String>, Error> {
        let call = async |mut client: Stub, request| client.list_blocked(request).await;
        let blocked = self
            .calls
            .call(Stub::new, ListBlockedRequest {}, call)
            .await?;
        Ok(blocked.users)
    }

    /// The contact list, and the open questions of people who are not in it.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn list_contacts(&self) -> Result<Vec<Contact>, Error> {
        let call = async |mut client: Stub, request| client.list_contacts(request).await;
        let list = self
            .calls
            .call(Stub::new, ListContactsRequest {}, call)
            .await?;
        Ok(list.contacts)
    }

    /// Which of these phone numbers have an account. At most 1,000 at once.
    ///
    /// # Errors
    /// When the user has looked up too many numbers, or the call fails.
    pub async fn find_contacts(&self, phones: Vec<String>) -> Result<Vec<FoundContact>, Error> {
        let request = FindContactsRequest {
            phones,
            country: String::new(),
        };
        let call = async |mut client: Stub, request| client.find_contacts(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?.contacts)
    }

    /// Adds a person to the contact list, changes the entry, or removes it.
    ///
    /// # Errors
    /// When the user id or a name is invalid, the list is full, or the call fails.
    pub async fn set_contact(&self, request: SetContactRequest) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.set_contact(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Agrees with a person on who sees when the other one is online.
    ///
    /// # Errors
    /// When the user id is invalid, the contact list is full, or the call fails.
    pub async fn subscribe(&self, user: &str, action: Subscription) -> Result<(), Error> {
        let request = SubscribeRequest {
            user: user.to_owned(),
            action: action.into(),
        };
        let call = async |mut client: Stub, request| client.subscribe(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// What a user shows to this one. Empty for somebody who shows nothing, or has no account.
    ///
    /// # Errors
    /// When the user id is invalid, or the call fails.
    pub async fn profile(&self, user: &str) -> Result<Profile, Error> {
        let request = GetProfileRequest {
            user: user.to_owned(),
        };
        let call = async |mut client: Stub, request| client.get_profile(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// Sets what other people see of this user.
    ///
    /// # Errors
    /// When the name or the picture is too large, or the call fails.
    pub async fn set_profile(&self, profile: Profile) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.set_profile(request).await;
        self.calls.call(Stub::new, profile, call).await?;
        Ok(())
    }

    /// Creates a group with these members and this user. Messages to its address go to all of them.
    ///
    /// # Errors
    /// When the name is empty or too long, there are too many members, or the call fails.
    pub async fn create_group(&self, name: &str, members: Vec<String>) -> Result<Group, Error> {
        let request = CreateGroupRequest {
            group: format!("group.{}", Uuid::new_v4().simple()),
            name: name.to_owned(),
            members,
        };
        let call = async |mut client: Stub, request| client.create_group(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// Changes the name, the members and the rules of a group. Every member may leave.
    ///
    /// # Errors
    /// When this user has no right to do so, there are too many members, or the call fails.
    pub async fn change_group(&self, request: ChangeGroupRequest) -> Result<(), Error> {
        let call = async |mut client: Stub, request| client.change_group(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Makes a code with which anybody may join a group. The code before it ends.
    ///
    /// # Errors
    /// When this user is no administrator of the group, or the call fails.
    pub async fn create_group_invite(&self, group: &str) -> Result<String, Error> {
        let request = CreateGroupInviteRequest {
            group: group.to_owned(),
        };
        let call = async |mut client: Stub, request| client.create_group_invite(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?.code)
    }

    /// Joins a group with a code.
    ///
    /// # Errors
    /// When the code is not valid any more, the group is full, or the call fails.
    pub async fn join_group(&self, group: &str, code: &str) -> Result<Group, Error> {
        let request = JoinGroupRequest {
            group: group.to_owned(),
            code: code.to_owned(),
        };
        let call = async |mut client: Stub, request| client.join_group(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// A group with its members.
    ///
    /// # Errors
    /// When this user is not a member, or the call fails.
    pub async fn group(&self, group: &str) -> Result<Group, Error> {
        let request = GetGroupRequest {
            group: group.to_owned(),
        };
        let call = async |mut client: Stub, request| client.get_group(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// Which members have a message that this user has sent to a group, and who has read it. `seq` is from the message's
    /// [`Answer::place`](crate::Answer::place).
    ///
    /// # Errors
    /// When there is no such message, or the call fails.
    pub async fn group_receipts(&self, group: &str, seq: u64) -> Result<GroupReceipts, Error> {
        let request = GetGroupReceiptsRequest {
            group: group.to_owned(),
            seq,
        };
        let call = async |mut client: Stub, request| client.get_group_receipts(request).await;
        Ok(self.calls.call(Stub::new, request, call).await?)
    }

    /// The groups that this user belongs to, without their members.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn list_groups(&self) -> Result<Vec<Group>, Error> {
        let call = async |mut client: Stub, request| client.list_groups(request).await;
        let list = self.calls.call(Stub::new, ListGroupsRequest {}, call);
        Ok(list.await?.groups)
    }

    /// Sets the code of the registration lock, 6 to 64 characters; an empty code removes the lock. `current` is the current
    /// code, or empty if there is no lock.
    ///
    /// # Errors
    /// `LOCKED` if the current code is missing or wrong; when the new code is too short or too long, or the call fails.
    pub async fn set_registration_lock(&self, code: &str, current: &str) -> Result<(), Error> {
        let request = SetRegistrationLockRequest {
            lock: code.to_owned(),
            current: current.to_owned(),
        };
        let call = async |mut client: Stub, request| client.set_registration_lock(request).await;
        self.calls.call(Stub::new, request, call).await?;
        Ok(())
    }

    /// Erases the account with its queue and all devices. `lock` is the code of the registration lock; empty for none.
    ///
    /// # Errors
    /// `LOCKED` if the code is missing or wrong; when the credentials are not accepted, or the call fails.
    pub async fn delete(self, lock: &str) -> Result<(), Error> {
        // If the answer to the deletion is lost, the retry finds no device. So the credentials are checked before.
        self.list_devices().await?;
        let request = DeleteAccountRequest {
            user: self.user,
            lock: lock.to_owned(),
        };
        let call = async |mut client: Stub, request| client.delete_account(request).await;
        match self
            .calls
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

    /// The header that docs/PROTOCOL.md describes, for clients in other languages.
    #[test]
    fn basic_auth_header_contains_device_key() {
        let credentials = Credentials {
            user: "+4915112345678".to_owned(),
            device: 3,
            device_name: "phone".to_owned(),
            key: Bytes::from_static(&[7; 32]),
        };
        let header = basic_auth_header(&credentials);
        let pair = STANDARD.decode(header.strip_prefix("Basic ").expect("the scheme"));
        let key = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=";
        let expected = format!("+4915112345678/3:{key}");
        assert_eq!(pair.expect("base64"), expected.as_bytes());
    }
}
