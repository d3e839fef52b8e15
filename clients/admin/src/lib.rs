//! Rust client for Roost's admin API: accounts, nodes, upgrades and backups.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use roost_client::rpc::{RpcClient, RpcError, status_to_error};
use roost_client::{ServerError, Trust};
use roost_proto::admin::admin_client::AdminClient;
use roost_proto::admin::{
    Account, AddDeviceRequest, AddDeviceResponse, BackupChunk, BackupSnapshot, BeginBackupRequest,
    ChangeServiceRequest, ChangeServiceResponse, ExportAccountRequest, ExportedRow,
    FinishBackupRequest, FinishUpgradeRequest, KeepBackupRequest, ListAccountsRequest, OwnedFile,
    PauseMovesRequest, ReadBackupRequest, RecoverFileRequest, RecoverShardRequest,
    RecoverShardResponse, RemoveAccountRequest, RemoveDeviceRequest, RotateTokenRequest,
    SetNodeStateRequest, SetNodeStateResponse, SetShardTargetRequest, ShardLoss, StatusRequest,
    StatusResponse, SuspendAccountRequest, UnlockAccountRequest, UploadShardRequest,
    UploadShardResponse, read_backup_request,
};
use roost_proto::storage::service_change::Change;
use roost_proto::storage::{NodeState, ServiceChange};
use roost_proto::v1::Code;
use tonic::transport::Channel;
use tonic::{Request, Response, Status, Streaming};

/// Maximum response size. Large enough for a status response, which lists every shard and replica.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// Timeout for the next message of a streamed response.
const STREAM_TIMEOUT: Duration = Duration::from_secs(60);

/// Size of the parts in which a file is sent. A node accepts requests of up to 16 KiB.
const FILE_PART_BYTES: usize = 15 << 10;

/// Error from an admin call.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AdminError {
    /// The server rejected the admin token (`UNAUTHENTICATED`).
    #[error("the server rejected the admin token: {0}")]
    Unauthenticated(ServerError),
    /// The server rejected the call permanently. [`ServerError::code`] gives the cause.
    #[error("{0}")]
    Rejected(ServerError),
    /// No server responded, there was no quorum, or the server was busy. The same call may succeed
    /// later.
    #[error("no server could complete the call: {0}")]
    Unavailable(ServerError),
    /// The server failed (`INTERNAL`).
    #[error("internal server error: {0}")]
    Internal(ServerError),
    /// The token or a server address is invalid, or the trusted certificates cannot be loaded.
    #[error("{0}")]
    Invalid(String),
}

impl AdminError {
    /// Returns the server's error, with its stable code and `retryable` flag, or `None` for
    /// [`AdminError::Invalid`].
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

/// Client for the admin service, which each node serves on a dedicated loopback port. Each call
/// tries the servers in turn. Every call is idempotent.
///
/// # Common errors
/// In addition to the errors that it lists, every call can fail with:
///
/// - [`AdminError::Unauthenticated`] if the token is wrong.
/// - [`AdminError::Unavailable`] if no server can complete the call right now.
/// - [`AdminError::Internal`] if the server fails.
/// - [`AdminError::Invalid`] if the trusted certificates cannot be loaded.
///
/// # Examples
/// ```
#[doc = include_str!("../doc-examples/list_ready_nodes.rs")]
/// ```
#[derive(Clone, Debug)]
pub struct Admin {
    rpc: RpcClient,
}

impl Admin {
    /// Creates a client without connecting. Each call opens its own connection.
    ///
    /// # Errors
    /// [`AdminError::Invalid`] if `servers` is empty, contains an invalid address or mixes TLS and
    /// plaintext, or if `token` is not a valid header value.
    pub fn new(servers: Vec<String>, token: &str) -> Result<Self, AdminError> {
        let rpc =
            RpcClient::new(&servers).map_err(|error| AdminError::Invalid(error.to_string()))?;
        let rpc = rpc
            .authorization(&format!("Bearer {token}"))
            .ok_or_else(|| {
                AdminError::Invalid("the admin token is not a valid header value".to_owned())
            })?;
        Ok(Self { rpc })
    }

    /// Sets the trust policy for `https://` servers. The default is the operating system's
    /// certificate authorities.
    #[must_use]
    pub fn trust(self, trust: Trust) -> Self {
        Self {
            rpc: self.rpc.trust(trust),
        }
    }

    /// Adds a device with a 32-byte key. The first device also creates the account. A retry with
    /// the same key returns the same response.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `ALREADY_EXISTS` if a device with this name has a different
    /// key, `TOO_MANY_DEVICES` if the account has 32 devices, or `INVALID` if the user id, name or
    /// key is malformed.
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

    /// Removes a device, so that the queue no longer retains entries for it. Succeeds if the device
    /// does not exist.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the account does not exist, or `INVALID` if the
    /// user id or name is malformed.
    pub async fn remove_device(&self, user: &str, name: &str) -> Result<(), AdminError> {
        self.remove_device_if_present(user, name).await.map(drop)
    }

    /// Like [`Admin::remove_device`], but returns whether the account had such a device.
    ///
    /// # Errors
    /// See [`Admin::remove_device`].
    pub async fn remove_device_if_present(
        &self,
        user: &str,
        name: &str,
    ) -> Result<bool, AdminError> {
        let request = RemoveDeviceRequest {
            user: user.to_owned(),
            name: name.to_owned(),
        };
        self.call(request, async |mut client, request| {
            client.remove_device(request).await
        })
        .await
        .map(|response| response.existed)
    }

    /// Removes an account and its queue. Succeeds if the account was already removed.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the account never existed, or `INVALID` if the
    /// user id is malformed.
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

    /// Suspends an account, which closes its sessions and rejects new ones, or lifts the
    /// suspension.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the account does not exist, or `INVALID` if the
    /// user id is malformed.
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

    /// Grants or revokes a service account's token, or sets its webhook, and returns the resulting
    /// state. If `change` is `None`, only reads the state.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `INVALID` if the name is not valid for a service account or
    /// the webhook URL is not allowed, `NOT_FOUND` if the service account does not exist, or
    /// `QUEUE_FULL` if it already has 16 tokens.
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
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the account does not exist, or `INVALID` if the
    /// user id is malformed.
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

    /// Streams all data that the cluster stores about a user to `on_row`. If the server fails
    /// midway, `on_row` has received only some of the rows.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the account does not exist, or `INVALID` if the
    /// user id is malformed.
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
        while let Some(row) = next_message(&mut rows).await? {
            on_row(row);
        }
        Ok(())
    }

    /// Streams all accounts to `on_account`. If the server fails midway, `on_account` has received
    /// only some of them.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn list_accounts(
        &self,
        mut on_account: impl FnMut(Account),
    ) -> Result<(), AdminError> {
        let mut accounts = self
            .call(ListAccountsRequest {}, async |mut client, request| {
                client.list_accounts(request).await
            })
            .await?;
        while let Some(account) = next_message(&mut accounts).await? {
            on_account(account);
        }
        Ok(())
    }

    /// Returns the cluster status as seen by one of its nodes. A node that has left the cluster is
    /// no longer told of changes, so its view is returned only if no other server responds.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn status(&self) -> Result<StatusResponse, AdminError> {
        let skipped = Mutex::new(BTreeSet::new());
        self.call(StatusRequest {}, async move |mut client, request| {
            let response = client.status(request).await?;
            let status = response.get_ref();
            let is_member = status.nodes.iter().any(|node| node.id == status.responder);
            // A node is asked again only after all the others have been tried.
            let mut skipped = skipped.lock().unwrap_or_else(PoisonError::into_inner);
            if !is_member && skipped.insert(status.responder.clone()) {
                return Err(Status::unavailable("the node has left the cluster"));
            }
            Ok(response)
        })
        .await
    }

    /// Sets the state of a node and returns its id. The cluster then moves replicas and leaders in
    /// the background; [`Admin::status`] shows the progress.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with:
    ///
    /// - `NOT_FOUND` if no node has this name or id.
    /// - `INVALID` if several nodes have this name, or `state` is unspecified.
    /// - `FORBIDDEN` if no other node can take over the node's replicas, or if the node is declared
    ///   lost while it is still responding or while a shard still needs its disk.
    pub async fn set_node_state(&self, node: &str, state: NodeState) -> Result<String, AdminError> {
        let request = SetNodeStateRequest {
            node: node.to_owned(),
            state: state.into(),
            dry_run: false,
        };
        Ok(self.call_set_node_state(request).await?.node)
    }

    /// Returns the data that each shard with a replica on this node would lose if the node's disk
    /// were lost. This is a dry run.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if no node has this name or id, or `INVALID` if
    /// several nodes have this name.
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

    /// Recovers a shard that has permanently lost its quorum, using the data of one node. The
    /// cluster rejects the lost nodes from then on. Repeat the call as long as the response has
    /// `in_progress` set.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `FORBIDDEN` if a node declared lost is still responding or
    /// another replica of the shard might come back, `NOT_FOUND` if a node or the surviving replica
    /// is not found, or `INVALID` if a node name is ambiguous.
    pub async fn recover_shard(
        &self,
        request: RecoverShardRequest,
    ) -> Result<RecoverShardResponse, AdminError> {
        self.call(request, async |mut client, request| {
            client.recover_shard(request).await
        })
        .await
    }

    /// Pauses or resumes the scheduling of new replica moves.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn pause_moves(&self, paused: bool) -> Result<(), AdminError> {
        self.call(PauseMovesRequest { paused }, async |mut client, request| {
            client.pause_moves(request).await
        })
        .await
        .map(drop)
    }

    /// Sets the number of user shards that the cluster grows to, and returns without waiting for
    /// the splits. A number at or below the current count cancels the remaining splits.
    ///
    /// # Errors
    /// `INVALID` if `shards` exceeds 65,536, and the [common errors](Self#common-errors).
    pub async fn set_shard_target(&self, shards: u32) -> Result<(), AdminError> {
        self.call(
            SetShardTargetRequest { shards },
            async |mut client, request| client.set_shard_target(request).await,
        )
        .await
        .map(drop)
    }

    /// Activates the highest feature level that all nodes support, and returns it.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `FORBIDDEN` if a node is down or supports a lower level than
    /// the others.
    pub async fn finish_upgrade(&self) -> Result<u32, AdminError> {
        let response = self.call(FinishUpgradeRequest {}, async |mut client, request| {
            client.finish_upgrade(request).await
        });
        Ok(response.await?.active_level)
    }

    /// Revokes this client's admin token. Each node writes the new token to its data directory.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors). If a response is lost, the token is already
    /// revoked, and the retry fails with [`AdminError::Unauthenticated`].
    pub async fn rotate_token(&self) -> Result<(), AdminError> {
        self.call(RotateTokenRequest {}, async |mut client, request| {
            client.rotate_token(request).await
        })
        .await
        .map(drop)
    }

    /// Takes a backup snapshot of all user shards. Call [`Admin::keep_backup`] while it is needed.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] if a shard has no leader, or splits during the snapshot.
    pub async fn begin_backup(&self) -> Result<BackupSnapshot, AdminError> {
        let response = self.call(BeginBackupRequest {}, async |mut client, request| {
            client.begin_backup(request).await
        });
        let snapshot = next_message(&mut response.await?).await?;
        snapshot.ok_or_else(|| ServerError::new(Code::Unavailable, "the response is empty").into())
    }

    /// Has the nodes keep a backup snapshot for another five minutes, or delete it.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
    pub async fn keep_backup(&self, snapshot_id: u64, is_needed: bool) -> Result<(), AdminError> {
        let request = KeepBackupRequest {
            snapshot_id,
            is_needed,
        };
        self.call(request, async |mut client, request| {
            client.keep_backup(request).await
        })
        .await
        .map(drop)
    }

    /// Starts a node's upload of a shard to a bucket, or returns its progress. Repeat the call
    /// until the response has a result.
    ///
    /// # Errors
    /// [`AdminError::Unavailable`] if that node does not respond.
    pub async fn upload_shard(
        &self,
        request: UploadShardRequest,
    ) -> Result<UploadShardResponse, AdminError> {
        self.call(request, async |mut client, request| {
            client.upload_shard(request).await
        })
        .await
    }

    /// Starts reading a shard snapshot, a list of files, or a file.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the file was deleted, or `INVALID` if the
    /// snapshot's node id is malformed.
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

    /// Writes the bytes at `offset` of a lost file. Call it for the whole content, in order; the
    /// last call makes the file available again.
    ///
    /// # Errors
    /// [`AdminError::Rejected`] with `NOT_FOUND` if the file was deleted, or `FORBIDDEN` if the
    /// content is not the original.
    pub async fn recover_file(
        &self,
        file: &OwnedFile,
        offset: u64,
        bytes: Bytes,
    ) -> Result<(), AdminError> {
        for (part, offset) in bytes
            .chunks(FILE_PART_BYTES)
            .zip((offset..).step_by(FILE_PART_BYTES))
        {
            let request = RecoverFileRequest {
                file: Some(file.clone()),
                offset,
                bytes: bytes.slice_ref(part),
            };
            self.call(request, async |mut client, request| {
                client.recover_file(request).await
            })
            .await?;
        }
        Ok(())
    }

    /// Records that the backup of a snapshot is complete. `time_ms` is the snapshot's time, in
    /// milliseconds since the Unix epoch.
    ///
    /// # Errors
    /// Only the [common errors](Self#common-errors).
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
    /// Returns the next chunk, or `None` after the last.
    ///
    /// # Errors
    /// - [`AdminError::Unavailable`] if no chunk arrives within 60 s, the connection drops, or the
    ///   node that holds the snapshot is unreachable.
    /// - [`AdminError::Rejected`] with `NOT_DELIVERED` if no node can read the file, or
    ///   `NOT_FOUND` if the node no longer has the snapshot.
    /// - [`AdminError::Internal`] if the node fails to read the snapshot.
    pub async fn next(&mut self) -> Result<Option<Bytes>, AdminError> {
        Ok(next_message(&mut self.0).await?.map(|chunk| chunk.bytes))
    }
}

async fn next_message<T>(stream: &mut Streaming<T>) -> Result<Option<T>, AdminError> {
    let timed_out = |_| ServerError::new(Code::Unavailable, "timed out waiting for the server");
    let message = tokio::time::timeout(STREAM_TIMEOUT, stream.message()).await;
    message
        .map_err(timed_out)?
        .map_err(|status| convert_status("the server", &status))
}

fn convert_status(server: &str, status: &Status) -> AdminError {
    status_to_error(server, status).into()
}
