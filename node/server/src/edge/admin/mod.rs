//! The admin API: a gRPC service authenticated with the admin token.

mod account_list_and_export;
mod authorization;
mod backup;
pub(crate) mod backup_upload;
mod files;
mod nodes;
mod recovery;
mod status;

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use roost_base::audit_log::Action;
use roost_base::auth::{AdminToken, DeviceKey};
use roost_base::ids::{ShardId, UserId, validate_device_name};
use roost_base::logging::Throttle;
use roost_cluster::controller::join_requests::propose_change;
use roost_cluster::router::{Router, client_errors};
use roost_messaging::audit::Auditor;
use roost_messaging::service_handle::ServiceHandle;
use roost_messaging::webhooks::validate_url;
use roost_proto::admin::admin_server::Admin;
use roost_proto::admin::read_backup_request::Part;
use roost_proto::admin::{
    Account, AddDeviceRequest, AddDeviceResponse, BackupChunk, BackupSnapshot, BeginBackupRequest,
    ChangeServiceRequest, ChangeServiceResponse, ExportAccountRequest, ExportedRow,
    FinishBackupRequest, FinishBackupResponse, FinishUpgradeRequest, FinishUpgradeResponse,
    GetAccountRequest, KeepBackupRequest, KeepBackupResponse, ListAccountsRequest,
    PauseMovesRequest, PauseMovesResponse, ReadBackupRequest, RecoverFileRequest,
    RecoverFileResponse, RecoverShardRequest, RecoverShardResponse, RemoveAccountRequest,
    RemoveAccountResponse, RemoveDeviceRequest, RemoveDeviceResponse, RotateTokenRequest,
    RotateTokenResponse, SetNodeStateRequest, SetNodeStateResponse, SetShardTargetRequest,
    SetShardTargetResponse, SignOutAccountRequest, SignOutAccountResponse, StatusRequest,
    StatusResponse, SuspendAccountRequest, SuspendAccountResponse, UnlockAccountRequest,
    UnlockAccountResponse, UploadShardRequest, UploadShardResponse,
};
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{self, Outcome, command, outcome};
use roost_proto::v1::{Code, Error};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::to_status;

/// Timeout for a shard to respond to an operator's request. The client waits slightly longer, so
/// that it receives this node's error instead of timing out.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Timeout for a status request to a node, which may be down.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
/// Number of accounts per page of a listing.
const PAGE_SIZE: u32 = 200;
/// Maximum number of export rows buffered for sending. Each row may hold a message of the maximum
/// size.
const EXPORT_ROWS_MAX: usize = 16;
/// Timeout for refreshing this node's placement after the admin token is rotated.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

type ResponseStream<T> = BoxStream<'static, Result<T, Status>>;

/// The admin service.
pub struct AdminService {
    services: Arc<ServiceHandle>,
    auditor: Auditor,
    rejection_throttle: Throttle,
}

impl AdminService {
    /// Creates the service. It rejects requests until the node has joined its cluster.
    #[must_use]
    pub(crate) fn new(services: Arc<ServiceHandle>, auditor: Auditor) -> Self {
        Self {
            auditor,
            rejection_throttle: Throttle::new(),
            services,
        }
    }

    /// Proposes a command to the meta shard.
    async fn change_cluster(&self, command: command::Command) -> Result<(), Status> {
        let result = propose_change(self.router()?, command, REQUEST_TIMEOUT).await;
        result.map_err(|error| to_status(&error))
    }

    fn router(&self) -> Result<&Arc<Router>, Status> {
        let sessions = self
            .services
            .sessions()
            .map_err(|error| to_status(&error))?;
        Ok(&sessions.router)
    }

    async fn propose(&self, user: &UserId, command: command::Command) -> Result<Outcome, Error> {
        let router = &self.services.sessions()?.router;
        router
            .propose(router.shard_of(user), command, REQUEST_TIMEOUT)
            .await
            .map_err(|error| client_errors::from_router(&error))
    }

    /// Proposes an account command that returns no data, and records it in the audit log.
    async fn change_account(
        &self,
        action: Action,
        user: &UserId,
        name: &str,
        command: command::Command,
    ) -> Result<(), Status> {
        let change = async {
            match self.propose(user, command).await?.outcome {
                Some(outcome::Outcome::Done(_)) => Ok(()),
                other => Err(outcome_error(other)),
            }
        };
        self.auditor
            .with_audit(action, user, name, change)
            .await
            .map_err(|error| to_status(&error))
    }
}

#[tonic::async_trait]
impl Admin for AdminService {
    async fn add_device(
        &self,
        request: Request<AddDeviceRequest>,
    ) -> Result<Response<AddDeviceResponse>, Status> {
        let request = self.authorize(request).await?;
        let user = parse_user(&request.user)?;
        validate_device_name(&request.name).map_err(invalid_argument)?;
        let key = DeviceKey::parse(&request.key).map_err(invalid_argument)?;
        let command = command::Command::AddDevice(storage::AddDevice {
            user: request.user,
            name: request.name.clone(),
            key_hash: key.hash().as_bytes().to_vec().into(),
            ..storage::AddDevice::default()
        });
        let add = async {
            match self.propose(&user, command).await?.outcome {
                Some(outcome::Outcome::Device(device)) => Ok(Response::new(AddDeviceResponse {
                    device: device.device,
                    incarnation: device.incarnation,
                })),
                other => Err(outcome_error(other)),
            }
        };
        self.auditor
            .with_audit(Action::AddDevice, &user, &request.name, add)
            .await
            .map_err(|error| to_status(&error))
    }

    async fn remove_device(
        &self,
        request: Request<RemoveDeviceRequest>,
    ) -> Result<Response<RemoveDeviceResponse>, Status> {
        let request = self.authorize(request).await?;
        let user = parse_user(&request.user)?;
        validate_device_name(&request.name).map_err(invalid_argument)?;
        let account = self.auditor.account(&user).await;
        let devices = account.map_err(|error| to_status(&error))?.devices;
        let existed = devices.iter().any(|device| device.name == request.name);
        let command = storage::RemoveDevice {
            user: request.user,
            name: request.name.clone(),
            ..storage::RemoveDevice::default()
        };
        self.change_account(
            Action::RemoveDevice,
            &user,
            &request.name,
            command::Command::RemoveDevice(command),
        )
        .await?;
        Ok(Response::new(RemoveDeviceResponse { existed }))
    }

    async fn remove_account(
        &self,
        request: Request<RemoveAccountRequest>,
    ) -> Result<Response<RemoveAccountResponse>, Status> {
        let user = parse_user(&self.authorize(request).await?.user)?;
        let command = storage::RemoveAccount {
            user: user.to_string(),
            by_device: 0,
            ..storage::RemoveAccount::default()
        };
        self.change_account(
            Action::RemoveAccount,
            &user,
            "",
            command::Command::RemoveAccount(command),
        )
        .await?;
        Ok(Response::new(RemoveAccountResponse {}))
    }

    async fn suspend_account(
        &self,
        request: Request<SuspendAccountRequest>,
    ) -> Result<Response<SuspendAccountResponse>, Status> {
        let request = self.authorize(request).await?;
        let user = parse_user(&request.user)?;
        let action = if request.suspended {
            Action::Suspend
        } else {
            Action::Resume
        };
        let command = storage::Suspend {
            user: request.user,
            suspended: request.suspended,
        };
        self.change_account(action, &user, "", command::Command::Suspend(command))
            .await?;
        Ok(Response::new(SuspendAccountResponse {}))
    }

    async fn sign_out_account(
        &self,
        request: Request<SignOutAccountRequest>,
    ) -> Result<Response<SignOutAccountResponse>, Status> {
        let user = parse_user(&self.authorize(request).await?.user)?;
        let command = command::Command::RemoveAllDevices(storage::RemoveAllDevices {
            user: user.to_string(),
        });
        self.change_account(Action::RemoveAllDevices, &user, "", command)
            .await?;
        Ok(Response::new(SignOutAccountResponse {}))
    }

    async fn unlock_account(
        &self,
        request: Request<UnlockAccountRequest>,
    ) -> Result<Response<UnlockAccountResponse>, Status> {
        let user = parse_user(&self.authorize(request).await?.user)?;
        let command = storage::SetRegistrationLock {
            user: user.to_string(),
            ..storage::SetRegistrationLock::default()
        };
        self.change_account(
            Action::Unlock,
            &user,
            "",
            command::Command::SetRegistrationLock(command),
        )
        .await?;
        Ok(Response::new(UnlockAccountResponse {}))
    }

    async fn change_service(
        &self,
        request: Request<ChangeServiceRequest>,
    ) -> Result<Response<ChangeServiceResponse>, Status> {
        let request = self.authorize(request).await?;
        let user = parse_user(&request.user)?;
        let sessions = self
            .services
            .sessions()
            .map_err(|error| to_status(&error))?;
        if let Some(change) = request.change {
            let (action, name) = match &change.change {
                Some(Change::Grant(token)) => {
                    validate_device_name(&token.name).map_err(invalid_argument)?;
                    (Action::GrantToken, token.name.as_str())
                }
                Some(Change::Revoke(name)) => {
                    validate_device_name(name).map_err(invalid_argument)?;
                    (Action::RevokeToken, name.as_str())
                }
                Some(Change::Webhook(webhook)) if !webhook.url.is_empty() => {
                    validate_url(&self.services.context.config.app, &webhook.url)
                        .map_err(invalid_argument)?;
                    (Action::SetWebhook, "")
                }
                Some(Change::Webhook(_)) | None => (Action::RemoveWebhook, ""),
            };
            let operation = sessions
                .accounts
                .change_service_account(&user, change.clone());
            self.auditor
                .with_audit(action, &user, name, operation)
                .await
                .map_err(|error| to_status(&error))?;
        }
        let service = sessions.accounts.get_service_account(&user).await;
        Ok(Response::new(service.map_err(|error| to_status(&error))?))
    }

    type ExportAccountStream = ResponseStream<ExportedRow>;

    async fn export_account(
        &self,
        request: Request<ExportAccountRequest>,
    ) -> Result<Response<Self::ExportAccountStream>, Status> {
        let (request, permit) = self.authorize_stream(request).await?;
        let user = parse_user(&request.user)?;
        self.audit(Action::ExportAccount, Some(&user), "").await?;
        let (rows, stream) = mpsc::channel(EXPORT_ROWS_MAX);
        let sessions = self
            .services
            .sessions()
            .map_err(|error| to_status(&error))?;
        let sessions = Arc::clone(sessions);
        tokio::spawn(async move {
            let export = account_list_and_export::export(&sessions.accounts, &user, &rows);
            if let Err(status) = export.await {
                // If the receiver was dropped, there is no one to report the error to.
                drop(rows.send(Err(status)).await);
            }
        });
        Ok(permit.guard(ReceiverStream::new(stream)))
    }

    type ListAccountsStream = ResponseStream<Account>;

    async fn list_accounts(
        &self,
        request: Request<ListAccountsRequest>,
    ) -> Result<Response<Self::ListAccountsStream>, Status> {
        let (_, permit) = self.authorize_stream(request).await?;
        self.audit(Action::ListAccounts, None, "").await?;
        let (accounts, stream) = mpsc::channel(PAGE_SIZE as usize);
        let router = Arc::clone(self.router()?);
        tokio::spawn(async move {
            let shards = router.replicas.shard_count();
            for shard in (0..shards).map(ShardId) {
                if let Err(status) =
                    account_list_and_export::list_shard(&router, (shard, shards), &accounts).await
                {
                    // If the receiver was dropped, there is no one to report the error to.
                    drop(accounts.send(Err(status)).await);
                    return;
                }
            }
        });
        Ok(permit.guard(ReceiverStream::new(stream)))
    }

    async fn get_account(
        &self,
        request: Request<GetAccountRequest>,
    ) -> Result<Response<Account>, Status> {
        let user = parse_user(&self.authorize(request).await?.user)?;
        self.audit(Action::ViewAccount, Some(&user), "").await?;
        let account = account_list_and_export::get(self.router()?, &self.auditor, &user).await;
        Ok(Response::new(account.map_err(|error| to_status(&error))?))
    }

    async fn status(
        &self,
        request: Request<StatusRequest>,
    ) -> Result<Response<StatusResponse>, Status> {
        self.authorize(request).await?;
        Ok(Response::new(status::cluster_status(self.router()?).await))
    }

    async fn set_node_state(
        &self,
        request: Request<SetNodeStateRequest>,
    ) -> Result<Response<SetNodeStateResponse>, Status> {
        let request = self.authorize(request).await?;
        // Log the name only if it belongs to a node: any other input could be anything, including a
        // phone number.
        let is_node = nodes::resolve_node(&self.router()?.placement(), &request.node).is_ok();
        if is_node && !request.dry_run {
            let description = format!("{} {}", request.node, request.state().as_str_name());
            self.audit(Action::SetNodeState, None, &description).await?;
        }
        let response = nodes::set_node_state(self.router()?, &request).await?;
        Ok(Response::new(response))
    }

    async fn recover_shard(
        &self,
        request: Request<RecoverShardRequest>,
    ) -> Result<Response<RecoverShardResponse>, Status> {
        let request = self.authorize(request).await?;
        if !request.dry_run {
            self.audit(
                Action::RecoverShard,
                None,
                &ShardId(request.shard).to_string(),
            )
            .await?;
        }
        let response = recovery::recover(self.router()?, &request).await?;
        Ok(Response::new(response))
    }

    async fn pause_moves(
        &self,
        request: Request<PauseMovesRequest>,
    ) -> Result<Response<PauseMovesResponse>, Status> {
        let PauseMovesRequest { paused } = self.authorize(request).await?;
        let action = if paused {
            Action::PauseMoves
        } else {
            Action::ResumeMoves
        };
        self.audit(action, None, "").await?;
        let pause = command::Command::PauseMoves(storage::PauseMoves { paused });
        self.change_cluster(pause).await?;
        Ok(Response::new(PauseMovesResponse {}))
    }

    async fn set_shard_target(
        &self,
        request: Request<SetShardTargetRequest>,
    ) -> Result<Response<SetShardTargetResponse>, Status> {
        let SetShardTargetRequest { shards } = self.authorize(request).await?;
        self.audit(Action::SetShardTarget, None, &shards.to_string())
            .await?;
        let set_target = command::Command::SetShardTarget(storage::SetShardTarget { shards });
        self.change_cluster(set_target).await?;
        Ok(Response::new(SetShardTargetResponse {}))
    }

    async fn finish_upgrade(
        &self,
        request: Request<FinishUpgradeRequest>,
    ) -> Result<Response<FinishUpgradeResponse>, Status> {
        self.authorize(request).await?;
        self.audit(Action::FinishUpgrade, None, "").await?;
        let placement = self.router()?.refresh_placement(STATUS_TIMEOUT).await;
        let placement =
            placement.map_err(|error| to_status(&client_errors::from_router(&error)))?;
        let level = match placement.feature_levels().min() {
            Some(level) if level > placement.active_level => {
                nodes::ensure_all_nodes_up(self.router()?, &placement).await?;
                level
            }
            // If any node supports a higher level, the meta shard's error names the nodes that lag
            // behind.
            _ => placement
                .feature_levels()
                .fold(placement.active_level, u32::max),
        };
        let raise_level = storage::RaiseFeatureLevel {
            level,
            is_delayed: false,
        };
        self.change_cluster(command::Command::RaiseFeatureLevel(raise_level))
            .await?;
        Ok(Response::new(FinishUpgradeResponse {
            active_level: level,
        }))
    }

    async fn rotate_token(
        &self,
        request: Request<RotateTokenRequest>,
    ) -> Result<Response<RotateTokenResponse>, Status> {
        let router = self.router()?;
        let old_hash = router.placement().admin_token_hash.clone().into();
        self.authorize(request).await?;
        self.audit(Action::ChangeAdminToken, None, "").await?;
        let token = AdminToken::from_random(rand::random()).reveal();
        let change = storage::RotateAdminToken { old_hash, token };
        self.change_cluster(command::Command::RotateAdminToken(change))
            .await?;
        // If the refresh fails, this node picks up the change within seconds, like all other nodes.
        drop(router.refresh_placement(REFRESH_TIMEOUT).await);
        Ok(Response::new(RotateTokenResponse {}))
    }

    type BeginBackupStream = ResponseStream<BackupSnapshot>;

    async fn begin_backup(
        &self,
        request: Request<BeginBackupRequest>,
    ) -> Result<Response<Self::BeginBackupStream>, Status> {
        let (_, permit) = self.authorize_stream(request).await?;
        self.audit(Action::Backup, None, "").await?;
        // The task ends the pause of outbox trimming even if the caller disconnects.
        let task = tokio::spawn(backup::take_snapshot(Arc::clone(self.router()?)));
        Ok(permit.guard(futures::stream::once(async {
            let snapshot = task.await.map_err(|_| unexpected_response())?;
            snapshot.map_err(|error| to_status(&error))
        })))
    }

    async fn keep_backup(
        &self,
        request: Request<KeepBackupRequest>,
    ) -> Result<Response<KeepBackupResponse>, Status> {
        let request = self.authorize(request).await?;
        backup::keep(self.router()?, request).await;
        Ok(Response::new(KeepBackupResponse {}))
    }

    async fn upload_shard(
        &self,
        request: Request<UploadShardRequest>,
    ) -> Result<Response<UploadShardResponse>, Status> {
        let request = self.authorize(request).await?;
        let response = backup::upload(self.router()?, request).await;
        Ok(Response::new(response.map_err(|error| to_status(&error))?))
    }

    type ReadBackupStream = ResponseStream<BackupChunk>;

    async fn read_backup(
        &self,
        request: Request<ReadBackupRequest>,
    ) -> Result<Response<Self::ReadBackupStream>, Status> {
        let (request, permit) = self.authorize_stream(request).await?;
        let part = request.part;
        let part = part.ok_or_else(|| invalid_argument("the request does not name a part"))?;
        if matches!(part, Part::Files(files) if files.only_lost) {
            self.audit(Action::ListLostFiles, None, "").await?;
        }
        let chunks = backup::stream_part(&self.services, part)
            .await
            .map_err(|error| to_status(&error))?
            .map(|chunk| match chunk {
                Ok(bytes) => Ok(BackupChunk { bytes }),
                Err(error) => Err(to_status(&error)),
            });
        Ok(permit.guard(chunks))
    }

    async fn finish_backup(
        &self,
        request: Request<FinishBackupRequest>,
    ) -> Result<Response<FinishBackupResponse>, Status> {
        let backup_ms = self.authorize(request).await?.time_ms;
        let record = command::Command::RecordBackup(storage::RecordBackup { backup_ms });
        self.change_cluster(record).await?;
        Ok(Response::new(FinishBackupResponse {}))
    }

    async fn recover_file(
        &self,
        request: Request<RecoverFileRequest>,
    ) -> Result<Response<RecoverFileResponse>, Status> {
        self.write_lost_file(self.authorize(request).await?).await?;
        Ok(Response::new(RecoverFileResponse {}))
    }
}

fn parse_user(text: &str) -> Result<UserId, Status> {
    UserId::parse(text).map_err(invalid_argument)
}

fn invalid_argument(error: impl Display) -> Status {
    to_status(&client_errors::permanent(Code::Invalid, &error.to_string()))
}

fn outcome_error(outcome: Option<outcome::Outcome>) -> Error {
    match outcome {
        Some(outcome::Outcome::Rejected(error)) => error,
        _ => client_errors::permanent(Code::Internal, "a node sent an unexpected response"),
    }
}

fn unexpected_response() -> Status {
    to_status(&outcome_error(None))
}
