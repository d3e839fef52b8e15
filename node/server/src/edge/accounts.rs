//! The `roost.accounts.v1` gRPC service: sign-up and a user's own account settings.

use std::sync::Arc;

use roost_base::config::is_loopback;
use roost_cluster::listener::Connection;
use roost_cluster::router::client_errors;
use roost_messaging::accounts;
use roost_messaging::accounts::{Credential, Identity};
use roost_messaging::audit::Auditor;
use roost_messaging::service_handle::ServiceHandle;
use roost_proto::accounts::accounts_server::Accounts;
use roost_proto::accounts::{
    AddPasswordDeviceRequest, BlockedList, CallServers, ChangeGroupRequest, ChangeGroupResponse,
    ChatKeys, ContactList, CreateGroupInviteRequest, CreateGroupRequest, CreateLinkCodeRequest,
    DeleteAccountRequest, DeleteAccountResponse, DeviceList, FindContactsRequest, FoundContacts,
    GetCallServersRequest, GetGroupReceiptsRequest, GetGroupRequest, GetKeysRequest,
    GetProfileRequest, GetProfilesRequest, Group, GroupInvite, GroupList, GroupReceipts,
    JoinGroupRequest, LinkCode, LinkDeviceRequest, ListBlockedRequest, ListChatStatesRequest,
    ListContactsRequest, ListDevicesRequest, ListGroupsRequest, MergeChatStatesResponse,
    PasswordDevice, Profile, Profiles, PublishKeysRequest, PublishKeysResponse, Registration,
    RemoveDeviceRequest, RemoveDeviceResponse, RenameDeviceRequest, RenameDeviceResponse,
    ReportResponse, RequestPinRequest, RequestPinResponse, SetBlockedRequest, SetBlockedResponse,
    SetContactRequest, SetContactResponse, SetProfileResponse, SetPushTargetRequest,
    SetPushTargetResponse, SetRegistrationLockRequest, SetRegistrationLockResponse, SignOutRequest,
    SignOutResponse, SubscribeRequest, SubscribeResponse, TokenLoginRequest, TokenLoginResponse,
    UpdateProfileRequest, VerifyPinRequest,
};
use roost_proto::v1::{self, ChatStates, Code};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use super::to_status;

/// Maximum size of an accounts request, enough for a profile with an avatar. Even unauthenticated
/// clients may send this much.
pub(crate) const ACCOUNT_BYTES_MAX: usize = 68 * 1024;

/// The accounts service.
pub struct AccountsService {
    services: Arc<ServiceHandle>,
    auditor: Auditor,
}

impl AccountsService {
    /// Creates the service. It rejects requests until the node has joined its cluster.
    #[must_use]
    pub fn new(services: Arc<ServiceHandle>, auditor: Auditor) -> Self {
        Self { services, auditor }
    }

    /// Records a valid request on the call's connection, and returns the connection and the
    /// accounts API.
    fn begin_call<T>(
        &self,
        request: &Request<T>,
    ) -> Result<(Connection, &accounts::Accounts), Status> {
        let connection = Connection::from_extensions(request.extensions());
        connection.record_request();
        let sessions = self
            .services
            .sessions()
            .map_err(|error| to_status(&error))?;
        Ok((connection, &sessions.accounts))
    }

    /// Authenticates the calling device for a call that manages its account.
    async fn authenticate_for_management<T>(
        &self,
        request: Request<T>,
    ) -> Result<(&accounts::Accounts, Identity, T), Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let credential = parse_credential(request.metadata())?;
        let caller = accounts
            .log_in_for_management(&connection, credential)
            .await;
        let caller = caller.map_err(|error| to_status(&error))?;
        Ok((accounts, caller, request.into_inner()))
    }

    /// Authenticates the calling device.
    async fn authenticate<T>(
        &self,
        request: Request<T>,
    ) -> Result<(&accounts::Accounts, Identity, T), Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let credential = parse_credential(request.metadata())?;
        let login = accounts.log_in(&connection, credential).await;
        let (caller, _) = login.map_err(|error| to_status(&error))?;
        Ok((accounts, caller, request.into_inner()))
    }
}

#[tonic::async_trait]
impl Accounts for AccountsService {
    async fn request_pin(
        &self,
        request: Request<RequestPinRequest>,
    ) -> Result<Response<RequestPinResponse>, Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let is_local = is_local_request(request.metadata());
        let mut result = accounts
            .request_pin(&connection, request.into_inner())
            .await;
        if let Ok(response) = &mut result
            && !is_local
        {
            response.development_pin.clear();
        }
        to_response(result)
    }

    async fn verify_pin(
        &self,
        request: Request<VerifyPinRequest>,
    ) -> Result<Response<Registration>, Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let call = accounts.verify_pin(&connection, request.into_inner());
        to_response(call.await)
    }

    async fn link_device(
        &self,
        request: Request<LinkDeviceRequest>,
    ) -> Result<Response<Registration>, Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let call = accounts.link_device(&connection, request.into_inner());
        to_response(call.await)
    }

    async fn token_login(
        &self,
        request: Request<TokenLoginRequest>,
    ) -> Result<Response<TokenLoginResponse>, Status> {
        let (_, accounts) = self.begin_call(&request)?;
        to_response(accounts.token_login(request.into_inner()).await)
    }

    async fn sign_out(
        &self,
        request: Request<SignOutRequest>,
    ) -> Result<Response<SignOutResponse>, Status> {
        let (connection, accounts) = self.begin_call(&request)?;
        let result = accounts.sign_out(&connection, request.into_inner()).await;
        to_response(result.map(|()| SignOutResponse {}))
    }

    async fn create_link_code(
        &self,
        request: Request<CreateLinkCodeRequest>,
    ) -> Result<Response<LinkCode>, Status> {
        let (accounts, caller, _) = self.authenticate_for_management(request).await?;
        to_response(accounts.create_link_code(&caller).await)
    }

    async fn add_password_device(
        &self,
        request: Request<AddPasswordDeviceRequest>,
    ) -> Result<Response<PasswordDevice>, Status> {
        let (accounts, caller, request) = self.authenticate_for_management(request).await?;
        to_response(accounts.add_password_device(&caller, request).await)
    }

    async fn list_devices(
        &self,
        request: Request<ListDevicesRequest>,
    ) -> Result<Response<DeviceList>, Status> {
        let (accounts, caller, _) = self.authenticate(request).await?;
        to_response(accounts.list_devices(&caller).await)
    }

    async fn set_push_target(
        &self,
        request: Request<SetPushTargetRequest>,
    ) -> Result<Response<SetPushTargetResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.set_push_target(&caller, request).await;
        to_response(result.map(|()| SetPushTargetResponse {}))
    }

    async fn rename_device(
        &self,
        request: Request<RenameDeviceRequest>,
    ) -> Result<Response<RenameDeviceResponse>, Status> {
        let (accounts, caller, request) = self.authenticate_for_management(request).await?;
        let result = accounts.rename_device(&caller, request).await;
        to_response(result.map(|()| RenameDeviceResponse {}))
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        let (accounts, caller, request) = self.authenticate_for_management(request).await?;
        let result = accounts
            .remove_device(&self.auditor, &caller, request)
            .await;
        to_response(result.map(|()| RemoveDeviceResponse {}))
    }

    async fn set_blocked(
        &self,
        request: Request<SetBlockedRequest>,
    ) -> Result<Response<SetBlockedResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.set_blocked(&caller, request).await;
        to_response(result.map(|()| SetBlockedResponse {}))
    }

    async fn report(
        &self,
        request: Request<roost_proto::v1::Report>,
    ) -> Result<Response<ReportResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.report(&caller, request).await;
        to_response(result.map(|()| ReportResponse {}))
    }

    async fn list_blocked(
        &self,
        request: Request<ListBlockedRequest>,
    ) -> Result<Response<BlockedList>, Status> {
        let (accounts, caller, _) = self.authenticate(request).await?;
        to_response(accounts.list_blocked(&caller).await)
    }

    async fn list_contacts(
        &self,
        request: Request<ListContactsRequest>,
    ) -> Result<Response<ContactList>, Status> {
        let (accounts, caller, _) = self.authenticate(request).await?;
        to_response(accounts.list_contacts(&caller).await)
    }

    async fn publish_keys(
        &self,
        request: Request<PublishKeysRequest>,
    ) -> Result<Response<PublishKeysResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.publish_keys(&caller, request.record).await;
        to_response(result.map(|()| PublishKeysResponse {}))
    }

    async fn get_keys(
        &self,
        request: Request<GetKeysRequest>,
    ) -> Result<Response<ChatKeys>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.get_keys(&caller, request).await)
    }

    async fn get_call_servers(
        &self,
        request: Request<GetCallServersRequest>,
    ) -> Result<Response<CallServers>, Status> {
        let (_, caller, _) = self.authenticate(request).await?;
        to_response(self.services.call_servers(&caller).await)
    }

    async fn list_chat_states(
        &self,
        request: Request<ListChatStatesRequest>,
    ) -> Result<Response<ChatStates>, Status> {
        let (accounts, caller, _) = self.authenticate(request).await?;
        to_response(accounts.list_chat_states(&caller).await)
    }

    async fn merge_chat_states(
        &self,
        request: Request<ChatStates>,
    ) -> Result<Response<MergeChatStatesResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.merge_chat_states(&caller, request).await;
        to_response(result.map(|()| MergeChatStatesResponse {}))
    }

    async fn set_contact(
        &self,
        request: Request<SetContactRequest>,
    ) -> Result<Response<SetContactResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.set_contact(&caller, request).await;
        to_response(result.map(|()| SetContactResponse {}))
    }

    async fn subscribe(
        &self,
        request: Request<SubscribeRequest>,
    ) -> Result<Response<SubscribeResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.subscribe(&caller, request).await;
        to_response(result.map(|()| SubscribeResponse {}))
    }

    async fn find_contacts(
        &self,
        request: Request<FindContactsRequest>,
    ) -> Result<Response<FoundContacts>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.find_contacts(&caller, request).await)
    }

    async fn get_profile(
        &self,
        request: Request<GetProfileRequest>,
    ) -> Result<Response<Profile>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.get_profile(&caller, &request.user).await)
    }

    async fn get_profiles(
        &self,
        request: Request<GetProfilesRequest>,
    ) -> Result<Response<Profiles>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.get_profiles(&caller, &request.users).await)
    }

    async fn set_profile(
        &self,
        request: Request<Profile>,
    ) -> Result<Response<SetProfileResponse>, Status> {
        let (accounts, caller, profile) = self.authenticate(request).await?;
        let result = accounts.set_profile(&caller, profile).await;
        to_response(result.map(|()| SetProfileResponse {}))
    }

    async fn update_profile(
        &self,
        request: Request<UpdateProfileRequest>,
    ) -> Result<Response<SetProfileResponse>, Status> {
        let (accounts, caller, update) = self.authenticate(request).await?;
        let result = accounts.update_profile(&caller, update).await;
        to_response(result.map(|()| SetProfileResponse {}))
    }

    async fn create_group(
        &self,
        request: Request<CreateGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.create_group(&caller, request).await)
    }

    async fn change_group(
        &self,
        request: Request<ChangeGroupRequest>,
    ) -> Result<Response<ChangeGroupResponse>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        let result = accounts.change_group(&caller, request).await;
        to_response(result.map(|()| ChangeGroupResponse {}))
    }

    async fn create_group_invite(
        &self,
        request: Request<CreateGroupInviteRequest>,
    ) -> Result<Response<GroupInvite>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.create_group_invite(&caller, &request.group).await)
    }

    async fn join_group(
        &self,
        request: Request<JoinGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.join_group(&caller, request).await)
    }

    async fn get_group(
        &self,
        request: Request<GetGroupRequest>,
    ) -> Result<Response<Group>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.get_group(&caller, &request.group).await)
    }

    async fn get_group_receipts(
        &self,
        request: Request<GetGroupReceiptsRequest>,
    ) -> Result<Response<GroupReceipts>, Status> {
        let (accounts, caller, request) = self.authenticate(request).await?;
        to_response(accounts.get_group_receipts(&caller, request).await)
    }

    async fn list_groups(
        &self,
        request: Request<ListGroupsRequest>,
    ) -> Result<Response<GroupList>, Status> {
        let (accounts, caller, _) = self.authenticate(request).await?;
        to_response(accounts.list_groups(&caller).await)
    }

    async fn set_registration_lock(
        &self,
        request: Request<SetRegistrationLockRequest>,
    ) -> Result<Response<SetRegistrationLockResponse>, Status> {
        let (accounts, caller, request) = self.authenticate_for_management(request).await?;
        let result = accounts.set_registration_lock(&caller, request).await;
        to_response(result.map(|()| SetRegistrationLockResponse {}))
    }

    async fn delete_account(
        &self,
        request: Request<DeleteAccountRequest>,
    ) -> Result<Response<DeleteAccountResponse>, Status> {
        let (accounts, caller, request) = self.authenticate_for_management(request).await?;
        let result = accounts.delete_account(&caller, request).await;
        to_response(result.map(|()| DeleteAccountResponse {}))
    }
}

/// Extracts the credential from a call's metadata.
fn parse_credential(metadata: &MetadataMap) -> Result<Credential, Status> {
    let header = metadata.get("authorization");
    let header = header.and_then(|value| value.to_str().ok());
    header.and_then(Credential::from_header).ok_or_else(|| {
        let reason =
            "this call requires the metadata `authorization: Basic BASE64`, where BASE64 encodes \
             USER/DEVICE:KEY";
        to_status(&client_errors::permanent(Code::Unauthenticated, reason))
    })
}

fn to_response<T>(result: Result<T, v1::Error>) -> Result<Response<T>, Status> {
    result.map(Response::new).map_err(|error| to_status(&error))
}

/// Whether a request shows no sign of a tunnel or a foreign web page. Such a page can reach a
/// loopback port through DNS rebinding, but cannot hide its origin.
fn is_local_request(metadata: &MetadataMap) -> bool {
    let is_foreign = metadata.get("origin").is_some_and(|origin| {
        let url = origin.to_str().unwrap_or_default().parse();
        !url.is_ok_and(|url| is_loopback(&url))
    });
    !(is_foreign || metadata.contains_key("forwarded") || metadata.contains_key("x-forwarded-for"))
}

#[cfg(test)]
mod tests {
    use tonic::metadata::MetadataValue;

    use super::*;

    #[test]
    fn foreign_pages_and_tunnels_are_not_local() {
        for (header, value, expected) in [
            ("origin", "http://127.0.0.1:7701", true),
            ("origin", "http://localhost:8080", true),
            ("origin", "http://rebound.example:7701", false),
            ("origin", "null", false),
            ("x-forwarded-for", "192.0.2.1", false),
        ] {
            let mut metadata = MetadataMap::new();
            metadata.insert(header, MetadataValue::from_static(value));
            assert_eq!(is_local_request(&metadata), expected, "{value}");
        }
    }
}
