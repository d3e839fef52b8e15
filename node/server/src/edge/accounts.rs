//! Sign-up and the settings of a user's own account: `roost.accounts.v1` over gRPC.

use std::sync::Arc;

use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts;
use roost_messaging::accounts::{Credential, Identity};
use roost_messaging::service_handle::Gate;
use roost_proto::accounts::accounts_server::Accounts;
use roost_proto::accounts::{
    AddPasswordDeviceRequest, BlockedList, ChangeGroupRequest, ChangeGroupResponse, ContactList,
    CreateGroupInviteRequest, CreateGroupRequest, CreateLinkCodeRequest, DeleteAccountRequest,
    DeleteAccountResponse, DeviceList, FindContactsRequest, FoundContacts, GetGroupReceiptsRequest,
    GetGroupRequest, GetProfileRequest, GetProfilesRequest, Group, GroupInvite, GroupList,
    GroupReceipts, JoinGroupRequest, LinkCode, LinkDeviceRequest, ListBlockedRequest,
    ListContactsRequest, ListDevicesRequest, ListGroupsRequest, PasswordDevice, Profile, Profiles,
    Registration, RemoveDeviceRequest, RemoveDeviceResponse, RenameDeviceRequest,
    RenameDeviceResponse, RequestPinRequest, RequestPinResponse, SetBlockedRequest,
    SetBlockedResponse, SetContactRequest, SetContactResponse, SetProfileResponse,
    SetPushTargetRequest, SetPushTargetResponse, SetRegistrationLockRequest,
    SetRegistrationLockResponse, SubscribeRequest, SubscribeResponse, TokenLoginRequest,
    TokenLoginResponse, VerifyPinRequest,
};
use roost_proto::v1::{self, Code};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::status_of;

/// Largest request about an account: a profile with a picture. Any client may send it.
pub(crate) const ACCOUNT_BYTES_MAX: usize = 68 * 1024;

/// The accounts service.
pub struct AccountsService {
    gate: Arc<Gate>,
}

impl AccountsService {
    /// Rejects requests until the node has joined its cluster.
    #[must_use]
    pub fn new(gate: Arc<Gate>) -> Self {
        Self { gate }
    }

    /// The connection of a call, which counts as a valid request, and the accounts.
    fn enter<T>(&self, request: &Request<T>) -> Result<(Connection, &accounts::Accounts), Status> {
        let connection = Connection::of(request.extensions());
        connection.has_asked();
        let sessions = self.gate.sessions().map_err(|error| status_of(&error))?;
        Ok((connection, &sessions.accounts))
    }

    /// Logs in the device that makes a call to manage its account.
    async fn manager<T>(
        &self,
        request: Request<T>,
    ) -> Result<(&accounts::Accounts, Identity, T), Status> {
        let (connection, accounts) = self.enter(&request)?;
        let credential = credential(request.metadata())?;
        let by = accounts.log_in_manager(&connection, credential).await;
        let by = by.map_err(|error| status_of(&error))?;
        Ok((accounts, by, request.into_inner()))
    }

    /// Logs in the device that makes a call.
    async fn device<T>(
        &self,
        request: Request<T>,
    ) -> Result<(&accounts::Accounts, Identity, T), Status> {
        let (connection, accounts) = self.enter(&request)?;
        let credential = credential(request.metadata())?;
        let login = accounts.log_in(&connection, credential).await;
        let (by, _) = login.map_err(|error| status_of(&error))?;
        Ok((accounts, by, request.into_inner()))
    }
}

#[tonic::async_trait]
impl Accounts for AccountsService {
    async fn request_pin(
        &self,
        request: Request<RequestPinRequest>,
    ) -> Result<Response<RequestPinResponse>, Status> {
        let (connection, accounts) = self.enter(&request)?;
        let requested = accounts.request_pin(&connection, request.into_inner());
        answer(requested.await)
    }

    async fn verify_pin(
        &self,
        request: Request<VerifyPinRequest>,
    ) -> Result<Response<Registration>, Status> {
        let (connection, accounts) = self.enter(&request)?;
        let registered = accounts.verify_pin(&connection, request.into_inner());
        answer(registered.await)
    }

    async fn link_device(
        &self,
        request: Request<LinkDeviceRequest>,
    ) -> Result<Response<Registration>, Status> {
        let (connection, accounts) = self.enter(&request)?;
        let linked = accounts.link_device(&connection, request.into_inner());
        answer(linked.await)
    }

    async fn token_login(
        &self,
        request: Request<TokenLoginRequest>,
    ) -> Result<Response<TokenLoginResponse>, Status> {
        let (_, accounts) = self.enter(&request)?;
        answer(accounts.token_login(request.into_inner()).await)
    }

    async fn create_link_code(
        &self,
        request: Request<CreateLinkCodeRequest>,
    ) -> Result<Response<LinkCode>, Status> {
        let (accounts, by, _) = self.manager(request).await?;
        answer(accounts.create_link_code(&by).await)
    }

    async fn add_password_device(
        &self,
        request: Request<AddPasswordDeviceRequest>,
    ) -> Result<Response<PasswordDevice>, Status> {
        let (accounts, by, request) = self.manager(request).await?;
        answer(accounts.add_password_device(&by, request).await)
    }

    async fn list_devices(
        &self,
        request: Request<ListDevicesRequest>,
    ) -> Result<Response<DeviceList>, Status> {
        let (accounts, by, _) = self.device(request).await?;
        answer(accounts.list_devices(&by).await)
    }

    async fn set_push_target(
        &self,
        request: Request<SetPushTargetRequest>,
    ) -> Result<Response<SetPushTargetResponse>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        let set = accounts.set_push_target(&by, request).await;
        answer(set.map(|()| SetPushTargetResponse {}))
    }

    async fn rename_device(
        &self,
        request: Request<RenameDeviceRequest>,
    ) -> Result<Response<RenameDeviceResponse>, Status> {
        let (accounts, by, request) = self.manager(request).await?;
        let renamed = accounts.rename_device(&by, request).await;
        answer(renamed.map(|()| RenameDeviceResponse {}))
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        let (accounts, by, request) = self.manager(request).await?;
        let removed = accounts.remove_device(&by, request).await;
        answer(removed.map(|()| RemoveDeviceResponse {}))
    }

    async fn set_blocked(
        &self,
        request: Request<SetBlockedRequest>,
    ) -> Result<Response<SetBlockedResponse>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        let set = accounts.set_blocked(&by, request).await;
        answer(set.map(|()| SetBlockedResponse {}))
    }

    async fn list_blocked(
        &self,
        request: Request<ListBlockedRequest>,
    ) -> Result<Response<BlockedList>, Status> {
        let (accounts, by, _) = self.device(request).await?;
        answer(accounts.list_blocked(&by).await)
    }

    async fn list_contacts(
        &self,
        request: Request<ListContactsRequest>,
    ) -> Result<Response<ContactList>, Status> {
        let (accounts, by, _) = self.device(request).await?;
        answer(accounts.list_contacts(&by).await)
    }

    async fn set_contact(
        &self,
        request: Request<SetContactRequest>,
    ) -> Result<Response<SetContactResponse>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        let set = accounts.set_contact(&by, request).await;
        answer(set.map(|()| SetContactResponse {}))
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<SubscribeResponse>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        let told = accounts.subscribe(&by, request).await;
        answer(told.map(|()| SubscribeResponse {}))
    }

    async fn find_contacts(
        &self,
        request: Request<FindContactsRequest>,
    ) -> Result<Response<FoundContacts>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.find_contacts(&by, request).await)
    }

    async fn get_profile(
        &self,
        request: Request<GetProfileRequest>,
    ) -> Result<Response<Profile>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.get_profile(&by, &request.user).await)
    }

    async fn get_profiles(
        &self,
        request: Request<GetProfilesRequest>,
    ) -> Result<Response<Profiles>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.get_profiles(&by, &request.users).await)
    }

    async fn set_profile(
        &self,
        request: Request<Profile>,
    ) -> Result<Response<SetProfileResponse>, Status> {
        let (accounts, by, profile) = self.device(request).await?;
        let set = accounts.set_profile(&by, profile).await;
        answer(set.map(|()| SetProfileResponse {}))
    }

    async fn create_group(
        &self,
        request: Request<CreateGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.create_group(&by, request).await)
    }

    async fn change_group(
        &self,
        request: Request<ChangeGroupRequest>,
    ) -> Result<Response<ChangeGroupResponse>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        let changed = accounts.change_group(&by, request).await;
        answer(changed.map(|()| ChangeGroupResponse {}))
    }

    async fn create_group_invite(
        &self,
        request: Request<CreateGroupInviteRequest>,
    ) -> Result<Response<GroupInvite>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.create_group_invite(&by, &request.group).await)
    }

    async fn join_group(
        &self,
        request: Request<JoinGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.join_group(&by, request).await)
    }

    async fn get_group(
        &self,
        request: Request<GetGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.group(&by, &request.group).await)
    }

    async fn get_group_receipts(
        &self,
        request: Request<GetGroupReceiptsRequest>,
    ) -> Result<Response<GroupReceipts>, Status> {
        let (accounts, by, request) = self.device(request).await?;
        answer(accounts.group_receipts(&by, request).await)
    }

    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<GroupList>, Status> {
        let (accounts, by, _) = self.device(request).await?;
        answer(accounts.list_groups(&by).await)
    }

    async fn set_registration_lock(
        &self,
        request: Request<SetRegistrationLockRequest>,
    ) -> Result<Response<SetRegistrationLockResponse>, Status> {
        let (accounts, by, request) = self.manager(request).await?;
        let set = accounts.set_registration_lock(&by, request).await;
        answer(set.map(|()| SetRegistrationLockResponse {}))
    }

    async fn delete_account(
        &self,
        request: Request<DeleteAccountRequest>,
    ) -> Result<Response<DeleteAccountResponse>, Status> {
        let (accounts, by, request) = self.manager(request).await?;
        let deleted = accounts.delete_account(&by, request).await;
        answer(deleted.map(|()| DeleteAccountResponse {}))
    }
}

/// The credential in a call's metadata.
fn credential(metadata: &MetadataMap) -> Result<Credential, Status> {
    let header = metadata.get("authorization");
    let header = header.and_then(|value| value.to_str().ok());
    header.and_then(Credential::from_header).ok_or_else(|| {
        let why = "this call needs the metadata `authorization: Basic BASE64`, of USER/DEVICE:KEY";
        status_of(&client_errors::last(Code::Unauthenticated, why))
    })
}

fn answer<T>(result: Result<T, v1::Error>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| status_of(&error))
}
