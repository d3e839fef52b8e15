//! The Rust client of Roost's admin API: accounts, nodes, upgrades and backups.

use std::time::Duration;

use bytes::Bytes;
use roost_client::rpc::{RpcClient, RpcError, status_to_error};
use roost_client::{ServerError, Trust};
use roost_proto::admin::admin_client::AdminClient;
use roost_proto::admin::{
    Account, AddDeviceRequest, AddDeviceResponse, BackupChunk, BackupSnapshot, BeginBackupRequest,
    ChangeServiceRequest, ChangeServiceResponse, ExportAccountRequest, ExportedRow,
    FinishBackupRequest, FinishUpgradeRequest, ListAccountsRequest, PauseMovesRequest,
    ReadBackupRequest, RecoverShardRequest, RecoverShardResponse, RemoveAccountRequest,
    RemoveDeviceRequest, RotateTokenRequest, SetNodeStateRequest, SetNodeStateResponse, ShardLoss,
    StatusRequest, StatusResponse, SuspendAccountRequest, UnlockAccountRequest,
    read_backup_request,
};
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{NodeState, ServiceChange};
use roost_proto::v1::Code;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Large enough for a status, which names every shard and replica.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long the next chunk of a backup may take. The server tries several nodes for it.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);

/// Why an admin call failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The server does not accept the admin token.
    #[error("the server does not accept this admin token: {0}")]
    Unauthenticated(ServerError),
    /// The server rejected the call permanently.
    #[error("{0}")]
    Rejected(ServerError),
    /// No server answered, no majority was available, or the server was busy. The same call may succeed later.
    #[error("no server could carry out the call: {0}")]
    Unavailable(ServerError),
    /// The server is broken.
    #[error("the server failed: {0}")]
    Internal(ServerError),
    /// The token or a server's address cannot be used.
    #[error("{0}")]
    Invalid(String),
}

impl AdminError {
    /// The stable code and whether to retry; `None` if an argument was invalid.
    #[must_use]
    pub fn server_error(&self) -> Option<&ServerError> {
        match self {
            Self::Unauthenticated(rejection)
            | Self::Rejected(rejection)
            | Self::Unavailable(rejection)
            | Self::Internal(rejection) => Some(rejection),
            Self::Invalid(_) => None,
        }
    }
}

impl From<ServerError> for AdminError {
    fn from(rejection: ServerError) -> Self {
        match rejection.code {
            Code::Unauthenticated => Self::Unauthenticated(rejection),
            Code::Internal => Self::Internal(rejection),
            _ if rejection.retryable => Self::Unavailable(rejection),
            _ => Self::Rejected(rejection),
        }
    }
}

impl From<RpcError> for AdminError {
    fn from(error: RpcError) -> Self {
        match error {
            RpcError::Rejected(rejection) => rejection.into(),
            RpcError::Invalid(reason) => Self::Invalid(reason),
        }
    }
}

/// A client of the admin service, which each node serves on a port of its own, for its own host only. Each call tries the
/// servers in turn. Every call is idempotent.
#[derive(Clone, Debug)]
pub struct Admin {
    rpc: RpcClient,
}

impl Admin {
    /// Opens no connection yet; each call opens its own.
    ///
    /// # Errors
    /// When there is no server, a server's address is invalid, or the token cannot be sent in a header.
    pub fn new(servers: Vec<String>, token: &str) -> Result<Self, AdminError> {
        let rpc =
            RpcClient::new(&servers).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let rpc = rpc
            .authorization(&format!("Bearer {token}"))
            .ok_or_else(|| AdminError::Invalid("the admin token is not plain text".to_owned()))?;
        Ok(Self { rpc })
    }

    /// Trusts these `https://` servers, instead of those with a certificate of the operating system's authorities.
    #[must_use]
    pub fn trust(self, trust: Trust) -> Self {
        Self {
            rpc: self.rpc.trust(trust),
        }
    }

    /// Adds a device. The first device also creates the account. A repeated call with the same key gives the same answer.
    ///
    /// # Errors
    /// When a device of this name has another key, or the call fails.
    pub async fn add_device(
        &self,
        user: &str,
        name: &str,
        key: Bytes,
    ) -> Result<AddDeviceResponse, AdminError> {
        let request = AddDeviceRequest {
            user: user.to_owned(),
            name: name.to_owned(),
            key,
        };
        self.call(request, async |mut client, request| {
            client.add_device(request).await
        })
        .await
    }

    /// Removes a device, which then no longer keeps entries in the queue. Succeeds if the device does not exist.
    ///
    /// # Errors
    /// When the account does not exist, or the call fails.
    pub async fn remove_device(&self, user: &str, name: &str) -> Result<(), AdminError> {
        let request = RemoveDeviceRequest {
            user: user.to_owned(),
            name: name.to_owned(),
        };
        self.call(request, async |mut client, request| {
            client.remove_device(request).await
        })
        .await
        .map(drop)
    }

    /// Removes an account with its queue. Succeeds if the account was removed before.
    ///
    /// # Errors
    /// When the account never existed, or the call fails.
    pub async fn remove_account(&self, user: &str) -> Result<(), AdminError> {
        let request = RemoveAccountRequest {
            user: user.to_owned(),
        };
        self.call(request, async |mut client, request| {
            client.remove_account(request).await
        })
        .await
        .map(drop)
    }

    /// Ends an account's sessions and rejects new ones, or allows them again.
    ///
    /// # Errors
    /// When the account does not exist, or the call fails.
    pub async fn suspend_account(&self, user: &str, suspended: bool) -> Result<(), AdminError> {
        let request = SuspendAccountRequest {
            user: user.to_owned(),
            suspended,
        };
        self.call(request, async |mut client, request| {
            client.suspend_account(request).await
        })
        .await
        .map(drop)
    }

    /// Gives or withdraws a token of a service, or sets its webhook, and returns what the service has then. Without a change it only reads.
    ///
    /// # Errors
    /// When the name is not that of a service, the webhook is not allowed, or the call fails.
    pub async fn change_service(
        &self,
        service: &str,
        change: Option<Change>,
    ) -> Result<ChangeServiceResponse, AdminError> {
        let request = ChangeServiceRequest {
            user: service.to_owned(),
            change: change.is_some().then_some(ServiceChange { change }),
        };
        self.call(request, async |mut client, request| {
            client.change_service(request).await
        })
        .await
    }

    /// Removes the registration lock of an account.
    ///
    /// # Errors
    /// When the account does not exist, or the call fails.
    pub async fn unlock_account(&self, user: &str) -> Result<(), AdminError> {
        let request = UnlockAccountRequest {
            user: user.to_owned(),
        };
        self.call(request, async |mut client, request| {
            client.unlock_account(request).await
        })
        .await
        .map(drop)
    }

    /// Passes everything that the cluster stores about a user to `each`, row by row. If the server fails midway, `each` has
    /// seen only some of the rows.
    ///
    /// # Errors
    /// When the account does not exist, or the call fails.
    pub async fn export_account(
        &self,
        user: &str,
        mut on_row: impl FnMut(ExportedRow),
    ) -> Result<(), AdminError> {
        let request = ExportAccountRequest {
            user: user.to_owned(),
        };
        let mut rows = self
            .call(request, async |mut client, request| {
                client.export_account(request).await
            })
            .await?;
        while let Some(row) = rows
            .message()
            .await
            .map_err(|status| convert_status("the server", &status))?
        {
            on_row(row);
        }
        Ok(())
    }

    /// Passes each account to `each` as it arrives. If the server fails midway, `each` has seen only some of the accounts.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn list_accounts(
        &self,
        mut on_account: impl FnMut(Account),
    ) -> Result<(), AdminError> {
        let mut accounts = self
            .call(ListAccountsRequest {}, async |mut client, request| {
                client.list_accounts(request).await
            })
            .await?;
        while let Some(account) = accounts
            .message()
            .await
            .map_err(|status| convert_status("the server", &status))?
        {
            on_account(account);
        }
        Ok(())
    }

    /// The cluster's state as one of its nodes sees it.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn status(&self) -> Result<StatusResponse, AdminError> {
        self.call(StatusRequest {}, async |mut client, request| {
            client.status(request).await
        })
        .await
    }

    /// Changes what a node is used for. Returns the node's id. The cluster moves replicas and leaderships afterwards, which
    /// [`Admin::status`] shows.
    ///
    /// # Errors
    /// When the call fails, the node's replicas could not go anywhere, or a shard needs the disk that is declared lost.
    pub async fn set_node_state(&self, node: &str, state: NodeState) -> Result<String, AdminError> {
        let request = SetNodeStateRequest {
            node: node.to_owned(),
            state: state.into(),
            dry_run: false,
        };
        Ok(self.call_set_node_state(request).await?.node)
    }

    /// What each shard with a replica on this node would lose with the node's disk. Changes nothing.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn preview_node_loss(&self, node: &str) -> Result<Vec<ShardLoss>, AdminError> {
        let request = SetNodeStateRequest {
            node: node.to_owned(),
            state: NodeState::Lost.into(),
            dry_run: true,
        };
        Ok(self.call_set_node_state(request).await?.losses)
    }

    async fn call_set_node_state(
        &self,
        request: SetNodeStateRequest,
    ) -> Result<SetNodeStateResponse, AdminError> {
        self.call(request, async |mut client, request| {
            client.set_node_state(request).await
        })
        .await
    }

    /// Lets a shard whose majority is lost for good continue with the data of one node. The cluster rejects the lost nodes from then
    /// on. While the answer says `is_under_way`, call again.
    ///
    /// # Errors
    /// When the call fails, a lost node answers, or another replica of the shard might return.
    pub async fn recover_shard(
        &self,
        request: RecoverShardRequest,
    ) -> Result<RecoverShardResponse, AdminError> {
        self.call(request, async |mut client, request| {
            client.recover_shard(request).await
        })
        .await
    }

    /// Starts no new moves of replicas, or lets them start again.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn pause_moves(&self, paused: bool) -> Result<(), AdminError> {
        self.call(PauseMovesRequest { paused }, async |mut client, request| {
            client.pause_moves(request).await
        })
        .await
        .map(drop)
    }

    /// Activates the highest feature level that all nodes understand, and returns it.
    ///
    /// # Errors
    /// When some node is behind the others, or the call fails.
    pub async fn finish_upgrade(&self) -> Result<u32, AdminError> {
        let finished = self.call(FinishUpgradeRequest {}, async |mut client, request| {
            client.finish_upgrade(request).await
        });
        Ok(finished.await?.active_level)
    }

    /// Ends the token of this client. Each node writes the new one to its data directory.
    ///
    /// # Errors
    /// When the call fails. If an answer was lost, the token has ended, and the error is [`AdminError::Unauthenticated`].
    pub async fn rotate_token(&self) -> Result<(), AdminError> {
        self.call(RotateTokenRequest {}, async |mut client, request| {
            client.rotate_token(request).await
        })
        .await
        .map(drop)
    }

    /// Freezes the states of all user shards for a backup.
    ///
    /// # Errors
    /// When a shard has no leader, or the call fails.
    pub async fn begin_backup(&self) -> Result<BackupSnapshot, AdminError> {
        self.call(BeginBackupRequest {}, async |mut client, request| {
            client.begin_backup(request).await
        })
        .await
    }

    /// Begins to read a frozen state, or a file.
    ///
    /// # Errors
    /// When the file has been deleted (`NOT_FOUND`), or the call fails.
    pub async fn read_backup(
        &self,
        part: read_backup_request::Part,
    ) -> Result<BackupChunks, AdminError> {
        let request = ReadBackupRequest { part: Some(part) };
        self.call(request, async |mut client, request| {
            client.read_backup(request).await
        })
        .await
        .map(BackupChunks)
    }

    /// Records that the backup of the cut with this time is complete.
    ///
    /// # Errors
    /// When the call fails.
    pub async fn finish_backup(&self, time_ms: u64) -> Result<(), AdminError> {
        self.call(
            FinishBackupRequest { time_ms },
            async |mut client, request| client.finish_backup(request).await,
        )
        .await
        .map(drop)
    }

    async fn call<Q: Clone, A>(
        &self,
        message: Q,
        call: impl AsyncFn(AdminClient<Channel>, Request<Q>) -> Result<Response<A>, Status>,
    ) -> Result<A, AdminError> {
        let client =
            |channel| AdminClient::new(channel).max_decoding_message_size(MESSAGE_BYTES_MAX);
        Ok(self.rpc.call(client, message, call).await?)
    }
}

/// The chunks of one part of a backup.
#[derive(Debug)]
pub struct BackupChunks(Streaming<BackupChunk>);

impl BackupChunks {
    /// The next chunk; `None` after the last.
    ///
    /// # Errors
    /// When the part cannot be read to its end.
    pub async fn next(&mut self) -> Result<Option<Bytes>, AdminError> {
        let timed_out = |_| ServerError::new(Code::Unavailable, "the server sends no more chunks");
        let chunk = tokio::time::timeout(CHUNK_TIMEOUT, self.0.message()).await;
        let chunk = chunk
            .map_err(timed_out)?
            .map_err(|status| convert_status("the server", &status))?;
        Ok(chunk.map(|chunk| chunk.bytes))
    }
}

fn convert_status(server: &str, status: &Status) -> AdminError {
    status_to_error(server, status).into()
}
